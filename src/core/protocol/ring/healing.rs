//! Healing: the decision to rebuild the copies of nodes that stay down, and to give them back on their return.
//!
//! A move is safe for any layout, whichever nodes are silent, so healing only plans layouts. A node that it leaves
//! without partitions is *out*, as in Ceph. The node stays a member, and every move still needs a majority of the old
//! owners, so a wrong decision costs only traffic: I10 (failures never weaken quorums).
//!
//! Any member may decide, and several may do so at once. The greatest layout wins together with its list of out nodes,
//! because the union of two decisions could break the [`HealingGuard`]s that each has passed.

mod excusal;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::excusal::OutStage;
use super::share::zones_of;
use super::{Layout, LayoutError, LayoutId, LayoutNode, Member};
use crate::purge::PurgeStatus;
use crate::types::{Instant, NodeId, PartitionId, WallTime, backoff};
use crate::wire::encode_control;

/// The lowest replication factor at which the other owners of a partition are a majority.
const REPLICAS_MIN: u8 = 3;
/// The number of members for each one that may be down or out. More suggests a fault of the network or of a site.
const MEMBERS_PER_ABSENT: usize = 4;
/// The percentage to which healing may fill a disk. The rest is for compactions and new writes.
const DISK_PERCENT_MAX: u128 = 80;
/// The time for which a return prolongs the wait for the next one, and the limit of the additional wait.
const RETURN_MEMORY: Duration = Duration::from_hours(24);

/// The part of a layout that records the decisions of healing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HealingState {
    /// The nodes that are out.
    pub out: BTreeMap<NodeId, OutNode>,
    returns: BTreeMap<NodeId, Returns>,
}

/// The record of a node that healing has left without partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutNode {
    /// The time of the decision, in Unix milliseconds.
    pub since_ms: u64,
    /// The number of partitions that the node owned.
    pub copies: u64,
    /// The node's part in purging.
    pub stage: OutStage,
}

/// A series of returns of one node, each within [`RETURN_MEMORY`] of the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Returns {
    count: u32,
    latest_ms: u64,
}

impl Returns {
    fn is_recent(self, now: WallTime) -> bool {
        Duration::from_millis(now.as_millis().abs_diff(self.latest_ms)) < RETURN_MEMORY
    }
}

impl HealingState {
    fn is_empty(&self) -> bool {
        self.out.is_empty() && self.returns.is_empty()
    }

    /// Returns the contribution to the metadata digest, which is 0 for an empty state.
    pub(super) fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&encode_control(self)) }
    }
}

/// The space on one of a node's file systems, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct DiskUsage {
    /// The used space.
    pub used: u64,
    /// The free space.
    pub free: u64,
    /// The free space below which the node rejects new values.
    pub reserve: u64,
    /// The percentage of a partition's bytes that the node stores here.
    pub share_percent: u64,
}

impl DiskUsage {
    fn has_room_for(self, partition_bytes: u128) -> bool {
        let added = partition_bytes.saturating_mul(self.share_percent.into()) / 100;
        let used = u128::from(self.used);
        let free = u128::from(self.free);
        added + u128::from(self.reserve) < free && (used + added) * 100 <= (used + free) * DISK_PERCENT_MAX
    }
}

/// The reply of one member to the poll from which healing decides.
#[derive(Debug, Clone, Default)]
pub struct HealingReport {
    /// The member's newest layout.
    pub layout: LayoutId,
    /// The members that it does not reach, each with the time since it did, by its monotonic clock.
    pub down_for: BTreeMap<NodeId, Duration>,
    /// The time for which its process has been a member, or `None` if it cannot serve.
    pub serving_for: Option<Duration>,
    /// Whether it takes part in a move.
    pub is_moving: bool,
    /// The size of each of its copies, in bytes.
    pub copies: BTreeMap<PartitionId, u64>,
    /// Its file systems, or none if their sizes are unknown.
    pub disks: Vec<DiskUsage>,
    /// Its progress in purging.
    pub purge: PurgeStatus,
}

/// A condition that keeps healing from changing the layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealingGuard {
    /// `heal_after` is `never`.
    TurnedOff,
    /// An administrator has paused rebalancing.
    Paused,
    /// The replication factor is below three.
    TooFewReplicas,
    /// Fewer nodes than replicas would remain.
    TooFewNodes,
    /// This number of members is down or out, which is more than a quarter.
    TooManyAbsent(usize),
    /// The partitions would be in fewer zones, or have more copies in one.
    Zones,
    /// A disk of this receiver would be over 80% full, or within its reserve.
    DiskSpace(NodeId),
    /// This receiver cannot serve, or has not reported its disks.
    UnknownDisk(NodeId),
    /// No member has reported the size of this partition.
    UnknownSize(PartitionId),
    /// The default W is 1, so an out node can have the only copy of any write.
    SingleCopyWrites,
    /// This member is absent too, and can have the other copy of an out node's sloppy writes.
    SecondAbsent(NodeId),
    /// This member has lost its disk, which can have had that other copy.
    LostDisk(NodeId),
    /// The layout would be invalid.
    Layout(LayoutError),
}

/// A decider's summary of its earlier polls.
#[derive(Debug, Default)]
pub struct PollHistory {
    /// The time since which each out node has been ready in every poll.
    ready_since: BTreeMap<NodeId, Instant>,
    /// A leaky bucket for each node of the layout: its downtime minus its uptime, between zero and `heal_after`.
    net_downtime: BTreeMap<NodeId, Duration>,
    latest_poll: Option<Instant>,
}

impl PollHistory {
    /// Records that another member polls now. The downtimes stay, because that member may be the one that flaps.
    pub fn interrupt(&mut self) {
        self.ready_since.clear();
    }

    fn record(&mut self, input: &HealingInput, now: Instant) {
        let ready_since = |node| (node, self.ready_since.get(&node).copied().unwrap_or(now));
        self.ready_since = input.ready().into_iter().map(ready_since).collect();

        let elapsed = self.latest_poll.replace(now).map_or(Duration::MAX, |then| now.since(then));
        let limit = input.wait().unwrap_or_default();
        let net_downtime = |node: &NodeId| {
            let down = input.downtime(*node).min(elapsed);
            let before = self.net_downtime.get(node).copied().unwrap_or_default();
            (*node, before.saturating_sub(elapsed.saturating_sub(down)).saturating_add(down).min(limit))
        };
        self.net_downtime = input.layout.nodes().iter().map(net_downtime).collect();
    }
}

/// The knowledge from which a member decides on healing.
#[derive(Debug, Clone)]
pub struct HealingInput {
    /// The newest layout.
    pub layout: Layout,
    /// The members that have not been removed.
    pub members: Vec<Member>,
    /// The reports of the members that have answered.
    pub reports: BTreeMap<NodeId, HealingReport>,
    /// The setting `heal_after`, or `None` for never.
    pub heal_after: Option<Duration>,
    /// The default W.
    pub write_quorum: u8,
    /// The present time. It only dates the decisions.
    pub now: WallTime,
}

impl HealingInput {
    /// Returns the layout that is to be committed now, if any, or the guard that prevents it.
    pub fn decide(&self, history: &mut PollHistory, now: Instant) -> Result<Option<Layout>, HealingGuard> {
        history.record(self, now);
        if self.reports.values().any(|report| report.layout > self.layout.id()) {
            return Ok(None);
        }
        if let Some(layout) = self.restage()? {
            return Ok(Some(layout));
        }
        let wait = self.wait()?;
        let mut due = self.due()?;
        // Otherwise, a node that answers briefly once in each `heal_after` would never go out.
        due.extend(self.down().into_iter().filter(|node| history.net_downtime[node] >= wait));
        if !due.is_empty() {
            return self.or_with_ready(|returning| self.plan(&due, returning)).map(Some);
        }
        let mut returning = BTreeSet::new();
        for (node, since) in &history.ready_since {
            // A node can restart between two polls.
            if self.reports[node].serving_for.min(Some(now.since(*since))) >= Some(self.return_wait(*node)?) {
                returning.insert(*node);
            }
        }
        if returning.is_empty() || !self.is_at_rest() {
            return Ok(None);
        }
        // A node that has no room must not keep the others out.
        loop {
            match self.plan(&due, &returning) {
                Err(HealingGuard::DiskSpace(node)) if returning.len() > 1 && returning.remove(&node) => {}
                result => return result.map(Some),
            }
        }
    }

    /// Returns the nodes of the layout that no answering member reaches, or that were removed.
    #[must_use]
    pub fn down(&self) -> BTreeSet<NodeId> {
        let is_unreached = |node| {
            !self.reports.contains_key(node) && self.reports.values().all(|report| report.down_for.contains_key(node))
        };
        self.layout.nodes().iter().filter(|node| !self.is_member(**node) || is_unreached(*node)).copied().collect()
    }

    /// Checks that the nodes that are [down](Self::down) will go out if they stay so.
    pub fn check_down(&self) -> Result<(), HealingGuard> {
        self.wait()?;
        self.or_with_ready(|returning| self.plan(&self.down(), returning)).map(drop)
    }

    /// Checks that the out node `node` will return once it has waited, and the cluster is at rest.
    pub fn check_return(&self, node: NodeId) -> Result<(), HealingGuard> {
        self.wait()?;
        if self.is_at_rest() { self.plan(&BTreeSet::new(), &[node].into()).map(drop) } else { Ok(()) }
    }

    /// Checks that the nodes in `failed` could go out. It estimates the disks, because a plan for each node of a large
    /// cluster would take too long.
    pub fn forecast(&self, failed: &BTreeSet<NodeId>) -> Result<(), HealingGuard> {
        self.wait()?;
        self.or_with_ready(|returning| {
            let nodes = self.remaining_nodes(failed, returning)?;
            let mut incoming = BTreeMap::<_, u128>::new();
            for lost in self.layout.layout_nodes().iter().filter(|member| failed.contains(&member.node)) {
                let bytes: u128 = match self.reports.get(&lost.node) {
                    Some(report) => report.copies.values().copied().map(u128::from).sum(),
                    None => self
                        .layout
                        .owned_by(lost.node)
                        .map(|partition| self.size_of(partition))
                        .sum::<Result<_, _>>()?,
                };
                // If every zone has a copy of every partition, the lost copies stay in their zone.
                let stays = zone_sizes(&nodes).len() <= self.layout.replica_set_size()
                    && nodes.iter().any(|member| member.zone == lost.zone);
                let receivers = || nodes.iter().filter(|member| !stays || member.zone == lost.zone);
                let weight: u128 = receivers().map(|member| u128::from(member.weight)).sum();
                for receiver in receivers() {
                    *incoming.entry(receiver.node).or_default() += bytes * u128::from(receiver.weight) / weight;
                }
            }
            incoming.into_iter().try_for_each(|(node, bytes)| self.check_room(node, bytes))
        })
    }

    /// Returns the time for which an out node must be ready before it returns. It doubles with each recent return.
    pub fn return_wait(&self, node: NodeId) -> Result<Duration, HealingGuard> {
        let wait = self.wait()?;
        let returns = self.layout.healing().returns.get(&node).filter(|returns| returns.is_recent(self.now));
        Ok(backoff(wait, returns.map_or(0, |returns| returns.count), wait + RETURN_MEMORY))
    }

    /// Returns `heal_after`, or the guard that stops all healing.
    pub fn wait(&self) -> Result<Duration, HealingGuard> {
        if self.layout.is_paused() { Err(HealingGuard::Paused) } else { self.heal_after.ok_or(HealingGuard::TurnedOff) }
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.id == node)
    }

    /// Returns whether all nodes of the layout have answered, and no member moves anything.
    fn is_at_rest(&self) -> bool {
        self.layout.nodes().iter().all(|node| self.reports.contains_key(node))
            && self.reports.values().all(|report| report.layout == self.layout.id() && !report.is_moving)
    }

    /// Returns the nodes that are down, and that were removed or that a majority has not reached for `heal_after`.
    fn due(&self) -> Result<BTreeSet<NodeId>, HealingGuard> {
        let wait = self.wait()?;
        let mut due = self.down();
        due.retain(|node| !self.is_member(*node) || self.downtime(*node) >= wait);
        Ok(due)
    }

    /// Returns the time for which a majority of the members has not reached `node`.
    fn downtime(&self, node: NodeId) -> Duration {
        let mut times: Vec<_> =
            self.reports.values().filter_map(|report| report.down_for.get(&node).copied()).collect();
        times.sort_unstable();
        times.into_iter().nth_back(self.counted_members().count() / 2).unwrap_or_default()
    }

    /// Returns the out nodes that serve, and that every answering member reaches.
    fn ready(&self) -> BTreeSet<NodeId> {
        let is_ready = |node: &NodeId| {
            self.reports.get(node).is_some_and(|report| report.serving_for.is_some())
                && self.reports.values().all(|report| !report.down_for.contains_key(node))
        };
        self.layout.healing().out.keys().copied().filter(is_ready).collect()
    }

    /// Runs `attempt` without any returning node and, if it fails, with all that are ready.
    ///
    /// Otherwise, a dead receiver would stall the moves, the moves would keep the first node out, and the limit on
    /// absent members would keep the receiver in.
    fn or_with_ready<T>(
        &self,
        attempt: impl Fn(&BTreeSet<NodeId>) -> Result<T, HealingGuard>,
    ) -> Result<T, HealingGuard> {
        attempt(&BTreeSet::new()).or_else(|guard| match self.ready() {
            ready if ready.is_empty() => Err(guard),
            ready => attempt(&ready),
        })
    }

    /// Returns the nodes of the next layout, and checks the guards that do not depend on its owners.
    fn remaining_nodes(
        &self,
        failed: &BTreeSet<NodeId>,
        returning: &BTreeSet<NodeId>,
    ) -> Result<Vec<LayoutNode>, HealingGuard> {
        let kept = self.layout.layout_nodes().iter().filter(|member| !failed.contains(&member.node)).cloned();
        let added = self.members.iter().filter(|member| returning.contains(&member.id));
        let nodes: Vec<_> = kept
            .chain(added.map(|member| LayoutNode { node: member.id, zone: member.zone.clone(), weight: member.weight }))
            .collect();
        if failed.is_empty() {
            return Ok(nodes);
        }
        let replicas = self.layout.parameters().replicas;
        if replicas < REPLICAS_MIN {
            return Err(HealingGuard::TooFewReplicas);
        }
        if nodes.len() < replicas.into() {
            return Err(HealingGuard::TooFewNodes);
        }
        let is_absent = |node: &NodeId| {
            failed.contains(node)
                || !self.reports.contains_key(node)
                || self.layout.is_out(*node) && !returning.contains(node)
        };
        let absent = self.counted_members().filter(is_absent).count();
        if absent * MEMBERS_PER_ABSENT > self.counted_members().count() {
            return Err(HealingGuard::TooManyAbsent(absent));
        }
        let (zones_before, fullest_before) = zone_spread(self.layout.layout_nodes(), replicas.into());
        let (zones, fullest) = zone_spread(&nodes, replicas.into());
        if zones < zones_before || fullest > fullest_before { Err(HealingGuard::Zones) } else { Ok(nodes) }
    }

    fn plan(&self, failed: &BTreeSet<NodeId>, returning: &BTreeSet<NodeId>) -> Result<Layout, HealingGuard> {
        let nodes = self.remaining_nodes(failed, returning)?;
        let next =
            self.layout.next_automatic(nodes, self.next_state(failed, returning)).map_err(HealingGuard::Layout)?;
        for &node in next.nodes() {
            if next.owned_by(node).all(|partition| self.layout.is_owner(partition, node)) {
                continue;
            }
            // This includes the rest of the moves in progress.
            let report = self.reports.get(&node).ok_or(HealingGuard::UnknownDisk(node))?;
            let stored = |partition| u128::from(report.copies.get(&partition).copied().unwrap_or_default());
            let missing = next.owned_by(node).map(|partition| Ok(self.size_of(partition)? - stored(partition)));
            self.check_room(node, missing.sum::<Result<_, _>>()?)?;
        }
        Ok(next)
    }

    fn next_state(&self, failed: &BTreeSet<NodeId>, returning: &BTreeSet<NodeId>) -> HealingState {
        let now_ms = self.now.as_millis();
        let mut state = self.layout.healing().clone();
        for &node in failed {
            let copies = self.layout.owned_by(node).count() as u64;
            state.out.insert(node, OutNode { since_ms: now_ms, copies, stage: OutStage::Awaited });
        }
        state.out.retain(|node, _| self.is_member(*node) && !returning.contains(node));
        state.returns.retain(|_, returns| returns.is_recent(self.now));
        for &node in returning {
            let returns = state.returns.entry(node).or_default();
            *returns = Returns { count: returns.count.saturating_add(1), latest_ms: now_ms };
        }
        state
    }

    /// Returns the size of the largest copy of `partition`.
    fn size_of(&self, partition: PartitionId) -> Result<u128, HealingGuard> {
        let sizes = self.reports.values().filter_map(|report| report.copies.get(&partition).copied());
        sizes.max().map(u128::from).ok_or(HealingGuard::UnknownSize(partition))
    }

    fn check_room(&self, node: NodeId, bytes: u128) -> Result<(), HealingGuard> {
        let report = self.reports.get(&node).filter(|report| report.serving_for.is_some() && !report.disks.is_empty());
        let disks = &report.ok_or(HealingGuard::UnknownDisk(node))?.disks;
        if disks.iter().all(|disk| disk.has_room_for(bytes)) { Ok(()) } else { Err(HealingGuard::DiskSpace(node)) }
    }
}

/// Returns the number of nodes in each zone.
fn zone_sizes(nodes: &[LayoutNode]) -> Vec<usize> {
    let mut zones = zones_of(nodes);
    zones.sort_unstable();
    zones.chunk_by(usize::eq).map(<[usize]>::len).collect()
}

/// Returns the number of zones over which the planner spreads a partition, and its copies in the fullest one.
fn zone_spread(nodes: &[LayoutNode], replicas: usize) -> (usize, usize) {
    let sizes = zone_sizes(nodes);
    let fits = |limit: &usize| sizes.iter().map(|size| size.min(limit)).sum::<usize>() >= replicas;
    (sizes.len().min(replicas), (1..replicas).find(fits).unwrap_or(replicas))
}

#[cfg(test)]
mod tests;
