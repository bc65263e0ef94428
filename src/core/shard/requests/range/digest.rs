//! The comparison of two owners' pages: the coordinator's request, the replica's reply, and the keys that differ.
//!
//! Both sides must hash the same key range in the same way. Each leaves out its own purgeable tombstones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{KeyRange, RangePage, RangeRow};
use quorate_protocol::types::Hlc;
use quorate_protocol::wire::{KeysReply, PageStatus, RangeDigestRequest};

use super::RangeQuery;

impl RangeQuery {
    /// Builds the request that asks another replica to compare its rows with the local page.
    ///
    /// If the page ends before the range does, the request covers only the keys up to the last local row, so that both
    /// nodes hash the same interval.
    pub(super) fn digest_request(&self) -> RangeDigestRequest {
        let KeyRange { partition, mut from, mut until, reverse, grouping, .. } = self.range.clone();
        if let Some(run) = &self.run {
            from = run.from.clone();
            until = run.until.clone();
        } else if self.page.more
            && let Some(last) = self.page.rows().next_back()
        {
            match reverse {
                true => from = Bytes::copy_from_slice(last.key),
                false => until = [last.key, &[0]].concat().into(),
            }
        }
        let hash = self.run.as_ref().map_or_else(|| hash_of(&self.page, self.horizon), |run| run.summary.digest);
        RangeDigestRequest { partition, from, until, reverse, uses_index: self.page.suits_index, hash, grouping }
    }

    /// Compares a peer's keys and hashes with the local rows of a range read, and adds the keys that differ to
    /// `mismatched_keys`.
    ///
    /// Returns `false` if the reply must not count toward the quorum, because it is truncated and lists no keys.
    pub(super) fn record_differences(&mut self, remote: KeysReply) -> bool {
        let until = match remote.status {
            PageStatus::Same => return true,
            PageStatus::All => None,
            PageStatus::More => match remote.items.last() {
                Some((last, _)) => Some(last.clone()),
                None => return false,
            },
        };
        let remote: BTreeMap<Bytes, u64> = remote.items.into_iter().collect();
        let is_compared = |key: &[u8]| until.as_ref().is_none_or(|last| !self.is_before(last, key));
        // Find the local rows that the peer lacks or has with another hash, and then the keys that only the peer has.
        let differs = |row: &RangeRow<'_>| match remote.get(row.key) {
            Some(hash) => *hash != row.hash,
            None => !is_purgeable(row, self.horizon),
        };
        let local_rows = self.page.rows().filter(|row| is_compared(row.key) && differs(row));
        let mut mismatched: Vec<Bytes> = local_rows.map(|row| Bytes::copy_from_slice(row.key)).collect();
        let local_keys: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        let in_range = |key: &&Bytes| **key >= self.range.from && **key < self.range.until;
        mismatched.extend(remote.keys().filter(in_range).filter(|key| !local_keys.contains(key.as_ref())).cloned());
        self.mismatched_keys.extend(mismatched);
        if let Some(last) = until
            && self.compared_until.as_ref().is_none_or(|current| self.is_before(&last, current))
        {
            self.compared_until = Some(last);
        }
        true
    }
}

/// Builds a replica's reply to the coordinator of a range read. The reply reports a match if `page` holds all local
/// rows in the range and they hash to the coordinator's `hash`. Otherwise it lists the key and hash of every row in
/// `page`, except for the purgeable tombstones that do not mark its end.
pub(super) fn digest_reply(page: &RangePage, hash: u64, horizon: Hlc) -> KeysReply {
    if !page.more && hash_of(page, horizon) == hash {
        return KeysReply { status: PageStatus::Same, items: Vec::new() };
    }
    let status = if page.more { PageStatus::More } else { PageStatus::All };
    let mut rows = page.rows();
    let last = if page.more { rows.next_back() } else { None };
    let listed = rows.filter(|row| !is_purgeable(row, horizon)).chain(last);
    KeysReply { status, items: listed.map(|row| (Bytes::copy_from_slice(row.key), row.hash)).collect() }
}

/// Returns the hash that owners compare. For a page of tombstones, it is the digest of their `TombstoneSummary`.
fn hash_of(page: &RangePage, horizon: Hlc) -> u64 {
    page.rows().filter(|row| !is_purgeable(row, horizon)).map(|row| row.hash).fold(0, u64::wrapping_add)
}

fn is_purgeable(row: &RangeRow<'_>, horizon: Hlc) -> bool {
    row.tombstone.is_some_and(|tombstone| tombstone.is_purgeable(horizon))
}
