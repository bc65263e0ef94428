//! The operations of the DynamoDB API, on top of linearizable items.
//!
//! A request either means what it means at AWS, or is refused with the name of what is not supported. Each table is one
//! internal `.cas` table, and each item is one register in it, so every operation on an item needs a majority of that
//! item's owners.
//!
//! The crate does no I/O. It reaches the cluster, the clocks and randomness through a [`Store`], so the server and the
//! simulator run the same code. `quorate-dynamodb-http` adds HTTP and signatures.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `operations` | The list of operations. [`Session::call`] decodes, authorizes and runs a request |
//! | [`tables`] | Table definitions, the catalog that stores them, and the operations on tables |
//! | [`items`] | The write path, and the operations on single items and batches |
//! | `receipts` | The recognition of retried writes |
//! | [`queries`] | `Query` and `Scan` |
//! | [`indexes`] | Secondary indexes, whose entries point to items |
//! | `transactions` | `TransactWriteItems` and `TransactGetItems` |
//! | [`streams`] | The logs of changes, and the operations of DynamoDB Streams |
//! | [`sweeper`] | The background work on tables: backfills, TTL, trimming, checks and purges |
//! | [`expression`] | The expression language, and the legacy parameters that preceded it |
//! | [`value`] | Attribute values, exact numbers, and their JSON and stored forms |
//! | [`key`] | The mapping of primary keys to addresses |
//! | [`envelope`] | The stored form of an item |
//! | `store` | [`Store`], and the reads and writes of single registers |
//! | `capacity` | Consumed capacity, by AWS's formulas |

mod capacity;
pub mod envelope;
mod error;
pub mod expression;
pub mod indexes;
mod injected_bug;
pub mod items;
pub mod key;
mod operations;
pub mod queries;
mod receipts;
mod session;
mod stats;
mod store;
pub mod streams;
pub mod sweeper;
pub mod tables;
#[cfg(test)]
mod tests;
mod transactions;
pub mod value;

pub use error::{Error, ErrorKind, bounded_message};
pub use injected_bug::InjectedBug;
pub use items::REQUEST_TIMEOUT;
pub use operations::{Call, DecodedRequest, Operation};
pub use receipts::{Invocation, Receipts};
pub use session::{Database, Requester, ResponseQuota, Session, StorageQuota, StorageQuotas};
pub use stats::{Counter, Stats};
pub use store::Store;
pub use transactions::{CancellationReason, CommittedTransactions};
