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
//! A write to a `.cas` table can have one of `if_absent`, `if_present` and `if_revision`. Such a table also has the
//! operations `add`, with `delta`, `min` and `max`, and `resolve`, with `write_id`.
//!
//! `touch`, `put_record`, `update_record` and `put_cell` are in `models`.
//!
//! A batch is not a transaction. Each operation succeeds or fails independently, and two operations on the same item
//! race like separate requests. A malformed body is rejected before any operation runs.

mod models;

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_frontend::{ClientIdentity, MemoryCharge, body};
use quorate_model::expiry::Ttl;
use quorate_model::item_store::Attempt;
use quorate_protocol::access::AccessLevel;
use quorate_protocol::register::{Change, Condition, Outcome, Revision};
use quorate_protocol::types::{Address, Consistency, Strictness, WriteId};
use quorate_protocol::wire::{Decision, FailureCode, GetReply, GetRequest, PutReply, PutRequest};
use schemars::JsonSchema;
use serde::de::{Deserializer, Error as _, SeqAccess};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Route;
use super::kv::{expiry_from_ttl, new_write_id, write_error, write_mode};
use super::record::RawObject;
use super::register::{self, ResolutionJson};
use super::touch::TouchResultJson;
use crate::access::{admit_operation, client_identity, read_body};
use crate::error::{ApiError, ErrorCode, ErrorJson, bad_input};
use crate::parameters::{
    QueryParams, attempt_header, numbered_attempt, parse_quorum, parse_strictness, parse_token, set_expiry,
};
use crate::reply::{VersionsJson, WriteResultJson, page_response, response_bytes};
use crate::state::AppState;
use crate::{parameter_names, path};

/// The maximum number of operations in one HTTP batch request.
const OPERATIONS_MAX: usize = 100;
/// The maximum body size of an HTTP batch request in bytes. During execution, its values exist in two more copies:
/// decoded, and in the messages to the shards.
const BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// One operation in the JSON body of a `/v1/batch` request.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "Operation")]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation<'a> {
    #[serde(borrow)]
    #[schemars(title = "BatchGet")]
    Get(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchPut")]
    Put(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchDelete")]
    Delete(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchAdd")]
    Add(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchResolve")]
    Resolve(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchTouch")]
    Touch(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchPutRecord")]
    PutRecord(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchUpdateRecord")]
    UpdateRecord(OperationFields<'a>),
    #[serde(borrow)]
    #[schemars(title = "BatchPutCell")]
    PutCell(OperationFields<'a>),
}

/// The arguments of one operation in a `/v1/batch` request. A field that does not apply to the kind of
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
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    sort: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    sort_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    value: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    context: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    write_id: Option<Cow<'a, str>>,
    /// The number of this attempt with `write_id`. Defaults to the header `Quorate-Attempt`.
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(max = u32::MAX))]
    attempt: Option<NonZeroU32>,
    #[serde(borrow, default)]
    quorum: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    r: Option<u8>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    w: Option<u8>,
    sibling: Option<bool>,
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(max = u64::MAX))]
    ttl_ms: Option<u64>,
    /// Instead of `ttl_ms`: the expiry time in UTC, or `never`.
    #[serde(borrow, default)]
    expires_at: Option<Cow<'a, str>>,
    /// The attributes of a `put_record`.
    #[serde(borrow, default)]
    #[schemars(with = "Option<Map<String, Value>>")]
    attributes: Option<RawObject<'a>>,
    /// The attributes that an `update_record` sets.
    #[serde(borrow, default)]
    #[schemars(with = "Option<Map<String, Value>>")]
    set: Option<RawObject<'a>>,
    /// The names of the attributes that an `update_record` removes.
    remove: Option<Vec<String>>,
    /// The column family of a `put_cell`.
    #[serde(borrow, default)]
    family: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    column: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    column_base64: Option<Cow<'a, str>>,
    /// The number of versions that the column of a `put_cell` keeps. Defaults to the table's setting, or 1.
    #[serde(default, deserialize_with = "deserialize_integer")]
    versions: Option<u16>,
    /// The timestamp of a `put_cell` in microseconds since the Unix epoch, if the column keeps several versions.
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(max = u64::MAX))]
    time_micros: Option<u64>,
    /// Writes only if the item has no value. Like all conditions, it needs a .cas table.
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    if_absent: Option<bool>,
    /// Writes only if the item has a value.
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    if_present: Option<bool>,
    /// Writes only if the item has this revision.
    #[serde(default, deserialize_with = "reject_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    if_revision: Option<Cow<'a, str>>,
    /// The number that an `add` adds.
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(min = i64::MIN, max = i64::MAX))]
    delta: Option<i64>,
    /// The lowest sum that an `add` may produce.
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(min = i64::MIN, max = i64::MAX))]
    min: Option<i64>,
    /// The highest sum that an `add` may produce.
    #[serde(default, deserialize_with = "deserialize_integer")]
    #[schemars(range(min = i64::MIN, max = i64::MAX))]
    max: Option<i64>,
}

/// Deserializes a field that may be omitted but not `null`, which a script produces after a failed read.
fn reject_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let message = "a sort key, context or condition cannot be null; give it a value, or omit the field";
    Option::deserialize(deserializer)?.ok_or_else(|| D::Error::custom(message)).map(Some)
}

/// Deserializes an optional integer. Also accepts forms such as `2.0`, which some JSON encoders use for all numbers.
pub(super) fn deserialize_integer<'de, D: Deserializer<'de>, N: FromStr>(
    deserializer: D,
) -> Result<Option<N>, D::Error> {
    let number = Option::<serde_json::Number>::deserialize(deserializer)?.map(|number| match number.as_f64() {
        // A larger one may have been rounded.
        Some(float) if number.is_f64() && float.abs() < 2_f64.powi(53) => float.to_string(),
        _ => number.to_string(),
    });
    let parsed = number.as_ref().map(|text| text.parse());
    parsed
        .transpose()
        .map_err(|_| D::Error::custom(format!("the number {} is out of range", number.unwrap_or_default())))
}

/// The list of operations in the JSON body of an HTTP batch request. Deserialization skips the rest as soon as there
/// are more than `OPERATIONS_MAX`.
struct Operations<'a>(Vec<Operation<'a>>);

impl<'de> Deserialize<'de> for Operations<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// Deserializes the operations of an HTTP batch request and limits their number.
        struct OperationsVisitor;
        impl<'de> serde::de::Visitor<'de> for OperationsVisitor {
            type Value = Operations<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of operations")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                let mut operations = Vec::new();
                while let Some(operation) = list.next_element()? {
                    operations.push(operation);
                    if operations.len() > OPERATIONS_MAX {
                        serde::de::IgnoredAny.visit_seq(list)?;
                        break;
                    }
                }
                Ok(Operations(operations))
            }
        }
        deserializer.deserialize_seq(OperationsVisitor)
    }
}

/// The node's reply to one operation of an HTTP batch request. A reply with values also holds the memory reserved for
/// its response.
enum OperationResult {
    Read(GetReply, MemoryCharge),
    Write(PutReply),
    Applied { decision: Decision, versions: u16 },
    ConditionFailed(Outcome, GetReply, MemoryCharge),
    Resolved(ResolutionJson),
    Touched(TouchResultJson),
}

/// The result of one operation in a `/v1/batch` response: the versions read, a write result, an outcome or an error.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "BatchResult")]
#[serde(untagged)]
pub(crate) enum BatchResultJson {
    Read(VersionsJson),
    Written(WriteResultJson),
    Resolved(ResolutionJson),
    Touched(TouchResultJson),
    #[schemars(title = "BatchError")]
    Failed {
        error: ErrorJson,
    },
}

/// Handles HTTP requests to `/v1/batch`, which runs several reads and writes in one call.
pub(crate) async fn serve(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    if parts.method != Method::POST {
        return Err(ApiError::no_such_method(Route::Batch, "a batch"));
    }
    let client = client_identity(parts)?;
    let timeout = QueryParams::parse(parts.uri.query(), &parameter_names::BATCH, state.request_timeout)?.timeout;
    let attempt = attempt_header(&parts.headers)?;
    let buffered = read_body(state, parts, body, BODY_BYTES_MAX).await.map_err(|api_error| match api_error.code {
        ErrorCode::Failed(FailureCode::TooLarge) => {
            let text = format!("the batch has more than {BODY_BYTES_MAX} bytes; split it into several batches");
            ApiError::failed(FailureCode::TooLarge, text)
        }
        _ => api_error,
    })?;
    let Operations(operations) = parse_operations(&buffered.value)?;
    // Cells get consecutive microseconds. The first is random, so that concurrent batches rarely share any.
    let first_micros = new_write_id(state.backend.now()).caller() % (1_000 - OPERATIONS_MAX as u64);
    let numbered = operations.iter().zip(first_micros..);
    let runs: Vec<_> =
        numbered.map(|(operation, micros)| operation.execute(state, client, attempt, micros, timeout)).collect();
    let result = join_all(runs).await;
    // A denial comes first, so that the record does not blame another error on a table that the client may not use.
    let rank = |error: &&ApiError| (error.code == ErrorCode::Failed(FailureCode::NotAllowed), error.code.status());
    result.iter().filter_map(|result| result.as_ref().err()).max_by_key(rank).inspect(|error| error.record());
    let view = state.backend.view();
    // Each reply was charged on arrival. The combined charge is held until the response has been written.
    let mut charge = state.reply_memory.charge(client, 0)?;
    let results = result.into_iter().map(|result| match result {
        Ok(OperationResult::Read(reply, reply_charge)) => {
            charge.merge(reply_charge);
            BatchResultJson::Read(VersionsJson::new(&reply.token, &reply.versions))
        }
        Ok(OperationResult::Write(reply)) => BatchResultJson::Written(WriteResultJson::new(&reply, view.as_deref())),
        Ok(OperationResult::Applied { decision, versions }) => {
            BatchResultJson::Written(WriteResultJson::from_decision(&decision, versions, view.as_deref()))
        }
        Ok(OperationResult::ConditionFailed(outcome, current, reply_charge)) => {
            charge.merge(reply_charge);
            BatchResultJson::Failed { error: ErrorJson::condition_failed(outcome, &current) }
        }
        Ok(OperationResult::Resolved(resolution)) => BatchResultJson::Resolved(resolution),
        Ok(OperationResult::Touched(touched)) => BatchResultJson::Touched(touched),
        Err(api_error) => BatchResultJson::Failed { error: api_error.to_json(view.as_deref()) },
    });
    let results: Vec<BatchResultJson> = results.collect();
    Ok(page_response(&results, charge))
}

fn parse_operations(body: &[u8]) -> Result<Operations<'_>, ApiError> {
    let operations: Operations<'_> = serde_json::from_slice(body).map_err(|error| {
        bad_input(format!(
            "invalid batch ({error}); no operation was executed; send a list such as [{{\"get\": {{\"table\": \
             \"t\", \"key\": \"k\"}}}}]"
        ))
    })?;
    if operations.0.len() > OPERATIONS_MAX {
        let text = format!("the batch has more than {OPERATIONS_MAX} operations; split it into several batches");
        return Err(ApiError::failed(FailureCode::TooLarge, text));
    }
    Ok(operations)
}

impl Operation<'_> {
    async fn execute(
        &self,
        state: &AppState,
        client: &ClientIdentity,
        default_attempt: Attempt,
        micros: u64,
        timeout: Duration,
    ) -> Result<OperationResult, ApiError> {
        let fields = self.fields();
        let address = fields.address()?;
        let condition = fields.condition()?;
        let level = if matches!(self, Self::Get(_)) { AccessLevel::Read } else { AccessLevel::Write };
        admit_operation(state, client, address.table(), level)?;
        self.check_options(&address)?;
        self.check_model_fields()?;
        let supplied = self.supplied_id(default_attempt)?;
        let is_ordinary = !address.table().is_linearizable() && condition == Condition::None;
        let is_delete = match self {
            Self::Get(_) if condition != Condition::None => return Err(bad_input("conditions apply only to writes")),
            Self::Get(_) => {
                let reply = state.shards.get(client, &fields.to_get(address)?, timeout).await?;
                let charge = state.reply_memory.charge(client, response_bytes(&reply, true))?;
                return Ok(OperationResult::Read(reply, charge));
            }
            Self::Touch(_) | Self::PutRecord(_) | Self::UpdateRecord(_) | Self::PutCell(_) => {
                return Box::pin(self.write_model(state, client, address, supplied, micros, timeout)).await;
            }
            Self::Put(_) if is_ordinary => false,
            Self::Delete(_) if is_ordinary => true,
            _ => return Box::pin(self.write_linearizable(state, client, address, supplied, timeout)).await,
        };
        let (write_id, attempt) = supplied.unwrap_or_else(|| (new_write_id(state.backend.now()), Attempt::First));
        let request = fields.to_put(state, address, is_delete, write_id);
        let result = match request {
            Ok(request) => state.shards.put(client, request, attempt, timeout).await.map_err(ApiError::from),
            Err(api_error) => Err(api_error),
        };
        result.map(OperationResult::Write).map_err(|error| write_error(state, error, write_id))
    }

    async fn write_linearizable(
        &self,
        state: &AppState,
        client: &ClientIdentity,
        address: Address,
        supplied: Option<(WriteId, Attempt)>,
        timeout: Duration,
    ) -> Result<OperationResult, ApiError> {
        address.table().require_linearizable()?;
        let fields = self.fields();
        let condition = register::with_context(fields.condition()?, &fields.token()?)?;
        let change = self.to_change(state)?;
        let store = state.store(client, timeout).with_shared_timeout();
        let mut decision = register::send(&store, address, supplied, condition, change).await?;
        Ok(match (self, decision.current.take()) {
            (Self::Resolve(_), _) => OperationResult::Resolved(ResolutionJson::new(&decision)),
            (_, None) => OperationResult::Applied { decision, versions: u16::from(!matches!(self, Self::Delete(_))) },
            (_, Some(current)) => {
                let memory = state.reply_memory.charge(client, response_bytes(&current, true))?;
                OperationResult::ConditionFailed(decision.outcome, current, memory)
            }
        })
    }

    /// Returns the operation's write ID, if it has one, and the kind of this attempt.
    fn supplied_id(&self, default_attempt: Attempt) -> Result<Option<(WriteId, Attempt)>, ApiError> {
        let fields = self.fields();
        let is_resolve = matches!(self, Self::Resolve(_));
        if fields.attempt.is_some() && (fields.write_id.is_none() || is_resolve) {
            return Err(bad_input("attempt applies only to a write with a write_id"));
        }
        let attempt =
            if is_resolve { Attempt::Repeat } else { fields.attempt.map_or(default_attempt, numbered_attempt) };
        Ok(fields.write_id()?.map(|write_id| (write_id, attempt)))
    }

    fn to_change(&self, state: &AppState) -> Result<Change, ApiError> {
        match self {
            Self::Add(OperationFields {
                delta: Some(delta), min, max, ttl_ms, value: None, expires_at: None, ..
            }) => register::addition(*delta, *min, *max, ttl_ms.map(Duration::from_millis)),
            Self::Add(_) => Err(bad_input("an add needs a delta, and cannot have a value or expires_at")),
            Self::Resolve(OperationFields {
                write_id: Some(_), value: None, ttl_ms: None, expires_at: None, ..
            }) => Ok(Change::Resolve),
            Self::Resolve(_) => Err(bad_input("a resolve needs a write_id, and cannot have a value or an expiry")),
            _ => {
                let is_delete = matches!(self, Self::Delete(_));
                let value = self.fields().value(is_delete, state.backend.value_bytes_max())?;
                let expires_at = expiry_from_ttl(state, is_delete, self.fields().ttl()?)?;
                Ok(if is_delete { Change::Delete } else { Change::Put { value, expires_at, preserved_time: None } })
            }
        }
    }

    /// Rejects the fields that need an `add` or an ordinary table.
    fn check_options(&self, address: &Address) -> Result<(), ApiError> {
        let fields = self.fields();
        if !matches!(self, Self::Add(_)) && fields.delta.or(fields.min).or(fields.max).is_some() {
            return Err(bad_input("delta, min and max apply only to an add"));
        }
        let is_sloppy = fields.quorum.is_some() && fields.strictness()? == Strictness::Sloppy;
        if is_sloppy || fields.r.or(fields.w).is_some() || fields.sibling == Some(true) {
            address.table().require_ordinary("r, w, sloppy quorums or siblings")?;
        }
        Ok(())
    }

    const fn fields(&self) -> &OperationFields<'_> {
        let (Self::Get(fields)
        | Self::Put(fields)
        | Self::Delete(fields)
        | Self::Add(fields)
        | Self::Resolve(fields)
        | Self::Touch(fields)
        | Self::PutRecord(fields)
        | Self::UpdateRecord(fields)
        | Self::PutCell(fields)) = self;
        fields
    }
}

impl OperationFields<'_> {
    fn to_get(&self, address: Address) -> Result<GetRequest, ApiError> {
        let has_write_fields =
            self.value.is_some() || self.context.is_some() || self.write_id.is_some() || self.sibling.is_some();
        if has_write_fields || self.w.is_some() || self.ttl_ms.is_some() || self.expires_at.is_some() {
            return Err(bad_input(
                "value, context, write_id, sibling, an expiry and w apply only to writes; a get accepts r and quorum",
            ));
        }
        let r = self.r.map_or(Ok(0), |r| parse_quorum("r", &r.to_string()))?;
        Ok(GetRequest { address, consistency: Consistency { required: r, strictness: self.strictness()? } })
    }

    fn value(&self, is_delete: bool, value_bytes_max: usize) -> Result<Bytes, ApiError> {
        let value = match (&self.value, is_delete) {
            (Some(_), true) => return Err(bad_input("a delete cannot have a value; use put to write one")),
            (None, false) => return Err(bad_input("a put needs a value in base64; use \"\" for an empty value")),
            (text, _) => decode_base64("value", text.as_deref().unwrap_or_default())?,
        };
        if value.len() > value_bytes_max {
            return Err(body::too_large(&format!("{} bytes", value.len()), value_bytes_max).into());
        }
        Ok(value)
    }

    fn to_put(
        &self,
        state: &AppState,
        address: Address,
        is_delete: bool,
        write_id: WriteId,
    ) -> Result<PutRequest, ApiError> {
        if self.r.is_some() {
            return Err(bad_input("r applies only to gets; use w for a write"));
        }
        let value = self.value(is_delete, state.backend.value_bytes_max())?;
        let token = self.token()?;
        let mode = write_mode(is_delete, token.is_empty(), self.sibling.unwrap_or(false))?;
        let w = self.write_quorum()?;
        let strictness = self.strictness()?;
        let expires_at = expiry_from_ttl(state, is_delete, self.ttl()?)?;
        let consistency = Consistency { required: w, strictness };
        Ok(PutRequest { token, expires_at, ..PutRequest::new(address, write_id, mode, consistency, value) })
    }

    fn write_quorum(&self) -> Result<u8, ApiError> {
        self.w.map_or(Ok(0), |w| parse_quorum("w", &w.to_string()))
    }

    fn ttl(&self) -> Result<Option<Ttl>, ApiError> {
        let mut ttl = self.ttl_ms.map(|millis| Ttl::For(Duration::from_millis(millis)));
        if let Some(text) = &self.expires_at {
            set_expiry(&mut ttl, "expires_at", text)?;
        }
        Ok(ttl)
    }

    fn write_id(&self) -> Result<Option<WriteId>, ApiError> {
        let parsed = self.write_id.as_deref().map(str::parse).transpose();
        parsed.map_err(|error| bad_input(format!("invalid write_id: {error}")))
    }

    fn token(&self) -> Result<Bytes, ApiError> {
        self.context.as_deref().map_or(Ok(Bytes::new()), |text| parse_token("context", text))
    }

    fn condition(&self) -> Result<Condition, ApiError> {
        match (self.if_absent, self.if_present, &self.if_revision) {
            (None, None, None) => Ok(Condition::None),
            (Some(true), None, None) => Ok(Condition::Absent),
            (None, Some(true), None) => Ok(Condition::Present),
            (None, None, Some(text)) => {
                text.parse::<Revision>().map(Condition::Revision).map_err(|error| bad_input(error.to_string()))
            }
            _ => Err(bad_input("invalid condition; use only one of if_absent: true, if_present: true and if_revision")),
        }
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

#[cfg(test)]
mod tests {
    use super::Operation;

    #[test]
    fn null_condition_and_rounded_number_are_rejected() {
        for (field, is_valid) in
            [(r#""delta":2.0"#, true), (r#""if_revision":null"#, false), (r#""delta":9007199254740993.0"#, false)]
        {
            let text = format!(r#"{{"add":{{"table":"t.cas","key":"k",{field}}}}}"#);
            assert_eq!(serde_json::from_str::<Operation<'_>>(&text).is_ok(), is_valid, "{text}");
        }
    }
}
