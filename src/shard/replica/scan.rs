//! Scans: the item keys of a partition, page by page, as a quorum of its owners has them.
//!
//! An acknowledged write is on W of N owners, so any N - W + 1 of them have one that holds it. An owner asks all
//! others, under the name of its holding (H1), and answers when so many of each live crew have told (H2). The page ends
//! where the first of their lists does that goes on:
//!
//! ```text
//!   owner 0:  a   c   | more        the page:  a b c | more
//!   owner 1:  a b   e | end
//! ```
//!
//! Clients of version 0.1 ask the owners of the layout one by one and merge the lists themselves. That is still
//! answered, but a layout says who is *to* own a partition: while it moves those may be the wrong ones.
//!
//! *Caveat.* What only stand-ins hold is listed once it has come home.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::coordinator::{Enough, Quorums, Slots};
use quorate_protocol::replica::{ItemKey, ReadError, ReadId, ScanPage, ScanRange};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, ScanReply, ScanRequest};

use crate::env::{
    Broken, Correlation, Ground, Output, Owners, RETRY_AFTER, Source, deadline_of, refusal, remaining_ms,
};
use crate::local::{Copies, Note};

/// Keys of one page at most: about 64 KiB of ordinary keys, and a bounded piece of work for the read pool.
const SCAN_KEYS_MAX: usize = 1_024;
/// Scans of one shard at once, its own and those that it reads for others.
const SCANS_MAX: usize = 256;

/// Scans under way.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    coordinated: BTreeMap<u64, Scanned>,
    reads: BTreeMap<ReadId, Reader>,
    last: u64,
}

/// Who waits for what this node has.
#[derive(Debug)]
enum Reader {
    Own(u64),
    Other { partition: PartitionId, source: Source, correlation: u64 },
}

/// A scan that this shard coordinates.
#[derive(Debug)]
struct Scanned {
    source: Source,
    /// The request, to be begun again when the owners change.
    frame: Frame,
    request: ScanRequest,
    owners: Owners,
    quorums: Quorums,
    counted: Slots,
    hopeless: Slots,
    lists: Vec<ScanReply>,
}

impl Scans {
    /// How many somebody waits for.
    pub(crate) fn len(&self) -> usize {
        self.coordinated.len() + self.reads.len()
    }

    pub(crate) fn accept(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ScanRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        let (partition, range) = (request.partition, range_of(&request)?);
        let Some(frame) = copies.ground.place_here(source, partition, frame)? else { return Ok(()) };
        if self.len() >= SCANS_MAX {
            let text = format!("{SCANS_MAX} scans are under way in this shard; ask again, slower");
            return Err(Failure::overloaded(text, RETRY_AFTER));
        }
        if !request.of_quorum {
            return self.serve(copies, source, frame, partition, range);
        }
        if !copies.ground.owns(partition) {
            copies.held.notes.push(Note::Elsewhere { source, frame, partition });
            return Ok(());
        }
        copies.ground.refuse_crowd(partition)?;
        self.coordinate(copies, source, frame, request, &range);
        Ok(())
    }

    /// Lists what this node alone has.
    fn serve(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        partition: PartitionId,
        range: ScanRange,
    ) -> Result<(), Failure> {
        let of_peer = frame.header.forwarded();
        if of_peer && copies.ground.refuse_stale(source, &frame.header, partition) {
            return Ok(());
        }
        let Some(header) = copies.ground.place_partition(source, partition, frame)? else { return Ok(()) };
        // Who asks counts this list (rule 4). A peer counts a joining owner in its own crew only; a client knows none.
        if copies.doubts(partition) || !of_peer && copies.ground.has_to_catch_up(partition) {
            return Err(may_lack(partition));
        }
        self.read(copies, partition, range, Reader::Other { partition, source, correlation: header.correlation });
        Ok(())
    }

    fn read(&mut self, copies: &mut Copies<'_>, partition: PartitionId, range: ScanRange, reader: Reader) {
        let id = copies.held.items.next_read();
        self.reads.insert(id, reader);
        copies.storage.scan(id, partition, range);
    }

    /// Asks all owners at once: a list is little beside reading its items, and a silent owner then costs no time.
    fn coordinate(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        request: ScanRequest,
        range: &ScanRange,
    ) {
        self.last += 1;
        let (number, partition) = (self.last, request.partition);
        let (owners, correlation) = (*copies.ground.owners(partition), Correlation::scan(number));
        let budget = remaining_ms(copies.now, deadline_of(source, &frame.header));
        let request = ScanRequest { of_quorum: false, ..request };
        let header = copies.ground.question(Kind::Scan, correlation, budget, partition).as_forwarded();
        let question = Frame::of(header, &request);
        let mut hopeless = Slots::default();
        for (slot, peer) in owners.slots().zip(owners.peers()) {
            match peer == copies.ground.view.my_number() {
                true if !copies.doubts(partition) => self.read(copies, partition, range.clone(), Reader::Own(number)),
                false if copies.ground.peers.is_up(peer) => {
                    copies.ground.said.push(Output::Send { peer, partition, correlation, bytes: question.clone() });
                }
                _ => hopeless.add(slot),
            }
        }
        let (quorums, counted) = (owners.quorums(needed(copies.ground)), Slots::default());
        let scanned = Scanned { source, frame, request, owners, quorums, counted, hopeless, lists: Vec::new() };
        self.go_on(copies.ground, number, scanned);
    }

    /// Takes a page that the storage was asked for.
    pub(crate) fn handle_page(&mut self, ground: &mut Ground, id: ReadId, page: Result<ScanPage, ReadError>) {
        let list = page.map(|page| ScanReply { more: page.more, keys: page.keys });
        match self.reads.remove(&id) {
            None => {}
            Some(Reader::Own(number)) => self.count(ground, ground.view.my_number(), number, list.ok()),
            Some(Reader::Other { partition, source, correlation }) => match list {
                // The partition may have been dropped before it was read.
                Ok(_) if !ground.owns(partition) => ground.reply_failure(source, correlation, &may_lack(partition)),
                Ok(list) => ground.reply(source, Frame::of(ground.answer(Kind::ScanReply, correlation), &list)),
                Err(error) => {
                    let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                    ground.reply_failure(source, correlation, &failure);
                }
            },
        }
    }

    /// Another owner has told what it has, or could not.
    pub(crate) fn handle_answer(&mut self, ground: &mut Ground, peer: PeerIndex, number: u64, frame: Option<&Frame>) {
        let Some(scanned) = self.coordinated.get(&number) else { return };
        // It knows other owners. When both know the same the scan begins again.
        if frame.and_then(Frame::kind) != Some(Kind::Held) {
            let told = frame.filter(|frame| frame.kind() == Some(Kind::ScanReply));
            let list = told.and_then(|frame| ScanReply::answering(&scanned.request, frame.body.clone()).ok());
            self.count(ground, peer, number, list);
        }
    }

    fn count(&mut self, ground: &mut Ground, peer: PeerIndex, number: u64, list: Option<ScanReply>) {
        let Some(mut scanned) = self.coordinated.remove(&number) else { return };
        let slot = scanned.owners.slot_of(peer).filter(|slot| !scanned.counted.or(scanned.hopeless).has(*slot));
        match (slot, list) {
            (None, _) => {}
            (Some(slot), None) => scanned.hopeless.add(slot),
            (Some(slot), Some(list)) => {
                scanned.counted.add(slot);
                scanned.lists.push(list);
            }
        }
        self.go_on(ground, number, scanned);
    }

    fn go_on(&mut self, ground: &mut Ground, number: u64, scanned: Scanned) {
        match scanned.quorums.enough(scanned.counted, scanned.hopeless) {
            Enough::Wait => drop(self.coordinated.insert(number, scanned)),
            Enough::Failed => scanned.fail(ground),
            Enough::Met => {
                let header = ground.answer(Kind::ScanReply, scanned.frame.header.correlation);
                ground.reply(scanned.source, Frame::of(header, &merge(&scanned.lists, limit_of(&scanned.request))));
            }
        }
    }

    /// The owners of a partition are others, or one of them knows only now that they are.
    pub(crate) fn begin_again(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let here: Vec<_> = self.coordinated.extract_if(.., |_, scan| scan.request.partition == partition).collect();
        for (_, Scanned { source, frame, .. }) in here {
            let correlation = frame.header.correlation;
            if let Err(failure) = self.accept(copies, source, frame) {
                copies.ground.reply_failure(source, correlation, &failure);
            }
        }
    }

    /// When the time of a scan is over next.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.coordinated.values().map(Scanned::deadline).min()
    }

    /// Ends what is over.
    pub(crate) fn handle_tick(&mut self, ground: &mut Ground, now: Instant) {
        self.coordinated.extract_if(.., |_, scan| scan.deadline() <= now).for_each(|(_, scan)| scan.fail(ground));
    }
}

impl Scanned {
    fn deadline(&self) -> Instant {
        deadline_of(self.source, &self.frame.header)
    }

    fn fail(&self, ground: &mut Ground) {
        let is_hopeless = self.quorums.enough(self.counted, self.hopeless) == Enough::Failed;
        let useless = if is_hopeless { self.hopeless } else { self.quorums.slots().without(self.counted) };
        let names: Vec<String> = useless.iter().map(|slot| ground.view.name_of(self.owners.peer(slot))).collect();
        let text = format!(
            "read quorum not met: {} owners of partition {} have to list it so that no item is missed ({} did not, or \
             may lack acknowledged writes); ask again when more nodes run",
            usize::from(needed(ground)).min(self.owners.count()),
            self.request.partition,
            names.join(", ")
        );
        let failure = Failure::new(FailureCode::QuorumNotMet, text);
        ground.reply_failure(self.source, self.frame.header.correlation, &failure);
    }
}

/// N - W + 1 by the W of the cluster: what a client wants for its own writes says nothing of those of others. And no
/// fewer than a get asks.
fn needed(ground: &Ground) -> u8 {
    if ground.breaks(Broken::ListByOneOwner) {
        return 1;
    }
    let view = &ground.view;
    view.read_quorum.max(view.layout.parameters().replicas.saturating_sub(view.write_quorum) + 1)
}

/// One page of several lists.
fn merge(lists: &[ScanReply], limit: usize) -> ScanReply {
    let spoken_to = lists.iter().filter(|list| list.more).filter_map(|list| list.keys.last()).min();
    let all = lists.iter().flat_map(|list| &list.keys);
    let keys: BTreeSet<&Bytes> = all.filter(|key| spoken_to.is_none_or(|last| *key <= last)).collect();
    ScanReply { more: spoken_to.is_some() || keys.len() > limit, keys: keys.into_iter().take(limit).cloned().collect() }
}

fn limit_of(request: &ScanRequest) -> usize {
    usize::from(request.limit).clamp(1, SCAN_KEYS_MAX)
}

fn range_of(request: &ScanRequest) -> Result<ScanRange, Failure> {
    let after = match request.after.is_empty() {
        true => None,
        false => Some(ItemKey::from_bytes(request.after.clone()).ok_or_else(|| {
            Failure::new(FailureCode::BadInput, "the cursor is no item key; use the last key of the page before")
        })?),
    };
    Ok(ScanRange { table: request.table.clone(), after, limit: limit_of(request) })
}

fn may_lack(partition: PartitionId) -> Failure {
    let text = format!("this node may lack acknowledged writes of partition {partition}; ask another owner");
    Failure::new(FailureCode::Unreadable, text)
}
