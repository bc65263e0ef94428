//! Writes from peers: each item is verified and then merged into the local copy or into a hint.
//!
//! An offer is a merge with a condition, which is rule P2 of `requests::offer`.

use quorate_protocol::replica::{HintId, ItemKey, decode_verified};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::limits::{MERGED_RECORD_BYTES_MAX, MERGED_VERSIONS_MAX, VECTOR_ENTRIES_MAX};
use quorate_protocol::types::{Address, PartitionId, TableClass};
use quorate_protocol::version::{ItemHeader, Siblings};
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Header, HintRequest, Kind, MergeReply, MergeRequest, OfferBasis, OfferRequest,
};

use super::ReplicaReader;
use crate::env::{Destination, InjectedBug, Source, Ticket, TicketTable, deadline_of, decode_failure};
use crate::local::{
    IncomingValues, ItemRef, LocalCopy, LocalRead, ReadDetail, ReadNeed, ShardContext, StoreCause, StoredItem,
    latch_full_failure, replaces_values,
};

/// A peer's merge, offer or hint, which needs the local copy.
#[derive(Debug)]
struct IncomingMerge {
    source: Source,
    header: Header,
    address: Address,
    incoming: StoredItem,
    /// The basis of `incoming`, if that is offered.
    basis: Option<OfferBasis>,
}

/// The state machine that merges items from peers into local copies and hints.
#[derive(Debug, Default)]
pub(crate) struct ReplicaWriter {
    pending: TicketTable<IncomingMerge>,
}

impl ReplicaWriter {
    pub(crate) fn accept_merge(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let request = MergeRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        self.accept_copy(cx, source, frame, request, None)
    }

    pub(crate) fn accept_offer(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let OfferRequest { address, basis, record } =
            OfferRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        address.table().require_ordinary("offers")?;
        self.accept_copy(cx, source, frame, MergeRequest { address, record }, Some(basis))
    }

    /// Merges an item into this owner's copy, or offers it if it has a `basis`.
    fn accept_copy(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
        MergeRequest { address, record }: MergeRequest,
        basis: Option<OfferBasis>,
    ) -> Result<(), Failure> {
        let header = frame.header;
        let (partition, hash) = match cx.env_mut().route_peer_request(source, &address, frame)? {
            Destination::Local(partition, hash) => (partition, hash),
            Destination::Remote(partition) => return Err(cx.env().not_an_owner(partition)),
            Destination::Handled => return Ok(()),
        };
        cx.env_mut().counters.replica_merges += 1;
        let key = ItemKey::new(&address, hash);
        let at = ItemRef::new(partition, &key);
        // I5 (checksums are end to end): verify before storing, so that the sender's corruption does not spread.
        // Staging does that on another thread.
        if cx.needs_file(address.table().as_bytes(), record.len())
            && let Some(item) = Siblings::decode(&record).ok().filter(|item| item.register().is_none())
            && let ticket = Ticket::ReplicaWrite(self.pending.next_id())
            && let deadline = Some(deadline_of(source, &header))
            && let Some(read) = cx.stage(at, &address, ticket, IncomingValues::Unverified(&item), deadline)
        {
            let merge = IncomingMerge { source, header, address, incoming: StoredItem::new(item, record), basis };
            return self.continue_merge(cx, at, merge, read);
        }
        let item = decode_verified(&address, &record)
            .map_err(|error| Failure::new(FailureCode::BadInput, format!("cannot merge a corrupt item: {error}")))?;
        self.merge_into(
            cx,
            at,
            IncomingMerge { source, header, address, incoming: StoredItem::new(item, record), basis },
        )
    }

    pub(crate) fn accept_hint(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = HintRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let hash = KeyHash::of(&request.address, cx.env().view.layout.parameters().hash_seed);
        let partition = partition_of(hash, cx.env().view.layout.partition_bits());
        let Some(frame) = cx.env_mut().route_to_shard(source, partition, frame)? else { return Ok(()) };
        if cx.env_mut().reject_if_stale(source, &frame.header, partition) {
            return Ok(());
        }
        if cx.env().owns(partition) {
            let message = format!("cannot store a hint for partition {partition}: this node owns the partition");
            return Err(Failure::new(FailureCode::Stale, message));
        }
        self.serve_hint(cx, (source, frame.header), request, partition, hash)
    }

    /// Stores a peer's write as a hint for an owner that the peer cannot reach.
    fn serve_hint(
        &mut self,
        cx: &mut ShardContext<'_>,
        (source, header): (Source, Header),
        request: HintRequest,
        partition: PartitionId,
        hash: KeyHash,
    ) -> Result<(), Failure> {
        let HintRequest { target, address, record } = request;
        let ordinary = address.table().require_ordinary("hints");
        ordinary.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        if target == cx.env().view.me || !cx.env().owner_nodes(partition).any(|owner| owner == target) {
            let message = format!("invalid hint target: node {target} is not an owner of partition {partition}");
            return Err(Failure::new(FailureCode::Stale, message));
        }
        let item = decode_verified(&address, &record)
            .map_err(|error| Failure::new(FailureCode::BadInput, format!("cannot store a corrupt hint: {error}")))?;
        let epoch = header.purge_epoch.min(cx.env().purge.epoch);
        let key = ItemKey::new(&address, hash).hint_key(HintId { target, partition, epoch });
        let merge = IncomingMerge { source, header, address, incoming: StoredItem::new(item, record), basis: None };
        self.merge_into(cx, ItemRef::new(partition, &key), merge)
    }

    /// Reads the local item or hint at `key` and merges a peer's item into it.
    fn merge_into(&mut self, cx: &mut ShardContext<'_>, at: ItemRef<'_>, merge: IncomingMerge) -> Result<(), Failure> {
        let initial_policy = cx.env().initial_policy(merge.address.table());
        let is_sufficient = |ours: &Siblings| replaces_values(&merge.incoming.item, ours, initial_policy);
        if let Some(item_header) = cx.read_cached_header(at, is_sufficient) {
            Self::merge(cx, at, merge, Ok(Some(item_header)));
            return Ok(());
        }
        let read = cx.read_part(at, &merge.address, Ticket::ReplicaWrite(self.pending.next_id()), ReadNeed::Header);
        self.continue_merge(cx, at, merge, read)
    }

    /// Merges a peer's item if `read` has enough of the local copy, and otherwise waits for it.
    fn continue_merge(
        &mut self,
        cx: &mut ShardContext<'_>,
        at: ItemRef<'_>,
        merge: IncomingMerge,
        read: LocalRead,
    ) -> Result<(), Failure> {
        match read {
            LocalRead::Ready(Ok(Some(ours)))
                if ours.is_header_only()
                    && !replaces_values(
                        &merge.incoming.item,
                        &ours.item,
                        cx.env().initial_policy(merge.address.table()),
                    ) =>
            {
                let read = cx.read_local(at, &merge.address, Ticket::ReplicaWrite(self.pending.next_id()));
                return self.continue_merge(cx, at, merge, read);
            }
            LocalRead::Ready(copy) => Self::merge(cx, at, merge, copy),
            LocalRead::Pending => self.pending.insert(merge),
            LocalRead::QueueFull => return Err(latch_full_failure()),
        }
        Ok(())
    }

    /// Resumes merging a peer's item once it is staged and the local copy has been read, unless the request's deadline
    /// has passed or its purge epoch or replica configuration is outdated.
    pub(crate) fn handle_local_read(&mut self, cx: &mut ShardContext<'_>, at: ItemRef<'_>, id: u64, copy: LocalCopy) {
        let Some(merge) = self.pending.remove(id) else { return };
        let IncomingMerge { source, header, .. } = merge;
        if Self::reject_if_outdated(cx, source, &header, at.partition) {
            return;
        }
        if let Err(failure) = self.continue_merge(cx, at, merge, LocalRead::Ready(copy)) {
            cx.env_mut().reply_failure(source, header.correlation, &failure);
        }
    }

    /// Repeats the checks that a merge passed on arrival. Replies and returns `true` if one of them fails.
    fn reject_if_outdated(cx: &mut ShardContext<'_>, source: Source, header: &Header, partition: PartitionId) -> bool {
        if cx.env().has_bug(InjectedBug::NoChecksAfterStaging) && cx.has_staged_files() {
            return false;
        }
        if let Err(failure) = cx.check_deadline(source, header).and_then(|()| cx.env_mut().check_purge_epoch(header)) {
            cx.env_mut().reply_failure(source, header.correlation, &failure);
            return true;
        }
        // Ownership may have changed during the read, and new owners may already have synced with this copy. The
        // write must then not count toward a quorum under the old configuration.
        cx.env_mut().reject_if_stale(source, header, partition)
    }

    /// Merges a peer's item into the local copy or a hint, and acknowledges it once it is durable.
    ///
    /// The limits of puts never reject or truncate a merge. It fails only if the copy is unreadable, the disk is full,
    /// the hint cannot be accepted or the result does not fit a record.
    fn merge(cx: &mut ShardContext<'_>, at: ItemRef<'_>, merge: IncomingMerge, copy: LocalCopy) {
        let ItemRef { partition, key } = at;
        let IncomingMerge { source, header, ref address, incoming: theirs, basis } = merge;
        let ours = match copy {
            Ok(ours) => ours,
            Err(unreadable) => {
                // Joining into an empty copy would turn "unknown" into "absent" for all other versions.
                let message = format!("cannot merge the item: this node's copy is unreadable: {unreadable}");
                cx.env_mut().reply_failure(source, header.correlation, &Failure::new(FailureCode::Unreadable, message));
                return;
            }
        };
        if let Some(basis) = basis.filter(|basis| !accepts_offer(cx, at, address, basis, ours.as_ref())) {
            let detail = ReadDetail::PreRead { write_id: basis.write_id, allows_header: true };
            return ReplicaReader::send_copy(cx, (source, header.correlation), partition, key, Ok(ours), &detail);
        }
        if let Some(ours) = ours.as_ref().filter(|ours| !key.is_hint() && ours.item.register().is_none()) {
            cx.log_late_writes(ItemRef::new(partition, key), &ours.item, &theirs.item);
        }
        let before = ours.as_ref().map_or(0, StoredItem::stored_bytes);
        // Only an `Accept` counts for a linearizable item. The entry of a failed merge costs watches a read.
        let logged = theirs.item.register().is_none().then(|| cx.log_acknowledged(key, ours.as_ref(), &theirs.item));
        if let Some(joined) = cx.joined(address, ours.as_ref(), theirs) {
            if !joined.item.fits_record() {
                cx.env_mut().oversized_item = Some(address.clone());
                return cx.env_mut().reply_failure(source, header.correlation, &record_limit_failure());
            }
            let after = joined.record.len();
            if let Err(failure) = cx.check_hint_capacity(key, before, after) {
                cx.env_mut().counters.hints_rejected += 1;
                return cx.env_mut().reply_failure(source, header.correlation, &failure);
            }
            if let Err(failure) = cx.check_space_for_item(key, before, after)
                && !TableClass::of(address.table().as_bytes()).is_exempt_from_reserve(after.saturating_sub(before))
            {
                return cx.env_mut().reply_failure(source, header.correlation, &failure);
            }
            cx.store(
                partition,
                key,
                ours.as_ref(),
                joined,
                logged.map_or(StoreCause::Maintenance, StoreCause::Acknowledged),
            );
        }
        let fsynced = cx.local().durability().is_sync() || header.wants_fsync();
        let kind = if key.is_hint() { Kind::HintReply } else { Kind::MergeReply };
        let reply = MergeReply { fsynced };
        let reply_header = cx.env().response_header(kind, header.correlation);
        let bytes = Frame::encode(reply_header, &reply);
        match header.wants_fsync() {
            _ if logged.is_some_and(|logged| logged.needs_fsync(cx)) => cx.reply_after_next_fsync(source, bytes),
            true => cx.reply_when_fsynced(source, key, bytes),
            false => cx.reply_when_durable(source, key, bytes),
        }
    }
}

/// Returns whether this owner's reply to a pre-read would have counted, and would have added nothing to `basis`: I54
/// (offers are checked).
fn accepts_offer(
    cx: &ShardContext<'_>,
    at: ItemRef<'_>,
    address: &Address,
    basis: &OfferBasis,
    ours: Option<&StoredItem>,
) -> bool {
    // The other peer has accepted the offer, and a repair or a later write has overtaken this frame.
    if ours.is_some_and(|ours| ours.item.knows(basis.dot)) {
        return true;
    }
    let counts = !cx.is_key_unverified(at.partition, at.key.as_bytes()) && !cx.is_unchecked(at.partition);
    if !counts || cx.logged_writes(at, basis.write_id).next().is_some() {
        return false;
    }
    if cx.env().has_bug(InjectedBug::NoBasisCheck) {
        return true;
    }
    let Some(ours) = ours else { return true };
    if ItemHeader::extract(&ours.record).is_ok_and(|header| header == basis.header) {
        return true;
    }
    let Ok(basis) = ItemHeader::decode(&basis.header) else { return false };
    let mut joined = basis.item().clone();
    joined.join(&ours.item, cx.env().initial_policy(address.table()));
    joined.same_metadata(basis.item())
}

fn record_limit_failure() -> Failure {
    let message = format!(
        "cannot merge the item: it would exceed {MERGED_VERSIONS_MAX} siblings, {VECTOR_ENTRIES_MAX} vector entries or \
         {MERGED_RECORD_BYTES_MAX} bytes; replace or delete it"
    );
    Failure::new(FailureCode::TooLarge, message)
}
