//! The calls of the simulated applications. Each runs the code that the HTTP API and the Rust client run, and records
//! its arguments and result. A written value is the index of its call in the key's history.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_history::Quorum;
use quorate_history::models::{Action, Call, Changes};
use quorate_model::expiry::Ttl;
use quorate_model::item_store::{Attempt, ItemStore as _, QuorumOptions};
use quorate_model::objects::Invocation;
use quorate_model::records::{AttributeValue, Attributes, RecordUpdate};
use quorate_model::registers::{Edit, Lock, LockError, WriteError, update};
use quorate_model::row::{Cell, CellSelection, CellWrite, ColumnFamily, RowBuilder, RowStore};
use quorate_model::set::{self, SetWrite};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Expiry, Strictness, WallTime, WriteId};
use quorate_protocol::wire::{FailureCode, WriteMode};

use super::gateway::{HttpSender, WriteReply, WriteResult};
use super::objects::SimObject;
use super::options::Model;
use crate::checkers::black_box::lists_majority;
use crate::checkers::excuses::{ClientWrite, WriteKind};
use crate::checkers::models::{COLUMN_VERSIONS, ModelKey};
use crate::node::WALL_START_MS;
use crate::options::{CLOCK_SKEW_MS_MAX_WITH_TTL, SimOptions};
use crate::rng::SimRng;
use crate::workload::http::{FOLLOW_UP_CHANCE, IdStyle};
use crate::workload::item_store::{RequestFailed, SimItemStore};

/// The number of attributes of a record, values of a set, and columns of a row.
const FIELDS: usize = 4;
/// The number of timestamps per millisecond that the clients choose for their cells.
const CELL_MICROSECONDS: u64 = 2;
/// The timeout of an update, and the longest wait for a lock.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of attempts of a write with an ID that an HTTP client makes.
const ATTEMPTS_MAX: u32 = 4;
/// The range of the TTLs of records that outlive the run, in milliseconds.
pub(super) const LONG_TTL_MS: (u64, u64) = (86_400_000, 172_800_000);
/// The interval at which the holder of a lock checks its lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// One attempt of a write, as an HTTP client sends it.
#[derive(Debug, Clone)]
pub(super) struct WriteAttempt {
    /// The index of the call in the key's history.
    call: usize,
    action: Action,
    strictness: Strictness,
    write_id: Option<WriteId>,
    attempt: Attempt,
}

/// The state of an application during one call, or of a gateway during one attempt.
pub(super) struct Application {
    pub(super) store: SimItemStore,
    pub(super) http: Option<HttpSender>,
    pub(super) key: Rc<ModelKey>,
    pub(super) options: Rc<SimOptions>,
    pub(super) rng: SimRng,
    pub(super) strictness: Strictness,
}

impl Application {
    /// Makes a random call.
    pub(super) async fn call(mut self) -> Result<(), RequestFailed> {
        if let Some(script) = self.options.load.models.script {
            return self.run_script(script).await;
        }
        let model = self.key.model;
        match model {
            Model::Lock => self.hold_lock(Duration::from_secs(1)).await,
            Model::Record if self.key.call_count() == 0 && self.chance_of_ttl(self.options.load.models.short_lived) => {
                self.create_short_lived().await
            }
            _ if self.rng.chance(400_000) => self.read().await,
            Model::Record if self.has_fixes() && self.rng.chance(self.options.load.models.reused_ids) => {
                self.reuse_id().await
            }
            // Concurrent calls through one store share a write.
            Model::Update => join_all((0..self.rng.between(1, 3)).map(|_| self.append())).await.into_iter().collect(),
            Model::Record | Model::Set | Model::Row | Model::Column | Model::Object => self.write().await,
        }
    }

    /// Reads everything under the key. A lock is acquired instead, with a lease that suits the slowest network.
    pub(super) async fn read(mut self) -> Result<(), RequestFailed> {
        let began = self.now();
        let page_size = self.rng.pick(&[2, 100]);
        let address = self.key.address.clone();
        let action = match self.key.model {
            Model::Record => return self.read_record().await.map(drop),
            Model::Set => Action::ReadFields(self.read_set(page_size).await?),
            Model::Row => {
                let cells = self.read_row(page_size).await?;
                Action::ReadFields(cells.iter().map(|cell| (parse(&cell.column.name), parse(&cell.value))).collect())
            }
            Model::Column => {
                Action::ReadList(self.read_row(page_size).await?.iter().rev().map(|cell| parse(&cell.value)).collect())
            }
            Model::Update => parse_list(update(&self.store, address, TIMEOUT, |_| Edit::Keep).await?.new),
            Model::Object => {
                let etag = SimObject::new(&self.store, &address, None).read().await?;
                Action::ReadFields(etag.iter().map(|etag| (0, parse(etag))).collect())
            }
            Model::Lock => return self.hold_lock(TIMEOUT).await,
        };
        self.end(self.begin(action, began));
        Ok(())
    }

    /// Reads the record, and returns the context token.
    pub(super) async fn read_record(&self) -> Result<Bytes, RequestFailed> {
        let began = self.now();
        let read = self.store.get(self.quorum().get(self.key.address.clone())).await?;
        let attributes = Attributes::read_item(&read.versions, &read.token)?.unwrap_or_default();
        let fields = attributes.iter().map(|(name, value)| (parse(name), parse(value.as_json())));
        let expiry = attributes.expires_at();
        let call = self.begin_with_expiry(Action::ReadFields(fields.collect()), expiry.map(WallTime::as_millis), began);
        self.end(call);
        let remaining = read.versions.iter().filter(|version| expiry.is_some_and(|end| version.is_live(end)));
        if Attributes::read_item(remaining, &read.token)?.is_some_and(|record| !record.is_empty()) {
            self.key.outlived_read.set(Some(call));
        }
        Ok(read.token)
    }

    /// Returns whether the run has format level 5 throughout. Below it, an update can undo a touch, and reuse a write
    /// ID.
    fn has_fixes(&self) -> bool {
        !self.options.has_upgrade()
    }

    /// Returns whether a call sets a TTL, which only records have.
    fn chance_of_ttl(&mut self, probability: u32) -> bool {
        let has_close_clocks = self.options.nemesis.clock_skew_ms_max <= CLOCK_SKEW_MS_MAX_WITH_TTL;
        self.key.model == Model::Record && self.has_fixes() && has_close_clocks && self.rng.chance(probability)
    }

    /// Returns a random expiry time whose TTL is in this range of milliseconds.
    pub(super) fn expiry_within(&mut self, (min, max): (u64, u64)) -> u64 {
        WALL_START_MS.cast_unsigned() + self.now() / 1_000 + self.rng.between(min, max)
    }

    /// Creates a record that is about to expire, and extends it while other clients update it.
    async fn create_short_lived(mut self) -> Result<(), RequestFailed> {
        self.key.is_short_lived.set(true);
        let skew = self.options.nemesis.clock_skew_ms_max;
        let expiry = self.expiry_within((skew + 50, skew + 1_000));
        self.write_until(replacement(0, 0), Some(expiry)).await?;
        self.write_with_retries(Action::Touch).await.map(drop)
    }

    /// Sends an update with the ID of an acknowledged write that has left a receipt. It must be refused or applied.
    async fn reuse_id(mut self) -> Result<(), RequestFailed> {
        let write_id = Some(self.store.new_write_id());
        let field = self.rng.index(FIELDS);
        for may_replace in [true, false] {
            let value = self.key.call_count();
            let action = match may_replace && self.rng.chance(300_000) {
                true => replacement(field, value),
                false => Action::Patch([(field, Some(value))].into()),
            };
            let call = self.begin(action.clone(), self.now());
            let write = WriteAttempt { call, action, strictness: self.strictness, write_id, attempt: Attempt::Repeat };
            match self.try_write(write).await {
                Err(RequestFailed(FailureCode::Conflict)) if !may_replace => {
                    self.key.history.borrow_mut().calls[call].action = Action::Refused(call);
                }
                reply => self.acknowledge(call, &reply?),
            }
        }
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
        let field = self.rng.index(FIELDS);
        let action = self.choose_write(field, self.options.load.models.removals);
        // A later write would hide what the updates that overlap this delete leave after the purge.
        if self.key.model == Model::Record && action == Action::Delete && self.rng.chance(300_000) {
            self.key.is_retired.set(true);
        }
        if self.write_with_retries(action).await? && self.rng.chance(FOLLOW_UP_CHANCE) {
            self.key.is_retired.set(self.key.is_retired.get() || self.rng.chance(500_000));
            let is_delete = self.key.model != Model::Set && self.rng.chance(400_000);
            let action = if is_delete { Action::Delete } else { self.choose_write(field, 500_000) };
            self.write_with_retries(action).await?;
        }
        Ok(())
    }

    /// Makes one call, and returns whether it was acknowledged on a retry.
    pub(super) async fn write_with_retries(&mut self, action: Action) -> Result<bool, RequestFailed> {
        let has_ttl = match action {
            Action::Touch => true,
            Action::Write(_) => self.chance_of_ttl(2 * self.options.load.models.expiring),
            Action::Patch(_) => self.chance_of_ttl(self.options.load.models.expiring / 4),
            _ => false,
        };
        let expiry = has_ttl.then(|| self.expiry_within(LONG_TTL_MS));
        self.write_until(action, expiry).await
    }

    /// Like [`Self::write_with_retries`], with the expiry time that the call sets.
    pub(super) async fn write_until(&mut self, action: Action, expiry: Option<u64>) -> Result<bool, RequestFailed> {
        // An update that cannot read its record hides the start of the lifetime from the next one.
        let is_strict = self.key.model == Model::Object || action == Action::Touch || self.key.is_short_lived.get();
        let is_sloppy = !is_strict && self.rng.chance(self.options.load.models.sloppy);
        self.strictness = if is_sloppy { Strictness::Sloppy } else { Strictness::Strict };
        // A delete of cells has no write ID of its own, so a second attempt would be another call.
        let has_id = match &action {
            Action::Write(changes) if self.key.model == Model::Row => changes.values().all(Option::is_some),
            Action::Delete => matches!(self.key.model, Model::Record | Model::Object),
            _ => true,
        };
        let call = self.begin_with_expiry(action.clone(), expiry, self.now());
        let mut write =
            WriteAttempt { call, action, strictness: self.strictness, write_id: None, attempt: Attempt::First };
        let Some(http) = self.http.clone() else {
            self.acknowledge(call, &self.try_write(write).await?);
            return Ok(false);
        };
        if has_id {
            let now = WallTime::from_millis(WALL_START_MS.cast_unsigned() + self.now() / 1_000);
            write.write_id =
                http.client.new_write_id(now, &mut self.rng).map(|write_id| self.limit_microsecond(write_id));
            write.attempt = http.client.first_attempt();
        }
        let may_retry = has_id && (self.key.model != Model::Column || self.has_time_ordered_ids(&http));
        let mut attempts_left = http.client.attempts(if may_retry { ATTEMPTS_MAX } else { 1 });
        let mut is_retry = false;
        while attempts_left > 0 {
            match http.send(&self.store, write.clone()).await {
                Ok(WriteReply::NewerCell(write_id)) => {
                    let write_id = self.limit_microsecond(write_id);
                    write.write_id = Some(write_id);
                    self.replace_write_id(call, write_id);
                }
                Ok(reply) => {
                    self.acknowledge(call, &reply);
                    return Ok(is_retry);
                }
                Err(_) => {
                    attempts_left -= 1;
                    is_retry = true;
                }
            }
            write.attempt = Attempt::Repeat;
        }
        Err(RequestFailed(FailureCode::OutcomeUnknown))
    }

    /// Returns whether every gateway finds a time in every ID. Otherwise the retry of a cell is not recognized.
    fn has_time_ordered_ids(&self, http: &HttpSender) -> bool {
        let client_error = self.options.load.http.as_ref().map_or(0, |options| options.clock_error_ms_max);
        let error = Duration::from_millis(client_error + self.options.nemesis.clock_skew_ms_max);
        http.client.id_style == IdStyle::Marked && error < HLC_AHEAD_MAX
    }

    /// Gives the ID of a cell one of few microseconds, so that concurrent cells often share an item.
    fn limit_microsecond(&self, write_id: WriteId) -> WriteId {
        if self.key.model != Model::Column {
            return write_id;
        }
        write_id.with_microsecond(write_id.microsecond() % CELL_MICROSECONDS)
    }

    fn replace_write_id(&self, call: usize, write_id: WriteId) {
        self.key.writes.borrow_mut().entry(call).and_modify(|write| write.write_id = write_id);
    }

    /// Ends a write call.
    fn acknowledge(&self, call: usize, reply: &WriteReply) {
        self.end(call);
        if matches!(reply, WriteReply::ConditionFailed) {
            self.key.history.borrow_mut().calls[call].action = Action::Refused(call);
        }
        let is_on_majority = matches!(reply, WriteReply::Put(reply) if lists_majority(&self.options, reply));
        if self.strictness == Strictness::Strict || is_on_majority {
            self.key.history.borrow_mut().calls[call].quorum = Quorum::Strict;
            self.key.writes.borrow_mut().entry(call).and_modify(|write| write.acked = Some(self.now()));
        }
    }

    /// Runs an attempt at a gateway.
    pub(super) async fn execute(mut self, write: WriteAttempt) -> WriteResult {
        self.strictness = write.strictness;
        self.try_write(write).await
    }

    fn choose_write(&mut self, field: usize, removals: u32) -> Action {
        let unique = self.key.call_count();
        let value = (!self.rng.chance(removals)).then_some(unique);
        if self.chance_of_ttl(self.options.load.models.expiring) {
            return Action::Touch;
        }
        match self.key.model {
            Model::Set => Action::Write([(field, value.and(Some(0)))].into()),
            Model::Object if value.is_none() => Action::Delete,
            Model::Object if self.rng.chance(200_000) => Action::Create(unique),
            Model::Object => Action::Write([(0, value)].into()),
            _ if value.is_none() && self.rng.chance(300_000) => Action::Delete,
            Model::Record if value.is_none() && self.rng.chance(300_000) => replacement(field, unique),
            Model::Record if self.rng.chance(200_000) => {
                Action::Patch([(field, value), ((field + 1) % FIELDS, Some(unique))].into())
            }
            Model::Record => Action::Patch([(field, value)].into()),
            Model::Row => Action::Write([(field, value)].into()),
            _ => Action::Append(unique),
        }
    }

    async fn try_write(&self, write: WriteAttempt) -> WriteResult {
        let WriteAttempt { call, action, strictness, write_id, attempt } = write;
        let Call { began, expiry, .. } = self.key.history.borrow().calls[call];
        let supplied = write_id.and(Some(attempt));
        let write_id = write_id.unwrap_or_else(|| self.limit_microsecond(self.store.new_write_id()));
        let kind = match action {
            Action::Patch(_) => WriteKind::RecordUpdate,
            Action::Write(_) if self.key.model == Model::Row => WriteKind::OnlyCell,
            Action::Delete if self.key.model == Model::Record => WriteKind::RecordDelete,
            Action::Touch => WriteKind::Touch,
            Action::Append(_) => WriteKind::Cell,
            _ => WriteKind::Replacement,
        };
        let is_repeated = attempt == Attempt::Repeat;
        let write = ClientWrite { write_id, strictness, kind, began, acked: None, is_repeated, is_reused: false };
        self.key.writes.borrow_mut().entry(call).or_insert(write).is_repeated |= is_repeated;
        self.store.state().supplied_id = is_repeated.then_some(write_id);
        let address = self.key.address.clone();
        let quorum = self.quorum();
        match (self.key.model, &action) {
            (Model::Record, Action::Patch(changes) | Action::Write(changes)) => {
                let mut update = record_update(changes);
                update.replace = matches!(action, Action::Write(_));
                let ttl = expiry.map(|end| Ttl::Until(WallTime::from_millis(end)));
                update
                    .write(&self.store, (address, write_id), supplied, quorum, ttl, TIMEOUT)
                    .await
                    .map(WriteReply::Put)
            }
            (Model::Record, Action::Touch) => {
                let expires_at = expiry.and_then(Expiry::from_millis).expect("a touch has an expiry time");
                let quorum = QuorumOptions { strictness: Strictness::Strict, ..quorum };
                let request =
                    quorum.put((address, write_id), WriteMode::Touch, (Bytes::new(), expires_at), Bytes::new());
                self.store.put(request).await.map(WriteReply::Put)
            }
            (Model::Record, Action::Delete) => {
                let empty = (Bytes::new(), Expiry::NEVER);
                let request = quorum.put((address, write_id), WriteMode::DeleteCurrent, empty, Bytes::new());
                self.store.put(request).await.map(WriteReply::Put)
            }
            (Model::Set, Action::Write(changes)) => {
                let (field, value) = changes.first_key_value().expect("a write changes one value");
                // One value is too long for a sort key.
                let member = if *field == 0 { "0".repeat(1_100) } else { field.to_string() };
                let write = if value.is_some() { SetWrite::add } else { SetWrite::remove };
                self.store.put(write(&address, member.into()).into_request(quorum, write_id)).await.map(WriteReply::Put)
            }
            (Model::Row, Action::Write(changes)) => {
                let (field, value) = changes.first_key_value().expect("a write changes one column");
                self.write_cell(call, *field, *value, supplied).await
            }
            (Model::Column, Action::Append(value)) => self.write_cell(call, 0, Some(*value), supplied).await,
            (Model::Row | Model::Column, Action::Delete) => {
                self.row().delete(&CellSelection::Row).await.map(|_| WriteReply::Done)
            }
            (Model::Object, _) => {
                let invocation =
                    supplied.map(|attempt| Invocation::new("key", &write_id.as_u128().to_be_bytes(), attempt));
                SimObject::new(&self.store, &address, invocation).write(&action).await
            }
            other => unreachable!("no application chooses {other:?}"),
        }
    }

    /// Writes a cell, or deletes the column if there is no value. `supplied` is `None` if the ID is this process's own.
    async fn write_cell(
        &self,
        call: usize,
        column: usize,
        value: Option<usize>,
        supplied: Option<Attempt>,
    ) -> WriteResult {
        let family = ColumnFamily::new("family", if self.key.model == Model::Column { COLUMN_VERSIONS } else { 1 })?;
        let column = Bytes::from(column.to_string());
        let Some(value) = value else {
            return self.row().delete(&CellSelection::Column(family.column(column))).await.map(|_| WriteReply::Done);
        };
        let new_cell = CellWrite { family: &family, column, time: None, value: value.to_string().into() };
        let mut write_id = self.key.writes.borrow()[&call].write_id;
        let Some(attempt) = supplied else {
            let result = self.row().put(new_cell, &mut write_id).await;
            self.replace_write_id(call, write_id);
            return result.map(WriteReply::Put);
        };
        let result = self.row().put_attempt(new_cell, write_id, attempt).await?;
        Ok(result.map_or_else(|newer| WriteReply::NewerCell(newer.next_write_id), WriteReply::Put))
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
        let lock = Lock::with_feed(self.store.clone(), self.key.address.clone()).lease(lease).wait(TIMEOUT);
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
    pub(super) fn begin(&self, action: Action, began: u64) -> usize {
        self.begin_with_expiry(action, None, began)
    }

    pub(super) fn begin_with_expiry(&self, action: Action, expiry: Option<u64>, began: u64) -> usize {
        let quorum = if self.strictness == Strictness::Strict { Quorum::Strict } else { Quorum::Sloppy };
        self.key.history.borrow_mut().calls.push(Call { expiry, ..Call::new(action, quorum, began) });
        self.key.call_count() - 1
    }

    pub(super) fn end(&self, call: usize) {
        self.key.history.borrow_mut().calls[call].ended = Some(self.now());
    }

    /// Returns the virtual time in microseconds.
    pub(super) fn now(&self) -> u64 {
        self.store.instant().as_nanos() / 1_000
    }

    pub(super) fn quorum(&self) -> QuorumOptions {
        let strictness = if self.options.impaired_node.is_some() { Strictness::Sloppy } else { self.strictness };
        QuorumOptions { r: 0, w: 0, strictness }
    }

    fn row(&self) -> RowStore<SimItemStore> {
        RowStore { items: self.store.clone(), row: self.key.address.clone(), quorum: self.quorum() }
    }
}

/// Returns a write that replaces a record with one attribute.
pub(super) fn replacement(field: usize, value: usize) -> Action {
    Action::Write((0..FIELDS).map(|other| (other, (other == field).then_some(value))).collect())
}

pub(super) fn record_update(changes: &Changes) -> RecordUpdate {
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
