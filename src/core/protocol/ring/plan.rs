//! The planner for a cluster's first layout.
//!
//! Each node gets a quota of replicas by weight, at most one per partition. Each partition in turn takes the N nodes
//! with the most remaining quota, spread evenly over the zones. Choosing the largest quotas first keeps the rest
//! feasible (the Gale-Ryser argument), so each node's load is within one replica of its weighted share.
//!
//! Equal nodes take turns, so each round of partitions is a permutation of the nodes, as in Copysets (Cidon et al.,
//! 2013). [`Scatter`] decides whether the rounds differ; `src/docs/internals/rebalancing.md` states the trade-off.

use core::cmp::Reverse;
use std::collections::BTreeMap;

use super::replan::{Priority, rearrange};
use super::{LayoutNode, RingParameters};

/// The scatter width of a first layout: the number of nodes with which each node shares partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scatter {
    /// Equal nodes repeat the same few replica sets.
    Narrow,
    /// Nodes that share the fewest partitions are placed together, so that a rebuild has many senders.
    Wide,
}

impl Scatter {
    /// Returns the width for a new cluster. One with too few nodes for two disjoint replica sets needs no widening.
    pub(super) fn for_cluster(nodes: usize, replicas: u8) -> Self {
        if replicas > 1 && nodes >= 2 * usize::from(replicas) { Self::Wide } else { Self::Narrow }
    }
}

/// Assigns the partitions of a new cluster to its members, deterministically.
///
/// Returns the concatenated owners of all partitions, as indices into the member list. Each partition has `replicas`
/// owners, or all members if there are fewer.
pub(super) fn plan(members: &[LayoutNode], parameters: RingParameters, scatter: Scatter) -> Vec<u16> {
    let replicas = usize::from(parameters.replicas).min(members.len());
    let partitions = u64::from(parameters.partitions);
    let zones = zones_of(members);
    let zone_count = zones.iter().max().map_or(0, |last| last + 1);
    let mut left = node_quotas(members, &zones, zone_count, partitions, replicas);
    let mut zone_left = vec![0_u64; zone_count];
    for (zone, quota) in zones.iter().zip(&left) {
        zone_left[*zone] += quota;
    }
    let mut primary_counts = vec![0_u64; members.len()];
    // The number of partitions that each pair of nodes shares. It stays zero for a narrow layout.
    let mut pairs = vec![vec![0_u32; members.len()]; members.len()];
    let mut owners: Vec<Vec<u16>> = Vec::with_capacity(parameters.partitions as usize);
    for _ in 0..partitions {
        let mut chosen: Vec<usize> = Vec::with_capacity(replicas);
        for _ in 0..replicas {
            let used = |zone: usize| chosen.iter().filter(|at| zones[**at] == zone).count();
            let shared = |at: usize| chosen.iter().map(|other| pairs[*other][at]).sum::<u32>();
            let best = (0..members.len())
                .filter(|at| !chosen.contains(at))
                .min_by_key(|at| (used(zones[*at]), Reverse((zone_left[zones[*at]], left[*at])), shared(*at), *at))
                .expect("there are at least as many nodes as replicas, checked on entry");
            chosen.push(best);
        }
        for at in &chosen {
            left[*at] = left[*at].saturating_sub(1);
            zone_left[zones[*at]] = zone_left[zones[*at]].saturating_sub(1);
            if scatter == Scatter::Wide {
                for other in &chosen {
                    pairs[*at][*other] += 1;
                }
            }
        }
        // The first owner is the preferred coordinator, so distribute that position by weight too.
        chosen.sort_by_key(|at| (primary_counts[*at] * 1_000_000 / u64::from(members[*at].weight), *at));
        primary_counts[chosen[0]] += 1;
        owners.push(chosen.iter().map(|at| u16::try_from(*at).unwrap_or(u16::MAX)).collect());
    }
    match scatter {
        Scatter::Narrow => owners.concat(),
        // The quotas ignore zones if there are fewer than replicas. The first rebuild would have to correct that.
        Scatter::Wide => rearrange(&owners, members, parameters, Priority::FairShares),
    }
}

/// Returns each member's zone as a dense index. A member without a zone forms a zone of its own.
fn zones_of(members: &[LayoutNode]) -> Vec<usize> {
    let mut numbers = BTreeMap::new();
    let mut next = 0;
    let mut number_of = |name: (bool, String)| {
        *numbers.entry(name).or_insert_with(|| {
            next += 1;
            next - 1
        })
    };
    let name = |member: &LayoutNode| match member.zone.is_empty() {
        true => (false, member.node.to_string()),
        false => (true, member.zone.clone()),
    };
    members.iter().map(|member| number_of(name(member))).collect()
}

/// Returns the number of partition replicas that each node should own, in proportion to its weight and capped at
/// `partitions`. If there are enough failure zones, the replicas are first divided among the zones.
fn node_quotas(
    members: &[LayoutNode],
    zones: &[usize],
    zone_count: usize,
    partitions: u64,
    replicas: usize,
) -> Vec<u64> {
    let weights: Vec<u64> = members.iter().map(|member| u64::from(member.weight)).collect();
    let total = partitions * replicas as u64;
    if zone_count < replicas || zone_count == weights.len() {
        return apportion(total, &weights, &vec![partitions; weights.len()]);
    }
    let in_zone = |zone: usize| (0..weights.len()).filter(move |at| zones[*at] == zone);
    let zone_weights: Vec<u64> = (0..zone_count).map(|zone| in_zone(zone).map(|at| weights[at]).sum()).collect();
    let zone_quotas = apportion(total, &zone_weights, &vec![partitions; zone_count]);
    let mut quotas = vec![0; weights.len()];
    for (zone, quota) in zone_quotas.into_iter().enumerate() {
        let nodes: Vec<usize> = in_zone(zone).collect();
        let node_weights: Vec<u64> = nodes.iter().map(|at| weights[*at]).collect();
        for (at, portion) in nodes.iter().zip(apportion(quota, &node_weights, &vec![partitions; nodes.len()])) {
            quotas[*at] = portion;
        }
    }
    quotas
}

/// Splits `total` into integer parts proportional to `weights`, using the largest remainder method. Each part is
/// limited by its entry in `caps`, and any excess goes to the other parts.
fn apportion(total: u64, weights: &[u64], caps: &[u64]) -> Vec<u64> {
    let mut parts = vec![0_u64; weights.len()];
    let mut uncapped: Vec<usize> = (0..weights.len()).collect();
    let mut rest = total;
    loop {
        let weight: u64 = uncapped.iter().map(|at| weights[*at]).sum();
        let full: Vec<usize> = uncapped
            .iter()
            .copied()
            .filter(|at| u128::from(rest) * u128::from(weights[*at]) >= u128::from(caps[*at]) * u128::from(weight))
            .collect();
        if full.is_empty() || weight == 0 {
            break;
        }
        for at in full {
            parts[at] = caps[at];
            rest = rest.saturating_sub(caps[at]);
            uncapped.retain(|other| *other != at);
        }
    }
    let weight: u128 = uncapped.iter().map(|at| u128::from(weights[*at])).sum();
    let mut fractions = Vec::with_capacity(uncapped.len());
    let mut given = 0;
    for at in uncapped {
        let exact = u128::from(rest) * u128::from(weights[at]);
        parts[at] = u64::try_from(exact / weight).unwrap_or(0);
        given += parts[at];
        fractions.push((u128::MAX - exact % weight, at));
    }
    fractions.sort_unstable();
    let spare = usize::try_from(rest.saturating_sub(given)).unwrap_or(0);
    for (_, at) in fractions.into_iter().take(spare) {
        parts[at] += 1;
    }
    parts
}
