//! The interface through which the data models read and write plain items.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, Consistency, Expiry, Instant, PartitionId, Strictness, WallTime, WriteId};
use quorate_protocol::wire::{
    FailureCode, GetReply, GetRequest, Header, PutReply, PutRequest, RangeReply, RangeRequest, ScanReply, ScanRequest,
    WriteMode,
};

/// Maximum number of concurrent gets of one [`read_page`]. More would take much of a client's quota if the values are
/// large.
pub(crate) const REREADS_MAX: usize = 16;

/// A marker of whether a write is a first attempt or a possible retry, which must be deduplicated (see
/// `quorate_protocol::version::Receipts`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// The write ID has never been sent. Reads always use this value.
    First,
    /// The write may be a retry. The write ID must therefore be stored in the item, so that other attempts of the same
    /// write have no effect.
    Repeat,
}

impl Attempt {
    /// Flags the request `header` if the write may be a retry, so that the coordinator deduplicates it.
    #[must_use]
    pub const fn mark(self, header: Header) -> Header {
        match self {
            Self::First => header,
            Self::Repeat => header.as_repeat(),
        }
    }
}

/// Read and write access to the items of a cluster, on which the data models are built.
///
/// The Rust client and a node's HTTP and S3 APIs implement this trait. Clones access the same cluster.
/// The store is also the models' only source of time and randomness, so that the simulator can run them.
///
/// An implementation may retry a write with the same write ID, as an [`Attempt::Repeat`]. It never returns a version
/// whose checksum does not match.
pub trait ItemStore: Clone + Send + Sync + 'static {
    /// The error of a failed request.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Whether [`Self::now`] is a node's clock, which the other members correct, rather than a client's.
    const HAS_NODE_CLOCK: bool = false;

    /// Reads the current versions and causal context of one item from the cluster.
    fn get(&self, request: GetRequest) -> impl Future<Output = Result<GetReply, Self::Error>> + Send;

    /// Writes or deletes an item. Each implementation decides whether it may write the tables reserved for data models.
    fn put(&self, request: PutRequest) -> impl Future<Output = Result<PutReply, Self::Error>> + Send;

    /// Reads a page of the items of one key. Items on which the replicas disagree are returned as `None` and must be
    /// read individually, as [`read_page`] does.
    fn range(&self, request: RangeRequest) -> impl Future<Output = Result<RangeReply, Self::Error>> + Send;

    /// Returns the current wall-clock time. Safety does not depend on its accuracy.
    fn now(&self) -> WallTime;

    /// Returns the time by which data may be deleted for its age. A node's is one that no single wrong clock advances.
    fn expiry_time(&self) -> WallTime {
        self.now()
    }

    /// Returns the time from which a grace period counts. A node's is one that no single wrong clock makes early.
    fn start_time(&self) -> WallTime {
        self.now()
    }

    /// Returns the earliest time with which any node stamps a write now, as far as the store knows their clocks.
    fn earliest_time(&self) -> WallTime {
        self.now()
    }

    /// Reads a monotonic clock that all clones of this store share. Timeouts and leases use it.
    fn instant(&self) -> Instant;

    /// Waits until the monotonic clock has advanced by at least `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;

    /// Waits until the monotonic clock has reached `end`. Does not yield if it already has.
    fn sleep_until(&self, end: Instant) -> impl Future<Output = ()> + Send {
        async move {
            let remaining = end.since(self.instant());
            if !remaining.is_zero() {
                self.sleep(remaining).await;
            }
        }
    }

    /// Returns a random number for use as a unique ID.
    fn random_id(&self) -> u128;

    /// Reports that a data model has skipped an item that it cannot decode. Nodes count and log such items.
    fn report_undecodable(&self, _address: &Address, _error: &dyn std::error::Error) {}

    /// Generates a time-ordered write ID.
    #[expect(clippy::cast_possible_truncation, reason = "any 64 of the random bits will do")]
    fn new_write_id(&self) -> WriteId {
        WriteId::generate(self.now(), self.random_id() as u64)
    }
}

/// An [`ItemStore`] that lets the caller shorten timeouts and control retries.
pub trait TimedItemStore: ItemStore {
    /// Returns a store whose requests each take at most `timeout`.
    #[must_use]
    fn with_timeout(&self, timeout: Duration) -> Self;

    /// Writes an item like [`ItemStore::put`], but lets the caller state whether the write may already have been sent.
    fn put_attempt(
        &self,
        request: PutRequest,
        attempt: Attempt,
    ) -> impl Future<Output = Result<PutReply, Self::Error>> + Send;

    /// Returns the local copy of an ordinary item, which no quorum has confirmed. By default, there is none.
    ///
    /// A put with its context succeeds only if a second owner confirms it. That put fails with
    /// [`FailureCode::NotApplied`] only if none of its attempts can take effect.
    fn guess_ordinary(&self, _address: &Address) -> impl Future<Output = Option<GetReply>> + Send {
        std::future::ready(None)
    }

    /// Returns the code with which a node rejected the request.
    fn failure_code(error: &Self::Error) -> Option<FailureCode>;

    /// Returns whether `error` lists nodes that have stored the write. By default, none does.
    fn lists_copies(_error: &Self::Error) -> bool {
        false
    }

    /// Returns whether `error` means that the replicas were unavailable, so the item's state is unknown.
    fn is_unavailable(error: &Self::Error) -> bool;
}

/// An [`ItemStore`] that can list the items of a table.
pub trait ScanStore: ItemStore {
    /// Returns the order of listings, which is fixed when a cluster is created.
    fn scan_order(&self) -> Result<ScanOrder, Self::Error>;

    /// Lists a page of the items of one partition.
    fn scan(&self, request: ScanRequest) -> impl Future<Output = Result<ScanReply, Self::Error>> + Send;

    /// Returns partitions whose scans would find nothing now, for [`ScanRequest::for_empty_partitions`].
    ///
    /// The result may be incomplete. It is empty after a failure, which the scans then meet and report.
    fn empty_partitions(&self, _request: ScanRequest) -> impl Future<Output = BTreeSet<PartitionId>> + Send {
        std::future::ready(BTreeSet::new())
    }
}

/// The quorum settings for reading and writing items: R, W and whether fallback nodes count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumOptions {
    /// The number of replicas that must reply to a read, or 0 for the cluster's default.
    pub r: u8,
    /// The number of copies that a write must store, or 0 for the cluster's default.
    pub w: u8,
    /// Whether fallbacks count toward the quorum.
    pub strictness: Strictness,
}

impl QuorumOptions {
    /// Strict majorities, so that any two quorums overlap whatever the cluster's defaults are.
    pub const MAJORITY: Self =
        Self { r: Consistency::MAJORITY, w: Consistency::MAJORITY, strictness: Strictness::Strict };

    /// Returns the consistency of a read with these options.
    #[must_use]
    pub const fn read(self) -> Consistency {
        Consistency { required: self.r, strictness: self.strictness }
    }

    /// Returns the options for an overwrite whose timestamp decides which of several siblings is shown.
    ///
    /// If the ID has no time, a sloppy attempt that cannot read a quorum would be stamped at the cut, and lose although
    /// it was acknowledged. Such a write is therefore strict.
    #[must_use]
    pub fn for_timestamped(self, write_id: WriteId, now: WallTime) -> Self {
        if write_id.recent_time(now).is_some() { self } else { Self { strictness: Strictness::Strict, ..self } }
    }

    /// Builds a read request with these options.
    #[must_use]
    pub const fn get(self, address: Address) -> GetRequest {
        GetRequest { address, consistency: self.read() }
    }

    /// Builds a put or delete request with these options. `token` is the context of an earlier read, or empty.
    #[must_use]
    pub fn put(
        self,
        (address, write_id): (Address, WriteId),
        mode: WriteMode,
        (value, expires_at): (Bytes, Expiry),
        token: Bytes,
    ) -> PutRequest {
        let consistency = Consistency { required: self.w, strictness: self.strictness };
        PutRequest { token, expires_at, ..PutRequest::new(address, write_id, mode, consistency, value) }
    }
}

/// Replaces the items of a range reply that fail their checksums with `None`. They are then read individually, because
/// another owner may have an intact copy.
pub fn drop_corrupt_items(request: &RangeRequest, reply: &mut RangeReply) {
    if request.without_values {
        return;
    }
    for (sort, item) in &mut reply.items {
        let address = request.address_of(sort.clone());
        item.take_if(|item| {
            !address.is_some_and(|at| item.versions.iter().all(|version| version.has_valid_checksum(&at)))
        });
    }
}

/// One page of results from a range read over the sort keys of one key, with the position at which to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemsPage {
    /// The sort key and versions of each item, in the order of the range.
    pub items: Vec<(Bytes, GetReply)>,
    /// The last sort key that the page covers, or `None` at the end of the range.
    pub last_key: Option<Bytes>,
}

/// Reads a page of the items of one key, with the same consistency as individual reads.
///
/// Items on which the replicas disagree are read again, several at a time. The coordinator could not count their sizes,
/// so the page ends early once they exceed its size limit on their own.
///
/// # Panics
/// Panics if the request has a grouping, because dropping an absent item could then hide its group.
pub async fn read_page<I: ItemStore>(items: &I, request: RangeRequest) -> Result<ItemsPage, I::Error> {
    read_page_with(items, request, |_, error| Err(error)).await
}

/// Like [`read_page`], but passes the sort key and the error of an item that cannot be read to `on_unreadable`. If that
/// returns `Ok`, the page omits the item, and then does not prove that any item is absent.
pub(crate) async fn read_page_with<I: ItemStore>(
    items: &I,
    request: RangeRequest,
    mut on_unreadable: impl FnMut(Bytes, I::Error) -> Result<(), I::Error>,
) -> Result<ItemsPage, I::Error> {
    assert!(request.grouping.is_none(), "grouped ranges need a reader that searches groups");
    let reply = items.range(request.clone()).await?;
    let disputed: Vec<_> =
        reply.items.iter().filter(|(_, item)| item.is_none()).map(|(sort, _)| sort.clone()).collect();
    let mut rereads = stream::iter(disputed).map(|sort| reread(items, &request, sort)).buffered(REREADS_MAX);
    let mut reread_bytes = 0;
    let mut page = ItemsPage { items: Vec::with_capacity(reply.items.len()), last_key: None };
    for (sort, mut item) in reply.items {
        if reread_bytes > request.bytes as usize {
            page.last_key = page.items.last().map(|(last, _)| last.clone());
            return Ok(page);
        }
        if item.is_none() {
            match rereads.next().await.expect("every disputed item is read again") {
                Ok(found) => item = found,
                Err(error) => on_unreadable(sort.clone(), error)?,
            }
            reread_bytes +=
                item.iter().flat_map(|item| &item.versions).map(|version| version.value.len()).sum::<usize>();
        }
        page.items.extend(item.filter(|item| !item.versions.is_empty()).map(|item| (sort, item)));
    }
    page.last_key = (!reply.end).then_some(reply.last_sort_key);
    Ok(page)
}

/// Gets one item of `range`. Returns `None` if the sort key is too long, which no node would list.
async fn reread<I: ItemStore>(items: &I, range: &RangeRequest, sort: Bytes) -> Result<Option<GetReply>, I::Error> {
    let Some(address) = range.address_of(sort) else { return Ok(None) };
    let mut item = items.get(GetRequest { address, consistency: range.consistency }).await?;
    if range.without_values {
        item.versions.iter_mut().for_each(|version| version.value = Bytes::new());
    }
    Ok(Some(item))
}
