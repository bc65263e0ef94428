//! A user of the change feed, who runs the production [`Watch`] and keeps a [`Mirror`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::task::{Context, Waker};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_model::feed::{FeedCluster, FeedError, Watch, WatchCheckpoint, WatchError, WatchEvent, WatchStart};
use quorate_protocol::formats::GatedFix;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Address, ClusterId, Instant, TableName, WallTime};
use quorate_protocol::wire::{GetReply, LogStatus};

use super::faults;
use super::options::{FeedScript, write_time_max};
use super::requests::{self, PendingRequest, Sender};
use crate::bugs::SimBug;
use crate::checkers::feed::Mirror;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::event_queue::TurnTimer;
use crate::node::node_id;
use crate::rng::SimRng;
use crate::workload::item_store::{ItemRequest, ItemResponse, RequestFailed, SimItemStore, item_index};
use crate::workload::registers::attempts::random_member;

/// The longest time for which a watcher pauses or stays down. It outlasts moves, purges and short retentions.
const ABSENCE_MS_MAX: u64 = 10_000;

/// A process that runs a watch.
struct WatchRun {
    watch: Watch<SimItemStore>,
    store: SimItemStore,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The node that receives its reads.
    node: u16,
    /// Whether that node also forwards its polls. Otherwise they go to the node that has the log.
    forwards_polls: bool,
    /// The shards of each node that have not replied yet.
    missing_shards: BTreeMap<u16, BTreeSet<u16>>,
    /// Whether the last checkpoint was past the snapshot, or `None` before the first one.
    has_all_items: Option<bool>,
}

/// A simulated user of a watch.
pub(super) struct Watcher {
    index: usize,
    rng: SimRng,
    table: TableName,
    prefix: Bytes,
    starts_with_snapshot: bool,
    mirror: Mirror,
    /// The text of the last checkpoint.
    cursor: Option<String>,
    run: Option<WatchRun>,
    runs: u64,
    /// The time before which the watcher does nothing.
    resume_at: u64,
    /// The time of its next pause or crash.
    fault_at: u64,
    is_audited: bool,
    pub(super) timer: TurnTimer,
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watcher {} of {:?} with prefix {:?}", self.index, self.table, self.prefix)
    }
}

impl Watcher {
    /// Creates a watcher of one of `tables`, and schedules its start.
    pub(super) fn start(sim: &mut SimCluster, index: usize, tables: &[&'static str]) -> Self {
        let mut rng = SimRng::new(sim.options.seed, &format!("watcher {index}"));
        let mut watcher = Self {
            index,
            table: TableName::new(rng.pick(tables).into()).expect("the table name is valid"),
            prefix: rng.pick(&["", "", "", "key-", "key-1"]).into(),
            starts_with_snapshot: rng.chance(sim.options.feed.snapshots),
            mirror: Mirror::new(0, false, BTreeMap::new()),
            cursor: None,
            run: None,
            runs: 0,
            resume_at: rng.between(0, sim.options.feed.start_ms_max * MS),
            fault_at: 0,
            is_audited: false,
            timer: TurnTimer::default(),
            rng,
        };
        watcher.plan_fault(sim);
        watcher.schedule(sim, watcher.resume_at);
        watcher
    }

    /// Returns whether the watch covers an item.
    pub(super) fn covers(&self, address: &Address) -> bool {
        *address.table() == self.table && address.key().starts_with(&self.prefix)
    }

    /// Ends the watcher's faults.
    pub(super) fn start_audit(&mut self, sim: &mut SimCluster) {
        self.is_audited = true;
        self.resume_at = sim.now;
        self.schedule(sim, sim.now);
    }

    /// Compares the mirror with the current state of an item.
    pub(super) fn compare(&self, sim: &SimCluster, item: usize, current: &GetReply) -> Result<(), String> {
        let result = self.mirror.compare(sim, item, current, sim.phase != RunPhase::Load);
        result.map_err(|problem| format!("{self:?} {problem}"))
    }

    /// Returns whether the watch is running and has no unfinished snapshot.
    pub(super) fn has_all_items(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.has_all_items == Some(true))
    }

    /// Returns whether the watch has continued although a log may have been lost.
    pub(super) fn has_survived_loss(&self, sim: &SimCluster) -> bool {
        !sim.options.feed.is_trimmed() && self.mirror.possible_losses(sim) > 0
    }

    fn schedule(&mut self, sim: &mut SimCluster, at: u64) {
        if self.timer.arm(at) {
            sim.events.push(at, SimEvent::WatcherStep { watcher: self.index });
        }
    }

    fn plan_fault(&mut self, sim: &SimCluster) {
        let interval = sim.options.feed.fault_interval_ms_max;
        self.fault_at = interval.map_or(u64::MAX, |limit| self.resume_at + self.rng.between(1, limit * MS));
    }

    /// Passes on the response to a request of the given run, unless that has ended.
    pub(super) fn handle_response(
        &mut self,
        sim: &mut SimCluster,
        run_number: u64,
        id: u64,
        request: &PendingRequest,
        response: ItemResponse,
    ) {
        let Some(run) = self.run.as_mut().filter(|_| run_number == self.runs) else { return };
        match (&response, request.log) {
            (ItemResponse::Changes(reply), Some((node, shard))) if reply.status != LogStatus::Off => {
                run.missing_shards.entry(node).or_insert_with(|| (0..reply.shards).collect()).remove(&shard);
                self.mirror.observe_reply(node_id(node));
            }
            // A client tries another node after a failed read, or when its connection breaks.
            (ItemResponse::Failed(_), log)
                if request.node == run.node && (log.is_none() || !sim.nodes[usize::from(run.node)].running) =>
            {
                run.node = random_member(sim);
            }
            _ => {}
        }
        run.store.complete(id, response);
        self.step(sim);
    }

    /// Runs the watch until it waits for a response or a timer.
    pub(super) fn step(&mut self, sim: &mut SimCluster) {
        if !self.is_audited && sim.options.feed.script.is_some_and(|script| faults::suspends_watchers(script, sim.now))
        {
            // A new run would see the write-offs before a bug can be injected, so that script only pauses the watch.
            self.run.take_if(|_| sim.options.feed.script != Some(FeedScript::WrittenOffOwners));
            return;
        }
        if !self.is_audited && sim.phase == RunPhase::Load && sim.now >= self.fault_at {
            self.pause_or_crash(sim);
        }
        if sim.now < self.resume_at {
            return self.schedule(sim, self.resume_at);
        }
        let mut run = match self.run.take().map_or_else(|| self.new_run(sim), Ok) {
            Ok(run) => run,
            Err(error) => return self.handle_error(sim, &error),
        };
        run.store.set_time(Instant::from_nanos(sim.now), WallTime::default());
        // A node that was removed and keeps running has no current metadata.
        if sim.declared_dead == Some(run.node) {
            run.node = random_member(sim);
        }
        let cluster = feed_cluster(sim, run.node);
        self.mirror.observe_write_offs(&cluster.written_off);
        run.store.state().feed_cluster = Some(cluster);
        let mut context = Context::from_waker(Waker::noop());
        loop {
            run.tasks.append(&mut run.store.state().spawned);
            run.tasks.retain_mut(|task| task.poll_unpin(&mut context).is_pending());
            while let Some(event) = run.watch.next().now_or_never() {
                match event {
                    Ok(WatchEvent::Change(change)) => {
                        sim.stats.feed.changes += 1;
                        sim.trace(|| Some(format!("{self:?} receives {change:?}")));
                        let item = item_index(sim, &change.address);
                        let result = match self.covers(&change.address) {
                            true => self.mirror.apply(sim, item, change),
                            false => Err(format!("delivers {:?}", change.address)),
                        };
                        self.report(sim, result);
                    }
                    Ok(WatchEvent::Checkpoint(checkpoint)) => self.handle_checkpoint(sim, &mut run, &checkpoint),
                    Err(WatchError::Unavailable(_)) => {}
                    Err(error) => return self.handle_error(sim, &error),
                }
            }
            if run.store.state().spawned.is_empty() {
                break;
            }
        }
        let waiting = std::mem::take(&mut run.store.state().waiting);
        for (id, request) in waiting {
            let node = match &request {
                ItemRequest::Changes(poll) if !run.forwards_polls => sim.index_of(poll.node),
                _ => run.node,
            };
            requests::send(sim, Sender::Watcher { index: self.index, run: self.runs, id }, request, node);
        }
        let timer = run.store.next_timer().expect("a watch waits for its next checkpoint");
        self.schedule(sim, timer.as_nanos());
        self.run = Some(run);
    }

    fn pause_or_crash(&mut self, sim: &mut SimCluster) {
        // A caller cannot pause before the watch has returned its first event.
        let crashes = self.cursor.is_none() || self.rng.chance(600_000);
        self.resume_at = sim.now + (self.rng.between(1, ABSENCE_MS_MAX * MS) >> self.rng.pick(&[0, 3, 3, 8]));
        self.plan_fault(sim);
        sim.log(|| format!("{self:?} {} until {} ms", if crashes { "crashes" } else { "pauses" }, self.resume_at / MS));
        if crashes {
            self.run = None;
            // Some users apply changes at once, and others in a transaction with the next checkpoint.
            if self.rng.chance(500_000) {
                self.mirror.save();
            }
        }
    }

    /// Starts or resumes the watch. A cursor can expire at once, if members were written off in the meantime.
    fn new_run(&mut self, sim: &mut SimCluster) -> Result<WatchRun, WatchError<RequestFailed>> {
        let is_late_quorum = sim.options.feed.script == Some(FeedScript::LateQuorum);
        let node = match sim.options.feed.script {
            Some(FeedScript::LateQuorum) => faults::C,
            // A real client would not get the layout of a dead node.
            Some(FeedScript::WrittenOffOwners) => faults::D,
            _ => random_member(sim),
        };
        let cluster = feed_cluster(sim, node);
        let start = if let Some(text) = &self.cursor {
            sim.stats.feed.resumptions += 1;
            self.mirror.resume(sim.now);
            self.mirror.observe_write_offs(&cluster.written_off);
            WatchStart::Cursor(text.parse().expect("the cursor of a checkpoint is valid"))
        } else {
            self.mirror = Mirror::new(sim.now, self.starts_with_snapshot, cluster.written_off.clone());
            if self.starts_with_snapshot { WatchStart::Snapshot } else { WatchStart::Now }
        };
        sim.trace(|| Some(format!("{self:?} starts at {start:?}")));
        self.runs += 1;
        let store = SimItemStore::new(self.rng.next_u64());
        store.set_time(Instant::from_nanos(sim.now), WallTime::default());
        store.state().scan_order = Some(ScanOrder::of(sim.layout()));
        store.state().feed_cluster = Some(cluster);
        store.state().write_time_max = write_time_max(&sim.options);
        let mut watch = Watch::new(store.clone(), self.table.clone(), self.prefix.clone(), start)?;
        if self.rng.chance(500_000) {
            watch = watch.verifying_cursor();
        }
        if let Some(SimBug::Feed(bug)) = sim.options.bug {
            watch.inject_bug(bug);
        }
        let forwards_polls = !is_late_quorum && self.rng.chance(500_000);
        let missing_shards = BTreeMap::new();
        Ok(WatchRun { watch, store, tasks: Vec::new(), node, forwards_polls, missing_shards, has_all_items: None })
    }

    fn handle_checkpoint(&mut self, sim: &mut SimCluster, run: &mut WatchRun, checkpoint: &WatchCheckpoint) {
        sim.trace(|| Some(format!("{self:?} receives {checkpoint:?}")));
        let cursor = &checkpoint.cursor;
        if self.cursor.is_none() {
            let is_absent = |node: &u16| {
                !sim.feed_history.future_members.contains(&node_id(*node))
                    && run.missing_shards.get(node).is_none_or(|shards| !shards.is_empty())
            };
            self.mirror.record_first_checkpoint(sim.now, (0..sim.options.nodes).filter(is_absent).collect());
        }
        run.has_all_items = Some(!cursor.is_in_snapshot());
        self.cursor = Some(cursor.to_string());
        self.mirror.save();
        if let Some(lag) = checkpoint.lag {
            let result = self.mirror.check_lag(sim, lag, |address| self.covers(address));
            self.report(sim, result);
        }
        // A front end does this when its memory is short.
        if self.rng.chance(100_000) {
            run.watch.forget_delivered();
        }
    }

    /// Handles the end of a watch by starting over with a snapshot.
    fn handle_error(&mut self, sim: &mut SimCluster, error: &WatchError<RequestFailed>) {
        sim.log(|| format!("{self:?} fails: {error}"));
        let result = match error {
            WatchError::Feed(FeedError::CursorExpired | FeedError::TurnedOff) => self.mirror.check_expiry(sim),
            _ => Err(format!("fails: {error}")),
        };
        self.report(sim, result);
        if matches!(error, WatchError::Feed(_)) {
            sim.stats.feed.expiries += u64::from(self.cursor.take().is_some());
            self.starts_with_snapshot = true;
        }
        self.resume_at = sim.now + self.rng.between(1, 500 * MS);
        self.schedule(sim, self.resume_at);
    }

    fn report(&self, sim: &mut SimCluster, result: Result<(), String>) {
        if let Err(problem) = result {
            sim.report_violation(Checker::Feed, format!("{self:?} {problem}"));
        }
    }
}

/// Returns the cluster as a client of `node` knows it.
pub(super) fn feed_cluster(sim: &SimCluster, node: u16) -> FeedCluster {
    let options = &sim.options;
    let view = &sim.nodes[usize::from(node)].view;
    FeedCluster {
        id: ClusterId::new(options.seed.into()),
        members: requests::visible_members(sim, node).active.into_iter().collect(),
        written_off: view.layout.written_off().filter(|_| view.formats.enables(GatedFix::WrittenOffLogs)).collect(),
        replicas: view.replicas(),
    }
}
