//! Lives of data directories: whether what a node finds on its disk is all that it has acknowledged (rule 4).
//!
//! A directory that comes back as it once was looks whole: it has forgotten writes, and nothing in it says so. Two
//! things can tell. The process itself sees whether the directory still lies where the last one left it, and how that
//! one ended ([`Found`]). And the other members remember: each process on a directory is a *life* of it, with a number
//! drawn at random and a count that goes up while it writes.
//!
//! ```text
//!   X --Vouch {now: c:0, past: a:7 b:3}--> Y, who remembers of X   b:3   known: Y vouches, and remembers c:0
//!                                                                  b:9   a later state: "unknown: b:9"
//!                                                                  d:1   another disk:  "unknown: d:1"
//!   X is *lost*, notes that it lacks b and d, and asks again: now they are in its past, and may be forgotten
//! ```
//!
//! | the directory | its answers count toward R |
//! |---|---|
//! | lies where it was ([`Verification::Resumed`]) | once those who answer have vouched: nobody waits for who is gone |
//! | is new ([`Verification::Fresh`]) | once all other members have vouched |
//! | was moved, or its machine lost its power without `sync` | once it was compared with all other owners |
//! | is unknown to somebody, at any time | the same |
//!
//! Members tell each other what they remember of those that are away, so that any one that is up can contradict.
//!
//! Invariants: a life is on the disk before anybody hears of it, so a start that reaches nobody leaves no trace, and no
//! number of them makes a directory look newer than it is. A member forgets a life only for a directory that knows it.
//! So neither an answer that gets lost nor a sudden end in between makes an old directory pass for a whole one.
//!
//! *Caveats.* The count is renewed every few seconds (`RENEW_EVERY`). That a directory was moved is seen by files that
//! a copy has anew; a *snapshot of the volume* that is put back has them all. Then only the members can tell, and when
//! the one that remembers more is away they cannot either: a power cut after which one machine stays dark looks the
//! same to those that come back, and they must serve. Whoever puts such a snapshot back removes the file `lock` in it.

mod history;
mod verification;

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

pub use self::history::LIVES_MAX;
use self::history::{Line, knows};
pub use self::verification::{Doubt, Found, Verification};
use crate::types::{Instant, NodeId};
use crate::wire::{Absent, Life, Vouch, Vouched, WireError, decode_control, encode_control};

/// How often a life is renewed while the node writes: one fsync and a small frame to each member.
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// A question is asked again after so long: its answer is an fsync away.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Who has no connection for so long is gone, or comes later: nobody waits for its word. Longer makes a cluster that
/// starts without one of its nodes serve later; shorter may miss one that is only slow to start.
const GONE_AFTER: Duration = Duration::from_secs(2);
/// Lives remembered of one member: one, and what others say of it while it is away.
const REMEMBERED_MAX: usize = 16;

/// What is kept on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// How the node stands toward its disk.
    Verification,
    /// The directory's own lives.
    Line,
    /// Those that are remembered of the other members.
    Members,
}

/// What a process finds of these records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    /// [`Record::Verification`].
    pub verification: Option<Bytes>,
    /// [`Record::Line`].
    pub line: Option<Bytes>,
    /// [`Record::Members`].
    pub members: Option<Bytes>,
}

impl Records {
    /// A record was kept.
    pub fn put(&mut self, record: Record, bytes: Bytes) {
        let place = match record {
            Record::Verification => &mut self.verification,
            Record::Line => &mut self.line,
            Record::Members => &mut self.members,
        };
        *place = Some(bytes);
    }
}

/// Something to do, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LivesOutput {
    /// Put a record on the disk, and go on once it is safe there.
    Keep(Record, Bytes),
    /// Ask a member to vouch.
    Ask(NodeId, Vouch),
    /// The node stands otherwise toward its disk; why, when it has to be doubted.
    Stand(Verification, Option<Doubt>),
}

/// Another member.
#[derive(Debug, Clone, Copy)]
struct Other {
    up: bool,
    /// Since when it is up, or away.
    since: Instant,
    /// It owes an answer since.
    asked: Option<Instant>,
    /// It has vouched to this process.
    vouched: bool,
    /// A member that answers says that it is gone.
    gone: bool,
}

/// The lives of a node's own directory and of all other members', as one process sees them.
#[derive(Debug)]
pub struct Lives {
    verification: Verification,
    line: Line,
    /// The present life is on the disk, and somebody may have heard of it.
    told: bool,
    others: BTreeMap<NodeId, Other>,
    remembered: BTreeMap<NodeId, Vec<Life>>,
    renewed: Instant,
    /// What had been written when the life was renewed, its own records included.
    written: u64,
    outputs: VecDeque<LivesOutput>,
}

impl Lives {
    /// A process takes over a directory.
    ///
    /// # Errors
    /// A record is not what this version writes.
    pub fn begin(now: Instant, found: &Found, records: &Records) -> Result<Self, WireError> {
        let past = records.line.as_ref().map(|record| decode_control(record, "lives")).transpose()?;
        let members = records.members.as_ref().map(|record| decode_control(record, "members' lives")).transpose()?;
        let mut lives = Self {
            verification: Verification::from_record(records.verification.as_deref()),
            line: Line::begin(past.unwrap_or_default(), found.process),
            told: false,
            others: BTreeMap::new(),
            remembered: members.unwrap_or_default(),
            renewed: now,
            written: 0,
            outputs: VecDeque::new(),
        };
        match (lives.verification, found.doubt()) {
            (Verification::Verified, None) => lives.verification = Verification::Resumed,
            (_, _) if found.accept_loss => lives.stand(Verification::Verified, None),
            (_, Some(doubt)) => lives.stand(Verification::Lost, Some(doubt)),
            (_, None) => {}
        }
        Ok(lives)
    }

    /// The node belongs to a cluster with these other members. `created` says that it did not before this moment: there
    /// is nothing on its disk, though it may have had another one.
    pub fn join(&mut self, now: Instant, others: impl IntoIterator<Item = NodeId>, created: bool) {
        self.others.clear();
        if created {
            self.stand(Verification::Fresh, None);
        }
        self.set_others(now, others);
    }

    /// The other members are these from now on. What is known of those that stay, stays.
    pub fn set_others(&mut self, now: Instant, others: impl IntoIterator<Item = NodeId>) {
        let new = Other { up: false, since: now, asked: None, vouched: false, gone: false };
        let before = std::mem::take(&mut self.others);
        self.others = others.into_iter().map(|node| (node, before.get(&node).copied().unwrap_or(new))).collect();
        self.settle(now);
    }

    /// How the node stands toward its disk.
    #[must_use]
    pub const fn verification(&self) -> Verification {
        self.verification
    }

    /// How often the present life was renewed.
    #[must_use]
    pub const fn renewals(&self) -> u32 {
        self.line.now.count
    }

    /// The connection to a member is up, or is not. Saying it again changes nothing.
    pub fn handle_link(&mut self, now: Instant, node: NodeId, up: bool) {
        let Some(other) = self.others.get_mut(&node).filter(|other| other.up != up) else { return };
        (other.up, other.since, other.asked) = (up, now, None);
        if up {
            other.gone = false;
            self.ask(now, node);
        }
    }

    /// A member comes with a directory. What it is told, once all that is to be kept is kept.
    pub fn handle_vouch(&mut self, now: Instant, from: NodeId, vouch: &Vouch) -> Vouched {
        let remembered = self.remembered.get(&from).map(Vec::as_slice).unwrap_or_default();
        let unknown: Vec<Life> =
            remembered.iter().copied().filter(|life| !knows(vouch.now, &vouch.past, *life)).collect();
        if unknown.is_empty() {
            // A renewal is kept with the next own one: should it be forgotten, the directory still knows what is left.
            let known = matches!(remembered, [life] if life.process == vouch.now.process);
            self.remembered.insert(from, vec![vouch.now]);
            if !known {
                self.keep_members();
            }
        }
        Vouched { unknown, absent: self.absent(now, from) }
    }

    fn absent(&self, now: Instant, asker: NodeId) -> Vec<Absent> {
        let away = self.others.iter().filter(|(node, other)| !other.up && **node != asker);
        let absent = |(node, other): (&NodeId, &Other)| Absent {
            node: *node,
            gone: now.since(other.since) >= GONE_AFTER,
            lives: self.remembered.get(node).cloned().unwrap_or_default(),
        };
        away.map(absent).collect()
    }

    /// A member said what it remembers of this node's directory.
    pub fn handle_vouched(&mut self, now: Instant, by: NodeId, vouched: &Vouched) {
        let Some(other) = self.others.get_mut(&by) else { return };
        other.asked = None;
        other.vouched |= vouched.unknown.is_empty();
        let has_vouched = other.vouched;
        self.hear_of_absent(&vouched.absent);
        let unknown: Vec<Life> = vouched.unknown.iter().copied().filter(|life| !self.line.knows(*life)).collect();
        if unknown.is_empty() {
            // An answer to an earlier question names what is known by now; there may be no other.
            if !has_vouched {
                self.ask(now, by);
            }
            return self.settle(now);
        }
        // On the disk before the members may forget what this directory does not have.
        if self.verification != Verification::Lost {
            self.stand(Verification::Lost, Some(Doubt::Older));
        }
        // Nobody remembers more of a member.
        for life in unknown.into_iter().take(REMEMBERED_MAX) {
            self.line.note_lacking(life);
        }
        self.keep_line();
        self.ask_all(now);
    }

    /// Those who are up speak for themselves.
    fn hear_of_absent(&mut self, absent: &[Absent]) {
        let mut news = false;
        for Absent { node, gone, lives } in absent {
            let Some(other) = self.others.get_mut(node).filter(|other| !other.up) else { continue };
            other.gone |= gone;
            let remembered = self.remembered.entry(*node).or_default();
            for life in lives {
                if let Some(known) = remembered.iter_mut().find(|known| known.process == life.process) {
                    known.count = known.count.max(life.count);
                } else if remembered.len() < REMEMBERED_MAX {
                    remembered.push(*life);
                    news = true;
                }
            }
        }
        if news {
            self.keep_members();
        }
    }

    /// All copies of this node were compared with all their other owners', and lack nothing that those have.
    pub fn handle_compared(&mut self) {
        if self.verification != Verification::Verified {
            self.stand(Verification::Verified, None);
        }
    }

    /// Time passes: a few times a second. `written` is a number that goes up with every record that is written, those
    /// of this machine included.
    pub fn handle_tick(&mut self, now: Instant, written: u64) {
        let late = |other: &Other| other.asked.is_some_and(|asked| now.since(asked) >= ASK_AGAIN);
        let late: Vec<NodeId> = self.others.iter().filter(|(_, other)| late(other)).map(|(node, _)| *node).collect();
        for node in late {
            self.ask(now, node);
        }
        self.settle(now);
        // Before anybody has heard of the life there is nothing to renew.
        if self.told && written > self.written && now.since(self.renewed) >= RENEW_EVERY {
            (self.renewed, self.written) = (now, written);
            self.line.now.count = self.line.now.count.saturating_add(1);
            self.keep_members();
            self.keep_line();
            self.ask_all(now);
        }
    }

    /// What is to be done.
    pub fn drain(&mut self) -> impl Iterator<Item = LivesOutput> {
        self.outputs.drain(..)
    }

    /// Whether those have vouched whose word this directory needs.
    fn settle(&mut self, now: Instant) {
        let mut others = self.others.values();
        match self.verification {
            Verification::Fresh if others.all(|other| other.vouched) => self.stand(Verification::Verified, None),
            Verification::Resumed => {
                let gone = |other: &Other| !other.up && (other.gone || now.since(other.since) >= GONE_AFTER);
                if others.all(|other| other.vouched || gone(other)) {
                    self.stand(Verification::Verified, None);
                }
            }
            Verification::Verified | Verification::Fresh | Verification::Lost => {}
        }
    }

    fn stand(&mut self, verification: Verification, doubt: Option<Doubt>) {
        // Each start finds out anew that it goes on where the last one ended.
        if self.verification != Verification::Resumed || verification != Verification::Verified {
            self.keep(Record::Verification, Bytes::from_static(verification.as_str().as_bytes()));
        }
        self.verification = verification;
        self.outputs.push_back(LivesOutput::Stand(verification, doubt));
    }

    fn ask_all(&mut self, now: Instant) {
        let up: Vec<NodeId> = self.others.iter().filter(|(_, other)| other.up).map(|(node, _)| *node).collect();
        for node in up {
            self.ask(now, node);
        }
    }

    fn ask(&mut self, now: Instant, node: NodeId) {
        let Some(other) = self.others.get_mut(&node) else { return };
        other.asked = Some(now);
        if !self.told {
            self.told = true;
            self.keep_line();
        }
        self.outputs.push_back(LivesOutput::Ask(node, self.line.vouch()));
    }

    fn keep_line(&mut self) {
        self.keep(Record::Line, encode_control(&self.line.whole()));
    }

    fn keep_members(&mut self) {
        self.keep(Record::Members, encode_control(&self.remembered));
    }

    fn keep(&mut self, record: Record, bytes: Bytes) {
        self.written = self.written.saturating_add(1);
        self.outputs.push_back(LivesOutput::Keep(record, bytes));
    }
}

#[cfg(test)]
mod tests;
