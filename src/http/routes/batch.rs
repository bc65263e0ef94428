//! Batches: `POST /v1/batch` carries out up to 100 reads and writes of any items side by side.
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
//! The answers stand in the order of the operations; an item that is not there has no versions. Values are base64, as
//! in every answer. What an operation may name beside its item are the query and the headers of a single request
//! (`parameters`), and mean the same.
//!
//! *Caveats.* It is no transaction: each operation succeeds or fails by itself, and two of one item race as two
//! requests would. A body that is not of this form is refused as a whole, before anything is done.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Request};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::types::{Address, Strictness, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{FailureCode, GetReply, GetRequest, PutReply, PutRequest};
use schemars::JsonSchema;
use serde::de::{Deserializer, Error as _, SeqAccess};
use serde::{Deserialize, Serialize};

use super::Route;
use super::kv::{expiry_of, get, mint, put, visitor, want_of};
use crate::error::{Code, ErrorJson, Refusal};
use crate::listener::memory_budget::Charge;
use crate::parameter_names::decode;
use crate::parameters::{Verb, quorum_of, strictness_of, timeout_of, token_of};
use crate::reply::{VersionsJson, WrittenJson, page, shown_bytes};
use crate::state::Desk;
use crate::{Door, Visitor, body, parameter_names, path};

/// Operations of one batch.
const OPERATIONS_MAX: usize = 100;
/// Bytes of its body. Its values are there twice more while it is carried out: decoded, and in messages.
const BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What to do, and with what.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "Operation")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Operation<'a> {
    #[serde(borrow)]
    Get(Fields<'a>),
    #[serde(borrow)]
    Put(Fields<'a>),
    #[serde(borrow)]
    Delete(Fields<'a>),
}

/// Everything that operations may name; which of it belongs to which is judged for each by itself.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "OperationFields")]
#[serde(deny_unknown_fields)]
pub(crate) struct Fields<'a> {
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
    #[serde(default, deserialize_with = "whole")]
    r: Option<u8>,
    #[serde(default, deserialize_with = "whole")]
    w: Option<u8>,
    beside: Option<bool>,
    #[serde(default, deserialize_with = "whole")]
    ttl_ms: Option<u64>,
}

/// A whole number. To JSON `2.0` is one too, and some programs write all their numbers so.
fn whole<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<Option<N>, D::Error> {
    let number = Option::<f64>::deserialize(deserializer)?.map(|number| number.to_string());
    let whole = number.as_ref().map(|text| text.parse());
    whole.transpose().map_err(|_| D::Error::custom(format!("{} is out of range", number.unwrap_or_default())))
}

/// The operations of a body, which is read no further than it may go.
struct Operations<'a>(Vec<Operation<'a>>);

impl<'de> Deserialize<'de> for Operations<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl<'de> serde::de::Visitor<'de> for Reader {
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
        deserializer.deserialize_seq(Reader)
    }
}

const TOO_MANY: &str = "it has more than 100 operations; send several batches";

/// What became of an operation, and the memory that its answer takes.
enum Done {
    Read(GetReply, Charge),
    Written(PutReply),
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Done")]
#[serde(untagged)]
pub(crate) enum DoneJson {
    Read(VersionsJson),
    Written(WrittenJson),
    Failed { error: ErrorJson },
}

/// Serves `/v1/batch`.
pub(crate) async fn serve<D: Door>(State(desk): State<Arc<Desk<D>>>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let served = match (desk.guard.check_data(&parts.headers), &parts.method) {
        (Err(refusal), _) => Err(refusal),
        (Ok(()), &Method::POST) => carry_out(&desk, &parts, body).await,
        (Ok(()), _) => Err(Refusal::no_such_method(Route::Batch, "a batch")),
    };
    served.unwrap_or_else(|refusal| refusal.into_response(desk.door.view().as_deref()))
}

async fn carry_out<D: Door>(desk: &Desk<D>, parts: &Parts, body: Body) -> Result<Response, Refusal> {
    let who = visitor(parts)?;
    let budget = budget_of(parts.uri.query(), desk.request_timeout)?;
    let held = body::read(body, BODY_BYTES_MAX, &desk.uploads, who).await.map_err(|refusal| match refusal.code {
        Code::Failed(FailureCode::TooLarge) => {
            let text = format!("the batch has more than {BODY_BYTES_MAX} bytes; send several");
            Refusal::failed(FailureCode::TooLarge, text)
        }
        _ => refusal,
    })?;
    let Operations(operations) = operations_of(&held.value)?;
    let done = join_all(operations.iter().map(|operation| operation.carry_out(desk, who, budget))).await;
    let view = desk.door.view();
    // Each answer is paid for as soon as it is there, and the page of them until the socket has taken it.
    let mut charge = desk.reply_memory.charge(who, 0)?;
    let told = done.into_iter().map(|done| match done {
        Ok(Done::Read(answer, of_answer)) => {
            charge.absorb(of_answer);
            DoneJson::Read(VersionsJson::of(&answer.token, &answer.versions))
        }
        Ok(Done::Written(answer)) => DoneJson::Written(WrittenJson::of(&answer, view.as_deref())),
        Err(refusal) => DoneJson::Failed { error: refusal.told(view.as_deref()) },
    });
    let told: Vec<DoneJson> = told.collect();
    Ok(page(&told, charge))
}

fn operations_of(body: &[u8]) -> Result<Operations<'_>, Refusal> {
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        if text.starts_with(TOO_MANY) {
            return Refusal::failed(FailureCode::TooLarge, TOO_MANY);
        }
        bad(format!(
            "the batch cannot be read ({text}); nothing of it was done; write a list such as \
             [{{\"get\": {{\"table\": \"t\", \"key\": \"k\"}}}}]"
        ))
    })
}

/// The time that the query gives to all operations; all else belongs to them.
fn budget_of(query: Option<&str>, budget: Duration) -> Result<Duration, Refusal> {
    let named = parameter_names::BATCH.read(query)?;
    let timeout = named.iter().find(|(name, _)| *name == "timeout_ms");
    timeout.map_or(Ok(budget), |(_, value)| timeout_of(&decode(value)?))
}

impl Operation<'_> {
    async fn carry_out<D: Door>(&self, desk: &Desk<D>, who: &Visitor, budget: Duration) -> Result<Done, Refusal> {
        let (fields, deletes) = match self {
            Self::Get(fields) => {
                let request = fields.to_get()?;
                let answer = get(desk, who, &request, budget).await?;
                let charge = desk.reply_memory.charge(who, shown_bytes(&answer, true))?;
                return Ok(Done::Read(answer, charge));
            }
            Self::Put(fields) => (fields, false),
            Self::Delete(fields) => (fields, true),
        };
        let write_id = match &fields.write_id {
            Some(text) => text.parse().map_err(|error| bad(format!("write_id is wrong: {error}")))?,
            None => mint()?,
        };
        let request = fields.to_put(deletes, write_id, desk.door.value_bytes_max());
        let written = match request {
            Ok(request) => put(desk, who, &request, budget).await,
            Err(refusal) => Err(refusal),
        };
        written.map(Done::Written).map_err(|refusal| refusal.of_write(write_id))
    }
}

impl Fields<'_> {
    fn to_get(&self) -> Result<GetRequest, Refusal> {
        let of_writes =
            self.value.is_some() || self.context.is_some() || self.write_id.is_some() || self.beside.is_some();
        if of_writes || self.w.is_some() || self.ttl_ms.is_some() {
            return Err(bad(
                "value, context, write_id, beside, ttl_ms and w are for writes; a get knows its item, r and quorum",
            ));
        }
        let r = self.r.map_or(Ok(0), |r| quorum_of(Verb::Read, &r.to_string()))?;
        Ok(GetRequest { address: self.address()?, r, strictness: self.strictness()? })
    }

    fn to_put(&self, deletes: bool, write_id: WriteId, value_bytes_max: usize) -> Result<PutRequest, Refusal> {
        if self.r.is_some() {
            return Err(bad("r is for gets; a write knows w"));
        }
        let value = match (&self.value, deletes) {
            (Some(_), true) => return Err(bad("a delete has no value; use put to write one")),
            (None, false) => return Err(bad("a put needs a value, in base64; \"\" is an empty one")),
            (text, _) => bytes_of("value", text.as_deref().unwrap_or_default())?,
        };
        if value.len() > value_bytes_max {
            return Err(body::too_large(&format!("{} bytes", value.len()), value_bytes_max));
        }
        let token = self.context.as_deref().map_or(Ok(Bytes::new()), |text| token_of("context", text))?;
        let want = want_of(deletes, token.is_empty(), self.beside.unwrap_or(false))?;
        let w = self.w.map_or(Ok(0), |w| quorum_of(Verb::Write, &w.to_string()))?;
        let (address, strictness) = (self.address()?, self.strictness()?);
        let expires_at = expiry_of(deletes, self.ttl_ms.map(Duration::from_millis))?;
        let checksum = checksum(&address, write_id, deletes, &value);
        Ok(PutRequest { address, write_id, want, w, strictness, token, checksum, value, expires_at })
    }

    fn address(&self) -> Result<Address, Refusal> {
        let key = part("key", self.key.as_deref(), self.key_base64.as_deref())?;
        let sort = part("sort", self.sort.as_deref(), self.sort_base64.as_deref())?;
        path::address(Bytes::copy_from_slice(self.table.as_bytes()), key, sort)
    }

    fn strictness(&self) -> Result<Strictness, Refusal> {
        self.quorum.as_deref().map_or(Ok(Strictness::Sloppy), strictness_of)
    }
}

/// A part of an address that is text, or bytes in base64, or nothing.
fn part(name: &str, text: Option<&str>, base64: Option<&str>) -> Result<Bytes, Refusal> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(bad(format!("{name} and {name}_base64 name one thing twice; leave out one of them"))),
        (_, Some(base64)) => bytes_of(&format!("{name}_base64"), base64),
        (text, None) => Ok(Bytes::copy_from_slice(text.unwrap_or_default().as_bytes())),
    }
}

fn bytes_of(name: &str, base64: &str) -> Result<Bytes, Refusal> {
    let decoded = STANDARD.decode(base64).map(Bytes::from);
    decoded.map_err(|error| bad(format!("{name} is no base64 ({error}); \"x\" is \"eA==\"")))
}

fn bad(message: impl Into<String>) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
