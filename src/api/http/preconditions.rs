//! The `If-Match` and `If-None-Match` preconditions of a request for a linearizable item (RFC 9110, section 13).
//!
//! The entity tag of an item is its revision in quotes. As an extension, an absent item has an entity tag too, which
//! matches like any other. Only `*` distinguishes a present item from an absent one.

use axum::http::HeaderMap;
use quorate_protocol::register::{Condition, Revision};
use quorate_protocol::wire::GetReply;

use crate::error::{ApiError, bad_input};

pub(crate) const IF_MATCH: &str = "if-match";
pub(crate) const IF_NONE_MATCH: &str = "if-none-match";

/// The value of one precondition header.
#[derive(Debug)]
enum EntityTags {
    Any,
    /// The listed tags, without those that no item can match.
    Revisions(Vec<Revision>),
}

impl EntityTags {
    fn from_header(headers: &HeaderMap, name: &str) -> Result<Option<Self>, ApiError> {
        let lines: Vec<_> = headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
        if lines.is_empty() {
            return Ok(None);
        }
        Self::parse(&lines.join(","), name).map(Some).ok_or_else(|| {
            let text = format!("invalid {name} header; use * or an ETag with its double quotes, such as \"42\"");
            bad_input(text)
        })
    }

    /// Parses `*` or a list of at least one tag. An empty list is more likely an unset variable than a choice.
    fn parse(text: &str, header: &str) -> Option<Self> {
        const SEPARATORS: [char; 3] = [',', ' ', '\t'];
        if text == "*" {
            return Some(Self::Any);
        }
        let mut rest = text.trim_matches(SEPARATORS);
        let mut revisions = Vec::new();
        loop {
            let weak = rest.strip_prefix("W/");
            let (tag, after) = weak.unwrap_or(rest).strip_prefix('"')?.split_once('"')?;
            // `If-Match` uses the strong comparison. Tags are compared as text, so "07" does not match revision 7.
            if weak.is_none() || header == IF_NONE_MATCH {
                revisions.extend(tag.parse().ok().filter(|revision: &Revision| revision.to_string() == tag));
            }
            if after.is_empty() {
                return Some(Self::Revisions(revisions));
            }
            rest = after.trim_ascii_start().strip_prefix(',')?.trim_start_matches(SEPARATORS);
        }
    }

    fn matches(&self, item: &GetReply) -> bool {
        match self {
            Self::Any => !item.versions.is_empty(),
            Self::Revisions(listed) => item.revision().is_some_and(|revision| listed.contains(&revision)),
        }
    }
}

/// The parsed precondition headers of a request.
#[derive(Debug)]
pub(crate) struct Preconditions {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
}

impl Preconditions {
    pub(crate) fn parse(headers: &HeaderMap) -> Result<Self, ApiError> {
        let if_match = EntityTags::from_header(headers, IF_MATCH)?;
        Ok(Self { if_match, if_none_match: EntityTags::from_header(headers, IF_NONE_MATCH)? })
    }

    pub(crate) fn if_match_holds(&self, item: &GetReply) -> bool {
        self.if_match.as_ref().is_none_or(|tags| tags.matches(item))
    }

    pub(crate) fn if_none_match_holds(&self, item: &GetReply) -> bool {
        self.if_none_match.as_ref().is_none_or(|tags| !tags.matches(item))
    }

    /// Returns the equivalent condition that a coordinator can evaluate, if there is one.
    pub(crate) fn to_condition(&self) -> Option<Condition> {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => Some(Condition::None),
            (None, Some(EntityTags::Any)) => Some(Condition::Absent),
            (Some(EntityTags::Any), None) => Some(Condition::Present),
            (Some(EntityTags::Revisions(listed)), None) if listed.len() == 1 => {
                listed.first().copied().map(Condition::Revision)
            }
            _ => None,
        }
    }
}
