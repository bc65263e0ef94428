//! Reads the digest index for the Merkle tree that is being built or scrubbed, one page at a time.

use quorate_protocol::replica::{DigestRange, ItemPage, ReadError};

use super::AntiEntropy;
use crate::local::{PAGE_ITEMS, ShardContext, TreePageResult};

impl AntiEntropy {
    /// Requests the next page of items for a Merkle tree build or scrub, if one is due.
    pub(super) fn build_trees(&mut self, cx: &mut ShardContext<'_>) {
        let Some((partition, after)) = cx.start_tree_page() else { return };
        let id = cx.next_read_id();
        let range = DigestRange::all(partition, after.unwrap_or_default(), PAGE_ITEMS);
        self.tree_page = Some(id);
        cx.list_digests(id, range);
    }

    /// Handles a page of items that was read for a Merkle tree build or scrub.
    pub(super) fn handle_tree_page(&mut self, cx: &mut ShardContext<'_>, page: Result<ItemPage, ReadError>) {
        self.tree_page = None;
        cx.env_mut().counters.unreadable += u64::from(page.is_err());
        match cx.finish_tree_page(page.ok()) {
            TreePageResult::InProgress => {}
            TreePageResult::Built => cx.env_mut().counters.merkle_trees_built += 1,
            TreePageResult::Scrubbed => cx.env_mut().counters.merkle_trees_scrubbed += 1,
            TreePageResult::Mismatch(partition) => cx.handle_scrub_mismatch(partition),
        }
        self.wake_by(cx.now().instant);
    }
}
