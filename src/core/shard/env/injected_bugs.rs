//! Bugs that tests inject on purpose, to show that a checker detects each of them.
//!
//! They can be switched on only with the feature `fault-injection`. Without it, every check for one is constant
//! `false`.

/// A deliberate bug that tests enable to prove that they detect a violated invariant
/// (`src/docs/internals/invariants.md`).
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
    /// Violates I1 (dots are unique): a node keeps its actors although all of its links have broken.
    KeepActorAfterIsolation,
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
    /// Violates I54 (offers are checked): a peer accepts an offer although its copy has more than the basis.
    NoBasisCheck,
    /// Violates I54 (offers are checked): a coordinator stores an offered overwrite before a peer has accepted it.
    StoreAtOnce,
    /// Violates I54 (offers are checked): a coordinator stores an update of a guess that no peer has confirmed.
    UpdateFromLocalCopy,
    /// Violates I54 (offers are checked): a coordinator continues the actor of an undecided offer.
    KeepActorAfterOffer,
    /// A write with a context is marked as replaceable, so a concurrent write without a context can discard it.
    ReplaceableWithContext,
    /// Violates I3 (retries are idempotent): a write is marked as replaceable although it did not read a quorum of
    /// owners, so a delayed attempt of an earlier write can discard it.
    ReplaceableWithoutQuorum,
    /// Violates I3 (retries are idempotent): an attempt that read no quorum of owners gets its arrival time.
    StampUncheckedAtArrival,
    /// Violates I3 (retries are idempotent): an attempt that read a quorum of owners gets the time of its ID.
    StampCheckedWithIdTime,
    /// Violates I3 (retries are idempotent): a timestamp is raised above versions that the attempt does not follow.
    StampAboveItem,
    /// Violates I3 (retries are idempotent): an attempt with a `UUIDv7` is executed although its receipt may be gone.
    ApplyForgottenUuid,
    /// Violates I3 (retries are idempotent): the repeat of a touch that finds no value leaves no receipt.
    AbsentTouchWithoutReceipt,
    /// Violates I3 (retries are idempotent): timestamps follow the node's own clock, although most members disagree.
    StampByOwnClock,
    /// An overwrite is not stamped above a version that its pre-read found, if another write has replaced that since.
    StampBelowPreRead,
    /// A restoring put is stamped like an ordinary one, and outranks a write that its coordinator has missed.
    StampRestoreAtArrival,
    /// A restoring put is stored although the item was written or deleted during the restore.
    RestoreOverLiveVersions,
    /// A touch copies each value to a new dot, which a concurrent delete does not cover.
    TouchMintsDot,
    /// A touch uses only the coordinator's copy.
    TouchWithoutPreRead,
    /// A delete or an overwrite leaves the expired versions, which a touch can still extend.
    DeleteSkipsExpired,
    /// A coordinator with a slow clock touches a version that expired before the cut.
    TouchBelowCut,
    /// A touch stores an expiry below the cut.
    ExpiryBelowCut,
    /// Violates I33 (the feed skips nothing): a touch is logged only by its dots.
    TouchLoggedByDots,
    /// Violates I3 (retries are idempotent): an overwrite that read no quorum of owners replaces newer versions.
    UncheckedFollowsAll,
    /// Violates I3 (retries are idempotent): a sloppy put is stored although no other node answered its pre-read.
    WriteAlone,
    /// Violates I3 (retries are idempotent): replacing a retried write does not close its receipt.
    KeepReceiptsOpen,
    /// Violates I3 (retries are idempotent): a record update closes the receipts of the versions that it has read.
    PatchClosesReceipts,
    /// Violates I3 (retries are idempotent): any earlier use of its write ID makes a record update a retry.
    AnyUseIsRetry,
    /// Violates I49 (updates keep deletes): a delete forgets a version that it has seen, if an update has replaced it.
    DeleteForgetsReplaced,
    /// Violates I49 (updates keep deletes): a delete removes the attributes up to its own timestamp.
    DeleteUntilOwnTime,
    /// Violates I3 (retries are idempotent): a duplicate is dropped although it has replaced the closing write.
    DropEveryDuplicate,
    /// A range read returns the coordinator's local items without comparing them with other owners.
    RangeWithoutQuorum,
    /// A grouped range read skips the rest of a group after a deleted item.
    GroupEndsAtTombstone,
    /// A grouped range read omits the items of a group that only other owners have.
    GroupIgnoresPeerRows,
    /// A partition scan returns the keys of the first owner that replies, instead of waiting for a quorum.
    ScanWithoutQuorum,
    /// Violates I20 (scans hide no writes): a scan reports the first owner's record hash although another one differs.
    ScanKeepsFirstHash,
    /// Violates I20 (scans hide no writes): a partition counts as empty if one of its copies is.
    EmptyWithoutQuorum,
    /// Violates I20 (scans hide no writes): a copy that a scan has found empty still counts as empty after a write.
    KeepEmptyCopy,
    /// Violates I41 (only agreed deletes are skipped): a scan omits all items that the coordinator has as deleted.
    OmitDisputedTombstone,
    /// Violates I41 (only agreed deletes are skipped): a scan takes an owner with other tombstones for one that agrees.
    CountUnequalSummary,
    /// Violates I41 (only agreed deletes are skipped): a cached tombstone run outlives a write in its interval.
    KeepTombstoneRun,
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
    /// Violates I8 (deletes are permanent): a coordinator timestamps writes by its wall clock alone, ignoring the cut
    /// of the current purge epoch.
    StampBelowCut,
    /// Violates I8 (deletes are permanent): a node reports a purge epoch as complete without running anti-entropy with
    /// the other owners.
    ReportUnrepaired,
    /// Deliberately violates I8 (deletes are permanent): a node reports a purge epoch as complete while it has hints or
    /// requests from earlier epochs.
    ReportUndrained,
    /// Violates I8 (deletes are permanent): a hint is labeled with the current purge epoch, regardless of the age of
    /// its data.
    ResetHintEpoch,
    /// Violates I8 (deletes are permanent): a node accepts frames that peers sent in outdated purge epochs.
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
    /// Violates I16 (registers are linearizable): an acceptor accepts a proposal below its promise.
    AcceptBelowPromise,
    /// Violates I16 (registers are linearizable): a proposer ignores the records in the replies to its `Prepare`.
    KeepOwnBase,
    /// Violates I16 (registers are linearizable): a proposer skips `Prepare` under another proposer's ballot.
    ReuseForeignBallot,
    /// Violates I16 (registers are linearizable): a copy that is not at rest confirms a read.
    ReadIgnoresPromise,
    /// Violates I16 (registers are linearizable): a coordinator reports a failed condition without a quorum.
    FailOnOwnCopy,
    /// Violates I16 (registers are linearizable): an owner that cannot confirm its copy returns it, instead of
    /// forwarding the read.
    ReaderTrustsOwnCopy,
    /// Violates I16 (registers are linearizable): a read is answered by a round that began before it arrived.
    JoinRunningRound,
    /// Violates I16 (registers are linearizable): a coordinator hides an expired value instead of deleting it.
    ExpireWithoutWrite,
    /// Violates I50 (one wrong clock shortens no lifetime): a TTL starts by the coordinator's clock.
    StartTtlByOwnClock,
    /// Violates I50 (one wrong clock shortens no lifetime): a value expires by the coordinator's clock.
    EndTtlByOwnClock,
    /// Violates I50 (one wrong clock shortens no lifetime): a node that has just started uses its own clock.
    TrustUnsampledClock,
    /// Violates I16 (registers are linearizable): a round needs no majority in the pending replica sets.
    VoteCurrentSetOnly,
    /// Violates I16 (registers are linearizable): a range read returns a row that is not at rest.
    RangeIgnoresPromise,
    /// Violates I16 (registers are linearizable): a new ballot may be lower than that of a purged tombstone.
    BallotBelowCut,
    /// Violates I17 (votes are durable): a vote counts before its record is fsynced.
    VoteBeforeFsync,
    /// Violates I17 (votes are durable): a vote waits for an fsync only under `sync` durability.
    VoteByDurability,
    /// Violates I17 (votes are durable): a coordinator does not store its own promise.
    OwnPromiseLast,
    /// Violates I17 (votes are durable): an unverified replica votes and coordinates.
    VoteWhileUnverified,
    /// Violates I17 (votes are durable): a replica is verified after an exchange with any one owner.
    RecoverFromOneOwner,
    /// Violates I17 (votes are durable): a merge ignores the promise in the other replica's record.
    JoinDropsPromise,
    /// Violates I17 (votes are durable): a recent promise is purged along with an old tombstone.
    PurgeRecentPromise,
    /// Violates I4 (unknown is not absent): a replica that is catching up skips a lost item without a placeholder.
    SkipLostItem,
    /// Violates I17 (votes are durable): owners that have lost votes recover from the others, however many they are.
    IgnoreMajorityLoss,
    /// Violates I17 (votes are durable): an owner whose disk may yet turn out to be rolled back counts as intact.
    TrustUnconfirmedOwner,
    /// Violates I17 (votes are durable): a replica that has lost a vote reads each other owner only once.
    RecoverInOnePass,
    /// Violates I38 (repair does no harm): an unreadable copy is replaced although too few other copies are intact.
    TrustIncompleteRepair,
    /// Violates I38 (repair does no harm): a replica gives up unreadable key ranges without asking the other owners.
    DiscardWithoutSources,
    /// Violates I39 (damage stays local): one unreadable block makes all partitions unverified.
    DistrustUnreadableDisk,
    /// Violates I39 (damage stays local): the stop check counts a replica with unreadable items as healthy.
    HideDamageFromStopCheck,
    /// Violates I17 (votes are durable): a replica votes after an unclean start without any exchange.
    VoteAfterUncleanStart,
    /// Violates I4 (unknown is not absent): a copy counts toward R after an unclean start without any exchange.
    CountUncheckedCopy,
    /// Violates I18 (conditional writes are exactly-once): a proposer ignores the receipts of earlier rounds.
    OmitCallerReceipts,
    /// Violates I18 (conditional writes are exactly-once): a repeat whose condition fails leaves no receipt.
    OmitFailureReceipts,
    /// Violates I18 (conditional writes are exactly-once): a write whose receipt was evicted is executed again.
    IgnoreReceiptHorizon,
    /// Violates I18 (conditional writes are exactly-once): a write whose receipt was purged is executed again.
    ForgetPurgedReceipts,
    /// Violates I18 (conditional writes are exactly-once): a proposed write fails with `NotApplied`.
    ReportUnknownAsNotApplied,
    /// Violates I19 (revisions never repeat): a purged item has the revision of an item that was never written.
    ForgetPurgedRevision,
    /// Violates I19 (revisions never repeat): a replica recovers from owners whose purge horizon is ahead of its own.
    RecoverFromLaterEpoch,
    /// Violates I23 (a healthy majority serves): a forwarding node relays the first owner's missed quorum.
    RelayMissedQuorum,
    /// Violates I37 (pauses delay no other node): a forwarded write is not hedged.
    WriteWaitsForPause,
    /// Violates I36 (congestion is not failure): the wait for a reply starts while the request is still queued.
    TimeOutQueuedFrames,
    /// Violates I36 (congestion is not failure): an owner does not report that it waits for its links.
    HideBacklog,
    /// Violates I23 (a healthy majority serves): an owner that fails a request of its own APIs tries no other owner.
    FailWithoutForwarding,
    /// Violates I7 (acknowledgments are accurate): a sloppy request for a strict table stays sloppy.
    IgnoreStrictTable,
    /// Violates I47 (one node cannot make a quorum sloppy): a coordinator asks no witness.
    CoordinatorDecidesAlone,
    /// Violates I47 (one node cannot make a quorum sloppy): a coordinator does not probe the owners itself.
    WitnessDecidesAlone,
    /// Violates I47 (one node cannot make a quorum sloppy): a suspicion of the failure detector replaces a probe.
    ProbeTrustsDetector,
    /// Violates I47 (one node cannot make a quorum sloppy): an attempt is stored unchecked without a witness.
    UncheckedWithoutWitness,
    /// Violates I47 (one node cannot make a quorum sloppy): a get counts hints without a witness.
    ReadWithoutWitness,
    /// Violates I47 (one node cannot make a quorum sloppy): a sloppy get gives up its write-back without a witness.
    WriteBackWithoutWitness,
    /// Violates I47 (one node cannot make a quorum sloppy): an update that has not read its record is stored although
    /// a quorum has answered its pre-read.
    BlindUpdateWithQuorum,
    /// Violates I23 (a healthy majority serves): an owner with a wrong clock serves expired linearizable items, and the
    /// other owners leave their deletion to it.
    ExpiryNeedsFirstOwner,
    /// Violates I24 (reads settle writes): any quorum confirms a read, even without the item's proposer.
    ReadWithoutProposer,
    /// Violates I24 (reads settle writes): a copy that has a promise but no version confirms a read.
    ReadIgnoresFirstPromise,
    /// Violates I24 (reads settle writes): a proposer reuses the ballot of a sealed proposal.
    ReuseSealedBallot,
    /// Violates I24 (reads settle writes): a proposer reuses the ballot of an open proposal at any age.
    ReuseOldBallot,
    /// Violates I24 (reads settle writes): a range uses the purge horizon of the time at which it ends.
    TakeHorizonLast,
    /// Every read needs the item's proposer, and rewrites the item if that is gone.
    AlwaysAskProposer,
    /// Violates I24 (reads settle writes): a proposer that resumes after a pause proposes a write that has timed out.
    ProposeAfterDeadline,
    /// Violates I51 (late writes are not proposed): the time budget of a forwarded write starts when it arrives.
    ForwardWithoutDeadline,
    /// Violates I33 (the feed skips nothing): an owner does not log a write that it acknowledges but already has.
    OnlyChangesLogged,
    /// Violates I35 (rows keep their files): a replica unlinks a file before the batch that dropped it is fsynced.
    UnlinkBeforeFsync,
    /// A replica merges into the copy that it had before staging, and thus overwrites the writes in between.
    MergeBeforeStaging,
    /// Violates H1 (configurations must match): a replica does not check a write again after staging its value.
    NoChecksAfterStaging,
    /// Violates I43 (a snapshot is one instant): a shard keeps sending between its pin and its release.
    PinWithoutHold,
    /// Violates I43 (a snapshot is one instant): the coordinator releases a shard before the others have pinned.
    ReleaseEachHoldAtOnce,
    /// Violates I43 (a snapshot is one instant): a shard that has given up its hold still becomes a holder.
    ExpiredHoldCounts,
    /// Violates I43 (a snapshot is one instant): a copy that may lack acknowledged writes counts toward its quorums.
    PinUnverifiedCopy,
    /// Violates I44 (pins keep their data): a shard unlinks a chunk file that only a pin names.
    UnlinkPinnedFile,
    /// Violates I44 (pins keep their data): a shard drops a pinned partition as soon as it has moved.
    DropPinnedPartition,
    /// Violates H14 (quorums fit the replica set): a request needs a majority of its coordinator's N in every set.
    MajorityOfReplicationFactor,
    /// Violates H6 (promotion needs ready owners): a smaller set is promoted before its owners have caught up.
    ShrinkWithoutCatchUp,
    /// Violates I10 (failures never weaken quorums): a move counts an out node as compared, as if it had no data.
    OutMeansDead,
}
