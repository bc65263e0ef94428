//! The write path, which every put, update and delete takes, with or without a condition.
//!
//! A write joins the queue of its item ([`run_queued`]). The queue reads the item, applies the waiting writes to an
//! [`ItemDraft`], and stores the result if the revision is unchanged. That condition is what keeps a delayed write from
//! taking effect after a later one, so an absent item is written by its revision too.
//!
//! Only `InternalServerError` leaves the outcome open. After any other error, the write never takes effect.

use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_model::registers::{QueuedUpdate, Snapshot, UpdateDeadlines, WriteError, run_queued};
use quorate_protocol::register::Condition;
use quorate_protocol::types::{Address, Instant};

use super::decode_envelope;
use super::draft::{ItemDraft, ItemQuota, ItemWrite, Written};
use crate::envelope::Envelope;
use crate::tables::TableDefinition;
use crate::value::Item;
use crate::{Error, ErrorKind, InjectedBug, ResponseQuota, Session, Store};

/// The time limit of a request. The store of a [`Session`] enforces it too.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The age of a request from which its write is no longer applied. The rest of its time is for learning the outcome.
///
/// The purge of a deleted table begins later than this, so no write mistakes a purged item for an absent one.
const APPLY_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns the deadlines of the writes of a request that starts now. Call it before the request gets its lease, so that
/// the deadlines precede any purge of the table.
pub(super) fn deadlines(now: Instant) -> UpdateDeadlines {
    UpdateDeadlines { apply: now.after(APPLY_TIMEOUT), resolve: now.after(REQUEST_TIMEOUT) }
}

/// An [`ItemWrite`] in the queue of its item.
struct QueuedWrite {
    /// The write, which its request owns. If the client disconnects, the memory is freed together with its charge.
    write: Weak<ItemWrite>,
    table: Arc<TableDefinition>,
    /// The latest version of the definition that the request has seen.
    definition_version: u64,
    /// The highest version in an envelope for which the request need not read the catalog.
    checked_version: u64,
    /// The storage quota of the table, if it has one.
    quota: Option<ItemQuota>,
    response: Option<Arc<dyn ResponseQuota>>,
    /// The injected bug in the condition of the write, if any.
    bug: Option<InjectedBug>,
}

/// The result of a write whose batch has not committed yet.
///
/// The item to return is kept in its stored form. Decoded, it can take a hundred times the memory that was charged.
struct PendingResult {
    result: Result<Written, Error>,
    returned: Option<Bytes>,
}

impl PendingResult {
    fn new(mut result: Result<Written, Error>) -> Self {
        let returned = returned_item(&mut result).take().map(|item| Envelope::encode_parts(0, Some(&item)));
        Self { result, returned }
    }

    fn into_result(mut self) -> Result<Written, Error> {
        if let Some(bytes) = self.returned {
            *returned_item(&mut self.result) = Envelope::decode(&bytes)?.image;
        }
        self.result
    }
}

const fn returned_item(result: &mut Result<Written, Error>) -> &mut Option<Item> {
    match result {
        Ok(written) => &mut written.attributes,
        Err(error) => &mut error.item,
    }
}

enum Evaluation {
    Done(PendingResult),
    /// The write was not applied, because the item was changed under this newer version of the definition.
    NewerDefinition(u64),
}

impl<S: Store> QueuedUpdate<S> for QueuedWrite {
    type Draft = ItemDraft;
    type Output = Evaluation;

    fn load(
        &mut self,
        _: &S,
        address: &Address,
        stored: Snapshot,
    ) -> impl Future<Output = Result<ItemDraft, S::Error>> + Send {
        let condition = match self.bug {
            Some(InjectedBug::WriteWithoutRevision) => Condition::None,
            Some(InjectedBug::AbsentHasNoRevision) if stored.value.is_none() => Condition::Absent,
            _ => Condition::Revision(stored.revision),
        };
        ready(Ok(ItemDraft::new(condition, stored.value.map(|bytes| decode_envelope(&self.table, address, &bytes)))))
    }

    fn apply(&mut self, _: &S, draft: &mut ItemDraft) -> Evaluation {
        if draft.definition_version() > self.checked_version {
            return Evaluation::NewerDefinition(draft.definition_version());
        }
        Evaluation::Done(PendingResult::new(match self.write.upgrade() {
            Some(write) => draft.apply(&write, self.definition_version, self.quota.as_mut(), self.response.as_deref()),
            None => Err(Error::new(ErrorKind::ServiceUnavailable, "the request was dropped")),
        }))
    }
}

impl<S: Store> Session<'_, S> {
    /// Applies `write` to the item of `table` at `address`.
    ///
    /// The write succeeds even if the table is deleted while it runs. It began under a lease, before that deletion was
    /// answered, and so counts as the earlier of the two. An error would be wrong, because a read may have seen it.
    pub(super) async fn write_item(
        &self,
        table: &Arc<TableDefinition>,
        address: &Address,
        write: &Arc<ItemWrite>,
        mut deadlines: UpdateDeadlines,
    ) -> Result<Written, Error> {
        let has_bug = |bug| self.database.has_bug(bug);
        let bug =
            [InjectedBug::WriteWithoutRevision, InjectedBug::AbsentHasNoRevision].into_iter().find(|it| has_bug(*it));
        if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) || has_bug(InjectedBug::ReportUnknownAsUnavailable) {
            deadlines.resolve = Instant::default();
        }
        let mut definition_version = table.version;
        let mut checked_version = table.version;
        // The queue ends this loop at the deadline.
        loop {
            let quota = self.requester.storage_quota(&table.name).map(|quota| ItemQuota::new(quota, address));
            let queued = QueuedWrite {
                write: Arc::downgrade(write),
                table: table.clone(),
                definition_version,
                checked_version,
                quota,
                response: self.requester.response_quota(),
                bug,
            };
            match run_queued(&self.store, address.clone(), deadlines, queued).await {
                Ok(Evaluation::Done(pending)) => return pending.into_result(),
                Ok(Evaluation::NewerDefinition(version)) => {
                    definition_version = Box::pin(self.current_version(table, version)).await?;
                    // A version that the catalog has never had must not make the item unwritable.
                    checked_version = version.max(definition_version);
                }
                Err(WriteError::OutcomeUnknown { .. }) if has_bug(InjectedBug::EvaluateAfterUnknownOutcome) => {}
                Err(WriteError::OutcomeUnknown { cause, .. }) if has_bug(InjectedBug::ReportUnknownAsUnavailable) => {
                    return Err(Error::new(ErrorKind::ServiceUnavailable, cause.to_string()));
                }
                Err(error) => return Err(Error::from_write::<S>(&error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capacity::Capacity;
    use crate::value::Value;

    #[test]
    fn pending_result_holds_no_decoded_item() {
        let item = Some(Item::from([("a".to_owned(), Value::List(vec![Value::Null]))]));
        let failed = Error { item: item.clone(), ..Error::new(ErrorKind::ConditionalCheckFailed, "failed") };
        for result in
            [Ok(Written { attributes: item.clone(), capacity: Capacity::default(), is_change: true }), Err(failed)]
        {
            let mut pending = PendingResult::new(result);
            assert_eq!(*returned_item(&mut pending.result), None);
            assert_eq!(*returned_item(&mut pending.into_result()), item);
        }
    }
}
