//! The `Rejoin` requests of a node that has an empty disk or is quarantined. The counterpart of
//! `server::control::rejoin`.

use quorate_protocol::control::{SeedState, Source, further_addresses};
use quorate_protocol::types::HostPort;

use super::{ControlInput, process_of, submit_later, ticks};
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::node::node_id;
use crate::options::SimOptions;
use crate::removed_seed;
use crate::rng::SimRng;

/// The number of seeds of each node.
const SEEDS: u16 = 2;

/// Returns whether the nodes of a run have seeds. Otherwise an administrator joins each empty disk at once.
pub(super) fn are_configured(options: &SimOptions) -> bool {
    let is_suitable = options.bug.is_none() && !options.has_upgrade();
    options.has_removed_seed() || is_suitable && SimRng::new(options.seed, "rejoins").chance(500_000)
}

/// Returns a node as its certificate identifies it. No certificate is revoked.
pub(crate) fn source_of(node_idx: u16) -> Source {
    Source { node: node_id(node_idx), issued: 0.into() }
}

/// Makes a node's next attempt to rejoin, or asks the members to confirm its sources.
pub(super) fn poll(sim: &mut SimCluster, node_idx: u16, attempt: usize) {
    let process = process_of(sim, node_idx);
    let snapshot = process.snapshot.clone();
    let is_waiting = process.control.spec().is_none();
    // A member answers only one process of a node.
    let is_cloned = sim.cloned_node == Some(sim.identity(node_idx));
    if !is_waiting && !snapshot.quarantine.is_active() || is_cloned {
        return;
    }
    let seeds = removed_seed::seeds_of(sim, node_idx).unwrap_or_else(|| {
        let following = (1..=SEEDS).map(|offset| (node_idx + offset) % sim.options.nodes);
        following.map(|seed| sim.addresses[usize::from(seed)].current.clone()).collect()
    });
    let ask_all = |sim: &SimCluster, addresses: &[HostPort]| -> Vec<SeedState> {
        addresses.iter().filter_map(|address| ask(sim, node_idx, address)).collect()
    };
    if is_waiting {
        let mut states = ask_all(sim, &seeds);
        states.extend(ask_all(sim, &further_addresses(node_id(node_idx), &states, attempt)));
        let delay = sim.address_rng.between(MS, 100 * MS);
        return submit_later(sim, node_idx, delay, ControlInput::Rejoin(states));
    }
    for state in ask_all(sim, &snapshot.unconfirmed_addresses(&seeds)) {
        let delay = sim.address_rng.between(MS, 100 * MS);
        submit_later(sim, node_idx, delay, ControlInput::Confirmation(Box::new(state)));
    }
}

/// Returns the answer that a node gets at `address`, if any.
fn ask(sim: &SimCluster, node_idx: u16, address: &HostPort) -> Option<SeedState> {
    let other = (0..sim.options.nodes).find(|other| sim.addresses[usize::from(*other)].current == *address)?;
    let reply = removed_seed::reply(sim, node_idx, other).or_else(|| {
        let node = &sim.nodes[usize::from(other)];
        let is_connected = sim.network.is_connected(node_idx, other) && sim.network.is_connected(other, node_idx);
        let is_accepted = other != node_idx && node.metadata.registry().is_member(node_id(node_idx));
        if !node.running || !ticks::is_idle(sim, other) || !is_connected || !is_accepted {
            return None;
        }
        let sources = sim.nodes[usize::from(node_idx)].process.as_ref()?.snapshot.quarantine.sources().clone();
        node.process.as_ref()?.control.handle_rejoin_request(source_of(node_idx), sources).ok()
    })?;
    Some(SeedState::new(source_of(other), address.clone(), reply).expect("the metadata of a node is valid"))
}
