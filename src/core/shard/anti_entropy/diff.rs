//! The comparison of items below the Merkle leaves.
//!
//! The initiator lists a page of its digest index, restricted to the differing leaves. It divides the items into groups
//! by their item hashes, and sends the page's key range with the sum of each group. The peer does the same for its own
//! items in that range, and lists only the groups whose sums differ.
//!
//! A page takes one round trip and one pass over the index on each side, however its items are spread over leaves and
//! keys. A deeper tree of key ranges would send fewer sums, but it would read the index again for each level.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::merkle::{LeafSet, ListedItem, index_order};
use quorate_protocol::replica::{DigestRange, ItemPage};
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{DiffReply, DiffRequest};

/// The average number of items in a group. An equal item then costs one bit, and a missing one about 3 KiB.
const GROUP_ITEMS: usize = 64;
/// Maximum number of items in the initiator's page. Reading them takes a few milliseconds.
const PAGE_ITEMS: usize = GROUP_ITEMS * DiffRequest::GROUPS_MAX;
/// Approximate limit on the key bytes in the initiator's page, which stays in memory during the round trip.
const PAGE_KEY_BYTES: usize = 1024 * 1024;
/// Approximate size limit of a reply. The replies to all concurrent exchanges must fit into the send queue of a link.
const REPLY_BYTES: usize = 128 * 1024;
/// The number of items that the peer reads even if the initiator has none.
const PEER_ITEMS_MIN: usize = 1_024;

/// The initiator's position in its pass over the items of the differing leaves.
#[derive(Debug, Default)]
pub(super) struct DiffCursor {
    leaves: LeafSet,
    /// The item key up to which the replicas have been compared.
    after: Bytes,
    /// The last key of the local page, or empty if it is the last page.
    until: Bytes,
    /// The items of the local page that follow `after`, or `None` if the next page has to be listed.
    items: Option<Vec<ListedItem>>,
    is_done: bool,
}

impl DiffCursor {
    pub(super) fn new(leaves: LeafSet) -> Self {
        Self { leaves, ..Self::default() }
    }

    pub(super) const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the range of the next local page.
    pub(super) fn local_range(&self, partition: PartitionId, partition_bits: u32) -> DigestRange {
        let all = DigestRange::all(partition, self.after.clone(), PAGE_ITEMS);
        DigestRange { partition_bits, leaves: Some(self.leaves.clone()), key_bytes: PAGE_KEY_BYTES, ..all }
    }

    pub(super) fn set_page(&mut self, page: ItemPage) {
        self.until = page.continues_after().unwrap_or_default();
        self.items = Some(page.items);
    }

    /// Returns the request for the rest of the local page, or `None` if the next page has to be listed first.
    pub(super) fn request(&self, partition: PartitionId) -> Option<DiffRequest> {
        let items = self.items.as_ref()?;
        let leaves = self.leaves.clone();
        let after = self.after.clone();
        let until = self.until.clone();
        Some(DiffRequest { partition, leaves, after, until, sums: group_sums(items, group_count(items)) })
    }

    /// Advances past the range that `reply` covers, and returns the keys that differ in it. Returns `None` if the
    /// reply does not fit the request, because the pass might then miss items or never end.
    pub(super) fn apply(&mut self, reply: DiffReply) -> Option<Vec<Bytes>> {
        let mut ours = self.items.take()?;
        let groups = group_count(&ours);
        let differing: BTreeSet<usize> = reply.groups.into_iter().map(usize::from).collect();
        let keys = || reply.items.iter().map(|(key, _)| index_order(key));
        let is_valid = [index_order(&self.after)].into_iter().chain(keys()).is_sorted_by(|a, b| a < b)
            && (self.until.is_empty() || keys().all(|key| key <= index_order(&self.until)))
            && differing.iter().all(|group| *group < groups);
        if !is_valid {
            return None;
        }
        if reply.more {
            self.after = reply.items.last()?.0.clone();
            let covered = ours.partition_point(|item| index_order(&item.key) <= index_order(&self.after));
            self.items = Some(ours.split_off(covered));
        } else {
            (self.after, self.is_done) = (self.until.clone(), self.until.is_empty());
        }
        ours.retain(|item| differing.contains(&group_of(item, groups)));
        let mut ours: BTreeMap<Bytes, u64> = ours.into_iter().map(|item| (item.key, item.hash)).collect();
        let theirs = reply.items.into_iter().filter(|(key, hash)| ours.remove(key) != Some(*hash));
        let mut differences: Vec<_> = theirs.map(|(key, _)| key).collect();
        differences.extend(ours.into_keys());
        Some(differences)
    }
}

/// Returns the index rows that the receiver must read. The limits are twice those of the sender's page, so they
/// cut the range short only if the sender lacks most of its items.
#[must_use]
pub(crate) fn diff_range(request: &DiffRequest, partition_bits: u32) -> DigestRange {
    DigestRange {
        partition: request.partition,
        partition_bits,
        leaves: Some(request.leaves.clone()),
        after: request.after.clone(),
        until: request.until.clone(),
        limit: (2 * GROUP_ITEMS * request.sums.len()).max(PEER_ITEMS_MIN),
        key_bytes: 2 * PAGE_KEY_BYTES,
    }
}

/// Builds the reply from the receiver's `page` of [`diff_range`].
#[must_use]
pub(crate) fn diff_reply(request: &DiffRequest, page: ItemPage) -> DiffReply {
    let sums = group_sums(&page.items, request.sums.len());
    let more = page.more;
    // The sums of a part of the range cannot be compared with the sender's.
    let differs = |group: usize| more || sums.get(group) != request.sums.get(group);
    let groups = (0..=u8::MAX).take(sums.len()).filter(|group| differs(usize::from(*group))).collect();
    let mut reply = DiffReply { more, groups, items: Vec::new() };
    let mut bytes = 0;
    for item in page.items.into_iter().filter(|item| differs(group_of(item, sums.len()))) {
        if bytes >= REPLY_BYTES {
            reply.more = true;
            break;
        }
        bytes += item.key.len() + size_of::<u64>();
        reply.items.push((item.key, item.hash));
    }
    reply
}

fn group_count(items: &[ListedItem]) -> usize {
    items.len().div_ceil(GROUP_ITEMS).max(1)
}

/// Returns the group of an item. Two states of one item may be in different groups, and then both groups differ.
fn group_of(item: &ListedItem, groups: usize) -> usize {
    usize::try_from(item.hash % groups as u64).expect("the remainder is less than a usize")
}

fn group_sums(items: &[ListedItem], groups: usize) -> Vec<u64> {
    let mut sums = vec![0_u64; groups];
    for item in items {
        let sum = sums.get_mut(group_of(item, groups)).expect("there is a sum for each group");
        *sum = sum.wrapping_add(item.hash);
    }
    sums
}
