//! The planner for layout changes, which moves the fewest replicas when nodes are added, removed or changed.
//!
//! Every partition gets N owners (all nodes, if there are fewer), spread evenly over the zones, and every node gets its
//! share by weight (`share.rs`). The first owners, which are the preferred coordinators, are then balanced by
//! reordering, which moves no data.
//!
//! A change is planned once and the result is sent to all nodes, so this algorithm may change between versions.

use super::balance::{Balancer, PlacementRule};
use super::share::{FairShare, ZoneCopies, shares, zones_of};
use super::{LayoutNode, RingParameters};

/// The steps in which [`Priority::FewMoves`] widens the shares, and the limit beyond which a node would be a hot spot.
const SLACK_PERCENT_STEP: u32 = 5;
const SLACK_PERCENT_MAX: u32 = 25;

/// The goal that prevails if fair shares need more moves than the missing copies do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    FairShares,
    /// The shares are widened until at most a tenth more moves than is missing, which shortens a rebuild.
    FewMoves,
}

/// Returns the concatenated new owners of all partitions. `before` lists each partition's previous owners that remain
/// in the layout. Both use indices into `layout_nodes`.
pub(super) fn rearrange(
    before: &[Vec<u16>],
    layout_nodes: &[LayoutNode],
    parameters: RingParameters,
    priority: Priority,
) -> Vec<u16> {
    order_owners(assign(before, layout_nodes, parameters, priority), before, layout_nodes.len())
}

/// Returns the new owners of each partition like [`rearrange`], in no particular order.
pub(super) fn assign(
    before: &[Vec<u16>],
    layout_nodes: &[LayoutNode],
    parameters: RingParameters,
    priority: Priority,
) -> Vec<Vec<u16>> {
    let zones = zones_of(layout_nodes);
    let size = usize::from(parameters.replicas).min(layout_nodes.len());
    let shares = shares(layout_nodes, &zones, parameters.partitions, size);
    let rule = ZoneSpread::new(zones, size);
    let kept: Vec<_> = before.iter().map(|owners| rule.keep(owners, size)).collect();
    let missing: usize = kept.iter().map(|owners| size - owners.len()).sum();
    let mut slack = 0;
    loop {
        let widen = |share: &FairShare| {
            let margin = (share.max * slack).div_ceil(100);
            FairShare { min: share.min.saturating_sub(margin), max: share.max + margin }
        };
        let shares = shares.iter().map(widen).collect();
        let assignment = Balancer::new(rule.clone(), shares, size, before.to_vec(), kept.clone()).solve();
        let gained =
            |(after, before): (&Vec<u16>, &Vec<u16>)| after.iter().filter(|owner| !before.contains(owner)).count();
        let moved: usize = assignment.iter().zip(before).map(gained).sum();
        if priority == Priority::FairShares || moved <= missing + missing / 10 || slack == SLACK_PERCENT_MAX {
            return assignment;
        }
        slack += SLACK_PERCENT_STEP;
    }
}

/// Concatenates the owners of all partitions, in the order in which they are tried as coordinators.
pub(super) fn order_owners(mut assignment: Vec<Vec<u16>>, before: &[Vec<u16>], nodes: usize) -> Vec<u16> {
    for (owners, before) in assignment.iter_mut().zip(before) {
        // Owners that already have the data stay first, in their previous order.
        owners.sort_by_key(|node| (before.iter().position(|other| other == node).unwrap_or(usize::MAX), *node));
    }
    let size = assignment.first().map_or(1, Vec::len);
    balance_primaries(&mut assignment, nodes, size);
    assignment.concat()
}

/// Reorders owners so that each node is the preferred coordinator in proportion to the replicas that it owns.
fn balance_primaries(assignment: &mut [Vec<u16>], nodes: usize, size: usize) {
    let mut loads = vec![0_usize; nodes];
    assignment.iter().flatten().for_each(|node| loads[usize::from(*node)] += 1);
    let to_u32 = |number: usize| u32::try_from(number).expect("there are at most 65,536 partitions");
    let share = |load: &usize| FairShare { min: to_u32(load / size), max: to_u32(load.div_ceil(size)) };
    let primaries: Vec<Vec<u16>> = assignment.iter().map(|owners| owners[..1].to_vec()).collect();
    let rule = OwnersOnly(assignment.to_vec());
    let primaries = Balancer::new(rule, loads.iter().map(share).collect(), 1, primaries.clone(), primaries).solve();
    for (owners, first) in assignment.iter_mut().zip(primaries.concat()) {
        let at = owners.iter().position(|node| *node == first).expect("the primary is one of the owners");
        owners[..=at].rotate_right(1);
    }
}

/// The placement rule that spreads a partition's owners evenly over the zones, whatever the weights are.
#[derive(Clone)]
pub(super) struct ZoneSpread {
    zones: Vec<usize>,
    copies: ZoneCopies,
}

impl ZoneSpread {
    pub(super) fn new(zones: Vec<usize>, size: usize) -> Self {
        Self { copies: ZoneCopies::new(&zones, size), zones }
    }

    pub(super) fn can_join(&self, others: &(impl Iterator<Item = u16> + Clone), node: u16) -> bool {
        let ZoneCopies { base, fuller_zones } = self.copies;
        let zone_of = |node: u16| self.zones[usize::from(node)];
        let in_zone_of = |node: u16| others.clone().filter(|other| zone_of(*other) == zone_of(node)).count();
        let fuller_now = || others.clone().filter(|other| in_zone_of(*other) > base).count() / (base + 1);
        let copies = in_zone_of(node);
        copies < base || copies == base && fuller_now() < fuller_zones
    }

    /// Returns up to `size` of a partition's `owners` that can keep their replicas without putting too many replicas in
    /// the same failure zone.
    fn keep(&self, owners: &[u16], size: usize) -> Vec<u16> {
        let mut kept = Vec::with_capacity(size);
        for node in owners {
            if kept.len() < size && self.can_join(&kept.iter().copied(), *node) {
                kept.push(*node);
            }
        }
        kept
    }
}

impl PlacementRule for ZoneSpread {
    fn allows(&self, _: usize, owners: &[u16], leaving: Option<u16>, joining: u16) -> bool {
        self.can_join(&owners.iter().copied().filter(|node| Some(*node) != leaving), joining)
    }
}

/// The placement rule that a partition's preferred coordinator must be one of its owners.
struct OwnersOnly(Vec<Vec<u16>>);

impl PlacementRule for OwnersOnly {
    fn allows(&self, partition: usize, _: &[u16], _: Option<u16>, joining: u16) -> bool {
        self.0[partition].contains(&joining)
    }
}

#[cfg(test)]
mod tests;
