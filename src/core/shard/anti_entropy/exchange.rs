//! The state machine of the replica that initiates an anti-entropy exchange.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{FANOUT, MerkleTree, leaf_of};
use quorate_protocol::replica::{DigestRange, ItemPage};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{DiffReply, DiffRequest};

use super::diff::DiffCursor;

/// The number of differing items that an exchange with a nearby peer syncs concurrently.
const NEARBY_WINDOW: usize = 8;

/// An action that the caller must perform to advance an anti-entropy exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ExchangeStep {
    /// Request Merkle tree hashes from the peer. A non-empty list names the inner nodes whose leaf hashes are needed.
    /// An empty list requests the hashes of the inner nodes themselves, which the peer omits if the roots of both trees
    /// are equal.
    Compare(Vec<u8>),
    /// Wait for writes in flight to arrive, then call [`Exchange::handle_pause`].
    Pause,
    /// List a page of the local digest index, then call [`Exchange::handle_page`].
    ListLocal(DigestRange),
    /// Send the request to the peer, then call [`Exchange::handle_diff`].
    Diff(DiffRequest),
    /// Merge the item with this storage key on both replicas, then call [`Exchange::handle_synced`].
    Sync(Bytes),
    /// The anti-entropy round has ended.
    Done(ExchangeOutcome),
}

/// The result of an anti-entropy exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExchangeOutcome {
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
pub(crate) enum SyncResult {
    /// The records were equal already, although their index rows differed when they were listed.
    Identical,
    /// The records differed, and both replicas now have their merge.
    Synced,
    /// The item could not be synced, because one replica cannot read it or has too little disk space. Anti-entropy
    /// continues with other items.
    Unreadable,
    /// The item was not sent or not acknowledged.
    Failed,
}

/// The current phase of an anti-entropy exchange.
#[derive(Debug)]
enum ExchangeStage {
    Inner,
    Leaves,
    Pause,
    RecheckLeaves,
    /// The pass over the items has no request outstanding.
    Items,
    LocalPage,
    RemoteDiff,
    /// The leaves in which no records differed are being compared a last time.
    UnexplainedLeaves,
    Done,
}

/// The state machine for one anti-entropy round between two replicas of a partition.
#[derive(Debug)]
pub(crate) struct Exchange {
    partition: PartitionId,
    partition_bits: u32,
    stage: ExchangeStage,
    /// The indexes of the inner Merkle nodes that differ.
    inner: Vec<u8>,
    /// The Merkle leaves that differed in the first comparison, with their local and remote hashes. A leaf is removed
    /// once a write or a differing record explains its difference.
    differing_leaves: BTreeMap<u16, (u64, u64)>,
    cursor: DiffCursor,
    pending: VecDeque<Bytes>,
    in_flight: usize,
    /// The limit on `in_flight`.
    window: usize,
    /// The number of rows read from the local digest index.
    listed: u64,
    synced: u64,
    unreadable: u64,
    found_corruption: bool,
    steps: VecDeque<ExchangeStep>,
}

impl Exchange {
    /// Creates an anti-entropy round whose first step requests the hashes of the inner nodes of the peer's Merkle tree.
    #[must_use]
    pub(crate) fn new(partition: PartitionId, partition_bits: u32) -> Self {
        Self {
            partition,
            partition_bits,
            stage: ExchangeStage::Inner,
            inner: Vec::new(),
            differing_leaves: BTreeMap::new(),
            cursor: DiffCursor::default(),
            pending: VecDeque::new(),
            in_flight: 0,
            window: NEARBY_WINDOW,
            listed: 0,
            synced: 0,
            unreadable: 0,
            found_corruption: false,
            steps: VecDeque::from([ExchangeStep::Compare(Vec::new())]),
        }
    }

    /// Returns whether this anti-entropy round found that one replica's disk has silently lost an item.
    #[must_use]
    pub(crate) const fn found_corruption(&self) -> bool {
        self.found_corruption
    }

    /// Returns the number of listed rows beyond those that the synced items were worth.
    #[must_use]
    pub(crate) const fn rows_listed_in_vain(&self) -> u64 {
        /// Syncing an item costs about as much as listing this many rows.
        const ROWS_PER_SYNC: u64 = 100;
        self.listed.saturating_sub(self.synced.saturating_mul(ROWS_PER_SYNC))
    }

    /// Sets the number of items that are synced concurrently from the next input on.
    pub(crate) fn set_window(&mut self, items: usize) {
        self.window = items.max(1);
    }

    /// Returns the next step for the caller to perform, if any.
    pub(crate) fn next_step(&mut self) -> Option<ExchangeStep> {
        self.steps.pop_front()
    }

    /// Compares the Merkle tree hashes that the peer sent with the local ones. The anti-entropy round fails if the peer
    /// sent the wrong number of hashes.
    pub(crate) fn handle_sums(&mut self, ours: &MerkleTree, theirs: &[u64]) {
        if !ours.is_ready() {
            return self.finish(ExchangeOutcome::Failed);
        }
        match self.stage {
            ExchangeStage::Inner if theirs.is_empty() => {
                self.complete();
            }
            ExchangeStage::Inner if theirs.len() == FANOUT => {
                let differs = |(at, (ours, theirs)): (u8, (&u64, &u64))| (ours != theirs).then_some(at);
                self.inner = (0..).zip(ours.inner().iter().zip(theirs)).filter_map(differs).collect();
                if self.inner.is_empty() {
                    return self.complete();
                }
                self.stage = ExchangeStage::Leaves;
                self.steps.push_back(ExchangeStep::Compare(self.inner.clone()));
            }
            ExchangeStage::Leaves if theirs.len() == self.inner.len() * FANOUT => {
                self.differing_leaves = self.diff_leaves(ours, theirs);
                if self.differing_leaves.is_empty() {
                    return self.complete();
                }
                self.stage = ExchangeStage::Pause;
                self.steps.push_back(ExchangeStep::Pause);
            }
            ExchangeStage::RecheckLeaves if theirs.len() == self.inner.len() * FANOUT => {
                let rechecked = self.diff_leaves(ours, theirs);
                self.differing_leaves.retain(|leaf, _| rechecked.contains_key(leaf));
                if self.differing_leaves.is_empty() {
                    return self.complete();
                }
                self.cursor = DiffCursor::new(self.differing_leaves.keys().copied().collect());
                self.differing_leaves.retain(|leaf, sums| rechecked.get(leaf) == Some(sums));
                self.stage = ExchangeStage::Items;
                self.advance();
            }
            ExchangeStage::UnexplainedLeaves if theirs.len() == self.inner.len() * FANOUT => {
                // A hint or another exchange may have repaired the leaf since. If its hashes have not changed, one
                // replica's tree or index describes a record that its disk does not have.
                let rechecked = self.diff_leaves(ours, theirs);
                self.differing_leaves.retain(|leaf, sums| rechecked.get(leaf) == Some(sums));
                self.unreadable += self.differing_leaves.len() as u64;
                self.found_corruption = !self.differing_leaves.is_empty();
                self.complete();
            }
            _ => self.finish(ExchangeOutcome::Failed),
        }
    }

    /// Resumes the anti-entropy round after the wait for writes in flight that [`ExchangeStep::Pause`] requested.
    pub(crate) fn handle_pause(&mut self) {
        if matches!(self.stage, ExchangeStage::Pause) {
            self.stage = ExchangeStage::RecheckLeaves;
            self.steps.push_back(ExchangeStep::Compare(self.inner.clone()));
        }
    }

    /// Handles the page of the local digest index that [`ExchangeStep::ListLocal`] requested.
    pub(crate) fn handle_page(&mut self, page: ItemPage) {
        if matches!(self.stage, ExchangeStage::LocalPage) {
            self.listed += page.items.len() as u64;
            self.cursor.set_page(page);
            self.stage = ExchangeStage::Items;
            self.advance();
        }
    }

    /// Handles the peer's reply to an [`ExchangeStep::Diff`]. The exchange fails if the reply does not fit the request.
    pub(crate) fn handle_diff(&mut self, reply: DiffReply) {
        if matches!(self.stage, ExchangeStage::RemoteDiff) {
            let Some(differences) = self.cursor.apply(reply) else { return self.fail() };
            self.pending.extend(differences);
            self.stage = ExchangeStage::Items;
            self.advance();
        }
    }

    /// Records the outcome of merging the item with the storage key `key` on both replicas.
    pub(crate) fn handle_synced(&mut self, key: &[u8], result: SyncResult) {
        if matches!(self.stage, ExchangeStage::Done) {
            return;
        }
        match result {
            SyncResult::Failed => return self.fail(),
            SyncResult::Identical => {}
            SyncResult::Synced => self.synced += 1,
            SyncResult::Unreadable => self.unreadable += 1,
        }
        if result != SyncResult::Identical {
            let leaf = u16::try_from(leaf_of(key, self.partition_bits)).expect("a tree has 4,096 leaves");
            self.differing_leaves.remove(&leaf);
        }
        self.in_flight = self.in_flight.saturating_sub(1);
        self.advance();
    }

    /// Aborts the anti-entropy round because the caller could not perform one of its steps.
    pub(crate) fn fail(&mut self) {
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

    /// Starts syncing the differing items found so far. When all of them have started, continues the comparison.
    fn advance(&mut self) {
        while self.in_flight < self.window {
            let Some(difference) = self.pending.pop_front() else { break };
            self.in_flight += 1;
            self.steps.push_back(ExchangeStep::Sync(difference));
        }
        if !matches!(self.stage, ExchangeStage::Items) || !self.pending.is_empty() {
            return;
        }
        let (stage, step) = match self.cursor.request(self.partition) {
            Some(request) => (ExchangeStage::RemoteDiff, ExchangeStep::Diff(request)),
            None if !self.cursor.is_done() => {
                let range = self.cursor.local_range(self.partition, self.partition_bits);
                (ExchangeStage::LocalPage, ExchangeStep::ListLocal(range))
            }
            None if self.in_flight > 0 => return,
            None if self.differing_leaves.is_empty() => return self.complete(),
            None => (ExchangeStage::UnexplainedLeaves, ExchangeStep::Compare(self.inner.clone())),
        };
        self.stage = stage;
        self.steps.push_back(step);
    }

    fn complete(&mut self) {
        self.finish(ExchangeOutcome::Completed { synced: self.synced, unreadable: self.unreadable });
    }

    fn finish(&mut self, outcome: ExchangeOutcome) {
        if !matches!(self.stage, ExchangeStage::Done) {
            self.stage = ExchangeStage::Done;
            self.steps.clear();
            self.steps.push_back(ExchangeStep::Done(outcome));
        }
    }
}
