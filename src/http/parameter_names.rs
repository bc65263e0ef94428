//! The names that a request may have beside its path: those of its query, and the headers that are ours.
//!
//! | name | on | means |
//! |---|---|---|
//! | `r` | reads | replicas that must answer, 1 to N |
//! | `w` | writes | copies that must be stored, 1 to N |
//! | `quorum` | both | `sloppy` (default) or `strict` |
//! | `beside` | PUT | `true`: a sibling of what is there, in place of nothing |
//! | `ttl_ms` | PUT, PATCH | the value is over after this time, 1 ms to ten years |
//! | `timeout_ms` | all | time for the request, 1 to 60,000 |
//! | `Quorate-Context` | writes | what the client has read, and replaces; without it what a quorum shows |
//! | `Quorate-Write-Id` | writes | the client's name for the write: 32 hexadecimal digits |
//!
//! The parsers read queries through these tables and the API's description is made of them, so that a name that works
//! is one that is described. A name that is not known is refused: somebody who writes `?timeout=50` believes that it
//! does something.

use percent_encoding::percent_decode_str;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX, TTL_MAX};
use quorate_protocol::wire::{FailureCode, RANGE_ITEMS_MAX};

use crate::error::Refusal;
use crate::path::bad_escape;
use crate::response::{CONTEXT, WRITE_ID};

/// Keys of a page. Each costs a short range.
pub(crate) const KEYS_MAX: u16 = 1_000;

/// A name, and what it is good for.
#[derive(Debug)]
pub(crate) struct Name {
    pub(crate) word: &'static str,
    pub(crate) means: &'static str,
    pub(crate) values: Values,
}

/// What a name can be set to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Values {
    /// A number between these two.
    Number(u32, u32),
    /// Milliseconds, 1 to this.
    Millis(u64),
    /// One of these words.
    Word(&'static [&'static str]),
    /// `true` or `false`.
    Truth,
    /// Bytes of a sort key, percent-encoded.
    Bytes,
    /// Microseconds since 1970, or a time as RFC 3339 writes it.
    Time,
    /// What an earlier answer has handed out, in base64url.
    Token,
    /// 32 hexadecimal digits.
    WriteId,
}

/// The names that the query of one kind of request knows.
#[derive(Debug)]
pub(crate) struct Query {
    /// Whose they are: `a read`.
    pub(crate) of: &'static str,
    pub(crate) names: &'static [Name],
}

#[expect(clippy::cast_possible_truncation, reason = "seven")]
const REPLICAS: Values = Values::Number(1, REPLICAS_MAX as u32);
const R: Name = Name {
    word: "r",
    means: "Replicas that must answer, 1 to N of the cluster. Its default is the cluster's.",
    values: REPLICAS,
};
const W: Name = Name {
    word: "w",
    means: "Copies that must be stored, 1 to N of the cluster. Its default is the cluster's.",
    values: REPLICAS,
};
const QUORUM: Name = Name {
    word: "quorum",
    means: "strict: only owners of the key count. sloppy, the default: others stand in for owners that are away.",
    values: Values::Word(&["sloppy", "strict"]),
};
const TIMEOUT: Name = Name {
    word: "timeout_ms",
    means: "Time for the request. Its default is the node's.",
    values: Values::Number(1, BUDGET_MS_MAX),
};
const BESIDE: Name = Name {
    word: "beside",
    means: "true: the value becomes a sibling of what is there, and replaces nothing. Not with a context.",
    values: Values::Truth,
};

const TTL: Name = Name {
    word: "ttl_ms",
    means: "The value is over after this time: no read shows it any more. Without it, it lives as its table says, \
            whatever the value before had.",
    values: Values::Millis(TTL_MAX.as_secs() * 1_000),
};

pub(crate) const READ: Query = Query { of: "a read", names: &[R, QUORUM, TIMEOUT] };
pub(crate) const WRITE: Query = Query { of: "a write", names: &[BESIDE, TTL, W, QUORUM, TIMEOUT] };
pub(crate) const DELETE: Query = Query { of: "a delete", names: &[W, QUORUM, TIMEOUT] };
pub(crate) const CHANGE: Query = Query { of: "a change of a record", names: &[TTL, W, QUORUM, TIMEOUT] };
pub(crate) const BATCH: Query = Query { of: "a batch", names: &[TIMEOUT] };
pub(crate) const RANGE: Query = Query {
    of: "a range",
    names: &[
        Name { word: "prefix", means: "Only sort keys that begin with this.", values: Values::Bytes },
        Name { word: "from", means: "Only sort keys from this one on. Not with a prefix.", values: Values::Bytes },
        Name { word: "until", means: "Only sort keys below this one. Not with a prefix.", values: Values::Bytes },
        Name {
            word: "limit",
            means: "Items of a page at most; 100 when nothing is said.",
            values: Values::Number(1, RANGE_ITEMS_MAX as u32),
        },
        Name { word: "reverse", means: "true: from the upper end down.", values: Values::Truth },
        Name { word: "after", means: "The `next` of an earlier page of the same range.", values: Values::Token },
        Name { word: "values", means: "false: the items without their values.", values: Values::Truth },
        R,
        QUORUM,
        TIMEOUT,
    ],
};

pub(crate) const VALUES: Query = Query {
    of: "a set of values",
    names: &[
        Name {
            word: "limit",
            means: "Values of a page at most; 100 when nothing is said.",
            values: Values::Number(1, RANGE_ITEMS_MAX as u32),
        },
        Name { word: "after", means: "The `next` of an earlier page of the same key.", values: Values::Token },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
pub(crate) const VALUE_WRITE: Query = Query {
    of: "a change of a set of values",
    names: &[Name { word: "remove", means: "true: the value is removed.", values: Values::Truth }, W, QUORUM, TIMEOUT],
};

/// Listing keys of a table.
pub(crate) const KEYS: Query = Query {
    of: "a list of keys",
    names: &[
        Name {
            word: "limit",
            means: "Keys of a page at most; 100 when nothing is said.",
            values: Values::Number(1, KEYS_MAX as u32),
        },
        Name { word: "after", means: "The `next` of an earlier page of the same table.", values: Values::Token },
        TIMEOUT,
    ],
};

const NEWEST: Name = Name {
    word: "versions",
    means: "The newest so many versions of each column; 1 when nothing is said.",
    values: Values::Number(1, RANGE_ITEMS_MAX as u32),
};
pub(crate) const FAMILY: Query = Query {
    of: "a family of a row",
    names: &[
        Name { word: "columns", means: "Only columns whose names begin with this.", values: Values::Bytes },
        NEWEST,
        Name {
            word: "limit",
            means: "Columns of a page at most; 1,000 when nothing is said. A page of more than 4 MiB ends earlier.",
            values: Values::Number(1, RANGE_ITEMS_MAX as u32),
        },
        Name { word: "after", means: "The `next` of an earlier page of the same cells.", values: Values::Token },
        R,
        QUORUM,
        TIMEOUT,
    ],
};
/// A row knows the same, but columns belong to a family.
pub(crate) const ROW: Query = Query {
    of: "a row",
    names: match FAMILY.names {
        [_columns, rest @ ..] => rest,
        [] => &[],
    },
};
pub(crate) const CELL: Query = Query { of: "a cell", names: &[NEWEST, R, QUORUM, TIMEOUT] };
pub(crate) const CELL_WRITE: Query = Query {
    of: "a write of a cell",
    names: &[
        Name {
            word: "versions",
            means: "How many versions the column keeps; older ones are deleted. When nothing is said as many as its \
                    table says, else 1.",
            values: Values::Number(1, RANGE_ITEMS_MAX as u32),
        },
        Name {
            word: "time",
            means: "The cell's time, in place of now, where more than one version is kept. Name it to be able to \
                    repeat the write: without it each repetition is a cell of its own.",
            values: Values::Time,
        },
        TTL,
        W,
        QUORUM,
        TIMEOUT,
    ],
};

const WRITE_ID_NAME: Name = Name {
    word: WRITE_ID,
    means: "The client's own name for the write. Repeated with the same name it is the same write.",
    values: Values::WriteId,
};

/// The headers of a write that knows by itself what it replaces.
pub(crate) const MODEL_HEADERS: &[Name] = &[WRITE_ID_NAME];

/// The headers that a write knows.
pub(crate) const WRITE_HEADERS: &[Name] = &[
    Name {
        word: CONTEXT,
        means: "The context of a read: the write replaces what that read has shown, and nothing that came since. \
                Without it a write replaces what a quorum shows.",
        values: Values::Token,
    },
    WRITE_ID_NAME,
];

impl Query {
    /// The names that a query has, each with its value as it stands there.
    pub(crate) fn read<'a>(&self, query: Option<&'a str>) -> Result<Vec<(&'static str, &'a str)>, Refusal> {
        let mut read: Vec<(&'static str, &'a str)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (found, value) = pair.split_once('=').unwrap_or((pair, ""));
            let found = decode(found)?;
            let Some(Name { word: name, .. }) = self.names.iter().find(|known| known.word == found) else {
                return Err(self.unknown(&found));
            };
            if read.iter().any(|(seen, _)| seen == name) {
                return Err(bad(format!("the query names {name} twice; {}, each at most once", self.known())));
            }
            read.push((name, value));
        }
        Ok(read)
    }

    /// What somebody is told who uses a name that means nothing here.
    pub(crate) fn unknown(&self, name: &str) -> Refusal {
        bad(format!("the query has the unknown name {:?}; {}", shorten(name), self.known()))
    }

    fn known(&self) -> String {
        let names: Vec<_> = self.names.iter().map(|known| known.word).collect();
        match names.split_last() {
            Some((last, [])) => format!("{} knows {last}", self.of),
            Some((last, rest)) => format!("{} knows {} and {last}", self.of, rest.join(", ")),
            None => format!("{} knows none", self.of),
        }
    }
}

/// The text that a part of a query spells.
pub(crate) fn decode(text: &str) -> Result<String, Refusal> {
    if let Some(found) = bad_escape(text) {
        return Err(bad(format!("the query has invalid percent-encoding at {found:?}")));
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| bad("the query is not UTF-8".to_owned()))
}

/// At most so much of a foreign text goes into an answer.
const SHOWN_CHARACTERS_MAX: usize = 64;

pub(crate) fn shorten(text: &str) -> String {
    text.chars().take(SHOWN_CHARACTERS_MAX).collect()
}

fn bad(message: String) -> Refusal {
    Refusal::failed(FailureCode::BadInput, message)
}
