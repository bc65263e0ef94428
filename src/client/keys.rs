//! Paginated listing of a table's keys. Keys are in hash order, which is arbitrary but the same for all clients.
//!
//! A scan also returns deleted items, so each key is checked with a short quorum range read. A key is listed if at
//! least one of its items has a live value.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::CursorError;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::error::ClientError;

/// Maximum number of keys that are checked for live values concurrently.
const CONCURRENCY_MAX: usize = 32;

/// One page of results from listing the keys of a table, with the cursor at which to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys in the page, without duplicates.
    pub keys: Vec<Bytes>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<KeysCursor>,
}

impl Client {
    /// Lists up to `limit` keys of a table, starting after the cursor `after` or at the beginning. Keys written during
    /// the listing may or may not be included.
    ///
    /// # Errors
    /// Fails if too few owners of a partition respond, in which case the call can be retried, or if the cursor belongs
    /// to another table.
    pub async fn keys(
        &self,
        table: &TableName,
        after: Option<&KeysCursor>,
        limit: usize,
    ) -> Result<KeysPage, ClientError> {
        self.keys_with_prefix(table, &[], after, limit).await
    }

    /// Lists the keys of a table that start with `prefix`, with the pagination of [`Client::keys`].
    ///
    /// Keys are stored in hash order, so this scans the entire table. Only matching keys are checked for live values.
    ///
    /// # Errors
    /// See [`Client::keys`].
    pub async fn keys_with_prefix(
        &self,
        table: &TableName,
        prefix: &[u8],
        after: Option<&KeysCursor>,
        limit: usize,
    ) -> Result<KeysPage, ClientError> {
        let mut scan = self.scan(Some(table));
        if let Some(last) = after.map(KeysCursor::last) {
            if last.table() != table {
                return Err(ClientError::Cursor(CursorError::Outside));
            }
            scan.skip_key(last);
        }
        let (mut keys, mut pending) = (Vec::new(), VecDeque::<(Address, JoinHandle<_>)>::new());
        let mut scan_done = false;
        let mut last = None;
        loop {
            while !scan_done && pending.len() < CONCURRENCY_MAX && keys.len() + pending.len() < limit {
                let Some(found) = scan.next().await? else {
                    scan_done = true;
                    break;
                };
                scan.skip_key(&found);
                if !found.key().starts_with(prefix) {
                    continue;
                }
                let (client, table, key) = (self.clone(), found.table().as_bytes().clone(), found.key().clone());
                let Ok(first) = Address::new(table, key, Bytes::new()) else { continue };
                pending.push_back((first.clone(), tokio::spawn(async move { client.has_items(first).await })));
            }
            let Some((address, task)) = pending.pop_front() else { break };
            if task.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))? {
                keys.push(address.key().clone());
            }
            last = Some(address);
        }
        let next = last.filter(|_| !scan_done).map(KeysCursor::after);
        Ok(KeysPage { keys, next })
    }

    /// Returns whether any item of the key has a live value.
    async fn has_items(&self, first: Address) -> Result<bool, ClientError> {
        let mut after = None;
        loop {
            let range = self.range(first.clone()).limit(1).without_values();
            let page = if let Some(cursor) = &after { range.after(cursor) } else { range }.send().await?;
            match page.next {
                _ if !page.items.is_empty() => return Ok(true),
                None => return Ok(false),
                next => after = next,
            }
        }
    }
}
