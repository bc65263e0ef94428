//! The disk guard, which diverts the copies of a plan from the nodes that cannot take them.
//!
//! The planner balances partition counts. Each copy that it assigns is then charged to its receiver's disks, and one
//! that does not fit goes to the least loaded node that has room and that the zones allow. The layout records no
//! limit, so a later plan evens out the shares again.

use std::collections::BTreeSet;

use super::super::replan::ZoneSpread;
use super::super::share::zones_of;
use super::{HealingGuard, HealingInput, HealingReport, LayoutNode};
use crate::types::{NodeId, PartitionId};

/// A node of the next layout, with the copies that it has been assigned.
struct Receiver<'a> {
    member: &'a LayoutNode,
    /// The node's report, or `None` if it cannot serve.
    report: Option<&'a HealingReport>,
    copies: u64,
    /// The bytes that it has yet to receive.
    incoming: u128,
}

/// The nodes of the next layout. An owner is an index into them.
pub(super) struct Receivers<'a> {
    input: &'a HealingInput,
    nodes: Vec<Receiver<'a>>,
    /// The number of owners per partition.
    replicas: usize,
    zones: ZoneSpread,
    /// The size of the largest copy of each partition, if a member has reported one.
    sizes: Vec<Option<u64>>,
}

impl<'a> Receivers<'a> {
    pub(super) fn new(input: &'a HealingInput, nodes: &'a [LayoutNode]) -> Self {
        let mut sizes = vec![None; input.layout.partitions().count()];
        for (partition, bytes) in input.reports.values().flat_map(|report| &report.copies) {
            if let Some(size) = sizes.get_mut(partition.as_index()) {
                *size = Some(*bytes).max(*size);
            }
        }
        let receiver = |member: &'a LayoutNode| {
            let report = if input.cannot_serve(member.node) { None } else { input.reports.get(&member.node) };
            Receiver { member, report, copies: 0, incoming: 0 }
        };
        let replicas = usize::from(input.layout.parameters().replicas).min(nodes.len());
        let zones = ZoneSpread::new(zones_of(nodes), replicas);
        Self { input, nodes: nodes.iter().map(receiver).collect(), replicas, zones, sizes }
    }

    /// Changes `assignment` so that each receiver has room, after giving any missing owners to the least loaded nodes.
    ///
    /// Fails if no node can take a copy, or if a `returning` node has no room for its whole share. A move that is in
    /// progress never causes a failure, because it would continue anyway.
    pub(super) fn fit(mut self, assignment: &mut [Vec<u16>], returning: &BTreeSet<NodeId>) -> Result<(), HealingGuard> {
        let layout = &self.input.layout;
        for owner in assignment.iter().flatten() {
            self.nodes[usize::from(*owner)].copies += 1;
        }
        let mut moves = Vec::new();
        for (partition, owners) in layout.partitions().zip(&mut *assignment) {
            while owners.len() < self.replicas {
                let owner = self.candidates(owners, None).min_by_key(|node| self.load(*node));
                let owner = owner.ok_or(HealingGuard::Zones)?;
                self.nodes[usize::from(owner)].copies += 1;
                owners.push(owner);
            }
            for &owner in &*owners {
                if self.has_copy(owner, partition) {
                    self.charge(owner, partition);
                } else {
                    moves.push((partition, owner));
                }
            }
        }
        // The room goes first to the moves in progress, and then to the copies that the fewest nodes can take.
        moves.sort_by_cached_key(|&(partition, owner)| {
            let alternatives = self.alternatives(partition, &assignment[partition.as_index()], owner);
            (!layout.is_owner(partition, self.id(owner)), alternatives.count())
        });
        for (partition, planned) in moves {
            let owners = &mut assignment[partition.as_index()];
            let Err(guard) = self.check(planned, partition) else {
                self.charge(planned, partition);
                continue;
            };
            let alternatives = self.alternatives(partition, owners, planned);
            match alternatives.min_by_key(|node| (!self.has_copy(*node, partition), self.load(*node))) {
                Some(other) if !returning.contains(&self.id(planned)) => {
                    owners.retain(|owner| *owner != planned);
                    owners.push(other);
                    self.nodes[usize::from(planned)].copies -= 1;
                    self.nodes[usize::from(other)].copies += 1;
                    self.charge(other, partition);
                }
                _ if layout.is_owner(partition, self.id(planned)) => self.charge(planned, partition),
                _ => return Err(guard),
            }
        }
        Ok(())
    }

    fn id(&self, node: u16) -> NodeId {
        self.nodes[usize::from(node)].member.node
    }

    /// Returns the copies per weight that `node` would have with one more, as a fixed-point number.
    fn load(&self, node: u16) -> u64 {
        let receiver = &self.nodes[usize::from(node)];
        ((receiver.copies + 1) << 32) / u64::from(receiver.member.weight.max(1))
    }

    /// Returns the nodes that the zones allow as a further owner, or in place of the owner `replaced`.
    fn candidates(&self, owners: &[u16], replaced: Option<u16>) -> impl Iterator<Item = u16> {
        let others = owners.iter().copied().filter(move |owner| Some(*owner) != replaced);
        let nodes = (0..=u16::MAX).take(self.nodes.len());
        nodes.filter(move |node| !owners.contains(node) && self.zones.can_join(&others, *node))
    }

    /// Returns the nodes that could take the copy of the owner `replaced`.
    fn alternatives(&self, partition: PartitionId, owners: &[u16], replaced: u16) -> impl Iterator<Item = u16> {
        self.candidates(owners, Some(replaced)).filter(move |node| self.check(*node, partition).is_ok())
    }

    /// Returns whether `node` needs no transfer of `partition`. A node that cannot serve keeps what it is assigned.
    fn has_copy(&self, node: u16, partition: PartitionId) -> bool {
        match self.nodes[usize::from(node)].report {
            Some(report) => report.has_copy(self.id(node), partition),
            None => self.input.layout.is_owner(partition, self.id(node)),
        }
    }

    fn missing_bytes(&self, node: u16, partition: PartitionId) -> Option<u128> {
        let stored = self.nodes[usize::from(node)].report.and_then(|report| report.copies.get(&partition));
        Some((self.sizes[partition.as_index()]? - stored.copied().unwrap_or_default()).into())
    }

    fn charge(&mut self, node: u16, partition: PartitionId) {
        self.nodes[usize::from(node)].incoming += self.missing_bytes(node, partition).unwrap_or_default();
    }

    /// Checks that `node` has `partition`, or has room for it in addition to the copies that it has been charged.
    fn check(&self, node: u16, partition: PartitionId) -> Result<(), HealingGuard> {
        if self.has_copy(node, partition) {
            return Ok(());
        }
        let Receiver { member, report, incoming, .. } = self.nodes[usize::from(node)];
        let report = report.filter(|report| !report.disks.is_empty()).ok_or(HealingGuard::UnknownDisk(member.node))?;
        let missing = self.missing_bytes(node, partition).ok_or(HealingGuard::UnknownSize(partition))?;
        if report.has_room_for(incoming + missing) { Ok(()) } else { Err(HealingGuard::DiskSpace(member.node)) }
    }
}
