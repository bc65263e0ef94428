//! Counts and merges the replies to a quorum read.
//!
//! For a large item, most replicas send only the *item header*, which lists the versions without their values. Headers
//! are enough to count the quorum, merge and decide on read repair. A merged item that lacks a value must never be
//! returned or sent, so missing values are fetched from a replica that has them:
//!
//! ```text
//!   full copy {a} + header {a}      merged {a} is complete: nothing to fetch
//!   full copy {a} + header {a, b}   merged {a, b} lacks b: next_fetch requests b from the header's sender
//!   the fetch fails                 the sender counts as unknown, and its header is discarded
//! ```
//!
//! Monotonic reads require 2R > N, such as R = 2 and N = 3. Any two reads then have an owner in common, and the first
//! read has written back any differences before it replied. With R = 1, a read never sees a difference.

use quorate_protocol::version::{ConflictPolicy, Dot, Dots, Siblings};

use super::{JointQuorum, QuorumStatus, Slot, SlotSet};

/// One replica's reply to a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplicaRead {
    /// The replica's full copy. An absent item is represented as an empty one.
    Full {
        /// The replica's copy of the item.
        item: Siblings,
        /// Whether the replica may have lost acknowledged writes. If so, its data is merged, but its reply does not
        /// count toward R. See invariant I4 (unknown is not absent).
        unverified: bool,
    },
    /// The replica's version metadata without the values, similar to a digest read. The replica has these versions and
    /// has verified their checksums.
    Header {
        /// The replica's copy, with empty values.
        item: Siblings,
        /// The dots of the versions whose values were omitted.
        missing_values: Dots,
        /// Whether the replica may have lost acknowledged writes, in which case its reply does not count toward R.
        unverified: bool,
    },
    /// The replica did not reply or cannot read its copy. This must not be taken to mean that the item is absent
    /// (invariant I4).
    Unknown,
}

impl ReplicaRead {
    /// Returns whether the reply counts toward R.
    #[must_use]
    pub(crate) const fn counts(&self) -> bool {
        matches!(self, Self::Full { unverified: false, .. } | Self::Header { unverified: false, .. })
    }
}

/// The coordinator's next action once a read quorum is met or has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GetResponse {
    /// All replies agree, so the coordinator can reply to the client.
    Reply,
    /// The replicas returned different copies, so W owners must store the merged item before the client gets it.
    /// Otherwise a later read could return older data, violating invariant I9 (strict reads are monotonic).
    Store {
        /// The replicas that already have the merged item, as positions in the partition's owner list.
        holders: Vec<Slot>,
    },
    /// The quorum cannot be met.
    Fail {
        /// The number of replies that counted toward R.
        counted: u8,
        /// The replicas that do not count toward R because they failed or may have lost acknowledged writes.
        unknown: Vec<Slot>,
    },
}

/// The state machine that counts and merges the replicas' replies to one read.
#[derive(Debug, Clone)]
pub(crate) struct ReadQuorum {
    quorums: JointQuorum,
    policy: ConflictPolicy,
    merged: Siblings,
    replies: Vec<(Slot, SlotReply)>,
    /// The merged replies of the fallbacks alone.
    fallback_merged: Siblings,
    /// The IDs of the versions whose values a replica omitted from its reply. If such a version is empty in `merged`,
    /// its value must be fetched.
    dots_with_values: Dots,
    fetches: Vec<ValueFetch>,
    /// Whether a fallback may still reply in place of a failed owner.
    fallbacks_expected: bool,
    /// Whether other nodes may count in place of failed owners (see [`Self::with_substitutes`]).
    has_substitutes: bool,
    /// The replicas whose copies are unchecked (see [`Self::mark_unchecked`]).
    unchecked: SlotSet,
    /// The owners that count only through the hint of a fallback.
    substituted: SlotSet,
}

/// One replica's recorded reply to a read, and whether it counts toward R.
#[derive(Debug, Clone)]
struct SlotReply {
    counts: bool,
    /// The replica's copy of the item, possibly without the values, or `None` if the replica failed.
    item: Option<Siblings>,
}

/// An outstanding request for values that a replica omitted from its read reply.
#[derive(Debug, Clone)]
struct ValueFetch {
    from: Slot,
    dots: Vec<Dot>,
    /// Whether the fetch is overdue, so that another replica may be queried for the same values.
    slow: bool,
}

impl ReadQuorum {
    /// Creates the state of a read that needs a quorum in each replica set of a partition.
    #[must_use]
    pub(crate) fn new(quorums: JointQuorum, policy: ConflictPolicy) -> Self {
        Self {
            policy,
            merged: Siblings::default(),
            replies: Vec::with_capacity(quorums.slots().count()),
            fallback_merged: Siblings::default(),
            dots_with_values: Dots::new(),
            fetches: Vec::new(),
            fallbacks_expected: false,
            has_substitutes: false,
            unchecked: SlotSet::default(),
            substituted: SlotSet::default(),
            quorums,
        }
    }

    /// Sets whether other nodes may count in place of failed owners, as in a sloppy get. These are fallbacks with a
    /// hint and, while a partition moves, the owners in another replica set.
    #[must_use]
    pub(crate) fn with_substitutes(self, has_substitutes: bool) -> Self {
        Self { has_substitutes, ..self }
    }

    /// Records that a replica's copy is unchecked. Its reply counts only once every owner has sent its copy. If the
    /// read allows substitutes, it suffices that every owner has replied or failed.
    pub(crate) fn mark_unchecked(&mut self, slot: Slot) {
        self.unchecked.insert(slot);
    }

    /// Returns whether the read allows substitutes and has unchecked copies, for [`Self::count_unchecked`].
    #[must_use]
    pub(crate) fn may_count_unchecked(&self) -> bool {
        self.has_substitutes && self.unchecked.count() > 0
    }

    /// Lets the unchecked copies so far count, because the remaining owners are presumed unresponsive.
    pub(crate) fn count_unchecked(&mut self) {
        self.unchecked = SlotSet::default();
    }

    /// Returns whether the given replica's copy is unchecked.
    #[must_use]
    pub(crate) const fn is_unchecked(&self, slot: Slot) -> bool {
        self.unchecked.contains(slot)
    }

    /// Records one replica's reply to the read.
    ///
    /// A second reply from the same replica is ignored, unless omitted values are being fetched from it. In that case a
    /// full copy replaces its earlier metadata-only reply, and [`ReplicaRead::Unknown`] discards that reply.
    pub(crate) fn add_result(&mut self, slot: Slot, reply: ReplicaRead) {
        if self.has_replied(slot) {
            return self.handle_fetch_miss(slot, reply);
        }
        let recorded = match reply {
            ReplicaRead::Unknown => SlotReply { counts: false, item: None },
            ReplicaRead::Full { item, unverified } => SlotReply { counts: !unverified, item: Some(item) },
            ReplicaRead::Header { item, missing_values, unverified } => {
                self.dots_with_values.extend(missing_values);
                SlotReply { counts: !unverified, item: Some(item) }
            }
        };
        if let Some(item) = &recorded.item {
            merge_into(&mut self.merged, item, self.policy);
        }
        self.replies.push((slot, recorded));
    }

    fn remerge(&mut self) {
        self.merged = self.fallback_merged.clone();
        for item in self.replies.iter().filter_map(|(_, recorded)| recorded.item.as_ref()) {
            merge_into(&mut self.merged, item, self.policy);
        }
    }

    /// Handles a replica that replied to a value fetch with something other than the requested values.
    fn handle_fetch_miss(&mut self, slot: Slot, reply: ReplicaRead) {
        if !self.fetches.iter().any(|fetch| fetch.from == slot) {
            return;
        }
        let recorded = match reply {
            ReplicaRead::Full { item, unverified } => SlotReply { counts: !unverified, item: Some(item) },
            // The replica cannot deliver the values that its header listed.
            ReplicaRead::Unknown => SlotReply { counts: false, item: None },
            // A duplicate of the first reply.
            ReplicaRead::Header { .. } => return,
        };
        self.fetches.retain(|fetch| fetch.from != slot);
        self.substituted.remove(slot);
        self.replies
            .iter_mut()
            .filter(|(reply_slot, _)| *reply_slot == slot)
            .for_each(|(_, existing)| *existing = recorded.clone());
        self.remerge();
    }

    /// Fills in the values that the given replica omitted from its read reply and has now sent. The caller must have
    /// verified their checksums.
    pub(crate) fn add_values(&mut self, slot: Slot, values: &Siblings) {
        self.fetches.retain(|fetch| fetch.from != slot);
        let item = self
            .replies
            .iter_mut()
            .find(|(reply_slot, _)| *reply_slot == slot)
            .and_then(|(_, recorded)| recorded.item.as_mut());
        if let Some(item) = item {
            item.fill_values(values);
            self.merged.fill_values(item);
        }
    }

    /// Returns whether the merged item has all its values. Until then it must not be returned, sent or stored.
    #[must_use]
    pub(crate) fn is_complete(&self) -> bool {
        self.dots_with_values.is_empty() || self.missing_values().next().is_none()
    }

    /// Returns the dots of the merged versions whose values have not been received.
    fn missing_values(&self) -> impl Iterator<Item = Dot> {
        let is_missing = |version: &&quorate_protocol::version::Version| {
            !version.tombstone && version.value.is_empty() && self.dots_with_values.contains(&version.dot)
        };
        self.merged.versions().iter().filter(is_missing).map(|version| version.dot)
    }

    /// Picks a replica to ask for values that were omitted from the read replies. Returns the replica and the IDs of
    /// the versions to fetch, or `None` if there is nothing more to request.
    pub(crate) fn next_fetch(&mut self) -> Option<(Slot, Vec<Dot>)> {
        let is_in_flight = |dot: &Dot| self.fetches.iter().any(|fetch| !fetch.slow && fetch.dots.contains(dot));
        let unrequested: Vec<Dot> = self.missing_values().filter(|dot| !is_in_flight(dot)).collect();
        // A replica that has missed a touch may have dropped the value, unless that has kept its expiry. The last touch
        // can reach such a value in the merge, so that no replica has the same metadata.
        let has = |recorded: &SlotReply, dot: Dot| {
            let listed = recorded.item.as_ref().and_then(|item| item.version(dot));
            listed
                .zip(self.merged.version(dot))
                .is_some_and(|(listed, merged)| listed.same_metadata(merged) || listed.lifetime.kept_since.is_some())
        };
        let is_fetching = |slot: Slot| self.fetches.iter().any(|fetch| fetch.from == slot);
        let from = unrequested.iter().find_map(|dot| {
            let holder = |(slot, recorded): &&(Slot, SlotReply)| !is_fetching(*slot) && has(recorded, *dot);
            self.replies.iter().find(holder).map(|(slot, recorded)| (*slot, recorded))
        });
        let (slot, recorded) = from?;
        let dots: Vec<Dot> = unrequested.into_iter().filter(|dot| has(recorded, *dot)).collect();
        self.fetches.push(ValueFetch { from: slot, dots: dots.clone(), slow: false });
        Some((slot, dots))
    }

    /// Marks all outstanding value fetches as overdue, so that the values may also be fetched from other replicas.
    pub(crate) fn mark_fetches_slow(&mut self) {
        self.fetches.iter_mut().for_each(|fetch| fetch.slow = true);
    }

    /// Returns the replicas from which values omitted from a read reply are still being fetched.
    pub(crate) fn fetching(&self) -> impl Iterator<Item = Slot> {
        self.fetches.iter().map(|fetch| fetch.from)
    }

    /// Sets whether a fallback may still reply in place of a failed owner, which keeps the read from failing.
    pub(crate) fn expect_fallbacks(&mut self, expected: bool) {
        self.fallbacks_expected = expected;
    }

    /// Merges the hinted writes that a fallback node returned for the read. If the read allows substitutes, the
    /// reply counts toward R in place of a failed owner.
    ///
    /// An empty reply does not count. A fallback knows only the writes that it received, so it cannot tell that the
    /// item is absent (invariant I4).
    pub(crate) fn add_fallback(&mut self, item: &Siblings) {
        if item.is_empty() {
            return;
        }
        merge_into(&mut self.fallback_merged, item, self.policy);
        merge_into(&mut self.merged, item, self.policy);
        if self.has_substitutes
            && let Some((slot, recorded)) = self.replies.iter_mut().find(|(_, recorded)| !recorded.counts)
        {
            recorded.counts = true;
            self.substituted.insert(*slot);
        }
    }

    /// Returns the copy of the item that the given replica sent for this read, if any. The copy may lack its values.
    #[must_use]
    pub(crate) fn copy_of(&self, slot: Slot) -> Option<&Siblings> {
        self.replies.iter().find(|(reply_slot, _)| *reply_slot == slot)?.1.item.as_ref()
    }

    /// Returns whether the given replica has replied to the read or failed.
    #[must_use]
    pub(crate) fn has_replied(&self, slot: Slot) -> bool {
        self.replies.iter().any(|(reply_slot, _)| *reply_slot == slot)
    }

    /// Returns whether the given replica's reply counts toward the read quorum R.
    #[must_use]
    pub(crate) fn is_counted(&self, slot: Slot) -> bool {
        self.replies.iter().any(|(reply_slot, recorded)| *reply_slot == slot && recorded.counts)
    }

    /// Returns the number of replies that count toward R.
    #[must_use]
    pub(crate) fn counted(&self) -> u8 {
        u8::try_from(self.classify_slots().0.count()).expect("there are at most SLOTS_MAX replies")
    }

    /// Returns how many more replicas the read must query to reach R, and which replicas are candidates. Assumes that
    /// all outstanding requests to the replicas in `queried` succeed.
    #[must_use]
    pub(crate) fn missing(&self, queried: SlotSet) -> (usize, SlotSet) {
        let (counting, uncounted) = self.classify_slots();
        self.quorums.missing(queried.difference(uncounted).difference(self.unchecked).union(counting))
    }

    /// Splits the replicas that have replied into those that count toward R and those that do not. An unchecked one is
    /// in neither set until all have replied.
    fn classify_slots(&self) -> (SlotSet, SlotSet) {
        let mut counting = SlotSet::default();
        let mut uncounted = SlotSet::default();
        for (slot, recorded) in &self.replies {
            if recorded.counts { counting.insert(*slot) } else { uncounted.insert(*slot) }
        }
        if !self.all_replied() {
            return (counting.difference(self.unchecked), uncounted);
        }
        if !self.has_substitutes && self.replies.iter().any(|(_, recorded)| recorded.item.is_none()) {
            return (counting.difference(self.unchecked), uncounted.union(self.unchecked));
        }
        (counting, uncounted)
    }

    /// Returns the owners whose own replies count toward R, and those whose replies do not. An owner that has yet to
    /// deliver values of the merged item is neither.
    #[must_use]
    pub(crate) fn classify_owners(&self) -> (SlotSet, SlotSet) {
        let (counting, uncounted) = self.classify_slots();
        let fetching = if self.is_complete() { SlotSet::default() } else { self.fetching().collect() };
        (counting.difference(self.substituted).difference(fetching), uncounted.union(self.substituted))
    }

    /// Returns whether the read quorum is met, pending or failed.
    #[must_use]
    pub(crate) fn status(&self) -> QuorumStatus {
        let (counting, uncounted) = self.classify_slots();
        match self.quorums.status(counting, uncounted) {
            QuorumStatus::Failed if self.fallbacks_expected => QuorumStatus::Pending,
            QuorumStatus::Failed if self.has_substitutes => self.quorums.status_with_lending(counting, uncounted),
            status => status,
        }
    }

    /// Returns whether every replica has replied or failed.
    #[must_use]
    pub(crate) fn all_replied(&self) -> bool {
        self.replies.len() >= self.quorums.slots().count()
    }

    /// Returns the merge of all replies. It may lack values unless [`ReadQuorum::is_complete`] is true.
    #[must_use]
    pub(crate) fn merged(&self) -> &Siblings {
        &self.merged
    }

    /// Returns the coordinator's next action. Call this once [`ReadQuorum::status`] is not `Pending`, or at the
    /// deadline.
    #[must_use]
    pub(crate) fn response(&self) -> GetResponse {
        if self.status() != QuorumStatus::Met {
            let unknown = |(_, recorded): &&(Slot, SlotReply)| !recorded.counts;
            let unknown = self.replies.iter().filter(unknown).map(|(slot, _)| *slot).collect();
            return GetResponse::Fail { counted: self.counted(), unknown };
        }
        let differs = |item: &Siblings| !item.same_metadata(&self.merged);
        let differ = self.replies.iter().any(|(_, recorded)| recorded.item.as_ref().is_some_and(differs));
        if differ {
            GetResponse::Store { holders: self.slots_where(|item| !differs(item)) }
        } else {
            GetResponse::Reply
        }
    }

    /// Returns the replicas whose replies differ from the merged item.
    #[must_use]
    pub(crate) fn stale(&self) -> Vec<Slot> {
        self.slots_where(|item| !item.same_metadata(&self.merged))
    }

    fn slots_where(&self, predicate: impl Fn(&Siblings) -> bool) -> Vec<Slot> {
        let with =
            |(slot, recorded): &(Slot, SlotReply)| recorded.item.as_ref().is_some_and(&predicate).then_some(*slot);
        self.replies.iter().filter_map(with).collect()
    }
}

/// Merges one replica's copy of an item into `merged`. If a version's value was omitted from one of the two, it is
/// taken from the other.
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
