//! A fault that restarts nodes on other network addresses, and the counterpart of `server::cluster::seeds`.
//!
//! A connection attempt succeeds only if the requester's cluster metadata has the responder's current address. The
//! nodes correct that metadata by themselves, in `Control`. Every node has one seed, a name that
//! always resolves to the first member. `Checker::Detector` reports a member that is not found again.

use std::sync::Arc;

use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::HostPort;

use crate::cluster::SimCluster;
use crate::control::MetadataKind;
use crate::event::{MS, SimEvent};
use crate::network::LinkId;
use crate::node::node_id;
use crate::{links, process};

/// The interval at which nodes look for missing members.
const TICK_NS: u64 = 200 * MS;

/// The network address of a simulated node.
#[derive(Debug)]
pub(crate) struct NodeAddress {
    pub(crate) current: HostPort,
    /// Earlier cluster metadata, which the node may return with, as after a restore of its disk.
    backup: Arc<ClusterMetadata>,
}

impl NodeAddress {
    /// Creates the state of a node that is at the address in `metadata`.
    pub(crate) fn new(node_idx: u16, metadata: &Arc<ClusterMetadata>) -> Self {
        let current = listed_address(metadata, node_idx).clone();
        Self { current, backup: metadata.clone() }
    }
}

fn listed_address(metadata: &ClusterMetadata, node_idx: u16) -> &HostPort {
    &metadata.registry().member(node_id(node_idx)).expect("every node is registered").address
}

/// Returns whether the requester knows the responder's current address.
pub(crate) fn is_known(sim: &SimCluster, route: LinkId) -> bool {
    let listed = listed_address(&sim.nodes[usize::from(route.requester)].metadata, route.responder);
    *listed == sim.addresses[usize::from(route.responder)].current
}

/// Restarts a node on a random address. If another node has that address, the two swap.
pub(crate) fn change(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    // A node that has crashed during the creation of the cluster needs the address with which it is listed.
    if sim.nodes.iter().any(|node| !node.has_joined) {
        return;
    }
    let old = sim.addresses[usize::from(node_idx)].current.clone();
    let offset = u16::try_from(sim.address_rng.below(2 * u64::from(sim.options.nodes))).expect("at most 50 nodes");
    let new = nth_address(offset);
    if let Some(holder) = (0..sim.options.nodes).find(|at| sim.addresses[usize::from(*at)].current == new) {
        restart_at(sim, holder, old, duration_ns);
    }
    restart_at(sim, node_idx, new, duration_ns);
}

/// Returns an address from the pool of the simulated network. Node `n` starts on address `n`.
pub(crate) fn nth_address(n: u16) -> HostPort {
    ([127, 0, 0, 1], 7000 + n).into()
}

fn restart_at(sim: &mut SimCluster, node_idx: u16, current: HostPort, duration_ns: u64) {
    process::stop(sim, node_idx, "its address changes");
    sim.log(|| format!("n{} moves to {current}", node_idx + 1));
    sim.stats.address_changes += 1;
    let (node, address) = (&mut sim.nodes[usize::from(node_idx)], &mut sim.addresses[usize::from(node_idx)]);
    // Only addresses are forgotten, because the rest of the metadata must match the node's disk.
    let rest = |metadata: &ClusterMetadata| {
        (metadata.layout().id(), metadata.tables().digest(), metadata.registry().removals_digest(), metadata.formats())
    };
    if rest(&address.backup) != rest(&node.metadata) {
        address.backup = node.metadata.clone();
    } else if sim.address_rng.chance(300_000) {
        let restore = |stored| {
            if rest(&stored) == rest(&address.backup) { ClusterMetadata::clone(&address.backup) } else { stored }
        };
        node.disk.boot_record.edit_metadata(restore);
    }
    address.current = current;
    sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
}

/// Schedules connection attempts to the members whose addresses a node has learned since it had the metadata `before`.
pub(crate) fn dial_moved(sim: &mut SimCluster, node_idx: u16, before: &ClusterMetadata) {
    for other in (0..sim.options.nodes).filter(|other| *other != node_idx) {
        if listed_address(before, other) != listed_address(&sim.nodes[usize::from(node_idx)].metadata, other) {
            for route in LinkId::both(node_idx, other) {
                sim.events.push(sim.now + sim.address_rng.between(MS, 20 * MS), SimEvent::Dial { route });
            }
        }
    }
}

/// Lets every running node exchange metadata where a control link is missing.
pub(crate) fn tick(sim: &mut SimCluster) {
    let members: Vec<u16> = (0..sim.options.nodes).filter(|at| !sim.nodes[usize::from(*at)].removed).collect();
    let is_up = |sim: &mut SimCluster, from, to| sim.network.link(LinkId::control(from, to)).alive;
    for &node_idx in &members {
        if !is_active(sim, node_idx) {
            continue;
        }
        for &other in members.iter().filter(|other| **other != node_idx) {
            let is_due = match is_up(sim, node_idx, other) {
                true => !is_up(sim, other, node_idx),
                false => other == members[0],
            };
            if is_due {
                exchange_metadata(sim, node_idx, other);
            }
        }
    }
    sim.events.push(sim.now + TICK_NS, SimEvent::AddressTick);
}

fn is_active(sim: &SimCluster, node_idx: u16) -> bool {
    let node = &sim.nodes[usize::from(node_idx)];
    node.running && node.paused_until <= sim.now
}

fn exchange_metadata(sim: &mut SimCluster, a: u16, b: u16) {
    if !is_active(sim, b) || !links::are_members(sim, LinkId::control(a, b)) {
        return;
    }
    for (from, node) in [(a, b), (b, a)] {
        let metadata = sim.nodes[usize::from(from)].metadata.clone();
        sim.events.push(
            sim.now + sim.address_rng.between(MS, TICK_NS),
            SimEvent::Metadata { from, node, kind: MetadataKind::Notice, metadata },
        );
    }
}
