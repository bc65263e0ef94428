//! The names and descriptions of outcomes, which the Rust client, the command line and the HTTP API share.

use quorate_protocol::register::Outcome;

/// Returns the name of an outcome in JSON.
#[must_use]
pub const fn outcome_name(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Applied | Outcome::Added(_) => "applied",
        Outcome::ConditionFailed => "condition_failed",
        Outcome::NotANumber => "not_a_number",
        Outcome::OutOfBounds => "out_of_bounds",
        Outcome::Canceled => "canceled",
    }
}

/// Describes an outcome for a message to the user.
#[must_use]
pub const fn describe_outcome(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Applied | Outcome::Added(_) => "the write was applied",
        Outcome::ConditionFailed => "the condition did not hold",
        Outcome::NotANumber => "the value was not a 64-bit decimal integer",
        Outcome::OutOfBounds => "the sum would have been out of bounds",
        Outcome::Canceled => "the write was canceled by a resolve",
    }
}
