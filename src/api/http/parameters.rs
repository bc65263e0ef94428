//! Parses the values of query parameters and custom headers. [`crate::parameter_names`] lists the accepted names.

use std::num::NonZeroU32;
use std::time::Duration;

use axum::http::header::ACCEPT;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use quorate_model::expiry::Ttl;
use quorate_model::item_store::Attempt;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX};
use quorate_protocol::types::{Consistency, Strictness, TableName, WriteId, excerpt};
use quorate_protocol::version::CausalContext;
use quorate_protocol::wire::FailureCode;

use crate::error::{ApiError, bad_input};
use crate::parameter_names::{QuerySpec, decode};
use crate::path::parse_address;
use crate::preconditions::{IF_MATCH, IF_NONE_MATCH};
use crate::response::{ATTEMPT, CONTEXT, KEEP_EXPIRY, WRITE_ID};
use crate::routes::Route;

/// The validated query parameters of a batch or a single-item request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueryParams {
    /// The `r` or `w` parameter, and `quorum`.
    pub(crate) consistency: Consistency,
    pub(crate) timeout: Duration,
    /// Whether the write adds a sibling instead of replacing existing versions.
    pub(crate) sibling: bool,
    /// The expiry of the written value, from `ttl_ms` or `expires_at`.
    pub(crate) ttl: Option<Ttl>,
}

impl QueryParams {
    /// Parses a query string (the part of the URL after `?`). `timeout` is the default for `timeout_ms`.
    pub(crate) fn parse(query: Option<&str>, spec: &QuerySpec, timeout: Duration) -> Result<Self, ApiError> {
        let mut params = Self { consistency: Consistency::sloppy(0), timeout, sibling: false, ttl: None };
        for (name, value) in spec.parse(query)? {
            let value = decode(value)?;
            match name {
                "r" | "w" => params.consistency.required = parse_quorum(name, &value)?,
                "quorum" => params.consistency.strictness = parse_strictness(&value)?,
                "timeout_ms" => params.timeout = parse_timeout(&value)?,
                "sibling" => params.sibling = parse_bool(name, &value)?,
                "ttl_ms" | "expires_at" => set_expiry(&mut params.ttl, name, &value)?,
                unknown => return Err(spec.unknown_param(unknown)),
            }
        }
        Ok(params)
    }
}

/// Rejects the query parameters that `table` does not support because it is linearizable.
pub(crate) fn check_table_options(table: &TableName, spec: &QuerySpec, query: Option<&str>) -> Result<(), ApiError> {
    for (name, value) in spec.parse(query)? {
        match name {
            "r" | "w" => table.require_ordinary("read or write quorums")?,
            "quorum" if decode(value)? == "sloppy" => table.require_ordinary("sloppy quorums")?,
            "sibling" if decode(value)? == "true" => table.require_ordinary("siblings")?,
            _ => {}
        }
    }
    Ok(())
}

/// Parses the value of the parameter `name`, which is `r` or `w`.
pub(crate) fn parse_quorum(name: &str, value: &str) -> Result<u8, ApiError> {
    let minimum_text = if name == "r" { "a read needs at least 1 replica" } else { "a write needs at least 1 copy" };
    match value.parse::<u8>() {
        Ok(0) => Err(bad_input(format!("{name} = 0 is out of range; {minimum_text}"))),
        // The node rejects values between the cluster's actual N and `REPLICAS_MAX`.
        Ok(number) if usize::from(number) <= REPLICAS_MAX => Ok(number),
        _ => Err(bad_input(format!(
            "{name} = {:?} is out of range; use 1 to N, the cluster's replication factor (at most {REPLICAS_MAX})",
            excerpt(value)
        ))),
    }
}

pub(crate) fn parse_strictness(value: &str) -> Result<Strictness, ApiError> {
    match value {
        "strict" => Ok(Strictness::Strict),
        "sloppy" => Ok(Strictness::Sloppy),
        _ => Err(bad_input(format!("quorum = {:?} is invalid; use strict or sloppy", excerpt(value)))),
    }
}

/// Parses the value of the boolean parameter `name`.
pub(crate) fn parse_bool(name: &str, value: &str) -> Result<bool, ApiError> {
    match value {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(bad_input(format!("{name} = {:?} is invalid; use true or false", excerpt(value)))),
    }
}

/// Parses a parameter such as the page size `limit`, which must be from 1 to `max`.
pub(crate) fn parse_count(name: &str, value: &str, max: u16) -> Result<u16, ApiError> {
    match value.parse::<u16>() {
        Ok(count) if (1..=max).contains(&count) => Ok(count),
        _ => Err(bad_input(format!("{name} = {:?} is out of range; use 1 to {max}", excerpt(value)))),
    }
}

pub(crate) fn parse_timeout(value: &str) -> Result<Duration, ApiError> {
    match value.parse::<u32>() {
        Ok(millis) if (1..=BUDGET_MS_MAX).contains(&millis) => Ok(Duration::from_millis(u64::from(millis))),
        _ => Err(bad_input(format!("timeout_ms = {:?} is out of range; use 1 to {BUDGET_MS_MAX}", excerpt(value)))),
    }
}

/// Parses the `ttl_ms` parameter. Its range is validated later, when the expiry is computed.
pub(crate) fn parse_ttl(value: &str) -> Result<Duration, ApiError> {
    let invalid = || {
        bad_input(format!(
            "ttl_ms = {:?} is invalid; use a number of milliseconds, such as 3600000 for one hour",
            excerpt(value)
        ))
    };
    value.parse().map(Duration::from_millis).map_err(|_| invalid())
}

/// Parses `ttl_ms` or `expires_at` into `ttl`. Fails if the other one has already set it.
pub(crate) fn set_expiry(ttl: &mut Option<Ttl>, name: &str, value: &str) -> Result<(), ApiError> {
    let parsed = match name {
        "ttl_ms" => Ttl::For(parse_ttl(value)?),
        _ => value.parse().map_err(|error| bad_input(format!("{name} = {:?}: {error}", excerpt(value))))?,
    };
    match ttl.replace(parsed) {
        None => Ok(()),
        Some(_) => Err(bad_input("cannot combine ttl_ms with expires_at; omit one of them".to_owned())),
    }
}

/// Rejects a data request if its route would ignore a precondition, causal context or write ID header in it. Ignoring
/// such a header is unsafe, because the client relies on it to restrict the request's effect.
pub(crate) fn check_unsupported_headers(parts: &Parts) -> Result<(), ApiError> {
    let route = || Route::from_path(parts.uri.path()).filter(|route| route.is_data());
    let is_write = !parts.method.is_safe();
    for name in parts.headers.keys() {
        let name = name.as_str();
        if name == KEEP_EXPIRY {
            keep_expiry_header(&parts.headers)?;
        }
        let is_precondition = name == "if" || name.starts_with("if-");
        if !(is_precondition || is_write && [CONTEXT, WRITE_ID, ATTEMPT].contains(&name)) {
            continue;
        }
        // An unsupported method gets a 405 instead.
        let Some(route) = route().filter(|route| route.methods().contains(parts.method.as_str())) else { break };
        let is_idempotent = match route {
            Route::Items => parts.method == Method::PATCH && ![WRITE_ID, ATTEMPT].contains(&name),
            Route::Range | Route::Table => is_write,
            _ => false,
        };
        return Err(match (name, route) {
            _ if is_idempotent && !is_precondition => {
                bad_input(format!("this request takes no {name} header, and is safe to repeat; omit it"))
            }
            (_, Route::Items) if is_idempotent => ApiError::failed(
                FailureCode::Unsupported,
                format!("a touch cannot have a condition; nothing was done; remove the header {}", excerpt(name)),
            ),
            (CONTEXT | WRITE_ID, Route::Items) => continue,
            (IF_MATCH | IF_NONE_MATCH, Route::Items) if parse_address(parts.uri.path())?.table().is_linearizable() => {
                continue;
            }
            (CONTEXT | WRITE_ID, Route::Batch) => {
                bad_input(format!("the header {name} does not apply to a batch; set it as a field of each operation"))
            }
            (ATTEMPT, _) if route == Route::Batch || parts.headers.contains_key(WRITE_ID) => continue,
            (ATTEMPT, _) => bad_input("Quorate-Attempt needs a Quorate-Write-Id; send both or neither".to_owned()),
            (CONTEXT, _) => bad_input("only writes to /v1/kv accept a context; omit Quorate-Context".to_owned()),
            (WRITE_ID, _) if parts.method != Method::DELETE => continue,
            (WRITE_ID, _) => bad_input("deleting cells takes several writes; omit Quorate-Write-Id".to_owned()),
            _ => ApiError::failed(
                FailureCode::Unsupported,
                format!(
                    "conditional requests are supported only with If-Match or If-None-Match, under /v1/kv, and for \
                     tables whose names end in .cas; nothing was done; use such a table, or remove the header {}",
                    excerpt(name)
                ),
            ),
        });
    }
    Ok(())
}

/// Returns the token in the `Quorate-Context` header, or empty bytes if the header is absent. Only the encoding is
/// validated here; the shard verifies the MAC.
pub(crate) fn context_header(headers: &HeaderMap) -> Result<Bytes, ApiError> {
    single_header(headers, CONTEXT)?
        .map_or_else(|| Ok(Bytes::new()), |text| parse_token("the header Quorate-Context", text))
}

/// Decodes a context token from its text form. `source` names the header or field in error messages.
pub(crate) fn parse_token(source: &str, text: &str) -> Result<Bytes, ApiError> {
    if text.is_empty() {
        return Err(bad_input(format!(
            "{source} is empty; pass the context from a read, or omit it to replace the current versions"
        )));
    }
    CausalContext::token_from_text(text).map_err(|error| bad_input(error.to_string()))
}

/// Parses the `Quorate-Keep-Expiry` header, which is false by default.
pub(crate) fn keep_expiry_header(headers: &HeaderMap) -> Result<bool, ApiError> {
    single_header(headers, KEEP_EXPIRY)?.map_or(Ok(false), |text| parse_bool("Quorate-Keep-Expiry", text))
}

/// Parses the `Quorate-Write-Id` header, if present.
pub(crate) fn write_id_header(headers: &HeaderMap) -> Result<Option<WriteId>, ApiError> {
    let Some(text) = single_header(headers, WRITE_ID)? else { return Ok(None) };
    text.parse().map(Some).map_err(|error| bad_input(format!("invalid Quorate-Write-Id header: {error}")))
}

/// Parses the `Quorate-Attempt` header. Without it, the client may have sent its write ID before.
pub(crate) fn attempt_header(headers: &HeaderMap) -> Result<Attempt, ApiError> {
    let Some(text) = single_header(headers, ATTEMPT)? else { return Ok(Attempt::Repeat) };
    text.parse()
        .map(numbered_attempt)
        .map_err(|_| bad_input(format!("Quorate-Attempt = {:?} is out of range; use 1 to {}", excerpt(text), u32::MAX)))
}

/// Returns the kind of the attempt with this number.
pub(crate) const fn numbered_attempt(number: NonZeroU32) -> Attempt {
    if number.get() == 1 { Attempt::First } else { Attempt::Repeat }
}

/// Returns the write ID that the client has supplied, if any, and the kind of this attempt.
pub(crate) fn supplied_id(headers: &HeaderMap) -> Result<Option<(WriteId, Attempt)>, ApiError> {
    write_id_header(headers)?.map(|write_id| Ok((write_id, attempt_header(headers)?))).transpose()
}

/// Returns whether the `Accept` header lists `application/json`.
pub(crate) fn wants_json(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted
        .flat_map(|value| value.split(','))
        .filter_map(|range| range.split(';').next())
        .any(|media| media.trim().eq_ignore_ascii_case("application/json"))
}

/// Returns the value of a header, if present. Rejects a header that is repeated or not visible ASCII.
pub(crate) fn single_header<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    let second = values.next();
    if second.is_some() {
        return Err(bad_input(format!("the header {name} appears more than once; send it once")));
    }
    let text = first.map(|value| value.to_str()).transpose();
    text.map_err(|_| bad_input(format!("the header {name} must contain only visible ASCII characters")))
}
