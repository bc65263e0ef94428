//! One unit of an import, carried to the cluster.

use clap::ValueEnum;
use quorate_client::{Client, ClientError, Context, wall_now};
use quorate_protocol::wire::FailureCode;

use super::source::{Unit, Version};
use crate::cli::jsonl::End;

/// What to do with an item that is there already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Existing {
    /// Put the line beside it.
    Add,
    /// Put the line in its place.
    Replace,
    /// Leave it as it is.
    Skip,
}

/// Versions by what became of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Stored {
    /// This run has written them.
    pub(super) written: u64,
    /// The item was there, and `--existing skip`.
    pub(super) skipped: u64,
    /// An earlier run had written them.
    pub(super) already: u64,
    /// Their time was over.
    pub(super) over: u64,
}

impl Stored {
    pub(super) const fn add(&mut self, other: Self) {
        self.written += other.written;
        self.skipped += other.skipped;
        self.already += other.already;
        self.over += other.over;
    }
}

/// Stores a unit. Whatever happened in an earlier run, and however often this one is repeated, each version of the unit
/// is there once: those that are there are known by their write ids. With `objects` also into the tables of buckets.
pub(super) async fn store(
    client: &Client,
    existing: Existing,
    objects: bool,
    mut unit: Unit,
) -> Result<Stored, ClientError> {
    let mut done = Stored::default();
    let (now, count) = (wall_now(), unit.versions.len());
    unit.versions.retain(|version| !matches!(version.end, End::At(end) if end <= now));
    done.over = (count - unit.versions.len()) as u64;
    if unit.versions.is_empty() {
        return Ok(done);
    }
    let context = match existing {
        // A write with the id of one that happened is that write, says the cluster; nothing has to be read.
        Existing::Add => None,
        Existing::Replace | Existing::Skip => {
            let read = client.get(unit.address().clone()).send().await?;
            let is_ours = |id| read.values.iter().any(|value| value.write_id == id);
            done.already = unit.versions.iter().filter(|version| is_ours(version.write_id)).count() as u64;
            if done.already == 0 && existing == Existing::Skip && !read.is_absent() {
                done.skipped = unit.versions.len() as u64;
                return Ok(done);
            }
            if done.already > 0 {
                // The rest goes beside those that are there, not in their place.
                return put_all((client, objects), unit.clone(), None, done, is_ours).await;
            }
            // Also of an item that is not there: what somebody writes until we do is left alone.
            Some(read.context)
        }
    };
    // Siblings all have the same context, so none replaces the other.
    put_all((client, objects), unit, context.as_ref(), done, |_| false).await
}

/// Writes the versions over what the context has seen, or beside everything.
async fn put_all(
    (client, objects): (&Client, bool),
    unit: Unit,
    context: Option<&Context>,
    mut done: Stored,
    is_there: impl Fn(quorate_protocol::types::WriteId) -> bool,
) -> Result<Stored, ClientError> {
    let address = unit.address().clone();
    for Version { write_id, value, end } in unit.versions.into_iter().filter(|v| !is_there(v.write_id)) {
        let put = client.put(address.clone(), value).write_id(write_id);
        let put = if objects { put.as_model() } else { put };
        let put = match end {
            End::OfTable => put,
            End::Never => put.for_ever(),
            End::At(end) => put.expires_at(end),
        };
        let put = match context {
            Some(context) => put.context(context),
            None => put.beside(),
        };
        match put.send().await {
            Ok(_) => done.written += 1,
            // This run wrote the line before it was interrupted, and somebody has replaced or deleted it since: what
            // the read has shown is newer than the line.
            Err(error) if error.code() == Some(FailureCode::Conflict) => done.already += 1,
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}
