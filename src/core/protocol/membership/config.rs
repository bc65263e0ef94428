//! Intervals, timeouts and limits of the failure detector.

use std::time::Duration;

/// Maximum size in bytes of a gossip datagram, sent or received.
///
/// The smallest allowed QUIC packet of 1,200 bytes leaves 1,162 for a datagram (RFC 9221). The margin allows for longer
/// connection IDs.
pub const DATAGRAM_BYTES_MAX: usize = 1_100;

/// Maximum number of members that the failure detector supports. The encoded member table is then 290 KB, and a full
/// mesh of QUIC connections becomes impractical well before that.
pub const MEMBERS_MAX: usize = 10_000;

/// Intervals and timeouts of the SWIM failure detector. The defaults follow memberlist's LAN profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipConfig {
    /// Time between probes. A longer interval causes less traffic but detects failures later.
    pub probe_interval: Duration,
    /// Time to wait for a direct ack before probing indirectly. Must be less than `probe_interval`.
    pub probe_timeout: Duration,
    /// Number of members that receive a request for an indirect probe.
    pub indirect_probes: usize,
    /// Factor of the minimum suspicion timeout, which is this value times `max(1, log10(members))` probe intervals.
    pub suspicion_multiplier: u32,
    /// The factor by which the SWIM suspicion timeout exceeds its minimum while only one member suspects the node.
    pub suspicion_multiplier_max: u32,
    /// Number of additional members that must independently suspect a node to reduce its suspicion timeout to the
    /// minimum.
    pub confirmations: usize,
    /// Time between gossip rounds.
    pub gossip_interval: Duration,
    /// Number of members that receive updates in one gossip round.
    pub gossip_targets: usize,
    /// Factor of the transmit limit: each update is sent `retransmit_multiplier * ceil(log10(members + 1))` times.
    pub retransmit_multiplier: u32,
    /// Upper limit of the Lifeguard local health score, which lengthens probe timeouts while this node appears slow.
    pub health_max: u32,
    /// Time that the connection to a member may be down before that counts as a failed direct probe. It allows for a
    /// handshake with retries.
    pub link_timeout: Duration,
    /// Initial backoff between pings to an unreachable member.
    pub retry_min: Duration,
    /// Maximum backoff between pings to an unreachable member.
    pub retry_max: Duration,
    /// Maximum time between comparisons of this node's cluster state digests with those of a random member.
    pub compare_interval: Duration,
    /// Minimum time between two fetches of the same [`SyncTopic`](super::SyncTopic).
    pub fetch_interval: Duration,
    /// Time for which this node does not fetch a peer's differing table of member states after the local table has
    /// changed. Gossip is still spreading the change, so differences are expected.
    pub quiet_period: Duration,
    /// Time since the last fetch after which this node fetches a peer's differing table of member states, even if the
    /// local table is still changing.
    pub divergence_timeout: Duration,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            indirect_probes: 3,
            suspicion_multiplier: 4,
            suspicion_multiplier_max: 6,
            confirmations: 2,
            gossip_interval: Duration::from_millis(200),
            gossip_targets: 3,
            retransmit_multiplier: 4,
            health_max: 8,
            link_timeout: Duration::from_secs(5),
            retry_min: Duration::from_secs(1),
            retry_max: Duration::from_secs(30),
            compare_interval: Duration::from_secs(10),
            fetch_interval: Duration::from_secs(5),
            quiet_period: Duration::from_secs(3),
            divergence_timeout: Duration::from_secs(30),
        }
    }
}

impl MembershipConfig {
    /// Panics if the settings are inconsistent. They come from the program, never from a peer.
    pub(super) fn validate(&self) {
        assert!(!self.probe_timeout.is_zero(), "probe_timeout must not be zero");
        assert!(self.probe_timeout < self.probe_interval, "probe_timeout must be less than probe_interval");
        assert!(!self.gossip_interval.is_zero(), "gossip_interval must not be zero");
        assert!(!self.compare_interval.is_zero(), "compare_interval must not be zero");
        assert!(!self.retry_min.is_zero(), "retry_min must not be zero");
        assert!(self.retry_min <= self.retry_max, "retry_min must not exceed retry_max");
        assert!(self.suspicion_multiplier >= 1, "suspicion_multiplier must be at least 1");
        assert!(self.suspicion_multiplier_max >= 1, "suspicion_multiplier_max must be at least 1");
    }

    /// Returns the number of times that each update is sent: `retransmit_multiplier * ceil(log10(members + 1))`.
    #[must_use]
    pub fn transmit_limit(&self, members: usize) -> u32 {
        let mut digits = 0;
        let mut reach = 1_usize;
        while reach < members.saturating_add(1) {
            reach = reach.saturating_mul(10);
            digits += 1;
        }
        self.retransmit_multiplier * digits.max(1)
    }
}
