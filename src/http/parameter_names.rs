//! The query parameters and custom headers that each kind of request accepts.
//!
//! | Name | Applies to | Meaning |
//! |---|---|---|
//! | `r` | reads | Number of replicas that must reply, 1 to N |
//! | `w` | writes | Number of copies that must be stored, 1 to N |
//! | `quorum` | both | `sloppy` (default) or `strict` |
//! | `sibling` | PUT | If `true`, add the value as a sibling and replace nothing |
//! | `ttl_ms` | PUT, PATCH | Time to live, 1 ms to ten years |
//! | `timeout_ms` | all | Request timeout, 1 to 60,000 |
//! | `Quorate-Context` | writes | The versions to replace; by default, those that a quorum read finds |
//! | `Quorate-Write-Id` | writes | The client's ID for the write: 32 hexadecimal digits |
//!
//! Both the query parsers and the `OpenAPI` document use these tables, so every accepted parameter is documented.
//! Unknown parameters are rejected, because a user who writes `?timeout=50` expects it to have an effect.

use percent_encoding::percent_decode_str;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX, TTL_MAX};
use quorate_protocol::wire::{FailureCode, RANGE_ITEMS_MAX};

use crate::error::ApiError;
use crate::path::find_invalid_escape;
use crate::response::{CONTEXT, WRITE_ID};

/// The maximum number of keys per page of a key listing. Each key costs one short range read.
pub(crate) const KEYS_MAX: u16 = 1_000;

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
    /// A number of milliseconds, from 1 to the given maximum.
    Millis(u64),
    /// One of the listed strings.
    Enum(&'static [&'static str]),
    /// `true` or `false`.
    Bool,
    /// Bytes of a sort key, percent-encoded.
    Bytes,
    /// Microseconds since the Unix epoch, or an RFC 3339 timestamp.
    Time,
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

#[expect(clippy::cast_possible_truncation, reason = "seven")]
const REPLICAS: ParamType = ParamType::Number(1, REPLICAS_MAX as u32);
const R: ParamSpec = ParamSpec {
    name: "r",
    description: "Replicas that must answer, 1 to N of the cluster. Its default is the cluster's.",
    value_type: REPLICAS,
};
const W: ParamSpec = ParamSpec {
    name: "w",
    description: "Copies that must be stored, 1 to N of the cluster. Its default is the cluster's.",
    value_type: REPLICAS,
};
const QUORUM: ParamSpec = ParamSpec {
    name: "quorum",
    description: "strict: only owners of the key count. sloppy, the default: others stand in for owners that are away.",
    value_type: ParamType::Enum(&["sloppy", "strict"]),
};
const TIMEOUT: ParamSpec = ParamSpec {
    name: "timeout_ms",
    description: "Time for the request. Its default is the node's.",
    value_type: ParamType::Number(1, BUDGET_MS_MAX),
};
const SIBLING: ParamSpec = ParamSpec {
    name: "beside",
    description: "true: the value becomes a sibling of what is there, and replaces nothing. Not with a context.",
    value_type: ParamType::Bool,
};

const TTL: ParamSpec = ParamSpec {
    name: "ttl_ms",
    description: "The value is over after this time: no read shows it any more. Without it, it lives as its table \
            says, whatever the value before had.",
    value_type: ParamType::Millis(TTL_MAX.as_secs() * 1_000),
};

pub(crate) const READ: QuerySpec = QuerySpec { request_kind: "a read", params: &[R, QUORUM, TIMEOUT] };
pub(crate) const WRITE: QuerySpec = QuerySpec { request_kind: "a write", params: &[SIBLING, TTL, W, QUORUM, TIMEOUT] };
pub(crate) const DELETE: QuerySpec = QuerySpec { request_kind: "a delete", params: &[W, QUORUM, TIMEOUT] };
pub(crate) const RECORD_UPDATE: QuerySpec =
    QuerySpec { request_kind: "a change of a record", params: &[TTL, W, QUORUM, TIMEOUT] };
pub(crate) const BATCH: QuerySpec = QuerySpec { request_kind: "a batch", params: &[TIMEOUT] };
pub(crate) const RANGE: QuerySpec = QuerySpec {
    request_kind: "a range",
    params: &[
        ParamSpec { name: "prefix", description: "Only sort keys that begin with this.", value_type: ParamType::Bytes },
        ParamSpec {
            name: "from",
            description: "Only sort keys from this one on. Not with a prefix.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "until",
            description: "Only sort keys below this one. Not with a prefix.",
            value_type: ParamType::Bytes,
        },
        ParamSpec {
            name: "limit",
            description: "Items of a page at most; 100 when nothing is said.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec { name: "reverse", description: "true: from the upper end down.", value_type: ParamType::Bool },
        ParamSpec {
            name: "after",
            description: "The `next` of an earlier page of the same range.",
            value_type: ParamType::Token,
        },
        ParamSpec {
            name: "values",
            description: "false: the items without their values.",
            value_type: ParamType::Bool,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};

pub(crate) const VALUES: QuerySpec = QuerySpec {
    request_kind: "a set of values",
    params: &[
        ParamSpec {
            name: "limit",
            description: "Values of a page at most; 100 when nothing is said.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "after",
            description: "The `next` of an earlier page of the same key.",
            value_type: ParamType::Token,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
pub(crate) const VALUE_WRITE: QuerySpec = QuerySpec {
    request_kind: "a change of a set of values",
    params: &[
        ParamSpec { name: "remove", description: "true: the value is removed.", value_type: ParamType::Bool },
        W,
        QUORUM,
        TIMEOUT,
    ],
};

/// The query parameters for listing the keys of a table.
pub(crate) const KEYS: QuerySpec = QuerySpec {
    request_kind: "a list of keys",
    params: &[
        ParamSpec {
            name: "limit",
            description: "Keys of a page at most; 100 when nothing is said.",
            value_type: ParamType::Number(1, KEYS_MAX as u32),
        },
        ParamSpec {
            name: "after",
            description: "The `next` of an earlier page of the same table.",
            value_type: ParamType::Token,
        },
        TIMEOUT,
    ],
};

const VERSIONS: ParamSpec = ParamSpec {
    name: "versions",
    description: "The newest so many versions of each column; 1 when nothing is said.",
    value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
};
pub(crate) const FAMILY: QuerySpec = QuerySpec {
    request_kind: "a family of a row",
    params: &[
        ParamSpec {
            name: "columns",
            description: "Only columns whose names begin with this.",
            value_type: ParamType::Bytes,
        },
        VERSIONS,
        ParamSpec {
            name: "limit",
            description: "Columns of a page at most; 1,000 when nothing is said. A page of more than 4 MiB ends \
                earlier.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "after",
            description: "The `next` of an earlier page of the same cells.",
            value_type: ParamType::Token,
        },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
/// The query parameters for reading a row: those of `FAMILY` except `columns`, which requires a family.
pub(crate) const ROW: QuerySpec = QuerySpec {
    request_kind: "a row",
    params: match FAMILY.params {
        [_columns, rest @ ..] => rest,
        [] => &[],
    },
};
pub(crate) const CELL: QuerySpec = QuerySpec { request_kind: "a cell", params: &[VERSIONS, R, QUORUM, TIMEOUT] };
pub(crate) const CELL_WRITE: QuerySpec = QuerySpec {
    request_kind: "a write of a cell",
    params: &[
        ParamSpec {
            name: "versions",
            description: "How many versions the column keeps; older ones are deleted. When nothing is said as many as \
                    its table says, else 1.",
            value_type: ParamType::Number(1, RANGE_ITEMS_MAX as u32),
        },
        ParamSpec {
            name: "time",
            description: "The cell's time, in place of now, where more than one version is kept. Name it to be able to \
                    repeat the write: without it each repetition is a cell of its own.",
            value_type: ParamType::Time,
        },
        TTL,
        W,
        QUORUM,
        TIMEOUT,
    ],
};

const WRITE_ID_PARAM: ParamSpec = ParamSpec {
    name: WRITE_ID,
    description: "The client's own name for the write. Repeated with the same name it is the same write.",
    value_type: ParamType::WriteId,
};

/// The custom headers of a set, record or cell write. Such writes determine their own context.
pub(crate) const MODEL_HEADERS: &[ParamSpec] = &[WRITE_ID_PARAM];

/// The custom headers of an item write.
pub(crate) const WRITE_HEADERS: &[ParamSpec] = &[
    ParamSpec {
        name: CONTEXT,
        description: "The context of a read: the write replaces what that read has shown, and nothing that came since. \
                Without it a write replaces what a quorum shows.",
        value_type: ParamType::Token,
    },
    WRITE_ID_PARAM,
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
                    "the query names {name} twice; {}, each at most once",
                    self.describe_params()
                )));
            }
            pairs.push((name, value));
        }
        Ok(pairs)
    }

    /// Returns the error for an unknown query parameter, with a list of the accepted ones.
    pub(crate) fn unknown_param(&self, name: &str) -> ApiError {
        bad_input(format!("the query has the unknown name {:?}; {}", truncate(name), self.describe_params()))
    }

    fn describe_params(&self) -> String {
        let names: Vec<_> = self.params.iter().map(|spec| spec.name).collect();
        match names.split_last() {
            Some((last, [])) => format!("{} knows {last}", self.request_kind),
            Some((last, rest)) => format!("{} knows {} and {last}", self.request_kind, rest.join(", ")),
            None => format!("{} knows none", self.request_kind),
        }
    }
}

/// Percent-decodes a query parameter's name or value as UTF-8.
pub(crate) fn decode(text: &str) -> Result<String, ApiError> {
    if let Some(found) = find_invalid_escape(text) {
        return Err(bad_input(format!("the query has invalid percent-encoding at {found:?}")));
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| bad_input("the query is not UTF-8".to_owned()))
}

/// The maximum number of characters of client input that an error message echoes.
const ECHO_CHARS_MAX: usize = 64;

pub(crate) fn truncate(text: &str) -> String {
    text.chars().take(ECHO_CHARS_MAX).collect()
}

fn bad_input(message: String) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
