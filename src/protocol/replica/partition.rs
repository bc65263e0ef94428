//! What a replica knows of its partition besides the items: actor, clock, log.
//!
//! The clock's own record is written once in many log entries, not every turn: the entries in between, which lie in the
//! batches of the items that they describe, rebuild it. A record a turn would double the small writes.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::change_log::key_hash;
use super::key::KeyKind;
use super::{Batch, Change, ChangeLog, ChangeSet, ItemKey, Mutation, PartitionClock, PartitionImage, ReadError};
use crate::merkle::leaf_of;
use crate::types::{ActorId, PartitionId, WallTime, WriteId};
use crate::version::{Dot, RequestFingerprint, Siblings, Version, VersionVector, WriteIdUse};

/// Log entries between two records of the clock. More makes a start read more log, fewer writes the clock more often.
const CLOCK_WRITE_INTERVAL: u64 = 64;
/// Log entries dropped per turn at most, so that one turn's batch stays small.
const TRIM_PER_TURN: usize = 4;

/// The one that mints dots here. It lives no longer than this process: a new one is drawn at the first coordinated
/// write after every start, so neither a crash nor a copied or restored disk can repeat a dot (I1).
#[derive(Debug, Clone, Copy)]
struct Actor {
    id: ActorId,
    minted: u64,
}

/// The clock as it would be had it not been forgotten with damaged records. Outside their leaves of the hash tree it
/// holds still. It is told to nobody, who could not tell the leaves apart, and ends with the process, as all late
/// frames do.
#[derive(Debug, Default)]
struct FormerClock {
    clock: PartitionClock,
    lost_leaves: BTreeSet<usize>,
    partition_bits: u32,
}

/// A replica's own state, apart from its items.
#[derive(Debug)]
pub struct Partition {
    id: PartitionId,
    clock: PartitionClock,
    former: Option<FormerClock>,
    log: ChangeLog,
    actor: Option<Actor>,
    pending: ChangeSet,
    clock_written_at: u64,
    /// The clock changed by something that is not in the log.
    clock_unlogged: bool,
    /// Its record does not keep up with the end of the log: a broken rule.
    #[cfg(feature = "fault-injection")]
    clock_neglected: bool,
}

impl Partition {
    /// Rebuilds the state from what was committed last: the clock's record and the log after it.
    pub fn load(id: PartitionId, image: &PartitionImage) -> Result<Self, ReadError> {
        let (mut clock, complete_to) = match &image.clock {
            Some(record) => PartitionClock::from_record(record)?,
            None => (PartitionClock::default(), 0),
        };
        let mut log = ChangeLog::default();
        for (sequence, record) in &image.log {
            let set = log.replay(*sequence, record)?;
            if *sequence > complete_to {
                for dot in set.stored.iter().map(|change| change.dot).chain(set.obsolete) {
                    clock.add(dot);
                }
            }
        }
        log.resume_after(complete_to);
        Ok(Self { clock, log, clock_written_at: complete_to, ..Self::for_fallback(id) })
    }

    /// The state of a node that stands in for the partition's owners: it mints, and has neither clock nor log.
    #[must_use]
    pub fn for_fallback(id: PartitionId) -> Self {
        Self {
            id,
            clock: PartitionClock::default(),
            former: None,
            log: ChangeLog::default(),
            actor: None,
            pending: ChangeSet::default(),
            clock_written_at: 0,
            clock_unlogged: false,
            #[cfg(feature = "fault-injection")]
            clock_neglected: false,
        }
    }

    /// Trims the change log from here on when it has more than so many bytes.
    pub fn set_log_bytes_max(&mut self, bytes_max: usize) {
        self.log.set_bytes_max(bytes_max);
    }

    /// Breaks I8, so that the simulated world can prove that it would notice.
    #[cfg(feature = "fault-injection")]
    pub fn neglect_clock(&mut self) {
        self.clock_neglected = true;
    }

    /// The clock.
    #[must_use]
    pub fn clock(&self) -> &PartitionClock {
        &self.clock
    }

    /// The clock by which a version of an item is obsolete.
    #[must_use]
    pub fn clock_of(&self, key: &ItemKey) -> &PartitionClock {
        let holds =
            |former: &&FormerClock| !former.lost_leaves.contains(&leaf_of(key.as_bytes(), former.partition_bits));
        self.former.as_ref().filter(holds).map_or(&self.clock, |former| &former.clock)
    }

    /// The sequence of the newest entry of the change log.
    #[must_use]
    pub fn last_change(&self) -> u64 {
        self.log.last()
    }

    /// Forgets the actor, so that the next write draws a new one: to be called whenever state that it minted for was
    /// lost.
    pub fn rotate_actor(&mut self) {
        self.actor = None;
    }

    /// Covers what another owner's clock covered before an exchange with it that was completed. Returns whether
    /// anything changed, and is to be sealed.
    pub fn join_clock(&mut self, theirs: &PartitionClock) -> bool {
        let changed = self.clock.join(theirs);
        self.clock_unlogged |= changed;
        if let Some(former) = &mut self.former {
            former.clock.join(theirs);
        }
        self.former.take_if(|former| self.clock.descends(&former.clock));
        changed
    }

    /// Forgets what is covered: a record was lost, and nobody knows which dots were in it. The next completed exchanges
    /// bring back what the other owners cover. Until then a late frame would bring in what was reaped: so where it is
    /// known in which leaves of the hash tree the loss is, items elsewhere are judged as before.
    pub fn forget_clock(&mut self, lost: Option<&[usize]>, partition_bits: u32) {
        let mut former = FormerClock { partition_bits, ..self.former.take().unwrap_or_default() };
        former.clock.join(&std::mem::take(&mut self.clock));
        former.lost_leaves.extend(lost.unwrap_or_default());
        self.former = lost.map(|_| former);
        self.clock_unlogged = true;
    }

    /// Covers a dot. Returns whether that is news.
    fn cover(&mut self, dot: Dot) -> bool {
        if let Some(former) = &mut self.former {
            former.clock.add(dot);
        }
        self.clock.add(dot)
    }

    /// Mints the next dot for an item. `fresh` draws an actor: at the first coordinated write of the process, and when
    /// the item claims a dot that the actor has not minted, as only a confused or hostile peer's copy can.
    ///
    /// # Panics
    /// When the fresh actor is known to the item too: its number was drawn twice, and going on would lose a write.
    pub fn mint(&mut self, item: &Siblings, fresh: impl FnOnce() -> ActorId) -> Dot {
        let next = |actor: &Actor| actor.minted + 1;
        let usable = self.actor.filter(|actor| item.counter(actor.id) < next(actor));
        let mut actor = usable.unwrap_or_else(|| Actor { id: fresh(), minted: 0 });
        actor.minted += 1;
        let dot = Dot::new(actor.id, actor.minted);
        let known = item.counter(actor.id);
        assert!(known < dot.counter(), "{dot} would be minted twice in {}: the item knows {known}", self.id);
        self.actor = Some(actor);
        dot
    }

    /// What a write id was used for at an item, as far as the log still knows: the dots of one write when several
    /// owners coordinated it, or of several writes when the id was used again.
    pub fn uses_of(&self, write_id: WriteId, key: &ItemKey) -> impl Iterator<Item = (Dot, RequestFingerprint)> {
        let is_match = move |change: &&Change| change.write_id == write_id && change.key == *key;
        let pending = self.pending.stored.iter().filter(is_match).map(|change| (change.dot, change.fingerprint));
        let remote = self.pending.remote.iter().filter(move |remote| remote.write_id == write_id);
        let remote =
            remote.filter(|remote| remote.key_hash == key_hash(key)).map(|remote| (remote.dot, remote.fingerprint));
        self.log.uses_of(write_id, key).chain(pending).chain(remote)
    }

    /// All that write ids were used for, as far as the log still knows: for a replica that becomes an owner.
    pub fn uses(&self) -> impl Iterator<Item = WriteIdUse> {
        self.log.uses()
    }

    /// Notes writes that another owner has stored. Returns whether there was any news.
    pub fn record_remote_uses(&mut self, uses: Vec<WriteIdUse>) -> bool {
        let known: BTreeSet<(WriteId, Dot)> =
            self.log.uses().chain(self.pending.remote.iter().copied()).map(|used| (used.write_id, used.dot)).collect();
        let new_uses = uses.into_iter().filter(|used| !known.contains(&(used.write_id, used.dot)));
        let before = self.pending.remote.len();
        self.pending.remote.extend(new_uses);
        self.pending.remote.len() > before
    }

    /// Notes that an item is now `after`: every version is stored, and what its vector names is obsolete.
    pub fn record(&mut self, key: &ItemKey, after: &Siblings) {
        for version in after.versions() {
            if self.cover(version.dot) {
                let (dot, write_id, fingerprint) = (version.dot, version.write_id, version.fingerprint());
                let change = Change { dot, write_id, fingerprint, key: key.clone() };
                self.pending.stored.push(change);
            }
        }
        for dot in after.vector().iter() {
            if self.cover(dot) {
                self.pending.obsolete.push(dot);
            }
        }
    }

    /// Notes what another owner says that a write id was used for at an item. Returns whether it was news.
    pub fn record_remote_use(
        &mut self,
        key: &ItemKey,
        write_id: WriteId,
        (dot, fingerprint): (Dot, RequestFingerprint),
    ) -> bool {
        let is_new = self.uses_of(write_id, key).all(|(known, _)| known != dot);
        self.pending.remote.extend(is_new.then(|| WriteIdUse { write_id, dot, fingerprint, key_hash: key_hash(key) }));
        is_new
    }

    /// Notes a write that comes late: the item knows it as replaced already. Returns whether it was news.
    pub fn record_superseded(&mut self, key: &ItemKey, version: &Version) -> bool {
        let dot = version.dot;
        if self.uses_of(version.write_id, key).any(|(known, _)| known == dot) {
            return false;
        }
        self.cover(dot);
        let (write_id, fingerprint) = (version.write_id, version.fingerprint());
        self.pending.stored.push(Change { dot, write_id, fingerprint, key: key.clone() });
        true
    }

    /// Notes that an item is reaped, or stripped: everything that it knew stays known as obsolete.
    pub fn bury(&mut self, vector: &VersionVector) {
        for dot in vector.iter() {
            if self.cover(dot) {
                self.pending.obsolete.push(dot);
            }
        }
    }

    /// The actor that mints here in this process, once it has minted.
    #[must_use]
    pub fn actor(&self) -> Option<ActorId> {
        self.actor.map(|actor| actor.id)
    }

    /// Writes what this turn changed into its batch: a log entry, now and then the clock, and old entries' ends.
    pub fn flush_into(&mut self, wall_time: WallTime, batch: &mut Batch) {
        if self.pending.is_empty() && !self.clock_unlogged {
            return;
        }
        if !self.pending.is_empty() {
            let set = std::mem::take(&mut self.pending);
            let (key, record) = self.log.append(&set, wall_time);
            self.put(batch, key, Some(record));
        }
        let mut trimmed_to = 0;
        for _ in 0..TRIM_PER_TURN {
            let Some((sequence, key)) = self.log.trim(wall_time) else { break };
            trimmed_to = sequence;
            self.put(batch, key, None);
        }
        let last = self.log.last();
        // The clock must never need an entry that is gone.
        let needed = trimmed_to > self.clock_written_at;
        #[cfg(feature = "fault-injection")]
        let needed = needed && !self.clock_neglected;
        let due = last >= self.clock_written_at + CLOCK_WRITE_INTERVAL || needed;
        if due || std::mem::take(&mut self.clock_unlogged) {
            self.clock_written_at = last;
            self.put(batch, Bytes::from_static(&[KeyKind::Clock as u8]), Some(self.clock.to_record(last)));
        }
    }

    fn put(&self, batch: &mut Batch, key: Bytes, value: Option<Bytes>) {
        batch.mutations.push(Mutation { partition: self.id, key, value });
    }
}
