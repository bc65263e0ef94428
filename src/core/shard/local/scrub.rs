//! Scrubs, which find data that changed on disk without a write: I14 (digests match records).
//!
//! Exchanges compare Merkle trees and digest indexes, which describe what was written. The scrub of a partition checks
//! both against what the disk still has:
//!
//! 1. It compares the records with their index rows, page by page. The record always wins, even if it is corrupt or
//!    missing. The replica then differs from its peers, so the next exchange reads the item and repairs it.
//! 2. It compares the index with the tree (see `merkle`). They differ after a write over a lost record, for example.
//!
//! Each page of the first step is also compared with the chunk files (see `files`).
//!
//! # Pacing
//!
//! Each partition is due [`SCRUB_TARGET`] after its previous scrub. Partitions take turns in that order, at the lowest
//! rate in bytes that meets all their deadlines. The rate is recomputed for every page, so it makes up for downtime and
//! growth. The progress is stored in the partition, and a restart continues from there.
//!
//! Throttling limits how fast a late or requested scrub catches up, but never below one pass per [`SCRUB_TARGET`].

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{
    FileFindings, FileTask, ItemKey, KeyKind, Mutation, ReadError, ReadId, ScrubPage, ScrubRange,
};
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use super::ShardContext;
use super::files::SparedFiles;
use crate::env::{InjectedBug, Now};

/// The time in which all records are to be read once. The rest of a day is left for the tree checks and for delays.
const SCRUB_TARGET: Duration = Duration::from_secs(20 * 3_600);
/// The total size of the records in a page. Reading them takes a few milliseconds.
const PAGE_BYTES: u64 = 1024 * 1024;
/// Interval between the pages of a late or requested scrub. It allows 50 MiB per second, before throttling.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the position within a partition is stored. Storing every page would keep an idle node flushing.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum interval between two computations of the rate.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a scrub that waits for its tree check or for a retry is polled.
const WAITING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a page that could not be read is read again. Other partitions continue in the meantime.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The progress of one partition's scrub. It is stored as `finished_at u64 | pass u8 | bytes u56 | after`.
#[derive(Debug, Default)]
struct Progress {
    /// The time at which the previous scrub finished, or at which the partition was first seen.
    finished_at: Option<WallTime>,
    /// The wrapping number of scrubs that have checked chunk files, which selects the files that this one reads.
    pass: u8,
    /// The total size of the records up to `after`.
    bytes: u64,
    /// The item key up to which the records have been checked.
    after: Bytes,
    is_stored: bool,
    /// Whether corruption is suspected, so that the scrub is due now.
    is_requested: bool,
    /// Whether all records have been checked, and the index is being compared with the tree.
    awaits_tree: bool,
    retry_at: Instant,
}

impl Progress {
    fn decode(mut record: Bytes) -> Option<Self> {
        let finished_at = Some(WallTime::from_millis(record.try_get_u64().ok()?));
        let pass = record.try_get_u8().ok()?;
        let bytes = record.try_get_uint(7).ok()?;
        let is_valid = record.is_empty() || ItemKey::parse(&record).is_some();
        is_valid.then(|| Self { finished_at, pass, bytes, after: record, is_stored: true, ..Self::default() })
    }

    fn save(&mut self, partition: PartitionId) -> Mutation {
        self.is_stored = true;
        let finished_at = self.finished_at.map_or(0, WallTime::as_millis);
        let value =
            [&finished_at.to_be_bytes()[..], &[self.pass], &self.bytes.to_be_bytes()[1..], &self.after].concat();
        Mutation { partition, key: Bytes::from_static(&[KeyKind::ScrubProgress as u8]), value: Some(value.into()) }
    }

    /// Starts the scrub again from the first item, and makes it due now.
    fn request(&mut self) {
        *self = Self { finished_at: self.finished_at, pass: self.pass, is_requested: true, ..Self::default() };
    }

    fn age(&self, now: WallTime) -> Duration {
        Duration::from_millis(self.finished_at.map_or(0, |at| now.as_millis().saturating_sub(at.as_millis())))
    }
}

/// A scrub page that is being read.
#[derive(Debug)]
struct PendingPage {
    id: ReadId,
    partition: PartitionId,
    /// The items whose latest write the page may not see. It must not correct their index rows.
    written: BTreeSet<Bytes>,
    spared: SparedFiles,
    /// The page, while it is being compared with the chunk files.
    checking: Option<ScrubPage>,
}

/// The scrubs of a shard's partitions.
#[derive(Debug, Default)]
pub(crate) struct Scrubs {
    partitions: BTreeMap<PartitionId, Progress>,
    reading: Option<PendingPage>,
    last_page_at: Option<Instant>,
    /// The number of further pages that the last one counts as, because its rows stood for chunk files.
    extra_pages: u32,
    save_at: Instant,
    wake_at: Instant,
}

impl Scrubs {
    /// Adds a partition with its stored progress. If that is corrupt, the partition is scrubbed now.
    pub(super) fn add_partition(&mut self, partition: PartitionId, stored: Option<Bytes>) {
        let fresh = Progress { is_requested: stored.is_some(), ..Progress::default() };
        self.partitions.insert(partition, stored.and_then(Progress::decode).unwrap_or(fresh));
    }

    pub(super) fn remove_partition(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.reading.take_if(|page| page.partition == partition);
    }

    /// Records a write of the item at `key`, which the page that is being read may not see.
    pub(super) fn record_write(&mut self, partition: PartitionId, key: &Bytes) {
        if let Some(page) = self.reading.as_mut().filter(|page| page.partition == partition) {
            page.written.insert(key.clone());
        }
    }

    /// Scrubs a partition now, unless an earlier request is still being served.
    pub(crate) fn request(&mut self, partition: PartitionId) {
        let Some(progress) = self.partitions.get_mut(&partition).filter(|progress| !progress.is_requested) else {
            return;
        };
        progress.request();
        self.reading.take_if(|page| page.partition == partition);
        self.wake_at = Instant::default();
    }

    /// Scrubs all partitions now, from their beginning.
    pub(crate) fn request_all(&mut self, now: Instant) {
        for progress in self.partitions.values_mut() {
            progress.request();
        }
        (self.reading, self.wake_at) = (None, now);
    }

    /// Returns the longest time for which a partition has not been scrubbed.
    pub(crate) fn oldest_age(&self, now: WallTime) -> Duration {
        self.partitions.values().map(|progress| progress.age(now)).max().unwrap_or_default()
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.reading.is_none().then_some(self.wake_at)
    }

    /// Returns the partition to scrub next and the time at which its next page is due. `catch_up` is the throttled
    /// [`CATCH_UP_INTERVAL`].
    fn next_page(
        &mut self,
        now: Now,
        catch_up: Duration,
        bytes_of: impl Fn(PartitionId) -> u64,
    ) -> Option<(PartitionId, Instant)> {
        let last_page_at = *self.last_page_at.get_or_insert(now.instant);
        let pages = |bytes: u64| u32::try_from(bytes / PAGE_BYTES + 1).unwrap_or(u32::MAX);
        let mut queue: Vec<_> = self
            .partitions
            .iter()
            .filter(|(_, progress)| !progress.awaits_tree && progress.retry_at <= now.instant)
            .collect();
        queue.sort_by_key(|(_, progress)| (!progress.is_requested, progress.finished_at));
        let mut interval = SCRUB_TARGET;
        let mut pages_left = 0_u32;
        let mut pages_total = 0_u32;
        for (partition, progress) in &queue {
            let bytes = bytes_of(**partition);
            pages_total = pages_total.saturating_add(pages(bytes));
            pages_left = pages_left.saturating_add(pages(bytes.saturating_sub(progress.bytes)));
            let time_left = match progress.is_requested {
                true => Duration::ZERO,
                false => (SCRUB_TARGET + now.instant.since(last_page_at)).saturating_sub(progress.age(now.wall_time)),
            };
            interval = interval.min(time_left / pages_left.saturating_add(self.extra_pages));
        }
        let (partition, _) = queue.first()?;
        let interval = interval.max(catch_up.min(SCRUB_TARGET / pages_total.saturating_add(self.extra_pages)));
        Some((**partition, last_page_at.after(interval * (self.extra_pages + 1))))
    }
}

impl ShardContext<'_> {
    /// Writes or deletes an item's row in the digest index, in the batch of the current turn.
    pub(super) fn write_digest(&mut self, partition: PartitionId, item: &ListedItem, stored: &[u8]) {
        self.local.batch.mutations.push(self.local.digest_codec.encode_outlined(partition, item, stored));
        self.local.scrubs.record_write(partition, &item.key);
    }

    /// Records the scrubs that have finished, and starts reading the next page if it is due.
    pub(crate) fn poll_scrubs(&mut self) {
        let passes = u8::from(self.has_chunk_files());
        let now = self.now;
        let local = &mut *self.local;
        if local.scrubs.next_wake().is_none_or(|at| at > now.instant) {
            return;
        }
        let mut wake_at = now.instant.after(POLL_INTERVAL);
        for (&partition, progress) in &mut local.scrubs.partitions {
            if progress.awaits_tree && !local.trees.is_scrubbing(partition) {
                let pass = progress.pass.wrapping_add(passes);
                *progress = Progress { finished_at: Some(now.wall_time), pass, ..Progress::default() };
                local.batch.mutations.push(progress.save(partition));
            }
            // A time from a clock that was ahead must not postpone the scrub.
            if progress.finished_at.is_none_or(|at| at > now.wall_time) {
                (progress.finished_at, progress.is_stored) = (Some(now.wall_time), false);
            }
            if !progress.is_stored && local.trees.record_bytes(partition) > 0 {
                local.batch.mutations.push(progress.save(partition));
            }
            if progress.awaits_tree || progress.retry_at > now.instant {
                wake_at = now.instant.after(WAITING_POLL_INTERVAL);
            }
        }
        let catch_up = self.env.throttle.pause(CATCH_UP_INTERVAL);
        match local.scrubs.next_page(now, catch_up, |partition| local.trees.record_bytes(partition)) {
            Some((partition, at)) if at <= now.instant => self.start_scrub_page(partition),
            next => local.scrubs.wake_at = next.map_or(wake_at, |(_, at)| at.min(wake_at)),
        }
    }

    fn start_scrub_page(&mut self, partition: PartitionId) {
        let id = self.next_read_id();
        let written = super::uncommitted_digests(&self.local.batch, partition).map(|item| item.key).collect();
        let scrubs = &mut self.local.scrubs;
        let after = scrubs.partitions.get(&partition).expect("only local partitions are scrubbed").after.clone();
        let spared = SparedFiles::new(&self.local.files);
        scrubs.reading = Some(PendingPage { id, partition, written, spared, checking: None });
        scrubs.last_page_at = Some(self.now.instant);
        self.storage.scrub(id, ScrubRange { partition, after, bytes: PAGE_BYTES });
    }

    /// Handles a page of records, and starts comparing it with the chunk files if there may be any.
    pub(crate) fn handle_scrub_page(&mut self, id: ReadId, page: Result<ScrubPage, ReadError>) {
        let has_files = self.has_chunk_files();
        let scrubs = &mut self.local.scrubs;
        let Some(pending) = scrubs.reading.as_mut().filter(|page| page.id == id) else { return };
        let partition = pending.partition;
        let progress = scrubs.partitions.get(&partition).expect("dropping a partition cancels its page");
        match page {
            // A page that does not advance is read again.
            Ok(page) if has_files && page.next.as_ref() != Some(&progress.after) => {
                let pass = (!progress.is_requested).then_some(progress.pass);
                let bits = self.env.view.layout.partition_bits();
                let check = pending.spared.check_of(&page, &progress.after, pass, partition, bits);
                pending.checking = Some(page);
                self.start_file_job(id, partition, FileTask::Check(check));
            }
            page => self.finish_scrub_page(id, page),
        }
    }

    /// Handles the comparison of a page with the chunk files. If that failed, the scrub of the records still continues.
    pub(crate) fn finish_file_check(&mut self, id: ReadId, findings: Result<FileFindings, ReadError>) {
        let Some(mut pending) = self.local.scrubs.reading.take_if(|page| page.id == id) else { return };
        self.env.counters.unreadable += u64::from(findings.is_err());
        let mut findings = findings.unwrap_or_default();
        // A write may have unlinked the file since the page was read.
        findings.corrupt.retain(|key| !pending.written.contains(key.as_bytes()));
        let is_done = self.apply_findings(pending.partition, findings, &pending.spared);
        let page = match pending.checking.take() {
            Some(page) if is_done => Ok(page),
            _ => Err(ReadError("the chunk files must be checked again".to_owned())),
        };
        self.local.scrubs.reading = Some(pending);
        self.finish_scrub_page(id, page);
    }

    /// Advances a scrub by one page, and corrects the index rows that do not match their records.
    fn finish_scrub_page(&mut self, id: ReadId, page: Result<ScrubPage, ReadError>) {
        let now = self.now.instant;
        let scrubs = &mut self.local.scrubs;
        let Some(PendingPage { partition, written, .. }) = scrubs.reading.take_if(|page| page.id == id) else { return };
        let progress = scrubs.partitions.get_mut(&partition).expect("dropping a partition cancels its page");
        let Ok(page) = page else {
            self.env.counters.unreadable += 1;
            progress.retry_at = now.after(RETRY_DELAY);
            return;
        };
        let pages = if page.file_rows.is_empty() { 0 } else { page.bytes / PAGE_BYTES };
        scrubs.extra_pages = u16::try_from(pages.saturating_sub(1)).unwrap_or(u16::MAX).into();
        if let Some(after) = page.next {
            (progress.after, progress.bytes) = (after, progress.bytes.saturating_add(page.bytes));
            if scrubs.save_at <= now {
                scrubs.save_at = now.after(SAVE_INTERVAL);
                self.local.batch.mutations.push(progress.save(partition));
            }
        } else {
            progress.awaits_tree = true;
            self.local.trees.schedule_scrub(partition);
        }
        if self.env.has_bug(InjectedBug::TrustDigestIndex) {
            return;
        }
        if page.mismatches.is_empty() {
            return;
        }
        for item in page.mismatches.iter().filter(|item| !written.contains(&item.key)) {
            self.write_digest(partition, item, &[]);
        }
        let is_linearizable = |key| ItemKey::parse(key).is_some_and(|(_, address)| address.table().is_linearizable());
        if page.mismatches.iter().any(|item| item.is_absent() && is_linearizable(&item.key)) {
            self.handle_lost_votes(partition);
        }
        // The tree may have agreed with either the row or the record, so it cannot be adjusted.
        self.local.trees.rebuild(partition);
        self.handle_scrub_mismatch(partition);
    }

    /// Handles the discovery that the records, the digest index and the Merkle tree of a partition did not agree.
    pub(crate) fn handle_scrub_mismatch(&mut self, partition: PartitionId) {
        self.env.counters.corruptions_detected += 1;
        self.storage.invalidate_cache();
        self.handle_lost_records(partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs scrubs for three days, of which the node is down for `downtime` after the first. Returns the greatest age
    /// that a partition reached, and the number of bytes read.
    fn run(sizes: &[u64], catch_up: Duration, downtime: Duration) -> (Duration, u64) {
        let mut scrubs = Scrubs::default();
        let start = Instant::default();
        let mut downtime = Some(downtime);
        let clocks = |instant: Instant| Now {
            instant,
            wall_time: WallTime::from_millis(instant.since(start).as_millis().try_into().unwrap()),
        };
        let finished = |now: Now| Progress { finished_at: Some(now.wall_time), ..Progress::default() };
        let mut now = clocks(start);
        let mut oldest = Duration::ZERO;
        let mut bytes = 0;
        scrubs.partitions = (0..).zip(sizes).map(|(at, _)| (PartitionId::new(at), finished(now))).collect();
        while now.instant.since(start) < 3 * DAY {
            let (partition, at) = scrubs.next_page(now, catch_up, |partition| sizes[partition.as_index()]).unwrap();
            let pause = if at.since(start) > DAY { downtime.take() } else { None };
            now = clocks(at.after(pause.unwrap_or_default()));
            (scrubs.last_page_at, oldest) = (Some(now.instant), oldest.max(scrubs.oldest_age(now.wall_time)));
            let progress = scrubs.partitions.get_mut(&partition).unwrap();
            progress.bytes += PAGE_BYTES;
            bytes += PAGE_BYTES;
            if progress.bytes > sizes[partition.as_index()] {
                *progress = finished(now);
            }
        }
        (oldest, bytes)
    }

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    #[test]
    fn every_partition_is_scrubbed_daily_at_any_size_and_throttling() {
        for sizes in [[1 << 25; 4], [1 << 31; 4], [0, 1 << 33, 1 << 20, 1 << 28]] {
            for catch_up in [CATCH_UP_INTERVAL, DAY] {
                let (oldest, bytes) = run(&sizes, catch_up, DAY / 8);
                assert!(oldest < DAY, "{oldest:?} with {sizes:?} and {catch_up:?}");
                assert!(bytes < 5 * sizes.iter().sum::<u64>(), "{bytes} bytes with {sizes:?} and {catch_up:?}");
            }
        }
    }
}
