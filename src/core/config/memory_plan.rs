//! Divides `storage.memory` among the caches, buffers and connections of a node.
//!
//! The caches have their configured sizes. Every other part has a minimum, with which it can serve one request of the
//! largest size, and a percentage of the memory that the caches and all minimums leave. A part stops growing at a
//! maximum, beyond which it would only lengthen queues.
//!
//! The APIs share one pool for each stage of a request. A single pool could deadlock, because a request holds the
//! memory of one stage while it asks for that of the next.
//!
//! A node whose memory is below the minimums still gets them, with a [warning](MemoryPlan::warning).

use std::fmt;

use crate::{ByteSize, ServerConfig};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The most that an HTTP connection holds outside the pools: TLS and read buffers, and a small body or a piece of a
/// download.
const CONNECTION_BYTES: usize = 128 * KIB;
/// The lowest limit on the connections of an HTTP listener.
pub(crate) const CONNECTIONS_MIN: usize = 64;
/// The highest limit on the connections of an HTTP listener. A full one searches them all for each new connection.
pub const CONNECTIONS_MAX: usize = 16_384;
/// The memory of a running disk read: a value or page of 1 MiB, and the copy that the database makes. Every fourth
/// thread also adds one that reads a chunk.
const READ_THREAD_BYTES: usize = 2 * MIB + MIB / 4;
/// The buffers of a running compaction. Those of the first one are part of the idle process.
const COMPACTION_THREAD_BYTES: usize = 32 * MIB;
/// The memory of a pending QUIC handshake.
const HANDSHAKE_BYTES: usize = 48 * KIB;
/// The most that a client's QUIC session holds outside the pools: its state and two windows of 128 KiB.
const SESSION_BYTES: usize = 288 * KIB;
/// The further memory of a session whose windows have 1 MiB.
const LARGE_WINDOW_BYTES: usize = 2 * (MIB - 128 * KIB);
/// The ratio of a pool to the part that is reserved for its budgets, in equal shares.
const RESERVED_DIVISOR: usize = 4;

/// A stage of a request, which has one memory pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Input whose sender is not known yet.
    Unauthenticated,
    /// Request bodies, and objects in transit.
    Bodies,
    /// Items that were read for a client, until it has received them.
    Responses,
    /// Frames for other members. Clients cannot use this pool.
    Members,
}

/// A kind of buffer, which has one memory budget in the pool of its stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "`docs/internals/overload.md` describes the budgets")]
pub enum BufferKind {
    HttpHeaders,
    S3Headers,
    DynamoDbHeaders,
    DynamoDbBodies,
    HttpBodies,
    PartialFrames,
    S3Transfers,
    ShardReplies,
    HttpResponses,
    Watches,
    QuicReplies,
    DynamoDbRequests,
    MemberReplies,
    MemberQueues,
}

/// The size of a memory pool, and the budgets that share it.
#[derive(Debug, Clone)]
pub struct PoolPlan {
    /// The limit of all budgets together.
    pub bytes: usize,
    /// The bytes that each budget can use whatever the others do, unless its maximum is lower.
    pub reserved_bytes: usize,
    /// The budgets and their maximums, which are 0 for an API that is off.
    pub budgets: Vec<(BufferKind, usize)>,
}

/// The limits that keep a node within its memory.
#[derive(Debug, Clone)]
pub struct MemoryPlan {
    /// The pool of each stage.
    pub pools: [PoolPlan; 4],
    /// The connections of each HTTP listener.
    pub connections: usize,
    /// The QUIC sessions of clients on all ports together.
    pub sessions: usize,
    /// The sessions of clients and administrators that get large flow control windows.
    pub large_window_sessions: usize,
    /// The pending handshakes of each QUIC port.
    pub handshakes: usize,
    /// The bytes of admitted requests of clients. Members may use twice as many.
    pub admission_bytes: usize,
    /// The bytes of each shard's requests in flight. The copies that they read may take twice as many.
    pub shard_request_bytes: usize,
    /// The bytes in each shard's inbox, from the network and from the disk each. A turn holds as many again.
    pub inbox_bytes: usize,
    /// The bytes of the recent-writes logs of each shard, however many partitions it has.
    pub recent_writes_bytes: usize,
    /// The bytes by which one large request may exceed its pool.
    pub overdraft_bytes: usize,
    memory: usize,
    parts: Vec<(&'static str, usize)>,
}

/// The settings from which a plan follows.
#[derive(Debug, Clone, Copy)]
struct PlanInput {
    memory: usize,
    caches: usize,
    shards: usize,
    storage_thread_bytes: usize,
    listeners: usize,
    /// `http.connections_max`.
    connections: Option<usize>,
    /// `s3.transfer_memory`, or 0 without the S3 API.
    transfer_bytes: usize,
    has_dynamodb: bool,
}

impl PlanInput {
    fn budgets(self, stage: Stage) -> Vec<(BufferKind, usize)> {
        let with_s3 = |bytes| if self.transfer_bytes > 0 { bytes } else { 0 };
        let with_dynamodb = |bytes| if self.has_dynamodb { bytes } else { 0 };
        match stage {
            Stage::Unauthenticated => vec![
                (BufferKind::HttpHeaders, 32 * MIB),
                (BufferKind::S3Headers, with_s3(32 * MIB)),
                (BufferKind::DynamoDbHeaders, with_dynamodb(32 * MIB)),
                (BufferKind::DynamoDbBodies, with_dynamodb(64 * MIB)),
            ],
            Stage::Bodies => vec![
                (BufferKind::HttpBodies, 64 * MIB),
                (BufferKind::PartialFrames, 128 * MIB),
                (BufferKind::S3Transfers, self.transfer_bytes),
            ],
            Stage::Responses => vec![
                (BufferKind::ShardReplies, 512 * MIB),
                (BufferKind::HttpResponses, 256 * MIB),
                (BufferKind::Watches, 256 * MIB),
                (BufferKind::QuicReplies, 128 * MIB),
                (BufferKind::DynamoDbRequests, with_dynamodb(256 * MIB)),
            ],
            Stage::Members => vec![(BufferKind::MemberReplies, 128 * MIB), (BufferKind::MemberQueues, 1024 * MIB)],
        }
    }

    fn plan(self) -> MemoryPlan {
        self.divide(self.memory.saturating_sub(self.divide(0).total()))
    }

    /// Gives each part its minimum and its percentage of `spare`. The percentages add up to 84. The rest is for memory
    /// that the allocator has yet to return, for socket buffers and for the page cache.
    fn divide(self, spare: usize) -> MemoryPlan {
        let Self { shards, listeners, .. } = self;
        let port_count = shards + 1;
        let mut parts = vec![
            ("caches and write buffers", self.caches),
            ("idle process", (48 + 8 * shards) * MIB),
            ("disk reads and compactions", self.storage_thread_bytes),
        ];
        // Returns a limit from `min` to `max`, each unit of which can take `unit_bytes`.
        let mut limit = |name, percent: usize, unit_bytes: usize, min: usize, max: usize| {
            let units = (min + spare / 100 * percent / unit_bytes).min(max);
            parts.push((name, units * unit_bytes));
            units
        };
        let mut pool = |name, stage, percent, min| {
            let budgets = self.budgets(stage);
            let bytes = limit(name, percent, 1, min, budgets.iter().map(|(_, max)| max).sum());
            PoolPlan { bytes, reserved_bytes: bytes / RESERVED_DIVISOR / budgets.len(), budgets }
        };
        let pools = [
            pool("pool for unauthenticated input", Stage::Unauthenticated, 2, 8 * MIB),
            pool("pool for bodies", Stage::Bodies, 12, 40 * MIB),
            pool("pool for responses", Stage::Responses, 10, 64 * MIB),
            pool("pool for members", Stage::Members, 6, 32 * MIB),
        ];
        let overdraft_max = if self.has_dynamodb { 384 * MIB } else { 128 * MIB };
        MemoryPlan {
            pools,
            overdraft_bytes: limit("one large request", 5, 1, 56 * MIB, overdraft_max),
            admission_bytes: limit("admitted requests", 6, 2, 16 * MIB, 128 * MIB),
            shard_request_bytes: limit(
                "requests in shards",
                4,
                2 * shards,
                16 * MIB,
                (128 * MIB / shards).max(16 * MIB),
            ),
            inbox_bytes: limit("inboxes of shards", 2, 4 * shards, 2 * MIB, 32 * MIB),
            recent_writes_bytes: limit("recent-writes logs", 4, shards, 4 * MIB, 1024 * MIB / shards),
            connections: limit(
                "HTTP connections",
                14,
                listeners * CONNECTION_BYTES,
                self.connections.unwrap_or(CONNECTIONS_MIN),
                self.connections.unwrap_or(CONNECTIONS_MAX),
            ),
            sessions: limit("QUIC sessions", 14, SESSION_BYTES, 32 * port_count, 2048 * port_count),
            large_window_sessions: limit("large QUIC windows", 4, LARGE_WINDOW_BYTES, 2 * port_count, 256 * port_count),
            handshakes: limit("QUIC handshakes", 1, port_count * HANDSHAKE_BYTES, 128, 1024),
            memory: self.memory,
            parts,
        }
    }
}

impl ServerConfig {
    /// Returns the division of `storage.memory`.
    #[must_use]
    pub fn memory_plan(&self) -> MemoryPlan {
        let bytes = |size: ByteSize| usize::try_from(size.as_bytes()).expect("a node has 64-bit addresses");
        let storage = &self.storage;
        let data = &self.http.data;
        let optional = [data.listen.is_some(), data.socket.is_some(), self.s3.is_some(), self.dynamodb.is_some()];
        // The storage keeps copies of unflushed index rows in addition to the memtables.
        let write_buffers = bytes(storage.write_buffers) + bytes(storage.write_buffers) / 8;
        let input = PlanInput {
            memory: bytes(storage.memory),
            caches: bytes(storage.block_cache) + bytes(storage.item_cache) + write_buffers,
            shards: self.shard_count().into(),
            storage_thread_bytes: storage.read_threads * READ_THREAD_BYTES
                + usize::from(storage.compaction_threads - 1) * COMPACTION_THREAD_BYTES,
            connections: self.http.connections_max,
            listeners: 1 + optional.into_iter().filter(|is_on| *is_on).count(),
            transfer_bytes: self.s3.as_ref().map_or(0, |s3| bytes(s3.transfer_memory)),
            has_dynamodb: self.dynamodb.is_some(),
        };
        input.plan()
    }
}

impl MemoryPlan {
    /// Returns the plan of a node with one shard and all APIs, in which every part has its maximum.
    #[must_use]
    pub fn largest() -> Self {
        let transfer_bytes = 768 * MIB;
        PlanInput {
            memory: usize::MAX,
            caches: 0,
            shards: 1,
            storage_thread_bytes: 0,
            listeners: 3,
            connections: None,
            transfer_bytes,
            has_dynamodb: true,
        }
        .plan()
    }

    fn total(&self) -> usize {
        self.parts.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns a warning if the memory cannot hold the caches and the minimum of every part.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        (self.total() > self.memory).then(|| {
            format!(
                "storage.memory is {} MiB, but the caches and the largest requests can take {} MiB, so the node can \
                 run out of memory under load; give it more, or lower shards or the caches under [storage]",
                self.memory / MIB,
                self.total().div_ceil(MIB)
            )
        })
    }
}

/// Formats the plan as a table, with one line for each part.
impl fmt::Display for MemoryPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "memory plan for {} MiB:", self.memory / MIB)?;
        let rest = ("left for the allocator and the kernel", self.memory.saturating_sub(self.total()));
        for (name, bytes) in self.parts.iter().chain([&rest]) {
            writeln!(f, "{:>7} MiB  {name}", bytes / MIB)?;
        }
        writeln!(f, "{} connections per HTTP listener, {} QUIC sessions of clients", self.connections, self.sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(memory: usize, shards: usize) -> PlanInput {
        let caches = memory / 128 * 45;
        PlanInput {
            memory,
            caches,
            shards,
            storage_thread_bytes: memory / 16,
            listeners: 3,
            connections: None,
            transfer_bytes: memory / 4,
            has_dynamodb: true,
        }
    }

    /// Adds up the limits that a node applies, independently of `MemoryPlan::parts`.
    fn worst_case(input: PlanInput, plan: &MemoryPlan) -> usize {
        let pools: usize = plan.pools.iter().map(|pool| pool.bytes).sum();
        let work = 2 * (plan.admission_bytes + input.shards * (plan.shard_request_bytes + 2 * plan.inbox_bytes));
        let sessions = plan.sessions * SESSION_BYTES + plan.large_window_sessions * LARGE_WINDOW_BYTES;
        let handshakes = (input.shards + 1) * plan.handshakes * HANDSHAKE_BYTES;
        let connections = input.listeners * plan.connections * CONNECTION_BYTES;
        input.caches
            + input.storage_thread_bytes
            + pools
            + plan.overdraft_bytes
            + work
            + input.shards * plan.recent_writes_bytes
            + sessions
            + handshakes
            + connections
    }

    #[test]
    fn no_plan_exceeds_its_memory_unless_the_minimums_do() {
        let sizes = std::iter::successors(Some(128 * MIB), |memory| Some(memory + memory / 7));
        for memory in sizes.take_while(|memory| *memory <= 1 << 40) {
            for usual in (1..=64).map(|shards| input(memory, shards)) {
                for input in [
                    usual,
                    PlanInput { listeners: 1, transfer_bytes: 0, has_dynamodb: false, ..usual },
                    PlanInput { listeners: 5, transfer_bytes: memory, caches: 25 * MIB, ..usual },
                    PlanInput { connections: Some(4_096), ..usual },
                    PlanInput { caches: 2 * memory, ..usual },
                ] {
                    let plan = input.plan();
                    let minimum = input.divide(0).total();
                    assert!(worst_case(input, &plan) <= memory.max(minimum), "{input:?}: {plan}");
                    assert_eq!(plan.warning().is_some(), minimum > memory, "{input:?}: {plan}");
                }
            }
        }
    }

    #[test]
    fn default_caches_and_derived_shards_fit_from_one_gibibyte() {
        for shards in 2..=8 {
            assert_eq!(input(shards * 512 * MIB, shards).plan().warning(), None);
        }
    }
}
