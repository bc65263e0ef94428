//! The items that one slice of a pass works on.

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::registers::Snapshot;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::Address;
use quorate_protocol::wire::GetReply;
use serde::{Deserialize, Serialize};

use crate::items::StoredItem;
use crate::queries::TableWalk;
use crate::tables::{LeasedTable, TableId};
use crate::{Error, Store};

/// The number of items at which a page is full. They are written concurrently, so that 1,000 a second are possible
/// even if each takes 100 ms.
const ITEMS_MAX: usize = 128;
/// The stored size at which a page is full. A decoded item can take a hundred times as much.
const BYTES_MAX: usize = 256 * 1024;
/// Maximum number of batches of a walk in one page, which bounds the time spent on deleted items.
const BATCHES_MAX: usize = 16;

/// The stored key of the last item that a pass has covered. The default is the start of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    key: Vec<u8>,
    sort: Vec<u8>,
    /// The share of all key hashes that precede the item, from 0 to 99.
    pub(super) percent: u8,
}

/// Consecutive items of an internal table.
pub(super) struct ItemPage {
    pub(super) items: Vec<(Address, GetReply)>,
    /// An error for each item that the page covers but that cannot be read. Such an item may exist.
    pub(super) unreadable: Vec<Error>,
    /// The start of the next page, or `None` at the end of the table.
    pub(super) next: Option<Cursor>,
}

/// The results of [`visit`].
pub(super) struct Visits<T> {
    pub(super) results: Vec<T>,
    /// An error for each item that cannot be decoded. No retry can cure it, so every pass goes on without the item.
    pub(super) undecodable: Vec<Error>,
    /// An error for each item whose visit failed.
    pub(super) failures: Vec<Error>,
}

impl ItemPage {
    /// Reads the items of the internal table `id` that follow `cursor`.
    pub(super) async fn read<S: Store>(store: &S, id: &TableId, cursor: &Cursor) -> Result<Self, Error> {
        let seed = store.scan_order().map_err(|error| Error::from_store::<S>(&error))?.hash_seed;
        let mut walk = TableWalk::new(store, id.storage()).expecting(ITEMS_MAX);
        let key = Bytes::copy_from_slice(&cursor.key);
        let sort = Bytes::copy_from_slice(&cursor.sort);
        if let Some(last) =
            Address::new(id.storage().as_bytes().clone(), key, sort).ok().filter(|_| !cursor.key.is_empty())
        {
            walk = walk.after(&last, KeyHash::of(&last, seed));
        }
        let mut items = Vec::new();
        let mut unreadable = Vec::new();
        let mut bytes = 0;
        for _ in 0..BATCHES_MAX {
            let Some(batch) = walk.next_readable(&mut unreadable).await? else { break };
            bytes +=
                batch.iter().flat_map(|(_, item)| &item.versions).map(|version| version.value.len()).sum::<usize>();
            items.extend(batch);
            if items.len() >= ITEMS_MAX || bytes >= BYTES_MAX || !unreadable.is_empty() {
                break;
            }
        }
        let next = walk.position().filter(|_| !walk.is_finished()).map(|last| Cursor {
            key: last.key().to_vec(),
            sort: last.sort().to_vec(),
            percent: u8::try_from(((KeyHash::of(last, seed).to_bits() >> 32) * 100) >> 32).expect("it is below 100"),
        });
        Ok(Self { items, unreadable, next })
    }
}

/// Decodes the `items` of a table, and calls `handler` for all of them concurrently.
pub(super) async fn visit<S: Store, T, F: Future<Output = Result<T, Error>>>(
    table: &LeasedTable<S>,
    items: Vec<(Address, GetReply)>,
    handler: impl Fn(LeasedTable<S>, Address, StoredItem) -> F,
) -> Visits<T> {
    let handler = &handler;
    let mut calls = Vec::new();
    for (address, reply) in items {
        calls.push(async move {
            let stored = Snapshot::from_reply::<S>(reply).map_err(|error| Error::from_store::<S>(&error));
            match stored {
                Ok(stored) => {
                    let item = table.decode(&address, &stored)?;
                    Ok(handler(table.clone(), address, item).await)
                }
                Err(error) => Ok(Err(error)),
            }
        });
    }
    let mut visits = Visits { results: Vec::new(), undecodable: Vec::new(), failures: Vec::new() };
    for outcome in join_all(calls).await {
        match outcome {
            Ok(Ok(result)) => visits.results.push(result),
            Ok(Err(error)) => visits.failures.push(error),
            Err(error) => visits.undecodable.push(error),
        }
    }
    visits
}
