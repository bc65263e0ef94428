//! A lightweight simulation of failure detectors alone, with thousands of nodes and node and network faults.
//!
//! The main simulator runs tens of nodes with all their data. False positives only appear with hundreds of nodes, and
//! scaling costs with thousands. This simulation therefore runs only the failure detector of each node.
//!
//! ```text
//!   scenario ---kill, restart, overload------> network --datagrams, late or lost--> detectors
//!                                                |  <--sends, verdicts, fetches-------'
//!                                              stats: false positives, detection times, bytes
//! ```
//!
//! As in the experiments of the Lifeguard paper, an overloaded node stalls for seconds, runs briefly, and takes
//! milliseconds per datagram. Its inbox drops datagrams when full. On even-numbered nodes the timers stall too, as
//! under CPU starvation. On odd-numbered nodes only the inbox stalls. That case is harder, because no late tick reveals
//! to the node that the problem is local.

mod network;
mod targets;

pub use targets::{
    DetectorScenario, TargetResult, measure_detection, measure_dissemination, measure_false_positives,
    measure_large_cluster,
};
