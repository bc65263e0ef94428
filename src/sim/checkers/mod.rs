//! Checkers that compare client histories and disk state with the invariants (`src/docs/invariants.md`).

pub(crate) mod convergence;
pub mod coverage;
pub(crate) mod deletes;
pub(crate) mod disk_state;
pub(crate) mod history;
pub(crate) mod oracle;
pub(crate) mod violation;
