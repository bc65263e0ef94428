//! The write path, and the operations on single items and batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `write` | The write path, which every change of an item takes |
//! | `settle` | The resolution of intents and events, for readers and for writers |
//! | `intents` | The concurrent reads for the intents in a page |
//! | `complete` | The work that follows the compare-and-set of a write |
//! | `answer` | The result of a write, as its receipt keeps it for a retry |
//! | `draft` | The effect of a write on an item, as a pure function |
//! | `read` | `GetItem` and `BatchGetItem` |
//! | `single` | `PutItem`, `UpdateItem` and `DeleteItem` |
//! | `batch` | `BatchWriteItem` |
//! | `collection` | `ItemCollectionMetrics` |
//! | `options` | The parameters that select the contents of a response |

mod answer;
mod batch;
mod collection;
mod complete;
mod draft;
mod intents;
mod options;
mod read;
mod settle;
mod single;
mod waits;
mod write;

pub(crate) use batch::BatchWriteItem;
pub(crate) use collection::ItemCollectionMetrics;
pub(crate) use draft::{Action, ItemWrite, Written};
pub(crate) use intents::{HeldItem, IntentReads};
pub(crate) use options::{ReturnOptions, ReturnParameters};
use quorate_protocol::types::Address;
pub(crate) use read::{BatchGetItem, GetItem, address_of, parse_projection};
pub(crate) use settle::{Purpose, StoredItem};
pub(crate) use single::{DeleteItem, PutItem, UpdateItem};
pub(crate) use waits::ItemWaits;
pub use write::REQUEST_TIMEOUT;
pub(crate) use write::WRITE_WAIT;
pub(crate) use write::deadlines;

use crate::Error;

/// Fails if a batch names an item twice.
fn require_distinct<'a>(addresses: impl Iterator<Item = &'a Address>) -> Result<(), Error> {
    let mut addresses: Vec<_> = addresses.collect();
    addresses.sort_unstable();
    match addresses.is_sorted_by(|a, b| a < b) {
        true => Ok(()),
        false => Err(Error::validation("Provided list of item keys contains duplicates")),
    }
}
