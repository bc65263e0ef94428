//! Passes the calls on the data models to `quorate_history::models`. Times are virtual microseconds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use quorate_history::models::{Action, Call, ModelHistory};
use quorate_history::{Exception, Quorum};
use quorate_protocol::types::{Address, Strictness, WriteId};

use super::black_box::is_within_tolerance;
use super::excuses::{ClientWrite, Excuse};
use super::history::ObservedVersion;
use crate::cluster::SimCluster;
use crate::node::WALL_START_MS;
use crate::workload::models::options::Model;

/// The number of versions that [`Model::Column`] keeps.
pub(crate) const COLUMN_VERSIONS: u16 = 3;
/// The documented time after the expiry of a sibling in which a touch can still revive it, in milliseconds.
pub(crate) const CONCURRENT_TOUCH_MS: u64 = 2_000;

/// One record, set, row, object, updated item or lock, with the calls of all its clients.
#[derive(Debug)]
pub(crate) struct ModelKey {
    pub(crate) model: Model,
    pub(crate) address: Address,
    pub(crate) history: RefCell<ModelHistory>,
    /// The writes that have a write ID, by the index of their call.
    pub(crate) writes: RefCell<BTreeMap<usize, ClientWrite>>,
    /// Whether clients leave the key alone, so that no write hides the effect of a late attempt.
    pub(crate) is_retired: Cell<bool>,
    /// Whether the first call gives the record a TTL that ends during the run, unless a touch extends it.
    pub(crate) is_short_lived: Cell<bool>,
    /// The latest read that has shown an attribute which outlives the expiry that the read has reported.
    pub(crate) outlived_read: Cell<Option<usize>>,
}

impl ModelKey {
    pub(crate) fn new(model: Model, address: Address) -> Self {
        Self {
            model,
            address,
            history: RefCell::default(),
            writes: RefCell::default(),
            is_retired: Cell::new(false),
            is_short_lived: Cell::new(false),
            outlived_read: Cell::new(None),
        }
    }

    pub(crate) fn call_count(&self) -> usize {
        self.history.borrow().calls.len()
    }

    /// Checks the history, and logs all of it if it has a violation.
    pub(crate) fn check(&self, sim: &mut SimCluster) {
        let mut history = self.history.borrow_mut();
        sim.stats.model_histories += 1;
        sim.stats.model_histories_cut_short += u64::from(!is_within_tolerance(sim));
        sim.stats.model_calls[self.model as usize] += history.calls.iter().filter_map(|call| call.ended).count() as u64;
        history.updates_undo_deletes = sim.options.has_upgrade();
        self.ignore_idle_touches(sim, &mut history);
        if self.is_short_lived.get() {
            self.check_expired_fields(sim, history.clone());
            if let Some(mut late) = self.split_at_expiry(sim, &mut history) {
                self.check_with_excuses(sim, &mut late, |history| self.verdict(history));
            }
        }
        self.check_with_excuses(sim, &mut history, |history| self.verdict(history));
        self.check_whole_record_expires(sim, &history);
    }

    /// Checks that no attribute outlives its record. Only a sloppy update may be written without knowing the expiry.
    fn check_whole_record_expires(&self, sim: &mut SimCluster, history: &ModelHistory) {
        let is_strict = self.writes.borrow().values().all(|write| write.strictness == Strictness::Strict);
        if is_strict && let Some(read) = self.outlived_read.get() {
            let message = format!("{:?}: {} shows an attribute that outlives it", self.address, history.calls[read]);
            sim.report_violation(self.model.checker(), message);
        }
    }

    /// Checks that the attributes of a short-lived record do not return once their expiry is final on every node.
    fn check_expired_fields(&self, sim: &mut SimCluster, mut history: ModelHistory) {
        let expiry = history.calls[0].expiry.expect("a short-lived record starts with a TTL");
        let behind_ms = sim.wall_clock() - sim.clock_range().earliest.as_millis();
        let final_ms = expiry - WALL_START_MS.cast_unsigned() + behind_ms + CONCURRENT_TOUCH_MS;
        self.check_with_excuses(sim, &mut history, |history| history.check_expired_fields(final_ms * 1_000));
    }

    fn check_with_excuses(
        &self,
        sim: &mut SimCluster,
        history: &mut ModelHistory,
        verdict: impl Fn(&ModelHistory) -> Result<(), String>,
    ) {
        let Err(mut message) = verdict(history) else { return };
        for &excuse in Excuse::allowed(sim) {
            self.grant(sim, excuse, history);
            let Err(unexcused) = verdict(history) else {
                sim.stats.excuses[excuse as usize] += 1;
                return;
            };
            message = unexcused;
        }
        if sim.violation.is_none() {
            for (index, call) in history.calls.iter().enumerate() {
                let write_id = self.writes.borrow().get(&index).map(|write| write.write_id.to_string());
                sim.log(|| format!("call {index}: {call} {}", write_id.unwrap_or_default()));
            }
            sim.report_violation(self.model.checker(), format!("{:?}: {message}", self.address));
        }
    }

    /// Returns the versions that nodes have stored for the item of a call, with the write ID of that call.
    fn stored_versions<'a>(&self, sim: &'a SimCluster, call: usize) -> Option<(WriteId, &'a [ObservedVersion])> {
        let write_id = self.writes.borrow().get(&call)?.write_id;
        Some((write_id, &sim.oracle.items[sim.oracle.writes.get(&write_id)?.item].versions))
    }

    /// Removes the failed touches that have changed no copy. Each would excuse the loss of other touches.
    fn ignore_idle_touches(&self, sim: &SimCluster, history: &mut ModelHistory) {
        let is_failed_touch = |(_, call): &(usize, &mut Call)| call.action == Action::Touch && call.ended.is_none();
        for (index, call) in history.calls.iter_mut().enumerate().filter(is_failed_touch) {
            let versions = self.stored_versions(sim, index).map_or(&[][..], |(_, versions)| versions);
            let mut expiries = versions.iter().flat_map(ObservedVersion::expiries);
            if expiries.all(|(_, expiry)| Some(expiry.as_millis()) != call.expiry) {
                call.action = Action::Refused(index);
            }
        }
    }

    /// Removes the reads that may have found the record expired, unless a touch has extended it in time.
    ///
    /// Returns a history that has those reads. In it, the expiry is a delete that may or may not take effect, and the
    /// updates that can have kept that expiry promise nothing.
    fn split_at_expiry(&self, sim: &SimCluster, history: &mut ModelHistory) -> Option<ModelHistory> {
        let put = history.calls[0].clone();
        let ahead_ms = sim.clock_range().latest.as_millis() - sim.wall_clock();
        let expiry_ms = put.expiry.expect("a short-lived record starts with a TTL") - WALL_START_MS.cast_unsigned();
        let ends_in_time = |call: &Call| call.ended.is_some_and(|ended| ended / 1_000 + ahead_ms < expiry_ms);
        // A touch can miss the duplicate of a put.
        let has_one_dot = self.stored_versions(sim, 0).is_some_and(|(write_id, versions)| {
            versions.iter().filter(|version| version.write_id == write_id).count() == 1
        });
        let extends = |call: &Call| call.action == Action::Touch && put.precedes(call) && ends_in_time(call);
        if has_one_dot && history.calls.iter().any(extends) {
            return None;
        }
        let mut late = history.clone();
        let may_keep_expiry =
            |call: &&mut Call| matches!(call.action, Action::Patch(_)) && call.began / 1_000 <= expiry_ms + ahead_ms;
        for call in late.calls.iter_mut().filter(may_keep_expiry) {
            call.exceptions.insert(Exception::Unacknowledged);
        }
        late.calls.push(Call::new(Action::Delete, Quorum::Strict, expiry_ms.saturating_sub(ahead_ms) * 1_000));
        for (index, call) in history.calls.iter_mut().enumerate() {
            if matches!(call.action, Action::ReadFields(_)) && !ends_in_time(call) {
                call.action = Action::Refused(index);
            }
        }
        Some(late)
    }

    fn verdict(&self, history: &ModelHistory) -> Result<(), String> {
        match self.model {
            Model::Record => history.check_fields().and_then(|()| history.check_expiry()),
            Model::Set | Model::Row => history.check_fields(),
            Model::Column => history.check_column(COLUMN_VERSIONS.into()),
            Model::Update => history.check_updates(),
            Model::Lock => history.check_lock(),
            Model::Object => history.check_object(),
        }
    }

    fn grant(&self, sim: &SimCluster, excuse: Excuse, history: &mut ModelHistory) {
        let writes = self.writes.borrow();
        let all: Vec<_> = writes.values().copied().collect();
        for (call, write) in writes.iter() {
            for exception in excuse.exceptions(sim, write, &all) {
                history.calls[*call].exceptions.insert(exception);
            }
        }
    }
}
