//! The operations of a benchmark on the S3 API.
//!
//! The table is a bucket, and an item is the object `KEY` or `KEY/SORT`.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Response, StatusCode};
use quorate_protocol::types::{Address, TableName};

use super::dynamodb::invocation_headers;
use super::web_client::{WebClient, WebRequest};
use super::{ItemPage, ItemRead, ItemWrite, SETUP_TIMEOUT, text};
use crate::error::StoreError;

/// Creates a bucket unless it exists. Returns whether the bucket is new.
pub(super) async fn create_bucket(web: &WebClient, bucket: &TableName) -> Result<bool, StoreError> {
    // In us-east-1, creating a bucket of one's own succeeds too.
    match list(web, bucket, "", 1, SETUP_TIMEOUT).await {
        Err(StoreError::Refused { code, .. }) if code == "NoSuchBucket" => {}
        result => return result.map(|_| false),
    }
    let body = match web.signer().region() {
        "us-east-1" => Bytes::new(),
        region => Bytes::from(format!(
            "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
        )),
    };
    let target = format!("/{}", bucket.as_str());
    send(web, WebRequest { method: Method::PUT, target: &target, body, timeout: SETUP_TIMEOUT }, Vec::new).await?;
    Ok(true)
}

pub(super) async fn get(web: &WebClient, address: &Address, timeout: Duration) -> Result<ItemRead, StoreError> {
    match read(web, &object_target(address), timeout).await {
        Err(StoreError::Refused { code, .. }) if code == "NoSuchKey" => Ok(ItemRead::default()),
        result => Ok(Some(result?).into()),
    }
}

pub(super) async fn write(web: &WebClient, write: &ItemWrite, timeout: Duration) -> Result<(), StoreError> {
    let method = if write.value.is_some() { Method::PUT } else { Method::DELETE };
    let target = object_target(&write.address);
    let request = WebRequest { method, target: &target, body: write.value.clone().unwrap_or_default(), timeout };
    send(web, request, || invocation_headers(write.id, &write.attempts)).await.map(drop)
}

pub(super) async fn range(
    web: &WebClient,
    first: &Address,
    limit: u16,
    timeout: Duration,
) -> Result<ItemPage, StoreError> {
    let key = text(first.key());
    let sort = text(first.sort());
    // Sort keys are numbers of a fixed width, and a listing starts after the given name.
    let bounds = match sort.parse::<u64>().ok().and_then(|number| number.checked_sub(1)) {
        Some(before) => format!("&prefix={key}&start-after={key}%2F{before:0width$}", width = sort.len()),
        None => format!("&prefix={key}"),
    };
    let listing = list(web, first.table(), &bounds, limit, timeout).await?;
    let mut items = Vec::new();
    for name in elements(&listing, "Key") {
        let sort = name.split_once('/').map_or("", |(_, sort)| sort);
        if !sort.bytes().all(|byte| byte.is_ascii_digit()) {
            continue;
        }
        let sort = Bytes::copy_from_slice(sort.as_bytes());
        let address = Address::new(first.table().as_bytes().clone(), first.key().clone(), sort.clone());
        items.push((sort, get(web, &address.map_err(StoreError::malformed)?, timeout).await?));
    }
    Ok(ItemPage { items, has_more: elements(&listing, "IsTruncated").any(|flag| flag == "true") })
}

pub(super) async fn scan(
    web: &WebClient,
    bucket: &TableName,
    position: u64,
    limit: u16,
    timeout: Duration,
) -> Result<Vec<Bytes>, StoreError> {
    let listing = list(web, bucket, &format!("&start-after=key-{position:012}"), limit, timeout).await?;
    Ok(elements(&listing, "Key").map(|key| Bytes::copy_from_slice(key.as_bytes())).collect())
}

/// Returns a listing in XML. The parameters in `bounds` must sort after `max-keys`.
async fn list(
    web: &WebClient,
    bucket: &TableName,
    bounds: &str,
    limit: u16,
    timeout: Duration,
) -> Result<String, StoreError> {
    let body = read(web, &format!("/{}?list-type=2&max-keys={limit}{bounds}", bucket.as_str()), timeout).await?;
    String::from_utf8(body.into()).map_err(StoreError::malformed)
}

/// Returns the texts of the XML elements with this name, without resolving entities.
fn elements<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    xml.split('<').filter_map(move |part| part.strip_prefix(name)?.strip_prefix('>'))
}

fn object_target(address: &Address) -> String {
    let separator = if address.sort().is_empty() { "" } else { "/" };
    format!("/{}/{}{separator}{}", address.table().as_str(), text(address.key()), text(address.sort()))
}

async fn read(web: &WebClient, target: &str, timeout: Duration) -> Result<Bytes, StoreError> {
    send(web, WebRequest { method: Method::GET, target, body: Bytes::new(), timeout }, Vec::new).await
}

async fn send(
    web: &WebClient,
    request: WebRequest<'_>,
    headers: impl Fn() -> Vec<(&'static str, String)>,
) -> Result<Bytes, StoreError> {
    let method = request.method.clone();
    let target = request.target;
    let signed = |host: &str| {
        let mut signed = web.signer().sign_s3(host, method.as_str(), target);
        signed.append(&mut headers());
        signed
    };
    let response: Response<Bytes> = web.send(request, signed).await?;
    if matches!(response.status(), StatusCode::OK | StatusCode::NO_CONTENT) {
        return Ok(response.into_body());
    }
    let xml = String::from_utf8_lossy(response.body());
    Err(StoreError::refused(response.status(), elements(&xml, "Code").next(), elements(&xml, "Message").next()))
}
