//! The query parameters and custom headers that each kind of request accepts.
//!
//! Both the query parsers and the `OpenAPI` document use these tables, so every accepted parameter is documented.
//! Unknown parameters are rejected, because a user who writes `?timeout=50` expects it to have an effect.

use percent_encoding::percent_decode_str;
use quorate_model::scan::SCAN_LIMIT_MAX;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX, TTL_MAX};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use crate::error::{ApiError, bad_input};
use crate::path::find_invalid_escape;
use crate::preconditions::{IF_MATCH, IF_NONE_MATCH};
use crate::response::{ATTEMPT, CONTEXT, WRITE_ID};
use crate::target::{ESCAPED, TARGET};

/// The name, description and type of a query parameter or header.
#[derive(Debug)]
pub(crate) struct ParamSpec {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) value_type: ParamType,
}

/// The type of the value of a query parameter or header.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ParamType {
    /// An integer between an inclusive minimum and maximum.
    Number(u32, u32),
    /// A signed 64-bit integer.
    Integer,
    /// `*` or a list of entity tags.
    EntityTags,
    /// A number of milliseconds, from 1 to the given maximum.
    Millis(u64),
    /// `sloppy` or `strict`.
    Quorum,
    /// `true` or `false`.
    Bool,
    /// Bytes of a key or sort key, percent-encoded.
    Bytes,
    /// The name of a column family.
    Family,
    /// Microseconds since the Unix epoch, or an RFC 3339 timestamp.
    Time,
    /// An RFC 3339 timestamp, or `never`.
    ExpiryTime,
    /// A path with its query.
    Target,
    /// An opaque base64url token from an earlier response.
    Token,
    /// 32 hexadecimal digits.
    WriteId,
}

/// The query parameters that one kind of request accepts.
#[derive(Debug)]
pub(crate) struct QuerySpec {
    /// The name of the request kind in error messages, such as `a read`.
    pub(crate) request_kind: &'static str,
    pub(crate) params: &'static [ParamSpec],
}

#[expect(clippy::cast_possible_truncation, reason = "`REPLICAS_MAX` is 7")]
const REPLICAS: ParamType = ParamType::Number(1, REPLICAS_MAX as u32);
const R: ParamSpec = ParamSpec {
    name: "r",
    description: "Number of replicas that must reply, from 1 to N (the replication factor). Defaults to the \
        cluster's setting.",
    value_type: REPLICAS,
};
const W: ParamSpec = ParamSpec {
    name: "w",
    description: "Number of copies that must be stored, from 1 to N (the replication factor). Defaults to the \
        cluster's setting.",
    value_type: REPLICAS,
};
const QUORUM: ParamSpec = ParamSpec {
    name: "quorum",
    description: "strict: only the key's owners count toward the quorum. sloppy (default): fallback nodes may replace \
         unreachable owners, unless the table is strict.",
    value_type: ParamType::Quorum,
};
const TIMEOUT: ParamSpec = ParamSpec {
    name: "timeout_ms",
    description: "Request timeout in milliseconds. Defaults to the node's setting.",
    value_type: ParamType::Number(1, BUDGET_MS_MAX),
};
const SIBLING: ParamSpec = ParamSpec {
    name: "sibling",
    description: "If true, adds the value as a sibling and replaces no existing version. Cannot be combined with a \
        context.",
    value_type: ParamType::Bool,
};

const TTL: ParamSpec = ParamSpec {
    name: "ttl_ms",
    description: "Time to live in milliseconds, after which reads no longer return the value. Without it, a PUT \
        gets the table's TTL, and a PATCH of a record keeps the expiry.",
    value_type: ParamType::Millis(TTL_MAX.as_secs() * 1_000),
};

const EXPIRES_AT: ParamSpec = ParamSpec {
    name: "expires_at",
    description: "Instead of ttl_ms: the expiry time in UTC, or `never`, which also overrides the table's TTL.",
    value_type: ParamType::ExpiryTime,
};
const CONTINUE: ParamSpec = ParamSpec {
    name: "after",
    description: "The `next` cursor from the previous response with status 202.",
    value_type: ParamType::Token,
};

/// The query parameter of every path with a key. The router removes it before a handler parses the query.
pub(crate) const ESCAPED_PARAM: ParamSpec = ParamSpec {
    name: ESCAPED,
    description: "If true, the segments after the table have ~XX, in upper case, for ~ / \\ % ; ? #, control \
        characters and the dots of . and .., which no proxy rewrites. Only valid if a segment has one of these \
        other than ~.",
    value_type: ParamType::Bool,
};
/// The header of every request for data.
pub(crate) const TARGET_PARAM: ParamSpec = ParamSpec {
    name: TARGET,
    description: "The path and query of this request, from /v1 on. If a proxy has changed them, the request fails \
        with `target_rewritten`.",
    value_type: ParamType::Target,
};

pub(crate) const TOUCH: QuerySpec = QuerySpec { request_kind: "a touch", params: &[TTL, EXPIRES_AT, W, TIMEOUT] };
pub(crate) const KEY_DELETE: QuerySpec =
    QuerySpec { request_kind: "a delete of a key", params: &[CONTINUE, W, QUORUM, TIMEOUT] };
pub(crate) const TABLE_READ: QuerySpec = QuerySpec { request_kind: "a read of tables", params: &[TIMEOUT] };
pub(crate) const TABLE_WRITE: QuerySpec =
    QuerySpec { request_kind: "a create or drop of a table", params: &[CONTINUE, TIMEOUT] };
pub(crate) const TABLE_UPDATE: QuerySpec = QuerySpec {
    request_kind: "a change of a table",
    params: &[
        ParamSpec {
            name: "discard_siblings",
            description: "If true, a change to lww keeps only the latest value of each item instead of failing.",
            value_type: ParamType::Bool,
        },
        CONTINUE,
        TIMEOUT,
    ],
};
pub(crate) const READ: QuerySpec = QuerySpec { request_kind: "a read", params: &[R, QUORUM, TIMEOUT] };
pub(crate) const WRITE: QuerySpec =
    QuerySpec { request_kind: "a write", params: &[SIBLING, TTL, EXPIRES_AT, W, QUORUM, TIMEOUT] };
pub(crate) const DELETE: QuerySpec = QuerySpec { request_kind: "a delete", params: &[W, QUORUM, TIMEOUT] };
pub(crate) const ITEM_POST: QuerySpec = QuerySpec {
    request_kind: "an addition or a resolve",
    params: &[
        ParamSpec {
            name: "add",
            description: "Adds this number to the decimal value. An absent item counts as 0.",
            value_type: ParamType::Integer,
        },
        ParamSpec {
            name: "min",
            description: "Adds only if the sum is at least this.",
            value_type: ParamType::Integer,
        },
        ParamSpec { name: "max", description: "Adds only if the sum is at most this.", value_type: ParamType::Integer },
        ParamSpec { description: "Time to live in milliseconds, if the addition creates the counter.", ..TTL },
        ParamSpec {
            name: "resolve",
            description: "Instead of `add`: returns the outcome of this write, or ensures that it never applies.",
            value_type: ParamType::WriteId,
        },
        TIMEOUT,
    ],
};
pub(crate) const RECORD_UPDATE: QuerySpec =
    QuerySpec { request_kind: "a record update", params: &[TTL, EXPIRES_AT, W, QUORUM, TIMEOUT] };
pub(crate) const BATCH: QuerySpec = QuerySpec { request_kind: "a batch", params: &[TIMEOUT] };
pub(crate) const RANGE: QuerySpec = QuerySpec {
    request_kind: "a range read",
    params: &[
        ParamSpec {
            name: "prefix",
            description: "Returns only sort keys with this prefix.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "from",
            description: "Inclusive lower bound of the sort keys. Cannot be combined with `prefix`.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "until",
            description: "Exclusive upper bound of the sort keys. Cannot be combined with `prefix`.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "limit",
            description: "Maximum number of items per page. Defaults to 100.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "reverse",
            description: "If true, returns the items in descending order.",
            value_type: ParamType::Bool,
        },
        ParamSpec {
            name: "after",
            description: "The `next` cursor from the previous page of the same range.",
            value_type: ParamType::Token,
        },
        ParamSpec {
            name: "values",
            description: "If false, omits the values of the items.",
            value_type: ParamType::Bool,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};

pub(crate) const VALUES: QuerySpec = QuerySpec {
    request_kind: "a set read",
    params: &[
        ParamSpec {
            name: "limit",
            description: "Maximum number of values per page. Defaults to 100.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "after",
            description: "The `next` cursor from the previous page of the same set.",
            value_type: ParamType::Token,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
pub(crate) const VALUE_WRITE: QuerySpec = QuerySpec {
    request_kind: "a set update",
    params: &[
        ParamSpec {
            name: "remove",
            description: "If true, removes the value from the set.",
            value_type: ParamType::Bool,
        },
        W,
        QUORUM,
        TIMEOUT,
    ],
};

const KEY_PREFIX: ParamSpec = ParamSpec {
    name: "prefix",
    description: "Returns only keys with this prefix. Unless the table is ordered, all of its keys are still scanned.",
    value_type: ParamType::Bytes,
};
const KEY_FROM: ParamSpec = ParamSpec {
    name: "from",
    description: "Inclusive lower bound of the keys. Needs an ordered table.",
    value_type: ParamType::Bytes,
};
const KEY_UNTIL: ParamSpec = ParamSpec {
    name: "until",
    description: "Exclusive upper bound of the keys, which must not be below `from`. Needs an ordered table.",
    value_type: ParamType::Bytes,
};
const SCAN_LIMIT: ParamSpec = ParamSpec {
    name: "limit",
    description: "Maximum number of keys, items or rows per page. Defaults to 100. A page ends early once it has 1 \
        MiB.",
    value_type: ParamType::Number(1, SCAN_LIMIT_MAX as u32),
};
const SCAN_AFTER: ParamSpec = ParamSpec {
    name: "after",
    description: "The `next` cursor from the previous page of the same scan.",
    value_type: ParamType::Token,
};

/// The query parameters for listing the keys of a table.
pub(crate) const KEYS: QuerySpec = QuerySpec {
    request_kind: "a key listing",
    params: &[KEY_PREFIX, KEY_FROM, KEY_UNTIL, SCAN_LIMIT, SCAN_AFTER, TIMEOUT],
};
pub(crate) const SCAN: QuerySpec = QuerySpec {
    request_kind: "a scan",
    params: &[KEY_PREFIX, KEY_FROM, KEY_UNTIL, SCAN_LIMIT, SCAN_AFTER, R, QUORUM, TIMEOUT],
};
pub(crate) const ROWS: QuerySpec = QuerySpec {
    request_kind: "a row scan",
    params: &[
        KEY_PREFIX,
        KEY_FROM,
        KEY_UNTIL,
        ParamSpec {
            name: "family",
            description: "Returns only cells of this column family.",
            value_type: ParamType::Family,
        },
        ParamSpec {
            name: "column",
            description: "Returns only cells of this column of `family`.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "columns",
            description: "Instead of `column`: returns only the columns of `family` whose names have this prefix.",
            value_type: ParamType::Bytes,
        },
        VERSIONS,
        SCAN_LIMIT,
        SCAN_AFTER,
        R,
        QUORUM,
        TIMEOUT,
    ],
};

pub(crate) const WATCH: QuerySpec = QuerySpec {
    request_kind: "a watch",
    params: &[
        ParamSpec { name: "prefix", description: "Watches only keys with this prefix.", value_type: ParamType::Bytes },
        ParamSpec {
            name: "snapshot",
            description: "If true, also sends every item that exists. Cannot be combined with `cursor`.",
            value_type: ParamType::Bool,
        },
        ParamSpec {
            name: "cursor",
            description: "Resumes from a checkpoint of a watch with the same table and prefix.",
            value_type: ParamType::Token,
        },
        ParamSpec {
            name: "low_priority",
            description: "If true, the watch is refused at half the usual number. For a client that can poll instead.",
            value_type: ParamType::Bool,
        },
        ParamSpec { description: "Time limit for the first checkpoint, in milliseconds.", ..TIMEOUT },
    ],
};
/// The header with which a client of server-sent events resumes.
pub(crate) const LAST_EVENT_ID: &str = "last-event-id";
pub(crate) const WATCH_HEADERS: &[ParamSpec] = &[ParamSpec {
    name: LAST_EVENT_ID,
    description: "The cursor of a checkpoint. It overrides `snapshot` and `cursor`.",
    value_type: ParamType::Token,
}];

const VERSIONS: ParamSpec = ParamSpec {
    name: "versions",
    description: "Maximum number of versions to return per column, newest first. Defaults to 1.",
    value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
};
pub(crate) const FAMILY: QuerySpec = QuerySpec {
    request_kind: "a column family read",
    params: &[
        ParamSpec {
            name: "columns",
            description: "Returns only columns whose names have this prefix.",
            value_type: ParamType::Bytes,
        },
        VERSIONS,
        ParamSpec {
            name: "limit",
            description: "Maximum number of columns per page. Defaults to 1,000. A page ends early once it exceeds 4 \
                MiB.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "after",
            description: "The `next` cursor from the previous page of the same query.",
            value_type: ParamType::Token,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
/// The query parameters for reading an entire wide-column row. A read of one column family accepts the same parameters
/// plus `columns`.
pub(crate) const ROW: QuerySpec = QuerySpec {
    request_kind: "a row read",
    params: match FAMILY.params {
        [_columns, rest @ ..] => rest,
        [] => &[],
    },
};
pub(crate) const CELL: QuerySpec = QuerySpec { request_kind: "a cell read", params: &[VERSIONS, R, QUORUM, TIMEOUT] };
pub(crate) const CELL_WRITE: QuerySpec = QuerySpec {
    request_kind: "a cell write",
    params: &[
        ParamSpec {
            name: "versions",
            description: "Number of versions that the column keeps; older ones are deleted. Defaults to the table's \
                 setting, or 1.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "time",
            description: "Timestamp of the cell, if the column keeps more than one version. Defaults to the time in \
                the write ID, or else to the current time.",
            value_type: ParamType::Time,
        },
        TTL,
        EXPIRES_AT,
        W,
        QUORUM,
        TIMEOUT,
    ],
};

const WRITE_ID_PARAM: ParamSpec = ParamSpec {
    name: WRITE_ID,
    description: "Client-chosen ID of the write. A retry with the same ID counts as the same write. It should start \
        with the current time, like a UUIDv7 without its hyphens, and must do so for a .cas table.",
    value_type: ParamType::WriteId,
};
const ATTEMPT_PARAM: ParamSpec = ParamSpec {
    name: ATTEMPT,
    description: "Number of this attempt with the write ID. Send 1 only once: it promises that no other attempt \
        exists, which makes the write cheaper. Without the header, every attempt counts as a retry.",
    value_type: ParamType::Number(1, u32::MAX),
};

/// The headers of a batch.
pub(crate) const BATCH_HEADERS: &[ParamSpec] = &[ParamSpec {
    description: "Default for the `attempt` of the operations that have a `write_id`.",
    ..ATTEMPT_PARAM
}];

/// The custom HTTP headers of a write to a sorted set, attribute map or wide-column cell. Such writes take no causal
/// context from the client.
pub(crate) const MODEL_HEADERS: &[ParamSpec] = &[WRITE_ID_PARAM, ATTEMPT_PARAM];

const IF_MATCH_PARAM: ParamSpec = ParamSpec {
    name: IF_MATCH,
    description: "Only for .cas tables: requires that the item has one of these ETags, or with *, that it exists.",
    value_type: ParamType::EntityTags,
};
const IF_NONE_MATCH_PARAM: ParamSpec = ParamSpec {
    name: IF_NONE_MATCH,
    description: "Only for .cas tables: requires that the item has none of these ETags, or with *, that it is absent.",
    value_type: ParamType::EntityTags,
};

/// The headers of an item read.
pub(crate) const READ_HEADERS: &[ParamSpec] = &[IF_MATCH_PARAM, IF_NONE_MATCH_PARAM];

/// The headers of an item write.
pub(crate) const WRITE_HEADERS: &[ParamSpec] = &[
    ParamSpec {
        name: CONTEXT,
        description: "The context from an earlier read. The write replaces the versions that the read returned, but no \
             later ones. Without a context, it replaces the versions that a quorum read finds. For a .cas table, it \
             has the effect of If-Match.",
        value_type: ParamType::Token,
    },
    WRITE_ID_PARAM,
    ATTEMPT_PARAM,
    IF_MATCH_PARAM,
    IF_NONE_MATCH_PARAM,
];

impl QuerySpec {
    /// Splits a query string into parameter names and their still percent-encoded values. Rejects unknown and duplicate
    /// parameters.
    pub(crate) fn parse<'a>(&self, query: Option<&'a str>) -> Result<Vec<(&'static str, &'a str)>, ApiError> {
        let mut pairs: Vec<(&'static str, &'a str)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (found, value) = pair.split_once('=').unwrap_or((pair, ""));
            let found = decode(found)?;
            let Some(ParamSpec { name, .. }) = self.params.iter().find(|spec| spec.name == found) else {
                return Err(self.unknown_param(&found));
            };
            if pairs.iter().any(|(seen, _)| seen == name) {
                return Err(bad_input(format!(
                    "duplicate query parameter {name}; {}, each at most once",
                    self.describe_params()
                )));
            }
            pairs.push((name, value));
        }
        Ok(pairs)
    }

    /// Returns the error for an unknown query parameter, with a list of the accepted ones.
    pub(crate) fn unknown_param(&self, name: &str) -> ApiError {
        bad_input(format!("unknown query parameter {:?}; {}", truncate(name), self.describe_params()))
    }

    fn describe_params(&self) -> String {
        let names: Vec<_> = self.params.iter().map(|spec| spec.name).collect();
        match names.split_last() {
            Some((last, [])) => format!("{} accepts {last}", self.request_kind),
            Some((last, rest)) => format!("{} accepts {} and {last}", self.request_kind, rest.join(", ")),
            None => format!("{} accepts no parameters", self.request_kind),
        }
    }
}

/// Percent-decodes a query parameter's name or value as UTF-8.
pub(crate) fn decode(text: &str) -> Result<String, ApiError> {
    if let Some(found) = find_invalid_escape(text) {
        return Err(bad_input(format!("the query has invalid percent-encoding at {found:?}")));
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| bad_input("the query is not valid UTF-8".to_owned()))
}

/// The maximum number of characters of client input that an error message echoes.
const ECHO_CHARS_MAX: usize = 64;

pub(crate) fn truncate(text: &str) -> String {
    text.chars().take(ECHO_CHARS_MAX).collect()
}
