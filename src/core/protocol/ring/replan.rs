//! The planner for layout changes, which moves the fewest replicas when nodes are added, removed or changed.
//!
//! Every partition gets N owners (all nodes, if there are fewer) in as many zones as possible, and every node gets its
//! share by weight (`share.rs`). The first owners, which are the preferred coordinators, are then balanced by
//! reordering, which moves no data.
//!
//! A change is planned once and the result is sent to all nodes, so this algorithm may change between versions. Only
//! the output of [`plan`](super::plan) must remain stable.

use super::balance::{Balancer, PlacementRule};
use super::share::{FairShare, shares, zones_of};
use super::{LayoutNode, RingParameters};

/// Returns the concatenated new owners of all partitions. `before` lists each partition's previous owners that remain
/// in the layout. Both use indices into `layout_nodes`.
pub(super) fn rearrange(before: &[Vec<u16>], layout_nodes: &[LayoutNode], parameters: RingParameters) -> Vec<u16> {
    let zones = zones_of(layout_nodes);
    let size = usize::from(parameters.replicas).min(layout_nodes.len());
    let shares = shares(layout_nodes, &zones, parameters.partitions, size);
    let rule = ZoneSpread::new(zones, size);
    let kept = before.iter().map(|owners| rule.keep(owners, size)).collect();
    let mut assignment = Balancer::new(rule, shares, size, before.to_vec(), kept).solve();
    for (owners, before) in assignment.iter_mut().zip(before) {
        // Owners that already have the data stay first, in their previous order.
        owners.sort_by_key(|node| (before.iter().position(|other| other == node).unwrap_or(usize::MAX), *node));
    }
    balance_primaries(&mut assignment, layout_nodes.len(), size);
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

/// The placement rule that spreads a partition's owners over as many zones as possible.
struct ZoneSpread {
    zones: Vec<usize>,
    /// The number of owners that may repeat another owner's zone. It is zero unless there are fewer zones than
    /// replicas.
    zone_repeats_max: usize,
}

impl ZoneSpread {
    fn new(zones: Vec<usize>, size: usize) -> Self {
        let zone_count = zones.iter().max().map_or(0, |last| last + 1);
        Self { zones, zone_repeats_max: size.saturating_sub(zone_count) }
    }

    fn shares_zone(&self, mut others: impl Iterator<Item = u16>, node: u16) -> bool {
        others.any(|other| self.zones[usize::from(other)] == self.zones[usize::from(node)])
    }

    /// Returns the number of `owners` that are in the same zone as an earlier one.
    fn zone_repeats(&self, owners: &(impl Iterator<Item = u16> + Clone)) -> usize {
        owners.clone().enumerate().filter(|(slot, node)| self.shares_zone(owners.clone().take(*slot), *node)).count()
    }

    fn can_join(&self, others: &(impl Iterator<Item = u16> + Clone), node: u16) -> bool {
        !self.shares_zone(others.clone(), node) || self.zone_repeats(others) < self.zone_repeats_max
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
