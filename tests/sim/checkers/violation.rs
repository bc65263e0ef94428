//! The checkers' identifiers and the violations that they report.

use std::fmt;

/// A guarantee that the simulator checks by observing clients, disks and the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Checker {
    /// Checker 1: no acknowledged write is lost.
    ///
    /// Scope: strict reads during and after the load, and the contents of the disks.
    AckedWrites,
    /// Checker 2: an item keeps exactly its concurrent versions, and each dot identifies one value.
    ///
    /// Scope: every committed record and every reply.
    Siblings,
    /// Checker 3: all owners of an item eventually store identical copies.
    ///
    /// Scope: records, Merkle trees (also at startup), hints, verification, expiry and purging.
    Convergence,
    /// Checker 4: deleted and expired values never reappear.
    ///
    /// Scope: every purge, every later commit, and every read that begins after the purge.
    Deletes,
    /// Checker 5: a strict read reflects acknowledged writes and the results of earlier strict reads.
    ///
    /// Scope: when R + W > N; monotonic reads only when 2R > N, because matching replies are not written back.
    Sessions,
    /// Checker 6: an item has no more siblings than concurrent writers.
    ///
    /// Scope: the table that receives only read-modify-write updates.
    SiblingCount,
    /// Checker 7: a partition has N distinct owners, and no other node stores a replica of it.
    ///
    /// Scope: the initial layout and every commit.
    Owners,
    /// Checker 8: every request completes exactly once and on time, and an idle cluster sends almost no traffic.
    ///
    /// Scope: requests, exchanges and hints; total traffic and the traffic of an idle cluster.
    Termination,
    /// Checker 9: no node panics or exceeds a declared limit.
    ///
    /// Scope: panics, frames, records.
    Bounds,
    /// Checker 10: every copy that is reported as stored or fsynced really is stored or fsynced.
    ///
    /// Scope: every copy listed in an acknowledgment, at that time and after the run.
    Durability,
    /// Checker 11: healthy members are not considered unreachable for long, all members agree on member states, and
    /// gossip traffic stays within its limits.
    ///
    /// Scope: after all faults are healed; `sim::detector` measures the detection time.
    Detector,
    /// Checker 12: as observed by clients, no acknowledged strict write is lost or undone.
    ///
    /// Scope: every get and range, while the run is within the documented fault tolerance.
    BlackBox,
    /// Checker 13: as observed by clients, every item of a `.cas` table is linearizable.
    ///
    /// Scope: every reply to a register client, until a node is cloned or a loss is accepted.
    Linearizability,
    /// Checker 14: no proposal skips a chosen one, and a conditional write has exactly the reported effect.
    ///
    /// Scope: every committed proposal and every reply to a write, within the same limits.
    Consensus,
    /// Checker 15: no node gets a format that its release cannot read, or for which it is not prepared.
    Formats,
    /// Checker 16: no acknowledged attribute of a record is lost, and no removed one returns.
    Records,
    /// Checker 17: no acknowledged value of a set is lost, and no removed one returns.
    Sets,
    /// Checker 18: a column shows its newest cells once each and in order, and no deleted one.
    Rows,
    /// Checker 19: an update is applied exactly once to the latest value, or as its error says.
    Updates,
    /// Checker 20: conflicting holders of a lock never overlap, and their fencing tokens rise.
    Locks,
    /// Checker 21: a connected, healthy majority serves every kind of request through every node that can reach it.
    ///
    /// Scope: the end of a run with majority quorums, while a minority of the nodes is impaired.
    Liveness,
    /// Checker 22: an object is linearizable, however often its requests are retried.
    Objects,
    /// Checker 23: a DynamoDB item is linearizable in all operations, and a failed write does what its error says.
    DynamoDbItems,
    /// Checker 24: a DynamoDB table shows no item of a deleted table, and loses none of its own.
    DynamoDbTables,
    /// Checker 25: DynamoDB transactions are strictly serializable, and each token is applied at most once.
    DynamoDbTransactions,
    /// Checker 26: the stored images of DynamoDB items, which a backup copies, show every acknowledged write.
    DynamoDbBackups,
    /// Checker 27: a DynamoDB index shows no stale item, misses none whose key is stable, and ends equal to its table.
    DynamoDbIndexes,
    /// Checker 28: a DynamoDB stream has each change once and in order, from the time at which its write is answered.
    DynamoDbStreams,
    /// Checker 29: the TTL of a DynamoDB table deletes all items that have expired, and no others.
    DynamoDbTtl,
    /// Checker 30: a watch delivers every promised write or fails, and one node neither delays nor ends it.
    Feed,
    /// Checker 31: without other faults, congestion fails no request, and each byte crosses a link about once.
    ///
    /// Scope: the scenario `uploads` of runs with sites.
    Congestion,
    /// Checker 32: requests and repairs use the nearest replicas, in no more round trips than documented.
    ///
    /// Scope: the other scripted scenarios of runs with sites.
    Distance,
    /// Checker 33: no request waits for a paused node, unless its client sent it there.
    ///
    /// Scope: runs whose only fault is `RecurringPause`.
    PauseLatency,
    /// Checker 34: a row that a crash could leave has all of its chunk files.
    /// Scope: every commit, unlink and start. Checker 3 finds the files that outlive a scrub without a row.
    Files,
    /// Checker 35: no repair destroys the last copy of a write, even if no owner can read it for a while.
    Repairs,
    /// Checker 36: a snapshot shows all items as they were at one instant between its request and its reply.
    ///
    /// Scope: every snapshot that is read to its end, while the run is within the documented fault tolerance.
    Snapshots,
    /// Checker 37: a pin keeps its chunk files and its partitions, and every object in it has its bytes.
    Pins,
    /// Checker 38: healing keeps to its guards, overrides no administrator, and rebuilds a dead node's copies.
    /// Purging then resumes, and gives up no disk before its write-off.
    Healing,
    /// Checker 39: the versions of an object are linearizable, keep their bytes, and leave nothing when deleted.
    Versions,
    /// Checker 40: a node that has rejoined through a removed seed passes nothing on to a member.
    Quarantine,
}

/// A checker's report that a simulation run violated a guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The checker that detected the violation.
    pub checker: Checker,
    /// A description of the violation, with the items, nodes and times involved.
    pub message: String,
}

impl Violation {
    pub(crate) fn new(checker: Checker, message: String) -> Self {
        Self { checker, message }
    }
}

impl Checker {
    /// Returns the checker's number as shown in reports, starting at 1.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8 + 1
    }

    /// Returns a one-line statement of the guarantee that this checker tests.
    #[must_use]
    pub const fn guarantee(self) -> &'static str {
        match self {
            Self::AckedWrites => "no acknowledged write is lost",
            Self::Siblings => "an item keeps exactly its concurrent versions, and each dot identifies one value",
            Self::Convergence => "after all faults are healed, all owners of an item store identical copies",
            Self::Deletes => "deleted values never reappear",
            Self::Sessions => "a strict read reflects acknowledged writes and the results of earlier strict reads",
            Self::SiblingCount => "an item has no more siblings than concurrent writers",
            Self::Owners => "a partition has N distinct owners, and no other node stores a replica of it",
            Self::Termination => "every request completes once and on time, and an idle cluster sends little traffic",
            Self::Bounds => "no node panics or exceeds a declared limit",
            Self::Durability => "every copy reported as stored or fsynced really is stored or fsynced",
            Self::Detector => "a healthy member is not considered unreachable for long, and gossip stays bounded",
            Self::BlackBox => "as clients see it, no acknowledged strict write is lost or undone",
            Self::Linearizability => "as clients see it, every item of a .cas table is linearizable",
            Self::Consensus => "no proposal skips a chosen one, and a write has exactly the reported effect",
            Self::Formats => "no node gets a format that its release cannot read, or for which it is not prepared",
            Self::Records => "no acknowledged attribute of a record is lost, and no removed one returns",
            Self::Sets => "no acknowledged value of a set is lost, and no removed one returns",
            Self::Rows => "a column shows its newest cells once each and in order, and no deleted one",
            Self::Updates => "an update is applied exactly once to the latest value, or as its error says",
            Self::Locks => "conflicting holders of a lock never overlap, and their fencing tokens rise",
            Self::Repairs => "no repair destroys the last copy of a write",
            Self::Snapshots => "a snapshot shows all items as they were at one instant",
            Self::Pins => "a pin keeps its chunk files and its partitions, and every object in it has its bytes",
            Self::Healing => "healing keeps to its guards, overrides no administrator, and rebuilds lost copies",
            Self::Versions => "the versions of an object are linearizable, keep their bytes, and leave no garbage",
            Self::Quarantine => "a node that has rejoined through a removed seed passes nothing on to a member",
            Self::Files => "a row that a crash could leave has all of its chunk files",
            Self::PauseLatency => "no request waits for a paused node, unless its client sent it there",
            Self::Liveness => "a healthy majority serves every kind of request through every node that can reach it",
            Self::Objects => "an object is linearizable, however often its requests are retried",
            Self::DynamoDbItems => "a DynamoDB item is linearizable, and a failed write does what its error says",
            Self::DynamoDbTables => "a DynamoDB table shows no item of a deleted table, and loses none of its own",
            Self::DynamoDbTransactions => "DynamoDB transactions are strictly serializable, and apply a token once",
            Self::DynamoDbBackups => "a backup of a DynamoDB table has every write that was acknowledged before it",
            Self::DynamoDbIndexes => "a DynamoDB index shows no stale item, and misses none whose key is stable",
            Self::DynamoDbStreams => "a DynamoDB stream has each change once and in order when its write is answered",
            Self::DynamoDbTtl => "the TTL of a DynamoDB table deletes all items that have expired, and no others",
            Self::Feed => "a watch delivers every promised write or fails, and one node neither delays nor ends it",
            Self::Congestion => "congestion fails no request, and each byte crosses a link about once",
            Self::Distance => "requests and repairs use the nearest replicas, in no more round trips than documented",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "checker {} ({:?}): {}", self.checker.number(), self.checker, self.message)
    }
}
