//! Data models over plain items: how a set, a record or a row lies in the items of a key.
//!
//! What is small is a pure function between what people have and addresses, sort keys and values. What takes several
//! requests is written once over [`item_store::ItemStore`], which the client and a node's own doors both are. So library,
//! command line and doors agree.
//!
//! | module | model |
//! |---|---|
//! | [`values`] | a key has many values, in order |
//! | [`records`] | an item has named attributes, each changed by itself: `SimpleDB`, `DynamoDB` |
//! | [`cells`] | a key is a row of columns in families, with their newest versions: Bigtable, Cassandra |
//! | [`objects`] | buckets of objects of any size |
//! | [`items`] | what models of several items stand on |
//! | [`notation`] | bytes and times in JSON |

pub mod item_store;
pub mod json;
pub mod objects;
pub mod records;
pub mod row;
pub mod set;
mod timestamp;

pub use timestamp::{StampedValue, WriteStamp};
