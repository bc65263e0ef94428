//! Passes the calls on the data models to `quorate_history::models`. Times are virtual microseconds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use quorate_history::models::ModelHistory;
use quorate_protocol::types::Address;

use super::black_box::is_within_tolerance;
use super::excuses::{ClientWrite, Excuse};
use crate::cluster::SimCluster;
use crate::workload::models::options::Model;

/// The number of versions that [`Model::Column`] keeps.
pub(crate) const COLUMN_VERSIONS: u16 = 3;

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
}

impl ModelKey {
    pub(crate) fn new(model: Model, address: Address) -> Self {
        Self { model, address, history: RefCell::default(), writes: RefCell::default(), is_retired: Cell::new(false) }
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
        let Err(mut message) = self.verdict(&history) else { return };
        for &excuse in Excuse::allowed(sim) {
            self.grant(sim, excuse, &mut history);
            let Err(unexcused) = self.verdict(&history) else {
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

    fn verdict(&self, history: &ModelHistory) -> Result<(), String> {
        match self.model {
            Model::Record | Model::Set | Model::Row => history.check_fields(),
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
