//! What a request asks for beside its path: the values of its query, and of the headers that are ours. Which names
//! there are is said in [`crate::parameter_names`].

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;
use bytes::Bytes;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX};
use quorate_protocol::types::{Strictness, WriteId};
use quorate_protocol::version::Context;
use quorate_protocol::wire::FailureCode;

use crate::error::Refusal;
use crate::parameter_names;
use crate::parameter_names::{Query, decode, shorten};
use crate::response::{CONTEXT, WRITE_ID};

/// What a request does, hence which number of its quorum it may name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    /// It reads: `r`.
    Read,
    /// It writes: `w`.
    Write,
    /// It deletes: `w`.
    Delete,
    /// It changes a record: `w`.
    Change,
}

impl Verb {
    const fn quorum(self) -> &'static str {
        match self {
            Self::Read => "r",
            Self::Write | Self::Delete | Self::Change => "w",
        }
    }

    /// The names that its query knows.
    pub(crate) const fn query(self) -> &'static Query {
        match self {
            Self::Read => &parameter_names::READ,
            Self::Write => &parameter_names::WRITE,
            Self::Delete => &parameter_names::DELETE,
            Self::Change => &parameter_names::CHANGE,
        }
    }
}

/// A query, checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Parameters {
    /// `r` or `w`; 0 for the node's default, which a client cannot write.
    pub(crate) quorum: u8,
    /// Whether fallbacks may help.
    pub(crate) strictness: Strictness,
    /// Time for the request.
    pub(crate) budget: Duration,
    /// A write replaces nothing.
    pub(crate) beside: bool,
    /// How long a value is to live.
    pub(crate) ttl: Option<Duration>,
}

impl Parameters {
    /// Reads a query, the part of the target behind the question mark.
    pub(crate) fn of(query: Option<&str>, verb: Verb, budget: Duration) -> Result<Self, Refusal> {
        let mut asked = Self { quorum: 0, strictness: Strictness::Sloppy, budget, beside: false, ttl: None };
        for (name, value) in verb.query().read(query)? {
            let value = decode(value)?;
            match name {
                "r" | "w" => asked.quorum = quorum_of(verb, &value)?,
                "quorum" => asked.strictness = strictness_of(&value)?,
                "timeout_ms" => asked.budget = timeout_of(&value)?,
                "beside" => asked.beside = truth_of(name, &value)?,
                "ttl_ms" => asked.ttl = Some(ttl_of(&value)?),
                unknown => return Err(verb.query().unknown(unknown)),
            }
        }
        Ok(asked)
    }
}

pub(crate) fn quorum_of(verb: Verb, value: &str) -> Result<u8, Refusal> {
    let name = verb.quorum();
    let least = match verb {
        Verb::Read => "a read asks at least 1 replica",
        Verb::Write | Verb::Delete | Verb::Change => "a write needs at least 1 copy",
    };
    match value.parse::<u8>() {
        Ok(0) => Err(bad(format!("{name} = 0 is out of range; {least}"))),
        // N itself is the cluster's: the node refuses what is between it and this.
        Ok(number) if usize::from(number) <= REPLICAS_MAX => Ok(number),
        _ => Err(bad(format!(
            "{name} = {:?} is out of range; use 1 to N, the cluster's replicas, of which there are at most \
             {REPLICAS_MAX}",
            shorten(value)
        ))),
    }
}

pub(crate) fn strictness_of(value: &str) -> Result<Strictness, Refusal> {
    match value {
        "strict" => Ok(Strictness::Strict),
        "sloppy" => Ok(Strictness::Sloppy),
        _ => Err(bad(format!("quorum = {:?} is not known; use strict or sloppy", shorten(value)))),
    }
}

/// What a name says that is true or false.
pub(crate) fn truth_of(name: &str, value: &str) -> Result<bool, Refusal> {
    match value {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(bad(format!("{name} = {:?} is not known; use true or false", shorten(value)))),
    }
}

/// Things of a page.
pub(crate) fn limit_of(value: &str, most: u16) -> Result<u16, Refusal> {
    match value.parse::<u16>() {
        Ok(limit) if (1..=most).contains(&limit) => Ok(limit),
        _ => Err(bad(format!("limit = {:?} is out of range; use 1 to {most}", shorten(value)))),
    }
}

pub(crate) fn timeout_of(value: &str) -> Result<Duration, Refusal> {
    match value.parse::<u32>() {
        Ok(millis) if (1..=BUDGET_MS_MAX).contains(&millis) => Ok(Duration::from_millis(u64::from(millis))),
        _ => Err(bad(format!("timeout_ms = {:?} is out of range; use 1 to {BUDGET_MS_MAX}", shorten(value)))),
    }
}

/// How long a value is to live; what is too long is judged where it is written.
pub(crate) fn ttl_of(value: &str) -> Result<Duration, Refusal> {
    let wrong = || bad(format!("ttl_ms = {:?} is no number of milliseconds; an hour is 3600000", shorten(value)));
    value.parse().map(Duration::from_millis).map_err(|_| wrong())
}

/// The context that a write hands in; empty for none. Only its text is judged here: its MAC is the shard's to check.
pub(crate) fn context_of(headers: &HeaderMap) -> Result<Bytes, Refusal> {
    once(headers, CONTEXT)?.map_or_else(|| Ok(Bytes::new()), |text| token_of("the header Quorate-Context", text))
}

/// The context that a text spells.
pub(crate) fn token_of(place: &str, text: &str) -> Result<Bytes, Refusal> {
    if text.is_empty() {
        return Err(bad(format!("{place} is empty; hand in that of a read, or leave it out to replace what is there")));
    }
    Context::token_from_text(text).map_err(|error| bad(error.to_string()))
}

/// The write id that a client brought.
pub(crate) fn write_id_of(headers: &HeaderMap) -> Result<Option<WriteId>, Refusal> {
    let Some(text) = once(headers, WRITE_ID)? else { return Ok(None) };
    text.parse().map(Some).map_err(|error| bad(format!("the header Quorate-Write-Id is wrong: {error}")))
}

/// Whether the client asks for the JSON form of a read.
pub(crate) fn wants_json(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted
        .flat_map(|value| value.split(','))
        .filter_map(|range| range.split(';').next())
        .any(|media| media.trim().eq_ignore_ascii_case("application/json"))
}

/// The one value of a header, when it is there.
pub(crate) fn once<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, Refusal> {
    let mut values = headers.get_all(name).iter();
    let (first, second) = (values.next(), values.next());
    if second.is_some() {
        return Err(bad(format!("the header {name} is there more than once; send it once")));
    }
    let text = first.map(|value| value.to_str()).transpose();
    text.map_err(|_| bad(format!("the header {name} is not visible ASCII")))
}

fn bad(message: String) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
