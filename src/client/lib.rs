//! The async Rust client for Quorate.
//!
//! ```no_run
//! use quorate_client::{Address, Client, ClientOptions, Credentials};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `quorate dev` lists these files and addresses in ./.quorate/client.toml.
//! let credentials = Credentials::load("client.crt".as_ref(), "client.key".as_ref(), "ca.crt".as_ref())?;
//! let seed: quorate_client::HostPort = "localhost:7400".parse()?;
//! let client = Client::connect(ClientOptions::new([seed], credentials)).await?;
//!
//! let cart = Address::new("carts".into(), "alice".into(), "".into())?;
//! client.put(cart.clone(), "bread").send().await?;
//!
//! // Read-modify-write: the context identifies the versions that the new value replaces.
//! let read = client.get(cart.clone()).r(2).strict().send().await?;
//! let merged: Vec<u8> = read.values.iter().flat_map(|value| value.bytes.to_vec()).chain(*b", milk").collect();
//! let written = client.put(cart.clone(), merged).context(&read.context).w(2).send().await?;
//! println!("stored on {} nodes as {}", written.stored.copies.len(), written.dot);
//!
//! client.delete(cart).context(&written.context).send().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Semantics
//!
//! - A put with a context replaces the versions that the corresponding read returned. A put without a context replaces
//!   the versions that a quorum has when the put arrives. To modify a value, pass the context of the read it came from.
//! - A read can return several values, called siblings, if they were written concurrently. Merge them as your
//!   application requires, and write the result with the context of the read. Alternatively, configure the table as
//!   last-writer-wins.
//! - A write that fails with [`ClientError::NoResponse`], or is rejected with `QuorumNotMet`, may still have been
//!   applied. Retry it with the same write ID ([`Put::write_id`]). The cluster then treats both attempts as one write;
//!   see I3 (retries are idempotent) in `src/docs/internals/invariants.md`. A retry that is rejected with
//!   `OutcomeUnknown` came too late to be recognized: read the item, and write it with a new ID if necessary.
//! - A [`Context`] is valid for one item only. Keep it with the value that it was returned with.
//!
//! # Conditional writes and counters
//!
//! The items of a table whose name ends in `.cas` are linearizable. They have a [`Revision`] and no siblings.
//!
//! ```no_run
//! use quorate_client::{Address, Client, ClientError};
//!
//! # async fn example(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
//! let name = Address::new("names.cas".into(), "alice".into(), "".into())?;
//! let is_ours = match client.put(name.clone(), "user 17").if_absent().send().await {
//!     Ok(_) => true,
//!     // The error has the item's current value and revision.
//!     Err(ClientError::ConditionFailed(_)) => false,
//!     // A resolve returns the outcome of the write, or ensures that it never applies.
//!     Err(ClientError::OutcomeUnknown { write_id, .. }) => client.resolve(name, write_id).await?.outcome.is_applied(),
//!     // After any other error, the write was not applied and never will be.
//!     Err(error) => return Err(error.into()),
//! };
//!
//! let seats = Address::new("stock.cas".into(), "seats".into(), "".into())?;
//! let left = client.add(seats, -1).min(0).send().await?.sum;
//! # Ok(())
//! # }
//! ```
//!
//! The client's retries apply a write at most once. A write whose future is dropped may still be applied. After an
//! unknown outcome, only a success or a failed condition of a repeat settles the write.
//!
//! A `.cas` table always uses a majority of the item's owners, so the defaults in [`Quorums`] do not apply to it. Sets,
//! records, rows and requests with `r`, `w`, `sloppy` or `sibling` fail with [`ClientError::TableKind`].
//!
//! # Routing and retries
//!
//! The client fetches the roster and the layout from the first node that responds, and refreshes them when a node
//! reports that they are stale. It sends each request to an owner of the key, directly to the port of the shard that
//! holds the partition. Frames of many requests share packets, and a request needs no task or channel of its own. The
//! client computes and verifies the end-to-end checksums.
//!
//! The client uses the first owner unless it has recently been much slower than the others. A read that waits for such
//! an owner is also sent to a faster one, for at most 5% of requests. If an owner stops answering while the others
//! answer, as during a pause, all requests that wait for it go to another one after about 10 ms. Writes keep their IDs.
//!
//! Retryable failures are retried at another owner, with the same write ID, until the request times out. If a node
//! sends no packets for 150 ms, not even QUIC acknowledgments, the client also tries the next owner. If no owner is
//! reachable, the client uses any other node, which forwards the request or acts as a fallback.
//!
//! ```text
//!   Get, Put --> retry --> cluster_map (partition -> owners) --> node --> connection --frame--> shard
//!                  ^                                                          |
//!                  +----------------------- response -------------------------+
//! ```
//!
//! # Certificates
//!
//! A [`Client`] reads the files that were passed to [`Credentials::load`] every second. It adopts a renewed certificate
//! or a changed CA without failing requests, provided that the identity is the same.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `client`, `shared` | [`Client`], and the shared state that keeps the cluster map current |
//! | `options`, `error` | [`ClientOptions`] and [`ClientError`] |
//! | `request`, `versions` | The [`Get`] and [`Put`] builders, and their results |
//! | `register` | Counters, and the results of conditional writes |
//! | `batch` | Concurrent requests with individual results |
//! | `retry`, `attempts` | The retry loop of one request, and its attempts in flight |
//! | `cluster_map` | The view, the layout and the nodes; selection of a node for a request |
//! | `node`, `connection` | The ports of a node, and a connection with its pending calls |
//! | `dialer` | Credentials, UDP endpoints and the hello message, shared by all connections |
//! | `seeds` | Selection of a working member among a list of addresses |
//! | `cert_reload` | Reloading of changed certificate files |
//! | `latency` | The latency measurements by which owners are ranked |
//! | `liveness` | Detection of connections on which no packets arrive |
//! | `range` | Paginated reads of the items of one key |
//! | `keys`, `scan` | Listing of keys and of item addresses |
//! | `watch` | [`Client::watch`], and the routing of its long polls |
//! | `set` | Keys with many values, and a cursor over them |
//! | `record` | Items with individually updatable attributes |
//! | `row` | Keys with columns grouped in families |
//! | `item_store` | The `ItemStore` implementation that the data models use |
//! | `clock` | The cluster's time, against which absolute expiry times are checked |
//! | `snapshot`, `restore` | The reads of a backup, and the writes of a restore or an import |
//! | `tables` | Table settings, and operations on all items of a table |
//! | [`inspect`] | Inspection of each node's local copy of an item |
//! | `admin` | Administration of one node |
//! | `policy_session` | Reading and changing the access policy on all members |
//! | `test_util` | An in-memory fake cluster for tests (feature `test-util`) |

mod admin;
mod attempts;
mod batch;
mod cert_reload;
mod client;
mod clock;
mod cluster_map;
mod connection;
mod departures;
mod dialer;
mod error;
pub mod inspect;
mod item_store;
mod keys;
mod latency;
mod liveness;
mod node;
mod node_clock;
mod options;
mod out_nodes;
mod policy_session;
mod range;
mod record;
mod register;
mod request;
mod restore;
mod retry;
mod row;
mod scan;
mod seeds;
mod set;
mod shared;
mod snapshot;
mod tables;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod touch;
mod versions;
mod watch;

pub use admin::AdminClient;
pub use batch::{Batch, BatchRequest, BatchResponse};
pub use client::Client;
pub use clock::wall_clock_now;
pub use error::ClientError;
pub use item_store::ClientItemStore;
pub use keys::{KeysPage, TableItem, TableScanRequest};
pub use options::{CONNECT_TIMEOUT, ClientOptions, Quorums, REQUEST_TIMEOUT, Timeouts};
pub use out_nodes::OutNodes;
pub use policy_session::PolicySession;
pub use quorate_model::expiry::Ttl;
pub use quorate_model::feed::{
    FeedError, ItemChange, Watch, WatchCheckpoint, WatchCursor, WatchCursorError, WatchError, WatchEvent,
};
pub use quorate_model::records::{AttributeValue, AttributeValueError, Attributes, RecordError};
pub use quorate_model::registers::{Edit, Lock, LockError, LockGuard, UpdateResult};
pub use quorate_model::row::{Cell, CellError, CellSelection, Column, ColumnFamily, Timestamp};
pub use quorate_model::scan::{SCAN_LIMIT_MAX, ScanError, ScanPage, ScanRow};
pub use quorate_model::tables::ItemCounts;
pub use quorate_pki::Credentials;
pub use quorate_protocol::merkle::Usage;
pub use quorate_protocol::register::{Condition, Outcome, Revision};
pub use quorate_protocol::replica::{KeysCursor, ScanEntry, ScanOrder, ScanPosition};
pub use quorate_protocol::types::{Address, HostPort, TableName};
pub use quorate_protocol::wire::{Cursor, CursorError, Decision};
pub use range::{Page, Range, RangeItem};
pub use record::Record;
pub use register::{Add, AddResult, ConditionFailure};
pub use request::{Get, Put};
pub use restore::{RegisterOutcome, RestoreRun};
pub use row::{CellPut, Cells, CellsPage, Row};
pub use scan::Scan;
pub use set::{SetEntry, ValueSet};
pub use snapshot::Snapshot;
pub use tables::{ClusterUsage, TableAdmin, TableChangeResult};
pub use touch::Touch;
pub use versions::{Context, Value, Versions, WriteResult};
pub use watch::WatchBuilder;

#[cfg(test)]
mod tests;
