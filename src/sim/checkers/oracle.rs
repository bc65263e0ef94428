//! The oracle: who wrote what knowing what, and whether a state or an answer can follow from it.
//!
//! It watches from outside. Clients tell it what they send and what they are told; every committed record is shown to
//! it, which is how it learns the dot of a write that nobody was told about. Per item it keeps the graph of writes:
//!
//! ```text
//!   w1 {}        -> dot a:1
//!   w2 {a:1}     -> dot b:1     b:1 replaces a:1
//!   w3 {a:1}     -> dot a:2     a:2 replaces a:1, beside b:1
//! ```
//!
//! A state, or the context of an answer, names a past. Every dot in that past is either held, or replaced by a dot in
//! that past (no false dominance); of two held dots neither replaced the other (no false concurrency); every dot has
//! one write and one value (rule 1), and every value was written by somebody (no phantom). The work per state is linear
//! in the item's history, which the workload bounds by moving on to new keys.
//!
//! A write that two owners coordinated has two dots, and replaced under one it is replaced under both. A dot whose twin
//! was replaced may be gone, wherever somebody knew that it was one; and a coordinator that held both, and whose write
//! replaced one of them, must not keep the other. Elsewhere the oracle does not ask for it: whether an owner that met
//! the two one after the other still knew what they are, its log says, and that is not to be seen from outside.
//!
//! *Caveats.* A write or a delete without a context replaces what its coordinator read; the oracle takes that from the
//! record in which it is first seen. Where quorums always answer it knows what that must have been at least. In a
//! last-writer-wins table a dot may also give way to one with a later stamp, and where a table changes, to one that was
//! replaced since: the copy that dropped it may never have met what came after.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, Layout, partition_of};
use quorate_protocol::types::limits::{MERGED_VERSIONS_MAX, VECTOR_ENTRIES_MAX};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WriteId};
use quorate_protocol::version::{ConflictPolicy, Context, Dot, Siblings, Version, VersionVector};

use super::history::{Item, Known, Seen, Walls};
use super::violation::{Checker, Finding};
use crate::node::owners_of;

/// What a write had seen.
#[derive(Debug, Clone)]
pub(crate) enum Past {
    /// The context that its client sent.
    Sent(Context),
    /// What its coordinator read.
    ReadByCoordinator,
}

/// What a client sent under a write id.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) tombstone: bool,
    pub(crate) checksum: u64,
    /// The fingerprint of the context that was sent.
    pub(crate) seen: u16,
    pub(crate) expires_at: Expiry,
    pub(crate) past: Past,
    /// What its coordinator, which reads a strict quorum, must have seen: all that was known when it was sent.
    pub(crate) shown: Option<VersionVector>,
}

/// A write id and what became of it.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) item: usize,
    /// One thing, unless its client used the id again.
    pub(crate) sent: Vec<Sent>,
    /// Nodes that were asked to coordinate it, by a client or by a peer. Nobody else may give it a name (rule 3).
    pub(crate) asked: Vec<u16>,
    /// The dots that a client was told, and the copies that it was told of: node, fsynced.
    pub(crate) acked: Vec<(Dot, Vec<(u16, bool)>)>,
    /// When it was told last: how many of `asked` there were, and how many writes of its item.
    pub(crate) acked_after: (usize, usize),
}

/// Everything that clients and disks showed.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    pub(crate) items: Vec<Item>,
    by_address: BTreeMap<Address, usize>,
    by_key: BTreeMap<Bytes, usize>,
    pub(crate) writes: BTreeMap<WriteId, Write>,
    /// Most versions ever held by one item.
    pub(crate) versions_max: usize,
    /// Dots that the newest commit showed for the first time.
    pub(crate) newest: Vec<Dot>,
    /// R owners always answer, and together remember each write that so many owners confirmed.
    remembered: Option<usize>,
    /// Who owns what changes.
    moves: bool,
    /// What tables do with concurrent versions changes.
    turns: bool,
    /// Partitions that moved without so many owners as answer a request alone: there a read may miss a write.
    pub(crate) outrun: BTreeSet<PartitionId>,
    /// What the nodes' clocks say.
    pub(crate) walls: Walls,
}

/// What a node keeps of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    /// An owner's copy.
    Copy,
    /// Something for an owner.
    Hint {
        /// The node has heard who owns the partition.
        is_told: bool,
    },
}

impl Oracle {
    /// One that knows nothing yet, but that R owners always answer, and together remember each write that so many
    /// confirmed; if they do.
    pub(crate) fn new(remembered: Option<usize>, moves: bool, turns: bool) -> Self {
        Self { remembered, moves, turns, ..Self::default() }
    }

    /// The item at an address, taken in when it is new.
    pub(crate) fn item(&mut self, address: &Address, layout: &Layout, first: ConflictPolicy) -> usize {
        if let Some(at) = self.by_address.get(address) {
            return *at;
        }
        let hash = KeyHash::of(address, layout.parameters().hash_seed);
        let partition = partition_of(hash, layout.partition_bits());
        let key = ItemKey::new(address, hash);
        let at = self.items.len();
        self.by_key.insert(key.as_bytes().clone(), at);
        self.by_address.insert(address.clone(), at);
        self.items.push(Item {
            address: address.clone(),
            key,
            partition,
            owners: owners_of(layout, partition),
            first,
            turns: self.turns,
            dots: Vec::new(),
            places: BTreeMap::new(),
            floor: VersionVector::new(),
            gone: VersionVector::new(),
            graves: BTreeMap::new(),
            stripped: VersionVector::new(),
            shortened: false,
            spared: BTreeSet::new(),
            rounds: BTreeMap::new(),
            modifiers: None,
            unknown: 0,
        });
        at
    }

    /// The place of the item with a storage key.
    pub(crate) fn place_of(&self, key: &Bytes) -> Option<usize> {
        self.by_key.get(key).copied()
    }

    /// The item with a storage key.
    pub(crate) fn item_at(&self, key: &Bytes) -> Option<&Item> {
        self.by_key.get(key).and_then(|at| self.items.get(*at))
    }

    /// A node committed a record: every state that any replica ever holds passes here.
    pub(crate) fn committed(
        &mut self,
        (number, kept, old_disk): (u16, Kept, bool),
        partition: PartitionId,
        key: &Bytes,
        record: &Bytes,
    ) -> Result<(), Finding> {
        let node = format_args!("n{}", number + 1);
        let Some(&at) = self.by_key.get(key) else {
            let text = format!("{node} stored an item that nobody ever wrote: key {}", key.escape_ascii());
            return Err(Finding::new(Checker::Siblings, text));
        };
        let item = &self.items[at];
        // A hint lies where no copy is: with somebody who is no owner.
        let owns = item.owners.contains(&number);
        let is_elsewhere = match kept {
            Kept::Copy => !owns,
            Kept::Hint { is_told } => owns && is_told && !old_disk,
        };
        if item.partition != partition || !self.moves && is_elsewhere {
            let text = format!(
                "{node} stored {:?} in {partition}; the item belongs to {} with the owners {:?} (counted from 0)",
                item.address, item.partition, item.owners
            );
            return Err(Finding::new(Checker::Owners, text));
        }
        let state = Siblings::decode(record).map_err(|error| {
            let text = format!("{node} stored a record of {:?} that does not decode: {error}", self.items[at].address);
            Finding::new(Checker::Bounds, text)
        })?;
        self.versions_max = self.versions_max.max(state.versions().len());
        if state.vector().len() > VECTOR_ENTRIES_MAX || state.versions().len() > MERGED_VERSIONS_MAX {
            let text = format!("{node} stored {:?} over the bounds of a record", self.items[at].address);
            return Err(Finding::new(Checker::Bounds, text));
        }
        for version in state.versions() {
            self.meet(number, at, version, &state)?;
        }
        let item = &self.items[at];
        if let Some(strange) = state.vector().iter().find(|dot| !item.places.contains_key(dot)) {
            let text = format!("{node} stored {:?} with {strange} in its past, which no write has", item.address);
            return Err(Finding::new(Checker::Siblings, text));
        }
        let held: Vec<Dot> = state.versions().iter().map(|version| version.dot).collect();
        // An old disk has what was replaced since, and where the entries that say so were stripped, it learns of that
        // only when the other owners tell. Until then nobody is shown it.
        if !(old_disk && item.shortened) {
            // A frame for a hint may come after its item was stripped. The home node's clock covers what it brings.
            let late = |dot: &Dot| kept != Kept::Copy && item.stripped.covers(*dot);
            let counted: Vec<Dot> = held.iter().copied().filter(|dot| !late(dot)).collect();
            item.concurrent(&counted).map_err(|text| siblings(&format!("{node} stored {text}")))?;
        }
        item.dominated(&state.context(), &held).map_err(|text| siblings(&format!("{node} stored {text}")))
    }

    /// A copy became another one. What a coordinator held of a write under two dots, and its client replaced under one
    /// of them, is replaced: that needs no memory but the copy, when nothing else was joined to it.
    pub(crate) fn took_twins_along(&self, at: usize, before: &Siblings, after: &Siblings) -> Result<(), Finding> {
        let item = &self.items[at];
        let past = before.context();
        let held = |version: &Version| before.versions().iter().any(|held| held.dot == version.dot);
        for by in after.versions().iter().filter(|version| self.newest.contains(&version.dot) && !held(version)) {
            let Some(Past::Sent(seen)) = self.sent(by).map(|sent| &sent.past) else {
                continue;
            };
            let others = after.versions().iter().filter(|version| version.dot != by.dot);
            let alone = past.descends(after.vector()) && others.clone().all(held) && before.knows_all(seen);
            for of in before.versions().iter().filter(|of| alone && seen.covers(of.dot)) {
                if let Some(twin) = others.clone().find(|version| version.is_twin(of)) {
                    let text = format!(
                        "{:?} with {} (write {}) beside {}, whose client replaced the same write as {}, held beside it",
                        item.address, twin.dot, twin.write_id, by.dot, of.dot
                    );
                    return Err(siblings(&text));
                }
            }
        }
        Ok(())
    }

    /// A client was told what a strict read saw. `floor` is what it had to know when it began, `gone` what was reaped
    /// by then.
    pub(crate) fn read(
        &mut self,
        at: usize,
        versions: &[Version],
        context: &Context,
        (floor, gone): (&VersionVector, &VersionVector),
        walls: Walls,
        who: &str,
    ) -> Result<(), Finding> {
        let item = &self.items[at];
        if let Some(back) = versions.iter().find(|version| gone.covers(version.dot)) {
            let text = format!(
                "{who} was shown {} (write {}) of {:?}, which was deleted and reaped before the read began",
                back.dot, back.write_id, item.address
            );
            return Err(Finding::new(Checker::Deletes, text));
        }
        for version in versions {
            let known = item.places.get(&version.dot).and_then(|place| item.dots.get(*place));
            if let Some(end) = known.map(|seen| seen.expires_at).filter(|end| end.is_over(walls.earliest)) {
                let text = format!(
                    "{who} was shown {} (write {}) of {:?}, which was over by every clock at {} ms, before that",
                    version.dot,
                    version.write_id,
                    item.address,
                    end.as_millis()
                );
                return Err(Finding::new(Checker::Deletes, text));
            }
            let same = known.is_some_and(|seen| {
                (seen.write_id, seen.checksum, seen.expires_at)
                    == (version.write_id, version.checksum, version.expires_at)
            });
            if !same || !version.is_intact(&item.address) {
                let text = format!(
                    "{who} was shown a value of {:?} (dot {}, write {}) that is not what its client wrote",
                    item.address, version.dot, version.write_id
                );
                return Err(Finding::new(Checker::Siblings, text));
            }
        }
        let twice = versions
            .iter()
            .enumerate()
            .find(|(place, version)| versions.iter().take(*place).any(|before| before.is_twin(version)));
        if let Some((_, version)) = twice {
            let text = format!("{who} was shown write {} of {:?} twice", version.write_id, item.address);
            return Err(siblings(&text));
        }
        let quorums_meet = !self.outrun.contains(&item.partition);
        if quorums_meet
            && let Some(missing) = floor.iter().find(|dot| !context.vector.covers(*dot) && !item.is_over(*dot))
        {
            let known = item.places.get(&missing).and_then(|place| item.dots.get(*place));
            let write = known.map(|seen| seen.write_id.to_string()).unwrap_or_default();
            let acked = known.and_then(|seen| self.writes.get(&seen.write_id)).is_some_and(|w| !w.acked.is_empty());
            let (checker, why) = if acked {
                (Checker::AckedWrites, "was acknowledged")
            } else {
                (Checker::Sessions, "was shown by a read")
            };
            let text = format!(
                "{who} read {:?} and did not see dot {missing} (write {write}), which {why} before the read began; it \
                 saw the past {:?}",
                item.address, context.vector
            );
            return Err(Finding::new(checker, text));
        }
        // The delete that it had to know is excused above once it is reaped. What that deleted is not.
        let deleted = |version: &Version| Some((version.dot, item.reaped_delete_of(version.dot, floor)?));
        if let Some((dot, delete)) = versions.iter().filter(|_| quorums_meet).find_map(deleted) {
            let text = format!(
                "{who} was shown {dot} of {:?}, which {delete} had deleted before the read began",
                item.address
            );
            return Err(Finding::new(Checker::Deletes, text));
        }
        if let Some(modifiers) = item.modifiers
            && quorums_meet
            && versions.len() > modifiers + item.unknown
        {
            let text = format!(
                "{who} was shown {} siblings of {:?}, which {modifiers} sessions write after reading, with {} attempts \
                 of unknown outcome",
                versions.len(),
                item.address,
                item.unknown
            );
            return Err(Finding::new(Checker::SiblingCount, text));
        }
        let mut held: Vec<Dot> = versions.iter().map(|version| version.dot).collect();
        // Tombstones, what is over, and second dots of a write that is shown, are there without being shown.
        let again = |seen: &Seen| {
            versions.iter().any(|version| version.write_id == seen.write_id && version.checksum == seen.checksum)
        };
        let hidden = |seen: &Seen| seen.tombstone || seen.expires_at.is_over(walls.latest) || again(seen);
        let shown = |seen: &&Seen| context.vector.covers(seen.dot) && hidden(seen);
        let beside: Vec<Dot> = item.dots.iter().filter(shown).map(|seen| seen.dot).collect();
        item.concurrent(&held).map_err(|text| siblings(&format!("{who} was shown {text}")))?;
        held.extend(beside);
        // Where the last write wins by now, the siblings of before are there, and only the latest of them is shown.
        let latest = versions.iter().map(|version| (version.hlc, version.dot)).max().filter(|_| item.turns);
        // Of a write with two names it is shown under the first, and hidden by what is later than that.
        let is_earlier = |of: &Seen| latest > Some((of.hlc, of.dot));
        let is_named_earlier = |of: &Seen| {
            item.dots.iter().any(|twin| (twin.write_id, twin.mark) == (of.write_id, of.mark) && is_earlier(twin))
        };
        let hidden = |seen: &&Seen| context.vector.covers(seen.dot) && is_named_earlier(seen);
        held.extend(item.dots.iter().filter(hidden).map(|seen| seen.dot));
        item.dominated(&context.vector, &held).map_err(|text| siblings(&format!("{who} was shown {text}")))
    }

    /// Every acknowledged write: its id, its item, the name and the copies that its client was told.
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (WriteId, &Item, Dot, &Vec<(u16, bool)>)> {
        self.writes.iter().flat_map(|(write_id, write)| {
            write.acked.iter().map(|(dot, copies)| (*write_id, &self.items[write.item], *dot, copies))
        })
    }

    /// What a client sent that became this version.
    fn sent(&self, version: &Version) -> Option<&Sent> {
        self.writes.get(&version.write_id)?.sent(version)
    }

    /// A client sends a write that replaces what a strict quorum shows: at least what a read that begins now must know.
    pub(crate) fn shows(&mut self, at: usize, write_id: WriteId) {
        let floor = self.items[at].floor.clone();
        if let Some(sent) = self.writes.get_mut(&write_id).and_then(|write| write.sent.last_mut()) {
            sent.shown = Some(floor);
        }
    }

    /// A client is told that its write got this name: it must be that of what it wrote.
    pub(crate) fn named(&self, at: usize, dot: Dot, checksum: u64) -> Result<(), Finding> {
        match self.items[at].seen(dot) {
            Some(seen) if seen.checksum != checksum => {
                let text = format!(
                    "a client was told that its write of {:?} is {dot}, which has another value (write {}): its own is \
                     stored nowhere",
                    self.items[at].address, seen.write_id
                );
                Err(Finding::new(Checker::AckedWrites, text))
            }
            _ => Ok(()),
        }
    }

    /// A node is asked to coordinate a write.
    pub(crate) fn asked(&mut self, write_id: WriteId, node: u16) {
        if let Some(write) = self.writes.get_mut(&write_id)
            && !write.asked.contains(&node)
        {
            write.asked.push(node);
        }
    }

    /// The acknowledged write that a set of copies does not know. One is promised to survive the loss of any W - 1 of
    /// the disks that acknowledged it.
    pub(crate) fn lost(
        &self,
        at: usize,
        past: &VersionVector,
        w: usize,
        damaged: &dyn Fn(u16) -> bool,
    ) -> Option<(WriteId, Dot)> {
        let is_lost = |(dot, copies): &(Dot, Vec<(u16, bool)>)| {
            let dot = *dot;
            let Some(item) = self.items.get(at) else { return false };
            let owners = &item.owners;
            let stood_in = copies.iter().any(|(node, _)| !owners.contains(node));
            // What a stand-in kept went to its owner: the copy is lost with the disk that has it by then.
            let elsewhere = owners.iter().filter(|owner| stood_in && !copies.iter().any(|(node, _)| node == *owner));
            let lost = copies.iter().map(|(node, _)| node).chain(elsewhere).filter(|node| damaged(**node)).count();
            !past.covers(dot) && !item.is_over(dot) && lost < w
        };
        self.items.get(at)?.dots.iter().find_map(|seen| {
            let acked = &self.writes.get(&seen.write_id)?.acked;
            acked.iter().find(|acked| is_lost(acked)).map(|(dot, _)| (seen.write_id, *dot))
        })
    }

    /// Takes a version in, or compares it with what it was when it was first seen.
    fn meet(&mut self, number: u16, at: usize, version: &Version, state: &Siblings) -> Result<(), Finding> {
        let node = format_args!("n{}", number + 1);
        let item = &mut self.items[at];
        if let Some(seen) = item.places.get(&version.dot).and_then(|place| item.dots.get(*place)) {
            let same = seen.write_id == version.write_id
                && seen.checksum == version.checksum
                && seen.hlc == version.hlc
                && seen.tombstone == version.tombstone
                && seen.expires_at == version.expires_at;
            if same && version.is_intact(&item.address) {
                return Ok(());
            }
            let text = format!(
                "{node} stored {:?} with dot {} for write {} (stamp {}), but that dot is write {} (stamp {}): one name \
                 for two writes, so one of them will be dropped as the other",
                item.address,
                version.dot,
                version.write_id,
                version.hlc.to_bits(),
                seen.write_id,
                seen.hlc.to_bits()
            );
            return Err(siblings(&text));
        }
        if let Some(of) = version.ends() {
            let context = Context { vector: VersionVector::new(), own: Some(of), hlc: Hlc::ZERO };
            item.swept(version, of, self.walls).map_err(|text| siblings(&format!("{node} stored {text}")))?;
            item.take_in(version, Known { context, beside: Vec::new() });
            self.newest.push(version.dot);
            return Ok(());
        }
        let write = self.writes.get(&version.write_id).filter(|write| write.item == at);
        let genuine = write.and_then(|write| Some((write, write.sent(version)?)));
        let Some((write, sent)) = genuine.filter(|_| version.is_intact(&item.address)) else {
            let text = format!(
                "{node} stored {:?} with dot {} for write {}, which no client sent for this item with this value",
                item.address, version.dot, version.write_id
            );
            return Err(siblings(&text));
        };
        if !write.asked.contains(&number) {
            let text = format!(
                "{node} stored {:?} with dot {} for write {}, which nobody has seen and which {node} was never asked \
                 to coordinate: a write that is passed on must keep its name",
                item.address, version.dot, version.write_id
            );
            return Err(siblings(&text));
        }
        if let (Some(shown), Some(w)) = (&sent.shown, self.remembered) {
            item.replaces(version, state, shown).map_err(|text| siblings(&format!("{node} stored {text}")))?;
            let confirmed = |(dot, copies): &&(Dot, Vec<(u16, bool)>)| {
                let owners = copies.iter().filter(|(node, _)| item.owners.contains(node)).count();
                *dot != version.dot && owners >= w
            };
            // An attempt that was under way before the client was told is no late one: it races with all that was
            // written until then, and may be the last.
            let (asked, written) = write.acked_after;
            let raced = if write.asked.iter().take(asked).any(|node| *node == number) { written } else { 0 };
            for (first, _) in write.acked.iter().filter(confirmed) {
                item.repeats(version, state, *first, raced)
                    .map_err(|text| siblings(&format!("{node} stored {text}")))?;
            }
        }
        let past = match &sent.past {
            Past::Sent(context) => Known { context: context.clone(), beside: Vec::new() },
            Past::ReadByCoordinator => Known {
                context: Context { vector: state.vector().clone(), own: None, hlc: Hlc::ZERO },
                beside: state.versions().iter().map(|held| held.dot).collect(),
            },
        };
        item.take_in(version, past);
        self.newest.push(version.dot);
        Ok(())
    }
}

impl Write {
    /// Of an id that was used again, two requests may look alike: a delete without a context, and one of what its
    /// coordinator reads. A node may have been asked either, and what the second had seen is told by the stored state,
    /// which is true of the first as well.
    fn sent(&self, version: &Version) -> Option<&Sent> {
        let of = |sent: &&Sent| {
            let (of, is) =
                ((sent.tombstone, sent.checksum, sent.seen), (version.tombstone, version.checksum, version.seen));
            of == is && sent.expires_at == version.expires_at
        };
        let is_told_by_state = |sent: &&Sent| matches!(sent.past, Past::ReadByCoordinator);
        self.sent.iter().filter(of).find(is_told_by_state).or_else(|| self.sent.iter().find(of))
    }
}

fn siblings(text: &str) -> Finding {
    Finding::new(Checker::Siblings, text.to_owned())
}
