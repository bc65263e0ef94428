//! Computes the number of partitions that each node should own, by weight and within the constraints of zones.
//!
//! A fair share is a fraction, and a node may own it rounded down or up. A plan then always exists, by the integral
//! flow theorem, and a balanced layout stays unchanged when it is planned again.

use super::LayoutNode;

/// The range of partition counts that a node may own: its weighted share, rounded down and up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FairShare {
    pub(super) min: u32,
    pub(super) max: u32,
}

/// An exact, non-negative rational number.
#[derive(Debug, Clone, Copy)]
struct Fraction {
    numerator: u128,
    denominator: u128,
}

impl Fraction {
    const fn from_integer(number: u128) -> Self {
        Self { numerator: number, denominator: 1 }
    }
}

impl From<Fraction> for FairShare {
    fn from(fraction: Fraction) -> Self {
        let to_u32 = |number: u128| u32::try_from(number).expect("a node owns a partition at most once");
        Self {
            min: to_u32(fraction.numerator / fraction.denominator),
            max: to_u32(fraction.numerator.div_ceil(fraction.denominator)),
        }
    }
}

/// Returns each node's zone as a dense index. A node without a zone forms a zone of its own.
pub(super) fn zones_of(layout_nodes: &[LayoutNode]) -> Vec<usize> {
    let mut names: Vec<&str> =
        layout_nodes.iter().map(|layout_node| layout_node.zone.as_str()).filter(|zone| !zone.is_empty()).collect();
    names.sort_unstable();
    names.dedup();
    let mut next = names.len();
    let mut own = || {
        next += 1;
        next - 1
    };
    layout_nodes
        .iter()
        .map(|layout_node| names.binary_search(&layout_node.zone.as_str()).unwrap_or_else(|_| own()))
        .collect()
}

/// Returns the minimum and maximum number of partitions that each node should own according to its weight. Assumes that
/// every partition has `size` owners in as many failure zones as possible.
pub(super) fn shares(layout_nodes: &[LayoutNode], zones: &[usize], partitions: u32, size: usize) -> Vec<FairShare> {
    let partitions = u128::from(partitions);
    let weights: Vec<u128> = layout_nodes.iter().map(|layout_node| u128::from(layout_node.weight)).collect();
    let zone_count = zones.iter().max().map_or(0, |last| last + 1);
    let in_zone = |zone: usize| (0..layout_nodes.len()).filter(move |at| zones[*at] == zone);
    let spread = zone_count.min(size);
    let all = (0..zone_count).map(|zone| {
        // With at most `size` zones, each zone holds every partition. No zone may hold so many replicas of a partition
        // that too few are left to reach `spread` zones.
        let low = if zone_count <= size { partitions } else { 0 };
        let high = partitions * in_zone(zone).count().min(size - spread + 1) as u128;
        WeightedBounds { weight: in_zone(zone).map(|at| weights[at]).sum(), low, high }
    });
    let fractions = split(Fraction::from_integer(partitions * size as u128), &all.collect::<Vec<_>>());
    let mut shares = vec![FairShare { min: 0, max: 0 }; layout_nodes.len()];
    for (zone, fraction) in fractions.into_iter().enumerate() {
        let nodes = in_zone(zone).map(|at| WeightedBounds { weight: weights[at], low: 0, high: partitions });
        for (at, fraction) in in_zone(zone).zip(split(fraction, &nodes.collect::<Vec<_>>())) {
            shares[at] = fraction.into();
        }
    }
    shares
}

/// The weight of a zone or node, with lower and upper bounds on the number of replicas that it may own.
struct WeightedBounds {
    weight: u128,
    low: u128,
    high: u128,
}

/// Divides `total` replicas among zones or nodes in proportion to their weights. An amount outside its `bounds` is
/// clamped, and the difference is spread over the other zones or nodes.
fn split(total: Fraction, bounds: &[WeightedBounds]) -> Vec<Fraction> {
    let mut fractions: Vec<Option<Fraction>> = bounds.iter().map(|_| None).collect();
    let mut rest = total;
    loop {
        let unassigned: Vec<usize> = (0..bounds.len()).filter(|at| fractions[*at].is_none()).collect();
        let denominator = rest.denominator * unassigned.iter().map(|at| bounds[*at].weight).sum::<u128>();
        let numerator = |at: usize| rest.numerator * bounds[at].weight;
        let above = |at: usize| numerator(at).saturating_sub(bounds[at].high * denominator);
        let below = |at: usize| (bounds[at].low * denominator).saturating_sub(numerator(at));
        let sum = |off: &dyn Fn(usize) -> u128| unassigned.iter().map(|at| off(*at)).sum::<u128>();
        let (all_above, all_below) = (sum(&above), sum(&below));
        if (all_above, all_below) == (0, 0) {
            for at in unassigned {
                fractions[at] = Some(Fraction { numerator: numerator(at), denominator });
            }
            return fractions.into_iter().flatten().collect();
        }
        // Clamp the side with the larger total violation. Its entries stay at their bounds however the rest is divided.
        let mut bound = 0;
        for at in unassigned {
            let limit = match all_above >= all_below {
                true if above(at) > 0 => bounds[at].high,
                false if below(at) > 0 => bounds[at].low,
                _ => continue,
            };
            fractions[at] = Some(Fraction::from_integer(limit));
            bound += limit;
        }
        rest.numerator -= bound * rest.denominator;
    }
}
