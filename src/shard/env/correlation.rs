//! Correlations: what the number in a frame to a peer says of its answer.
//!
//! An operation's name is below 2^61. Everything else has one of the upper bits, so that an answer finds its way
//! whatever kind it is of, and also when there is none because the frame could not be sent.

/// Set in the correlation of a relayed request.
pub(crate) const FORWARD_BIT: u64 = 1 << 63;
/// Set in the correlation of what no client asked for: hints on their way home, repairs.
const HANDOFF_BIT: u64 = 1 << 62;
/// Set in the correlation of what is asked of another owner in the background.
const RPC_BIT: u64 = 1 << 61;
/// Set in the correlations of what ranges ask: both bits, which nothing else has.
const RANGE_BITS: u64 = HANDOFF_BIT | RPC_BIT;
/// Set beside those in what scans ask.
const SCAN_BIT: u64 = 1 << 60;

/// Whose frame it was that is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Correlation {
    /// An operation's, by its name.
    Operation(u64),
    /// A relayed request's, by its name.
    Forward(u64),
    /// A range's, by its number.
    Range(u64),
    /// A scan's, by its number.
    Scan(u64),
    /// A background request, such as that of an exchange or a repair, by its number.
    Rpc(u64),
    /// A hint's on its way home, by its number; 0 when nobody waits for the answer.
    Handoff(u64),
}

impl Correlation {
    /// What a correlation says.
    pub(crate) const fn decode(correlation: u64) -> Self {
        if correlation & FORWARD_BIT != 0 {
            return Self::Forward(correlation);
        }
        match correlation & RANGE_BITS {
            RANGE_BITS if correlation & SCAN_BIT != 0 => Self::Scan(correlation & (SCAN_BIT - 1)),
            RANGE_BITS => Self::Range(correlation & !RANGE_BITS),
            RPC_BIT => Self::Rpc(correlation & (RPC_BIT - 1)),
            HANDOFF_BIT => Self::Handoff(correlation & (RPC_BIT - 1)),
            _ => Self::Operation(correlation),
        }
    }

    /// The correlation of an errand.
    pub(crate) const fn handoff(id: u64) -> u64 {
        HANDOFF_BIT | (id & (RPC_BIT - 1))
    }

    /// The correlation of a question.
    pub(crate) const fn rpc(id: u64) -> u64 {
        RPC_BIT | (id & (RPC_BIT - 1))
    }

    /// The correlation of what a range asks.
    pub(crate) const fn range(id: u64) -> u64 {
        RANGE_BITS | id
    }

    /// The correlation of what a scan asks.
    pub(crate) const fn scan(id: u64) -> u64 {
        RANGE_BITS | SCAN_BIT | id
    }
}
