//! The oracle: records every write with its causal context, and validates stored records and replies against them.
//!
//! The oracle observes the nodes from outside. Clients report their requests and replies to it. It also sees every
//! committed record, which is how it learns the dots of unacknowledged writes. It keeps a graph of writes per item:
//!
//! ```text
//!   w1 {}        -> dot a:1
//!   w2 {a:1}     -> dot b:1     b:1 replaces a:1
//!   w3 {a:1}     -> dot a:2     a:2 replaces a:1 and is a sibling of b:1
//! ```
//!
//! Every record and every reply has a version vector, and must meet these conditions:
//!
//! - No false dominance: every covered dot is either present or replaced by another covered dot.
//! - No false concurrency: no version that is present has replaced another that is present.
//! - I1 (dots are unique): every dot belongs to one write and one value.
//! - No phantoms: every value was written by a client.
//!
//! A check takes time linear in the item's history, which the workload bounds by switching to new keys.
//!
//! A write that two owners coordinated has duplicate dots. Any node may drop a dot once a receipt with its write ID has
//! been closed.
//!
//! # Limitations
//!
//! A write or delete without a context replaces what its coordinator read. The oracle infers that from the record in
//! which the write first appears. It has an independent lower bound only in runs in which quorums always reply.
//!
//! In a last-writer-wins table, a dot may also lose to one with a later timestamp. If the table's policy changes, it
//! may lose to a dot that has since been replaced, because the replica that dropped it may never have received the
//! replacement. A version that loses on its own coordinator is never stored, so the oracle learns of its write only
//! from an acknowledgment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, Layout, partition_of};
use quorate_protocol::types::limits::{MERGED_VERSIONS_MAX, VECTOR_ENTRIES_MAX};
use quorate_protocol::types::{Address, Expiry, Hlc, PartitionId, WriteId};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version, VersionVector};
use quorate_protocol::wire::WriteMode;

use super::history::{ClockRange, ItemHistory, ObservedVersion, WriteContext, is_delete};
use super::violation::{Checker, Violation};
use crate::node::owners_of;
use crate::workload::models::MODEL_TABLE;

/// A write as a simulated client sent it, kept to check the versions that nodes store for it.
#[derive(Debug)]
pub(crate) struct SentWrite {
    pub(crate) item: usize,
    pub(crate) mode: WriteMode,
    pub(crate) checksum: u64,
    pub(crate) expires_at: Expiry,
    pub(crate) context: CausalContext,
    pub(crate) sent_at: u64,
    /// The range of the nodes' wall clocks at `sent_at`.
    pub(crate) clock_range: ClockRange,
    /// The writes that were visible to strict reads when this write was sent. A pre-read that reaches a quorum of
    /// owners must find them all.
    pub(crate) visible: VersionVector,
    /// Whether the write is a strict overwrite, which must replace the `visible` writes.
    pub(crate) is_strict_overwrite: bool,
}

/// The history of one write ID, which the simulator uses to check retries and durability: its requests, coordinators
/// and acknowledgments.
#[derive(Debug)]
pub(crate) struct WriteHistory {
    /// The item of the latest request or acknowledgment. A cell whose ID has no time can choose another one.
    pub(crate) item: usize,
    /// The requests sent with this write ID. There is more than one if a call was retried or reused the ID.
    pub(crate) sent: Vec<SentWrite>,
    /// The nodes that received the write as coordinators, from a client or a peer. No other node may issue a dot for
    /// it: I3 (retries are idempotent).
    pub(crate) coordinators: Vec<u16>,
    /// The acknowledgments for `item` that the client received, each with its dot and its copies as `(node, fsynced)`.
    pub(crate) acked: Vec<(Dot, Vec<(u16, bool)>)>,
    /// Two counts taken when this write was last acknowledged: the coordinators that had received it, and the versions
    /// in the item's history. They determine which versions a delayed retry may have raced with.
    pub(crate) acked_after: (usize, usize),
}

/// The simulator's source of truth for checking stored items and replies: the history of all client writes and disk
/// commits.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    pub(crate) items: Vec<ItemHistory>,
    by_address: BTreeMap<Address, usize>,
    by_key: BTreeMap<Bytes, usize>,
    pub(crate) writes: BTreeMap<WriteId, WriteHistory>,
    /// The largest number of siblings seen in any stored copy of an item.
    pub(crate) versions_max: usize,
    /// The dots that first appeared in the latest commit.
    pub(crate) newest: Vec<Dot>,
    /// The write that the last dot in `newest` belongs to.
    pub(crate) newest_write: Option<WriteId>,
    /// The node that has issued each offered dot. Any other dot is issued by the node that first stores it.
    pub(crate) offerers: BTreeMap<Dot, u16>,
    /// The copy of its issuer on which each offered dot is based, unless that had none.
    pub(crate) offer_bases: BTreeMap<Dot, Siblings>,
    /// The sloppy puts that nodes have forwarded, as `(write, sender, receiver)`.
    pub(crate) sloppy_forwards: BTreeSet<(WriteId, u16, u16)>,
    /// The number of replicas that must acknowledge a write to guarantee that a retry is recognized as a duplicate.
    /// `None` if there is no such guarantee, because the simulation does not ensure that R replicas reply and remember
    /// their writes.
    remembered_quorum: Option<usize>,
    /// Whether partition ownership can change during the run.
    rebalancing: bool,
    /// Whether the conflict policies of tables can change during the run.
    policy_changes: bool,
    /// The partitions in which a read may miss a write, because an administrator accepted their loss or a move left a
    /// quorum of owners on the old replica configuration.
    pub(crate) unsafe_partitions: BTreeSet<PartitionId>,
    /// The current range of the nodes' wall clocks.
    pub(crate) clock_range: ClockRange,
}

/// The form in which a node stores an item: as an owner's copy or as a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyKind {
    /// A regular replica of the item, stored by an owner of its partition.
    Owner,
    /// A hint that a fallback stores for an owner.
    Hint {
        /// Whether the node that stores the hint knows the partition's owners.
        knows_config: bool,
    },
}

impl Oracle {
    /// Creates an oracle with an empty history. The arguments are described on the fields of the same names.
    pub(crate) fn new(remembered_quorum: Option<usize>, rebalancing: bool, policy_changes: bool) -> Self {
        Self { remembered_quorum, rebalancing, policy_changes, ..Self::default() }
    }

    /// Returns the index of the item at `address`, and starts tracking the item if it is new.
    pub(crate) fn get_or_insert_item(
        &mut self,
        address: &Address,
        layout: &Layout,
        initial_policy: ConflictPolicy,
    ) -> usize {
        if let Some(at) = self.by_address.get(address) {
            return *at;
        }
        let hash = KeyHash::of(address, layout.parameters().hash_seed);
        let partition = partition_of(hash, layout.partition_bits());
        let key = ItemKey::new(address, hash);
        let at = self.items.len();
        self.by_key.insert(key.as_bytes().clone(), at);
        self.by_address.insert(address.clone(), at);
        self.items.push(ItemHistory {
            address: address.clone(),
            key,
            partition,
            owners: owners_of(layout, partition),
            initial_policy,
            policy_changes: self.policy_changes,
            versions: Vec::new(),
            index_by_dot: BTreeMap::new(),
            closing_stamps: BTreeSet::new(),
            open_receipts: BTreeMap::new(),
            requested_expiries: BTreeSet::new(),
            closed_writes: BTreeSet::new(),
            required: VersionVector::new(),
            acked: VersionVector::new(),
            scanned_hashes: BTreeMap::new(),
            vanished_on: Vec::new(),
            destroyed: false,
            oldest_stamp: Hlc::MAX,
            hinted_only: BTreeMap::new(),
            rmw_sessions: None,
            indeterminate: 0,
        });
        at
    }

    /// Returns the index of a linearizable item, and starts tracking the item if it is new.
    pub(crate) fn register_index(&mut self, address: &Address, layout: &Layout) -> usize {
        self.get_or_insert_item(address, layout, ConflictPolicy::Siblings)
    }

    /// Returns the index of the item with the given storage key.
    pub(crate) fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.by_key.get(key).copied()
    }

    /// Validates a copy of an item that a node has committed, and adds its new versions to the item's history. Called
    /// for every state of every replica.
    pub(crate) fn check_commit(
        &mut self,
        (node_idx, copy_kind): (u16, CopyKind),
        partition: PartitionId,
        key: &Bytes,
        record: &Bytes,
        horizon: Hlc,
    ) -> Result<(), Violation> {
        let node = format_args!("n{}", node_idx + 1);
        let Some(&at) = self.by_key.get(key) else {
            let message = format!("{node} stored an item that no client wrote: key {}", key.escape_ascii());
            return Err(Violation::new(Checker::Siblings, message));
        };
        let item = &self.items[at];
        // Only owners store copies, and only other nodes store hints.
        let owns = item.owners.contains(&node_idx);
        let is_elsewhere = match copy_kind {
            CopyKind::Owner => !owns,
            CopyKind::Hint { knows_config } => owns && knows_config,
        };
        if item.partition != partition || !self.rebalancing && is_elsewhere {
            let message = format!(
                "{node} wrongly stored {:?} in {partition}; the item belongs to {}, whose owners are {:?} (0-based)",
                item.address, item.partition, item.owners
            );
            return Err(Violation::new(Checker::Owners, message));
        }
        let state = Siblings::decode(record).map_err(|error| {
            let message =
                format!("{node} stored a record of {:?} that cannot be decoded: {error}", self.items[at].address);
            Violation::new(Checker::Bounds, message)
        })?;
        self.versions_max = self.versions_max.max(state.versions().len());
        if state.vector().len() > VECTOR_ENTRIES_MAX || state.versions().len() > MERGED_VERSIONS_MAX {
            let message =
                format!("{node} stored {:?} with too many versions or version vector entries", self.items[at].address);
            return Err(Violation::new(Checker::Bounds, message));
        }
        for version in state.versions() {
            self.observe_version(node_idx, at, version, &state)?;
        }
        let item = &mut self.items[at];
        item.record_receipts(&state, horizon);
        item.record_outranked(&state);
        if let Some(unknown_dot) = state.vector().iter().find(|dot| !item.index_by_dot.contains_key(dot)) {
            let message =
                format!("{node} stored {:?} with the unknown dot {unknown_dot} in its version vector", item.address);
            return Err(Violation::new(Checker::Siblings, message));
        }
        let stored_dots: Vec<Dot> = state.versions().iter().map(|version| version.dot).collect();
        // A value that expired below the horizon is as good as purged. A coordinator that has purged it cannot record
        // it as replaced, while a replica with a slower clock still stores it. No read may return it.
        let is_purgeable =
            |version: &&Version| version.lifetime.expires_at.time().is_some_and(|end| Hlc::at(end) < horizon);
        let current: Vec<Dot> =
            state.versions().iter().filter(|version| !is_purgeable(version)).map(|version| version.dot).collect();
        let item = &self.items[at];
        item.check_concurrency(&current)
            .and_then(|()| item.check_survivor(&state, horizon).or_else(|message| self.excuse_reused_id(item, message)))
            .and_then(|()| item.check_dominance(&state.context(), &stored_dots))
            .map_err(|message| siblings_violation(&format!("{node} stored {message}")))
    }

    /// Accepts the loss of an item's versions if a faulty client has stored two writes under one ID. The second can be
    /// dropped as a duplicate after it has replaced all others. The data models reuse only IDs that nodes must refuse.
    fn excuse_reused_id(&self, item: &ItemHistory, message: String) -> Result<(), String> {
        let is_reused = |version: &ObservedVersion| {
            item.versions.iter().any(|other| other.write_id == version.write_id && other.checksum != version.checksum)
                && self.writes[&version.write_id].sent.len() > 1
        };
        let is_excused = item.address.table().as_str() != MODEL_TABLE && item.versions.iter().any(is_reused);
        if is_excused { Ok(()) } else { Err(message) }
    }

    /// Checks the reply to a read. The reply must reflect the writes in `required`, and contain no version that had to
    /// be gone from all nodes before `started_at`.
    pub(crate) fn check_read(
        &mut self,
        at: usize,
        versions: &[Version],
        context: &CausalContext,
        (required, started_at): (&VersionVector, u64),
        clock_range: ClockRange,
        reader: &str,
    ) -> Result<(), Violation> {
        let item = &self.items[at];
        if let Some(resurrected) = versions.iter().find(|version| item.was_extinct_at(version.dot, started_at)) {
            let message = format!(
                "{reader} returned {} (write {}) of {:?}, which was replaced and purged before the read began",
                resurrected.dot, resurrected.origin.write_id, item.address
            );
            return Err(Violation::new(Checker::Deletes, message));
        }
        for version in versions {
            let recorded = item.index_by_dot.get(&version.dot).and_then(|index| item.versions.get(*index));
            if version.lifetime.expires_at.is_expired(clock_range.earliest) {
                let message = format!(
                    "{reader} returned {} (write {}) of {:?}, although every clock had passed its expiry ({} ms) \
                     before the read began",
                    version.dot,
                    version.origin.write_id,
                    item.address,
                    version.lifetime.expires_at.as_millis()
                );
                return Err(Violation::new(Checker::Deletes, message));
            }
            let is_same_write = |observed: &ObservedVersion| {
                observed.write_id == version.origin.write_id && observed.checksum == version.origin.checksum
            };
            let has_expiry = |observed: &ObservedVersion| {
                observed.expiries().any(|(_, expiry)| expiry == version.lifetime.expires_at)
            };
            // A read reports the latest expiry among the duplicates of a value.
            let same = recorded.is_some_and(is_same_write)
                && recorded
                    .into_iter()
                    .chain(&item.versions)
                    .any(|observed| is_same_write(observed) && has_expiry(observed));
            if !same || !version.has_valid_checksum(&item.address) {
                let message = format!(
                    "{reader} returned a value of {:?} (dot {}, write {}) that differs from what the client wrote",
                    item.address, version.dot, version.origin.write_id
                );
                return Err(Violation::new(Checker::Siblings, message));
            }
        }
        let repeated = versions
            .iter()
            .enumerate()
            .find(|(index, version)| versions.iter().take(*index).any(|before| before.is_duplicate_of(version)));
        if let Some((_, version)) = repeated {
            let message = format!("{reader} returned write {} of {:?} twice", version.origin.write_id, item.address);
            return Err(siblings_violation(&message));
        }
        let quorums_intersect = !self.unsafe_partitions.contains(&item.partition);
        if quorums_intersect
            && let Some(missing) = required.iter().find(|dot| !context.vector.covers(*dot) && !item.is_forgotten(*dot))
        {
            let recorded = item.index_by_dot.get(&missing).and_then(|index| item.versions.get(*index));
            let write = recorded.map_or_default(|observed| observed.write_id.to_string());
            let acked =
                recorded.and_then(|observed| self.writes.get(&observed.write_id)).is_some_and(|w| !w.acked.is_empty());
            let (checker, reason) = if acked {
                (Checker::AckedWrites, "was acknowledged")
            } else {
                (Checker::Sessions, "was returned by another read")
            };
            let message = format!(
                "{reader} read {:?} and did not see dot {missing} (write {write}), which {reason} before the read \
                 began; the reply's version vector is {:?}",
                item.address, context.vector
            );
            return Err(Violation::new(checker, message));
        }
        if let Some(rmw_sessions) = item.rmw_sessions
            && quorums_intersect
            && versions.len() > rmw_sessions + item.indeterminate
        {
            let message = format!(
                "{reader} returned {} siblings of {:?}, more than its read-modify-write sessions ({rmw_sessions}) \
                 plus write attempts of unknown outcome ({})",
                versions.len(),
                item.address,
                item.indeterminate
            );
            return Err(Violation::new(Checker::SiblingCount, message));
        }
        Self::check_read_causality(item, versions, context, clock_range, reader)
    }

    /// Checks that the versions returned by a read are mutually concurrent, and that none is missing. Every other
    /// version that `context` covers must have been replaced or be invisible to clients, as a tombstone is.
    fn check_read_causality(
        item: &ItemHistory,
        versions: &[Version],
        context: &CausalContext,
        clock_range: ClockRange,
        reader: &str,
    ) -> Result<(), Violation> {
        let mut stored_dots: Vec<Dot> = versions.iter().map(|version| version.dot).collect();
        // Tombstones, expired values and duplicate dots of a returned write are stored but not returned.
        let is_duplicate = |observed: &ObservedVersion| {
            versions.iter().any(|version| {
                version.origin.write_id == observed.write_id && version.origin.checksum == observed.checksum
            })
        };
        let hidden = |observed: &ObservedVersion| {
            observed.tombstone || observed.may_have_expired(clock_range.latest_expiry) || is_duplicate(observed)
        };
        let is_hidden_in_context =
            |observed: &&ObservedVersion| context.vector.covers(observed.dot) && hidden(observed);
        let hidden_dots: Vec<Dot> =
            item.versions.iter().filter(is_hidden_in_context).map(|observed| observed.dot).collect();
        item.check_concurrency(&stored_dots)
            .map_err(|message| siblings_violation(&format!("{reader} returned {message}")))?;
        stored_dots.extend(hidden_dots);
        // After a table changes to LWW, its earlier siblings remain stored, but only the latest is returned.
        let latest = versions.iter().map(|version| (version.hlc, version.dot)).max().filter(|_| item.policy_changes);
        // A write with duplicate dots is ordered by the earlier dot, so any version later than that dot hides it.
        let is_earlier = |of: &ObservedVersion| latest > Some((of.hlc, of.dot));
        let has_earlier_dot = |of: &ObservedVersion| {
            item.versions.iter().any(|duplicate| {
                duplicate.write_id == of.write_id
                    && duplicate.fingerprint.is_same_put(of.fingerprint)
                    && is_earlier(duplicate)
            })
        };
        let hidden = |observed: &&ObservedVersion| context.vector.covers(observed.dot) && has_earlier_dot(observed);
        stored_dots.extend(item.versions.iter().filter(hidden).map(|observed| observed.dot));
        item.check_dominance(&context.vector, &stored_dots)
            .map_err(|message| siblings_violation(&format!("{reader} returned {message}")))
    }

    /// Returns every acknowledged write as its write ID, its item, and the dot and copies reported to the client.
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (WriteId, &ItemHistory, Dot, &Vec<(u16, bool)>)> {
        self.writes.iter().flat_map(|(write_id, write)| {
            write.acked.iter().map(|(dot, copies)| (*write_id, &self.items[write.item], *dot, copies))
        })
    }

    /// Records that a client is sending a strict overwrite, which must replace every write that a strict read would now
    /// have to reflect.
    pub(crate) fn record_overwrite(&mut self, write_id: WriteId) {
        if let Some(sent) = self.writes.get_mut(&write_id).and_then(|write| write.sent.last_mut()) {
            sent.is_strict_overwrite = true;
        }
    }

    /// Checks that the dot in an acknowledgment identifies the value that the client wrote.
    pub(crate) fn check_acked_dot(
        &mut self,
        at: usize,
        dot: Dot,
        write_id: WriteId,
        checksum: u64,
    ) -> Result<(), Violation> {
        self.items[at].identify_outranked(dot, write_id, checksum);
        match self.items[at].version(dot) {
            Some(observed) if observed.checksum != checksum => {
                let message = format!(
                    "a write of {:?} was acknowledged as {dot}, but that dot has a different value (write {}); the \
                     acknowledged value was not stored",
                    self.items[at].address, observed.write_id
                );
                Err(Violation::new(Checker::AckedWrites, message))
            }
            _ => Ok(()),
        }
    }

    /// Records that `node` has received a request to coordinate a write.
    pub(crate) fn record_coordinator(&mut self, write_id: WriteId, node: u16) {
        if let Some(write) = self.writes.get_mut(&write_id)
            && !write.coordinators.contains(&node)
        {
            write.coordinators.push(node);
        }
    }

    /// Returns an acknowledged write of item `at` that should have survived but that `vector` does not cover. A write
    /// must survive the loss of any W - 1 of the disks that acknowledged it.
    pub(crate) fn find_lost_write(
        &self,
        at: usize,
        vector: &VersionVector,
        w: usize,
        lost_data: &dyn Fn(u16) -> bool,
    ) -> Option<(WriteId, Dot)> {
        let is_lost = |(dot, copies): &(Dot, Vec<(u16, bool)>)| {
            let dot = *dot;
            let Some(item) = self.items.get(at) else { return false };
            let owners = &item.owners;
            let used_fallback = copies.iter().any(|(node, _)| !owners.contains(node));
            // A fallback hands its hint off to an owner, so that copy can also be lost with the owner's disk.
            let elsewhere =
                owners.iter().filter(|owner| used_fallback && !copies.iter().any(|(node, _)| node == *owner));
            let lost = copies.iter().map(|(node, _)| node).chain(elsewhere).filter(|node| lost_data(**node)).count();
            // A layout with fewer than W nodes acknowledges fewer copies.
            !vector.covers(dot) && !item.is_forgotten(dot) && lost < w.min(copies.len())
        };
        self.items.get(at)?.versions.iter().find_map(|observed| {
            let acked = &self.writes.get(&observed.write_id).filter(|write| write.item == at)?.acked;
            acked.iter().find(|acked| is_lost(acked)).map(|(dot, _)| (observed.write_id, *dot))
        })
    }

    /// Validates and records a new version, or checks that a known version has not changed since it was first observed.
    fn observe_version(
        &mut self,
        node_idx: u16,
        at: usize,
        version: &Version,
        state: &Siblings,
    ) -> Result<(), Violation> {
        let node = format_args!("n{}", node_idx + 1);
        let item = &mut self.items[at];
        if version.tombstone
            && !is_delete(version)
            && !version.lifetime.expires_at.is_expired(self.clock_range.known_earliest)
        {
            let message = format!("{node} dropped the value {} of {:?} before its expiry", version.dot, item.address);
            return Err(Violation::new(Checker::AckedWrites, message));
        }
        if let Some(observed) = item.index_by_dot.get(&version.dot).and_then(|index| item.versions.get(*index)) {
            let same = observed.write_id == version.origin.write_id
                && observed.checksum == version.origin.checksum
                && observed.hlc == version.hlc
                && observed.tombstone == is_delete(version)
                && (observed.expires_at == version.lifetime.expires_at || version.lifetime.is_touched());
            if same && version.has_valid_checksum(&item.address) {
                return Ok(());
            }
            let message = format!(
                "{node} stored {:?} with dot {} for write {} (timestamp {}), but that dot belongs to write {} \
                 (timestamp {}); two writes share a dot, so a merge will drop one",
                item.address,
                version.dot,
                version.origin.write_id,
                version.hlc.to_bits(),
                observed.write_id,
                observed.hlc.to_bits()
            );
            return Err(siblings_violation(&message));
        }
        let write = self.writes.get(&version.origin.write_id);
        let genuine = write.and_then(|write| Some((write, write.find_sent(version)?)));
        let Some((write, sent)) =
            genuine.filter(|(_, sent)| sent.item == at && version.has_valid_checksum(&item.address))
        else {
            let message = format!(
                "{node} stored {:?} with dot {} for write {}, which no client sent for this item with this value",
                item.address, version.dot, version.origin.write_id
            );
            return Err(siblings_violation(&message));
        };
        let coordinator = self.offerers.get(&version.dot).copied().unwrap_or(node_idx);
        if !write.coordinators.contains(&coordinator) {
            let message = format!(
                "{node} stored {:?} with the new dot {} for write {}, which {node} was never asked to coordinate; \
                 a replicated write must keep its dot",
                item.address, version.dot, version.origin.write_id
            );
            return Err(siblings_violation(&message));
        }
        if sent.mode == WriteMode::Patch {
            check_update(item, version, state)
                .map_err(|message| siblings_violation(&format!("{node} stored {message}")))?;
        }
        if version.conflicts.replaceable {
            // Requests that reuse an ID can be indistinguishable, so only the first gives a lower bound.
            let first = write.sent.iter().find(|sent| sent.item == at);
            let first = first.filter(|_| !self.unsafe_partitions.contains(&item.partition));
            check_replaceable(item, version, state, sent.mode, first.map(|first| &first.visible))
                .map_err(|message| siblings_violation(&format!("{node} stored {message}")))?;
        }
        if let Some(w) = self.remembered_quorum.filter(|_| sent.is_strict_overwrite) {
            item.check_overwrite(version, state, &sent.visible)
                .map_err(|message| siblings_violation(&format!("{node} stored {message}")))?;
            let confirmed = |(dot, copies): &&(Dot, Vec<(u16, bool)>)| {
                let owners = copies.iter().filter(|(node, _)| item.owners.contains(node)).count();
                write.item == at && *dot != version.dot && owners >= w
            };
            // An attempt that was in flight before the acknowledgment is not a late retry. It races with all writes up
            // to that point and may win.
            let (coordinator_count, write_count) = write.acked_after;
            let raced = if write.coordinators.iter().take(coordinator_count).any(|node| *node == coordinator) {
                write_count
            } else {
                0
            };
            for (first, _) in write.acked.iter().filter(confirmed) {
                item.check_late_retry(version, state, *first, raced)
                    .map_err(|message| siblings_violation(&format!("{node} stored {message}")))?;
            }
        }
        let write_context = match sent.mode.reads_first() {
            true => WriteContext::infer(state),
            false => WriteContext { context: sent.context.clone(), concurrent: Vec::new() },
        };
        item.record(version, write_context);
        self.newest.push(version.dot);
        self.newest_write = Some(version.origin.write_id);
        Ok(())
    }
}

impl WriteHistory {
    /// Records that an attempt has been sent to `item` or acknowledged for it.
    pub(crate) fn set_item(&mut self, item: usize) {
        if std::mem::replace(&mut self.item, item) != item {
            self.acked.clear();
        }
    }

    /// Returns the client request that produced `version`, among those sent with its write ID.
    ///
    /// If the ID was reused, two deletes can match: one with an empty causal context, and one that deletes whatever a
    /// quorum read finds. The second is preferred. The checker then infers the context from the stored item, which is
    /// correct for either request.
    fn find_sent(&self, version: &Version) -> Option<&SentWrite> {
        self.matching(version).find(|sent| sent.mode.reads_first()).or_else(|| self.matching(version).next())
    }

    /// Returns the first request that can have produced `version`, unless another one with a different mode can have.
    pub(super) fn find_unique(&self, version: &Version) -> Option<&SentWrite> {
        self.matching(version).next().filter(|first| self.matching(version).all(|sent| sent.mode == first.mode))
    }

    fn matching(&self, version: &Version) -> impl Iterator<Item = &SentWrite> {
        // The last touch applies to a kept expiry before the version is first stored.
        let is_kept_and_touched = version.lifetime.kept_since.is_some() && version.lifetime.is_touched();
        self.sent.iter().filter(move |sent| {
            sent.mode.is_delete() == is_delete(version)
                && sent.checksum == version.origin.checksum
                && sent.context.fingerprint() == version.origin.context_hash
                && (sent.expires_at == version.lifetime.expires_at || is_kept_and_touched)
        })
    }
}

/// Checks that a new `version` may be marked as replaceable. Its client must not expect it to be kept as a sibling, and
/// its record `state` must reflect the `visible` writes, because it would otherwise lack their receipts.
fn check_replaceable(
    item: &ItemHistory,
    version: &Version,
    state: &Siblings,
    mode: WriteMode,
    visible: Option<&VersionVector>,
) -> Result<(), String> {
    let keeps_siblings = version.policy(item.initial_policy) == ConflictPolicy::Siblings;
    let is_missed = |dot: &Dot| state.counter(dot.actor()) < dot.counter() && !item.is_forgotten(*dot);
    let reason = if keeps_siblings && !mode.reads_first() && version.origin.write_id.restore_start().is_none() {
        "has a context".to_owned()
    } else if let Some(missed) = visible.and_then(|visible| visible.iter().find(is_missed)) {
        format!("did not read {missed}, which was visible before it was sent")
    } else {
        return Ok(());
    };
    Err(format!(
        "{:?} with {} marked as replaceable, but write {} {reason}",
        item.address, version.dot, version.origin.write_id
    ))
}

/// Checks that `state`, the first record with a record update, has no closed receipt that was open in all copies.
fn check_update(item: &ItemHistory, version: &Version, state: &Siblings) -> Result<(), String> {
    let mut closed = state.receipts().entries().iter().filter(|receipt| receipt.covered_at.is_some());
    match closed.find(|receipt| !item.closed_writes.contains(&receipt.write_id)) {
        Some(receipt) => Err(format!(
            "{:?} with the update {}, which closed the receipt of {}",
            item.address, version.dot, receipt.dot
        )),
        None => Ok(()),
    }
}

fn siblings_violation(message: &str) -> Violation {
    Violation::new(Checker::Siblings, message.to_owned())
}
