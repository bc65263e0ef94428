//! Range reads, which return the items of one key in sort-key order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_protocol::types::{Address, Strictness};
use quorate_protocol::wire::{Cursor, RangeRequest};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::shared::ClientInner;
use crate::versions::Versions;

/// A builder for a range read of one key's items. By default it reads 100 items from the starting sort key.
#[must_use = "a request does nothing until it is sent"]
pub struct Range<'a> {
    shared: &'a Arc<ClientInner>,
    request: RangeRequest,
    after: Option<Cursor>,
    /// Whether R was set for this request, which `.cas` tables do not support.
    has_own_quorum: bool,
    /// Whether the upper bound is the empty sort key, which a request would take for no bound.
    is_empty: bool,
    timeout: Duration,
}

/// One item returned by a range read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeItem {
    /// The item's sort key.
    pub sort: Bytes,
    /// The item's values and context, as a get would return them. Contains at least one value.
    pub versions: Versions,
}

/// One page of a range read.
///
/// A page can be empty if it covers only deleted items. The range ends only when `next` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The items in the requested sort-key order, without duplicates.
    pub items: Vec<RangeItem>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Cursor>,
}

impl<'a> Range<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, first: Address) -> Self {
        let consistency = shared.quorums.options().read();
        let request = RangeRequest { consistency, ..RangeRequest::from(first) };
        Self { shared, request, after: None, has_own_quorum: false, is_empty: false, timeout: shared.timeouts.request }
    }

    /// Restricts the range to sort keys that have the starting sort key as a prefix.
    pub fn prefix(mut self) -> Self {
        self.request = self.request.within_prefix();
        self
    }

    /// Sets the exclusive upper bound for sort keys. No sort key is below an empty bound.
    pub fn until(mut self, sort: impl Into<Bytes>) -> Self {
        self.request.until = sort.into();
        self.is_empty = self.request.until.is_empty();
        self
    }

    /// Reads the range in descending sort-key order.
    pub const fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Continues after the cursor of an earlier page of the same range.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.after = Some(cursor.clone());
        self
    }

    /// Sets the maximum number of items per page, from 1 to 1,000.
    pub const fn limit(mut self, items: u16) -> Self {
        self.request.limit = items;
        self
    }

    /// Omits the values, so that only sort keys, dots, timestamps and contexts are returned.
    pub const fn without_values(mut self) -> Self {
        self.request.without_values = true;
        self
    }

    /// Sets the number of replicas that must respond (R), from 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.request.consistency.required = replicas;
        self.has_own_quorum = true;
        self
    }

    /// Uses strict quorums, which do not count fallback nodes, to reread items on which the replicas differ.
    pub const fn strict(mut self) -> Self {
        self.request.consistency.strictness = Strictness::Strict;
        self
    }

    /// Sets the timeout for each underlying request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads one page. Items on which the replicas differ are resolved with individual gets before it is returned.
    pub async fn send(self) -> Result<Page, ClientError> {
        let Self { shared, request, after, has_own_quorum, is_empty, timeout } = self;
        if has_own_quorum {
            request.first.table().require_ordinary("read quorums")?;
        }
        if is_empty {
            return Ok(Page { items: Vec::new(), next: None });
        }
        let request = match &after {
            Some(cursor) => request.after(cursor).map_err(ClientError::Cursor)?,
            None => request,
        };
        let ItemsPage { items, last_key, .. } = read_page(&ClientItemStore::new(shared, timeout), request).await?;
        let item = |(sort, reply)| RangeItem { sort, versions: Versions::from(reply) };
        Ok(Page { items: items.into_iter().map(item).collect(), next: last_key.map(Cursor::after) })
    }
}
