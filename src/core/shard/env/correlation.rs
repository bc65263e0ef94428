//! The encoding of correlation IDs, which route a peer's response to the state machine that sent the request.
//!
//! Operation IDs are below 2^61. All other correlation IDs have at least one higher bit set. The ID alone is therefore
//! enough to route a response of any kind, or a failure to send the request.

/// The bit that marks the correlation ID of a forwarded client request.
pub(crate) const FORWARD_BIT: u64 = 1 << 63;
/// The bit that marks the correlation ID of a hint delivery.
const HANDOFF_BIT: u64 = 1 << 62;
/// The bit that marks the correlation ID of a background request to another owner.
const RPC_BIT: u64 = 1 << 61;
/// The combination of bits that marks the correlation ID of a range or scan request.
const RANGE_BITS: u64 = HANDOFF_BIT | RPC_BIT;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a scan request.
const SCAN_BIT: u64 = 1 << 60;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a request for a vote.
const ROUND_BIT: u64 = 1 << 59;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a forwarded poll of a feed log.
const FEED_BIT: u64 = 1 << 58;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a step of a snapshot.
const SNAPSHOT_BIT: u64 = 1 << 57;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a search for empty partitions.
const EMPTY_BIT: u64 = 1 << 56;
/// The bit that, together with `RANGE_BITS`, marks the correlation ID of a probe.
const PROBE_BIT: u64 = 1 << 55;

/// A decoded correlation ID, which identifies the state machine and request that a response belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Correlation {
    /// A request sent for a get or put, with the operation ID.
    Operation(u64),
    /// A forwarded client request, with its ID.
    Forward(u64),
    /// A request sent for a range read, with the range ID.
    Range(u64),
    /// A request sent for a partition scan, with the scan ID.
    Scan(u64),
    /// A request for a vote on a linearizable item, with the ID of the round's step.
    Round(u64),
    /// A forwarded poll of a feed log, with its ID.
    Feed(u64),
    /// A step of a snapshot, with the ID of the request.
    Snapshot(u64),
    /// A request of a search for empty partitions, with its ID.
    EmptyPartitions(u64),
    /// A probe of an owner, with its ID.
    Probe(u64),
    /// A background request, such as one for anti-entropy or for repairing a corrupt item, with its RPC ID.
    Rpc(u64),
    /// A hint delivery, with its ID.
    Handoff(u64),
}

impl Correlation {
    /// Decodes the correlation ID from a frame header.
    pub(crate) const fn decode(correlation: u64) -> Self {
        if correlation & FORWARD_BIT != 0 {
            return Self::Forward(correlation);
        }
        match correlation & RANGE_BITS {
            RANGE_BITS if correlation & SCAN_BIT != 0 => Self::Scan(correlation & (SCAN_BIT - 1)),
            RANGE_BITS if correlation & ROUND_BIT != 0 => Self::Round(correlation & (ROUND_BIT - 1)),
            RANGE_BITS if correlation & FEED_BIT != 0 => Self::Feed(correlation & (FEED_BIT - 1)),
            RANGE_BITS if correlation & SNAPSHOT_BIT != 0 => Self::Snapshot(correlation & (SNAPSHOT_BIT - 1)),
            RANGE_BITS if correlation & EMPTY_BIT != 0 => Self::EmptyPartitions(correlation & (EMPTY_BIT - 1)),
            RANGE_BITS if correlation & PROBE_BIT != 0 => Self::Probe(correlation & (PROBE_BIT - 1)),
            RANGE_BITS => Self::Range(correlation & !RANGE_BITS),
            RPC_BIT => Self::Rpc(correlation & (RPC_BIT - 1)),
            HANDOFF_BIT => Self::Handoff(correlation & (RPC_BIT - 1)),
            _ => Self::Operation(correlation),
        }
    }

    /// Returns the correlation ID for a hint delivery.
    pub(crate) const fn handoff(id: u64) -> u64 {
        HANDOFF_BIT | (id & (RPC_BIT - 1))
    }

    /// Returns the correlation ID for the requests of one step of a Paxos round.
    pub(crate) const fn round(id: u64) -> u64 {
        RANGE_BITS | ROUND_BIT | id
    }

    /// Returns the correlation ID for a forwarded poll of a feed log.
    pub(crate) const fn feed(id: u64) -> u64 {
        RANGE_BITS | FEED_BIT | id
    }

    /// Returns the correlation ID for a step of a snapshot.
    pub(crate) const fn snapshot(id: u64) -> u64 {
        RANGE_BITS | SNAPSHOT_BIT | id
    }

    /// Returns the correlation ID for a request of a search for empty partitions.
    pub(crate) const fn empty_partitions(id: u64) -> u64 {
        RANGE_BITS | EMPTY_BIT | id
    }

    /// Returns the correlation ID for a probe.
    pub(crate) const fn probe(id: u64) -> u64 {
        RANGE_BITS | PROBE_BIT | id
    }

    /// Returns the correlation ID for a background request.
    pub(crate) const fn rpc(id: u64) -> u64 {
        RPC_BIT | (id & (RPC_BIT - 1))
    }

    /// Returns the correlation ID for the peer requests of a range read.
    pub(crate) const fn range(id: u64) -> u64 {
        RANGE_BITS | id
    }

    /// Returns the correlation ID for the peer requests of a partition scan.
    pub(crate) const fn scan(id: u64) -> u64 {
        RANGE_BITS | SCAN_BIT | id
    }
}
