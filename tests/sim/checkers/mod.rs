//! Checkers that compare client histories and disk state with the invariants (`src/docs/internals/invariants.md`).
//!
//! | Module | Contents |
//! |---|---|
//! | `black_box` | Checks of strict reads that use only the clients' requests and replies |
//! | `excuses` | The documented limits for which the checks of client histories allow |
//! | `oracle` | Validation of responses and committed records against the writes that clients sent |
//! | `attempts` | Checks of the timestamp of each new version, and of the receipts that it closes |
//! | `history` | The writes of one item and their causal dependencies |
//! | `convergence` | Checks that replicas become identical and traffic stops after all faults are healed |
//! | `deletes` | Checks of I8 (deletes are permanent) and I13 (pruning needs proof) |
//! | `disk_state` | Checks that read disks directly |
//! | `dynamodb` | Checks of the requests and responses of the DynamoDB API |
//! | `dynamodb_streams` | Checks of the records of DynamoDB streams |
//! | `dynamodb_transactions` | The check that DynamoDB transactions are strictly serializable |
//! | `dynamodb_writes` | Checks of DynamoDB indexes and TTL against the writes of the table |
//! | `feed` | Checks of the changes that a watch delivers, and of the mirror that they build |
//! | `models` | Checks of the calls on records, sets, rows, updates and locks |
//! | `register_reads` | Checks of the reads of linearizable items that do without the proposer |
//! | `registers` | Checks of the proposals and votes for linearizable items |
//! | `snapshots` | Checks of I43 (a snapshot is one instant) and I44 (pins keep their data) |
//! | `versions` | The check of I46 (versions are kept) against a list of versions |
//! | `violation` | The description of a failed check |

mod attempts;
pub(crate) mod black_box;
pub(crate) mod convergence;
pub(crate) mod deletes;
pub(crate) mod disk_state;
pub(crate) mod dynamodb;
pub(crate) mod dynamodb_streams;
pub(crate) mod dynamodb_transactions;
pub(crate) mod dynamodb_writes;
pub(crate) mod excuses;
pub(crate) mod feed;
pub(crate) mod history;
pub(crate) mod models;
pub(crate) mod oracle;
pub(crate) mod register_reads;
pub(crate) mod registers;
pub(crate) mod snapshots;
pub(crate) mod versions;
pub(crate) mod violation;
