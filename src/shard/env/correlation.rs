//! Correlations: what the number in a frame to a peer says of its answer.
//!
//! An operation's name is below 2^61. Everything else has one of the upper bits, so that an answer finds its way
//! whatever kind it is of, and also when there is none because the frame could not be sent.

/// Set in the correlation of a relayed request.
pub(crate) const RELAY: u64 = 1 << 63;
/// Set in the correlation of what no client asked for: hints on their way home, repairs.
const ERRAND: u64 = 1 << 62;
/// Set in the correlation of what is asked of another owner in the background.
const QUESTION: u64 = 1 << 61;
/// Set in the correlations of what ranges ask: both bits, which nothing else has.
const RANGE: u64 = ERRAND | QUESTION;
/// Set beside those in what scans ask.
const SCAN: u64 = 1 << 60;

/// Whose frame it was that is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Correlation {
    /// An operation's, by its name.
    Operation(u64),
    /// A relayed request's, by its name.
    Relay(u64),
    /// A range's, by its number.
    Range(u64),
    /// A scan's, by its number.
    Scan(u64),
    /// Of an exchange or a round of reaping, or for an item to be restored, by its number.
    Question(u64),
    /// A hint's on its way home, by its number; 0 when nobody waits for the answer.
    Errand(u64),
}

impl Correlation {
    /// What a correlation says.
    pub(crate) const fn of(correlation: u64) -> Self {
        if correlation & RELAY != 0 {
            return Self::Relay(correlation);
        }
        match correlation & RANGE {
            RANGE if correlation & SCAN != 0 => Self::Scan(correlation & (SCAN - 1)),
            RANGE => Self::Range(correlation & !RANGE),
            QUESTION => Self::Question(correlation & (QUESTION - 1)),
            ERRAND => Self::Errand(correlation & (QUESTION - 1)),
            _ => Self::Operation(correlation),
        }
    }

    /// The correlation of an errand.
    pub(crate) const fn errand(number: u64) -> u64 {
        ERRAND | (number & (QUESTION - 1))
    }

    /// The correlation of a question.
    pub(crate) const fn question(number: u64) -> u64 {
        QUESTION | (number & (QUESTION - 1))
    }

    /// The correlation of what a range asks.
    pub(crate) const fn range(number: u64) -> u64 {
        RANGE | number
    }

    /// The correlation of what a scan asks.
    pub(crate) const fn scan(number: u64) -> u64 {
        RANGE | SCAN | number
    }
}
