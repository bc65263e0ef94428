//! Bugs that tests inject on purpose, to show that a checker detects each of them.
//!
//! They can be switched on only with the feature `fault-injection`. Without it, every check for one is constant
//! `false`.

/// A deliberate bug that tests enable to prove that they detect a violated invariant (`src/docs/invariants.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// A node merges items by the table's current conflict policy instead of its initial policy.
    MergeByCurrentPolicy,
    /// Deliberately violates I1 (dots are unique): a fallback node keeps writing under the same version vector actor ID
    /// after it has delivered and deleted a hint with that actor's earlier writes.
    KeepActorAfterHandoff,
    /// Deliberately violates I1 (dots are unique): a node keeps writing under the same version vector actor ID after it
    /// has lost a stored item of the partition.
    KeepActorAfterRecordLoss,
    /// Deliberately violates I14 (digests match records): a scrub ignores records that do not match their index rows.
    TrustDigestIndex,
    /// A write without a context replaces only the versions in the coordinator's copy, instead of those in a read
    /// quorum.
    OverwriteWithoutQuorum,
    /// Violates I3 (retries are idempotent): replicas do not report a write's earlier attempts in the quorum read that
    /// precedes the write.
    OmitEarlierAttempts,
    /// Violates I3 (retries are idempotent): a coordinator relies on the quorum read that preceded a write although the
    /// item was overwritten in the meantime.
    UseStalePreRead,
    /// A write with a context is marked as replaceable, so a concurrent write without a context can discard it.
    ReplaceableWithContext,
    /// Violates I3 (retries are idempotent): a write is marked as replaceable although it did not read a quorum of
    /// owners, so a delayed attempt of an earlier write can discard it.
    ReplaceableWithoutQuorum,
    /// A range read returns the coordinator's local items without comparing them with other owners.
    RangeWithoutQuorum,
    /// A partition scan returns the keys of the first owner that replies, instead of waiting for a quorum.
    ScanWithoutQuorum,
    /// Deliberately violates I4 (unknown is not absent) and I5 (checksums are end to end): when a replica returns an
    /// item's metadata without the values, the coordinator treats the reply as the complete item.
    TreatHeaderAsItem,
    /// Deliberately violates I5 (checksums are end to end): a write reads only the header of the local copy, and so
    /// loses the values of the siblings that it keeps.
    DropSiblingValues,
    /// Violates I4 (unknown is not absent): an anti-entropy exchange counts toward a replica's recovery from possible
    /// data loss before the received items are fsynced.
    VerifyBeforeFsync,
    /// Deliberately violates I7 (acknowledgments are accurate): a replica's acknowledgment counts although its
    /// connection broke before the quorum was met.
    CountDisconnectedAcks,
    /// An operation that waited for a disk read of an item resumes instead of queueing behind a second read of that
    /// item. The second read can then return old data and undo the operation's write.
    BypassLatch,
    /// Deliberately violates I3 (retries are idempotent): a retried write leaves no deduplication receipt in the item
    /// record.
    OmitReceipts,
    /// Deliberately violates I3 (retries are idempotent): a forwarding node returns the reply to a write's first
    /// attempt although it has sent a retry.
    AcceptFirstAttemptReply,
    /// Violates I8 (deletes are permanent): a coordinator timestamps writes by its wall clock alone, ignoring the
    /// minimum timestamp of the current tombstone GC round.
    StampBelowCut,
    /// Violates I8 (deletes are permanent): a node reports a tombstone GC round as complete without running
    /// anti-entropy with the other owners.
    ReportUnrepaired,
    /// Deliberately violates I8 (deletes are permanent): a node reports a purge epoch (tombstone GC round) as complete
    /// while it has hints or requests from earlier epochs.
    ReportUndrained,
    /// Violates I8 (deletes are permanent): a hint is labeled with the current tombstone GC round, regardless of the
    /// age of its data.
    ResetHintEpoch,
    /// Violates I8 (deletes are permanent): a node accepts frames that peers sent in outdated tombstone GC rounds.
    AcceptOldFrames,
    /// Deliberately violates I13 (pruning needs proof): a write copies version vector entries from the client's causal
    /// context without renewing their timestamps, so the entries can be pruned too early.
    KeepContextStamps,
    /// Deliberately violates H1 (configurations must match): a replica serves requests from peers with a different
    /// replica configuration.
    IgnoreConfigMismatch,
    /// Deliberately violates H2 (quorums are joint): a read requires a quorum only in the current replica set, ignoring
    /// pending sets.
    ReadCurrentSetOnly,
    /// Deliberately violates H2 (quorums are joint): a write requires a quorum only in the current replica set,
    /// ignoring pending sets.
    WriteCurrentSetOnly,
    /// Deliberately violates H2 (quorums are joint): the write-back of a strict read requires a quorum only in the
    /// current replica set.
    WriteBackCurrentSetOnly,
    /// A node adopts a replica configuration without persisting it.
    SkipConfigPersist,
    /// Violates H5 (new owners sync with a quorum): a partition's new owner declares that it has caught up without
    /// running anti-entropy.
    ReadyWithoutExchange,
    /// Violates H5 (new owners sync with a quorum): a partition's new owner skips anti-entropy with the owners in other
    /// pending replica sets.
    SyncCurrentSetOnly,
    /// Deliberately violates H7 (joining owners defer): an owner coordinates requests before it has caught up.
    CoordinateWhileJoining,
    /// Deliberately violates H8 (partners are rechecked): a replica that is catching up by anti-entropy does not check
    /// whether the peers that it synchronized with earlier have lost data since.
    SkipRecheck,
    /// Deliberately violates H9 (old owners hand over first): a former owner drops a partition before the owners have
    /// received its data.
    DropBeforeLastExchange,
    /// Deliberately violates H10 (hints follow ownership): hints for a former owner are kept instead of being
    /// redirected.
    KeepHintsOfFormerOwners,
    /// Deliberately violates H10 (hints follow ownership): key hints are kept after their partition has moved.
    KeepObsoleteKeyHints,
    /// Deliberately violates H11 (removal needs a drain or consent): a node leaves the cluster before it has handed
    /// over its data.
    LeaveWithoutDrain,
    /// Deliberately violates H13 (moves rotate actors): a node keeps issuing dots with the same actor after the replica
    /// configuration changed.
    KeepActorOnMove,
}

impl InjectedBug {
    /// All injected bugs, in declaration order.
    pub const ALL: [Self; 38] = [
        Self::MergeByCurrentPolicy,
        Self::KeepActorAfterHandoff,
        Self::KeepActorAfterRecordLoss,
        Self::TrustDigestIndex,
        Self::OverwriteWithoutQuorum,
        Self::OmitEarlierAttempts,
        Self::UseStalePreRead,
        Self::ReplaceableWithContext,
        Self::ReplaceableWithoutQuorum,
        Self::RangeWithoutQuorum,
        Self::ScanWithoutQuorum,
        Self::TreatHeaderAsItem,
        Self::DropSiblingValues,
        Self::VerifyBeforeFsync,
        Self::CountDisconnectedAcks,
        Self::BypassLatch,
        Self::OmitReceipts,
        Self::AcceptFirstAttemptReply,
        Self::StampBelowCut,
        Self::ReportUnrepaired,
        Self::ReportUndrained,
        Self::ResetHintEpoch,
        Self::AcceptOldFrames,
        Self::KeepContextStamps,
        Self::IgnoreConfigMismatch,
        Self::ReadCurrentSetOnly,
        Self::WriteCurrentSetOnly,
        Self::WriteBackCurrentSetOnly,
        Self::SkipConfigPersist,
        Self::ReadyWithoutExchange,
        Self::SyncCurrentSetOnly,
        Self::CoordinateWhileJoining,
        Self::SkipRecheck,
        Self::DropBeforeLastExchange,
        Self::KeepHintsOfFormerOwners,
        Self::KeepObsoleteKeyHints,
        Self::LeaveWithoutDrain,
        Self::KeepActorOnMove,
    ];
}
