//! The rules that a table imposes on the requests of every client.
//!
//! Each node that receives a request applies them before it forwards or coordinates it.
//!
//! A strict table needs a majority for both R and W. Comparing a request with the default of the other quorum would
//! not do: two clients could each lower one of them, and the defaults can change. A scan has no quorum to choose, and
//! always overlaps a majority.

use quorate_protocol::register::Change;
use quorate_protocol::types::{Consistency, QuorumSize, TableName};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest, UpdateRequest, WriteMode};

use super::{InjectedBug, ShardEnv};

impl ShardEnv {
    /// Returns the consistency with which a request runs. Fails if the table is strict and the quorum too small.
    pub(crate) fn admit_consistency(&self, table: &TableName, requested: Consistency) -> Result<Consistency, Failure> {
        if self.has_bug(InjectedBug::IgnoreStrictTable) {
            return Ok(requested);
        }
        if !self.view.is_strict(table) {
            return Ok(requested);
        }
        let required = requested.required;
        let majority = self.view.replicas() / 2 + 1;
        if (1..majority).contains(&required) {
            let message = format!(
                "table {table:?} is strict, and a quorum of {required} does not overlap every other quorum; use an r \
                 or w of at least {majority}, or omit it"
            );
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        Ok(Consistency::strict(required))
    }

    /// Checks that the table accepts a put, and returns the consistency with which it runs.
    pub(crate) fn admit_put(&self, put: &PutRequest) -> Result<Consistency, Failure> {
        let table = put.address.table();
        // A delete or a touch starts no table, and a repeated drop must be able to delete what the first one missed.
        if matches!(put.mode, WriteMode::Put | WriteMode::Replace | WriteMode::Patch) {
            self.view.check_writable(table)?;
        }
        let consistency = self.admit_consistency(table, put.consistency)?;
        // Only a sloppy update of a record may go on after its read has failed.
        if put.mode == WriteMode::Patch && put.token.is_empty() && consistency != put.consistency {
            let message = format!("cannot update a record of the strict table {table:?} without reading it; retry");
            return Err(Failure::new(FailureCode::Conflict, message));
        }
        Ok(consistency)
    }

    /// Checks that a linearizable table accepts a write.
    pub(crate) fn admit_update(&self, update: &UpdateRequest) -> Result<(), Failure> {
        match update.change {
            Change::Put { .. } | Change::Add { .. } => self.view.check_writable(update.address.table()),
            _ => Ok(()),
        }
    }

    /// Validates and interprets a request's R.
    pub(crate) fn read_quorum(
        &self,
        table: &TableName,
        requested: Consistency,
    ) -> Result<Consistency<QuorumSize>, Failure> {
        self.quorum(table, requested, self.view.read_quorum, "read quorum r")
    }

    /// Validates and interprets a request's W.
    pub(crate) fn write_quorum(
        &self,
        table: &TableName,
        requested: Consistency,
    ) -> Result<Consistency<QuorumSize>, Failure> {
        self.quorum(table, requested, self.view.write_quorum, "write quorum w")
    }

    /// Zero selects the cluster's `default`, but at least a majority in a strict table.
    fn quorum(
        &self,
        table: &TableName,
        requested: Consistency,
        default: u8,
        name: &str,
    ) -> Result<Consistency<QuorumSize>, Failure> {
        let n = self.view.replicas();
        if self.has_bug(InjectedBug::MajorityOfReplicationFactor) && requested.required == 0 {
            return Ok(requested.with_required(QuorumSize::Count(default)));
        }
        let size = match requested.required {
            0 if default <= n / 2 && self.view.is_strict(table) => QuorumSize::MAJORITY,
            0 => QuorumSize::configured(default, n),
            Consistency::MAJORITY => QuorumSize::MAJORITY,
            Consistency::OVERLAPPING => self.view.overlapping_read_quorum(),
            count if count <= n => QuorumSize::requested(count, n),
            count => {
                let message = format!("{name} = {count} is out of range; use 1 to n = {n}, the replication factor");
                return Err(Failure::new(FailureCode::BadInput, message));
            }
        };
        Ok(requested.with_required(size))
    }
}
