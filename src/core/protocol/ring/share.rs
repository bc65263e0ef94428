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

/// The even division of one partition's replicas among zones. Each zone holds `base` or `base + 1` of them, or one on
/// each of its nodes if it has too few.
#[derive(Debug, Clone, Copy)]
pub(super) struct ZoneCopies {
    pub(super) base: usize,
    /// The number of zones that hold `base + 1` replicas.
    pub(super) fuller_zones: usize,
}

impl ZoneCopies {
    /// Divides `size` replicas. `zones` is the result of [`zones_of`].
    pub(super) fn new(zones: &[usize], size: usize) -> Self {
        let mut zone_sizes = vec![0_usize; zones.len()];
        for zone in zones {
            zone_sizes[*zone] += 1;
        }
        let placed = |base: usize| zone_sizes.iter().map(|nodes| base.min(*nodes)).sum::<usize>();
        let base = (1..=size).take_while(|base| placed(*base) <= size).count();
        Self { base, fuller_zones: size - placed(base) }
    }
}

/// Returns the minimum and maximum number of partitions that each node should own according to its weight. Assumes that
/// every partition has `size` owners, divided among the zones by [`ZoneCopies`].
pub(super) fn shares(layout_nodes: &[LayoutNode], zones: &[usize], partitions: u32, size: usize) -> Vec<FairShare> {
    let partitions = u128::from(partitions);
    let weights: Vec<u128> = layout_nodes.iter().map(|layout_node| u128::from(layout_node.weight)).collect();
    let zone_count = zones.iter().max().map_or(0, |last| last + 1);
    let in_zone = |zone: usize| (0..layout_nodes.len()).filter(move |at| zones[*at] == zone);
    let ZoneCopies { base, fuller_zones } = ZoneCopies::new(zones, size);
    let all = (0..zone_count).map(|zone| {
        let nodes = in_zone(zone).count();
        let low = partitions * nodes.min(base) as u128;
        let high = partitions * nodes.min(base + fuller_zones.min(1)) as u128;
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
        let all_above = sum(&above);
        let all_below = sum(&below);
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
