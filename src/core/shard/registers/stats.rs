//! Statistics of the requests and rounds for linearizable items.

use quorate_protocol::register::Outcome;
use quorate_protocol::types::{Histogram, Seconds};

/// The result of one attempt of a request for a linearizable item, as its coordinator reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RegisterResult {
    Read,
    ReadFailed,
    Applied,
    ConditionFailed,
    NotApplied,
    OutcomeUnknown,
}

/// The metric label of each `RegisterResult`, in declaration order.
const RESULT_LABELS: [&str; 6] =
    ["read", "read_failed", "applied", "condition_failed", "not_applied", "outcome_unknown"];

impl RegisterResult {
    pub(super) const fn of(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Applied | Outcome::Added(_) => Self::Applied,
            Outcome::ConditionFailed | Outcome::NotANumber | Outcome::OutOfBounds => Self::ConditionFailed,
            Outcome::Canceled => Self::NotApplied,
        }
    }
}

/// One shard's statistics for linearizable items, accumulated since the process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegisterStats {
    results: [u64; RESULT_LABELS.len()],
    /// Number of rounds that began with a `Peek`: one round trip, no write.
    pub peek_rounds: u64,
    /// Number of rounds that reused a ballot and began with an `Accept`: one round trip.
    pub accept_rounds: u64,
    /// Number of rounds that began with a `Prepare`: two round trips.
    pub prepare_rounds: u64,
    /// Time from the arrival of a request to its reply, for the requests that a quorum confirmed.
    pub latency: Histogram<Seconds>,
}

impl RegisterStats {
    /// Returns the label of each result, and the number of attempts that had it.
    pub fn results(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        RESULT_LABELS.into_iter().zip(self.results)
    }

    pub(super) fn record_result(&mut self, result: RegisterResult) {
        self.results[result as usize] += 1;
    }
}
