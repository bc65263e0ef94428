//! The history of an item: its writes, what each had seen, and whether a state can follow from them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, open_copy};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{ConflictPolicy, Context, Dot, Mark, Precedence, Siblings, Version, VersionVector};

/// What the nodes' clocks say.
///
/// A client names a value's end by the right time. A node shows it until its own clock is there, so within the time by
/// which clocks may be off it may be shown or not. Before that it must be, and after that it must not; and nobody makes
/// a tombstone of it while some clock still shows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Walls {
    /// None says less.
    pub(crate) earliest: WallTime,
    /// None says more.
    pub(crate) latest: WallTime,
    /// By what a node knows of how far they are apart, none says less: it knows of no drift.
    pub(crate) agreed: WallTime,
}

/// What a dot's client, or its coordinator, is known to have seen.
#[derive(Debug)]
pub(crate) struct Known {
    pub(crate) context: Context,
    /// Held beside the dot when it was first seen, so not replaced by it, whatever the vector's entries cover.
    pub(crate) beside: Vec<Dot>,
}

impl Known {
    pub(crate) fn covers(&self, dot: Dot) -> bool {
        self.context.covers(dot) && !self.beside.contains(&dot)
    }
}

#[derive(Debug)]
/// A dot, and what is known of its write.
pub(crate) struct Seen {
    pub(crate) dot: Dot,
    pub(crate) write_id: WriteId,
    pub(crate) hlc: Hlc,
    pub(crate) precedence: Precedence,
    pub(crate) tombstone: bool,
    /// It was written where the last write wins.
    pub(crate) is_last: bool,
    pub(crate) expires_at: Expiry,
    pub(crate) mark: Mark,
    pub(crate) checksum: u64,
    pub(crate) past: Known,
    /// Dots that replace this one. One whose past has another of them is left out: it proves nothing more.
    pub(crate) replaced_by: Vec<usize>,
}

/// An item and all that happened to it.
#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) address: Address,
    pub(crate) key: ItemKey,
    pub(crate) partition: PartitionId,
    pub(crate) owners: Vec<u16>,
    /// What its table did with concurrent versions at first.
    pub(crate) first: ConflictPolicy,
    /// The table may do something else by now.
    pub(crate) turns: bool,
    pub(crate) dots: Vec<Seen>,
    pub(crate) places: BTreeMap<Dot, usize>,
    /// What a strict read that begins now must know.
    pub(crate) floor: VersionVector,
    /// What some owner has reaped: deleted, and forgotten since (rule 8).
    pub(crate) gone: VersionVector,
    /// The pasts of copies that had nothing but tombstones, by the dots of those.
    pub(crate) graves: BTreeMap<Vec<Dot>, VersionVector>,
    /// What some owner has stripped from the item's past (rule 13).
    pub(crate) stripped: VersionVector,
    /// Some owner has stripped an entry, also one that a newer version of its actor stands in for.
    pub(crate) shortened: bool,
    /// Versions that lived on when an entry was stripped that covers them: an entry of an actor goes up to a write that
    /// was replaced, and an earlier sibling of the same actor may stand beside it. They are not over before an entry
    /// that covers them is stripped where they are not held.
    pub(crate) spared: BTreeSet<Dot>,
    /// What each node last wanted confirmed of it while partitions move: a record's hash, and who owned it then.
    pub(crate) rounds: BTreeMap<u16, (u64, Vec<u16>)>,
    /// Sessions that write it, when all of them read first.
    pub(crate) modifiers: Option<usize>,
    /// Attempts of writes whose outcome no client knows.
    pub(crate) unknown: usize,
}

impl Item {
    pub(crate) fn take_in(&mut self, version: &Version, past: Known) {
        let place = self.dots.len();
        let is_last = version.policy(self.first) == ConflictPolicy::LastWriterWins;
        for at in 0..place {
            let dots = &self.dots;
            if !past.covers(dots[at].dot) || dots[at].dot == version.dot {
                continue;
            }
            // A last write does not take its client's own last one into its past, where its coordinator does not know
            // it.
            let shows = |dot: Dot| match is_last {
                true => past.context.vector.covers(dot),
                false => past.covers(dot),
            };
            let proven = dots[at].replaced_by.iter().any(|by| shows(dots[*by].dot));
            if !proven {
                self.dots[at].replaced_by.push(place);
            }
        }
        // A request that two owners coordinated, because the first was silent: either dot may be seen alone.
        self.unknown += usize::from(self.dots.iter().any(|seen| seen.write_id == version.write_id));
        self.places.insert(version.dot, place);
        self.dots.push(Seen {
            dot: version.dot,
            write_id: version.write_id,
            hlc: version.hlc,
            precedence: version.precedence(),
            tombstone: version.tombstone,
            is_last,
            expires_at: version.expires_at,
            mark: version.mark(),
            checksum: version.checksum,
            past,
            replaced_by: Vec::new(),
        });
    }

    /// A value that every read must show which begins when so much is known: nobody has replaced it, and it is no
    /// second name of a write that somebody may have replaced.
    pub(crate) fn must_show(&self, floor: &VersionVector, walls: Walls) -> Option<Dot> {
        let alone = |of: &Seen| self.dots.iter().filter(|seen| seen.write_id == of.write_id).count() == 1;
        let lives = |seen: &Seen| !seen.tombstone && !seen.expires_at.is_over(walls.latest);
        let stands = |seen: &Seen| lives(seen) && seen.replaced_by.is_empty() && !self.is_over(seen.dot);
        let known = floor.iter().filter_map(|dot| self.seen(dot));
        let keeps_all = self.first == ConflictPolicy::Siblings && !self.turns;
        let shown = |seen: &&Seen| keeps_all && stands(seen) && alone(seen);
        known.filter(shown).map(|seen| seen.dot).next()
    }

    /// A delete among what is known that replaced a dot, and was reaped with it.
    pub(crate) fn reaped_delete_of(&self, dot: Dot, known: &VersionVector) -> Option<Dot> {
        let of = self.seen(dot).filter(|_| self.gone.covers(dot))?;
        let deletes = |by: &&Seen| by.tombstone && by.past.context.vector.covers(dot) && known.covers(by.dot);
        of.replaced_by.iter().map(|by| &self.dots[*by]).find(deletes).map(|by| by.dot)
    }

    /// Whether an owner may know nothing of a dot any more: it was deleted and reaped, or replaced and stripped.
    pub(crate) fn is_over(&self, dot: Dot) -> bool {
        self.gone.covers(dot) || self.is_stripped(dot)
    }

    /// Whether a dot gave way to tombstones that are all reaped, perhaps from copies that had not met it: a twin that
    /// came late (seed 772945588565414).
    ///
    /// A clock may cover it without a copy. It was replaced, as `dominated` has checked of the copy that said so: to
    /// refuse it is right. And who has reaped those tombstones refuses them as well (rule 8), so that nothing is left
    /// there in whose past it could stand. It is not `gone`: an owner that has not heard of it may still take it.
    pub(crate) fn is_buried(&self, dot: Dot) -> bool {
        let are_reaped = |deletes: &[Dot]| !deletes.is_empty() && deletes.iter().all(|it| self.gone.covers(*it));
        self.graves.iter().any(|(deletes, past)| past.covers(dot) && are_reaped(deletes))
    }

    /// Whether some owner has stripped a dot's entry from the item's past.
    fn is_stripped(&self, dot: Dot) -> bool {
        self.stripped.covers(dot) && !self.spared.contains(&dot)
    }

    /// Whether a write replaces all that its coordinator sees, whatever its client has seen.
    pub(crate) fn keeps_last_only(&self) -> bool {
        self.first == ConflictPolicy::LastWriterWins && !self.turns
    }

    /// The policy under which a version was written.
    pub(crate) fn policy_of(&self, version: &Version) -> ConflictPolicy {
        version.policy(self.first)
    }

    /// What a stored copy knows; where there is none, nothing. Of a damaged one nobody can tell.
    pub(crate) fn past_of(&self, record: Option<&Bytes>) -> Option<VersionVector> {
        record.map_or(Some(VersionVector::new()), |record| Some(open_copy(&self.address, record).ok()?.context()))
    }

    /// Every dot that a commit ever showed.
    pub(crate) fn all_dots(&self) -> impl Iterator<Item = Dot> {
        self.dots.iter().map(|seen| seen.dot)
    }

    /// How many writes the item has seen.
    pub(crate) fn writes(&self) -> usize {
        self.dots.len()
    }

    pub(crate) fn seen(&self, dot: Dot) -> Option<&Seen> {
        self.places.get(&dot).and_then(|place| self.dots.get(*place))
    }

    /// A tombstone in the place of a value must be that of one whose time is over, whoever is asked.
    pub(crate) fn swept(&self, version: &Version, of: Dot, walls: Walls) -> Result<(), String> {
        let ended = self.seen(of).filter(|seen| !seen.tombstone && seen.expires_at == version.expires_at);
        let Some(ended) = ended.filter(|seen| seen.hlc == version.hlc && version.is_intact(&self.address)) else {
            return Err(format!("{:?} with {} for the end of {of}, which has no such end", self.address, version.dot));
        };
        if ended.expires_at.is_over(walls.agreed) {
            return Ok(());
        }
        let (end, agreed) = (ended.expires_at.as_millis(), walls.agreed.as_millis());
        Err(format!(
            "{:?} with {} in place of {of}, which lives until {end} ms: some clock may say {agreed} ms",
            self.address, version.dot
        ))
    }

    /// A write that replaces what a quorum shows has seen what was known before it was sent.
    pub(crate) fn replaces(&self, version: &Version, state: &Siblings, shown: &VersionVector) -> Result<(), String> {
        let missed = |dot: &Dot| !state.has_replaced(*dot) && !self.is_over(*dot);
        match shown.iter().find(missed) {
            None => Ok(()),
            Some(missed) => Err(format!(
                "{:?} with {} (write {}), which replaces what a strict quorum shows, and not {missed}, which was known \
                 before it was sent",
                self.address, version.dot, version.write_id
            )),
        }
    }

    /// A late retry must not replace what came since its first attempt was confirmed. What another write has replaced,
    /// under any of its dots, is in the past of the copy without the retry's doing; and that other write came
    /// since as well, and is asked for. It may replace the first `raced` writes of the item.
    pub(crate) fn repeats(&self, version: &Version, state: &Siblings, first: Dot, raced: usize) -> Result<(), String> {
        let since =
            |seen: &&Seen| seen.write_id != version.write_id && seen.past.covers(first) && state.has_replaced(seen.dot);
        let stands = |of: &&Seen| self.dots.iter().all(|it| it.write_id != of.write_id || it.replaced_by.is_empty());
        match self.dots.iter().skip(raced).filter(since).find(stands) {
            None => Ok(()),
            Some(lost) => Err(format!(
                "{:?} with {} in place of {} (write {}): that replaced {first}, the confirmed first attempt of the \
                 same write {}, and nobody wanted to replace it",
                self.address, version.dot, lost.dot, lost.write_id, version.write_id
            )),
        }
    }

    /// No false concurrency.
    pub(crate) fn concurrent(&self, held: &[Dot]) -> Result<(), String> {
        let seen: Vec<&Seen> = held.iter().filter_map(|dot| self.seen(*dot)).collect();
        let last_writes = seen.iter().filter(|seen| seen.is_last).count();
        if last_writes > 1 {
            return Err(format!("{:?} with {last_writes} versions of which the last wins", self.address));
        }
        for by in &seen {
            // A last write does not say that it replaces what its client wrote before, where its coordinator finds that
            // nowhere. It is shown in its place.
            let unfounded = |of: &Seen| by.is_last && by.past.context.own == Some(of.dot);
            let replaced = |of: &&&Seen| of.dot != by.dot && by.past.covers(of.dot) && !unfounded(of);
            if let Some(of) = seen.iter().find(replaced) {
                let stripped = if self.stripped.covers(of.dot) { ", and whose entry was stripped since" } else { "" };
                return Err(format!(
                    "{:?} with {} (write {}{stripped}) beside {} (write {}), whose client had seen the former and \
                     replaced it",
                    self.address, of.dot, of.write_id, by.dot, by.write_id
                ));
            }
        }
        Ok(())
    }

    /// No false dominance.
    pub(crate) fn dominated(&self, past: &VersionVector, held: &[Dot]) -> Result<(), String> {
        // A later last write that was replaced since is in the past, or stripped from it: that happens only where all
        // owners hold the same, whose past had it (rule 13).
        let was_there = |dot: Dot| held.contains(&dot) || self.turns && (past.covers(dot) || self.is_stripped(dot));
        let known = |seen: &&Seen| seen.is_last && was_there(seen.dot);
        let winner = self.dots.iter().filter(known).map(|seen| seen.precedence).max();
        let outlived = |of: &Seen| of.is_last && winner.is_some_and(|winner| winner > of.precedence);
        let dropped = |seen: &&Seen| past.covers(seen.dot) && !held.contains(&seen.dot) && !self.gone.covers(seen.dot);
        for seen in self.dots.iter().filter(dropped) {
            let known = |by: &usize| past.covers(self.dots[*by].dot) || self.is_over(self.dots[*by].dot);
            let over = |of: &Seen| of.replaced_by.iter().any(known);
            // A delete that was reaped under one of its dots has nothing left to delete under the other.
            let reaped = |of: &Seen| seen.tombstone && self.gone.covers(of.dot);
            let twin = |of: &Seen| {
                let ended = over(of) || reaped(of) || outlived(of);
                of.write_id == seen.write_id && of.mark == seen.mark && ended
            };
            // Where nothing but last writes ever was, the stamps alone decide.
            let has_twins = !seen.is_last || self.turns;
            let replaced = over(seen) || has_twins && self.dots.iter().any(twin);
            if !replaced && !outlived(seen) {
                return Err(format!(
                    "{:?} without {} (write {}{}), though its past {past:?} claims to know that write and nothing in \
                     that past replaced it: the write is dropped, and no client wanted that",
                    self.address,
                    seen.dot,
                    seen.write_id,
                    match (seen.tombstone, seen.is_last) {
                        (true, _) => ", a delete",
                        (false, true) => ", a last write",
                        (false, false) => "",
                    }
                ));
            }
        }
        Ok(())
    }
}
