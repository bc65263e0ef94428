//! The list of checkers, with the scope of each and any feature that it is waiting for.
//!
//! A checker is disabled while the feature that it tests does not exist. A test in `src/sim/tests/main.rs` compares
//! this table with the source tree. It fails when the feature is added, and names the checker to enable.

use super::violation::Checker;

/// The status of one checker: whether it is enabled and what it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckerCoverage {
    /// The checker that this entry describes.
    pub checker: Checker,
    /// Whether the simulator runs the checker.
    pub enabled: bool,
    /// For a disabled checker, the source file that is missing or empty until the required feature is implemented.
    pub blocked_on: Option<&'static str>,
    /// A short description of the checker's coverage and limitations.
    pub scope: &'static str,
}

const fn enabled(checker: Checker, scope: &'static str) -> CheckerCoverage {
    CheckerCoverage { checker, enabled: true, blocked_on: None, scope }
}

/// The status of every checker, ordered by checker number.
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

/// Returns whether `source` contains anything other than line comments and blank lines.
#[must_use]
pub fn contains_code(source: &str) -> bool {
    source.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with("//"))
}
