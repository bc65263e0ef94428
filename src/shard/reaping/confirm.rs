//! The other side of reaping: telling an owner what this node has, and ending what all owners confirmed.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::ring::ReplicaRole;
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::wire::{
    ConfirmReply, ConfirmRequest, Confirmed, Failure, FailureCode, Frame, Header, Kind, ReapRequest, Reapable,
};

use super::remove::{End, is_stamp_near};
use crate::env::{InjectedBug, RETRY_AFTER, Source, Ticket, TicketTable, decode_failure};
use crate::local::{LocalCopy, LocalRead, ShardContext, StoredItem, latch_full_error, latch_full_failure};

/// Questions that are being answered at once.
const CONFIRMS_MAX: usize = 64;

/// A question that is being answered.
#[derive(Debug)]
struct Confirming {
    source: Source,
    correlation: u64,
    items: Vec<Reapable>,
    keys: Vec<ItemKey>,
    answers: Vec<Confirmed>,
    /// Hints for one of the items, or for nobody knows what.
    hints: u64,
    waiting: usize,
}

/// What this node's copy of an item is looked at for.
#[derive(Debug)]
enum Glance {
    /// To tell whether it is what the peer would like to reap.
    Confirm { confirm: u64, at: usize },
    /// To tell whether there is such a hint.
    Seek { confirm: u64 },
    /// To end it, if it is still what was confirmed.
    End { hash: u64, end: End },
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct Confirms {
    looks: TicketTable<Glance>,
    open: BTreeMap<u64, Confirming>,
    next: u64,
}

impl Confirms {
    pub(crate) fn accept_confirm(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = ConfirmRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let partition = request.partition;
        let Some(frame) = cx.env.route_to_shard(source, partition, frame)? else { return Ok(()) };
        if cx.env.reject_if_stale(source, &frame.header, partition) {
            return Ok(());
        }
        self.serve_confirm(cx, source, &frame.header, request)
    }

    fn serve_confirm(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: &Header,
        request: ConfirmRequest,
    ) -> Result<(), Failure> {
        if self.open.len() >= CONFIRMS_MAX {
            let text = format!("{CONFIRMS_MAX} questions about items to be reaped are open here; ask again, slower");
            return Err(Failure::overloaded(text, RETRY_AFTER));
        }
        let partition = request.partition;
        let parts = |item: &Reapable| {
            let key = ItemKey::from_bytes(item.key.clone())?;
            let (_, address) = key.parts()?;
            Some((key, address))
        };
        let places: Option<Vec<_>> = request.items.iter().map(parts).collect();
        let Some(places) = places else {
            return Err(Failure::new(FailureCode::BadInput, "what is to be confirmed is no item key"));
        };
        if !cx.env.owns(partition) {
            self.seek_hints(cx, (source, header), partition, &places);
            return Ok(());
        }
        self.next += 1;
        let id = self.next;
        let confirming = Confirming {
            hints: cx.local.hints.count_of(partition),
            source,
            correlation: header.correlation,
            keys: places.iter().map(|(key, _)| key.clone()).collect(),
            answers: vec![Confirmed::Unsure; request.items.len()],
            // One more, so that the answer does not leave before all are asked.
            waiting: request.items.len() + 1,
            items: request.items,
        };
        self.open.insert(id, confirming);
        for (at, (key, address)) in places.iter().enumerate() {
            let ticket = Ticket::Confirming(self.looks.next_id());
            match cx.read_local((partition, key, address), ticket) {
                LocalRead::Ready(copy) => self.confirm_item(cx, (id, at), partition, key, copy),
                LocalRead::Pending => self.looks.insert(Glance::Confirm { confirm: id, at }),
                LocalRead::QueueFull => self.answer_confirm(cx, id, partition),
            }
        }
        self.answer_confirm(cx, id, partition);
        Ok(())
    }

    /// A node that owns none of the items is asked whether it keeps a hint for one. One that is for another item of
    /// their partition is in nobody's way: its home may have a damaged copy, and not take it for a long time. But for
    /// objects: that the record of an upload is reaped tells their collector that no manifest beside it is on its way.
    fn seek_hints(
        &mut self,
        cx: &mut ShardContext<'_>,
        (source, header): (Source, &Header),
        partition: PartitionId,
        places: &[(ItemKey, Address)],
    ) {
        let targets: Vec<NodeId> = cx.env.owner_nodes(partition).collect();
        let hinted = |(key, address): &(ItemKey, Address)| {
            targets.iter().map(|target| (key.hint_key(*target, partition), address.clone())).collect::<Vec<_>>()
        };
        let sought: Vec<(ItemKey, Address)> = match cx.local.hints.count_of(partition) {
            0 => Vec::new(),
            _ => places.iter().flat_map(hinted).collect(),
        };
        self.next += 1;
        let id = self.next;
        let of_others = match places.iter().any(|(_, address)| address.table().is_model_table()) {
            true => cx.local.hints.count_of(partition),
            false => cx.local.hints.orphans.count_of(partition),
        };
        let confirming = Confirming {
            source,
            correlation: header.correlation,
            items: Vec::new(),
            keys: Vec::new(),
            answers: Vec::new(),
            // What it has of a partition that it does not own any more has yet to be given to those who do.
            hints: of_others + u64::from(cx.env.role(partition) == ReplicaRole::Leaving),
            waiting: sought.len() + 1,
        };
        self.open.insert(id, confirming);
        for (key, address) in &sought {
            let ticket = Ticket::Confirming(self.looks.next_id());
            match cx.read_local((partition, key, address), ticket) {
                LocalRead::Ready(copy) => self.hint_sought(cx, id, partition, &copy),
                LocalRead::Pending => self.looks.insert(Glance::Seek { confirm: id }),
                LocalRead::QueueFull => self.hint_sought(cx, id, partition, &Err(latch_full_error())),
            }
        }
        self.answer_confirm(cx, id, partition);
    }

    /// This node's copy was read later than somebody asked about it.
    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        match self.looks.remove(number) {
            Some(Glance::Confirm { confirm, at }) => self.confirm_item(cx, (confirm, at), partition, key, copy),
            Some(Glance::Seek { confirm }) => self.hint_sought(cx, confirm, partition, &copy),
            Some(Glance::End { hash, end }) => end.carry_out(cx, (partition, key), hash, copy),
            None => {}
        }
    }

    /// Whether there is one of the hints is known; one that cannot be read may be there.
    fn hint_sought(&mut self, cx: &mut ShardContext<'_>, id: u64, partition: PartitionId, copy: &LocalCopy) {
        if let Some(confirming) = self.open.get_mut(&id) {
            confirming.hints += u64::from(!matches!(copy, Ok(None)));
        }
        self.answer_confirm(cx, id, partition);
    }

    /// This node's copy of one of the items is at hand.
    fn confirm_item(
        &mut self,
        cx: &mut ShardContext<'_>,
        (id, at): (u64, usize),
        partition: PartitionId,
        key: &ItemKey,
        copy: LocalCopy,
    ) {
        let near = copy.as_ref().is_ok_and(|copy| is_stamp_near(cx, key, copy.as_ref()));
        let joins = cx.env.is_catching_up(partition);
        let is_unverified = cx.is_unverified(partition) && !cx.env.has_bug(InjectedBug::ConfirmUnverified);
        let clock = cx.local.partitions.get(&partition).map(Partition::clock);
        if let (Some(confirming), Some(clock)) = (self.open.get_mut(&id), clock)
            && let (Some(item), Some(answer)) = (confirming.items.get(at), confirming.answers.get_mut(at))
        {
            let covered = clock.covers_past(&item.past);
            let same = |stored: &StoredItem| item_hash(key.as_bytes(), &stored.record) == item.hash;
            *answer = match copy {
                _ if is_unverified || near || joins => Confirmed::Unsure,
                Err(_) => Confirmed::Unsure,
                Ok(None) if covered => Confirmed::Obsolete,
                Ok(None) => Confirmed::AbsentUncovered,
                Ok(Some(stored)) if same(&stored) && covered => Confirmed::Same,
                Ok(Some(stored)) if same(&stored) => Confirmed::SameUncovered,
                Ok(Some(_)) => Confirmed::Different,
            };
        }
        self.answer_confirm(cx, id, partition);
    }

    fn answer_confirm(&mut self, cx: &mut ShardContext<'_>, id: u64, partition: PartitionId) {
        let Some(confirming) = self.open.get_mut(&id) else { return };
        confirming.waiting -= 1;
        if confirming.waiting > 0 {
            return;
        }
        let Some(Confirming { source, correlation, keys, answers, hints, .. }) = self.open.remove(&id) else {
            return;
        };
        let state = cx.local.partitions.get(&partition).or_else(|| cx.local.fallback_partitions.get(&partition));
        let reply = ConfirmReply { hints, actor: state.and_then(Partition::actor), answers };
        let header = cx.env.response_header(Kind::ConfirmReply, correlation);
        let bytes = Frame::encode(header, &reply);
        // What is said of the items must survive a power loss here before anybody acts on it.
        match (keys.first(), cx.newest_unsynced(&keys)) {
            (None, _) => cx.env.reply(source, bytes),
            (Some(key), None) => cx.reply_when_fsynced(source, key, bytes),
            (_, Some(key)) => cx.reply_when_fsynced(source, &key, bytes),
        }
    }

    pub(crate) fn accept_reap(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let request = ReapRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = cx.env.route_peer_partition(source, request.partition, frame)?;
        let Some(header) = header else { return Ok(()) };
        for item in request.items {
            let Some(key) = ItemKey::from_bytes(item.key) else { continue };
            let Some((_, address)) = key.parts() else { continue };
            let end = if item.stripped.is_empty() { End::Reap } else { End::Strip(item.stripped) };
            let ticket = Ticket::Confirming(self.looks.next_id());
            match cx.read_local((request.partition, &key, &address), ticket) {
                LocalRead::Ready(copy) => end.carry_out(cx, (request.partition, &key), item.hash, copy),
                LocalRead::Pending => self.looks.insert(Glance::End { hash: item.hash, end }),
                LocalRead::QueueFull => return Err(latch_full_failure()),
            }
        }
        let header = cx.env.response_header(Kind::Reaped, header.correlation);
        cx.env.reply(source, Frame::new(header, Bytes::new()).to_bytes());
        Ok(())
    }
}
