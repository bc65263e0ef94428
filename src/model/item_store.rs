//! What the models stand on: reads and writes of items, wherever they are carried out.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Address, Expiry, Strictness, WallTime, WriteId};
use quorate_protocol::version::checksum;
use quorate_protocol::wire::{
    FailureCode, GetReply, GetRequest, Header, PutReply, PutRequest, RangeReply, RangeRequest, WriteMode,
};

/// The position of a request among the attempts of its write (see `quorate_protocol::version::Receipts`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// The write ID has never been sent. Reads always use this value.
    First,
    /// The write ID may have been sent before, so the write has to leave a receipt.
    Repeat,
}

impl Attempt {
    /// Adds the repeat flag to `header` if this is a repeat.
    #[must_use]
    pub const fn mark(self, header: Header) -> Header {
        match self {
            Self::First => header,
            Self::Repeat => header.as_repeat(),
        }
    }
}

/// Items of a cluster. The client is one, over its lanes; a node's own doors have another. Clones are the same.
///
/// An implementation may retry a write with the same write ID, as an [`Attempt::Repeat`]. It never returns a version
/// whose checksum does not match.
pub trait ItemStore: Clone + Send + Sync + 'static {
    /// Why a request did not succeed.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Reads an item.
    fn get(&self, request: GetRequest) -> impl Future<Output = Result<GetReply, Self::Error>> + Send;

    /// Writes or deletes an item. Whether also in the tables that belong to models is said where it is made.
    fn put(&self, request: PutRequest) -> impl Future<Output = Result<PutReply, Self::Error>> + Send;

    /// Reads a page of the items of one key. What replicas differ in is left to ask for.
    fn range(&self, request: RangeRequest) -> impl Future<Output = Result<RangeReply, Self::Error>> + Send;

    /// Whether an error says that an item takes no more versions: too many write it at once, and none replaces what the
    /// others wrote. Whoever reads it again can.
    fn is_too_many_siblings(error: &Self::Error) -> bool;

    /// How many owners an item has.
    fn replicas(&self) -> u8;

    /// The time. Nothing safe depends on it.
    fn now(&self) -> WallTime;

    /// A random number: a name that nobody else draws.
    fn random_id(&self) -> u128;

    /// Generates a time-ordered write ID.
    #[expect(clippy::cast_possible_truncation, reason = "any 64 of the random bits will do")]
    fn new_write_id(&self) -> WriteId {
        WriteId::generate(self.now(), self.random_id() as u64)
    }
}

/// Items whose requests can be given less time than they have.
pub trait TimedItemStore: ItemStore {
    /// The same items, with so much time at most for each request.
    #[must_use]
    fn with_timeout(&self, timeout: Duration) -> Self;

    /// Writes an item like [`ItemStore::put`], but starts with the given attempt.
    fn put_attempt(
        &self,
        request: PutRequest,
        attempt: Attempt,
    ) -> impl Future<Output = Result<PutReply, Self::Error>> + Send;

    /// Returns the code with which a node rejected the request.
    fn failure_code(error: &Self::Error) -> Option<FailureCode>;

    /// Whether an error says that nobody could tell what there is.
    fn is_unavailable(error: &Self::Error) -> bool;
}

/// How many replicas count, and which. 0 is the cluster's own number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumOptions {
    /// Replicas that answer a read.
    pub r: u8,
    /// Copies that a write needs.
    pub w: u8,
    /// Whether stand-ins count.
    pub strictness: Strictness,
}

impl QuorumOptions {
    /// A read.
    #[must_use]
    pub const fn get(self, address: Address) -> GetRequest {
        GetRequest { address, r: self.r, strictness: self.strictness }
    }

    /// A write or a delete. `token` is what was read before.
    #[must_use]
    pub fn put(
        self,
        (address, write_id): (Address, WriteId),
        want: WriteMode,
        (value, expires_at): (Bytes, Expiry),
        token: Bytes,
    ) -> PutRequest {
        let checksum = checksum(&address, write_id, want.is_delete(), &value);
        let Self { w, strictness, .. } = self;
        PutRequest {
            address,
            write_id,
            mode: want,
            w,
            strictness,
            token,
            checksum,
            value,
            expires_at,
            preserved_time: None,
        }
    }
}

/// Leaves out what does not match its checksums: it is read by itself then, for another owner may have it whole.
pub fn drop_corrupt_items(request: &RangeRequest, reply: &mut RangeReply) {
    if request.without_values {
        return;
    }
    let (table, key) = (request.first.table().as_bytes(), request.first.key());
    for (sort, item) in &mut reply.items {
        let address = Address::new(table.clone(), key.clone(), sort.clone()).ok();
        item.take_if(|item| {
            !address.is_some_and(|at| item.versions.iter().all(|version| version.has_valid_checksum(&at)))
        });
    }
}

/// Items of a key, and where there are more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemsPage {
    /// Sort keys and what is there, in the order of the range.
    pub items: Vec<(Bytes, GetReply)>,
    /// The sort key that the page reaches to; none at the end of the range.
    pub last_key: Option<Bytes>,
}

/// Reads a page of the items of one key, each as good as a read of it alone: those that replicas differ in are read so.
pub async fn read_page<I: ItemStore>(items: &I, request: RangeRequest) -> Result<ItemsPage, I::Error> {
    let RangeRequest { r, strictness, without_values, .. } = request;
    let (table, key) = (request.first.table().as_bytes().clone(), request.first.key().clone());
    let reply = items.range(request).await?;
    let mut page = ItemsPage { items: Vec::with_capacity(reply.items.len()), last_key: None };
    for (sort, item) in reply.items {
        let item = if let Some(item) = item {
            item
        } else {
            // No node names a longer sort key than there can be.
            let Ok(address) = Address::new(table.clone(), key.clone(), sort.clone()) else { continue };
            let mut item = items.get(GetRequest { address, r, strictness }).await?;
            if without_values {
                item.versions.iter_mut().for_each(|version| version.value = Bytes::new());
            }
            item
        };
        if !item.versions.is_empty() {
            page.items.push((sort, item));
        }
    }
    page.last_key = (!reply.end).then_some(reply.last_sort_key);
    Ok(page)
}
