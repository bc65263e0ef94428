//! The items that one slice of a pass works on.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_model::registers::Snapshot;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Instant};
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
/// The time in which a pass should cover a table, however large it is, so that a daily pass ends before the next.
const PASS_TIME: Duration = Duration::from_secs(20 * 3_600);
/// The time that a pass has in addition. A small table is thus never hurried, even if all of its items have one key.
const PASS_SLACK: Duration = Duration::from_secs(600);

/// The schedule of a pass. A pass that is behind it exceeds the share of the time that its kind of job has.
#[derive(Debug, Default)]
pub(super) struct PassPace {
    /// The time at which the pass should have reached its cursor.
    due: Option<Instant>,
}

impl PassPace {
    /// Records that the pass has done another `share` of its work, in units of 2^-32. Returns whether it is behind.
    pub(super) fn advance(&mut self, share: u32, now: Instant) -> bool {
        let due = self.due.unwrap_or_else(|| now.after(PASS_SLACK)).after(PASS_TIME * share / u32::MAX);
        // The time of an outage is not made up for, because the cluster is then busy with recovering.
        self.due = Some(due.after(now.since(due).saturating_sub(PASS_SLACK)));
        due < now
    }
}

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
    /// The share of all key hashes that the page covers, in units of 2^-32.
    pub(super) share: u32,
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
        let position = |address: &Address| (KeyHash::of(address, seed).to_bits() >> 32) as u32;
        let mut start = 0;
        if let Some(last) =
            Address::new(id.storage().as_bytes().clone(), key, sort).ok().filter(|_| !cursor.key.is_empty())
        {
            walk = walk.after(&last, KeyHash::of(&last, seed));
            start = position(&last);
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
        let last = if walk.is_finished() { None } else { walk.position() };
        let share = last.map_or(u32::MAX, position).saturating_sub(start);
        let next = last.map(|last| Cursor {
            key: last.key().to_vec(),
            sort: last.sort().to_vec(),
            percent: u8::try_from((u64::from(position(last)) * 100) >> 32).expect("it is below 100"),
        });
        Ok(Self { items, unreadable, next, share })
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
            let item = match Snapshot::from_reply::<S>(reply) {
                Ok(stored) => table.decode(&address, &stored)?,
                Err(error) => return Ok(Err(Error::from_store::<S>(&error))),
            };
            Ok(handler(table.clone(), address, item).await)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A page takes 10 ms, and then waits for 490 ms unless the pass is behind. 780,000 pages are 100 million items.
    #[test]
    fn pass_exceeds_its_share_only_as_far_as_it_must_to_end_within_a_day() {
        for (pages, hours, is_hurried) in [(10, 0, false), (78_000, 10, false), (780_000, 20, true)] {
            let mut pace = PassPace::default();
            let mut elapsed = Duration::ZERO;
            let mut was_behind = false;
            for _ in 0..pages {
                let is_behind = pace.advance(u32::MAX / pages, Instant::default().after(elapsed));
                elapsed += Duration::from_millis(if is_behind { 10 } else { 500 });
                was_behind |= is_behind;
            }
            assert_eq!((elapsed.as_secs() / 3_600, was_behind), (hours, is_hurried), "{pages} pages");
        }
    }
}
