//! A lightweight simulation of failure detectors alone, with thousands of nodes and node and network faults.
//!
//! The main simulator runs tens of nodes with all their data. False positives only appear with hundreds of nodes, and
//! scaling costs with thousands. This simulation runs any [`Detector`], so implementations can be compared under the
//! same seed and faults.
//!
//! ```text
//!   scenario --kill, restart, cut, overload--> network --datagrams, late or lost--> detectors
//!                                                |  <--sends, verdicts, fetches-------'
//!                                              stats: false positives, detection times, bytes
//! ```
//!
//! As in the experiments of the Lifeguard paper, an overloaded node stalls for seconds, runs briefly, and takes
//! milliseconds per datagram. Its inbox drops datagrams when full. On even-numbered nodes the timers stall too, as
//! under CPU starvation. On odd-numbered nodes only the inbox stalls. That case is harder, because no late tick reveals
//! to the node that the problem is local.

mod network;
mod swim;
mod targets;

pub use network::{DetectorNetwork, DetectorSettings, DetectorStats};
pub use swim::SwimDetector;
pub use targets::{
    DetectorScenario, TargetResult, measure_detection, measure_dissemination, measure_false_positives,
    measure_large_cluster,
};

use bytes::Bytes;
use quorate_protocol::membership::MemberState;
use quorate_protocol::types::Instant;

/// An I/O request or a member state change emitted by a failure detector. Members are numbered from 0.
#[derive(Debug, Clone)]
pub enum DetectorOutput {
    /// A request to send a datagram to another member.
    Send {
        /// The destination member.
        to: u32,
        /// The encoded datagram.
        bytes: Bytes,
    },
    /// A change in the detector's verdict on a member.
    Changed {
        /// The member whose state changed.
        node: u32,
        /// The member's new state.
        state: MemberState,
    },
    /// A request to fetch another member's membership table over a stream.
    Fetch {
        /// The member from which to fetch the membership table.
        from: u32,
    },
}

/// A failure detector implementation that can run in a simulated [`DetectorNetwork`].
pub trait Detector: Sized {
    /// The implementation's name in benchmark output.
    const NAME: &'static str;
    /// The data that all detectors in one simulation share, such as the member list and the configuration.
    type Shared;
    /// Creates the data that the detectors share in a cluster of `members` nodes.
    fn shared(members: u32) -> Self::Shared;
    /// Creates the failure detector of a member that has just started and is not connected to any peer yet.
    fn start(shared: &Self::Shared, me: u32, generation: u64, seed: [u8; 32], now: Instant) -> Self;
    /// Handles a datagram received from member `from`.
    fn handle_datagram(&mut self, now: Instant, from: u32, bytes: &Bytes);
    /// Runs the timers that are due at `now`.
    fn handle_tick(&mut self, now: Instant);
    /// Returns the time at which the next timer is due.
    fn next_deadline(&self) -> Instant;
    /// Returns the outputs produced since the previous call, in order.
    fn drain(&mut self) -> Vec<DetectorOutput>;
    /// Notifies the failure detector that its connection to another member was established or lost.
    fn handle_link(&mut self, _now: Instant, _node: u32, _up: bool) {}
    /// Returns the full encoded membership table, for a member that fetches it.
    fn table(&self) -> Bytes {
        Bytes::new()
    }
    /// Merges the full membership table fetched from another member.
    fn handle_table(&mut self, _now: Instant, _from: u32, _table: &Bytes) {}
    /// Returns the latest known boot generation of a member, if the detector tracks it.
    fn generation(&self, _node: u32) -> Option<u64> {
        None
    }
}
