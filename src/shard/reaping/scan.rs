//! The scan for what the queue of reaping has lost, and that of sweeping: with its process, or for want of room.

use core::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, ItemPage, ItemRange, KeyKind, ReadId};
use quorate_protocol::types::{Expiry, Instant, PartitionId};

use crate::local::{LocalState, PAGE_ITEMS, ShardContext};

/// Between two pages of the scan: 5,000 items a second at most.
const SCAN_EVERY: Duration = Duration::from_millis(200);
/// A page that cannot be read is read again after so long, then after twice as long, and so on ..
const PAGE_AGAIN: Duration = Duration::from_secs(1);
/// .. and so often.
const PAGE_FAILURES_MAX: u32 = 6;
/// How long after its start a process begins to scan: requests and trees come first.
const SCAN_AFTER: Duration = Duration::from_secs(5);
/// Between two scans of everything.
const SCAN_ALL_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// The scan for what the queue has lost.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    at: Option<(PartitionId, Bytes)>,
    /// The page that is being read.
    page: Option<ReadId>,
    /// So often in a row its page could not be read.
    failures: u32,
    not_before: Option<Instant>,
    all_at: Option<Instant>,
}

impl Scan {
    /// Whether a page of the scan is being read under this name.
    pub(crate) fn awaits_page(&self, id: ReadId) -> bool {
        self.page == Some(id)
    }

    /// When to read the next page, or to begin with all of them again.
    pub(super) fn next_wake(&self, local: &LocalState) -> Option<Instant> {
        let at_once = Instant::from_nanos(0);
        let wants = self.page.is_none() && (self.at.is_some() || local.reapable.wants_scan());
        let page = wants.then(|| self.not_before.unwrap_or(at_once));
        page.into_iter().chain(Some(self.all_at.unwrap_or(at_once))).min()
    }

    /// Reads the next page of the scan, a bounded piece of work at a time.
    pub(super) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        match self.all_at {
            None => {
                self.all_at = Some(cx.now.instant.after(SCAN_ALL_EVERY));
                self.not_before = Some(cx.now.instant.after(SCAN_AFTER));
                cx.local.partitions.keys().for_each(|partition| cx.local.reapable.miss(*partition));
            }
            Some(at) if at <= cx.now.instant => {
                self.all_at = Some(cx.now.instant.after(SCAN_ALL_EVERY));
                cx.local.partitions.keys().for_each(|partition| cx.local.reapable.miss(*partition));
            }
            Some(_) => {}
        }
        if self.page.is_some() || self.not_before.is_some_and(|at| at > cx.now.instant) {
            return;
        }
        let at = self.at.take();
        let Some((partition, after)) =
            at.or_else(|| cx.local.reapable.take_missed().map(|partition| (partition, Bytes::new())))
        else {
            return;
        };
        let id = cx.local.items.next_read_id();
        self.page = Some(id);
        self.at = Some((partition, after.clone()));
        let first = Bytes::from_static(&[KeyKind::Item as u8]);
        cx.storage.list_items(
            id,
            ItemRange { partition, from: first, after, until: None, limit: PAGE_ITEMS, record_bytes: 0 },
        );
    }

    /// A page of the scan was read.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, page: Option<ItemPage>) {
        self.page = None;
        self.not_before = Some(cx.now.instant.after(cx.env.throttle.pause(SCAN_EVERY)));
        let Some((partition, after)) = self.at.take() else { return };
        // A page that cannot be read for a minute is for those who look after rot; the rest is scanned the next day.
        let Some(page) = page else {
            if self.failures < PAGE_FAILURES_MAX {
                self.not_before = Some(cx.now.instant.after(PAGE_AGAIN * (1 << self.failures)));
                self.failures += 1;
                self.at = Some((partition, after));
            } else {
                self.failures = 0;
            }
            return;
        };
        self.failures = 0;
        if page.more {
            self.at = page.items.last().map(|last| (partition, last.key.clone()));
        }
        for listed in page.items {
            let (reapable, ends) = (listed.reapable, listed.expires_at);
            let wanted = reapable || ends != Expiry::NEVER;
            let Some(key) = ItemKey::from_bytes(listed.key).filter(|_| wanted) else { continue };
            if reapable {
                cx.schedule_reap(partition, &key);
            }
            if ends != Expiry::NEVER {
                cx.schedule_expiry(partition, &key, ends);
            }
        }
    }
}
