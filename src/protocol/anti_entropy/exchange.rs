//! The state machine of the replica that initiates an anti-entropy exchange.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::merkle::{FANOUT, MerkleTree, running_hash};

/// The maximum number of differing items that one anti-entropy round syncs concurrently.
const SYNCS_IN_FLIGHT_MAX: usize = 8;

/// One of the two replicas in an anti-entropy exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExchangeSide {
    /// This replica, which started the anti-entropy round.
    Local,
    /// The peer replica.
    Remote,
}

/// An item that differs between the two replicas in an anti-entropy exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemDiff {
    /// The item's storage key.
    pub key: Bytes,
    /// Whether the peer has a copy of the item.
    pub on_remote: bool,
}

/// An action that the caller must perform to advance an anti-entropy exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExchangeStep {
    /// Request Merkle tree hashes from the peer. A non-empty list names the inner nodes whose leaf hashes are needed.
    /// An empty list requests the hashes of the inner nodes themselves, which the peer omits if the roots of both trees
    /// are equal.
    Compare(Vec<u8>),
    /// Wait for writes in flight to arrive, then call [`Exchange::handle_pause`].
    Pause,
    /// List one page of the local items in the given Merkle tree leaf, starting after the given key.
    ListLocal(u16, Bytes),
    /// Send the peer a hash of the local items in a key range. The peer lists its own items in that range only if their
    /// hash differs.
    MatchRemote(LeafRange),
    /// Merge the item on both replicas, then call [`Exchange::handle_synced`].
    Sync(ItemDiff),
    /// The anti-entropy round has ended.
    Done(ExchangeOutcome),
}

/// A key range within a Merkle leaf, with the hash of the local items in that range.
///
/// If the replicas agree, this one hash replaces a listing of up to 1,024 items. That keeps exchanges cheap for keys
/// with many items, which all fall into one leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafRange {
    /// The index of the Merkle leaf.
    pub leaf: u16,
    /// The exclusive lower bound, or empty for the start of the leaf.
    pub after: Bytes,
    /// The inclusive upper bound, or empty for the end of the leaf.
    pub until: Bytes,
    /// The running hash of the local items in the range.
    pub hash: u64,
}

/// The result of an anti-entropy exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExchangeOutcome {
    /// All differing items that were readable have been synced.
    Completed {
        /// The number of items synced.
        synced: u64,
        /// The number of items that are unreadable or lost on one replica. The replicas do not agree until these items
        /// are repaired.
        unreadable: u64,
    },
    /// The anti-entropy round was aborted because a read or a request failed.
    Failed,
}

/// The result of syncing one item between two replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncResult {
    /// Both replicas have the same copy.
    Synced,
    /// The item could not be synced, because one replica has a corrupt copy or too little disk space. Anti-entropy
    /// continues with other items.
    Unreadable,
    /// The item was not sent or not acknowledged.
    Failed,
}

/// A position in one replica's item listing for the Merkle leaf being compared.
#[derive(Debug, Default)]
struct LeafCursor {
    items: VecDeque<(Bytes, u64)>,
    /// The key up to which items have been listed.
    last_key: Bytes,
    /// Whether this replica has no more items to list for the anti-entropy comparison. The local listing ends with the
    /// Merkle leaf. The peer's listing ends with the key range of the current local page.
    exhausted: bool,
    requested: bool,
}

/// The current phase of an anti-entropy exchange.
#[derive(Debug)]
enum ExchangeStage {
    Inner,
    Leaves,
    Pause,
    RecheckLeaves,
    Items,
    Done,
}

/// The state machine for one anti-entropy round between two replicas of a partition.
#[derive(Debug)]
pub struct Exchange {
    stage: ExchangeStage,
    /// The indexes of the inner Merkle nodes that differ.
    inner: Vec<u8>,
    /// The Merkle leaves that differed in the first comparison, with their local and remote hashes.
    differing_leaves: BTreeMap<u16, (u64, u64)>,
    /// The Merkle leaves that differ between the replicas but are not being written to: their hashes stayed the same
    /// while anti-entropy waited for writes in flight.
    idle_leaves: BTreeSet<u16>,
    /// The Merkle leaves that anti-entropy still has to compare item by item. The first one is in progress.
    leaves: VecDeque<u16>,
    /// Whether a differing item has been found in the current leaf.
    leaf_differs: bool,
    local: LeafCursor,
    remote: LeafCursor,
    pending: VecDeque<ItemDiff>,
    in_flight: usize,
    synced: u64,
    unreadable: u64,
    found_corruption: bool,
    steps: VecDeque<ExchangeStep>,
}

impl Default for Exchange {
    fn default() -> Self {
        Self::new()
    }
}

impl Exchange {
    /// Creates an anti-entropy round whose first step requests the hashes of the inner nodes of the peer's Merkle tree.
    #[must_use]
    pub fn new() -> Self {
        Self {
            stage: ExchangeStage::Inner,
            inner: Vec::new(),
            differing_leaves: BTreeMap::new(),
            idle_leaves: BTreeSet::new(),
            leaves: VecDeque::new(),
            leaf_differs: false,
            local: LeafCursor::default(),
            remote: LeafCursor::default(),
            pending: VecDeque::new(),
            in_flight: 0,
            synced: 0,
            unreadable: 0,
            found_corruption: false,
            steps: VecDeque::from([ExchangeStep::Compare(Vec::new())]),
        }
    }

    /// Returns whether this anti-entropy round found that one replica's disk has silently lost an item.
    #[must_use]
    pub const fn found_corruption(&self) -> bool {
        self.found_corruption
    }

    /// Returns the next step for the caller to perform, if any.
    pub fn next_step(&mut self) -> Option<ExchangeStep> {
        self.steps.pop_front()
    }

    /// Compares the Merkle tree hashes that the peer sent with the local ones. The anti-entropy round fails if the peer
    /// sent the wrong number of hashes.
    pub fn handle_sums(&mut self, ours: &MerkleTree, theirs: &[u64]) {
        if !ours.is_ready() {
            return self.finish(ExchangeOutcome::Failed);
        }
        match self.stage {
            ExchangeStage::Inner if theirs.is_empty() => {
                self.finish(ExchangeOutcome::Completed { synced: 0, unreadable: 0 });
            }
            ExchangeStage::Inner if theirs.len() == FANOUT => {
                let differs = |(at, (ours, theirs)): (u8, (&u64, &u64))| (ours != theirs).then_some(at);
                self.inner = (0..).zip(ours.inner().iter().zip(theirs)).filter_map(differs).collect();
                if self.inner.is_empty() {
                    return self.finish(ExchangeOutcome::Completed { synced: 0, unreadable: 0 });
                }
                self.stage = ExchangeStage::Leaves;
                self.steps.push_back(ExchangeStep::Compare(self.inner.clone()));
            }
            ExchangeStage::Leaves if theirs.len() == self.inner.len() * FANOUT => {
                self.differing_leaves = self.diff_leaves(ours, theirs);
                if self.differing_leaves.is_empty() {
                    return self.finish(ExchangeOutcome::Completed { synced: 0, unreadable: 0 });
                }
                self.stage = ExchangeStage::Pause;
                self.steps.push_back(ExchangeStep::Pause);
            }
            ExchangeStage::RecheckLeaves if theirs.len() == self.inner.len() * FANOUT => {
                let rechecked = self.diff_leaves(ours, theirs);
                self.leaves =
                    self.differing_leaves.keys().filter(|leaf| rechecked.contains_key(*leaf)).copied().collect();
                let same = |(leaf, sums): (&u16, &(u64, u64))| (rechecked.get(leaf) == Some(sums)).then_some(*leaf);
                self.idle_leaves = self.differing_leaves.iter().filter_map(same).collect();
                self.stage = ExchangeStage::Items;
                self.start_leaf();
                self.compare_items();
            }
            _ => self.finish(ExchangeOutcome::Failed),
        }
    }

    /// Resumes the anti-entropy round after the wait for writes in flight that [`ExchangeStep::Pause`] requested.
    pub fn handle_pause(&mut self) {
        if matches!(self.stage, ExchangeStage::Pause) {
            self.stage = ExchangeStage::RecheckLeaves;
            self.steps.push_back(ExchangeStep::Compare(self.inner.clone()));
        }
    }

    /// Handles a page of item keys and hashes that one replica listed for anti-entropy. If the keys do not ascend, the
    /// anti-entropy round fails, because it might otherwise never end.
    pub fn handle_items(&mut self, side: ExchangeSide, items: Vec<(Bytes, u64)>, more: bool) {
        let until = self.range_end();
        let cursor = match side {
            ExchangeSide::Local => &mut self.local,
            ExchangeSide::Remote => &mut self.remote,
        };
        if !cursor.requested {
            return;
        }
        cursor.requested = false;
        let mut last = cursor.last_key.clone();
        for (key, _) in &items {
            let beyond = side == ExchangeSide::Remote && !until.is_empty() && *key > until;
            if *key <= last || beyond {
                return self.finish(ExchangeOutcome::Failed);
            }
            last = key.clone();
        }
        cursor.exhausted = !more || items.is_empty();
        cursor.last_key = last;
        cursor.items.extend(items);
        match side {
            // A local page starts a new key range, which the peer has not listed yet.
            ExchangeSide::Local => self.remote.exhausted = false,
            ExchangeSide::Remote if self.remote.exhausted => self.remote.last_key = until,
            ExchangeSide::Remote => {}
        }
        self.compare_items();
    }

    /// Handles the peer's confirmation that it has the same items in the current key range.
    pub fn handle_match(&mut self) {
        if !self.remote.requested {
            return;
        }
        self.remote.requested = false;
        self.remote.exhausted = true;
        self.remote.last_key = self.range_end();
        self.local.items.clear();
        self.compare_items();
    }

    /// Returns the last key of the range being compared, or an empty key if the range extends to the end of the Merkle
    /// leaf.
    fn range_end(&self) -> Bytes {
        if self.local.exhausted { Bytes::new() } else { self.local.last_key.clone() }
    }

    /// Records the outcome of merging one differing item on both replicas during anti-entropy.
    pub fn handle_synced(&mut self, result: SyncResult) {
        if matches!(self.stage, ExchangeStage::Done) {
            return;
        }
        match result {
            SyncResult::Failed => return self.finish(ExchangeOutcome::Failed),
            SyncResult::Synced => self.synced += 1,
            SyncResult::Unreadable => self.unreadable += 1,
        }
        self.in_flight = self.in_flight.saturating_sub(1);
        self.compare_items();
    }

    /// Aborts the anti-entropy round because the caller could not perform one of its steps.
    pub fn fail(&mut self) {
        self.finish(ExchangeOutcome::Failed);
    }

    fn diff_leaves(&self, ours: &MerkleTree, theirs: &[u64]) -> BTreeMap<u16, (u64, u64)> {
        let mut differing = BTreeMap::new();
        for (inner, theirs) in self.inner.iter().zip(theirs.chunks(FANOUT)) {
            let first = u16::from(*inner) * u16::try_from(FANOUT).expect("FANOUT fits in a u16");
            for (leaf, (ours, theirs)) in (first..).zip(ours.leaves(usize::from(*inner)).iter().zip(theirs)) {
                if ours != theirs {
                    differing.insert(leaf, (*ours, *theirs));
                }
            }
        }
        differing
    }

    fn start_leaf(&mut self) {
        self.leaf_differs = false;
        self.local = LeafCursor::default();
        // There is no key range yet, so there is nothing for the peer to list.
        self.remote = LeafCursor { exhausted: true, ..LeafCursor::default() };
    }

    /// Requests the next page of items for anti-entropy to compare: first the local items, then the peer's items in the
    /// same key range.
    fn request_page(&mut self) {
        let Some(leaf) = self.leaves.front().copied() else { return };
        if self.local.requested || self.remote.requested {
            return;
        }
        if self.remote.exhausted {
            self.local.requested = true;
            self.steps.push_back(ExchangeStep::ListLocal(leaf, self.local.last_key.clone()));
            return;
        }
        self.remote.requested = true;
        let (after, until) = (self.remote.last_key.clone(), self.range_end());
        let hash = running_hash(self.local.items.iter().map(|(key, hash)| (key, *hash)));
        self.steps.push_back(ExchangeStep::MatchRemote(LeafRange { leaf, after, until, hash }));
    }

    /// Compares the item keys and hashes that both replicas have listed so far, and starts syncing the items that
    /// differ.
    fn compare_items(&mut self) {
        while !self.leaves.is_empty() {
            let unknown = self.remote.items.is_empty() && !self.remote.exhausted;
            let done = self.local.items.is_empty() && self.remote.items.is_empty() && self.remote.exhausted;
            if unknown || (done && !self.local.exhausted) {
                self.request_page();
                break;
            }
            // Stop comparing while the queue of differences is full.
            if self.pending.len() >= SYNCS_IN_FLIGHT_MAX {
                break;
            }
            match (self.local.items.front(), self.remote.items.front()) {
                (None, None) => {
                    // A tree describes what should be on the disk, and a listing what actually is. If an idle leaf
                    // differs although its listings are equal, a disk has silently lost a record.
                    let idle = self.leaves.pop_front().is_some_and(|leaf| self.idle_leaves.contains(&leaf));
                    self.unreadable += u64::from(idle && !self.leaf_differs);
                    self.found_corruption |= idle && !self.leaf_differs;
                    self.start_leaf();
                }
                (Some((key, _)), None) => {
                    self.leaf_differs = true;
                    self.pending.push_back(ItemDiff { key: key.clone(), on_remote: false });
                    self.local.items.pop_front();
                }
                (None, Some((key, _))) => {
                    self.leaf_differs = true;
                    self.pending.push_back(ItemDiff { key: key.clone(), on_remote: true });
                    self.remote.items.pop_front();
                }
                (Some((ours, our_hash)), Some((theirs, their_hash))) => {
                    let order = ours.cmp(theirs);
                    self.leaf_differs |= order.is_ne() || our_hash != their_hash;
                    if order.is_lt() {
                        self.pending.push_back(ItemDiff { key: ours.clone(), on_remote: false });
                    } else if order.is_gt() || our_hash != their_hash {
                        self.pending.push_back(ItemDiff { key: theirs.clone(), on_remote: true });
                    }
                    if order.is_le() {
                        self.local.items.pop_front();
                    }
                    if order.is_ge() {
                        self.remote.items.pop_front();
                    }
                }
            }
        }
        while self.in_flight < SYNCS_IN_FLIGHT_MAX {
            let Some(difference) = self.pending.pop_front() else { break };
            self.in_flight += 1;
            self.steps.push_back(ExchangeStep::Sync(difference));
        }
        if self.leaves.is_empty() && self.in_flight == 0 && self.pending.is_empty() {
            let Self { synced, unreadable, .. } = *self;
            self.finish(ExchangeOutcome::Completed { synced, unreadable });
        }
    }

    fn finish(&mut self, outcome: ExchangeOutcome) {
        if !matches!(self.stage, ExchangeStage::Done) {
            self.stage = ExchangeStage::Done;
            self.steps.clear();
            self.steps.push_back(ExchangeStep::Done(outcome));
        }
    }
}
