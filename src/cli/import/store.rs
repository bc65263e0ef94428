//! One unit of an import, carried to the cluster.

use clap::ValueEnum;
use quorate_client::{Client, ClientError, Context, wall_clock_now};
use quorate_model::item_store::Attempt;
use quorate_protocol::wire::FailureCode;

use super::source::{ImportItem, ImportVersion};
use crate::cli::jsonl::ImportExpiry;

/// What to do with an item that is there already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ExistingPolicy {
    /// Put the line beside it.
    Add,
    /// Put the line in its place.
    Replace,
    /// Leave it as it is.
    Skip,
}

/// The options that all writes of a run share.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteOptions {
    pub(super) existing: ExistingPolicy,
    /// Allows writes to the tables of the object store.
    pub(super) objects: bool,
    /// `Repeat` if the run was resumed, because any of its remaining lines may have been sent before.
    pub(super) attempt: Attempt,
}

/// Versions by what became of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct WriteCounts {
    /// This run has written them.
    pub(super) written: u64,
    /// The item was there, and `--existing skip`.
    pub(super) skipped: u64,
    /// An earlier run had written them.
    pub(super) already_stored: u64,
    /// Their time was over.
    pub(super) expired: u64,
}

impl WriteCounts {
    pub(super) const fn add(&mut self, other: Self) {
        self.written += other.written;
        self.skipped += other.skipped;
        self.already_stored += other.already_stored;
        self.expired += other.expired;
    }
}

/// Stores a unit. Whatever happened in an earlier run, and however often this one is repeated, each version of the unit
/// is there once: those that are there are known by their write ids.
pub(super) async fn store(
    client: &Client,
    options: WriteOptions,
    mut item: ImportItem,
) -> Result<WriteCounts, ClientError> {
    let mut counts = WriteCounts::default();
    let (now, count) = (wall_clock_now(), item.versions.len());
    item.versions.retain(|version| !matches!(version.expiry, ImportExpiry::At(expiry) if expiry <= now));
    counts.expired = (count - item.versions.len()) as u64;
    if item.versions.is_empty() {
        return Ok(counts);
    }
    let context = match options.existing {
        // A write with the id of one that happened is that write, says the cluster; nothing has to be read.
        ExistingPolicy::Add => None,
        ExistingPolicy::Replace | ExistingPolicy::Skip => {
            let read = client.get(item.address().clone()).send().await?;
            let is_ours = |id| read.values.iter().any(|value| value.write_id == id);
            counts.already_stored = item.versions.iter().filter(|version| is_ours(version.write_id)).count() as u64;
            if counts.already_stored == 0 && options.existing == ExistingPolicy::Skip && !read.is_absent() {
                counts.skipped = item.versions.len() as u64;
                return Ok(counts);
            }
            if counts.already_stored > 0 {
                // The rest goes beside those that are there, not in their place.
                return put_all(client, options, item.clone(), None, counts, is_ours).await;
            }
            // Also of an item that is not there: what somebody writes until we do is left alone.
            Some(read.context)
        }
    };
    // Siblings all have the same context, so none replaces the other.
    put_all(client, options, item, context.as_ref(), counts, |_| false).await
}

/// Writes the versions over what the context has seen, or beside everything.
async fn put_all(
    client: &Client,
    options: WriteOptions,
    item: ImportItem,
    context: Option<&Context>,
    mut counts: WriteCounts,
    is_stored: impl Fn(quorate_protocol::types::WriteId) -> bool,
) -> Result<WriteCounts, ClientError> {
    let address = item.address().clone();
    for ImportVersion { write_id, value, expiry, write_time } in
        item.versions.into_iter().filter(|v| !is_stored(v.write_id))
    {
        let put = client.put(address.clone(), value);
        let put = match options.attempt {
            Attempt::First => put.unused_write_id(write_id),
            Attempt::Repeat => put.write_id(write_id),
        };
        let put = if let Some(time) = write_time { put.preserve_time(time) } else { put };
        let put = if options.objects { put.as_model() } else { put };
        let put = match expiry {
            ImportExpiry::TableDefault => put,
            ImportExpiry::Never => put.no_expiry(),
            ImportExpiry::At(expiry) => put.expires_at(expiry),
        };
        let put = match context {
            Some(context) => put.context(context),
            None => put.sibling(),
        };
        match put.send().await {
            Ok(_) => counts.written += 1,
            // This run wrote the line before it was interrupted, and somebody has replaced or deleted it since: what
            // the read has shown is newer than the line.
            Err(error) if options.attempt == Attempt::Repeat && error.code() == Some(FailureCode::Conflict) => {
                counts.already_stored += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(counts)
}
