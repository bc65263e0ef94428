//! The async Rust client.
//!
//! ```no_run
//! use quorate_client::{Client, ClientOptions};
//! use quorate_pki::Credentials;
//! use quorate_protocol::types::Address;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `quorate dev` leaves these files and addresses in ./.quorate/client.toml.
//! let credentials = Credentials::load("client.crt".as_ref(), "client.key".as_ref(), "ca.crt".as_ref())?;
//! let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7400".parse()?], credentials)).await?;
//!
//! let cart = Address::new("carts".into(), "alice".into(), "".into())?;
//! client.put(cart.clone(), "bread").send().await?;
//!
//! // Read, change, write: the context says what the new value replaces.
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
//! # What it does for you
//!
//! It learns roster and layout from the first node that answers, sends each request to an owner of its key, straight to
//! the port of the shard that has the partition, and learns the layout anew when a node says that it is behind. Frames
//! of many requests share packets; a request costs no task and no channel. It makes and checks the end-to-end
//! checksums. It retries what may be retried, at another owner and with the same write id, until the request's timeout
//! is over. A node that sends nothing at all, not even acknowledgements, is passed over after 150 ms; and when no owner
//! can be reached, any other node is asked, which passes the request on or stands in.
//!
//! ```text
//!   Get, Put --> errand --pick--> map: partition -> owners -> node -> line --frame--> shard
//!                   ^                                                   |
//!                   +------------------- answer to its place <----------+
//! ```
//!
//! # What you have to know
//!
//! - A put replaces what is there: without a context what a quorum shows when it arrives, with one what that read saw.
//!   Whoever changes a value should hand in the context of the read that it comes from.
//! - A read may have several values: siblings, written concurrently. Merge them as your data wants it, and write the
//!   result with the read's context. A table can be made last-writer-wins instead.
//! - [`ClientError::NoResponse`] and a refusal with `QuorumNotMet` do not mean that a write has not happened. Send it
//!   again with the same write id ([`Put::write_id`]); it is the same write then, and never doubles.
//! - [`Context`] is a token for one item. Keep it next to the value that it came with.
//!
//! | module | noun |
//! |---|---|
//! | `handle`, `shared` | the client itself; the view and its refreshing |
//! | `request` | Get and Put, put together step by step |
//! | `batch` | many of them side by side |
//! | `errand`, `attempts` | one request's way through attempts, and those in flight |
//! | `map` | view, layout and nodes; whom to ask |
//! | `node`, `line` | a node's ports; a link, and the calls over it |
//! | `hearing` | whether packets come on a line at all |
//! | `range` | the items of one key, in pages |
//! | `values` | many values of one key, and a cursor through them |
//! | `record` | an item with attributes, each changed by itself |
//! | `row` | a key with columns in families |
//! | `bucket`, `content` | objects of any size; where their bytes come from |
//! | `items` | what the data models stand on |
//! | `wall` | until when a value lives counts from this machine's clock |
//! | `scan` | listing addresses |
//! | `tables` | what tables do, and all the items of one |
//! | [`inspect`] | what each node itself holds of an item |
//! | `control` | administration of one node |

mod admin;
mod attempts;
mod batch;
mod bucket;
mod client;
mod clock;
mod cluster_map;
mod connection;
mod dialer;
mod error;
pub mod inspect;
mod item_store;
mod keys;
mod liveness;
mod node;
mod object_body;
mod options;
mod range;
mod record;
mod request;
mod retry;
mod row;
mod scan;
mod set;
mod shared;
mod tables;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod versions;

pub use admin::AdminClient;
pub use batch::{Batch, BatchRequest, BatchResponse};
pub use bucket::Bucket;
pub use client::Client;
pub use clock::wall_clock_now;
pub use error::ClientError;
pub use item_store::ClientItemStore;
pub use keys::KeysPage;
pub use object_body::read_all;
pub use options::{CONNECT_TIMEOUT, ClientOptions, Quorums, REQUEST_TIMEOUT, Timeouts};
pub use quorate_model::records::{Attributes, RecordError};
pub use quorate_model::row::{Cell, CellError, CellSelection, Column, ColumnFamily, Timestamp};
pub use quorate_protocol::replica::KeysCursor;
pub use quorate_protocol::wire::{Cursor, CursorError};
pub use range::{Page, Range, RangeItem};
pub use record::Record;
pub use request::{Get, Put};
pub use row::{CellPut, Cells, CellsPage, Row};
pub use scan::Scan;
pub use set::{SetEntry, ValueSet};
pub use tables::{TableAdmin, TableChangeResult, TableSize};
pub use versions::{Context, Value, Versions, WriteResult};

#[cfg(test)]
mod tests;
