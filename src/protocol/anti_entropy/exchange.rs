//! One exchange, as the replica sees it that began it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::merkle::{FANOUT, MerkleTree, running_hash};

/// Items on their way at once.
const SYNCS_IN_FLIGHT_MAX: usize = 8;

/// One of the two replicas of an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExchangeSide {
    /// This replica's.
    Local,
    /// The other one's.
    Remote,
}

/// An item that is not the same on both sides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemDiff {
    /// Its key.
    pub key: Bytes,
    /// The other replica has something there.
    pub on_remote: bool,
}

/// What the exchange wants next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExchangeStep {
    /// The other replica's sums of the leaves below these inner nodes; when there are none, of the inner nodes, unless
    /// the roots are equal: then none.
    Compare(Vec<u8>),
    /// A pause, then [`Exchange::handle_pause`].
    Pause,
    /// A page of this replica's items of a leaf, after a key.
    ListLocal(u16, Bytes),
    /// The other replica's items of a stretch, unless they are the same.
    MatchRemote(LeafRange),
    /// An item made the same on both sides, then [`Exchange::handle_synced`].
    Sync(ItemDiff),
    /// It is over.
    Done(ExchangeOutcome),
}

/// A stretch of a leaf, and what this replica has in it: what a page of 1,024 items comes down to when both have the
/// same ones, however many items a wide key has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafRange {
    /// Which leaf.
    pub leaf: u16,
    /// Strictly after this key; empty for the leaf's beginning.
    pub after: Bytes,
    /// Up to this key, inclusive; empty for the leaf's end.
    pub until: Bytes,
    /// The running hash of this replica's items in it.
    pub hash: u64,
}

/// How an exchange ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExchangeOutcome {
    /// Everything that differed and could be read was made equal.
    Completed {
        /// So many items.
        synced: u64,
        /// So many could not be read on one side, or are lost there: they have to be restored before the two agree.
        unreadable: u64,
    },
    /// Something could not be read, sent or confirmed.
    Failed,
}

/// What became of an item that was to be made the same on both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncResult {
    /// It is the same.
    Synced,
    /// One side's copy is damaged, or its disk has no room for it: the two do not agree, and others may be moved.
    Unreadable,
    /// It was not sent, or not confirmed.
    Failed,
}

/// One side's items of the leaf that is being compared.
#[derive(Debug, Default)]
struct LeafCursor {
    items: VecDeque<(Bytes, u64)>,
    /// Everything up to this key is known.
    last_key: Bytes,
    /// Ours: there is nothing in the leaf after these. Theirs: everything up to the last of ours was told.
    exhausted: bool,
    requested: bool,
}

#[derive(Debug)]
enum ExchangeStage {
    Inner,
    Leaves,
    Pause,
    RecheckLeaves,
    Items,
    Done,
}

/// One exchange.
#[derive(Debug)]
pub struct Exchange {
    stage: ExchangeStage,
    /// Inner nodes that differ.
    inner: Vec<u8>,
    /// Leaves that differed the first time, and both sides' sums.
    differing_leaves: BTreeMap<u16, (u64, u64)>,
    /// Leaves whose sums were the same the second time: nobody writes there.
    idle_leaves: BTreeSet<u16>,
    /// Leaves to be compared item by item; the first is being compared.
    leaves: VecDeque<u16>,
    /// Some item of that one is not the same on both sides.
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
    /// Begins by asking for the inner sums.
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

    /// Whether one of the two disks has lost something without a word.
    #[must_use]
    pub const fn found_corruption(&self) -> bool {
        self.found_corruption
    }

    /// What is to be done next, in order.
    pub fn next_step(&mut self) -> Option<ExchangeStep> {
        self.steps.pop_front()
    }

    /// The other replica's sums came. Too few or too many are no answer.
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

    /// The pause is over.
    pub fn handle_pause(&mut self) {
        if matches!(self.stage, ExchangeStage::Pause) {
            self.stage = ExchangeStage::RecheckLeaves;
            self.steps.push_back(ExchangeStep::Compare(self.inner.clone()));
        }
    }

    /// A page of a side's items came. One that does not rise ends the exchange: it would never end by itself.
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
            // A new stretch: of the other side nothing is known in it.
            ExchangeSide::Local => self.remote.exhausted = false,
            ExchangeSide::Remote if self.remote.exhausted => self.remote.last_key = until,
            ExchangeSide::Remote => {}
        }
        self.compare_items();
    }

    /// The other replica has the same items in the stretch.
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

    /// Up to where the present stretch goes; empty for the leaf's end.
    fn range_end(&self) -> Bytes {
        if self.local.exhausted { Bytes::new() } else { self.local.last_key.clone() }
    }

    /// An item is the same on both sides now, or could not be made so.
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

    /// Something that the exchange needs cannot be had.
    pub fn fail(&mut self) {
        self.finish(ExchangeOutcome::Failed);
    }

    fn diff_leaves(&self, ours: &MerkleTree, theirs: &[u64]) -> BTreeMap<u16, (u64, u64)> {
        let mut differing = BTreeMap::new();
        for (inner, theirs) in self.inner.iter().zip(theirs.chunks(FANOUT)) {
            let first = u16::from(*inner) * u16::try_from(FANOUT).expect("64 fits");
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
        // Of no stretch is everything known.
        self.remote = LeafCursor { exhausted: true, ..LeafCursor::default() };
    }

    /// Asks for what is compared next: a page of ours, then theirs of the same stretch.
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

    /// Walks both lists in step, as far as both are known.
    fn compare_items(&mut self) {
        while !self.leaves.is_empty() {
            let unknown = self.remote.items.is_empty() && !self.remote.exhausted;
            let done = self.local.items.is_empty() && self.remote.items.is_empty() && self.remote.exhausted;
            if unknown || (done && !self.local.exhausted) {
                self.request_page();
                break;
            }
            // The next keys are compared only when there is room for what may come of it.
            if self.pending.len() >= SYNCS_IN_FLIGHT_MAX {
                break;
            }
            match (self.local.items.front(), self.remote.items.front()) {
                (None, None) => {
                    // A tree says what should be on its disk, and a list what is there. Where the trees differ, nobody
                    // writes, and the lists are equal, a disk has silently lost a record.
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
