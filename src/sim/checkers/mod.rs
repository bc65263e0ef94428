//! Checkers that compare client histories and disk state with the invariants (`src/docs/invariants.md`).
//!
//! | Module | Contents |
//! |---|---|
//! | `black_box` | Checks of strict reads that use only the clients' requests and replies |
//! | `oracle` | Validation of responses and committed records against the writes that clients sent |
//! | `history` | The writes of one item and their causal dependencies |
//! | `convergence` | Checks that replicas become identical and traffic stops after all faults are healed |
//! | `deletes` | Checks of I8 (deletes are permanent) and I13 (pruning needs proof) |
//! | `disk_state` | Checks that read disks directly |
//! | `models` | Checks of the calls on records, sets, rows, updates and locks |
//! | `registers` | Checks of the proposals and votes for linearizable items |
//! | `violation` | The description of a failed check |

pub(crate) mod black_box;
pub(crate) mod convergence;
pub(crate) mod deletes;
pub(crate) mod disk_state;
pub(crate) mod history;
pub(crate) mod models;
pub(crate) mod oracle;
pub(crate) mod registers;
pub(crate) mod violation;
