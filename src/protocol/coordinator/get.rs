//! Whether a read has heard enough, and what it saw.
//!
//! Of a large item most replicas send the *head*: which versions there are, without their values. Versions compare by
//! heads as well as by copies, so quorum, merge and repair are decided alike; only nobody may be shown, or sent, a
//! merge that lacks a value. What it lacks is fetched from who has it:
//!
//! ```text
//!   whole copy {a}  +  head {a}     merge {a}, complete: nothing to fetch
//!   whole copy {a}  +  head {a, b}  merge {a, b}, lacks b -> next_fetch: b from the sender of the head
//!   the sender cannot               -> it answered nothing useful: its head is forgotten
//! ```
//!
//! *Caveat.* That a later read shows no less than an earlier one needs 2 R > N, as 2 of 3 has: two reads then have an
//! owner in common, and the first stored the merge of what differed before it answered. With R = 1 there is nothing to
//! differ.

use super::{JointQuorum, QuorumStatus, Slot, SlotSet};
use crate::version::{ConflictPolicy, Dot, Siblings};

/// One replica's answer to a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaRead {
    /// Its copy; an absent item is an empty one.
    Full {
        /// What it holds.
        item: Siblings,
        /// It may have lost acknowledged writes: it adds data but does not count toward R (I4).
        unverified: bool,
    },
    /// The head of its copy: a promise that it has these versions, and that their values were verified.
    Header {
        /// What it holds, with empty values.
        item: Siblings,
        /// The versions that have a value which is not here.
        missing_values: Vec<Dot>,
        /// The replica may lack acknowledged writes (I4).
        unverified: bool,
    },
    /// It did not answer, or cannot read its copy. Unknown is not absent (I4).
    Unknown,
}

/// What to do once a read has heard enough.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GetResponse {
    /// All answers agree, or one was asked for: tell the client.
    Reply,
    /// The answers differ: W owners must hold the merge before the client is told, or a later read could go back
    /// behind this one (I9). These hold it already.
    Store {
        /// Slots whose own copy equals the merge.
        holders: Vec<Slot>,
    },
    /// The quorum cannot be met.
    Fail {
        /// Answers that counted.
        answers: u8,
        /// Slots that did not answer usefully.
        unknown: Vec<Slot>,
    },
}

/// What is left to do after the client was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GetFinalAction {
    /// Nothing is left to do.
    Nothing,
    /// These slots answered with less than the merge.
    Repair(Vec<Slot>),
}

/// The decision of one read.
#[derive(Debug, Clone)]
pub struct ReadQuorum {
    quorums: JointQuorum,
    policy: ConflictPolicy,
    merged: Siblings,
    replies: Vec<(Slot, SlotReply)>,
    /// What stand-ins said, apart from the owners.
    fallback_merged: Siblings,
    /// Versions that have a value, as heads say. One that is empty here is lacking.
    dots_with_values: Vec<Dot>,
    fetches: Vec<ValueFetch>,
    /// Somebody may still answer in place of an owner that cannot.
    fallbacks_expected: bool,
    /// And an owner of another crew may, too.
    lending: bool,
}

#[derive(Debug, Clone)]
struct SlotReply {
    counts: bool,
    /// Its copy, or the head of it; `None` for unknown.
    item: Option<Siblings>,
}

/// Values on their way.
#[derive(Debug, Clone)]
struct ValueFetch {
    from: Slot,
    dots: Vec<Dot>,
    /// Somebody else may be asked for the same.
    slow: bool,
}

impl ReadQuorum {
    /// A read of `r` of `n` replicas.
    #[must_use]
    pub fn new(n: u8, r: u8, policy: ConflictPolicy) -> Self {
        Self::joint(JointQuorum::single(n, r), policy)
    }

    /// A read of a partition that may be on the move.
    #[must_use]
    pub fn joint(quorums: JointQuorum, policy: ConflictPolicy) -> Self {
        Self {
            policy,
            merged: Siblings::default(),
            replies: Vec::with_capacity(quorums.slots().count()),
            fallback_merged: Siblings::default(),
            dots_with_values: Vec::new(),
            fetches: Vec::new(),
            fallbacks_expected: false,
            lending: false,
            quorums,
        }
    }

    /// The same for a request that may be stood in for: while the partition moves, owners of one crew also do that for
    /// those of another who cannot answer.
    #[must_use]
    pub fn with_lending(self, lending: bool) -> Self {
        Self { lending, ..self }
    }

    /// Takes one replica's answer. A second answer of the same slot is a duplicate and ignored, unless values were
    /// fetched from it: then a copy takes the place of its head, and "unknown" takes the head back.
    pub fn add_result(&mut self, slot: Slot, reply: ReplicaRead) {
        if self.has_replied(slot) {
            return self.handle_fetch_miss(slot, reply);
        }
        let answer = match reply {
            ReplicaRead::Unknown => SlotReply { counts: false, item: None },
            ReplicaRead::Full { item, unverified } => SlotReply { counts: !unverified, item: Some(item) },
            ReplicaRead::Header { item, missing_values, unverified } => {
                self.dots_with_values.extend(missing_values);
                SlotReply { counts: !unverified, item: Some(item) }
            }
        };
        if let Some(item) = &answer.item {
            merge_into(&mut self.merged, item, self.policy);
        }
        self.replies.push((slot, answer));
    }

    fn remerge(&mut self) {
        self.merged = self.fallback_merged.clone();
        for item in self.replies.iter().filter_map(|(_, answer)| answer.item.as_ref()) {
            merge_into(&mut self.merged, item, self.policy);
        }
    }

    /// A replica that was asked for values answered with something else.
    fn handle_fetch_miss(&mut self, slot: Slot, reply: ReplicaRead) {
        if !self.fetches.iter().any(|fetch| fetch.from == slot) {
            return;
        }
        let answer = match reply {
            ReplicaRead::Full { item, unverified } => SlotReply { counts: !unverified, item: Some(item) },
            // A promise that was not kept.
            ReplicaRead::Unknown => SlotReply { counts: false, item: None },
            // The first answer once more.
            ReplicaRead::Header { .. } => return,
        };
        self.fetches.retain(|fetch| fetch.from != slot);
        self.replies
            .iter_mut()
            .filter(|(reply_slot, _)| *reply_slot == slot)
            .for_each(|(_, existing)| *existing = answer.clone());
        self.remerge();
    }

    /// Takes values that were fetched: these versions of a slot's copy, whose checksums were verified.
    pub fn add_values(&mut self, slot: Slot, values: &Siblings) {
        self.fetches.retain(|fetch| fetch.from != slot);
        let item = self
            .replies
            .iter_mut()
            .find(|(reply_slot, _)| *reply_slot == slot)
            .and_then(|(_, answer)| answer.item.as_mut());
        if let Some(item) = item {
            item.fill_values(values);
            self.merged.fill_values(item);
        }
    }

    /// Whether the merge has all its values: only then may it be shown, sent or stored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.dots_with_values.is_empty() || self.missing_values().next().is_none()
    }

    /// The versions of the merge whose values are known to no copy here.
    fn missing_values(&self) -> impl Iterator<Item = Dot> {
        let is_missing = |version: &&crate::version::Version| {
            !version.tombstone && version.value.is_empty() && self.dots_with_values.contains(&version.dot)
        };
        self.merged.versions().iter().filter(is_missing).map(|version| version.dot)
    }

    /// Which values to fetch from whom, unless all that is lacking is on its way.
    pub fn next_fetch(&mut self) -> Option<(Slot, Vec<Dot>)> {
        let is_in_flight = |dot: &Dot| self.fetches.iter().any(|fetch| !fetch.slow && fetch.dots.contains(dot));
        let unrequested: Vec<Dot> = self.missing_values().filter(|dot| !is_in_flight(dot)).collect();
        let has = |answer: &SlotReply, dot: Dot| {
            answer.item.as_ref().is_some_and(|item| item.versions().iter().any(|version| version.dot == dot))
        };
        let is_fetching = |slot: Slot| self.fetches.iter().any(|fetch| fetch.from == slot);
        let from = unrequested.iter().find_map(|dot| {
            let holder = |(slot, answer): &&(Slot, SlotReply)| !is_fetching(*slot) && has(answer, *dot);
            self.replies.iter().find(holder).map(|(slot, answer)| (*slot, answer))
        });
        let (slot, answer) = from?;
        let dots: Vec<Dot> = unrequested.into_iter().filter(|dot| has(answer, *dot)).collect();
        self.fetches.push(ValueFetch { from: slot, dots: dots.clone(), slow: false });
        Some((slot, dots))
    }

    /// The values on their way are late: they may be fetched from others, too.
    pub fn mark_fetches_slow(&mut self) {
        self.fetches.iter_mut().for_each(|fetch| fetch.slow = true);
    }

    /// Slots that were asked for values and have not sent them.
    pub fn fetching(&self) -> impl Iterator<Item = Slot> {
        self.fetches.iter().map(|fetch| fetch.from)
    }

    /// Says whether somebody may still answer in place of an owner that cannot: then the read has not failed yet.
    pub fn expect_fallbacks(&mut self, expected: bool) {
        self.fallbacks_expected = expected;
    }

    /// Takes what a stand-in keeps for an owner that could not answer usefully. An empty answer is none (I4): a
    /// stand-in knows nothing of what it was not told.
    pub fn add_fallback(&mut self, item: &Siblings) {
        if item.is_empty() {
            return;
        }
        merge_into(&mut self.fallback_merged, item, self.policy);
        merge_into(&mut self.merged, item, self.policy);
        if let Some((_, answer)) = self.replies.iter_mut().find(|(_, answer)| !answer.counts) {
            answer.counts = true;
        }
    }

    /// What a slot answered, when it could.
    #[must_use]
    pub fn copy_of(&self, slot: Slot) -> Option<&Siblings> {
        self.replies.iter().find(|(reply_slot, _)| *reply_slot == slot)?.1.item.as_ref()
    }

    /// Whether the slot has answered, usefully or not.
    #[must_use]
    pub fn has_replied(&self, slot: Slot) -> bool {
        self.replies.iter().any(|(reply_slot, _)| *reply_slot == slot)
    }

    /// Whether the slot's answer counts toward R.
    #[must_use]
    pub fn is_counted(&self, slot: Slot) -> bool {
        self.replies.iter().any(|(reply_slot, answer)| *reply_slot == slot && answer.counts)
    }

    /// Answers that count toward R.
    #[must_use]
    pub fn answers(&self) -> u8 {
        let count = self.replies.iter().filter(|(_, answer)| answer.counts).count();
        u8::try_from(count).expect("a slot answers once, and there are at most SLOTS_MAX of them")
    }

    /// How many more answers are needed if all who were asked answer usefully, and from which slots they may come.
    #[must_use]
    pub fn missing(&self, queried: SlotSet) -> (usize, SlotSet) {
        let (counting, uncounted) = self.classify_slots();
        self.quorums.missing(queried.difference(uncounted).union(counting))
    }

    /// Who has answered: those whose answers count, and the others.
    fn classify_slots(&self) -> (SlotSet, SlotSet) {
        let (mut counting, mut uncounted) = (SlotSet::default(), SlotSet::default());
        for (slot, answer) in &self.replies {
            if answer.counts { counting.insert(*slot) } else { uncounted.insert(*slot) }
        }
        (counting, uncounted)
    }

    /// Whether the quorum is met, can be, or cannot be.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        let (counting, uncounted) = self.classify_slots();
        match self.quorums.status(counting, uncounted) {
            QuorumStatus::Failed if self.fallbacks_expected => QuorumStatus::Pending,
            QuorumStatus::Failed if self.lending => self.quorums.status_with_lending(counting, uncounted),
            status => status,
        }
    }

    /// Whether every replica has answered, usefully or not.
    #[must_use]
    pub fn all_replied(&self) -> bool {
        self.replies.len() >= self.quorums.slots().count()
    }

    /// What all answers together say. Its values are there when [`ReadQuorum::is_complete`] says so.
    #[must_use]
    pub fn merged(&self) -> &Siblings {
        &self.merged
    }

    /// What to do now. Meaningful once [`ReadQuorum::status`] is not `Pending`, or when the time is over.
    #[must_use]
    pub fn response(&self) -> GetResponse {
        if self.status() != QuorumStatus::Met {
            let unknown = |(_, answer): &&(Slot, SlotReply)| !answer.counts;
            let unknown = self.replies.iter().filter(unknown).map(|(slot, _)| *slot).collect();
            return GetResponse::Fail { answers: self.answers(), unknown };
        }
        let holders: Vec<Slot> = self.slots_where(|item| item.same_metadata(&self.merged));
        let differs = |item: &Siblings| !item.same_metadata(&self.merged);
        let differ = self.replies.iter().any(|(_, answer)| answer.item.as_ref().is_some_and(differs));
        if differ { GetResponse::Store { holders } } else { GetResponse::Reply }
    }

    /// What is left to do for the replicas that answered.
    #[must_use]
    pub fn final_action(&self) -> GetFinalAction {
        let stale = self.slots_where(|item| !item.same_metadata(&self.merged));
        if stale.is_empty() { GetFinalAction::Nothing } else { GetFinalAction::Repair(stale) }
    }

    fn slots_where(&self, predicate: impl Fn(&Siblings) -> bool) -> Vec<Slot> {
        let with = |(slot, answer): &(Slot, SlotReply)| answer.item.as_ref().is_some_and(&predicate).then_some(*slot);
        self.replies.iter().filter_map(with).collect()
    }
}

/// Joins an answer into what was merged so far; either may lack values that the other has.
fn merge_into(merged: &mut Siblings, item: &Siblings, policy: ConflictPolicy) {
    if merged.is_empty() {
        item.clone_into(merged);
        return;
    }
    merged.fill_values(item);
    if !item.same_metadata(merged) {
        merged.join(item, policy);
    }
}
