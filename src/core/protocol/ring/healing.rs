//! Healing: the decision to rebuild the copies of nodes that stay down, and to give them back on their return.
//!
//! A node is *down* if it cannot serve for one of the [`DownCause`]s. Overload, a slow or full disk and a wrong clock
//! are not among them, because moving data would make them worse, or is not needed.
//!
//! A move is safe for any layout, whichever nodes are silent, so healing only plans layouts. A node that it leaves
//! without partitions is *out*, as in Ceph. The node stays a member, and every move still needs a majority of the old
//! owners, so a wrong decision costs only traffic: I10 (failures never weaken quorums).
//!
//! Any member may decide, and several may do so at once. The greatest layout wins together with its list of out nodes,
//! because the union of two decisions could break the [`HealingGuard`]s that each has passed.

mod excusal;
mod receivers;
mod statuses;

use core::fmt;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::excusal::OutStage;
use self::receivers::Receivers;
use super::layout::indices_in;
use super::replan::{Priority, assign, order_owners};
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
/// The shortest wait for a node without shard links. A stalled shard loses its links too, and its node needs up to this
/// long to report the stall.
const LINK_WAIT_MIN: Duration = Duration::from_secs(15);
/// Maximum number of layouts that divert the copies of one rebuild. Sizes are estimates, so two nearly full receivers
/// could otherwise pass a copy back and forth forever.
const DIVERSIONS_MAX: u8 = 8;

/// The part of a layout that records the decisions of healing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HealingState {
    /// The nodes that are out.
    pub out: BTreeMap<NodeId, OutNode>,
    returns: BTreeMap<NodeId, Returns>,
    /// The number of layouts that have diverted copies since a node last went out or returned.
    diversions: u8,
}

/// The reason why a node is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DownCause {
    /// No answering member reaches the node.
    Unreachable,
    /// The node reports that its data disk hangs or fails.
    Disk,
    /// The node answers, but its shard links with most members have failed.
    ShardLinks,
}

impl fmt::Display for DownCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "it was unreachable",
            Self::Disk => "its data disk hung or failed",
            Self::ShardLinks => "its shard links with most members failed",
        })
    }
}

/// The record of a node that healing has left without partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutNode {
    /// The time of the decision, in Unix milliseconds.
    pub since_ms: u64,
    /// The number of partitions that the node owned.
    pub copies: u64,
    /// The reason for the decision.
    pub cause: DownCause,
    /// The node's part in purging.
    pub stage: OutStage,
    /// The number of times that it has been awaited again after it was excused.
    pub reinstatements: u8,
}

impl OutNode {
    /// Returns the record of a node that has just gone out.
    #[must_use]
    pub const fn new(since_ms: u64, copies: u64, cause: DownCause) -> Self {
        Self { since_ms, copies, cause, stage: OutStage::Awaited, reinstatements: 0 }
    }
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
    /// Returns the contribution to the metadata digest, which is 0 for an empty state.
    pub(super) fn digest(&self) -> u64 {
        if *self == Self::default() { 0 } else { xxh3_64(&encode_control(self)) }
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
    /// The members to which its control link is up, but a shard link has failed.
    pub failed_shard_links: BTreeSet<NodeId>,
    /// The time for which its data disk has counted as hung or failing.
    pub disk_failed_for: Option<Duration>,
    /// The time for which its process has been a member, or `None` if it cannot serve.
    pub serving_for: Option<Duration>,
    /// Whether it takes part in a move.
    pub is_moving: bool,
    /// The current replica set of each partition that it knows to be moving.
    pub current_sets: BTreeMap<PartitionId, Vec<NodeId>>,
    /// Whether its disk is new, or may have lost writes.
    pub has_lost_data: bool,
    /// The size of each of its copies, in bytes.
    pub copies: BTreeMap<PartitionId, u64>,
    /// Its file systems, or none if their sizes are unknown.
    pub disks: Vec<DiskUsage>,
    /// Its progress in purging.
    pub purge: PurgeStatus,
}

impl HealingReport {
    /// Returns whether the member, whose ID is `node`, is a current owner of `partition`.
    fn has_copy(&self, node: NodeId, partition: PartitionId) -> bool {
        self.copies.contains_key(&partition) && self.current_sets.get(&partition).is_none_or(|set| set.contains(&node))
    }

    fn has_room_for(&self, partition_bytes: u128) -> bool {
        self.disks.iter().all(|disk| disk.has_room_for(partition_bytes))
    }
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
    /// A disk of this receiver would be over 80% full or within its reserve, and no other node can replace it.
    DiskSpace(NodeId),
    /// This receiver cannot serve, or has not reported its disks, and no other node can replace it.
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
    /// The time since which each out node has answered every poll, and has not been down.
    able_since: BTreeMap<NodeId, Instant>,
    /// The time since which each node has lacked its shard links in every poll.
    unlinked_since: BTreeMap<NodeId, Instant>,
    /// A leaky bucket for each member: its downtime minus its uptime, between zero and `heal_after`.
    net_downtime: BTreeMap<NodeId, Duration>,
    latest_poll: Option<Instant>,
    /// The latest time at which an outage was too wide for healing, or may have been.
    wide_outage_at: Option<Instant>,
}

impl PollHistory {
    /// Records that another member polls now. The downtimes stay, because that member may be the one that flaps.
    pub fn interrupt(&mut self) {
        self.ready_since.clear();
        self.able_since.clear();
        self.unlinked_since.clear();
    }

    /// Lets no node go out for another `heal_after`, because the nodes of a wide outage return one by one.
    ///
    /// A decider calls this when it has been absent itself, because it may have been one of those nodes.
    pub fn restart_wait(&mut self, now: Instant) {
        self.wide_outage_at = Some(now);
    }

    fn record(&mut self, input: &HealingInput, now: Instant) {
        let ready_since = |node| (node, self.ready_since.get(&node).copied().unwrap_or(now));
        self.ready_since = input.ready().into_iter().map(ready_since).collect();
        let able = input.layout.healing().out.keys().copied().filter(|node| input.is_able(*node));
        self.able_since = able.map(|node| (node, self.able_since.get(&node).copied().unwrap_or(now))).collect();
        let members = || input.members.iter().map(|member| member.id);
        let unlinked = members().filter(|node| input.down_cause(*node) == Some(DownCause::ShardLinks));
        let unlinked_since = |node| (node, self.unlinked_since.get(&node).copied().unwrap_or(now));
        self.unlinked_since = unlinked.map(unlinked_since).collect();
        if input.is_outage_wide() {
            self.restart_wait(now);
        }

        let elapsed = self.latest_poll.replace(now).map_or(Duration::MAX, |then| now.since(then));
        let limit = input.wait().unwrap_or_default();
        let net_downtime = |node: NodeId| {
            let down = input.downtime(node).min(elapsed);
            let before = self.net_downtime.get(&node).copied().unwrap_or_default();
            (node, before.saturating_sub(elapsed.saturating_sub(down)).saturating_add(down).min(limit))
        };
        self.net_downtime = members().map(net_downtime).collect();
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
        if let Some(layout) = self.restage(history, now)? {
            return Ok(Some(layout));
        }
        self.wait()?;
        let taken_out = self.take_out(history, now);
        if matches!(taken_out, Ok(Some(_))) {
            return taken_out;
        }
        if let Some(layout) = self.divert() {
            return Ok(Some(layout));
        }
        self.bring_back(history, now)?.map_or(taken_out, |layout| Ok(Some(layout)))
    }

    /// Returns the layout without the nodes that have been down for `heal_after`, or that were removed.
    fn take_out(&self, history: &PollHistory, now: Instant) -> Result<Option<Layout>, HealingGuard> {
        let wait = self.wait()?;
        let mut due = self.down();
        due.retain(|node| self.is_due(*node, history, now));
        if due.is_empty() {
            return Ok(None);
        }
        let layout = self.or_with_ready(|returning| self.plan(&due, returning))?;
        Ok(history.wide_outage_at.is_none_or(|at| now.since(at) >= wait).then_some(layout))
    }

    /// Returns whether `node` has been down for `heal_after`, or was removed. The node may be out.
    fn is_due(&self, node: NodeId, history: &PollHistory, now: Instant) -> bool {
        let Ok(wait) = self.wait() else { return false };
        match self.down_cause(node) {
            None => false,
            Some(_) if !self.is_member(node) => true,
            // Without the net downtime, a node that answers briefly once in each `heal_after` would never go out.
            Some(DownCause::Unreachable) => self.downtime(node).max(history.net_downtime[&node]) >= wait,
            Some(DownCause::Disk) => self.reports[&node].disk_failed_for >= Some(wait),
            Some(DownCause::ShardLinks) => now.since(history.unlinked_since[&node]) >= wait.max(LINK_WAIT_MIN),
        }
    }

    /// Returns the layout that relieves the receivers which have filled up during an automatic move, if there is one.
    fn divert(&self) -> Option<Layout> {
        let is_healing =
            self.layout.is_automatic() || self.layout.healing().out.keys().any(|node| self.is_owner(*node));
        if !is_healing || self.layout.healing().diversions >= DIVERSIONS_MAX {
            return None;
        }
        let mut unwanted = Vec::new();
        for (&node, report) in self.reports.iter().filter(|(node, _)| self.is_full(**node)) {
            let incoming = self.layout.owned_by(node).filter(|partition| !report.has_copy(node, *partition));
            unwanted.extend(incoming.map(|partition| (partition, node)));
        }
        if unwanted.is_empty() {
            return None;
        }
        let next = self.plan(&BTreeSet::new(), &BTreeSet::new()).ok()?;
        unwanted.into_iter().any(|(partition, node)| !next.is_owner(partition, node)).then_some(next)
    }

    /// Returns the layout with the out nodes that have waited long enough, or that cancel their rebuild.
    fn bring_back(&self, history: &PollHistory, now: Instant) -> Result<Option<Layout>, HealingGuard> {
        let mut returning = BTreeSet::new();
        for (&node, since) in &history.ready_since {
            // A node can restart between two polls.
            let ready_for = self.reports[&node].serving_for.min(Some(now.since(*since)));
            if self.cancels_rebuild(node) || ready_for >= Some(self.return_wait(node)?) && self.is_at_rest() {
                returning.insert(node);
            }
        }
        if returning.is_empty() {
            return Ok(None);
        }
        // A node that has no room must not keep the others out.
        loop {
            match self.plan(&BTreeSet::new(), &returning) {
                Err(HealingGuard::DiskSpace(node)) if returning.len() > 1 && returning.remove(&node) => {}
                result => return result.map(Some),
            }
        }
    }

    /// Returns the nodes of the layout that are down, or that were removed.
    #[must_use]
    pub fn down(&self) -> BTreeSet<NodeId> {
        self.layout.nodes().iter().copied().filter(|node| self.down_cause(*node).is_some()).collect()
    }

    /// Returns the reason why `node` is down now, if it is. The node may be out.
    #[must_use]
    pub fn down_cause(&self, node: NodeId) -> Option<DownCause> {
        if !self.is_member(node) {
            return Some(DownCause::Unreachable);
        }
        let Some(own) = self.reports.get(&node) else {
            let is_unreached = self.reports.values().all(|report| report.down_for.contains_key(&node));
            return is_unreached.then_some(DownCause::Unreachable);
        };
        if own.disk_failed_for.is_some() {
            return Some(DownCause::Disk);
        }
        // The links of a stalled node time out although the network works, so both ends must be healthy. An excused
        // node does not serve, however healthy it is.
        let is_healthy = own.serving_for.is_some() || self.layout.is_out(node);
        let unlinked = self.reports.iter().filter(|(peer, theirs)| {
            let has_failed = theirs.failed_shard_links.contains(&node) || own.failed_shard_links.contains(peer);
            has_failed && is_healthy && theirs.serving_for.is_some()
        });
        (2 * unlinked.count() > self.counted_members().count()).then_some(DownCause::ShardLinks)
    }

    /// Returns whether `node` is down, has not answered, or reports that it cannot serve. The node may be out.
    #[must_use]
    pub fn cannot_serve(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_none_or(|report| report.serving_for.is_none()) || self.down_cause(node).is_some()
    }

    /// Returns whether a disk of `node` is too full for any further copy.
    #[must_use]
    pub fn is_full(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| !report.has_room_for(0))
    }

    /// Returns whether the out node `node` returns as soon as it is ready, because its rebuild is unfinished and it
    /// still has the data. Only the first return of a day does, so that a flapping node cannot keep data moving.
    #[must_use]
    pub fn cancels_rebuild(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| !report.has_lost_data && report.layout == self.layout.id())
            && self.recent_returns(node) == 0
            && self.is_owner(node)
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

    /// Checks that the nodes in `failed` could go out. It applies the guards of a plan but skips the balancing, which
    /// would take too long for each node of a large cluster.
    pub fn forecast(&self, failed: &BTreeSet<NodeId>) -> Result<(), HealingGuard> {
        self.wait()?;
        self.or_with_ready(|returning| {
            let nodes = self.remaining_nodes(failed, returning)?;
            Receivers::new(self, &nodes).fit(&mut self.owners_before(&nodes, &BTreeMap::new()), returning)
        })
    }

    /// Returns the time for which an out node must be ready before it returns. It doubles with each recent return.
    pub fn return_wait(&self, node: NodeId) -> Result<Duration, HealingGuard> {
        let wait = self.wait()?;
        Ok(backoff(wait, self.recent_returns(node), wait + RETURN_MEMORY))
    }

    fn recent_returns(&self, node: NodeId) -> u32 {
        let returns = self.layout.healing().returns.get(&node).filter(|returns| returns.is_recent(self.now));
        returns.map_or(0, |returns| returns.count)
    }

    /// Returns `heal_after`, or the guard that stops all healing.
    pub fn wait(&self) -> Result<Duration, HealingGuard> {
        if self.layout.is_paused() { Err(HealingGuard::Paused) } else { self.heal_after.ok_or(HealingGuard::TurnedOff) }
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.id == node)
    }

    /// Returns the current replica set of each moving partition. Only its own members know it for certain.
    fn current_sets(&self) -> BTreeMap<PartitionId, &[NodeId]> {
        let mut sets = BTreeMap::new();
        for (node, report) in &self.reports {
            if report.serving_for.is_some() && !self.layout.is_out(*node) {
                let own = report.current_sets.iter().filter(|(_, set)| set.contains(node));
                sets.extend(own.map(|(partition, set)| (*partition, set.as_slice())));
            }
        }
        sets
    }

    /// Returns whether the out node `node` is still a current owner of some partition.
    fn is_owner(&self, node: NodeId) -> bool {
        self.current_sets().values().any(|set| set.contains(&node))
    }

    /// Returns whether all nodes of the layout have answered, and no member moves anything. An out node that cannot
    /// serve is ignored, because it may never adopt the layout or hand over its copies.
    fn is_at_rest(&self) -> bool {
        let mut others =
            self.reports.iter().filter(|(node, _)| !(self.layout.is_out(**node) && self.cannot_serve(**node)));
        self.layout.nodes().iter().all(|node| self.reports.contains_key(node))
            && others.all(|(_, report)| report.layout == self.layout.id() && !report.is_moving)
    }

    /// Returns whether the member `node` counts toward the quarter that may be absent, unless it returns.
    fn counts_as_absent(&self, node: NodeId) -> bool {
        !self.reports.contains_key(&node) || self.down_cause(node).is_some() || self.layout.is_out(node)
    }

    /// Returns whether the nodes that are down are too many for healing, or too much of a zone.
    ///
    /// A missed poll or a slow fsync proves no outage. Either could recur more often than `heal_after`, and would then
    /// put off healing forever.
    fn is_outage_wide(&self) -> bool {
        let is_uncertain = |node: &NodeId| match self.reports.get(node) {
            None => self.down_cause(*node).is_none(),
            Some(report) => report.disk_failed_for.zip(self.heal_after).is_some_and(|(time, wait)| time < wait / 2),
        };
        let down = self.down();
        !self.members.iter().any(|member| is_uncertain(&member.id))
            && self.or_with_ready(|returning| self.remaining_nodes(&down, returning)).is_err()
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
            !self.cannot_serve(*node) && self.reports.values().all(|report| !report.down_for.contains_key(node))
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

    /// Returns the sorted nodes of the next layout, and checks the guards that do not depend on its owners.
    fn remaining_nodes(
        &self,
        failed: &BTreeSet<NodeId>,
        returning: &BTreeSet<NodeId>,
    ) -> Result<Vec<LayoutNode>, HealingGuard> {
        let kept = self.layout.layout_nodes().iter().filter(|member| !failed.contains(&member.node)).cloned();
        let added = self.members.iter().filter(|member| returning.contains(&member.id));
        let mut nodes: Vec<_> = kept
            .chain(added.map(|member| LayoutNode { node: member.id, zone: member.zone.clone(), weight: member.weight }))
            .collect();
        nodes.sort();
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
        let is_absent =
            |node: &NodeId| failed.contains(node) || self.counts_as_absent(*node) && !returning.contains(node);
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
        let parameters = self.layout.parameters();
        // A return starts from the current owners, which cancels the moves that it makes unnecessary.
        let current = if returning.is_empty() { BTreeMap::new() } else { self.current_sets() };
        let before = self.owners_before(&nodes, &current);
        let mut assignment = if !returning.is_empty() {
            assign(&before, &nodes, parameters, Priority::FairShares)
        } else if !failed.is_empty() {
            assign(&before, &nodes, parameters, Priority::FewMoves)
        } else {
            before.clone()
        };
        Receivers::new(self, &nodes).fit(&mut assignment, returning)?;
        let owners = order_owners(assignment, &before, nodes.len());
        self.layout.next_automatic(nodes, owners, self.next_state(failed, returning)).map_err(HealingGuard::Layout)
    }

    /// Returns each partition's owners in `current`, followed by those in the layout, as indices into `nodes`.
    fn owners_before(&self, nodes: &[LayoutNode], current: &BTreeMap<PartitionId, &[NodeId]>) -> Vec<Vec<u16>> {
        let owners = |partition| {
            let mut owners = Vec::new();
            let current = current.get(&partition).copied().unwrap_or_default();
            for owner in indices_in(nodes, current.iter().copied().chain(self.layout.owners(partition))) {
                if !owners.contains(&owner) {
                    owners.push(owner);
                }
            }
            owners
        };
        self.layout.partitions().map(owners).collect()
    }

    fn next_state(&self, failed: &BTreeSet<NodeId>, returning: &BTreeSet<NodeId>) -> HealingState {
        let now_ms = self.now.as_millis();
        let mut state = self.layout.healing().clone();
        for &node in failed {
            let copies = self.layout.owned_by(node).count() as u64;
            let cause = self.down_cause(node).expect("only a node that is down goes out");
            state.out.insert(node, OutNode::new(now_ms, copies, cause));
        }
        state.diversions =
            if failed.is_empty() && returning.is_empty() { state.diversions.saturating_add(1) } else { 0 };
        state.out.retain(|node, _| self.is_member(*node) && !returning.contains(node));
        state.returns.retain(|_, returns| returns.is_recent(self.now));
        for &node in returning {
            let returns = state.returns.entry(node).or_default();
            *returns = Returns { count: returns.count.saturating_add(1), latest_ms: now_ms };
        }
        state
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
