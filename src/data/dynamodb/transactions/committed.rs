//! The outcomes of the transactions in a snapshot of the cluster.
//!
//! A commit that only one replica had accepted is in some quorums and not in others. The records are therefore read
//! once, and that reading decides all intents. See `src/docs/internals/snapshots.md`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, DYNAMODB_TRANSACTIONS_TABLE, PartitionId};
use quorate_protocol::wire::ScanRequest;

use super::record::{COMMITTED_BYTES_MIN, Phase, TransactionRecord};
use crate::envelope::{Envelope, Intent, Pending};
use crate::tables::catalog;
use crate::{Error, Receipts, Store, store};

/// The number of keys in one page of a listing.
const PAGE_KEYS: u16 = 1_024;
/// The number of partitions that are listed at a time.
const LISTINGS_MAX: usize = 16;

/// The transactions that had committed, and may not have installed all of their intents. The default has none.
#[derive(Debug, Default)]
pub struct CommittedTransactions {
    /// The ID of the attempt in each record.
    attempts: BTreeMap<Bytes, u128>,
    items: BTreeSet<Address>,
}

impl CommittedTransactions {
    /// Reads all committed records from the store of a snapshot.
    ///
    /// # Errors
    /// Fails if a record cannot be read or decoded, and names it.
    pub async fn read<S: Store>(store: &S) -> Result<Self, Error> {
        let listings = stream::iter(catalog::partitions(store)?).map(|partition| read_partition(store, partition));
        let records: Vec<_> = listings.buffered(LISTINGS_MAX).try_concat().await?;
        let mut this = Self::default();
        for TransactionRecord { attempt, phase, .. } in records {
            if let Phase::Committed(items) = phase {
                this.attempts.insert(attempt.record, attempt.id);
                this.items.extend(items.into_iter().map(|(_, address)| address));
            }
        }
        Ok(this)
    }

    /// Returns whether a record lists the item. Its image then does not follow from its stored bytes alone.
    #[must_use]
    pub fn lists(&self, item: &Address) -> bool {
        self.items.contains(item)
    }

    /// Reduces a stored envelope to its image, and returns whether it has one. The intent of a committed transaction is
    /// applied, and any other is dropped. An envelope that cannot be decoded stays as it is.
    pub fn keep_image(&self, stored: &mut Bytes) -> bool {
        let Ok(mut envelope) = Envelope::decode(stored) else { return true };
        if envelope.pending.is_none() && envelope.content.entries.is_empty() && envelope.receipts == Receipts::default()
        {
            return !envelope.is_empty();
        }
        if let Some(Pending::Intent(Intent { attempt, change: Some(change) })) = envelope.pending.take()
            && self.attempts.get(&attempt.record) == Some(&attempt.id)
        {
            envelope.content = change;
        }
        let version = envelope.definition_version;
        envelope.into_image().map(|image| *stored = Envelope::of_image(version, image).encode()).is_some()
    }
}

/// Returns the records of a partition whose size is that of a committed one.
async fn read_partition<S: Store>(store: &S, partition: PartitionId) -> Result<Vec<TransactionRecord>, Error> {
    let table = Bytes::from(DYNAMODB_TRANSACTIONS_TABLE);
    let mut request = ScanRequest { partition, limit: PAGE_KEYS, table, after: Bytes::new(), use_quorum: true };
    let mut records = Vec::new();
    loop {
        let mut page = store.scan(request.clone()).await.map_err(|error| Error::from_store::<S>(&error))?;
        // A row without a size is malformed, and may stand for any record.
        let large =
            page.items.iter().filter(|item| item.live && !(1..COMMITTED_BYTES_MIN).contains(&(item.bytes as usize)));
        for (_, address) in large.filter_map(|item| ItemKey::parse(&item.key)) {
            let stored = store::read(store, &address).await;
            let record = stored
                .and_then(|stored| stored.value.map(|value| TransactionRecord::decode(&address, &value)).transpose());
            records.extend(record.map_err(|error| Error::new(error.kind, format!("{address:?}: {}", error.message)))?);
        }
        match page.items.pop() {
            Some(last) if page.more => request.after = last.key,
            _ => return Ok(records),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;
    use crate::envelope::{Attempt, Cause, Content, EntryName, Event};
    use crate::value::{Item, Value};

    #[test]
    fn envelope_is_reduced_to_the_image_that_the_records_decide() {
        let item = |text: &str| Item::from([("id".to_owned(), Value::String(text.to_owned()))]);
        let entries = vec![EntryName { index: 1, nonce: 2 }];
        let indexed = |text| Content { image: Some(item(text).into()), entries: entries.clone() };
        let intent = |id, change| Some(Pending::Intent(Intent { attempt: Attempt { record: "r".into(), id }, change }));
        let committed = CommittedTransactions { attempts: [("r".into(), 3)].into(), items: BTreeSet::new() };
        let saved = |content, pending| {
            let mut stored = Envelope { definition_version: 8, content, pending, ..Envelope::default() }.encode();
            committed.keep_image(&mut stored).then_some(stored)
        };
        let plain = |text| Envelope::of_image(8, item(text)).encode();
        let old_image = Some(item("earlier").into());
        let time = WallTime::from_millis(7);
        let event = Event { id: 4, stream: 5, slot: 6, time, cause: Cause::User, old_image, steps: Vec::new() };
        for pending in [None, intent(4, Some(indexed("later"))), intent(3, None), Some(Pending::Event(event))] {
            assert_eq!(saved(indexed("now"), pending.clone()), Some(plain("now")));
            assert_eq!(saved(Content::default(), pending), None);
        }
        assert_eq!(saved(Content::default(), intent(3, Some(indexed("later")))), Some(plain("later")));
        assert_eq!(saved(indexed("now"), intent(3, Some(Content::default()))), None);

        let receipts = b"\x07\x01receipt!\x01\x00\x00";
        let mut stored = Bytes::from([&[1, 8, 33][..], &plain("now")[3..], &receipts[..]].concat());
        assert!(committed.keep_image(&mut stored) && stored == plain("now"));
        assert!(!committed.keep_image(&mut Bytes::from([&[1, 8, 32][..], &receipts[..]].concat())));
    }
}
