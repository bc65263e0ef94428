//! The messages with which an operator follows requests and finds hot keys.

#![expect(clippy::disallowed_types, reason = "rates are only shown, and no decision depends on them")]

use core::fmt;
use core::str::FromStr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{NodeId, PartitionId, WallTime};

/// The maximum number of traces in a reply.
pub const TRACES_MAX: u16 = 100;

/// The ID that a client receives with its response, or the correlation ID of a QUIC request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId(u64);

impl RequestId {
    /// Wraps the number of a request.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the text of the ID, at a fraction of the cost of formatting it.
    #[must_use]
    pub fn to_digits(self) -> [u8; 16] {
        core::array::from_fn(|at| b"0123456789ABCDEF"[(self.0 >> (60 - 4 * at) & 0xf) as usize])
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016X}", self.0)
    }
}

impl FromStr for RequestId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = "invalid request ID; use the 16 hexadecimal digits from the response or the log";
        if text.len() != 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid);
        }
        u64::from_str_radix(text, 16).map(Self).map_err(|_| invalid)
    }
}

/// A step in which a request spends time. Each belongs to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The client sends the body, or reads the response.
    Client,
    /// The front end works, or waits for memory or a thread.
    FrontEnd,
    /// A front end waits for a shard's reply to a request of this [`Kind`](super::Kind).
    Request(u8),
    /// A front end pauses before it retries a failed request.
    RetryDelay,
    /// The request waits in a shard's inbox or fair queue.
    ShardQueue,
    /// The request waits for earlier requests or another coordinator of the same item.
    ItemQueue,
    /// The coordinator reads its own copy.
    DiskRead,
    /// The coordinator waits for the commit or the fsync of its own copy.
    DiskWrite,
    /// The coordinator waits for the reply of a replica.
    Replica,
    /// A node waits for the owner to which it has forwarded the request.
    Coordinator,
    /// The shard is blocked in a commit, so it sends and receives nothing.
    Commit,
    /// The shard does not run although it is due, because its process is paused, swapped out or short of CPU time.
    Pause,
    /// The shard has not replied although the deadline has passed, usually because its disk hangs.
    SilentShard,
}

/// A step of a forwarded request, which its coordinator reports in a [`Kind::Timings`](super::Kind::Timings) frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteSpan {
    /// The step.
    pub step: Step,
    /// The node of the step, unless that is the sender.
    pub node: Option<NodeId>,
    /// The time from the start of the step to the reply.
    pub before_reply: Duration,
    /// The duration of the step, or `None` if it had not ended.
    pub duration: Option<Duration>,
}

/// The body of a [`Kind::Traces`](super::Kind::Traces) request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceQuery {
    /// The requests to return.
    pub filter: TraceFilter,
    /// The number of the newest matches to return, at most [`TRACES_MAX`].
    pub limit: u16,
}

/// A condition on the record of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TraceFilter {
    /// The request was slow, failed or was refused.
    SlowOrFailed,
    /// The request was slow.
    Slow,
    /// The request failed or was refused.
    Failed,
    /// The request has this ID.
    Id(RequestId),
    /// The request belongs to the W3C trace with this ID.
    TraceId(u128),
}

/// The record of one user request, with names in place of IDs. It has no keys, values or credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTrace {
    /// The ID.
    pub id: RequestId,
    /// The name of the node that received the request.
    pub node: String,
    /// The time of its arrival.
    pub time: WallTime,
    /// The time until the end of the response.
    pub elapsed: Duration,
    /// `quic`, `http`, `s3` or `dynamodb`.
    pub api: String,
    /// The principal, or the address of a client without valid credentials.
    pub principal: String,
    /// The operation, by the name that its API uses.
    pub operation: String,
    /// The bucket, or the tables with commas between them. It may be empty.
    pub resource: String,
    /// `ok`, or the error's name in the API.
    pub outcome: String,
    /// Whether the request failed or was refused.
    pub is_error: bool,
    /// The message of an error that is not about the content of the request. Otherwise empty.
    pub reason: String,
    /// The size of the request's body.
    pub bytes_in: u64,
    /// The size of the response's body.
    pub bytes_out: u64,
    /// The W3C `traceparent` header, if the request had a valid one.
    pub traceparent: Option<String>,
    /// The hash and the partition of the key that took longest, if it is known.
    pub key: Option<(u64, PartitionId)>,
    /// The components that took most of the time, each with its time. Those that were waited for together overlap.
    pub causes: Vec<(String, Duration)>,
    /// The rows of the waterfall.
    pub spans: Vec<TraceSpan>,
    /// The number of requests to shards that have no rows.
    pub omitted: u32,
}

/// A row of a waterfall.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceSpan {
    /// The level of nesting, from 0.
    pub depth: u8,
    /// The step and its node.
    pub label: String,
    /// The time from the arrival of the request to the start of the step.
    pub start: Duration,
    /// The duration of the step.
    pub duration: Duration,
    /// Whether the request went on without waiting for the end of the step.
    pub is_unfinished: bool,
}

/// The combined replies of all members to an administrator's query.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Gathered<T> {
    /// The combination of the replies.
    pub result: T,
    /// A sentence for each member that did not reply, and for each other gap in the result.
    pub warnings: Vec<String>,
}

/// The busiest keys and partitions, as estimated from samples, and the largest partitions.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct HotKeys {
    /// The time that the samples cover. It is zero if this query has started the sampling.
    pub window: Duration,
    /// The busiest keys, in descending order.
    pub keys: Vec<KeyLoad>,
    /// The busiest partitions, in descending order, and then the largest of the others.
    pub partitions: Vec<PartitionLoad>,
}

/// The load on one item, or on all items of one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyLoad {
    /// A hash of the address, which identifies the entry even if its keys are cut.
    pub id: u64,
    /// The table. A node reports the internal name, and the cluster that which users know.
    pub table: String,
    /// The start of the key. The cluster reports it as text, which is not escaped.
    pub key: Vec<u8>,
    /// The start of the sort key, likewise. It is `None` for the sum over all sort keys.
    pub sort: Option<Vec<u8>>,
    /// The hash of the key, as traces and `quorate key inspect` show it.
    pub hash: u64,
    /// The partition of the key.
    pub partition: PartitionId,
    /// The names of its owners.
    pub owners: Vec<String>,
    /// The requests and their bytes.
    pub load: Load,
    /// The largest number of writes that waited for the item in one front end. They count as few requests.
    pub queue: u32,
}

/// The load on one partition, and its size.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionLoad {
    /// The partition.
    pub partition: PartitionId,
    /// The requests and their bytes.
    pub load: Load,
    /// The size of its largest copy in bytes.
    pub stored_bytes: u64,
    /// The names of its owners.
    pub owners: Vec<String>,
}

/// The rates of requests and of their bytes.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Load {
    /// Requests per second.
    pub requests: f64,
    /// Bytes of requests and replies per second.
    pub bytes: f64,
}

impl core::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
    }
}
