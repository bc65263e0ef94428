//! Checkers 36 and 37: I43 (a snapshot is one instant) and I44 (pins keep their data).
//!
//! The instant follows the request for the snapshot, and the start of every write that the snapshot shows. The snapshot
//! must have all writes that were acknowledged before the latest of those times. It thus has a prefix of every chain of
//! writes, of one client or of several. It must have no write that began after its reply.
//!
//! Only the excuses for a lost partition inspect the cluster. `chunk_files` checks the files of pinned rows.

use std::collections::{BTreeMap, BTreeSet};

use quorate_history::{Quorum, Read};
use quorate_protocol::register::{Change, Revision};
use quorate_protocol::types::{Address, Expiry, WriteId};
use quorate_protocol::wire::{Decision, GetReply, PinAddress, UpdateRequest};
use quorate_shard::PINNED_LEASES_MAX;

use super::black_box::{self, ClientHistory};
use super::violation::Checker;
use super::{registers, versions};
use crate::cluster::SimCluster;
use crate::process::PIN_LEASE;
use crate::workload::backups::copy::Backup;
use crate::workload::dynamodb::options::DynamoDbScenario;
use crate::workload::dynamodb::transfers::balance;

/// The time at which a client requests a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotStart {
    time: u64,
    /// The earliest wall clock of that time, in milliseconds.
    earliest_clock: u64,
}

impl SnapshotStart {
    pub(crate) fn now(sim: &SimCluster) -> Self {
        Self { time: sim.now, earliest_clock: sim.clock_range().earliest.as_millis() }
    }
}

/// The period that contains the instant of a snapshot, with the writes that had begun by its end.
#[derive(Debug)]
pub(crate) struct SnapshotWindow {
    start: SnapshotStart,
    end: u64,
    latest_clock: u64,
    items: ClientHistory,
    registers: RegisterWrites,
}

impl SnapshotWindow {
    /// Ends the period, when the client has received the snapshot.
    pub(crate) fn close(sim: &SimCluster, start: SnapshotStart) -> Self {
        let latest_clock = sim.clock_range().latest.as_millis();
        Self {
            start,
            end: sim.now,
            latest_clock,
            items: sim.client_history.clone(),
            registers: sim.register_writes.clone(),
        }
    }
}

/// The writes that clients have sent for each linearizable item, in runs with backups.
#[derive(Debug, Clone, Default)]
pub(crate) struct RegisterWrites(BTreeMap<Address, Vec<RegisterWrite>>);

#[derive(Debug, Clone, Copy)]
struct RegisterWrite {
    write_id: WriteId,
    began: u64,
    /// Whether the item may be absent after this write: it is a delete, or its value may expire.
    may_remove: bool,
    /// The time at which the write was acknowledged, and its revision.
    acked: Option<(u64, Revision)>,
}

impl RegisterWrites {
    pub(crate) fn record_request(&mut self, update: &UpdateRequest, now: u64) {
        let may_remove = match &update.change {
            Change::Put { expires_at, .. } => ![Expiry::NEVER, Expiry::EXPLICIT_NEVER].contains(expires_at),
            Change::Delete | Change::Add { .. } => true,
            Change::Resolve => return,
        };
        let writes = self.0.entry(update.address.clone()).or_default();
        if !writes.iter().any(|write| write.write_id == update.write_id) {
            writes.push(RegisterWrite { write_id: update.write_id, began: now, may_remove, acked: None });
        }
    }

    pub(crate) fn record_applied(&mut self, address: &Address, decision: &Decision, now: u64) {
        let mut writes = self.0.get_mut(address).into_iter().flatten();
        if let Some(write) = writes.rfind(|write| write.write_id == decision.write_id) {
            write.acked.get_or_insert((now, decision.revision));
        }
    }

    fn of(&self, address: &Address) -> &[RegisterWrite] {
        self.0.get(address).map_or(&[], Vec::as_slice)
    }

    fn began(&self, address: &Address, write_id: WriteId) -> Option<u64> {
        self.of(address).iter().find(|write| write.write_id == write_id).map(|write| write.began)
    }

    /// Checks an item of a snapshot whose instant is not before `cut`.
    fn check(&self, address: &Address, reply: Option<&GetReply>, cut: u64) -> Result<(), String> {
        let writes = self.of(address);
        let acked = writes.iter().filter_map(|write| write.acked.filter(|(time, _)| *time < cut));
        let required = acked.map(|(_, revision)| revision).max();
        match reply.and_then(|reply| Some((reply.versions.first()?, reply.revision()))) {
            Some((version, _)) if self.began(address, version.origin.write_id).is_none() => {
                Err(format!("has the write {:?}, which had not begun", version.origin.write_id))
            }
            Some((_, revision)) if revision < required => Err(format!("has {revision:?} instead of {required:?}")),
            Some(_) => Ok(()),
            None => {
                let may_follow = |write: &RegisterWrite| write.acked.is_none_or(|(_, acked)| Some(acked) >= required);
                let is_explained =
                    required.is_none() || writes.iter().any(|write| write.may_remove && may_follow(write));
                if is_explained { Ok(()) } else { Err(format!("lacks the value of {required:?}")) }
            }
        }
    }
}

/// Checks the items and objects that a backup has read from its snapshot.
pub(crate) fn check_backup(sim: &mut SimCluster, mut window: SnapshotWindow, backup: &Backup) {
    if !registers::is_within_tolerance(sim) {
        return;
    }
    let stats = &mut sim.stats.backups;
    stats.checked += 1;
    stats.items += backup.items.len() as u64;
    stats.reused_items += backup.reused_items;
    stats.objects += backup.objects;
    versions::check_backup(sim, &(window.start.time..window.end), &backup.versions);
    let versions =
        backup.items.iter().flat_map(|(at, item)| item.reply.versions.iter().map(move |version| (at, version)));
    let write_times = versions.filter_map(|(address, version)| match address.table().is_linearizable() {
        true => window.registers.began(address, version.origin.write_id),
        false => window.items.began(address, version).map(|micros| micros * 1_000),
    });
    let cut = write_times.fold(window.start.time, u64::max);
    let reader = format!("the snapshot that was requested at {} us", window.start.time / 1_000);
    let written = window.items.addresses().chain(window.registers.0.keys());
    let addresses: BTreeSet<Address> = written.chain(backup.items.keys()).cloned().collect();
    std::mem::swap(&mut sim.client_history, &mut window.items);
    for address in &addresses {
        let reply = backup.items.get(address).map(|item| &item.reply);
        let mut result = Ok(());
        if address.table().is_linearizable() {
            result = window.registers.check(address, reply, cut).map_err(|error| format!("{address:?} {error}"));
        } else if black_box::is_within_tolerance(sim) {
            let wall_clocks = window.start.earliest_clock..=window.latest_clock;
            let read = Read { began: cut / 1_000, quorum: Quorum::Strict, values: Vec::new(), wall_clocks };
            result = black_box::verify_item(sim, address, reply, read, None);
        }
        if let Err(error) = result {
            let message = format!("{reader} is no older than {} us, but {error}", cut / 1_000);
            sim.report_violation(Checker::Snapshots, message);
        }
    }
    sim.client_history = window.items;
    if sim.options.load.dynamodb.scenario == DynamoDbScenario::Transfers {
        check_total(sim, &reader, backup);
    }
    if let Some(error) = &backup.broken_object {
        sim.report_violation(Checker::Pins, format!("in {reader}, {error}"));
    }
}

/// Checks that the accounts add up to zero, as they do between any two transfers.
fn check_total(sim: &mut SimCluster, reader: &str, backup: &Backup) {
    let accounts = backup.items.iter().filter(|(address, _)| backup.dynamodb_tables.contains(address.table()));
    let balances: Vec<i64> = accounts.filter_map(|(_, item)| balance(&item.reply.versions.first()?.value)).collect();
    sim.stats.backups.totals += u64::from(!balances.is_empty());
    if balances.iter().sum::<i64>() != 0 {
        sim.report_violation(Checker::Snapshots, format!("{reader} has part of a transfer: balances {balances:?}"));
    }
}

/// Checks that a fault or the time limit explains why a pin that has not ended lacks one of its partitions.
pub(crate) fn check_lost_partition(sim: &mut SimCluster, pin: PinAddress, requested_at: u64) {
    let node_idx = sim.index_of(pin.node);
    let node = &sim.nodes[usize::from(node_idx)];
    let has_lost_data = node.corrupt || node.is_degraded() || !registers::is_within_tolerance(sim);
    let is_overdue = u128::from(sim.now - requested_at) >= (PIN_LEASE * PINNED_LEASES_MAX).as_nanos();
    if !has_lost_data && !is_overdue {
        sim.report_violation(Checker::Pins, format!("a pin of n{} has lost {}", node_idx + 1, pin.partition));
    }
}
