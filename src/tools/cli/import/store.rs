//! Writes one imported item to the cluster.

use clap::ValueEnum;
use quorate_client::{Client, ClientError, Context, Put, RegisterOutcome, RestoreRun};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, Hlc, TableKindError};
use quorate_protocol::wire::FailureCode;

use super::RestoreWarnings;
use super::source::{ImportItem, ImportVersion};
use crate::jsonl::ImportExpiry;

/// The action that an import takes when an item already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ExistingPolicy {
    /// Add the imported value as a sibling. In a last-writer-wins table, it replaces the item like any put.
    Add,
    /// Replace the existing item, unless it is a lock.
    Replace,
    /// Keep the existing item, and also the writes and deletes that are made during the import.
    Skip,
}

/// The options that all writes of an import share.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteOptions {
    pub(super) existing: ExistingPolicy,
    /// Whether writes are marked as possible retries. It is `Repeat` in a resumed import, because any remaining line
    /// may have been sent before the interruption.
    pub(super) attempt: Attempt,
    pub(super) run: RestoreRun,
}

/// Counts of the values that an import wrote, skipped, found already stored or found expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct WriteCounts {
    /// The number of values that this invocation of `quorate import` wrote.
    pub(super) written: u64,
    /// The number of values that were not imported because their item exists and `--existing skip` was given.
    pub(super) skipped: u64,
    /// The number of values that an earlier attempt at the same import had already written.
    pub(super) already_stored: u64,
    /// The number of values in the import file that had already expired.
    pub(super) expired: u64,
    pub(super) warnings: RestoreWarnings,
}

impl WriteCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.written += other.written;
        self.skipped += other.skipped;
        self.already_stored += other.already_stored;
        self.expired += other.expired;
        self.warnings.concurrent += other.warnings.concurrent;
        self.warnings.locks += other.warnings.locks;
        self.warnings.adjusted_times += other.warnings.adjusted_times.min(other.written);
    }
}

/// Stores the versions of an imported item. Retries create no duplicates, because stored versions are recognized by
/// their write IDs.
pub(super) async fn store(
    client: &Client,
    options: WriteOptions,
    mut item: ImportItem,
) -> Result<WriteCounts, ClientError> {
    item.address().table().require_directly_writable()?;
    let mut counts = WriteCounts::default();
    let now = client.now();
    let count = item.versions.len();
    item.versions.retain(|version| !matches!(version.expiry, ImportExpiry::At(expiry) if expiry <= now));
    counts.expired = (count - item.versions.len()) as u64;
    if item.versions.is_empty() {
        return Ok(counts);
    }
    counts.warnings.adjusted_times = adjust_times(options.run, &mut item.versions);
    if item.address().table().is_linearizable() {
        return put_linearizable(client, options, &item, counts).await;
    }
    if options.existing == ExistingPolicy::Skip {
        item.versions.iter_mut().for_each(|version| version.write_id = options.run.write_id(version.write_id));
    }
    let context = match options.existing {
        // The cluster deduplicates by write ID, so no read is needed.
        ExistingPolicy::Add => None,
        ExistingPolicy::Replace | ExistingPolicy::Skip => {
            let read = client.get(item.address().clone()).send().await?.without_deleted_attributes();
            let is_ours = |id| read.values.iter().any(|value| value.write_id == id);
            counts.already_stored = item.versions.iter().filter(|version| is_ours(version.write_id)).count() as u64;
            if counts.already_stored == 0 && options.existing == ExistingPolicy::Skip && !read.is_absent() {
                counts.skipped = item.versions.len() as u64;
                return Ok(counts);
            }
            if counts.already_stored > 0 {
                // Add the remaining versions as siblings of those that are already stored.
                return put_all(client, options, item.clone(), None, counts, is_ours).await;
            }
            // Use the context even for an absent item, so that a concurrent write is not replaced.
            Some(read.context)
        }
    };
    // All siblings are written with the same context, so they do not replace each other.
    put_all(client, options, item, context.as_ref(), counts, |_| false).await
}

/// Replaces the write times that are in the future, keeping the order of the siblings. Returns their number.
fn adjust_times(run: RestoreRun, versions: &mut [ImportVersion]) -> u64 {
    let mut times: Vec<_> = versions.iter_mut().filter_map(|version| version.write_time.as_mut()).collect();
    times.sort();
    let mut previous = Hlc::ZERO;
    let mut count = 0;
    for time in times {
        count += u64::from(run.is_future(*time));
        *time = run.write_time(*time, previous);
        previous = *time;
    }
    count
}

/// Writes the values of an imported item that are not stored yet. They replace the versions covered by the causal
/// context `context`, or become siblings if it is `None`.
async fn put_all(
    client: &Client,
    options: WriteOptions,
    item: ImportItem,
    context: Option<&Context>,
    mut counts: WriteCounts,
    is_stored: impl Fn(quorate_protocol::types::WriteId) -> bool,
) -> Result<WriteCounts, ClientError> {
    let address = item.address().clone();
    for version in item.versions.iter().filter(|version| !is_stored(version.write_id)) {
        let put = new_put(client, &address, version);
        let put = match options.attempt {
            Attempt::First => put.unused_write_id(version.write_id),
            Attempt::Repeat => put.write_id(version.write_id),
        };
        let put = match context {
            Some(context) => put.context(context),
            None => put.sibling(),
        };
        match put.send().await {
            Ok(_) => counts.written += 1,
            Err(error) if options.existing == ExistingPolicy::Skip && error.code() == Some(FailureCode::Conflict) => {
                counts.skipped += 1;
                counts.warnings.concurrent = 1;
            }
            // The line was written before the interruption, and another client has since replaced or deleted it. Keep
            // that newer state.
            Err(error) if options.attempt == Attempt::Repeat && error.code() == Some(FailureCode::Conflict) => {
                counts.already_stored += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(counts)
}

/// Stores an item of a linearizable table.
///
/// The line's write ID is not used, because such an item rejects old IDs, and an import can be resumed at any time. A
/// repeated put cannot create a duplicate here. A resumed import recognizes its earlier writes by their values.
async fn put_linearizable(
    client: &Client,
    options: WriteOptions,
    item: &ImportItem,
    mut counts: WriteCounts,
) -> Result<WriteCounts, ClientError> {
    let no_siblings = || TableKindError::NotOrdinary(item.address().table().clone(), "siblings").into();
    let [version] = item.versions.as_slice() else { return Err(no_siblings()) };
    let put = || new_put(client, item.address(), version);
    let outcome = match options.existing {
        ExistingPolicy::Replace => RestoreRun::replace_register(client, item.address(), put).await?,
        ExistingPolicy::Add | ExistingPolicy::Skip => options.run.create_register(client, item.address(), put).await?,
    };
    match outcome {
        RegisterOutcome::Written => counts.written += 1,
        RegisterOutcome::Exists(current) => {
            let is_equal = current.single().is_some_and(|current| current.bytes == version.value);
            match options.existing {
                _ if is_equal && options.attempt == Attempt::Repeat => counts.already_stored += 1,
                ExistingPolicy::Add if !is_equal => return Err(no_siblings()),
                _ => counts.skipped += 1,
            }
        }
        RegisterOutcome::Deleted => (counts.skipped, counts.warnings.concurrent) = (1, 1),
        RegisterOutcome::Locked => (counts.skipped, counts.warnings.locks) = (1, 1),
    }
    Ok(counts)
}

/// Returns a put of an imported value with its write time and expiry.
fn new_put<'a>(client: &'a Client, address: &Address, version: &ImportVersion) -> Put<'a> {
    let put = client.put(address.clone(), version.value.clone());
    let put = if let Some(time) = version.write_time { put.preserve_time(time) } else { put };
    match version.expiry {
        ImportExpiry::TableDefault => put,
        ImportExpiry::Never => put.no_expiry(),
        ImportExpiry::At(expiry) => put.expires_at(expiry),
    }
}
