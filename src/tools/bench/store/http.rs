//! The operations of a benchmark on Quorate's HTTP API.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Response, StatusCode};
use quorate_client::Context;
use quorate_protocol::types::{Address, TableName, WriteId};
use serde::Deserialize;

use super::web_client::{Authentication, WebClient, WebRequest};
use super::{ItemPage, ItemRead, ItemWrite, WriteMode, WrittenItem, decode_value, parse, text};
use crate::error::StoreError;

/// The JSON form of an item.
#[derive(Deserialize)]
struct ItemJson<'a> {
    #[serde(default)]
    sort: &'a str,
    context: &'a str,
    versions: Vec<VersionJson<'a>>,
}

/// The JSON form of one of an item's values.
#[derive(Deserialize)]
struct VersionJson<'a> {
    value: &'a str,
}

impl ItemJson<'_> {
    fn decode(&self) -> Result<ItemRead, StoreError> {
        let values = self.versions.iter().map(|version| decode_value(version.value)).collect::<Result<_, _>>()?;
        Ok(ItemRead { values, context: self.context.parse().map_err(StoreError::malformed)? })
    }
}

pub(super) async fn get(web: &WebClient, address: &Address, timeout: Duration) -> Result<ItemRead, StoreError> {
    let target = item_target(address, timeout);
    let response =
        send(web, WebRequest { method: Method::GET, target: &target, body: Bytes::new(), timeout }, Vec::new).await?;
    let context = response.headers().get("quorate-context").and_then(|value| value.to_str().ok()?.parse().ok());
    match (response.status(), context) {
        (StatusCode::OK, Some(context)) => Ok(ItemRead { values: vec![response.into_body()], context }),
        (StatusCode::NOT_FOUND, Some(context)) => Ok(ItemRead { values: Vec::new(), context }),
        (StatusCode::MULTIPLE_CHOICES, _) => parse::<ItemJson<'_>>(response.body())?.decode(),
        _ => Err(refusal(&response)),
    }
}

pub(super) async fn write(web: &WebClient, write: &ItemWrite, timeout: Duration) -> Result<WrittenItem, StoreError> {
    #[derive(Deserialize)]
    struct WrittenJson<'a> {
        context: &'a str,
        versions: usize,
    }
    let mut target = item_target(&write.address, timeout);
    if matches!(write.mode, WriteMode::Blind) {
        target.push_str("&sibling=true");
    }
    let headers = || {
        let mut headers = attempt_headers(write.id, &write.attempts);
        match &write.mode {
            WriteMode::WithContext(context) => headers.push(("quorate-context", context.to_string())),
            WriteMode::IfAbsent => headers.push(("if-none-match", "*".to_owned())),
            WriteMode::Overwrite | WriteMode::Blind => {}
        }
        headers
    };
    let method = if write.value.is_some() { Method::PUT } else { Method::DELETE };
    let request = WebRequest { method, target: &target, body: write.value.clone().unwrap_or_default(), timeout };
    let body = success(send(web, request, headers).await?)?;
    let WrittenJson { context, versions } = parse(&body)?;
    Ok(WrittenItem { context: context.parse::<Context>().map_err(StoreError::malformed)?, versions })
}

pub(super) async fn add(web: &WebClient, address: &Address, timeout: Duration) -> Result<(), StoreError> {
    let target = item_target(address, timeout) + "&add=1";
    let id = web.next_write_id();
    let attempts = Cell::new(0);
    let request = WebRequest { method: Method::POST, target: &target, body: Bytes::new(), timeout };
    success(send(web, request, || attempt_headers(id, &attempts)).await?).map(drop)
}

pub(super) async fn range(
    web: &WebClient,
    first: &Address,
    limit: u16,
    timeout: Duration,
) -> Result<ItemPage, StoreError> {
    #[derive(Deserialize)]
    struct PageJson<'a> {
        #[serde(borrow)]
        items: Vec<ItemJson<'a>>,
        next: Option<&'a str>,
    }
    let target = format!(
        "/v1/range/{}/{}?from={}&limit={limit}&timeout_ms={}",
        first.table().as_str(),
        text(first.key()),
        text(first.sort()),
        timeout.as_millis()
    );
    let body = read(web, &target, timeout).await?;
    let PageJson { items, next } = parse(&body)?;
    let items = items.iter().map(|item| Ok((Bytes::copy_from_slice(item.sort.as_bytes()), item.decode()?)));
    Ok(ItemPage { items: items.collect::<Result<_, StoreError>>()?, has_more: next.is_some() })
}

/// Lists the first keys of a table. A cursor is opaque, so a listing cannot start elsewhere.
pub(super) async fn scan(
    web: &WebClient,
    table: &TableName,
    limit: u16,
    timeout: Duration,
) -> Result<Vec<Bytes>, StoreError> {
    #[derive(Deserialize)]
    struct PageJson {
        keys: Vec<KeyJson>,
        next: Option<String>,
    }
    #[derive(Deserialize)]
    struct KeyJson {
        #[serde(alias = "key_base64")]
        key: String,
    }
    let mut keys = Vec::new();
    let mut after = String::new();
    while keys.len() < limit.into() {
        let target = format!("/v1/keys/{}?limit={}{after}", table.as_str(), usize::from(limit) - keys.len());
        let page: PageJson = parse(&read(web, &target, timeout).await?)?;
        keys.extend(page.keys.into_iter().map(|entry| Bytes::from(entry.key)));
        let Some(next) = page.next else { break };
        after = format!("&after={next}");
    }
    Ok(keys)
}

/// Returns whether a table was created or changed explicitly.
pub(super) async fn has_settings(web: &WebClient, table: &TableName, timeout: Duration) -> Result<bool, StoreError> {
    let body = read(web, &format!("/v1/tables/{}", table.as_str()), timeout).await?;
    Ok(!parse::<serde_json::Value>(&body)?["changed_at"].is_null())
}

fn item_target(address: &Address, timeout: Duration) -> String {
    let separator = if address.sort().is_empty() { "" } else { "/" };
    let table = address.table().as_str();
    let timeout = timeout.as_millis();
    format!("/v1/kv/{table}/{}{separator}{}?timeout_ms={timeout}", text(address.key()), text(address.sort()))
}

/// Counts an attempt of a write, and returns the headers that make it idempotent.
fn attempt_headers(id: WriteId, attempts: &Cell<u32>) -> Vec<(&'static str, String)> {
    attempts.update(|count| count + 1);
    vec![("quorate-write-id", id.to_string()), ("quorate-attempt", attempts.get().to_string())]
}

async fn read(web: &WebClient, target: &str, timeout: Duration) -> Result<Bytes, StoreError> {
    success(send(web, WebRequest { method: Method::GET, target, body: Bytes::new(), timeout }, Vec::new).await?)
}

async fn send(
    web: &WebClient,
    request: WebRequest<'_>,
    headers: impl Fn() -> Vec<(&'static str, String)>,
) -> Result<Response<Bytes>, StoreError> {
    let with_token = |_: &str| {
        let mut headers = headers();
        if let Authentication::Http(Some(token)) = &web.endpoints().authentication {
            headers.push(("authorization", format!("Bearer {token}")));
        }
        headers
    };
    web.send(request, with_token).await
}

fn success(response: Response<Bytes>) -> Result<Bytes, StoreError> {
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        StatusCode::PRECONDITION_FAILED => Err(StoreError::ConditionFailed),
        _ => Err(refusal(&response)),
    }
}

fn refusal(response: &Response<Bytes>) -> StoreError {
    let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
    StoreError::refused(response.status(), body["error"]["code"].as_str(), body["error"]["message"].as_str())
}
