//! Bugs that the simulator can inject into the object store. Most violate I46 (versions are kept).

#[cfg(feature = "fault-injection")]
thread_local! {
    /// A head has no context that could carry the bug, and a simulation runs on one thread.
    static INJECTED: std::cell::Cell<Option<VersionBug>> = const { std::cell::Cell::new(None) };
}

/// A bug that `VersionBug::inject` switches on. That function exists only with the feature `fault-injection`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionBug {
    /// V1: a delete of a noncurrent version removes its row, and does not write the head.
    DeleteBypassesHead,
    /// V2: a writer replaces the pending change without settling it.
    NoSettle,
    /// V2: a writer settles a change although the head may no longer have it.
    NoSecondHeadRead,
    /// V2: a writer settles a change even if the row has been written since it was read.
    SettleAnyRevision,
    /// V2: a writer settles only one row of a pending removal of many.
    SettleOneRemoval,
    /// V3: a marker does not make the former current version the pending write.
    MarkerDropsVersion,
    /// V3: a put that loses a race is acknowledged without being stored.
    SupersedeVersionedPut,
    /// V4: the version that becomes current loses its row.
    PromotionRemovesRow,
    /// V4: a delete of many versions makes one of them the current version.
    PromoteRemovedVersion,
    /// V5: a read by ID looks for the row first, and at the head afterward.
    RowBeforeHead,
    /// V5: a reader of all versions ignores the pending change.
    IgnorePendingChange,
    /// V6: object GC looks for references only in the head.
    CollectByHeadOnly,
    /// V6: object GC collects a completed multipart upload unless it is the current version.
    CollectCompletedUpload,
    /// V6: object GC drops the record of a version that still exists without bumping the head.
    CollectWithoutFence,
    /// V6: a delete of many versions releases the chunks of only one.
    ReleaseOneRemoval,
    /// Violates I53 (shared uploads lose nothing): a put reads the head while its first chunk is in flight.
    HeadReadOverlapsChunk,
    /// Violates I53 (shared uploads lose nothing): a put commits on a later revision without checking its record.
    RetryWithoutSharedUpload,
    /// Violates I53 (shared uploads lose nothing): object GC deletes an extent without a fence of the head.
    SharedExtentWithoutFence,
    /// Violates I53 (shared uploads lose nothing): object GC deletes a shared upload after its extents.
    SharedUploadDeletedLast,
    /// Violates I53 (shared uploads lose nothing): a node releases a shared upload that has an unfinished put.
    ReleaseUnfinishedPuts,
    /// Violates I53 (shared uploads lose nothing): object GC abandons a shared upload without a GC record.
    SharedUploadWithoutGcRecord,
    /// The bump of a head gives its current version a new ID.
    BumpChangesId,
    /// A slow put succeeds although another attempt has stored the version under another ID than the announced one.
    AcceptOtherVersionId,
    /// A slow put stores its version below a newer one, although one of the two writes has a condition.
    ReservedIdIgnoresConditions,
    /// The upload record of a deleted multipart version stays, so the completion can be repeated.
    KeepUploadOfDeleted,
    /// The upload record of a multipart version stays when that version moves to a row.
    KeepUploadOfRow,
    /// A commit ignores the flag in the bucket's record, unless it has read the record before the body.
    IgnoreBucketFlag,
    /// A writer that has read the bucket's record before versioning was enabled replaces a versioned head.
    IgnoreVersionedHead,
    /// Violates I51 (late writes are not proposed): enabling versioning does not wait for the unversioned writes.
    EnableWithoutWait,
    /// Violates I51 (late writes are not proposed): an unversioned write may replace its object at any later time.
    ReplaceWithoutDeadline,
    /// Enabling versioning changes the bucket's generation, so the bucket loses its configuration.
    EnableChangesGeneration,
    /// A head has the size limit of one manifest.
    SmallHeadLimit,
    /// A change of the current version's tags drops the pending change.
    TagsDropPending,
    /// A lifecycle rule adds its marker without settling the head.
    ExpireWithoutSettling,
    /// A lifecycle rule deletes a version that it selected before other versions or its tags changed.
    ExpireAfterEdit,
    /// A listing shows a common prefix that has only markers.
    ListPrefixOfMarkers,
    /// A delete by ID needs free disk space.
    DeleteNeedsSpace,
}

impl VersionBug {
    /// Sets the bug of all object stores on this thread.
    #[cfg(feature = "fault-injection")]
    pub fn inject(bug: Option<Self>) {
        INJECTED.set(bug);
    }
}

/// Returns whether `bug` is the injected bug of this thread.
#[cfg(feature = "fault-injection")]
pub(in crate::objects) fn has_bug(bug: VersionBug) -> bool {
    INJECTED.get() == Some(bug)
}

#[cfg(not(feature = "fault-injection"))]
pub(in crate::objects) const fn has_bug(_: VersionBug) -> bool {
    false
}
