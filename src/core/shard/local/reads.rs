//! Reads of local copies. At most one disk read per item is in progress, and other operations queue behind it.
//!
//! An item with chunk files takes two reads: one of its row, and one of its files. The item stays latched in between,
//! so no write can replace the row and unlink a file that is about to be read. A file that is missing is thus lost.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::replica::{FileTask, Lookup, Placeholder, ReadError, ReadId, UnreadableCopy, decode_verified};
use quorate_protocol::types::Address;
use quorate_protocol::version::Siblings;

use super::files::StoredRow;
use super::pending::{ItemRead, LATCH_QUEUE_MAX, LOST_RECORD, ReadWaiter};
use super::{ItemRef, LocalCopy, LocalRead, ReadNeed, ResumedRead, ShardContext, StoredItem};
use crate::env::{InjectedBug, Ticket};

/// The result of an asynchronous disk read of an item, together with the waiting operations that must now be resumed.
#[derive(Debug)]
pub(crate) struct CompletedRead {
    read: ItemRead,
    waiters: VecDeque<ReadWaiter>,
    copy: LocalCopy,
}

impl ShardContext<'_> {
    /// Reads this node's copy of an item, including uncommitted writes. If the read needs the disk, the result is
    /// delivered later to the operation tagged `ticket`.
    pub(crate) fn read_local(&mut self, at: ItemRef<'_>, address: &Address, ticket: Ticket) -> LocalRead {
        self.read_part(at, address, ticket, ReadNeed::Record)
    }

    /// Like [`Self::read_local`], but the copy lacks its values if they are in files and `need` permits that.
    pub(crate) fn read_part(
        &mut self,
        at: ItemRef<'_>,
        address: &Address,
        ticket: Ticket,
        need: ReadNeed,
    ) -> LocalRead {
        if self.local.items.latches.get(at.key).is_some_and(|queue| queue.len() >= LATCH_QUEUE_MAX) {
            return LocalRead::QueueFull;
        }
        let Some(copy) = self.read_or_latch(at, address, need) else {
            self.local.items.enqueue(at.key, ReadWaiter::new(ticket, need));
            return LocalRead::Pending;
        };
        LocalRead::Ready(copy)
    }

    /// Returns whether a read of an item would probably not need the disk.
    pub(crate) fn is_cached(&mut self, at: ItemRef<'_>) -> bool {
        self.storage.is_cached(at.partition, at.key)
    }

    /// Returns the local copy, or `None` if the item is now latched by a disk read.
    pub(super) fn read_or_latch(&mut self, at: ItemRef<'_>, address: &Address, need: ReadNeed) -> Option<LocalCopy> {
        if self.local.items.is_latched(at.key) {
            return None;
        }
        if let Some(stored) = self.local.items.written.get(at.key) {
            self.env.counters.reads_ready += 1;
            return Some(Ok(Some(stored.clone())));
        }
        if self.local.items.removed.contains(at.key) {
            return Some(self.local.items.removed_copy(at.key));
        }
        let id = self.next_read_id();
        let Lookup::Ready(result) = self.storage.read(id, at.partition, at.key) else {
            self.env.counters.reads_pending += 1;
            self.local.items.latch(id, at, address, None);
            return None;
        };
        self.env.counters.reads_ready += 1;
        let copy = self.decode_copy(at, address, result);
        self.satisfy(at, address, copy, need)
    }

    /// Returns `copy` if it meets the need. Otherwise latches the item and starts reading its files.
    fn satisfy(&mut self, at: ItemRef<'_>, address: &Address, copy: LocalCopy, need: ReadNeed) -> Option<LocalCopy> {
        let lacks_values = |stored: &&StoredItem| need == ReadNeed::Record && stored.is_header_only();
        let Some(row) = copy.iter().flatten().find(lacks_values).and_then(|stored| stored.row.clone()) else {
            return Some(copy);
        };
        let id = self.next_read_id();
        self.env.counters.chunk_file_reads += 1;
        self.start_file_job(id, at.partition, FileTask::Read(address.clone(), row.decoded.clone()));
        self.local.items.latch(id, at, address, Some(row));
        None
    }

    /// Returns the header of this node's copy of an item if it is cached and `is_sufficient` accepts it (see
    /// `headers`).
    pub(crate) fn read_cached_header(
        &mut self,
        ItemRef { partition, key }: ItemRef<'_>,
        is_sufficient: impl FnOnce(&Siblings) -> bool,
    ) -> Option<StoredItem> {
        let items = &self.local.items;
        if key.is_hint() || items.is_latched(key) || items.written.contains_key(key) || items.removed.contains(key) {
            return None;
        }
        if self.local.repairs.is_unreadable(key) {
            return None;
        }
        let stored = self
            .storage
            .cached_header(partition, key)
            .and_then(|(record, digest)| StoredItem::from_header(record, digest))?;
        if self.env.has_bug(InjectedBug::DropSiblingValues) {
            self.env.counters.reads_ready += 1;
            return Some(stored);
        }
        if !is_sufficient(&stored.item) {
            return None;
        }
        self.env.counters.reads_ready += 1;
        Some(stored)
    }

    fn decode_copy(
        &mut self,
        at: ItemRef<'_>,
        address: &Address,
        result: Result<Option<Bytes>, ReadError>,
    ) -> LocalCopy {
        let copy = match result {
            Ok(None) => Ok(None),
            Err(ReadError(message)) => Err(UnreadableCopy::Unavailable(message)),
            Ok(Some(stored)) => match StoredRow::decode(at.key, &stored).and_then(StoredItem::from_row) {
                Some(header) => Ok(Some(header)),
                // A corrupt file row fails here too, because it is no record.
                None => match decode_verified(address, &stored) {
                    Ok(item) => Ok(Some(StoredItem::new(item, stored))),
                    Err(mut unreadable) => {
                        if Placeholder::decode(at.key.as_bytes(), &stored).is_some() {
                            unreadable = UnreadableCopy::Corrupt(LOST_RECORD.to_owned());
                        }
                        match at.key.is_hint() {
                            true => self.quarantine_hint(at.key, &stored),
                            false => self.handle_failed_read(at, stored, unreadable.clone()),
                        }
                        Err(unreadable)
                    }
                },
            },
        };
        self.env.counters.unreadable += u64::from(copy.is_err());
        if copy.as_ref().is_ok_and(|copy| !copy.as_ref().is_some_and(StoredItem::is_header_only)) {
            self.handle_successful_read(at);
        }
        copy
    }

    /// Completes an asynchronous lookup of an item.
    pub(crate) fn finish_read(
        &mut self,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
    ) -> Option<CompletedRead> {
        let read = self.local.items.reads.remove(&id)?;
        let waiters = self.local.items.latches.remove(&read.key)?;
        let copy = self.decode_copy(ItemRef::new(read.partition, &read.key), &read.address, result);
        Some(CompletedRead { read, waiters, copy })
    }

    /// Completes the read of an item's files, whose checksums the job has verified.
    pub(crate) fn finish_file_read(
        &mut self,
        id: ReadId,
        result: Result<(Siblings, Bytes), UnreadableCopy>,
    ) -> Option<CompletedRead> {
        let read = self.local.items.reads.remove(&id)?;
        let waiters = self.local.items.latches.remove(&read.key)?;
        let at = ItemRef::new(read.partition, &read.key);
        match (&result, &read.row) {
            (Err(error), Some(row)) => self.handle_failed_read(at, row.bytes.clone(), error.clone()),
            _ => self.handle_successful_read(at),
        }
        self.env.counters.unreadable += u64::from(result.is_err());
        let copy = result.map(|(item, record)| Some(StoredItem::with_row(item, record, read.row.clone())));
        Some(CompletedRead { read, waiters, copy })
    }

    /// Returns the next operation that waited for `completed`, with the item as it was read or has since been written.
    /// Operations that need another disk read are queued behind that one.
    pub(crate) fn next_waiter(&mut self, completed: &mut CompletedRead) -> Option<ResumedRead> {
        let ItemRead { partition, key, address, row } = &completed.read;
        while let Some(waiter) = completed.waiters.pop_front() {
            let items = &self.local.items;
            let mut is_latched = items.is_latched(key);
            if self.env.has_bug(InjectedBug::BypassLatch) {
                is_latched = false;
            }
            let copy = match items.written.get(key) {
                // An earlier waiter started another read of the item, so later waiters queue behind it. If one of them
                // wrote now, that read could return the older disk state and undo the write.
                _ if is_latched => None,
                Some(stored) => Some(Ok(Some(stored.clone()))),
                None if items.removed.contains(key) => Some(items.removed_copy(key)),
                // A delete needs only the row, so it must not share the failure of a read of the files.
                None if waiter.need == ReadNeed::Header
                    && completed.copy.is_err()
                    && let Some(header) = row.clone().and_then(StoredItem::from_row) =>
                {
                    Some(Ok(Some(header)))
                }
                None => self.satisfy(ItemRef::new(*partition, key), address, completed.copy.clone(), waiter.need),
            };
            match copy {
                Some(copy) => return Some(ResumedRead { partition: *partition, key: key.clone(), waiter, copy }),
                None => self.local.items.enqueue(key, waiter),
            }
        }
        None
    }
}
