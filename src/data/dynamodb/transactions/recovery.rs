//! The completion of the transactions whose nodes crashed after the commit.
//!
//! Readers and writers do not wait for this, because they find the record of an intent themselves. It ends the record,
//! and brings the changes of items that are not used again into streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, DYNAMODB_TRANSACTIONS_TABLE, Hlc, Instant, PartitionId};
use quorate_protocol::wire::ScanRequest;

use super::driver::{STEP_TIMEOUT, finish};
use super::record::{COMMITTED_BYTES_MIN, PENDING_TTL, TransactionRecord};
use crate::{Database, Error, Store, store};

/// The least time between the end of a pass and the start of the next.
const PASS_INTERVAL: Duration = Duration::from_secs(3);
/// The number of keys in one page of a listing.
const PAGE_KEYS: u16 = 512;
/// The time after which a round begins no more work, so that it does not go on with partitions of other nodes.
const ROUND_TIME: Duration = Duration::from_secs(2);
/// Maximum number of pages in a round.
const PAGES_MAX: usize = 256;
/// The pause after a round, as a multiple of the time that it spent on listings. They thus take 2 % of the time.
const PAUSE_FACTOR: u32 = 50;
/// The cap on that pause, so that one slow listing does not stop the recovery for minutes.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The part of a node's sweeper that finishes the committed transactions of crashed nodes.
///
/// It lists the node's own copy of the records, and reads only those whose size is that of a committed one. Finished
/// transactions therefore cost no messages.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// The partition at which the pass goes on.
    partition: Option<PartitionId>,
    /// The last key that the pass has handled in `partition`.
    after: Bytes,
    next_round: Instant,
}

impl Recovery {
    /// Does a bounded amount of work on the records in `partitions`. Returns the number of finished transactions.
    ///
    /// After an error, the next round goes on behind the record or the partition that has failed.
    pub(crate) async fn run_round<S: Store>(
        &mut self,
        database: &Arc<Database>,
        store: &S,
        partitions: &[PartitionId],
    ) -> Result<u64, Error> {
        let started = store.instant();
        if started < self.next_round {
            return Ok(0);
        }
        let store = &store.with_timeout(STEP_TIMEOUT);
        let is_over = || store.instant().since(started) >= ROUND_TIME;
        let search = ScanRequest::for_empty_partitions(DYNAMODB_TRANSACTIONS_TABLE.into());
        let empty = store.empty_partitions(ScanRequest { use_quorum: false, ..search }).await;
        let partitions: Vec<_> = partitions.iter().copied().filter(|partition| !empty.contains(partition)).collect();
        self.next_round = started.after(PASS_INTERVAL);
        let mut listing_time = Duration::ZERO;
        let mut finished = 0;
        for _ in 0..PAGES_MAX {
            let Some(partition) = self.partition.or_else(|| partitions.iter().min().copied()) else { break };
            let table = Bytes::from(DYNAMODB_TRANSACTIONS_TABLE);
            let after = std::mem::take(&mut self.after);
            let asked = store.instant();
            let page = store.scan(ScanRequest { partition, limit: PAGE_KEYS, table, after, use_quorum: false }).await;
            listing_time += store.instant().since(asked);
            self.next_round = started.after(PAUSE_MAX.min(listing_time * PAUSE_FACTOR));
            let following = partitions.iter().filter(|other| **other > partition).min().copied();
            self.partition = following;
            let page = page.map_err(|error| Error::from_store::<S>(&error))?;
            self.partition = Some(partition);
            for item in page.items {
                let is_candidate = item.live && item.bytes as usize >= COMMITTED_BYTES_MIN;
                self.after = item.key;
                if is_candidate && let Some((_, address)) = ItemKey::parse(&self.after) {
                    finished += u64::from(Box::pin(recover(database, store, &address)).await?);
                    if is_over() {
                        return Ok(finished);
                    }
                }
            }
            if !page.more {
                self.partition = following;
                self.after = Bytes::new();
            }
            if self.partition.is_none() {
                self.next_round = self.next_round.max(store.instant().after(PASS_INTERVAL));
                break;
            }
            if is_over() {
                break;
            }
        }
        Ok(finished)
    }
}

/// Finishes the transaction whose record is at `address` if it has committed some time ago. Returns whether it did.
async fn recover<S: Store>(database: &Arc<Database>, store: &S, address: &Address) -> Result<bool, Error> {
    let stored = store::read(store, address).await?;
    let Some(value) = &stored.value else { return Ok(false) };
    // The node of a recent commit is probably still at work. A time far in the future does not count as recent.
    let written = Hlc::from_bits(stored.revision.as_u64()).wall_time();
    if Duration::from_millis(written.as_millis().abs_diff(store.now().as_millis())) < PENDING_TTL {
        return Ok(false);
    }
    let record = TransactionRecord::decode(address, value)?;
    let is_finished = finish(database, store, &record, stored.revision, Instant::default()).await?;
    database.stats.transactions_recovered.add(is_finished.into());
    Ok(is_finished)
}
