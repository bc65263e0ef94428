//! The items of one key, in the order of their sort keys.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::{ItemsPage, QuorumOptions, read_page};
use quorate_protocol::types::{Address, Strictness};
use quorate_protocol::wire::{Cursor, RangeRequest};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::request::to_versions_unchecked;
use crate::shared::ClientInner;
use crate::versions::Versions;

/// A range that is not read yet: by default the first 100 items, from the sort key that was named on.
#[must_use = "a request does nothing until it is sent"]
pub struct Range<'a> {
    shared: &'a Arc<ClientInner>,
    request: RangeRequest,
    after: Option<Cursor>,
    timeout: Duration,
}

/// An item of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeItem {
    /// Its sort key.
    pub sort: Bytes,
    /// What a get of it shows: at least one value.
    pub versions: Versions,
}

/// A page of a range. An empty one is not the end: many deleted items may lie there. Only `next` tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// In order, none twice.
    pub items: Vec<RangeItem>,
    /// Where the next page begins; none when there is nothing behind this one.
    pub next: Option<Cursor>,
}

impl<'a> Range<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, first: Address) -> Self {
        let QuorumOptions { r, strictness, .. } = shared.quorum_options();
        let request = RangeRequest { r, strictness, ..RangeRequest::from(first) };
        Self { shared, request, after: None, timeout: shared.timeouts.request }
    }

    /// Only items whose sort key begins with the one that was named.
    pub fn prefix(mut self) -> Self {
        self.request = self.request.within_prefix();
        self
    }

    /// Only items whose sort key is below this one.
    pub fn until(mut self, sort: impl Into<Bytes>) -> Self {
        self.request.until = sort.into();
        self
    }

    /// From the upper end down.
    pub const fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Goes on where an earlier page of the same range ended.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.after = Some(cursor.clone());
        self
    }

    /// At most so many items a page, 1 to 1,000.
    pub const fn limit(mut self, items: u16) -> Self {
        self.request.limit = items;
        self
    }

    /// Sort keys, dots, times and contexts; the values are empty.
    pub const fn without_values(mut self) -> Self {
        self.request.without_values = true;
        self
    }

    /// How many replicas must agree, 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.request.r = replicas;
        self
    }

    /// Items that replicas differ in are read strictly.
    pub const fn strict(mut self) -> Self {
        self.request.strictness = Strictness::Strict;
        self
    }

    /// Time for each request with its retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads a page. Items in which replicas differ are read one by one before it is handed out.
    pub async fn send(self) -> Result<Page, ClientError> {
        let Self { shared, request, after, timeout } = self;
        let request = match &after {
            Some(cursor) => request.after(cursor).map_err(ClientError::Cursor)?,
            None => request,
        };
        let ItemsPage { items, last_key: reach } = read_page(&ClientItemStore::new(shared, timeout), request).await?;
        let item = |(sort, reply)| RangeItem { sort, versions: to_versions_unchecked(reply) };
        Ok(Page { items: items.into_iter().map(item).collect(), next: reach.map(Cursor::after) })
    }
}
