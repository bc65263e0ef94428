//! Which promises are checked, and what each waits for.
//!
//! A checker whose capability does not exist yet is off. `src/sim/tests/main.rs` compares this table with the code:
//! whoever adds the capability sees the test fail and is told which checker to turn on.

use super::violation::Checker;

/// A promise and whether it is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckerCoverage {
    /// The promise.
    pub checker: Checker,
    /// It is checked.
    pub enabled: bool,
    /// The source file that is missing, or empty, for as long as the capability does not exist.
    pub blocked_on: Option<&'static str>,
    /// What is there, and what is not.
    pub scope: &'static str,
}

const fn enabled(checker: Checker, scope: &'static str) -> CheckerCoverage {
    CheckerCoverage { checker, enabled: true, blocked_on: None, scope }
}

/// Every promise, in order.
pub const CHECKER_COVERAGE: [CheckerCoverage; 12] = [
    enabled(Checker::AckedWrites, "by strict reads during the load and after it, and by looking into the stores"),
    enabled(Checker::Siblings, "of every committed state and every answer"),
    enabled(Checker::Convergence, "of records, Merkle trees, hints, verification, expiry and purging"),
    enabled(Checker::Deletes, "of every removal, of every commit after it, and of every read that begins after it"),
    enabled(
        Checker::Sessions,
        "when R + W > N; monotonic reads when 2R > N, for agreeing answers are not written back",
    ),
    enabled(Checker::SiblingCount, "of the table that is written only after reading"),
    enabled(Checker::Owners, "of the one layout, and of every commit"),
    enabled(
        Checker::Termination,
        "of requests, exchanges and hints; their bytes are bounded, and a quiet cluster is quiet",
    ),
    enabled(Checker::Bounds, "panics, frames, records"),
    enabled(Checker::Durability, "of each copy that an answer names, when it names it and in the end"),
    enabled(Checker::Detector, "once everything is mended; how soon a death is known is measured by `sim::detector`"),
    enabled(Checker::BlackBox, "of every get and range, while the run is within the documented fault tolerance"),
];

/// Whether a source file holds code: anything but comments and blank lines.
#[must_use]
pub fn contains_code(source: &str) -> bool {
    source.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with("//"))
}
