//! Who takes what when nodes come, go or change: as few copies move as can.
//!
//! Every partition gets N owners, or all nodes while there are fewer, in as many zones as there are; every node its
//! share by weight (`share.rs`); then first owners, who are asked to coordinate, are evened out by reordering, which
//! moves no data. An administrator's program plans once. Others are told the result, so this may be improved at any
//! time: only what is planned by [`plan`](super::plan) has to stay.

use super::balance::{Balance, Rule};
use super::share::{Share, shares, zones_of};
use super::{Parameters, Seat};

/// The owners of every partition, from those that it had `before` and that still have a seat: all as places in `seats`.
pub(super) fn rearrange(before: &[Vec<u16>], seats: &[Seat], parameters: Parameters) -> Vec<u16> {
    let zones = zones_of(seats);
    let size = usize::from(parameters.replicas).min(seats.len());
    let shares = shares(seats, &zones, parameters.partitions, size);
    let rule = Spread::new(zones, size);
    let kept = before.iter().map(|crew| rule.keep(crew, size)).collect();
    let mut crews = Balance::new(rule, shares, size, before.to_vec(), kept).settle();
    for (crew, before) in crews.iter_mut().zip(before) {
        // Who has the data stays in front, in the order of before.
        crew.sort_by_key(|node| (before.iter().position(|other| other == node).unwrap_or(usize::MAX), *node));
    }
    even_out_firsts(&mut crews, seats.len(), size);
    crews.concat()
}

/// Gives every node as many partitions to coordinate as it has a share in their copies.
fn even_out_firsts(crews: &mut [Vec<u16>], nodes: usize, size: usize) {
    let mut loads = vec![0_usize; nodes];
    crews.iter().flatten().for_each(|node| loads[usize::from(*node)] += 1);
    let whole = |number: usize| u32::try_from(number).expect("there are at most 65,536 partitions");
    let share = |load: &usize| Share { least: whole(load / size), most: whole(load.div_ceil(size)) };
    let firsts: Vec<Vec<u16>> = crews.iter().map(|crew| crew[..1].to_vec()).collect();
    let rule = Among(crews.to_vec());
    let firsts = Balance::new(rule, loads.iter().map(share).collect(), 1, firsts.clone(), firsts).settle();
    for (crew, first) in crews.iter_mut().zip(firsts.concat()) {
        let at = crew.iter().position(|node| *node == first).expect("the first is one of the owners");
        crew[..=at].rotate_right(1);
    }
}

/// Owners of a partition are in as many zones as there can be.
struct Spread {
    zones: Vec<usize>,
    /// Owners that may be in a zone that another one is in.
    doubles_max: usize,
}

impl Spread {
    fn new(zones: Vec<usize>, size: usize) -> Self {
        let zone_count = zones.iter().max().map_or(0, |last| last + 1);
        Self { zones, doubles_max: size.saturating_sub(zone_count) }
    }

    fn is_double(&self, mut others: impl Iterator<Item = u16>, node: u16) -> bool {
        others.any(|other| self.zones[usize::from(other)] == self.zones[usize::from(node)])
    }

    /// How many of these are in a zone that one before them is in.
    fn doubles(&self, crew: &(impl Iterator<Item = u16> + Clone)) -> usize {
        crew.clone().enumerate().filter(|(slot, node)| self.is_double(crew.clone().take(*slot), *node)).count()
    }

    fn may_join(&self, others: &(impl Iterator<Item = u16> + Clone), node: u16) -> bool {
        !self.is_double(others.clone(), node) || self.doubles(others) < self.doubles_max
    }

    /// Of the owners that a partition has, those that may stay together.
    fn keep(&self, crew: &[u16], size: usize) -> Vec<u16> {
        let mut kept = Vec::with_capacity(size);
        for node in crew {
            if kept.len() < size && self.may_join(&kept.iter().copied(), *node) {
                kept.push(*node);
            }
        }
        kept
    }
}

impl Rule for Spread {
    fn allows(&self, _: usize, crew: &[u16], leaving: Option<u16>, coming: u16) -> bool {
        self.may_join(&crew.iter().copied().filter(|node| Some(*node) != leaving), coming)
    }
}

/// The first owner of a partition is one of its owners.
struct Among(Vec<Vec<u16>>);

impl Rule for Among {
    fn allows(&self, partition: usize, _: &[u16], _: Option<u16>, coming: u16) -> bool {
        self.0[partition].contains(&coming)
    }
}

#[cfg(test)]
mod tests;
