//! What peers give: an item is verified, and joined into this node's copy or into a hint for an owner.

use quorate_protocol::replica::{ItemKey, Partition, open_copy};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::{Retired, Siblings};
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, Header, HintRequest, Kind, MergeReply, MergeRequest, Refused, Repeated,
};

use crate::env::{Destination, Questions, Source, Ticket, refusal};
use crate::local::{Copies, Held, LocalCopy, Looked, overloaded, replaces_values};

/// A peer's item.
#[derive(Debug)]
struct Offer {
    source: Source,
    header: Header,
    address: Address,
    held: Held,
}

/// Items of peers that wait until this node's copy is read.
#[derive(Debug, Default)]
pub(crate) struct Merging {
    waiting: Questions<Offer>,
}

impl Merging {
    pub(crate) fn accept_merge(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let decoded = match frame.kind() {
            Some(Kind::Repeat) => Repeated::decode(frame.body.clone()).map(|(write, merge)| (Some(write), merge)),
            _ => MergeRequest::decode(frame.body.clone()).map(|merge| (None, merge)),
        };
        let (repeated, MergeRequest { address, record }) = decoded.map_err(|error| refusal(&error))?;
        let (partition, hash, header) = match copies.ground.place_question(source, &address, frame)? {
            Destination::Here(partition, hash, header) => (partition, hash, header),
            Destination::OtherNode(partition, _) => return Err(copies.ground.not_an_owner(partition)),
            Destination::Done => return Ok(()),
        };
        copies.ground.counters.replica_merges += 1;
        // Verified before it is stored (rule 5): a copy that is damaged where it comes from goes no further.
        let item = open_copy(&address, &record)
            .map_err(|error| Failure::new(FailureCode::BadInput, format!("the item to join is damaged: {error}")))?;
        let key = ItemKey::new(&address, hash);
        if let Some(repeated) = repeated {
            copies.note_confirmed((partition, &key), repeated);
        }
        self.merge_into(copies, (source, header), (partition, &key, &address), Held::new(item, record))
    }

    pub(crate) fn accept_hint(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = HintRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        let hash = KeyHash::of(&request.address, copies.ground.view.layout.parameters().hash_seed);
        let partition = partition_of(hash, copies.ground.view.layout.partition_bits());
        let Some(frame) = copies.ground.place_here(source, partition, frame)? else { return Ok(()) };
        if copies.ground.refuse_stale(source, &frame.header, partition) {
            return Ok(());
        }
        if copies.ground.owns(partition) {
            let text = format!("this node owns partition {partition} itself: it keeps copies of it, not hints");
            return Err(Failure::new(FailureCode::Stale, text));
        }
        self.serve_hint(copies, (source, frame.header), request, partition, hash)
    }

    /// Keeps a peer's write for an owner that the peer cannot reach.
    fn serve_hint(
        &mut self,
        copies: &mut Copies<'_>,
        (source, header): (Source, Header),
        request: HintRequest,
        partition: PartitionId,
        hash: KeyHash,
    ) -> Result<(), Failure> {
        copies.ground.counters.hints_asked += 1;
        let HintRequest { home, address, record } = request;
        if home == copies.ground.view.me || !copies.ground.owning_nodes(partition).any(|owner| owner == home) {
            let text =
                format!("node {home} is not an owner of partition {partition} that this node could stand in for");
            return Err(Failure::new(FailureCode::Stale, text));
        }
        let item = open_copy(&address, &record)
            .map_err(|error| Failure::new(FailureCode::BadInput, format!("the item to keep is damaged: {error}")))?;
        let key = ItemKey::new(&address, hash).hinted(home, partition);
        self.merge_into(copies, (source, header), (partition, &key, &address), Held::new(item, record))
    }

    /// Looks at this node's copy, or at a hint, and joins a peer's item into it.
    fn merge_into(
        &mut self,
        copies: &mut Copies<'_>,
        (source, header): (Source, Header),
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        held: Held,
    ) -> Result<(), Failure> {
        let first = copies.ground.first_policy(address.table());
        let is_enough =
            |state: &Partition, ours: &Siblings| replaces_values(&held.item, ours, state.clock_of(key), first);
        if let Some(head) = copies.look_at_head((partition, key), is_enough) {
            Self::merge(copies, (source, header), address, partition, key, held, Ok(Some(head)));
            return Ok(());
        }
        let ticket = Ticket::Merging(self.waiting.next());
        match copies.look((partition, key, address), ticket) {
            Looked::Now(copy) => Self::merge(copies, (source, header), address, partition, key, held, copy),
            Looked::Later => self.waiting.keep(Offer { source, header, address: address.clone(), held }),
            Looked::Full => return Err(overloaded()),
        }
        Ok(())
    }

    /// The copy that an item waited for was read. That may have taken longer than its sender waits.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        let Some(Offer { source, header, address, held }) = self.waiting.take(number) else { return };
        if let Err(failure) = copies.ground.refuse_expired(copies.now, source, &header) {
            return copies.ground.reply_failure(source, header.correlation, &failure);
        }
        // Others may own the partition by now, and may have been compared with this copy already: what is joined to it
        // now must not count among those of before.
        if !copies.ground.refuse_stale(source, &header, partition) {
            Self::merge(copies, (source, header), &address, partition, key, held, copy);
        }
    }

    /// Joins a peer's item into this node's copy, or into a hint. A copy never refuses or truncates; hints have a
    /// bound.
    fn merge(
        copies: &mut Copies<'_>,
        (source, header): (Source, Header),
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Held,
        copy: LocalCopy,
    ) {
        let ours = match copy {
            Ok(ours) => ours,
            Err(unreadable) => {
                // Joining into an empty copy would turn "unknown" into "absent" for all other versions.
                let text = format!("this node's copy is unreadable, so nothing is joined to it: {unreadable}");
                copies.ground.reply_failure(source, header.correlation, &Failure::new(FailureCode::Unreadable, text));
                return;
            }
        };
        let before = ours.as_ref().map_or(0, Held::stored_bytes);
        copies.note_overtaken(partition, key, ours.as_ref(), &theirs.item);
        // A last write may lose in the join, and then no record here ever has it.
        let may_lose = ours.is_some() && copies.ground.view.may_have_last_writes(address.table());
        let offered: Vec<Repeated> = theirs.item.versions().iter().filter(|_| may_lose).map(Repeated::of).collect();
        let contested = header.is_contested();
        let (theirs, retired) = match contested {
            true => (theirs, Retired::default()),
            false => copies.without_obsolete((partition, key), ours.as_ref(), theirs),
        };
        copies.ground.counters.taken_back += u64::from(contested);
        if let Some(joined) = copies.joined((partition, key, address), ours.as_ref(), theirs) {
            let after = joined.record.len();
            if let Err(failure) = copies.check_hint_room(key, before, after) {
                copies.ground.counters.hints_refused += 1;
                return copies.ground.reply_failure(source, header.correlation, &failure);
            }
            if let Err(failure) = copies.check_room_for_merge(before, after) {
                return copies.ground.reply_failure(source, header.correlation, &failure);
            }
            copies.store(partition, key, ours.as_ref(), joined);
        }
        for write in offered {
            copies.note_confirmed((partition, key), write);
        }
        let fsynced = copies.held.release.fsyncs() || header.wants_fsync();
        let (kind, refused) = match key.is_hint() {
            true => (Kind::HintReply, Refused::default()),
            false => (Kind::MergeReply, retired.into()),
        };
        let reply = MergeReply { fsynced, refused };
        let answer = copies.ground.answer(kind, header.correlation);
        let bytes = Frame::of(answer, &reply);
        match header.wants_fsync() {
            true => copies.reply_when_fsynced(source, key, bytes),
            false => copies.reply_when_durable(source, key, bytes),
        }
    }
}
