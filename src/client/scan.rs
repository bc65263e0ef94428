//! Listing addresses: partition by partition, each from enough owners that no acknowledged item is missed.
//!
//! How many owners that takes, and how their lists are merged, is said in [`Listing`].
//!
//! Keys come in the order of their hash, and within one key in sort-key order. The order is the same in every scan of
//! one cluster, whoever answers.
//!
//! *Caveats.* A scan is no snapshot: what is written meanwhile may be seen or not. Deleted items are listed until they
//! are reaped; a get tells. Items that were written with a smaller W than this client's are found only as far as
//! replicas have caught up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::errand::back_off;
use super::error::ClientError;
use super::line::Line;
use super::map::{Map, Slots};
use super::shared::Shared;
use crate::protocol::replica::{ItemKey, Listing, Wanted};
use crate::protocol::types::{Address, PartitionId, TableName};
use crate::protocol::wire::{FailureCode, Kind, ScanReply, ScanRequest, WireError};
use crate::transport::CallError;

/// Keys that one request asks for: about 30 KiB of short keys, and never a frame beyond 5 MiB of the longest.
const PAGE_KEYS: u16 = 1024;

/// A scan in progress. Ask for [`next`](Scan::next) until it is `None`.
pub struct Scan {
    shared: Arc<Shared>,
    table: Bytes,
    /// The partition that is being listed; none before the first and after the last.
    current: Option<PartitionId>,
    waiting: VecDeque<PartitionId>,
    /// What its owners have told.
    listing: Listing,
}

impl Scan {
    pub(super) fn new(shared: Arc<Shared>, table: Option<TableName>) -> Self {
        let waiting = shared.map().partitions().collect();
        let table = table.map_or_else(Bytes::new, |table| table.as_bytes().clone());
        Self { shared, table, current: None, waiting, listing: Listing::default() }
    }

    /// Partitions that are not listed to their end, for a progress display.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        self.waiting.len() + usize::from(self.current.is_some())
    }

    /// Leaves out so many partitions, in the order in which they would be listed: what is behind a known place, or a
    /// share of the work.
    #[must_use]
    pub fn skip_partitions(mut self, count: usize) -> Self {
        self.waiting.drain(..count.min(self.waiting.len()));
        self
    }

    /// Goes on behind all items of a key.
    #[must_use]
    pub(super) fn behind_key(mut self, last: &Address) -> Self {
        let partition = self.shared.map().partition_of(last);
        self.waiting.retain(|waiting| *waiting > partition);
        self.current = Some(partition);
        self.skip_key(last);
        self
    }

    /// Leaves out the other items of the key that was handed out last.
    pub(super) fn skip_key(&mut self, last: &Address) {
        self.listing.skip_key(last, self.shared.map().view.parameters.hash_seed);
    }

    /// The next address, or `None` when all were listed. After an error the same call may be tried again.
    pub async fn next(&mut self) -> Result<Option<Address>, ClientError> {
        loop {
            let Some(partition) = self.current else {
                let Some(next) = self.waiting.front() else { return Ok(None) };
                self.current = Some(*next);
                self.waiting.pop_front();
                continue;
            };
            if self.listing.wanted(self.needed()).is_some() {
                self.fill(partition).await?;
            }
            let Some(key) = self.listing.take_next() else {
                self.listing = Listing::default();
                self.current = None;
                continue;
            };
            if let Some((_, address)) = ItemKey::parts_of(&key) {
                return Ok(Some(address));
            }
            tracing::warn!(%partition, "a node listed a key that is none; it is left out");
        }
    }

    /// n - w + 1.
    fn needed(&self) -> usize {
        let map = self.shared.map();
        let w = self.shared.quorums.write.unwrap_or(map.view.write_quorum);
        (map.replicas() + 1).saturating_sub(usize::from(w)).clamp(1, map.replicas())
    }

    /// Until enough owners have a next key, or have told that there is none.
    async fn fill(&mut self, partition: PartitionId) -> Result<(), ClientError> {
        let shared = self.shared.clone();
        let needed = self.needed();
        let deadline = Instant::now() + shared.timeouts.request;
        let mut failed = Slots::default();
        let mut last = None;
        let mut rounds = 0;
        loop {
            let map = shared.map();
            let Some(wanted) = self.listing.wanted(needed) else { return Ok(()) };
            if let Wanted::Page(slot) = wanted {
                match ask(&map, partition, slot, &self.table, self.listing.reached(), deadline).await {
                    Ok(page) => self.listing.add_page(slot, page),
                    Err(error) => {
                        if matches!(&error, Trouble::Call(_, CallError::Refused(f)) if f.code == FailureCode::Stale) {
                            shared.refresh().await?;
                        }
                        last = Some(error.into_reason()?);
                        failed.add(slot);
                        self.listing.remove(slot);
                    }
                }
                continue;
            }
            if let Some(slot) = self.spare(&map, partition, failed) {
                self.listing.add(slot);
                continue;
            }
            if Instant::now() >= deadline {
                let down =
                    || map.owners(partition).map(|(_, node)| node.reason(partition)).collect::<Vec<_>>().join("; ");
                let last = last.unwrap_or_else(down);
                return Err(ClientError::ScanIncomplete { partition, answered: self.listing.owners(), needed, last });
            }
            // Connections may be on their way, and a node that was busy may be so no more.
            rounds += 1;
            failed = Slots::default();
            map.owners(partition).for_each(|(_, node)| node.retry_now());
            tokio::time::sleep_until((Instant::now() + back_off(rounds, Duration::ZERO)).min(deadline)).await;
        }
    }

    /// An owner that is up, is no source yet and has not failed.
    fn spare(&self, map: &Map, partition: PartitionId, failed: Slots) -> Option<usize> {
        let used = |slot: usize| failed.has(slot) || self.listing.has(slot);
        let mut owners = map.owners(partition).filter(|(slot, _)| !used(*slot));
        let up = owners.find(|(_, node)| node.line(partition).is_some_and(|line| line.is_up()));
        up.map(|(slot, _)| slot)
    }
}

/// Why an owner gave no page.
enum Trouble {
    /// Its name, and what happened.
    Call(String, CallError),
    Malformed(String, WireError),
    Gone,
}

impl Trouble {
    /// The reason, or an error when no other owner would say otherwise.
    fn into_reason(self) -> Result<String, ClientError> {
        match self {
            Self::Call(node, CallError::Refused(failure)) if !failure.code.is_retryable() => {
                Err(ClientError::Refused { node, failure })
            }
            Self::Call(node, error) => Ok(format!("{node}: {error}")),
            Self::Malformed(node, error) => Ok(format!("{node}: {error}")),
            Self::Gone => Ok("the layout has changed".to_owned()),
        }
    }
}

/// One page of one owner.
async fn ask(
    map: &Map,
    partition: PartitionId,
    slot: usize,
    table: &Bytes,
    after: &Bytes,
    deadline: Instant,
) -> Result<ScanReply, Trouble> {
    let (_, node) = map.owners(partition).find(|(at, _)| *at == slot).ok_or(Trouble::Gone)?;
    let name = || node.name.clone();
    let down = || Trouble::Call(name(), CallError::Down(node.reason(partition)));
    let line = node.line(partition).filter(|line: &std::sync::Arc<Line>| line.is_up()).ok_or_else(down)?;
    let request = ScanRequest { partition, limit: PAGE_KEYS, table: table.clone(), after: after.clone(), owner: 0 };
    // Half of the time: another owner may have to be asked instead.
    let now = Instant::now();
    let until = now + deadline.saturating_duration_since(now) / 2;
    let called = line.call(Kind::Scan, map.layout(), &request, until).await;
    let frame = called.map_err(|error| Trouble::Call(name(), error))?;
    if frame.kind() != Some(Kind::ScanReply) {
        let found = u64::from(frame.header.kind);
        return Err(Trouble::Malformed(name(), WireError::Field { what: "kind of an answer", found }));
    }
    let page = ScanReply::decode(frame.body).map_err(|error| Trouble::Malformed(name(), error))?;
    page.check_order(after).map_err(|error| Trouble::Malformed(name(), error))?;
    Ok(page)
}
