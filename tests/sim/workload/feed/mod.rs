//! The watchers of the change feed, which run next to the other clients, and the audits of their mirrors.
//!
//! A watcher starts at a random time, pauses, crashes and resumes from the text of its last checkpoint. After an
//! expired cursor, it starts over with a snapshot. An audit reads the watched tables until every mirror equals its
//! table, and fails at a deadline. Each run has one after the cluster has converged. Some have another one before that,
//! while a node is down.

pub(crate) mod faults;
pub(crate) mod options;
pub(crate) mod requests;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::Consistency;
use quorate_protocol::wire::{ChangesRequest, GetReply, GetRequest};

use self::requests::Sender;
use self::watcher::{Watcher, feed_cluster};
use super::item_store::{ItemRequest, ItemResponse, SimItemStore};
use super::layout_changes::AdminWorkload;
use super::registers;
use crate::bugs::SimBug;
use crate::checkers::feed::is_within_tolerance;
use crate::checkers::violation::Checker;
use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::sites;

/// The time in which watchers must catch up while a node is down. It allows for noticing that the node has stopped, and
/// for one request that times out there.
const OUTAGE_AUDIT_NS: u64 = 8_000 * MS;
/// The time in which watchers must catch up in a healthy cluster. It allows for a snapshot on the slowest network.
const FINAL_AUDIT_NS: u64 = 60_000 * MS;
/// The interval at which an audit compares the mirrors.
pub(crate) const AUDIT_INTERVAL_NS: u64 = 250 * MS;
/// The longest time for which a shard holds the poll of a lock's waiter. A run does not end before the reply.
const LOCK_POLL_MS_MAX: u32 = 1_000;

/// Lets the locks of `store` follow the feed.
pub(super) fn enable_for_locks(sim: &SimCluster, store: &SimItemStore, node: u16) {
    store.state().scan_order = Some(ScanOrder::of(sim.layout()));
    store.state().feed_cluster = Some(feed_cluster(sim, node));
}

/// Sends the poll of a lock's waiter. It does not occupy the session, which the waiter needs for its heartbeats.
pub(super) fn send_lock_poll(sim: &mut SimCluster, session: usize, store: SimItemStore, id: u64, poll: ChangesRequest) {
    let node = sim.index_of(poll.node);
    let request = ItemRequest::Changes(ChangesRequest { wait_ms: poll.wait_ms.min(LOCK_POLL_MS_MAX), ..poll });
    requests::send(sim, Sender::LockWaiter { session, store, id }, request, node);
}

/// A comparison of the mirrors with their tables.
#[derive(Debug)]
struct Audit {
    deadline: u64,
    /// The earliest time of the next reads.
    read_at: u64,
    /// The last result for each item.
    items: BTreeMap<usize, GetReply>,
    /// The items that have a read in flight.
    reading: BTreeSet<usize>,
}

/// The simulated users of the change feed.
#[derive(Debug, Default)]
pub(crate) struct FeedWorkload {
    watchers: Vec<Watcher>,
    audit: Option<Audit>,
    /// The next step of the script, while it has one.
    script_step: Option<u32>,
    is_script_finished: bool,
}

impl FeedWorkload {
    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        let mut tables = Vec::new();
        if sim.options.load.operations > 0 {
            tables.extend(sim.options.tables());
        }
        if sim.options.load.registers.clients > 0 {
            tables.extend([registers::TABLE; 2]);
        }
        let count = if tables.is_empty() { 0 } else { sim.options.feed.watchers.into() };
        self.watchers = (0..count).map(|index| Watcher::start(sim, index, &tables)).collect();
        if sim.options.feed.script.is_some() {
            self.script_step = Some(0);
            sim.events.push(0, SimEvent::FeedScriptStep);
        }
    }

    pub(crate) const fn has_watchers(&self) -> bool {
        !self.watchers.is_empty()
    }

    pub(crate) fn step_watcher(&mut self, sim: &mut SimCluster, index: usize) {
        if let Some(watcher) = self.watchers.get_mut(index)
            && watcher.timer.fire(sim.now)
        {
            watcher.step(sim);
        }
    }

    pub(crate) fn step_script(&mut self, sim: &mut SimCluster, admins: &mut AdminWorkload) {
        let Some((script, step)) = sim.options.feed.script.zip(self.script_step.take()) else { return };
        if let Some(after) = faults::step(sim, admins, script, step) {
            self.script_step = Some(step + 1);
            sim.events.push(sim.now + after, SimEvent::FeedScriptStep);
        }
    }

    /// Handles the response to a request, or its timeout.
    pub(crate) fn handle_response(&mut self, sim: &mut SimCluster, id: u64, bytes: Option<&Bytes>) {
        let Some((request, response)) = requests::finish(sim, id, bytes) else { return };
        match (request.sender.clone(), &mut self.audit) {
            (Sender::Watcher { index, run, id }, _) => {
                if let Some(watcher) = self.watchers.get_mut(index) {
                    watcher.handle_response(sim, run, id, &request, response);
                }
            }
            (Sender::Audit(item), Some(audit)) => {
                audit.reading.remove(&item);
                if let ItemResponse::Get(reply) = response {
                    audit.items.insert(item, reply);
                }
            }
            (Sender::Audit(_), None) => {}
            (Sender::OrderedScan { store, id }, _) => {
                let mut response = response;
                if let (Some(SimBug::ScanOmitsDisputed), ItemResponse::Range(reply)) = (sim.options.bug, &mut response)
                {
                    reply.items.retain(|(_, item)| item.is_some());
                }
                store.complete(id, response);
                sim.events.push(sim.now, SimEvent::OrderedScanStep);
            }
            (Sender::Backup { store, id }, _) => {
                store.complete(id, response);
                sim.events.push(sim.now, SimEvent::BackupStep);
            }
            (Sender::LockWaiter { session, store, id }, _) => {
                let has_entries = matches!(&response, ItemResponse::Changes(reply) if !reply.entries.is_empty());
                sim.stats.feed.lock_wakeups += u64::from(has_entries);
                store.complete(id, response);
                sim.events.push(sim.now, SimEvent::SessionStep { session });
            }
        }
    }

    /// Continues after the last write of the load. Returns whether the faults may be healed.
    pub(crate) fn finish_load(&mut self, sim: &mut SimCluster) -> bool {
        let Some(script) = sim.options.feed.script else { return true };
        if self.script_step.is_some() {
            return false;
        }
        if !std::mem::replace(&mut self.is_script_finished, true) && faults::finish(sim, script) {
            sim.stats.feed.outages += 1;
            // The deadline is for the delay that the node causes. A thin link can need longer than that to repair the
            // failed writes, and longer than the timeout of a read to carry one large item.
            sites::heal(sim);
            self.start_audit(sim, OUTAGE_AUDIT_NS);
        }
        self.poll_audit(sim)
    }

    /// Returns whether the final audit is still to come, or a node may still hold a poll.
    pub(crate) fn is_running(&self, sim: &SimCluster) -> bool {
        self.has_watchers() || !sim.feed_requests.is_empty()
    }

    /// Continues the final audit, and stops the watchers after it.
    pub(crate) fn finish(&mut self, sim: &mut SimCluster) {
        if self.audit.is_none() && self.has_watchers() {
            self.start_audit(sim, FINAL_AUDIT_NS);
        }
        if self.poll_audit(sim) {
            self.watchers.clear();
        }
    }

    fn start_audit(&mut self, sim: &mut SimCluster, duration: u64) {
        self.audit =
            Some(Audit { deadline: sim.now + duration, read_at: 0, items: BTreeMap::new(), reading: BTreeSet::new() });
        self.watchers.iter_mut().for_each(|watcher| watcher.start_audit(sim));
    }

    /// Compares the mirrors, and reads the items that differ again. Returns whether the audit has ended.
    fn poll_audit(&mut self, sim: &mut SimCluster) -> bool {
        let Some(audit) = &mut self.audit else { return true };
        let unfinished = self.watchers.iter().find(|watcher| !watcher.has_all_items());
        let mut problem = unfinished.map(|watcher| format!("{watcher:?} has not started or finished its snapshot"));
        let mut compared = 0;
        let may_read = sim.now >= audit.read_at;
        if may_read && unfinished.is_none() {
            audit.read_at = sim.now + 4 * AUDIT_INTERVAL_NS;
        }
        for item in (0..sim.oracle.items.len()).filter(|_| unfinished.is_none()) {
            let address = sim.oracle.items[item].address.clone();
            let mut watchers = self.watchers.iter().filter(|watcher| watcher.covers(&address)).peekable();
            if watchers.peek().is_none() || !is_within_tolerance(sim) {
                continue;
            }
            compared += 1;
            match audit.items.get(&item) {
                Some(current) => match watchers.try_for_each(|watcher| watcher.compare(sim, item, current)) {
                    Ok(()) => continue,
                    Err(difference) => problem = Some(difference),
                },
                None => problem = Some(format!("{address:?} cannot be read")),
            }
            if !may_read || !audit.reading.insert(item) {
                continue;
            }
            let running: Vec<u16> = (0..sim.options.nodes).filter(|at| sim.nodes[usize::from(*at)].running).collect();
            let node = sim.workload.rng.pick(&running);
            let consistency = Consistency::strict(Consistency::OVERLAPPING);
            requests::send(sim, Sender::Audit(item), ItemRequest::Get(GetRequest { address, consistency }), node);
        }
        match problem {
            Some(problem) if sim.now >= audit.deadline => sim.report_violation(Checker::Feed, problem),
            Some(_) => return false,
            None => {
                sim.stats.feed.audited_items += compared;
                let survivors = self.watchers.iter().filter(|watcher| watcher.has_survived_loss(sim)).count();
                sim.stats.feed.survived_losses += survivors as u64;
            }
        }
        self.audit = None;
        true
    }
}
