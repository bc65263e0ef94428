//! The resolution of the unfinished work in an envelope, for readers and for writers.
//!
//! An item is *settled* if it has no intent, its latest change is in the table's stream, and it has an entry in every
//! index that should list it. Only a settled item is changed. Each step toward that state is one compare-and-set that
//! any node may try at any time, so the crash of a writer leaves nothing that only that writer could finish.

use quorate_model::registers::{self, Snapshot, WriteError};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Expiry, Instant};

use super::IntentReads;
use crate::envelope::{Attempt, Cause, Content, Envelope, Event, Intent, Pending};
use crate::streams::StreamStatus;
use crate::tables::LeasedTable;
use crate::transactions::{self, AttemptState};
use crate::{Error, ErrorKind, InjectedBug, Receipts, Store, indexes, receipts, store, streams};

/// Maximum number of times that one call finds the item changed by another writer.
const ROUNDS_MAX: usize = 32;

/// An envelope at one revision. An item without a value has an empty envelope.
#[derive(Debug, Clone)]
pub(crate) struct StoredItem {
    pub(crate) revision: Revision,
    pub(crate) envelope: Envelope,
}

/// The result of [`LeasedTable::replace`].
pub(crate) enum Replacement {
    Applied(StoredItem),
    /// The item has changed. The write never takes effect.
    Conflict(StoredItem),
    /// The write may take effect until the item changes. This is the item at a later read.
    Unknown(StoredItem),
}

impl Replacement {
    pub(super) fn into_item(self) -> StoredItem {
        let (Self::Applied(item) | Self::Conflict(item) | Self::Unknown(item)) = self;
        item
    }
}

/// The purpose for which an item is settled.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// The caller is about to replace the envelope, so a published event may stay in it.
    Write,
    /// Like `Write`, for an item that is only guessed. Nothing may be done to settle it.
    Guess,
    /// The caller leaves the item as it is, so a published event is cleared.
    Clean,
    /// Like `Clean`, for a caller that knows the outcome of this attempt, and so need not read its record.
    Finish(&'a Attempt, AttemptState),
}

fn too_many_changes() -> Error {
    Error::new(ErrorKind::Throttling, "the item is being changed by too many requests; retry")
}

impl<S: Store> LeasedTable<S> {
    /// Reads and decodes an item.
    pub(crate) async fn get(&self, address: &Address) -> Result<StoredItem, Error> {
        self.decode(address, &store::read(&self.store, address).await?)
    }

    /// Decodes the item at `address`. The error names the item's key, which the caller of a scan cannot know.
    pub(crate) fn decode(&self, address: &Address, stored: &Snapshot) -> Result<StoredItem, Error> {
        let table = self.definition();
        let envelope = stored.value.as_ref().map(Envelope::decode).transpose().map_err(|error| {
            let key = table.key_schema.decode(address).and_then(|key| serde_json::to_string(&key).ok());
            let key = key.unwrap_or_else(|| format!("that is stored as \"{}\"", address.key().escape_ascii()));
            let remedy = format!("to remove it, send an unconditional DeleteItem to {} with the key {key}", table.name);
            Error::new(error.kind, format!("{error}; {remedy}"))
        })?;
        Ok(StoredItem { revision: stored.revision, envelope: envelope.unwrap_or_default() })
    }

    /// Returns the envelope that a reader shows: its content is that of the intent, if the transaction has committed.
    pub(crate) async fn visible(&self, address: &Address, item: StoredItem) -> Result<Envelope, Error> {
        self.visible_with(address, item, &mut IntentReads::default()).await
    }

    /// Like [`Self::visible`], but repeats none of `reads`, and adds the states of the attempts that it reads.
    pub(crate) async fn visible_with(
        &self,
        address: &Address,
        item: StoredItem,
        reads: &mut IntentReads,
    ) -> Result<Envelope, Error> {
        match &item.envelope.pending {
            Some(Pending::Intent(Intent { change: Some(_), .. })) => {
                Box::pin(self.read_intent(address, item, reads)).await
            }
            Some(Pending::Event(event)) => {
                streams::notice(self, address, event);
                Ok(item.envelope)
            }
            _ => Ok(item.envelope),
        }
    }

    async fn read_intent(
        &self,
        address: &Address,
        mut item: StoredItem,
        reads: &mut IntentReads,
    ) -> Result<Envelope, Error> {
        for _ in 0..ROUNDS_MAX {
            let Some(Pending::Intent(Intent { attempt, change: Some(change) })) = item.envelope.pending.take() else {
                return Ok(item.envelope);
            };
            let state = match reads.outcomes.get(&attempt.id).copied() {
                Some(state) => state,
                None => transactions::read_state(self, &attempt).await?,
            };
            reads.outcomes.insert(attempt.id, state);
            match state {
                AttemptState::Pending => return Ok(item.envelope),
                AttemptState::Committed => return Ok(Envelope { content: change, ..item.envelope }),
                AttemptState::Ended if self.has_bug(InjectedBug::NoReread) => return Ok(item.envelope),
                // A transaction that commits ends only after it has installed its intents.
                AttemptState::Ended => {
                    let current = match reads.second_reads.remove(&(address.clone(), item.revision)) {
                        Some(current) => current,
                        None => self.get(address).await?,
                    };
                    if current.revision == item.revision {
                        return Ok(item.envelope);
                    }
                    item = current;
                }
            }
        }
        Err(too_many_changes())
    }

    /// Returns the write that stores `envelope`, once it may be sent.
    pub(super) async fn change_to(&self, envelope: &Envelope) -> Change {
        if !envelope.is_vacant() {
            return Change::put(envelope.encode());
        }
        if !envelope.is_empty() {
            // The writer archives the receipts next. If it crashes, the envelope ends with them.
            let expires_at = Expiry::relative(receipts::WINDOW).expect("the TTL is valid");
            return Change::Put { value: envelope.encode(), expires_at, preserved_time: None };
        }
        // An absent item names no version. A node with an older lease could change it next, and leave a gap among the
        // item's records in a stream that only one of the two nodes writes to.
        let is_changing = |status| matches!(status, StreamStatus::Enabling | StreamStatus::Disabling);
        if self.definition().streams.iter().any(|stream| is_changing(stream.status)) {
            Box::pin(self.store.sleep_until(self.older_leases_end())).await;
        }
        // Unlike an empty envelope, a delete is accepted over a storage quota and on a full disk.
        Change::Delete
    }

    /// Stores `envelope` if the item still has the revision `basis`. The receipts must be those of that revision.
    pub(crate) async fn replace(
        &self,
        address: &Address,
        basis: Revision,
        mut envelope: Envelope,
    ) -> Result<Replacement, Error> {
        if envelope.is_vacant() && !envelope.is_empty() {
            envelope.receipts = Box::pin(receipts::archive(self, address, basis, &envelope.receipts)).await?;
        }
        let change = self.change_to(&envelope).await;
        match registers::write(&self.store, address.clone(), Condition::Revision(basis), change).await {
            Ok(decision) => match decision.current.map(Snapshot::from_reply::<S>) {
                None => Ok(Replacement::Applied(StoredItem { revision: decision.revision, envelope })),
                Some(Ok(current)) => self.decode(address, &current).map(Replacement::Conflict),
                Some(Err(error)) => Err(Error::from_store::<S>(&error)),
            },
            Err(WriteError::OutcomeUnknown { .. }) => self.get(address).await.map(Replacement::Unknown),
            Err(WriteError::NotApplied(error)) => Err(Error::from_store::<S>(&error)),
        }
    }

    /// Settles an item under a definition that is current, and returns it without any pending work.
    ///
    /// Fails with `TransactionConflict` if a pending transaction holds the item.
    pub(crate) async fn settle(
        &mut self,
        address: &Address,
        item: StoredItem,
        purpose: Purpose<'_>,
    ) -> Result<StoredItem, Error> {
        self.renew(item.envelope.definition_version).await?;
        if !item.envelope.is_transient() && indexes::is_complete(self.definition(), &item.envelope.content) {
            return Ok(item);
        }
        if matches!(purpose, Purpose::Guess) {
            return Err(Error::new(ErrorKind::ServiceUnavailable, "the item must be read to be settled"));
        }
        Box::pin(self.finish_pending(address, item, purpose)).await
    }

    /// Like [`Self::settle`] for [`Purpose::Clean`], but waits for pending transactions until `deadline`.
    pub(crate) async fn settle_by(
        &mut self,
        address: &Address,
        mut item: StoredItem,
        deadline: Instant,
    ) -> Result<StoredItem, Error> {
        let started = self.store.instant();
        loop {
            let result = self.settle(address, item, Purpose::Clean).await;
            if !self.wait_if_held(address, &result, started, deadline).await {
                return result;
            }
            item = self.get(address).await?;
        }
    }

    async fn finish_pending(
        &mut self,
        address: &Address,
        mut item: StoredItem,
        purpose: Purpose<'_>,
    ) -> Result<StoredItem, Error> {
        let is_write = matches!(purpose, Purpose::Write);
        let mut published = None;
        for _ in 0..ROUNDS_MAX {
            self.renew(item.envelope.definition_version).await?;
            let is_complete = indexes::is_complete(self.definition(), &item.envelope.content)
                || is_write && self.has_bug(InjectedBug::NoChangeSkipsSettle);
            let must_clear = match item.envelope.pending.take() {
                None => !is_write && item.envelope.is_transient(),
                Some(Pending::Intent(intent)) => {
                    item = self.resolve_intent(address, item, intent, purpose).await?;
                    continue;
                }
                Some(Pending::Event(_)) if is_write && self.has_bug(InjectedBug::WriteOverEvent) => false,
                // The events of later changes are left to their writers, or a busy item would never count as settled.
                Some(Pending::Event(event))
                    if !is_write && is_complete && published.is_some_and(|id| id != event.id) =>
                {
                    false
                }
                Some(Pending::Event(event)) => {
                    if published.replace(event.id) != Some(event.id) {
                        streams::publish(self, address, &event, item.envelope.content.image.as_ref()).await?;
                    }
                    !is_write
                }
            };
            if is_complete && !must_clear {
                return Ok(item);
            }
            item = self.add_missing_entries(address, item).await?;
        }
        Err(too_many_changes())
    }

    /// Stores the item with all of its entries, and without pending work. Returns the item after that attempt.
    async fn add_missing_entries(&self, address: &Address, item: StoredItem) -> Result<StoredItem, Error> {
        let content = indexes::add_entries(self, address, &item, item.envelope.content.image.clone()).await?;
        let envelope = self.envelope(content.clone(), None, &item.envelope.receipts);
        let replacement = self.replace(address, item.revision, envelope).await?;
        if matches!(replacement, Replacement::Conflict(_)) {
            indexes::delete_entries(self, address, &content, &item.envelope.content);
        }
        Ok(replacement.into_item())
    }

    /// Installs or removes an intent, which the caller has taken out of `item`. Returns the item after that attempt.
    async fn resolve_intent(
        &self,
        address: &Address,
        item: StoredItem,
        intent: Intent,
        purpose: Purpose<'_>,
    ) -> Result<StoredItem, Error> {
        let state = match purpose {
            Purpose::Finish(attempt, state) if *attempt == intent.attempt => state,
            _ => transactions::read_state(self, &intent.attempt).await?,
        };
        let Envelope { content: old, receipts, .. } = item.envelope;
        let (kept, dropped, event) = match (state, intent.change) {
            (AttemptState::Pending, _) => {
                return Err(Error { held_at: Some(item.revision), ..Error::transaction_conflict() });
            }
            (AttemptState::Committed, Some(new)) => {
                let event = self.event_for(address, &old, Cause::User).await?;
                (new, old, event)
            }
            // If the transaction has committed and ended, it has changed the revision, and the write fails.
            (_, change) => (old, change.unwrap_or_default(), None),
        };
        let may_stay = matches!(purpose, Purpose::Write) && event.is_none();
        let replacement =
            match self.replace(address, item.revision, self.envelope(kept.clone(), event, &receipts)).await {
                // A delete needs no space, and replaces the intent too. The read checks the revision instead.
                Err(error) if may_stay && error.kind == ErrorKind::InsufficientStorage => {
                    let current = self.get(address).await?;
                    let resolved =
                        StoredItem { revision: item.revision, envelope: self.envelope(kept, None, &receipts) };
                    return Ok(if current.revision == item.revision { resolved } else { current });
                }
                result => result?,
            };
        if matches!(replacement, Replacement::Applied(_)) {
            indexes::delete_entries(self, address, &dropped, &kept);
        }
        Ok(replacement.into_item())
    }

    /// Returns the event for a change of the item that has the content `old`, if the table has a stream.
    pub(super) async fn event_for(
        &self,
        address: &Address,
        old: &Content,
        cause: Cause,
    ) -> Result<Option<Event>, Error> {
        let Some(stream) = self.definition().open_stream() else { return Ok(None) };
        Box::pin(streams::new_event(self, stream, address, old.image.clone(), cause)).await.map(Some)
    }

    /// Removes the expired receipts of a settled item, if they are worth a write.
    pub(crate) async fn remove_expired_receipts(&self, address: &Address, item: &StoredItem) -> Result<(), Error> {
        if item.envelope.receipts.are_wasteful(self.store.now()) {
            // Settling may have left the event of a later write, and only the stored envelope shows that.
            let StoredItem { revision, mut envelope } = self.get(address).await?;
            envelope.receipts = envelope.receipts.unexpired(self.store.now());
            self.replace(address, revision, envelope).await?;
        }
        Ok(())
    }

    /// Returns an envelope of the current definition, which keeps `receipts` unless they have expired.
    pub(super) fn envelope(&self, content: Content, event: Option<Event>, receipts: &Receipts) -> Envelope {
        Envelope {
            definition_version: self.definition().version,
            content,
            pending: event.map(Pending::Event),
            receipts: receipts.unexpired(self.store.now()),
        }
    }
}
