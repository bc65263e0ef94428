//! Passes the calls on the data models to `quorate_history::models`. Times are virtual microseconds.
//!
//! # Excuses
//!
//! Concurrent writes of a column can choose the same timestamp, and one cell then replaces the other. This known defect
//! needs no particular behavior of a client, so the workload cannot avoid it.
//!
//! A history that fails is therefore checked again, with an unknown outcome for just those writes. If it then passes,
//! it is counted as *excused*. Only this step inspects the cluster, and `--no-excuses` skips it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_history::models::ModelHistory;
use quorate_protocol::types::{Address, WriteId};

use super::black_box::is_within_tolerance;
use super::history::ObservedVersion;
use crate::cluster::SimCluster;
use crate::workload::models::options::Model;

/// The number of versions that [`Model::Column`] keeps.
pub(crate) const COLUMN_VERSIONS: u16 = 3;

/// One record, set, row, updated item or lock, with the calls of all its clients.
#[derive(Debug)]
pub(crate) struct ModelKey {
    pub(crate) model: Model,
    pub(crate) address: Address,
    pub(crate) history: RefCell<ModelHistory>,
    /// The index of the call that chose each write ID.
    pub(crate) write_ids: RefCell<BTreeMap<WriteId, usize>>,
}

impl ModelKey {
    pub(crate) fn new(model: Model, address: Address) -> Self {
        Self { model, address, history: RefCell::default(), write_ids: RefCell::default() }
    }

    pub(crate) fn call_count(&self) -> usize {
        self.history.borrow().calls.len()
    }

    /// Checks the history, and logs all of it if it has a violation.
    pub(crate) fn check(&self, sim: &mut SimCluster) {
        let history = self.history.borrow();
        sim.stats.model_histories += 1;
        sim.stats.model_histories_cut_short += u64::from(!is_within_tolerance(sim));
        sim.stats.model_calls[self.model as usize] += history.calls.iter().filter_map(|it| it.ended).count() as u64;
        let Err(mut message) = self.verdict(&history) else { return };
        if self.model == Model::Column && !sim.options.load.models.no_excuses {
            let Err(unexcused) = self.verdict(&self.with_excuses(sim, &history)) else {
                sim.stats.model_histories_excused += 1;
                return;
            };
            message = unexcused;
        }
        if sim.violation.is_none() {
            for (index, call) in history.calls.iter().enumerate() {
                sim.log(|| format!("call {index}: {call}"));
            }
            sim.report_violation(self.model.checker(), format!("{:?}: {message}", self.address));
        }
    }

    fn verdict(&self, history: &ModelHistory) -> Result<(), String> {
        match self.model {
            Model::Record | Model::Set | Model::Row => history.check_fields(),
            Model::Column => history.check_column(COLUMN_VERSIONS.into()),
            Model::Update => history.check_updates(),
            Model::Lock => history.check_lock(),
        }
    }

    /// Returns a history in which the concurrent cells that share an item are unacknowledged.
    fn with_excuses(&self, sim: &SimCluster, history: &ModelHistory) -> ModelHistory {
        let call_of = |version: &ObservedVersion| self.write_ids.borrow().get(&version.write_id).copied();
        let is_seen = |first: usize, second: usize| history.calls[first].is_seen_by(&history.calls[second]);
        let mut excused = history.clone();
        for item in &sim.oracle.items {
            for version in &item.versions {
                let Some(call) = call_of(version) else { continue };
                let collides = |other: &ObservedVersion| {
                    call_of(other).is_some_and(|it| it != call && !is_seen(it, call) && !is_seen(call, it))
                };
                if item.versions.iter().any(collides) {
                    excused.calls[call].ended = None;
                }
            }
        }
        excused
    }
}
