//! The object store's access to items.
//!
//! Buckets, manifests, uploads and parts are linearizable items. Chunks and the GC table are ordinary items, which use
//! a strict majority of their owners regardless of the cluster's default quorums.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, Expiry};
use quorate_protocol::wire::{GetReply, RANGE_ITEMS_MAX, RangeRequest, WriteMode, WritePurpose};

use super::error::ObjectError;
use super::gc_record::GcGracePeriods;
use super::invocation::Invocation;
use super::record;
use super::versions::reservation::Reservation;
use crate::item_store::{ItemStore, QuorumOptions, read_page_with};
use crate::registers::{self, RegisterStore, WriteError};

/// The maximum number of attempts of a compare-and-set loop. Most writers are finished after losing one race, so this
/// many losses mean overload.
pub(super) const CAS_ATTEMPTS_MAX: usize = 64;
/// The limit up to which the pages of a search for the first item grow. A deleted item counts toward that limit if it
/// needs a get, and this many gets run concurrently.
pub(super) const SEARCH_PAGE_ITEMS_MAX: u16 = 16;

/// An S3-style store of buckets and objects, built on a [`RegisterStore`]. Clones access the same data.
#[derive(Debug, Clone)]
pub struct ObjectStore<I> {
    pub(super) items: I,
    pub(super) grace: GcGracePeriods,
    pub(super) invocation: Option<Invocation>,
    /// The reservation of the put for which this store was cloned, if that may announce its version ID.
    pub(super) reservation: Option<Arc<Reservation>>,
    /// The size that the sender of a put has [declared](Self::with_body_size).
    pub(super) body_size: Option<u64>,
}

/// The error type of an object store that is built on the item store `I`.
pub(super) type StoreError<I> = ObjectError<<I as ItemStore>::Error>;

/// The result of a decided write to a linearizable item. If the condition failed, `Err` holds the item's current state.
pub(super) type CasResult = Result<(), GetReply>;

/// The address and the error of each item that a collector has skipped because it cannot be read.
pub(super) type SkippedItems<I> = Vec<(Address, StoreError<I>)>;

impl<I: RegisterStore> ObjectStore<I> {
    /// Creates an object store on top of `items`, with the default GC grace periods.
    #[must_use]
    pub const fn new(items: I) -> Self {
        Self::with_grace_periods(items, GcGracePeriods::DEFAULT)
    }

    /// Creates an object store with custom GC grace periods, such as the short ones of the simulator.
    #[must_use]
    pub const fn with_grace_periods(items: I, grace: GcGracePeriods) -> Self {
        Self { items, grace, invocation: None, reservation: None, body_size: None }
    }

    pub(super) fn with_purpose(&self, purpose: WritePurpose) -> Self {
        Self { items: self.items.with_purpose(purpose), ..self.clone() }
    }

    /// Reads an item from a majority of its owners.
    pub(super) async fn read(&self, address: Address) -> Result<GetReply, StoreError<I>> {
        self.items.get(QuorumOptions::MAJORITY.get(address)).await.map_err(store_error)
    }

    /// Returns the record that was decoded from the item at `address`, or reports the item and returns `None`.
    pub(super) fn skip_undecodable<T>(&self, address: &Address, decoded: Result<T, record::FormatError>) -> Option<T> {
        decoded.inspect_err(|error| self.items.report_undecodable(address, error)).ok()
    }

    /// Changes a linearizable item if `condition` holds.
    pub(super) async fn write_if(
        &self,
        address: Address,
        condition: Condition,
        change: Change,
    ) -> Result<CasResult, StoreError<I>> {
        let decision = registers::write(&self.items, address, condition, change).await.map_err(write_error)?;
        Ok(decision.current.map_or(Ok(()), Err))
    }

    /// Writes a linearizable item unless it exists.
    pub(super) async fn create_register(&self, address: Address, value: Bytes) -> Result<(), StoreError<I>> {
        self.write_if(address, Condition::Absent, Change::put(value)).await.map(drop)
    }

    /// Deletes a linearizable item if it exists.
    pub(super) async fn delete_register(&self, address: Address) -> Result<(), StoreError<I>> {
        self.write_if(address, Condition::Present, Change::Delete).await.map(drop)
    }

    /// Gives a linearizable item a new revision but the same value and write time, unless it has changed since `found`.
    /// In both cases, no write that requires the revision of `found` or an earlier one can apply afterward.
    pub(super) async fn bump_revision(&self, address: Address, found: &GetReply) -> Result<CasResult, StoreError<I>> {
        let Some(version) = found.versions.first() else {
            let mut found = found.clone();
            for _ in 0..CAS_ATTEMPTS_MAX {
                match self.delete_for_gc(address.clone(), &found).await? {
                    // The revision of an absent item can change without any write.
                    Err(current) if current.versions.is_empty() => found = current,
                    decided => return Ok(decided.map(drop)),
                }
            }
            return Err(ObjectError::Contended);
        };
        let value = version.value.clone();
        let preserved_time = Some(version.write_time());
        let change = Change::Put { value, expires_at: Expiry::NEVER, preserved_time };
        self.with_purpose(WritePurpose::FreeSpace).write_if(address, if_unchanged(found)?, change).await
    }

    /// Deletes the versions of an item that the causal context `token` covers. With an empty token, deletes those that
    /// a majority read finds.
    pub(super) async fn remove(&self, address: Address, token: Bytes) -> Result<(), StoreError<I>> {
        let mode = if token.is_empty() { WriteMode::DeleteCurrent } else { WriteMode::Delete };
        self.put_item(address, mode, Bytes::new(), token).await
    }

    pub(super) async fn put_item(
        &self,
        address: Address,
        mode: WriteMode,
        value: Bytes,
        token: Bytes,
    ) -> Result<(), StoreError<I>> {
        let write_id = self.items.new_write_id();
        // Objects never expire, because a manifest must be deleted before its chunks. Their tables have no default TTL.
        let request = QuorumOptions::MAJORITY.put((address, write_id), mode, (value, Expiry::NEVER), token);
        self.items.put(request).await.map(drop).map_err(store_error)
    }

    /// Replaces an item of the GC table with a value that expires.
    pub(super) async fn put_expiring(&self, address: Address, value: Bytes, ttl_ms: u64) -> Result<(), StoreError<I>> {
        let ttl = Expiry::relative(Duration::from_millis(ttl_ms)).expect("a grace period is a valid TTL");
        let target = (address, self.items.new_write_id());
        let request = QuorumOptions::MAJORITY.put(target, WriteMode::Replace, (value, ttl), Bytes::new());
        self.items.put(request).await.map(drop).map_err(store_error)
    }

    /// Reads a page of a key's items from a majority. Also returns the first sort key of the next page, if any.
    pub(super) async fn read_page(
        &self,
        request: RangeRequest,
    ) -> Result<(Vec<(Bytes, GetReply)>, Option<Bytes>), StoreError<I>> {
        self.read_page_skipping(request, None).await
    }

    /// Like [`Self::read_page`], but adds an unreadable item to `skipped`, if that is given, instead of failing.
    pub(super) async fn read_page_skipping(
        &self,
        request: RangeRequest,
        mut skipped: Option<&mut SkippedItems<I>>,
    ) -> Result<(Vec<(Bytes, GetReply)>, Option<Bytes>), StoreError<I>> {
        let request = RangeRequest { consistency: QuorumOptions::MAJORITY.read(), ..request };
        let on_unreadable = |sort, error| {
            let Some((skipped, address)) = skipped.as_mut().zip(request.address_of(sort)) else { return Err(error) };
            skipped.push((address, store_error(error)));
            Ok(())
        };
        let page = read_page_with(&self.items, request.clone(), on_unreadable).await.map_err(store_error)?;
        Ok((page.items, page.last_key.and_then(|last_key| successor(&last_key))))
    }

    /// Reads all pages of a range.
    pub(super) async fn read_all(&self, range: RangeRequest) -> Result<Vec<(Address, GetReply)>, StoreError<I>> {
        self.read_all_skipping(range, None).await
    }

    /// Reads all pages of a key or a stripe with [`Self::read_page_skipping`].
    pub(super) async fn read_all_skipping(
        &self,
        range: RangeRequest,
        mut skipped: Option<&mut SkippedItems<I>>,
    ) -> Result<Vec<(Address, GetReply)>, StoreError<I>> {
        let mut all = Vec::new();
        let mut range = RangeRequest { limit: RANGE_ITEMS_MAX, ..range };
        loop {
            let (items, rest) = self.read_page_skipping(range.clone(), skipped.as_deref_mut()).await?;
            for (sort, found) in items {
                all.push((range.address_of(sort).ok_or(record::FormatError::Malformed { what: "sort key" })?, found));
            }
            let Some(next) = rest else { return Ok(all) };
            match &mut range.stripe_from {
                Some(from) => *from = next,
                None => range.first = with_sort_key(&range.first, next)?,
            }
        }
    }

    /// Returns whether the key of `first` has an item at or after that address.
    pub(super) async fn has_items(&self, first: Address) -> Result<bool, StoreError<I>> {
        Ok(self.first_sort_key(first).await?.is_some())
    }

    /// Returns the sort key of the first item that the key of `first` has at or after that address.
    pub(super) async fn first_sort_key(&self, mut first: Address) -> Result<Option<Bytes>, StoreError<I>> {
        let mut limit = 1_u16;
        loop {
            let range = RangeRequest { limit, without_values: true, ..RangeRequest::from(first.clone()) };
            limit = (4 * limit).min(SEARCH_PAGE_ITEMS_MAX);
            match self.read_page(range).await? {
                (items, Some(next)) if items.is_empty() => first = with_sort_key(&first, next)?,
                (items, _) => return Ok(items.into_iter().next().map(|(sort, _)| sort)),
            }
        }
    }
}

/// Returns the condition that a linearizable item has not been written since the read that returned `found`.
pub(super) fn if_unchanged(found: &GetReply) -> Result<Condition, record::FormatError> {
    revision_of(found).map(Condition::Revision)
}

/// Returns the revision of the linearizable item that a read has found.
pub(super) fn revision_of(found: &GetReply) -> Result<Revision, record::FormatError> {
    found.revision().ok_or(record::FormatError::Malformed { what: "revision" })
}

/// Returns the address of another item of the same key.
pub(super) fn with_sort_key(address: &Address, sort: Bytes) -> Result<Address, record::FormatError> {
    let address = Address::new(address.table().as_bytes().clone(), address.key().clone(), sort);
    address.map_err(|_| record::FormatError::Malformed { what: "sort key" })
}

pub(super) fn store_error<E: std::error::Error + 'static>(error: E) -> ObjectError<E> {
    ObjectError::Store(Box::new(error))
}

pub(super) fn write_error<E: std::error::Error + 'static>(error: WriteError<E>) -> ObjectError<E> {
    match error {
        WriteError::NotApplied(cause) => store_error(cause),
        WriteError::OutcomeUnknown { cause, .. } => ObjectError::OutcomeUnknown(Box::new(cause)),
    }
}

/// Returns the smallest valid sort key that is greater than `sort`, if there is one. `sort` may have any length.
pub(super) fn successor(sort: &[u8]) -> Option<Bytes> {
    let Some(longest) = sort.get(..SORT_KEY_BYTES_MAX) else { return Some([sort, &[0]].concat().into()) };
    // The key cannot be extended, so increment its last byte that is below 0xFF.
    let end = longest.iter().rposition(|byte| *byte < u8::MAX)?;
    let (last, prefix) = longest.get(..=end)?.split_last()?;
    Some([prefix, &[last + 1]].concat().into())
}
