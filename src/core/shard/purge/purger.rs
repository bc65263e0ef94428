//! The background removal of expired values and of everything that is below the purge horizon.
//!
//! Each partition has two on-disk indexes ([`DueIndex`]) that list its records by the time at which they can shrink.
//! The purger reads the rows that are due, one partition at a time, and stores each of their records again, which
//! applies `Siblings::expire` and `Siblings::purge`. It sends no messages: every owner does the same on its own.
//! Only the expiry of a linearizable item needs a round, which the purger requests from `registers`.
//!
//! The purger is not throttled. Its work is proportional to earlier client writes, and the disk would fill up if it
//! could fall behind them.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::replica::{DueIndex, ItemKey, ItemPage, ItemRange, Mutation, ReadError, ReadId};
use quorate_protocol::types::{Instant, PartitionId};

use crate::env::{Ticket, TicketTable};
use crate::local::{ItemRef, LocalCopy, LocalRead, PAGE_ITEMS, ShardContext, ShardEvent, latch_full_error};

/// Maximum number of expiry or purge index rows processed per tick. It is no less than the number of requests that one
/// event-loop iteration can handle, so that cleanup keeps up with a saturated shard.
const ROWS_PER_TICK: usize = 512;
/// Maximum number of concurrent disk reads for removing expired values and old tombstones. These reads share a queue
/// with client requests.
const READS_MAX: usize = 64;
/// The number of scans for expired values and old tombstones in each period of `ShardConfig::skew_max`. Frequent scans
/// would gain little, because an expired value is kept for that period anyway.
const PASSES_PER_SKEW: u32 = 10;
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// An index entry that schedules an item for cleanup: its key and the time at which an expired value, a tombstone or
/// other metadata can be removed.
#[derive(Debug)]
struct Row {
    index: DueIndex,
    position: u64,
    key: ItemKey,
}

/// The progress of an index scan that finds one partition's expired values or removable tombstones.
#[derive(Debug)]
struct IndexScan {
    partition: PartitionId,
    index: DueIndex,
    /// The timestamp from which the expiry or purge index is being scanned.
    from: u64,
    /// The index key after which the cleanup scan continues, or `None` if no further rows are due for cleanup.
    after: Option<Bytes>,
    page: Option<ReadId>,
    rows: VecDeque<Row>,
}

/// The background state machine that removes a shard's expired values and purgeable tombstones.
#[derive(Debug, Default)]
pub(crate) struct Purger {
    /// The expiry and purge indexes that the current cleanup pass has yet to scan.
    queue: VecDeque<(PartitionId, DueIndex)>,
    scan: Option<IndexScan>,
    reads: TicketTable<Row>,
    next_pass_at: Instant,
}

impl Purger {
    /// Handles an advance of the purge horizon by scheduling a cleanup pass to start as soon as the current one ends.
    pub(crate) fn handle_new_horizon(&mut self) {
        self.next_pass_at = Instant::default();
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        match &self.scan {
            None if self.queue.is_empty() => Some(self.next_pass_at),
            Some(scan) if scan.page.is_some() || self.reads.len() >= READS_MAX => None,
            _ => Some(Instant::default()),
        }
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        if self.next_wake().is_none_or(|at| at > cx.now().instant) {
            return;
        }
        if self.scan.is_none() && self.queue.is_empty() {
            let interval = (cx.env().config.skew_max / PASSES_PER_SKEW).max(PASS_INTERVAL_MIN);
            self.next_pass_at = cx.now().instant.after(interval);
            for index in [DueIndex::Purge, DueIndex::Expiry] {
                let due = cx.local().due_rows().partitions_below(index, cx.due_limit(index));
                self.queue.extend(due.map(|partition| (partition, index)));
            }
        }
        if self.scan.is_none()
            && let Some((partition, index)) = self.queue.pop_front()
            && let Some(from) = cx.local_mut().due_rows_mut().take_bound(partition, index)
        {
            let after = Some(Bytes::new());
            let rows = VecDeque::new();
            self.scan = Some(IndexScan { partition, index, from, after, page: None, rows });
        }
        self.continue_scan(cx);
    }

    /// Processes some of the rows read from an expiry or purge index. When none is left, reads more rows or ends the
    /// scan.
    fn continue_scan(&mut self, cx: &mut ShardContext<'_>) {
        let Some(scan) = &mut self.scan else { return };
        let partition = scan.partition;
        let index = scan.index;
        if !cx.local().has_partition(partition) {
            self.scan = None;
            return;
        }
        for _ in 0..ROWS_PER_TICK {
            let Some(row) = scan.rows.pop_front_if(|_| self.reads.len() < READS_MAX) else { break };
            let Some((_, address)) = row.key.parts() else { continue };
            match cx.read_local(ItemRef::new(partition, &row.key), &address, Ticket::Purge(self.reads.next_id())) {
                LocalRead::Ready(copy) => process_row(cx, partition, &row, copy),
                LocalRead::Pending => self.reads.insert(row),
                LocalRead::QueueFull => process_row(cx, partition, &row, Err(latch_full_error())),
            }
        }
        if !scan.rows.is_empty() {
            return;
        }
        let Some(after) = scan.after.take() else {
            self.scan = None;
            return cx.finish_purge_scan(partition, index);
        };
        let from = index.row_key(scan.from, &[]);
        let until = Some(index.row_key(u64::MAX, &[u8::MAX]));
        let id = *scan.page.insert(cx.next_read_id());
        cx.list_items(id, ItemRange { partition, from, after, until, limit: PAGE_ITEMS, record_bytes: 0 });
    }

    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.scan.as_ref().is_some_and(|scan| scan.page == Some(id))
    }

    /// Handles a page of rows read from an expiry or purge index, and queues those whose data is due for removal.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, page: Result<ItemPage, ReadError>) {
        let Some(scan) = &mut self.scan else { return };
        scan.page = None;
        let Ok(page) = page else {
            cx.env_mut().counters.unreadable += 1;
            return cx.local_mut().due_rows_mut().lower_bound(scan.partition, scan.index, scan.from);
        };
        scan.after = page.continues_after();
        let limit = cx.due_limit(scan.index);
        for (position, key) in page.items.iter().filter_map(|listed| DueIndex::parse_row(&listed.key)) {
            if position >= limit {
                scan.after = None;
                return cx.local_mut().due_rows_mut().lower_bound(scan.partition, scan.index, position);
            }
            scan.rows.push_back(Row { index: scan.index, position, key });
        }
    }

    pub(crate) fn handle_local_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        partition: PartitionId,
        id: u64,
        copy: LocalCopy,
    ) {
        if let Some(row) = self.reads.remove(id)
            && cx.local().has_partition(partition)
        {
            process_row(cx, partition, &row, copy);
        }
    }
}

/// Removes expired values and old tombstones from the item that the index entry `row` refers to. An entry that cannot
/// be processed now is left for the next cleanup pass.
fn process_row(cx: &mut ShardContext<'_>, partition: PartitionId, row: &Row, copy: LocalCopy) {
    let Ok(stored) = copy else { return cx.local_mut().due_rows_mut().lower_bound(partition, row.index, row.position) };
    match stored.filter(|stored| row.index.position(stored.item.due_times()) == Some(row.position)) {
        // The row stays until a round has deleted the value, so the next pass must look at it again.
        Some(stored) if row.index == DueIndex::Expiry && stored.item.register().is_some() => {
            let overdue = Duration::from_millis(cx.due_limit(row.index).saturating_sub(row.position));
            cx.notify(ShardEvent::RegisterExpired { partition, key: row.key.clone(), overdue });
            cx.local_mut().due_rows_mut().lower_bound(partition, row.index, row.position);
        }
        Some(stored) if row.position < cx.due_limit(row.index) => cx.store_if_due(partition, &row.key, &stored),
        Some(_) => cx.local_mut().due_rows_mut().lower_bound(partition, row.index, row.position),
        // The record has been rewritten since the row was listed, or it was lost.
        None => {
            let key = row.index.row_key(row.position, row.key.as_bytes());
            cx.write_metadata(Mutation { partition, key, value: None });
        }
    }
}
