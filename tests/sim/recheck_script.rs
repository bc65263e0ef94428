//! A scripted scenario for H8 (partners are rechecked), whose faults have to come in a fixed order.
//!
//! Node m replaces c in the replica set {a, b, c}. Clients run as usual, and the ordinary checkers find the lost write.

use quorate_protocol::wire::Kind;

use crate::cluster::SimCluster;
use crate::event::MS;
use crate::nemesis::{cut_for, inject_fault};
use crate::network::{InFlightFrame, parse_frame};
use crate::options::Fault;
use crate::workload::layout_changes::AdminWorkload;

const A: u16 = 0;
const B: u16 = 1;
const C: u16 = 2;
const M: u16 = 3;

/// The duration of one step of the scripted fault scenario, which is long enough for anti-entropy to complete.
pub(crate) const STEP_NS: u64 = 10_000 * MS;

/// Executes the current step of the scripted scenario in which an owner loses its disk while its partition is moving.
pub(crate) fn step(sim: &mut SimCluster, admins: &mut AdminWorkload) {
    let both_ways = |pairs: &[(u16, u16)]| pairs.iter().flat_map(|&(x, y)| [(x, y), (y, x)]).collect();
    match sim.now / STEP_NS {
        // Only a and m enter the joint configuration (see `drops`), and complete an exchange under it.
        0 => admins.assign_to(sim, &[A, B, M]),
        // Node a loses its disk, and recovers under the old configuration.
        1 => {
            cut_for(sim, both_ways(&[(M, A), (M, B), (M, C)]), STEP_NS);
            inject_fault(sim, admins, Fault::LoseDisk, A, MS);
        }
        // Nodes a and c still form a quorum, so m must not take over with b alone.
        2 => cut_for(sim, both_ways(&[(A, B), (A, M), (C, B), (C, M)]), 2 * STEP_NS),
        _ => {}
    }
}

/// Returns whether the scripted fault scenario drops `frame`, to keep two owners from learning that their partition is
/// moving.
pub(crate) fn drops(sim: &SimCluster, frame: &InFlightFrame) -> bool {
    sim.now < STEP_NS
        && [B, C].contains(&frame.to)
        && matches!(parse_frame(&frame.bytes).kind(), Some(Kind::ReplicaConfig | Kind::ReplicaConfigReply))
}
