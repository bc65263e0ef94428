//! The calls of the simulated applications. Each runs the code that the HTTP API and the Rust client run, and records
//! its arguments and result. A written value is the index of its call in the key's history.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_history::Quorum;
use quorate_history::models::{Action, Call, Changes};
use quorate_model::item_store::{Attempt, ItemStore as _, QuorumOptions};
use quorate_model::records::{AttributeValue, Attributes, RecordUpdate};
use quorate_model::registers::{Edit, Lock, LockError, WriteError, update};
use quorate_model::row::{Cell, CellSelection, CellWrite, ColumnFamily, RowBuilder, RowStore};
use quorate_model::set::{self, SetWrite};
use quorate_protocol::types::{Expiry, Strictness, WriteId};
use quorate_protocol::wire::{FailureCode, WriteMode};

use super::options::{Model, ModelOptions};
use crate::checkers::models::{COLUMN_VERSIONS, ModelKey};
use crate::rng::SimRng;
use crate::workload::item_store::{RequestFailed, SimItemStore};

/// The number of attributes of a record, values of a set, and columns of a row.
const FIELDS: usize = 4;
/// The timeout of an update, and the longest wait for a lock.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of times that an application that retries its calls tries one.
const TRIES_MAX: usize = 3;
/// The interval at which the holder of a lock checks its lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The state of an application during one call.
pub(super) struct Application {
    pub(super) store: SimItemStore,
    pub(super) key: Rc<ModelKey>,
    pub(super) options: ModelOptions,
    pub(super) rng: SimRng,
    pub(super) strictness: Strictness,
}

impl Application {
    /// Makes a random call.
    pub(super) async fn call(mut self) -> Result<(), RequestFailed> {
        match self.key.model {
            Model::Lock => self.hold_lock(Duration::from_secs(1)).await,
            _ if self.rng.chance(400_000) => self.read().await,
            // Concurrent calls through one store share a write.
            Model::Update => join_all((0..self.rng.between(1, 3)).map(|_| self.append())).await.into_iter().collect(),
            Model::Record | Model::Set | Model::Row | Model::Column => self.write().await,
        }
    }

    /// Reads everything under the key. A lock is acquired instead, with a lease that suits the slowest network.
    pub(super) async fn read(mut self) -> Result<(), RequestFailed> {
        let began = self.now();
        let page_size = self.rng.pick(&[2, 100]);
        let address = self.key.address.clone();
        let action = match self.key.model {
            Model::Record => {
                let attributes = Attributes::read(&self.store.get(self.quorum().get(address)).await?.versions)?;
                let fields = attributes.iter().map(|(name, value)| (parse(name), parse(value.as_json())));
                Action::ReadFields(fields.collect())
            }
            Model::Set => Action::ReadFields(self.read_set(page_size).await?),
            Model::Row => {
                let cells = self.read_row(page_size).await?;
                Action::ReadFields(cells.iter().map(|cell| (parse(&cell.column.name), parse(&cell.value))).collect())
            }
            Model::Column => {
                Action::ReadList(self.read_row(page_size).await?.iter().rev().map(|cell| parse(&cell.value)).collect())
            }
            Model::Update => parse_list(update(&self.store, address, TIMEOUT, |_| Edit::Keep).await?.new),
            Model::Lock => return self.hold_lock(TIMEOUT).await,
        };
        self.end(self.begin(action, began));
        Ok(())
    }

    async fn read_set(&self, page_size: u16) -> Result<BTreeMap<usize, usize>, RequestFailed> {
        let mut values = BTreeMap::new();
        let mut after = None;
        loop {
            let (page, next) =
                set::read(&self.store, &self.key.address, self.quorum(), page_size, after.as_ref()).await?;
            values.extend(page.iter().map(|(value, _)| (parse(value), 0)));
            let Some(next) = next else { return Ok(values) };
            after = Some(next);
        }
    }

    async fn read_row(&self, page_size: u16) -> Result<Vec<Cell>, RequestFailed> {
        let mut cells = Vec::new();
        let mut after = None;
        loop {
            let builder = RowBuilder::new(2 * COLUMN_VERSIONS, page_size.into());
            let (page, next) = self.row().read(&CellSelection::Row, builder, after.as_ref()).await?;
            cells.extend(page);
            let Some(next) = next else { return Ok(cells) };
            after = Some(next);
        }
    }

    async fn write(mut self) -> Result<(), RequestFailed> {
        if self.rng.chance(self.options.sloppy) {
            self.strictness = Strictness::Sloppy;
        }
        let action = self.choose_write();
        let call = self.begin(action.clone(), self.now());
        let mut write_id = self.store.new_write_id();
        self.key.write_ids.borrow_mut().insert(write_id, call);
        // A delete of cells has no write ID of its own, so a second try would be another call.
        let has_id = match &action {
            Action::Write(changes) if self.key.model == Model::Row => changes.values().all(Option::is_some),
            Action::Delete => self.key.model == Model::Record,
            _ => true,
        };
        let tries = if self.options.retry_calls && has_id { TRIES_MAX } else { 1 };
        self.store.state().supplied_id = (tries > 1).then_some(write_id);
        let mut attempt = Attempt::First;
        let mut failures = 0;
        while failures < tries {
            match self.try_write(&action, write_id, attempt).await {
                Ok(None) => {
                    self.end(call);
                    return Ok(());
                }
                Ok(Some(next_write_id)) => {
                    write_id = next_write_id;
                    self.key.write_ids.borrow_mut().insert(write_id, call);
                }
                Err(_) => failures += 1,
            }
            attempt = Attempt::Repeat;
        }
        Err(RequestFailed(FailureCode::OutcomeUnknown))
    }

    fn choose_write(&mut self) -> Action {
        let unique = self.key.call_count();
        let field = self.rng.index(FIELDS);
        let value = (!self.rng.chance(self.options.removals)).then_some(unique);
        match self.key.model {
            Model::Set => Action::Write([(field, value.and(Some(0)))].into()),
            _ if value.is_none() && self.rng.chance(300_000) => Action::Delete,
            Model::Record if value.is_none() && self.rng.chance(300_000) => {
                Action::Write((0..FIELDS).map(|it| (it, (it == field).then_some(unique))).collect())
            }
            Model::Record if self.rng.chance(200_000) => {
                Action::Patch([(field, value), ((field + 1) % FIELDS, Some(unique))].into())
            }
            Model::Record => Action::Patch([(field, value)].into()),
            Model::Row => Action::Write([(field, value)].into()),
            _ => Action::Append(unique),
        }
    }

    /// Makes one attempt. Returns another write ID if the write has to start again.
    async fn try_write(
        &self,
        action: &Action,
        write_id: WriteId,
        attempt: Attempt,
    ) -> Result<Option<WriteId>, RequestFailed> {
        let address = self.key.address.clone();
        let quorum = self.quorum();
        match (self.key.model, action) {
            (Model::Record, Action::Patch(changes) | Action::Write(changes)) => {
                let mut update = record_update(changes);
                update.replace = matches!(action, Action::Write(_));
                let supplied = self.options.retry_calls.then_some(Attempt::Repeat);
                update.write(&self.store, (address, write_id), supplied, quorum, None, TIMEOUT).await?;
            }
            (Model::Record, Action::Delete) => {
                let empty = (Bytes::new(), Expiry::NEVER);
                self.store.put(quorum.put((address, write_id), WriteMode::DeleteCurrent, empty, Bytes::new())).await?;
            }
            (Model::Set, Action::Write(changes)) => {
                for (field, value) in changes {
                    // One value is too long for a sort key.
                    let member = if *field == 0 { "0".repeat(1_100) } else { field.to_string() };
                    let write = if value.is_some() { SetWrite::add } else { SetWrite::remove };
                    self.store.put(write(&address, member.into()).into_request(quorum, write_id)).await?;
                }
            }
            (Model::Row, Action::Write(changes)) => {
                for (field, value) in changes {
                    self.write_cell(1, *field, *value, write_id, attempt).await?;
                }
            }
            (Model::Column, Action::Append(value)) => {
                return self.write_cell(COLUMN_VERSIONS, 0, Some(*value), write_id, attempt).await;
            }
            (Model::Row | Model::Column, Action::Delete) => {
                self.row().delete(&CellSelection::Row).await?;
            }
            other => unreachable!("no application chooses {other:?}"),
        }
        Ok(None)
    }

    /// Writes a cell, or deletes the column if there is no value.
    async fn write_cell(
        &self,
        versions: u16,
        column: usize,
        value: Option<usize>,
        write_id: WriteId,
        attempt: Attempt,
    ) -> Result<Option<WriteId>, RequestFailed> {
        let family = ColumnFamily::new("family", versions)?;
        let column = Bytes::from(column.to_string());
        let Some(value) = value else {
            return self.row().delete(&CellSelection::Column(family.column(column))).await.map(|_| None);
        };
        let cell = CellWrite { family: &family, column, time: None, value: value.to_string().into() };
        Ok(self.row().put_attempt(cell, write_id, attempt).await?.err().map(|newer| newer.next_write_id))
    }

    async fn append(&self) -> Result<(), RequestFailed> {
        let began = self.now();
        let call = self.begin(Action::Append(self.key.call_count()), began);
        let function = move |old: Option<&Bytes>| {
            Edit::Put([old.cloned().unwrap_or_default(), format!("{call} ").into()].concat().into())
        };
        let result = update(&self.store, self.key.address.clone(), TIMEOUT, function).await;
        if matches!(result, Err(WriteError::NotApplied(_))) {
            self.key.history.borrow_mut().calls[call].action = Action::Refused(call);
        }
        self.end(self.begin(parse_list(result?.new), began));
        self.end(call);
        Ok(())
    }

    /// Acquires the lock, and records the period in which the guard claims to hold it.
    async fn hold_lock(mut self, lease: Duration) -> Result<(), RequestFailed> {
        let is_shared = self.rng.chance(300_000);
        let lock = Lock::new(self.store.clone(), self.key.address.clone()).lease(lease).wait(TIMEOUT);
        let guard = if is_shared { lock.shared() } else { lock }.acquire().await.map_err(lock_error)?;
        let call = self.begin(Action::Hold { token: guard.token().as_u64(), is_shared }, self.now());
        for _ in 0..self.rng.pick(&[1, 1, 1, 1, 8, 30]) {
            // If the client crashes or is suspended now, it counts as a holder for as long as the guard has promised.
            let lease_end = self.store.instant().after(guard.remaining()).as_nanos() / 1_000;
            self.key.history.borrow_mut().calls[call].ended = Some(lease_end);
            self.store.sleep(LEASE_CHECK_INTERVAL).await;
            if guard.remaining().is_zero() {
                return Err(RequestFailed(FailureCode::TimedOut));
            }
        }
        self.end(call);
        guard.release().await.map_err(lock_error)
    }

    /// Adds a call to the history, and returns its index.
    fn begin(&self, action: Action, began: u64) -> usize {
        let quorum = if self.strictness == Strictness::Strict { Quorum::Strict } else { Quorum::Sloppy };
        self.key.history.borrow_mut().calls.push(Call { action, quorum, began, ended: None });
        self.key.call_count() - 1
    }

    fn end(&self, call: usize) {
        self.key.history.borrow_mut().calls[call].ended = Some(self.now());
    }

    /// Returns the virtual time in microseconds.
    fn now(&self) -> u64 {
        self.store.instant().as_nanos() / 1_000
    }

    const fn quorum(&self) -> QuorumOptions {
        QuorumOptions { r: 0, w: 0, strictness: self.strictness }
    }

    fn row(&self) -> RowStore<SimItemStore> {
        RowStore { items: self.store.clone(), row: self.key.address.clone(), quorum: self.quorum() }
    }
}

fn record_update(changes: &Changes) -> RecordUpdate {
    let mut update = RecordUpdate::default();
    for (field, value) in changes {
        match value {
            Some(value) => update.set(field.to_string(), AttributeValue::new(value).expect("a number is valid JSON")),
            None => update.remove(field.to_string()),
        }
    }
    update
}

fn lock_error(error: LockError<RequestFailed>) -> RequestFailed {
    match error {
        LockError::Store(error) => error,
        LockError::Busy => RequestFailed(FailureCode::TimedOut),
        other => unreachable!("a valid lock was rejected: {other}"),
    }
}

fn parse(text: impl AsRef<[u8]>) -> usize {
    String::from_utf8_lossy(text.as_ref()).parse().expect("the applications write only numbers")
}

fn parse_list(value: Option<Bytes>) -> Action {
    Action::ReadList(String::from_utf8_lossy(&value.unwrap_or_default()).split_whitespace().map(parse).collect())
}
