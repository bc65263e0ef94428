//! Counters of the failure detector, for metrics and tests.

/// Counters of the gossip failure detector since it started. Fields that end in `_now` are gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GossipCounters {
    /// Datagrams and member tables that could not be decoded.
    pub malformed: u64,
    /// Gossip messages and updates ignored because their sender, subject or accuser is not in the member list.
    pub unknown: u64,
    /// Probes started.
    pub probes: u64,
    /// Failure detector probes deferred because the connection to the target was not up yet.
    pub probes_deferred: u64,
    /// Probes that received neither a direct nor an indirect ack.
    pub probes_failed: u64,
    /// Probes that succeeded only indirectly, which indicates a broken direct path.
    pub probes_relayed: u64,
    /// Suspicions started, after a failed local probe or an update from another member.
    pub suspicions: u64,
    /// Gossiped claims that this node is suspect or unreachable, which it refuted.
    pub refutations: u64,
    /// Gossiped claims that an earlier incarnation of this node is suspect or unreachable, which need no refutation.
    pub stale_accusations: u64,
    /// Times that the failure detector's timer ran so late that all suspicion timeouts were extended by the delay.
    pub stalls: u64,
    /// Members that are currently suspect.
    pub suspected_now: u64,
    /// Members that are currently unreachable.
    pub unreachable_now: u64,
    /// Member updates currently in the broadcast queue.
    pub broadcasts_now: u64,
    /// Members whose member list or partition layout currently differs from this node's.
    pub differing_now: u64,
    /// The current Lifeguard local health score; 0 is healthy.
    pub health_now: u32,
}
