//! The operations of a benchmark on the DynamoDB API.
//!
//! An item has the string attributes `pk` and `sk` as its key, and its value in the binary attribute `v`.

use std::borrow::Cow;
use std::cell::Cell;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use quorate_protocol::types::{Address, TableName, WriteId};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::web_client::{WebClient, WebRequest};
use super::{ItemPage, ItemRead, ItemWrite, SETUP_TIMEOUT, decode_value, parse, text};
use crate::error::StoreError;

/// The prefix of every `sk`, because a key attribute must not be empty.
const SORT_PREFIX: &str = "#";
/// The number of segments among which a scan picks one.
const SCAN_SEGMENTS: u64 = 64;
/// The longest wait for a new table, in seconds.
const CREATE_SECONDS_MAX: u32 = 120;

/// An item, with the attributes that a request has asked for.
#[derive(Deserialize)]
struct Item<'a> {
    #[serde(borrow)]
    pk: Option<Attribute<'a>>,
    sk: Option<Attribute<'a>>,
    v: Option<Attribute<'a>>,
}

/// A string or binary attribute.
#[derive(Deserialize)]
struct Attribute<'a> {
    #[serde(borrow, rename = "S", alias = "B")]
    text: Cow<'a, str>,
}

/// The response to `GetItem`, `Query` or `Scan`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReadOutput<'a> {
    #[serde(borrow)]
    item: Option<Item<'a>>,
    #[serde(default)]
    items: Vec<Item<'a>>,
    last_evaluated_key: Option<IgnoredAny>,
}

impl Item<'_> {
    fn decode(&self) -> Result<ItemRead, StoreError> {
        let value = self.v.as_ref().ok_or_else(|| StoreError::malformed("an item has no attribute v"))?;
        Ok(Some(decode_value(&value.text)?).into())
    }
}

/// Creates a table unless it exists, and waits until it is active. Returns whether the table is new.
pub(super) async fn create_table(web: &WebClient, table: &TableName) -> Result<bool, StoreError> {
    let create = json!({
        "TableName": table.as_str(),
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
        "AttributeDefinitions":
            [{"AttributeName": "pk", "AttributeType": "S"}, {"AttributeName": "sk", "AttributeType": "S"}],
    });
    let describe = json!({"TableName": table.as_str()});
    let mut is_new = false;
    for _ in 0..CREATE_SECONDS_MAX {
        match call(web, "DescribeTable", describe.to_string(), SETUP_TIMEOUT).await {
            Ok(body) if parse::<Value>(&body)?["Table"]["TableStatus"] != "CREATING" => return Ok(is_new),
            Ok(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            Err(StoreError::Refused { code, .. }) if code == "ResourceNotFoundException" && is_new => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(StoreError::Refused { code, .. }) if code == "ResourceNotFoundException" => {
                call(web, "CreateTable", create.to_string(), SETUP_TIMEOUT).await?;
                is_new = true;
            }
            Err(error) => return Err(error),
        }
    }
    Err(StoreError::Unreachable(format!("the table is not active after {CREATE_SECONDS_MAX} s")))
}

pub(super) async fn get(web: &WebClient, address: &Address, timeout: Duration) -> Result<ItemRead, StoreError> {
    let request = open_request(address, "Key") + r#"},"ConsistentRead":true}"#;
    let body = call(web, "GetItem", request, timeout).await?;
    parse::<ReadOutput<'_>>(&body)?.item.as_ref().map_or_else(|| Ok(ItemRead::default()), Item::decode)
}

pub(super) async fn write(web: &WebClient, write: &ItemWrite, timeout: Duration) -> Result<(), StoreError> {
    let (operation, request) = match &write.value {
        None => ("DeleteItem", open_request(&write.address, "Key") + "}}"),
        Some(value) => {
            let mut request = open_request(&write.address, "Item") + r#","v":{"B":""#;
            STANDARD.encode_string(value, &mut request);
            ("PutItem", request + r#""}}}"#)
        }
    };
    invoke(web, operation, request, timeout, || invocation_headers(write.id, &write.attempts)).await.map(drop)
}

pub(super) async fn add(web: &WebClient, address: &Address, timeout: Duration) -> Result<(), StoreError> {
    let update = r#"},"UpdateExpression":"ADD n :one","ExpressionAttributeValues":{":one":{"N":"1"}}}"#;
    let id = web.next_write_id();
    let attempts = Cell::new(0);
    let request = open_request(address, "Key") + update;
    invoke(web, "UpdateItem", request, timeout, || invocation_headers(id, &attempts)).await.map(drop)
}

pub(super) async fn range(
    web: &WebClient,
    first: &Address,
    limit: u16,
    timeout: Duration,
) -> Result<ItemPage, StoreError> {
    let request = json!({
        "TableName": first.table().as_str(),
        "KeyConditionExpression": "pk = :pk AND sk >= :sk",
        "ExpressionAttributeValues":
            {":pk": {"S": text(first.key())}, ":sk": {"S": format!("{SORT_PREFIX}{}", text(first.sort()))}},
        "ConsistentRead": true,
        "Limit": limit,
    });
    let body = call(web, "Query", request.to_string(), timeout).await?;
    let output: ReadOutput<'_> = parse(&body)?;
    let items = output.items.iter().map(|item| {
        let sort = item.sk.as_ref().map_or("", |sk| sk.text.trim_start_matches(SORT_PREFIX));
        Ok((Bytes::copy_from_slice(sort.as_bytes()), item.decode()?))
    });
    Ok(ItemPage { items: items.collect::<Result<_, StoreError>>()?, has_more: output.last_evaluated_key.is_some() })
}

pub(super) async fn scan(
    web: &WebClient,
    table: &TableName,
    position: u64,
    limit: u16,
    timeout: Duration,
) -> Result<Vec<Bytes>, StoreError> {
    let request = json!({
        "TableName": table.as_str(),
        "ProjectionExpression": "pk",
        "Segment": position % SCAN_SEGMENTS,
        "TotalSegments": SCAN_SEGMENTS,
        "Limit": limit,
    });
    let body = call(web, "Scan", request.to_string(), timeout).await?;
    let keys = parse::<ReadOutput<'_>>(&body)?.items.into_iter().filter_map(|item| item.pk);
    Ok(keys.map(|key| key.text.into_owned().into()).collect())
}

/// Returns the start of a request, up to the key attributes within the open object `field`.
fn open_request(address: &Address, field: &str) -> String {
    format!(
        r#"{{"TableName":"{}","{field}":{{"pk":{{"S":"{}"}},"sk":{{"S":"{SORT_PREFIX}{}"}}"#,
        address.table().as_str(),
        text(address.key()),
        text(address.sort())
    )
}

/// Counts an attempt of a write, and returns the headers by which an SDK marks it.
pub(super) fn invocation_headers(id: WriteId, attempts: &Cell<u32>) -> Vec<(&'static str, String)> {
    attempts.update(|count| count + 1);
    let mut uuid = id.to_string();
    for index in [20, 16, 12, 8] {
        uuid.insert(index, '-');
    }
    vec![("amz-sdk-invocation-id", uuid), ("amz-sdk-request", format!("attempt={}", attempts.get()))]
}

async fn call(web: &WebClient, operation: &str, request: String, timeout: Duration) -> Result<Bytes, StoreError> {
    invoke(web, operation, request, timeout, Vec::new).await
}

async fn invoke(
    web: &WebClient,
    operation: &str,
    request: String,
    timeout: Duration,
    headers: impl Fn() -> Vec<(&'static str, String)>,
) -> Result<Bytes, StoreError> {
    let body = Bytes::from(request);
    let signed = |host: &str| {
        let mut signed = web.signer().sign_dynamodb(host, operation, &body);
        signed.append(&mut headers());
        signed
    };
    let response =
        web.send(WebRequest { method: Method::POST, target: "/", body: body.clone(), timeout }, signed).await?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let error: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let code = error["__type"].as_str().and_then(|name| name.rsplit('#').next());
    Err(StoreError::refused(response.status(), code, error["message"].as_str().or(error["Message"].as_str())))
}
