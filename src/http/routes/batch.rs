//! `POST /v1/batch`: executes up to 100 reads and writes of arbitrary items concurrently.
//!
//! ```json
//! [{"get":    {"table": "carts", "key": "ann", "r": 2, "quorum": "strict"}},
//!  {"put":    {"table": "carts", "key": "bob", "sort": "2026", "value": "YnJlYWQ=", "ttl_ms": 3600000}},
//!  {"delete": {"table": "carts", "key_base64": "/wA=", "write_id": "00f1.."}}]
//! ```
//! ```json
//! [{"context": "AQF5..", "versions": [{"value": "bWlsaw==", "dot": "..", "written_at": ".."}]},
//!  {"context": "AQF5..", "dot": "..", "write_id": "..", "versions": 1, "stored": {..}},
//!  {"error": {"code": "quorum_not_met", "message": "..", "retryable": true, "write_id": "00f1.."}}]
//! ```
//!
//! Results are in the order of the operations, and a missing item has no versions. Values are base64. The optional
//! fields of an operation mean the same as the query parameters and headers of a single request (`parameters`).
//!
//! A batch is not a transaction. Each operation succeeds or fails independently, and two operations on the same item
//! race like separate requests. A malformed body is rejected before any operation runs.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, Strictness, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{FailureCode, GetReply, GetRequest, PutReply, PutRequest};
use schemars::JsonSchema;
use serde::de::{Deserializer, Error as _, SeqAccess};
use serde::{Deserialize, Serialize};

use super::Route;
use super::kv::{client_identity, expiry_from_ttl, get, new_write_id, put, write_mode};
use crate::error::{ApiError, ErrorCode, ErrorJson};
use crate::listener::memory_budget::MemoryCharge;
use crate::parameter_names::decode;
use crate::parameters::{RequestKind, parse_quorum, parse_strictness, parse_timeout, parse_token};
use crate::reply::{VersionsJson, WriteResultJson, page_response, response_bytes};
use crate::state::AppState;
use crate::{Backend, ClientIdentity, body, parameter_names, path};

/// The maximum number of gets, puts and deletes in one HTTP batch request.
const OPERATIONS_MAX: usize = 100;
/// The maximum body size of an HTTP batch request in bytes. During execution, its values exist in two more copies:
/// decoded, and in the messages to the shards.
const BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// One get, put or delete in the JSON body of a `/v1/batch` request.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "Operation")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Operation<'a> {
    #[serde(borrow)]
    Get(OperationFields<'a>),
    #[serde(borrow)]
    Put(OperationFields<'a>),
    #[serde(borrow)]
    Delete(OperationFields<'a>),
}

/// The arguments of one get, put or delete in a `/v1/batch` request. A field that does not apply to the kind of
/// operation fails only that operation.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "OperationFields")]
#[serde(deny_unknown_fields)]
pub(crate) struct OperationFields<'a> {
    #[serde(borrow)]
    table: Cow<'a, str>,
    #[serde(borrow, default)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    key_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    sort: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    sort_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    value: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    context: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    write_id: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    quorum: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    r: Option<u8>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    w: Option<u8>,
    sibling: Option<bool>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    ttl_ms: Option<u64>,
}

/// Deserializes an optional integer. Also accepts forms such as `2.0`, which some JSON encoders use for all numbers.
fn deserialize_integer<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<Option<N>, D::Error> {
    let number = Option::<f64>::deserialize(deserializer)?.map(|number| number.to_string());
    let parsed = number.as_ref().map(|text| text.parse());
    parsed
        .transpose()
        .map_err(|_| D::Error::custom(format!("the number {} is out of range", number.unwrap_or_default())))
}

/// The list of gets, puts and deletes in the JSON body of an HTTP batch request. Deserialization stops as soon as there
/// are more than `OPERATIONS_MAX`.
struct Operations<'a>(Vec<Operation<'a>>);

impl<'de> Deserialize<'de> for Operations<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// Deserializes the gets, puts and deletes of an HTTP batch request and limits their number.
        struct OperationsVisitor;
        impl<'de> serde::de::Visitor<'de> for OperationsVisitor {
            type Value = Operations<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of operations")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                let mut operations = Vec::new();
                while let Some(operation) = list.next_element()? {
                    if operations.len() == OPERATIONS_MAX {
                        return Err(A::Error::custom(TOO_MANY));
                    }
                    operations.push(operation);
                }
                Ok(Operations(operations))
            }
        }
        deserializer.deserialize_seq(OperationsVisitor)
    }
}

const TOO_MANY: &str = "the batch has more than 100 operations; split it into several batches";

/// The node's reply to one successful operation of an HTTP batch request. A read also holds the memory reserved for its
/// response.
enum OperationResult {
    Read(GetReply, MemoryCharge),
    Write(PutReply),
}

/// The result of one operation in a `/v1/batch` response: the versions read, a write result or an error.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BatchResult")]
#[serde(untagged)]
pub(crate) enum BatchResultJson {
    Read(VersionsJson),
    Written(WriteResultJson),
    Failed { error: ErrorJson },
}

/// Handles HTTP requests to `/v1/batch`, which runs several gets, puts and deletes in one call.
pub(crate) async fn serve<D: Backend>(state: Arc<AppState<D>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let result = match (state.auth.check_data(&parts.headers), &parts.method) {
        (Err(error), _) => Err(error),
        (Ok(()), &Method::POST) => run_batch(&state, &parts, body).await,
        (Ok(()), _) => Err(ApiError::no_such_method(Route::Batch, "a batch")),
    };
    result.unwrap_or_else(|error| error.into_response(state.backend.view().as_deref()))
}

async fn run_batch<D: Backend>(state: &AppState<D>, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    let client = client_identity(parts)?;
    let timeout = parse_query_timeout(parts.uri.query(), state.request_timeout)?;
    let buffered = body::read(body, BODY_BYTES_MAX, &state.body_budget, client).await.map_err(|api_error| {
        match api_error.code {
            ErrorCode::Failed(FailureCode::TooLarge) => {
                let text = format!("the batch has more than {BODY_BYTES_MAX} bytes; split it into several batches");
                ApiError::failed(FailureCode::TooLarge, text)
            }
            _ => api_error,
        }
    })?;
    let Operations(operations) = parse_operations(&buffered.value)?;
    let result = join_all(operations.iter().map(|operation| operation.execute(state, client, timeout))).await;
    let view = state.backend.view();
    // Each reply was charged on arrival. The combined charge is held until the response has been written.
    let mut charge = state.reply_memory.charge(client, 0)?;
    let results = result.into_iter().map(|result| match result {
        Ok(OperationResult::Read(reply, reply_charge)) => {
            charge.merge(reply_charge);
            BatchResultJson::Read(VersionsJson::new(&reply.token, &reply.versions))
        }
        Ok(OperationResult::Write(reply)) => BatchResultJson::Written(WriteResultJson::new(&reply, view.as_deref())),
        Err(api_error) => BatchResultJson::Failed { error: api_error.to_json(view.as_deref()) },
    });
    let results: Vec<BatchResultJson> = results.collect();
    Ok(page_response(&results, charge))
}

fn parse_operations(body: &[u8]) -> Result<Operations<'_>, ApiError> {
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        if text.starts_with(TOO_MANY) {
            return ApiError::failed(FailureCode::TooLarge, TOO_MANY);
        }
        bad_input(format!(
            "invalid batch ({text}); no operation was executed; send a list such as [{{\"get\": {{\"table\": \
             \"t\", \"key\": \"k\"}}}}]"
        ))
    })
}

/// Parses `timeout_ms`, which is the only query parameter of a batch and applies to all of its operations.
fn parse_query_timeout(query: Option<&str>, default_timeout: Duration) -> Result<Duration, ApiError> {
    let params = parameter_names::BATCH.parse(query)?;
    let timeout = params.iter().find(|(name, _)| *name == "timeout_ms");
    timeout.map_or(Ok(default_timeout), |(_, value)| parse_timeout(&decode(value)?))
}

impl Operation<'_> {
    async fn execute<D: Backend>(
        &self,
        state: &AppState<D>,
        client: &ClientIdentity,
        timeout: Duration,
    ) -> Result<OperationResult, ApiError> {
        let (fields, is_delete) = match self {
            Self::Get(fields) => {
                let request = fields.to_get()?;
                let reply = get(state, client, &request, timeout).await?;
                let charge = state.reply_memory.charge(client, response_bytes(&reply, true))?;
                return Ok(OperationResult::Read(reply, charge));
            }
            Self::Put(fields) => (fields, false),
            Self::Delete(fields) => (fields, true),
        };
        let write_id = match &fields.write_id {
            Some(text) => text.parse().map_err(|error| bad_input(format!("invalid write_id: {error}")))?,
            None => new_write_id(),
        };
        let attempt = if fields.write_id.is_some() { Attempt::Repeat } else { Attempt::First };
        let request = fields.to_put(is_delete, write_id, state.backend.value_bytes_max());
        let result = match request {
            Ok(request) => put(state, client, &request, attempt, timeout).await,
            Err(api_error) => Err(api_error),
        };
        result.map(OperationResult::Write).map_err(|api_error| api_error.with_write_id(write_id))
    }
}

impl OperationFields<'_> {
    fn to_get(&self) -> Result<GetRequest, ApiError> {
        let has_write_fields =
            self.value.is_some() || self.context.is_some() || self.write_id.is_some() || self.sibling.is_some();
        if has_write_fields || self.w.is_some() || self.ttl_ms.is_some() {
            return Err(bad_input(
                "value, context, write_id, sibling, ttl_ms and w apply only to writes; a get accepts r and quorum",
            ));
        }
        let r = self.r.map_or(Ok(0), |r| parse_quorum(RequestKind::Read, &r.to_string()))?;
        Ok(GetRequest { address: self.address()?, r, strictness: self.strictness()? })
    }

    fn to_put(&self, is_delete: bool, write_id: WriteId, value_bytes_max: usize) -> Result<PutRequest, ApiError> {
        if self.r.is_some() {
            return Err(bad_input("r applies only to gets; use w for a write"));
        }
        let value = match (&self.value, is_delete) {
            (Some(_), true) => return Err(bad_input("a delete cannot have a value; use put to write one")),
            (None, false) => return Err(bad_input("a put needs a value in base64; use \"\" for an empty value")),
            (text, _) => decode_base64("value", text.as_deref().unwrap_or_default())?,
        };
        if value.len() > value_bytes_max {
            return Err(body::too_large(&format!("{} bytes", value.len()), value_bytes_max));
        }
        let token = self.context.as_deref().map_or(Ok(Bytes::new()), |text| parse_token("context", text))?;
        let mode = write_mode(is_delete, token.is_empty(), self.sibling.unwrap_or(false))?;
        let w = self.w.map_or(Ok(0), |w| parse_quorum(RequestKind::Write, &w.to_string()))?;
        let (address, strictness) = (self.address()?, self.strictness()?);
        let expires_at = expiry_from_ttl(is_delete, self.ttl_ms.map(Duration::from_millis))?;
        let checksum = checksum(&address, write_id, is_delete, &value);
        Ok(PutRequest {
            address,
            write_id,
            mode,
            w,
            strictness,
            token,
            checksum,
            value,
            expires_at,
            preserved_time: None,
        })
    }

    fn address(&self) -> Result<Address, ApiError> {
        let key = parse_key_part("key", self.key.as_deref(), self.key_base64.as_deref())?;
        let sort = parse_key_part("sort", self.sort.as_deref(), self.sort_base64.as_deref())?;
        path::address(Bytes::copy_from_slice(self.table.as_bytes()), key, sort)
    }

    fn strictness(&self) -> Result<Strictness, ApiError> {
        self.quorum.as_deref().map_or(Ok(Strictness::Sloppy), parse_strictness)
    }
}

/// Parses a key or sort key that is given as text or as base64. Returns empty bytes if both are absent.
fn parse_key_part(name: &str, text: Option<&str>, base64: Option<&str>) -> Result<Bytes, ApiError> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(bad_input(format!("cannot set both {name} and {name}_base64; omit one of them"))),
        (_, Some(base64)) => decode_base64(&format!("{name}_base64"), base64),
        (text, None) => Ok(Bytes::copy_from_slice(text.unwrap_or_default().as_bytes())),
    }
}

fn decode_base64(name: &str, base64: &str) -> Result<Bytes, ApiError> {
    let decoded = STANDARD.decode(base64).map(Bytes::from);
    decoded.map_err(|error| bad_input(format!("{name} is not valid base64 ({error}); for example, \"x\" is \"eA==\"")))
}

fn bad_input(message: impl Into<String>) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
