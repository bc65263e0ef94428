//! The query parameters and custom headers that each kind of request accepts.
//!
//! Both the query parsers and the `OpenAPI` document use these tables, so every accepted parameter is documented.
//! Unknown parameters are rejected, because a user who writes `?timeout=50` expects it to have an effect.

use percent_encoding::percent_decode_str;
use quorate_model::scan::SCAN_LIMIT_MAX;
use quorate_protocol::types::excerpt;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX, TTL_MAX};
use quorate_protocol::wire::RANGE_ITEMS_MAX;

use self::ParamType::{
    Bool, Bytes, EntityTags, ExpiryTime, Family, Integer, Millis, NonEmptyBytes, Number, Quorum, Target, Time, Token,
    WriteId,
};
use crate::error::{ApiError, bad_input};
use crate::path::find_invalid_escape;
use crate::preconditions::{IF_MATCH, IF_NONE_MATCH};
use crate::response::{ATTEMPT, CONTEXT, KEEP_EXPIRY, WRITE_ID};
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
    /// Like `Bytes`, with at least one byte.
    NonEmptyBytes,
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

const fn param(name: &'static str, value_type: ParamType, description: &'static str) -> ParamSpec {
    ParamSpec { name, description, value_type }
}

const PAGE_SIZE: ParamType = Number(1, RANGE_ITEMS_MAX as u32);
#[expect(clippy::cast_possible_truncation, reason = "`REPLICAS_MAX` is 7")]
const REPLICAS: ParamType = Number(1, REPLICAS_MAX as u32);
const R: ParamSpec = param(
    "r",
    REPLICAS,
    "Number of replicas that must reply, from 1 to N (the replication factor). Defaults to the \
        cluster's setting.",
);
const W: ParamSpec = param(
    "w",
    REPLICAS,
    "Number of copies that must be stored, from 1 to N (the replication factor). Defaults to the \
        cluster's setting.",
);
const QUORUM: ParamSpec = param(
    "quorum",
    Quorum,
    "strict: only the key's owners count toward the quorum. sloppy (default): fallback nodes may replace \
         unreachable owners, unless the table is strict.",
);
const TIMEOUT: ParamSpec =
    param("timeout_ms", Number(1, BUDGET_MS_MAX), "Request timeout in milliseconds. Defaults to the node's setting.");
const SIBLING: ParamSpec = param(
    "sibling",
    Bool,
    "If true, adds the value as a sibling and replaces no existing version. Cannot be combined with a \
        context.",
);

const TTL: ParamSpec = param(
    "ttl_ms",
    Millis(TTL_MAX.as_secs() * 1_000),
    "Time to live in milliseconds, after which reads no longer return the value. Without it, a PUT \
        gets the table's TTL, and a PATCH of a record keeps the expiry.",
);

const EXPIRES_AT: ParamSpec = param(
    "expires_at",
    ExpiryTime,
    "Instead of ttl_ms: the expiry time in UTC, or `never`, which also overrides the table's TTL.",
);
const CONTINUE: ParamSpec = param("after", Token, "The `next` cursor from the previous response with status 202.");

/// The query parameter of every path with a key. The router removes it before a handler parses the query.
pub(crate) const ESCAPED_PARAM: ParamSpec = param(
    ESCAPED,
    Bool,
    "If true, the segments after the table have ~XX, in upper case, for ~ / \\ % ; ? #, control \
        characters and the dots of . and .., which no proxy rewrites. Only valid if a segment has one of these \
        other than ~.",
);
/// The header of every request for data.
pub(crate) const TARGET_PARAM: ParamSpec = param(
    TARGET,
    Target,
    "The path and query of this request, from /v1 on. If a proxy has changed them, the request fails \
        with `target_rewritten`.",
);

pub(crate) const TOUCH: QuerySpec = QuerySpec { request_kind: "a touch", params: &[TTL, EXPIRES_AT, W, TIMEOUT] };
pub(crate) const KEY_DELETE: QuerySpec =
    QuerySpec { request_kind: "a delete of a key", params: &[CONTINUE, W, QUORUM, TIMEOUT] };
pub(crate) const TABLE_READ: QuerySpec = QuerySpec { request_kind: "a read of tables", params: &[TIMEOUT] };
pub(crate) const TABLE_WRITE: QuerySpec =
    QuerySpec { request_kind: "a create or drop of a table", params: &[CONTINUE, TIMEOUT] };
pub(crate) const TABLE_UPDATE: QuerySpec = QuerySpec {
    request_kind: "a change of a table",
    params: &[
        param(
            "discard_siblings",
            Bool,
            "If true, a change to lww keeps only the latest value of each item instead of failing.",
        ),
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
        param("add", Integer, "Adds this number to the decimal value. An absent item counts as 0."),
        param("min", Integer, "Adds only if the sum is at least this."),
        param("max", Integer, "Adds only if the sum is at most this."),
        ParamSpec { description: "Time to live in milliseconds, if the addition creates the counter.", ..TTL },
        param(
            "resolve",
            WriteId,
            "Instead of `add`: returns the outcome of this write, or ensures that it never applies.",
        ),
        TIMEOUT,
    ],
};
pub(crate) const RECORD_UPDATE: QuerySpec =
    QuerySpec { request_kind: "a record update", params: &[TTL, EXPIRES_AT, W, QUORUM, TIMEOUT] };
pub(crate) const BATCH: QuerySpec = QuerySpec { request_kind: "a batch", params: &[TIMEOUT] };
pub(crate) const RANGE: QuerySpec = QuerySpec {
    request_kind: "a range read",
    params: &[
        param("prefix", Bytes, "Returns only sort keys with this prefix."),
        param("from", Bytes, "Inclusive lower bound of the sort keys. Cannot be combined with `prefix`."),
        param("until", NonEmptyBytes, "Exclusive upper bound of the sort keys. Cannot be combined with `prefix`."),
        param("limit", PAGE_SIZE, "Maximum number of items per page. Defaults to 100."),
        param("reverse", Bool, "If true, returns the items in descending order."),
        param("after", Token, "The `next` cursor from the previous page of the same range."),
        param("values", Bool, "If false, omits the values of the items."),
        R,
        QUORUM,
        TIMEOUT,
    ],
};

pub(crate) const VALUES: QuerySpec = QuerySpec {
    request_kind: "a set read",
    params: &[
        param("limit", PAGE_SIZE, "Maximum number of values per page. Defaults to 100."),
        param("after", Token, "The `next` cursor from the previous page of the same set."),
        R,
        QUORUM,
        TIMEOUT,
    ],
};
pub(crate) const VALUE_WRITE: QuerySpec = QuerySpec {
    request_kind: "a set update",
    params: &[param("remove", Bool, "If true, removes the value from the set."), W, QUORUM, TIMEOUT],
};

const KEY_PREFIX: ParamSpec = param(
    "prefix",
    Bytes,
    "Returns only keys with this prefix. Unless the table is ordered, all of its keys are still scanned.",
);
const KEY_FROM: ParamSpec = param("from", Bytes, "Inclusive lower bound of the keys. Needs an ordered table.");
const KEY_UNTIL: ParamSpec =
    param("until", Bytes, "Exclusive upper bound of the keys, which must not be below `from`. Needs an ordered table.");
const SCAN_LIMIT: ParamSpec = param(
    "limit",
    Number(1, SCAN_LIMIT_MAX as u32),
    "Maximum number of keys, items or rows per page. Defaults to 100. A page ends early once it has 1 \
        MiB.",
);
const SCAN_AFTER: ParamSpec = param("after", Token, "The `next` cursor from the previous page of the same scan.");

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
        param("family", Family, "Returns only cells of this column family."),
        param("column", Bytes, "Returns only cells of this column of `family`."),
        param(
            "columns",
            Bytes,
            "Instead of `column`: returns only the columns of `family` whose names have this prefix.",
        ),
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
        param("prefix", Bytes, "Watches only keys with this prefix."),
        param("snapshot", Bool, "If true, also sends every item that exists. Cannot be combined with `cursor`."),
        param("cursor", Token, "Resumes from a checkpoint of a watch with the same table and prefix."),
        param(
            "low_priority",
            Bool,
            "If true, the watch is refused at half the usual number. For a client that can poll instead.",
        ),
        ParamSpec { description: "Time limit for the first checkpoint, in milliseconds.", ..TIMEOUT },
    ],
};
/// The header with which a client of server-sent events resumes.
pub(crate) const LAST_EVENT_ID: &str = "last-event-id";
pub(crate) const WATCH_HEADERS: &[ParamSpec] =
    &[param(LAST_EVENT_ID, Token, "The cursor of a checkpoint. It overrides `snapshot` and `cursor`.")];

const VERSIONS: ParamSpec =
    param("versions", PAGE_SIZE, "Maximum number of versions to return per column, newest first. Defaults to 1.");
pub(crate) const FAMILY: QuerySpec = QuerySpec {
    request_kind: "a column family read",
    params: &[
        param("columns", Bytes, "Returns only columns whose names have this prefix."),
        VERSIONS,
        param(
            "limit",
            PAGE_SIZE,
            "Maximum number of columns per page. Defaults to 1,000. A page ends early once it exceeds 4 \
                MiB.",
        ),
        param("after", Token, "The `next` cursor from the previous page of the same query."),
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
        param(
            "versions",
            PAGE_SIZE,
            "Number of versions that the column keeps; older ones are deleted. Defaults to the table's \
                 setting, or 1.",
        ),
        param(
            "time",
            Time,
            "Timestamp of the cell, if the column keeps more than one version. Defaults to the time in \
                the write ID, or else to the current time.",
        ),
        TTL,
        EXPIRES_AT,
        W,
        QUORUM,
        TIMEOUT,
    ],
};

const WRITE_ID_PARAM: ParamSpec = param(
    WRITE_ID,
    WriteId,
    "Client-chosen ID of the write. A retry with the same ID counts as the same write. It should start \
        with the current time, like a UUIDv7 without its hyphens, and must do so for a .cas table.",
);
const ATTEMPT_PARAM: ParamSpec = param(
    ATTEMPT,
    Number(1, u32::MAX),
    "Number of this attempt with the write ID. Send 1 only once: it promises that no other attempt \
        exists, which makes the write cheaper. Without the header, every attempt counts as a retry.",
);

/// The headers of a batch.
pub(crate) const BATCH_HEADERS: &[ParamSpec] = &[ParamSpec {
    description: "Default for the `attempt` of the operations that have a `write_id`.",
    ..ATTEMPT_PARAM
}];

/// The custom HTTP headers of a write to a sorted set, attribute map or wide-column cell. Such writes take no causal
/// context from the client.
pub(crate) const MODEL_HEADERS: &[ParamSpec] = &[WRITE_ID_PARAM, ATTEMPT_PARAM];

const IF_MATCH_PARAM: ParamSpec = param(
    IF_MATCH,
    EntityTags,
    "Only for .cas tables: requires that the item has one of these ETags, or with *, that it exists.",
);
const IF_NONE_MATCH_PARAM: ParamSpec = param(
    IF_NONE_MATCH,
    EntityTags,
    "Only for .cas tables: requires that the item has none of these ETags, or with *, that it is absent.",
);

/// The headers of an item read.
pub(crate) const READ_HEADERS: &[ParamSpec] = &[IF_MATCH_PARAM, IF_NONE_MATCH_PARAM];

/// The headers of an item write.
pub(crate) const WRITE_HEADERS: &[ParamSpec] = &[
    param(
        CONTEXT,
        Token,
        "The context from an earlier read. The write replaces the versions that the read returned, but no \
             later ones. Without a context, it replaces the versions that a quorum read finds. For a .cas table, it \
             has the effect of If-Match.",
    ),
    param(
        KEEP_EXPIRY,
        Bool,
        "Only for a put: true if `expires_at` is the expiry that was read with the context. The put then does not \
             undo a concurrent touch.",
    ),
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
        bad_input(format!("unknown query parameter {:?}; {}", excerpt(name), self.describe_params()))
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
