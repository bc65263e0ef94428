//! The effect of a write on an item, as a pure function.
//!
//! A *batch* here is the writes that share one compare-and-set in the queue of an item, and not a `BatchWriteItem`.
//! They are applied to one [`Image`], which the batch stores once.

use std::sync::Arc;

use quorate_model::registers::Snapshot;
use quorate_protocol::access::Overhead;
use quorate_protocol::types::{Address, WallTime};

use super::options::{ReturnOptions, ReturnValues};
use crate::capacity::{Capacity, IndexCapacity, ReturnConsumedCapacity};
use crate::envelope::{Cause, EVENT_CHANGES_MAX, Step};
use crate::expression::{Condition, Update};
use crate::indexes::IndexDefinition;
use crate::tables::TableDefinition;
use crate::value::{Image, Item, Value};
use crate::{Error, ErrorKind, ResponseQuota, StorageQuota, indexes, sweeper};

/// The total size of the items after which a batch takes no more writes: ten of the largest. An update copies its item,
/// so this bounds both the time for which a batch occupies its thread and the memory of its return values.
const BATCH_BYTES_MAX: usize = 4_000 * 1024;
/// The total size of the old and new images of an event after which a batch takes no more writes. With one more of the
/// largest size, the envelope and the slot with the records still fit the 2 MiB of a value.
const EVENT_BYTES_MAX: usize = 128 * 1024;
/// The approximate size of a stored item apart from its address and its attributes.
const RECORD_BYTES: usize = 100;

/// The change that a write asks for.
pub(crate) enum Action {
    Put(Image),
    /// A put that leaves an existing item as it is, and still succeeds.
    PutIfAbsent(Image),
    Update {
        key: Item,
        update: Update,
    },
    Delete {
        key: Item,
    },
    /// No change, for the `ConditionCheck` of a transaction.
    Check {
        key: Item,
    },
    /// A delete that applies only if the item's TTL has passed at `now`.
    Expire {
        key: Item,
        now: WallTime,
    },
}

/// A validated write to one item.
pub(crate) struct ItemWrite {
    pub(crate) action: Action,
    pub(crate) condition: Option<Condition>,
    pub(crate) options: ReturnOptions,
}

/// The result of a write whose condition held.
pub(crate) struct Written {
    /// The attributes that `ReturnValues` asks for, unless there are none.
    pub(crate) attributes: Option<Image>,
    /// The capacity in the table itself.
    pub(crate) capacity: Capacity,
    /// The size of the item after the write.
    pub(crate) bytes: usize,
    /// The capacity in the indexes, if the options ask for the consumed capacity.
    pub(crate) index_capacity: IndexCapacity,
    /// Whether the write, or an attempt that it repeats, may have changed the item. If not, its request may still
    /// report that it had no effect.
    pub(crate) is_change: bool,
    /// The item with the intent, if the write was stored as one.
    pub(crate) intent: Option<Snapshot>,
}

impl Action {
    /// Checks the action against the keys of `table` and of its indexes, and returns the address of its item.
    pub(crate) fn address(&self, table: &TableDefinition) -> Result<Address, Error> {
        let address = self.primary_address(table)?;
        if let Self::Put(item) | Self::PutIfAbsent(item) = self {
            indexes::check_item(table, None, item)?;
        }
        Ok(address)
    }

    /// Like [`Self::address`], but checks only against the primary key, which never changes.
    pub(crate) fn primary_address(&self, table: &TableDefinition) -> Result<Address, Error> {
        let schema = &table.key_schema;
        let key = match self {
            Self::Put(item) | Self::PutIfAbsent(item) => schema.encode_item_key(item)?,
            Self::Update { key, .. } | Self::Delete { key } | Self::Check { key } | Self::Expire { key, .. } => {
                schema.encode_key(key)?
            }
        };
        if let Self::Update { update, .. } = self {
            update.check_key(schema)?;
        }
        Ok(key.address(table.storage()))
    }

    /// Returns the item that results from applying the action to `old`.
    fn apply(&self, table: &TableDefinition, old: Option<&Image>) -> Result<Option<Image>, Error> {
        match self {
            Self::PutIfAbsent(_) if old.is_some() => Ok(old.cloned()),
            Self::Put(item) | Self::PutIfAbsent(item) => {
                indexes::check_item(table, None, item).map(|()| Some(item.clone()))
            }
            // As at AWS, the paths of such an update need not exist.
            Self::Update { update, .. } if old.is_none() && !update.creates_item() => Ok(None),
            Self::Update { key, update } => {
                let new = match old {
                    Some(old) => update.apply_to(old)?,
                    None => update.apply(key)?.into(),
                };
                // Without an index, neither image is decoded whole.
                if !table.indexes.is_empty() {
                    indexes::check_item(table, Some(old.map_or(&Item::new(), |old| old)), &new)?;
                }
                Ok(Some(new))
            }
            Self::Delete { .. } => Ok(None),
            Self::Check { .. } => Ok(old.cloned()),
            Self::Expire { now, .. } => Ok(old.filter(|old| !sweeper::is_expired(table, old, *now)).cloned()),
        }
    }
}

impl ItemWrite {
    /// Returns whether the write can remove an item that cannot be decoded, because nothing depends on its attributes.
    fn is_blind_delete(&self) -> bool {
        matches!(self.action, Action::Delete { .. })
            && self.condition.is_none()
            && self.options.values == ReturnValues::None
    }

    fn check_condition(&self, old: Option<&Image>, response: Option<&dyn ResponseQuota>) -> Result<(), Error> {
        let Some(condition) = &self.condition else { return Ok(()) };
        if old.map_or_else(|| condition.holds(&Item::new()), |old| condition.holds_for(old)) {
            return Ok(());
        }
        let item = old.filter(|_| self.options.values_on_failure == ReturnValues::AllOld);
        reserve_response(response, item)?;
        Err(condition_failed(item.map(Image::undecoded)))
    }

    pub(super) fn returned_attributes(&self, old: Option<&Image>, new: Option<&Image>) -> Option<Image> {
        let updated = |update: &Update, image| Image::from(update.updated(&update.named_attributes(image)));
        let attributes = match (self.options.values, &self.action) {
            (ReturnValues::AllOld, _) => old?.clone(),
            (ReturnValues::AllNew, _) => new?.clone(),
            (ReturnValues::UpdatedOld, Action::Update { update, .. }) => updated(update, old?),
            (ReturnValues::UpdatedNew, Action::Update { update, .. }) => updated(update, new?),
            _ => return None,
        };
        (attributes.size() > 0).then(|| attributes.undecoded())
    }
}

/// Returns the error of a failed condition, which carries `item`.
pub(super) fn condition_failed(item: Option<Image>) -> Error {
    Error { item, ..Error::new(ErrorKind::ConditionalCheckFailed, "The conditional request failed") }
}

/// Reserves the memory for a response that returns `item`.
pub(super) fn reserve_response(quota: Option<&dyn ResponseQuota>, item: Option<&Image>) -> Result<(), Error> {
    quota.zip(item).map_or(Ok(()), |(quota, item)| quota.reserve(item.to_json().len()))
}

/// The storage quota of a table, as it applies to one write.
pub(super) struct ItemQuota {
    table: Arc<dyn StorageQuota>,
    /// The bytes that the item takes in addition to its attributes.
    record_bytes: usize,
    /// The size of the item's tombstone.
    tombstone_bytes: usize,
    /// The growth that was admitted so far. A write is evaluated again after each conflict, but counts only once.
    admitted: usize,
    /// The overhead of each kind that was counted so far.
    counted: [usize; 3],
}

impl ItemQuota {
    pub(super) fn new(table: Arc<dyn StorageQuota>, address: &Address) -> Self {
        let record_bytes = RECORD_BYTES + address.key().len() + address.sort().len();
        Self { table, record_bytes, tombstone_bytes: Overhead::record_bytes(address), admitted: 0, counted: [0; 3] }
    }

    /// Estimates the bytes that an item takes with its index entries.
    fn stored_bytes(&self, table: &TableDefinition, item: &Image) -> usize {
        let indexes = table.indexes.iter().filter(|index| index.lists(item));
        let keys = indexes.clone().flat_map(IndexDefinition::key_attributes).filter_map(|key| item.get(&key.name));
        item.size() + (1 + indexes.count()) * self.record_bytes + keys.map(Value::size).sum::<usize>()
    }

    /// Admits a change that leaves an item. Only growth counts, so that clients can still shrink items and renew locks
    /// in a full table. Stream records have a limit of their own.
    fn admit(&mut self, table: &TableDefinition, old: Option<&Image>, new: &Image) -> Result<(), Error> {
        let old_bytes = old.map_or(0, |old| self.stored_bytes(table, old));
        let growth = self.stored_bytes(table, new).saturating_sub(old_bytes);
        if growth > self.admitted {
            self.table.admit((growth - self.admitted) as u64)?;
            self.admitted = growth;
        }
        self.require_room()
    }

    pub(super) fn require_room(&self) -> Result<(), Error> {
        self.table.require_room()
    }

    /// Counts the overhead of a write that is stored, with a receipt of `receipt_bytes`.
    pub(super) fn add_overhead(&mut self, table: &TableDefinition, write: &StoredWrite<'_>, receipt_bytes: usize) {
        let StoredWrite { old, new, is_intent } = *write;
        let entries = |item: Option<&Image>, other: Option<&Image>| -> usize {
            let Some(item) = item else { return 0 };
            let indexes = table.indexes.iter().filter(|index| index.lists(item));
            let changed = indexes.filter(|index| other.is_none_or(|other| !index.has_same_key(item, other)));
            let keys = |index: &IndexDefinition| -> usize {
                index.key_attributes().filter_map(|key| item.get(&key.name)).map(Value::size).sum()
            };
            changed.map(|index| self.tombstone_bytes + keys(index)).sum()
        };
        let created = entries(new, old) + if old.is_none() { self.tombstone_bytes } else { 0 };
        let mut tombstones = entries(old, new);
        if new.is_none() {
            // The item's receipts move to a row of the archive.
            tombstones += self.tombstone_bytes + Overhead::RECORD_BYTES;
        } else if is_intent {
            // An abort deletes the new records without a request.
            tombstones += created;
        }
        if table.open_stream().is_some() {
            tombstones += Overhead::RECORD_BYTES;
        }
        let amounts =
            [(Overhead::Unmeasured, created), (Overhead::Receipts, receipt_bytes), (Overhead::Tombstones, tombstones)];
        for ((kind, bytes), counted) in amounts.into_iter().zip(&mut self.counted) {
            self.table.add_overhead(kind, bytes.saturating_sub(*counted) as u64);
            *counted = bytes.max(*counted);
        }
    }
}

/// The item before and after a write that stores a change, an intent or only a receipt.
pub(super) struct StoredWrite<'a> {
    pub(super) old: Option<&'a Image>,
    pub(super) new: Option<&'a Image>,
    pub(super) is_intent: bool,
}

/// An item with the changes that a batch has made so far.
pub(super) struct ItemDraft {
    /// The item, or the reason why its envelope cannot be decoded.
    image: Result<Option<Image>, Error>,
    /// The size of `image`.
    bytes: usize,
    /// The origin of the latest change.
    cause: Cause,
    /// Whether any write has changed the item, even if another has changed it back. The revision must then rise, or an
    /// earlier write with an unknown outcome could still take effect.
    is_changed: bool,
    /// The sum of the item's sizes in all writes so far, and of the work of their conditions.
    batch_bytes: usize,
    /// The changes so far, if the table has a stream.
    steps: Vec<Step>,
    /// The size of their old images.
    step_bytes: usize,
}

impl ItemDraft {
    /// Starts a batch on the stored image, or on an envelope that cannot be decoded.
    pub(super) fn new(image: Result<Option<Image>, Error>) -> Self {
        let bytes = image.iter().flatten().map(Image::size).sum();
        Self { image, bytes, cause: Cause::User, is_changed: false, batch_bytes: 0, steps: Vec::new(), step_bytes: 0 }
    }

    /// Returns whether the batch has done enough work, so that other writes must wait for the next one.
    pub(super) const fn is_full(&self) -> bool {
        let is_event_full = self.steps.len() >= EVENT_CHANGES_MAX || self.step_bytes + self.bytes >= EVENT_BYTES_MAX;
        self.batch_bytes >= BATCH_BYTES_MAX || !self.steps.is_empty() && is_event_full
    }

    /// Counts a write that is answered without being applied, which may copy the item too.
    pub(super) const fn count_replay(&mut self) {
        self.batch_bytes += self.bytes;
    }

    /// Returns the changes that need a stream record.
    pub(super) fn steps(&self) -> &[Step] {
        &self.steps
    }

    pub(super) const fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Makes the batch store the item, even if no write changes it.
    pub(super) const fn mark_changed(&mut self) {
        self.is_changed = true;
    }

    /// Returns the item as the writes so far have left it.
    pub(super) fn image(&self) -> Option<Image> {
        self.image.as_ref().ok()?.clone()
    }

    pub(super) const fn cause(&self) -> Cause {
        self.cause
    }

    /// Applies `write`. After an error, the item is unchanged.
    pub(super) fn apply(
        &mut self,
        write: &ItemWrite,
        table: &TableDefinition,
        quota: Option<&mut ItemQuota>,
        response: Option<&dyn ResponseQuota>,
    ) -> Result<Written, Error> {
        self.batch_bytes += self.bytes + write.condition.as_ref().map_or(0, |condition| condition.work(self.bytes));
        let old = match &self.image {
            Ok(image) => image.as_ref(),
            Err(_) if write.is_blind_delete() => None,
            Err(error) => return Err(error.clone()),
        };
        write.check_condition(old, response)?;
        let new = write.action.apply(table, old)?;
        let attributes = write.returned_attributes(old, new.as_ref());
        // Once the write is applied, it is too late to refuse it.
        reserve_response(response, attributes.as_ref())?;
        let new_bytes = new.as_ref().map_or(0, Image::size);
        let is_change = self.image.is_err() || new.as_ref() != old;
        if let (true, Some(quota), Some(new)) = (is_change, quota, &new) {
            quota.admit(table, old, new)?;
        }
        let index_capacity = match write.options.capacity {
            None | Some(ReturnConsumedCapacity::None) => IndexCapacity::default(),
            Some(_) if table.indexes.is_empty() => IndexCapacity::default(),
            Some(_) => IndexCapacity::write(table, old.map(|old| &**old), new.as_deref()),
        };
        if is_change {
            self.is_changed = true;
            self.cause = if matches!(write.action, Action::Expire { .. }) { Cause::Ttl } else { Cause::User };
            // Both images are absent if the write removes an envelope that cannot be decoded.
            if table.open_stream().is_some() && (old.is_some() || new.is_some()) {
                self.steps.push(Step { cause: self.cause, old_image: old.cloned() });
                self.step_bytes += self.bytes;
            }
        }
        let old_bytes = std::mem::replace(&mut self.bytes, new_bytes);
        self.batch_bytes += self.bytes.saturating_sub(old_bytes);
        self.image = Ok(new);
        Ok(Written {
            bytes: new_bytes,
            attributes,
            capacity: Capacity::write(old_bytes.max(self.bytes)),
            index_capacity,
            is_change,
            intent: None,
        })
    }
}
