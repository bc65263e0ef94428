//! The list of checkers, with the scope of each and any feature that it is waiting for.
//!
//! A checker is disabled while the feature that it tests does not exist. A test in `src/sim/tests/main.rs` compares
//! this table with the source tree. It fails when the feature is added, and names the checker to enable.

use super::violation::Checker;

/// A description of one of the simulator's correctness checkers, which documents whether it runs and what it covers.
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
pub const CHECKER_COVERAGE: [CheckerCoverage; 14] = [
    enabled(Checker::AckedWrites, "strict reads during and after the load, and the contents of the disks"),
    enabled(Checker::Siblings, "every committed record and every reply"),
    enabled(Checker::Convergence, "records, Merkle trees (also at startup), hints, verification, expiry and purging"),
    enabled(Checker::Deletes, "every purge, every later commit, and every read that begins after the purge"),
    enabled(
        Checker::Sessions,
        "when R + W > N; monotonic reads only when 2R > N, because matching replies are not written back",
    ),
    enabled(Checker::SiblingCount, "the table that receives only read-modify-write updates"),
    enabled(Checker::Owners, "the initial layout and every commit"),
    enabled(Checker::Termination, "requests, exchanges and hints; total traffic and the traffic of an idle cluster"),
    enabled(Checker::Bounds, "panics, frames, records"),
    enabled(Checker::Durability, "every copy listed in an acknowledgment, at that time and after the run"),
    enabled(Checker::Detector, "after all faults are healed; `sim::detector` measures the detection time"),
    enabled(Checker::BlackBox, "every get and range, while the run is within the documented fault tolerance"),
    enabled(Checker::Linearizability, "every reply to a register client, until a node is cloned or a loss is accepted"),
    enabled(Checker::Consensus, "every committed proposal and every reply to a write, within the same limits"),
];

/// Returns whether `source` contains anything other than line comments and blank lines.
#[must_use]
pub fn contains_code(source: &str) -> bool {
    source.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with("//"))
}
