//! Runs in which the tables are strict, and the clients forget to say so.
//!
//! Only seeds whose requests would all be strict are chosen. The checkers still take them for strict, but they are sent
//! as sloppy.

use quorate_protocol::types::{Address, Strictness};
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::options::SimOptions;
use crate::rng::SimRng;
use crate::workload::sessions::OperationKind;

/// The share of the suitable seeds that have strict tables, in parts per million.
const SHARE: u32 = 500_000;

/// Returns whether the cluster's tables are strict in a run with these options.
pub(crate) fn are_enabled(options: &SimOptions) -> bool {
    if let Some(bug) = options.bug {
        return bug == SimBug::Shard(InjectedBug::IgnoreStrictTable);
    }
    let is_strict = options.load.sloppy == 0 && options.load.models.sloppy == 0 && options.has_majorities();
    let is_strict = is_strict && options.impaired_node.is_none();
    is_strict && !options.sites.is_scripted() && SimRng::new(options.seed, "strict tables").chance(SHARE)
}

/// Returns the strictness that a client sends for an operation from which the checkers expect `expected`.
pub(crate) fn sent_strictness(sim: &SimCluster, operation: &OperationKind, expected: Strictness) -> Strictness {
    let address: &Address = match operation {
        OperationKind::Get { item, .. } | OperationKind::Put { item, .. } => &sim.oracle.items[*item].address,
        OperationKind::Range { request, .. } => &request.first,
        OperationKind::Scan { .. } => return expected,
    };
    let has_strict_tables = sim.nodes[0].view.table_defaults.is_strict;
    if has_strict_tables && !address.table().is_model_table() { Strictness::Sloppy } else { expected }
}
