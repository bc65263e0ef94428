//! Sorted sets of values under one key, and a cursor for iterating over them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_model::set::{RANGE_START, SetWrite, read};
use quorate_protocol::types::{Address, AddressError};
use quorate_protocol::wire::{Cursor, RANGE_ITEMS_MAX};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::request::Put;
use crate::shared::ClientInner;

/// Number of set values in the first page of an iteration, whose caller may want only one.
const FIRST_PAGE_ITEMS: u16 = 16;
/// The factor by which each further page grows, so that the third one is full.
const PAGE_GROWTH: u16 = 8;

/// A handle to a sorted set of distinct values stored under one key.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let friends = client.values("friends".into(), "ann".into())?;
/// friends.add("bob").send().await?;
/// let mut cursor = friends.first_match().await?;
/// while let Some(found) = cursor {
///     println!("{:?}", found.value());
///     cursor = friends.next_match(found).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ValueSet {
    shared: Arc<ClientInner>,
    /// The address at which a scan of the set starts: the set's key and the lowest sort key that an element can have.
    first: Address,
}

/// One member of a set (a sorted collection of user values under one key), with the cursor for resuming after it.
#[derive(Debug, Clone)]
pub struct SetEntry {
    value: Bytes,
    cursor: Cursor,
    /// The prefetched set elements that follow the current one, each with its pagination cursor.
    rest: VecDeque<(Bytes, Cursor)>,
    /// The cursor for the next page.
    next: Option<Cursor>,
    /// The limit with which the current page was read.
    limit: u16,
}

impl SetEntry {
    /// Returns the set element at this position of the iteration.
    #[must_use]
    pub const fn value(&self) -> &Bytes {
        &self.value
    }

    /// Returns the position after this value, for [`ValueSet::match_after`].
    ///
    /// The cursor can be converted to text, does not expire and is valid in other processes.
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }
}

impl ValueSet {
    pub(crate) fn new(shared: &Arc<ClientInner>, table: Bytes, key: Bytes) -> Result<Self, AddressError> {
        let first = Address::new(table, key, Bytes::from_static(RANGE_START))?;
        Ok(Self { shared: shared.clone(), first })
    }

    /// Returns a request that adds a value to the set. Adding an existing value leaves the set unchanged.
    pub fn add(&self, value: impl Into<Bytes>) -> Put<'_> {
        self.put(SetWrite::add(&self.first, value.into()))
    }

    /// Returns a request that removes a value from the set, if present. A concurrent add of the same value wins.
    pub fn remove(&self, value: impl Into<Bytes>) -> Put<'_> {
        self.put(SetWrite::remove(&self.first, value.into()))
    }

    fn put(&self, write: SetWrite) -> Put<'_> {
        Put::new(&self.shared, write.address, write.mode, write.content).require_ordinary("sets")
    }

    /// Returns the first value of the set, or `None` if the set is empty.
    pub async fn first_match(&self) -> Result<Option<SetEntry>, ClientError> {
        self.read(None, FIRST_PAGE_ITEMS).await
    }

    /// Returns the value after `found`. Values are fetched in pages, so a recently removed one can still appear.
    pub async fn next_match(&self, found: SetEntry) -> Result<Option<SetEntry>, ClientError> {
        let SetEntry { mut rest, next, limit, .. } = found;
        match (rest.pop_front(), next) {
            (Some((value, at)), next) => Ok(Some(SetEntry { value, cursor: at, rest, next, limit })),
            (None, Some(next)) => self.read(Some(next), (limit * PAGE_GROWTH).min(RANGE_ITEMS_MAX)).await,
            (None, None) => Ok(None),
        }
    }

    /// Returns the first value of the set after `cursor`.
    pub async fn match_after(&self, cursor: &Cursor) -> Result<Option<SetEntry>, ClientError> {
        self.read(Some(cursor.clone()), FIRST_PAGE_ITEMS).await
    }

    async fn read(&self, mut after: Option<Cursor>, limit: u16) -> Result<Option<SetEntry>, ClientError> {
        self.first.table().require_ordinary("sets")?;
        let items = ClientItemStore::new(&self.shared, self.shared.timeouts.request);
        loop {
            let (found, next) = read(&items, &self.first, self.shared.quorums.options(), limit, after.as_ref()).await?;
            let mut rest = VecDeque::from(found);
            if let Some((value, at)) = rest.pop_front() {
                return Ok(Some(SetEntry { value, cursor: at, rest, next, limit }));
            }
            // A page can be empty if it covers only removed values.
            let Some(next) = next else { return Ok(None) };
            after = Some(next);
        }
    }
}
