//! The keys of a table, in pages: in the order of their hashes, which is the same for everybody and means nothing.
//!
//! Owners list what they hold, deleted items included (`scan`). A key is shown when some item of it shows a value,
//! which is asked as a get would ask; so a page costs a short range for each of its keys.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::CursorError;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::error::ClientError;

/// Keys that are looked at at once.
const CONCURRENCY_MAX: usize = 32;

/// Some keys of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys of the page, each once.
    pub keys: Vec<Bytes>,
    /// Where the next page begins; none when there is nothing behind this one.
    pub next: Option<KeysCursor>,
}

impl Client {
    /// The next keys of a table, at most `limit`, behind an earlier page or from the beginning. Keys that are written
    /// meanwhile may be among them or not.
    ///
    /// # Errors
    /// Too few owners of a partition answer; the same call may be tried again. A cursor of another table.
    pub async fn keys(
        &self,
        table: &TableName,
        after: Option<&KeysCursor>,
        limit: usize,
    ) -> Result<KeysPage, ClientError> {
        self.keys_with_prefix(table, &[], after, limit).await
    }

    /// The same of keys that begin so. They lie in the order of their hashes, so that all keys of the table are listed
    /// for it, and only those that begin so are looked at.
    ///
    /// # Errors
    /// As [`Client::keys`].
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

    /// Whether some item of a key shows a value.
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
