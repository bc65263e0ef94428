//! Builds the page that the client receives once a range read has its quorum.
//!
//! The page has the value of each item whose state the counted owners prove. Any other item that may be live is marked
//! for a point read.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::register::{ProposalSummary, Revision};
use quorate_protocol::replica::{ItemKey, RangeRow, decode_verified_row, sort_key_suffix};
use quorate_protocol::types::{Hlc, SortKey};
use quorate_protocol::version::{ItemHeader, Siblings, SingleValue, TokenSigner, Tombstone, Version, checksum};
use quorate_protocol::wire::{EncodedItems, GetReply, RANGE_BYTES_MAX};

use super::RangeQuery;
use crate::env::InjectedBug;
use crate::local::ShardContext;
use crate::registers::confirms_read;

/// Maximum number of items in one page of range results that the client must fetch with individual gets. The page ends
/// early at this limit.
const POINT_READS_MAX: usize = 256;

/// One page of the results of a range read, encoded for the reply to the client.
pub(super) struct ClientPage {
    pub(super) items: EncodedItems,
    /// Number of entries in `items` that the client must read with a get.
    pub(super) point_reads: usize,
    /// The last sort key that was examined, even if its item was skipped. The next page starts after it.
    pub(super) last_sort_key: SortKey,
    /// Whether the range has no more items after this page.
    pub(super) is_last: bool,
}

impl RangeQuery {
    /// Builds one page of range results for the client, from the local rows and the differences that other replicas
    /// reported.
    ///
    /// Each item is included, marked for the client to fetch with a get, or skipped because it has no live version. The
    /// page ends early at the last key that all peers in the quorum have compared, after [`POINT_READS_MAX`] marked
    /// items, or at the request's item limit.
    pub(super) fn encode_page(&self, cx: &ShardContext<'_>) -> ClientPage {
        // An item takes about as many bytes in the reply as it does in storage.
        let items = EncodedItems::with_capacity(self.page.bytes() + self.page.bytes() / 4);
        let mut page = ClientPage { items, point_reads: 0, last_sort_key: SortKey::new(), is_last: !self.page.more };
        let mut last_sort_key = Cow::default();
        let first = &self.request.first;
        let stripe_from = self.request.stripe_from.as_ref();
        let prefix_len =
            stripe_from.map_or_else(|| ItemKey::prefix_len(first), |from| self.range.from.len() - from.len());
        let policy = cx.env().view.policy(first.table());
        let mut signer = TokenSigner::new(first, &cx.env().view.token_keys);
        let mut returned_group: Option<Vec<u8>> = None;
        for (key, row) in self.merged_keys() {
            let past_compared = self.compared_until.as_ref().is_some_and(|last| self.is_before(last, key));
            if past_compared
                || page.point_reads == POINT_READS_MAX
                || page.items.len() == usize::from(self.request.limit)
            {
                page.is_last = false;
                break;
            }
            // In a stripe range, the position of an item takes the place of its sort key.
            let stripe_item =
                if stripe_from.is_some() { ItemKey::parse(key).map(|(_, address)| address) } else { None };
            let sort_key = match stripe_from {
                Some(_) => stripe_item.as_ref().and(key.get(prefix_len..)).map(Cow::Borrowed),
                None => sort_key_suffix(prefix_len, key),
            };
            let Some(sort_key) = sort_key else { continue };
            if returned_group.as_ref().is_some_and(|prefix| sort_key.starts_with(prefix)) {
                continue;
            }
            last_sort_key = sort_key;
            let mut item_sort: &[u8] = &last_sort_key;
            if let Some(address) = &stripe_item {
                signer = TokenSigner::new(address, &cx.env().view.token_keys);
                item_sort = address.sort();
            }
            let group = || self.request.grouping.as_ref()?.prefix_of(&last_sort_key).map(<[u8]>::to_vec);
            if cx.env().has_bug(InjectedBug::GroupEndsAtTombstone) {
                returned_group = group();
            }
            if cx.env().has_bug(InjectedBug::GroupIgnoresPeerRows) && row.is_none() && group().is_some() {
                continue;
            }
            let needs_point_read = self.mismatched_keys.contains(key) || cx.is_unsynced(key);
            let row = row.filter(|row| !needs_point_read && row.record.len() <= self.record_bytes_max());
            if row.and_then(|row| row.tombstone).is_some_and(|tombstone| !self.lacks_proposer(cx, tombstone.proposal)) {
                continue;
            }
            let row = row.filter(|row| row.tombstone.is_none());
            if let Some(mut single) = row.and_then(|row| self.decode_single_value(row)) {
                if self.request.without_values {
                    single.value = &[];
                }
                page.items.push_single(&last_sort_key, item_sort, &single, &signer);
                returned_group = group();
                continue;
            }
            // `None` marks the item for a point read.
            let item = row.and_then(|row| self.decode_item(&last_sort_key, row));
            let mut reply =
                item.filter(|item| cx.can_evaluate_expiry(item) && !self.needs_round(cx, item)).map(|item| {
                    let revision = item.register().is_some().then(|| Revision::new(item.hlc().to_bits()).to_token());
                    let mut visible = item.into_visible(cx.expiry_time()).with_policy(policy);
                    visible.live.iter_mut().for_each(|version| self.trim_value(&last_sort_key, version));
                    let context = visible.context.for_formats(cx.env().view.formats);
                    GetReply {
                        token: revision.unwrap_or_else(|| signer.token(&context, item_sort)),
                        versions: visible.live,
                        horizon: Hlc::ZERO,
                    }
                });
            // Owners also seek after a value that has expired or lost to a delete. Omitting it would hide its group.
            let is_absent = reply.take_if(|reply| reply.versions.is_empty()).is_some();
            if is_absent && row.is_none_or(|row| self.range.seek_target(key, row.record).is_none()) {
                continue;
            }
            returned_group = group();
            page.point_reads += usize::from(reply.is_none());
            page.items.push(&last_sort_key, reply.as_ref());
        }
        page.last_sort_key = last_sort_key.into_owned().into();
        // A peer that truncated its list may have more items, so this is not the last page.
        page.is_last &= self.compared_until.is_none();
        // The empty sort key is the smallest, so a reverse range that has reached it is complete.
        page.is_last |= self.request.reverse && page.last_sort_key.is_empty();
        page
    }

    /// Returns whether `item` is linearizable and the equal copies of the counted owners do not prove its state. Its
    /// proposal may never be chosen or may have a successor, or the owners may have yet to agree on its expiry.
    fn needs_round(&self, cx: &ShardContext<'_>, item: &Siblings) -> bool {
        if item.register().is_none() {
            return false;
        }
        let mut is_confirmed = confirms_read(cx.env(), item);
        if cx.env().has_bug(InjectedBug::RangeIgnoresPromise) {
            is_confirmed = true;
        }
        !is_confirmed
            || self.lacks_proposer(cx, item.proposal_summary())
            || item.versions().iter().any(|version| version.lifetime.expires_at.is_expired(cx.expiry_time()))
    }

    /// Returns whether `proposal` may have a successor that only an uncounted owner has.
    fn lacks_proposer(&self, cx: &ShardContext<'_>, proposal: Option<ProposalSummary>) -> bool {
        let mut horizon = self.horizon;
        if cx.env().has_bug(InjectedBug::TakeHorizonLast) {
            horizon = cx.env().purge.horizon;
        }
        proposal.is_some_and(|proposal| {
            self.missing_proposers.contains(&proposal.proposer)
                && cx.needs_proposer(self.range.partition, proposal, horizon)
        })
    }

    /// Returns the item keys that this node or a peer in the read quorum has, in the order of the range. Each key comes
    /// with its local row, if there is one. Only the last key of an agreed run matters.
    fn merged_keys(&self) -> Vec<(&[u8], Option<RangeRow<'_>>)> {
        if let Some(run) = &self.run {
            let tombstone = Some(Tombstone::default());
            let row = RangeRow { key: &run.last, hash: 0, record: &[], is_header: false, tombstone };
            return vec![(row.key, Some(row))];
        }
        let mut keys: Vec<_> = self.page.rows().map(|row| (row.key, Some(row))).collect();
        if self.mismatched_keys.is_empty() {
            return keys;
        }
        let local_keys: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        keys.extend(
            self.mismatched_keys
                .iter()
                .filter(|key| !local_keys.contains(key.as_ref()))
                .map(|key| (key.as_ref(), None)),
        );
        keys.sort_unstable_by(|(a, _), (b, _)| if self.request.reverse { b.cmp(a) } else { a.cmp(b) });
        keys
    }

    /// Returns the size above which an item is left to a point read. A scan holds a page of every stripe at once, so
    /// those pages must not exceed their size by much.
    const fn record_bytes_max(&self) -> usize {
        let is_stripe_with_values = self.request.stripe_from.is_some() && !self.request.without_values;
        (if is_stripe_with_values { self.request.bytes } else { RANGE_BYTES_MAX }) as usize
    }

    /// Decodes a stored item on which the owners in a range read's quorum agree. Returns `None` if it is corrupt.
    fn decode_item(&self, sort_key: &[u8], row: RangeRow<'_>) -> Option<Siblings> {
        if row.is_header {
            return ItemHeader::decode(&Bytes::copy_from_slice(row.record)).ok().map(|header| header.into_parts().0);
        }
        if self.is_confirmed_by_peer() {
            return Siblings::decode_copied(row.record).ok();
        }
        let address = self.request.address_of(SortKey::copy_from_slice(sort_key))?;
        decode_verified_row(&address, row.record).ok()
    }

    /// Fast path of [`Self::decode_item`] for the common case of an item with a single value. Returns `None` if the
    /// caller must use the general path.
    fn decode_single_value<'a>(&self, row: RangeRow<'a>) -> Option<SingleValue<'a>> {
        let is_usable = self.is_confirmed_by_peer() && !row.is_header && self.request.value_prefix.is_none();
        if is_usable { SingleValue::parse(row.record) } else { None }
    }

    /// Removes the part of a verified value that the request does not want.
    fn trim_value(&self, sort_key: &[u8], version: &mut Version) {
        if self.request.without_values {
            version.value = Bytes::new();
        } else if let Some(bytes) = self.request.value_prefix.map(usize::from).filter(|end| *end < version.value.len())
            && let Some(address) = self.request.address_of(SortKey::copy_from_slice(sort_key))
        {
            version.value.truncate(bytes);
            version.origin.checksum = checksum(&address, version.origin.write_id, false, &version.value);
        }
    }

    /// Returns whether the range read's quorum includes a peer, in which case local rows that match the peer's need no
    /// checksum verification.
    ///
    /// Every replica verifies a value's checksum before storing it. If a peer has stored a record with the same hash,
    /// the local one cannot have been corrupted since.
    fn is_confirmed_by_peer(&self) -> bool {
        self.counted.iter().any(|slot| slot != self.local_slot)
    }
}
