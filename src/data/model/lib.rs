//! Data models built on plain items: sets, records, rows and objects.
//!
//! Simple operations are pure functions that convert between application data and addresses, sort keys and values.
//! Operations that need several requests are written once against [`item_store::ItemStore`]. The Rust client and a
//! node's HTTP and S3 APIs all use this trait, so the library, the command line and the APIs behave alike.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`set`] | A key with a sorted set of values |
//! | [`records`] | An item with individually updatable attributes, as in `SimpleDB` and `DynamoDB` |
//! | [`row`] | A key with columns in families, each with its newest versions, as in Bigtable and Cassandra |
//! | [`registers`] | Conditional writes, counters, atomic updates and locks in linearizable tables |
//! | [`objects`] | Buckets of objects of any size |
//! | [`expiry`] | Setting, keeping and changing the expiry of an item |
//! | [`feed`] | The change feed of a table |
//! | [`scan`] | Pages of the keys, items or rows of a table, sorted if the table is ordered |
//! | [`snapshot`] | Reads of a snapshot of the whole cluster |
//! | [`tables`] | Changes of table settings, and operations on all items of a key |
//! | [`jobs`] | The runner of background jobs |
//! | [`item_store`] | The trait through which the models read and write items |
//! | [`json`] | JSON representation of bytes and times |
//! | `chunk_window` | The limit on the object chunks in flight |
//! | `timestamp` | [`WriteStamp`], which orders writes where a model must choose the later one |

mod chunk_window;
pub mod expiry;
pub mod feed;
pub mod item_store;
pub mod jobs;
pub mod json;
pub mod objects;
pub mod records;
pub mod registers;
pub mod row;
pub mod scan;
pub mod set;
pub mod snapshot;
pub mod tables;
mod timestamp;

pub use timestamp::{StampedValue, WriteStamp};
