//! A key with many values, and a cursor that goes through them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_model::set::{RANGE_START, item, read};
use quorate_protocol::types::{Address, AddressError};
use quorate_protocol::wire::{Cursor, WriteMode};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::request::Put;
use crate::shared::ClientInner;

/// Values that are read at once.
const PAGE_ITEMS: u16 = 256;

/// The values of one key: a sorted set, in which each value is there once.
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
    /// The key, with the sort key at which its values begin.
    first: Address,
}

/// A value, and the place behind it.
#[derive(Debug, Clone)]
pub struct SetEntry {
    value: Bytes,
    cursor: Cursor,
    /// What was read with it.
    rest: VecDeque<(Bytes, Cursor)>,
    /// Where more begins.
    next: Option<Cursor>,
}

impl SetEntry {
    /// The value.
    #[must_use]
    pub const fn value(&self) -> &Bytes {
        &self.value
    }

    /// The place behind the value, as text if need be: [`ValueSet::match_after`] goes on there, in another process or a
    /// year later.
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

    /// Adds a value, which changes nothing when it is there.
    pub fn add(&self, value: impl Into<Bytes>) -> Put<'_> {
        let (address, content) = item(&self.first, value.into());
        Put::new(&self.shared, address, WriteMode::Replace, content)
    }

    /// Removes a value, if it is there. One that somebody adds at the same moment stays.
    pub fn remove(&self, value: impl Into<Bytes>) -> Put<'_> {
        Put::new(&self.shared, item(&self.first, value.into()).0, WriteMode::DeleteCurrent, Bytes::new())
    }

    /// The first value.
    pub async fn first_match(&self) -> Result<Option<SetEntry>, ClientError> {
        self.read(None).await
    }

    /// The value behind this one. 256 are read at once, so that one which was removed a moment ago may come yet.
    pub async fn next_match(&self, found: SetEntry) -> Result<Option<SetEntry>, ClientError> {
        let SetEntry { mut rest, next, .. } = found;
        match (rest.pop_front(), next) {
            (Some((value, at)), next) => Ok(Some(SetEntry { value, cursor: at, rest, next })),
            (None, Some(next)) => self.read(Some(next)).await,
            (None, None) => Ok(None),
        }
    }

    /// The first value behind a cursor.
    pub async fn match_after(&self, cursor: &Cursor) -> Result<Option<SetEntry>, ClientError> {
        self.read(Some(cursor.clone())).await
    }

    async fn read(&self, mut after: Option<Cursor>) -> Result<Option<SetEntry>, ClientError> {
        let items = ClientItemStore::new(&self.shared, self.shared.timeouts.request);
        loop {
            let (found, next) =
                read(&items, &self.first, self.shared.quorum_options(), PAGE_ITEMS, after.as_ref()).await?;
            let mut rest = VecDeque::from(found);
            if let Some((value, at)) = rest.pop_front() {
                return Ok(Some(SetEntry { value, cursor: at, rest, next }));
            }
            // Many that were removed may lie there.
            let Some(next) = next else { return Ok(None) };
            after = Some(next);
        }
    }
}
