//! The clients that take snapshots and read them as an incremental backup does. `checkers::snapshots` tests the result.
//!
//! They run next to the other clients of a seed. A backup may stall while it renews its pins, so that overwrites,
//! object GC, unlinks and moves come between its instant and its reads. After all faults have ended, one more backup
//! must succeed.

pub(crate) mod copy;
pub(crate) mod options;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select};
use quorate_model::item_store::ItemStore as _;
use quorate_model::snapshot::SnapshotReader;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{Instant, PartitionId, WallTime};
use quorate_protocol::wire::{
    ClusterSnapshot, HoldRequest, HoldStep, Kind, SnapshotClass, SnapshotRequest, decode_control,
};

use self::copy::{Backup, SavedItems, SnapshotCopy};
use super::feed::requests::{self, Sender};
use super::item_store::{ItemRequest, RequestFailed, SimItemStore, WakeFlag};
use super::registers::attempts::random_member;
use crate::bugs::SimBug;
use crate::checkers::registers::is_within_tolerance;
use crate::checkers::snapshots::{self, SnapshotStart, SnapshotWindow};
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::event_queue::TurnTimer;
use crate::network::{InFlightFrame, parse_frame};
use crate::process::PIN_LEASE;
use crate::rng::SimRng;

/// The number of failed backups after which the final audit reports a violation.
const AUDIT_FAILURES_MAX: u32 = 20;
/// The pause after such a failure.
const AUDIT_PAUSE: Duration = Duration::from_secs(1);
/// The longest delay of a `Hold` or a `Release`. It outlasts a hold.
const LATE_HOLD_NS_MAX: u64 = 300 * MS;

/// The result of one step of a backup.
enum Progress {
    /// The pause before the backup has ended.
    Due,
    Taken(SnapshotStart, Result<ClusterSnapshot, RequestFailed>),
    Copied(SnapshotWindow, Result<Backup, String>),
}

/// One simulated user of `backup create`.
struct BackupClient {
    rng: SimRng,
    store: SimItemStore,
    task: Option<LocalBoxFuture<'static, Progress>>,
    is_woken: Arc<WakeFlag>,
    /// The items of the client's latest backup.
    parent: Arc<SavedItems>,
    /// The time at which the client requested its latest snapshot.
    started_at: u64,
    audit_failures: u32,
}

/// The simulated backup clients.
#[derive(Default)]
pub(crate) struct BackupWorkload {
    clients: Vec<BackupClient>,
    timer: TurnTimer,
}

impl BackupWorkload {
    pub(crate) fn start(&mut self, sim: &mut SimCluster) {
        // These runs assert latencies, which a hold exceeds.
        if sim.options.load.checks_latency || sim.options.sites.is_scripted() {
            return;
        }
        let mut rng = SimRng::new(sim.options.seed, "backups");
        self.clients = (0..sim.options.load.backups.clients).map(|_| BackupClient::new(sim, rng.next_u64())).collect();
        self.step(sim);
    }

    /// Starts the backup that must succeed.
    pub(crate) fn start_audit(&mut self, sim: &mut SimCluster) {
        if let Some(client) = self.clients.first_mut()
            && is_within_tolerance(sim)
        {
            client.task = Some(client.pause(Duration::ZERO));
            self.step(sim);
        }
    }

    /// Returns whether a backup is running or planned.
    pub(crate) fn is_running(&self) -> bool {
        self.clients.iter().any(|client| client.task.is_some())
    }

    /// Runs the clients until they wait for a response or a timer.
    pub(crate) fn step(&mut self, sim: &mut SimCluster) {
        self.timer.fire(sim.now);
        for client in &mut self.clients {
            client.step(sim);
        }
        let next = self.clients.iter().filter_map(|client| client.store.next_timer()).min();
        if let Some(at) = next.map(Instant::as_nanos)
            && self.timer.arm(at)
        {
            sim.events.push(at, SimEvent::BackupStep);
        }
    }
}

impl BackupClient {
    fn new(sim: &SimCluster, seed: u64) -> Self {
        let store = SimItemStore::new(seed);
        store.state().scan_order = Some(ScanOrder::of(sim.layout()));
        let mut this = Self {
            rng: SimRng::new(seed, "backup client"),
            store,
            task: None,
            is_woken: WakeFlag::new(),
            parent: Arc::default(),
            started_at: 0,
            audit_failures: 0,
        };
        this.task = Some(this.pause(Duration::from_millis(100)));
        this
    }

    fn step(&mut self, sim: &mut SimCluster) {
        // With a clock that stands still, a reader of objects never writes a read lease.
        self.store.set_time(Instant::from_nanos(sim.now), WallTime::default());
        let waker = Waker::from(self.is_woken.clone());
        while let Some(task) = &mut self.task {
            match task.poll_unpin(&mut Context::from_waker(&waker)) {
                Poll::Ready(progress) => self.task = self.next_task(sim, progress),
                Poll::Pending if self.is_woken.take() => {}
                Poll::Pending => break,
            }
        }
        let lost = std::mem::take(&mut self.store.state().lost_partitions);
        for pin in lost {
            snapshots::check_lost_partition(sim, pin, self.started_at);
        }
        let waiting = std::mem::take(&mut self.store.state().waiting);
        for (id, request) in waiting {
            let node = match &request {
                ItemRequest::Snapshot(SnapshotRequest::Pin { pin, .. }) if self.rng.chance(800_000) => {
                    sim.index_of(pin.node)
                }
                _ => random_member(sim),
            };
            requests::send(sim, Sender::Backup { store: self.store.clone(), id }, request, node);
        }
    }

    fn next_task(&mut self, sim: &mut SimCluster, progress: Progress) -> Option<LocalBoxFuture<'static, Progress>> {
        let error = match progress {
            Progress::Due => return matches!(sim.phase, RunPhase::Load | RunPhase::Check).then(|| self.take(sim)),
            Progress::Taken(start, Ok(snapshot)) => return Some(self.copy(sim, start, snapshot)),
            Progress::Taken(_, Err(error)) => {
                sim.stats.backups.failed_attempts += 1;
                Some(format!("no snapshot: {error}"))
            }
            Progress::Copied(window, Ok(backup)) => {
                snapshots::check_backup(sim, window, &backup);
                self.parent = Arc::new(backup.items);
                None
            }
            Progress::Copied(_, Err(error)) => Some(error),
        };
        if let Some(error) = &error {
            sim.log(|| format!("a backup fails: {error}"));
        }
        match sim.phase {
            RunPhase::Load => {
                // The pauses grow, so that a long run has few more backups than a short one.
                let pause = self.rng.between(1, sim.options.load.backups.pause_ms_max * MS + sim.now / 20);
                Some(self.pause(Duration::from_nanos(pause)))
            }
            RunPhase::Check => {
                let error = error?;
                self.audit_failures += 1;
                if self.audit_failures == AUDIT_FAILURES_MAX {
                    let message = format!("no backup succeeds although all faults are healed: {error}");
                    sim.report_violation(Checker::Termination, message);
                }
                Some(self.pause(AUDIT_PAUSE))
            }
            _ => None,
        }
    }

    fn pause(&self, duration: Duration) -> LocalBoxFuture<'static, Progress> {
        let store = self.store.clone();
        async move { store.sleep(duration).map(|()| Progress::Due).await }.boxed_local()
    }

    fn take(&mut self, sim: &SimCluster) -> LocalBoxFuture<'static, Progress> {
        self.started_at = sim.now;
        let start = SnapshotStart::now(sim);
        let class = self.rng.pick(&[SnapshotClass::Admin, SnapshotClass::Reader]);
        let store = self.store.clone();
        let task = async move {
            let reply = store.snapshot_request(SnapshotRequest::Take(class)).await;
            let decode =
                |body: bytes::Bytes| decode_control(&body, "snapshot").expect("nodes send well-formed replies");
            Progress::Taken(start, reply.map(decode))
        };
        task.boxed_local()
    }

    fn copy(
        &mut self,
        sim: &mut SimCluster,
        start: SnapshotStart,
        mut snapshot: ClusterSnapshot,
    ) -> LocalBoxFuture<'static, Progress> {
        sim.log(|| format!("a snapshot is taken in {:?}, without {:?}", snapshot.pause, snapshot.absent));
        sim.stats.backups.snapshots += 1;
        for set in snapshot.partitions.iter_mut().flatten() {
            // Every quorum must do, not only the nearest.
            set.pins.sort_by_cached_key(|_| self.rng.next_u64());
            if sim.options.bug == Some(SimBug::ReadOneHolder) {
                set.required = 1;
            }
        }
        let stall_before = u16::try_from(self.rng.index(snapshot.partitions.len())).expect("at most 64 partitions");
        let reader =
            SnapshotReader::new(snapshot, ScanOrder::of(sim.layout()), WallTime::from_millis(sim.wall_clock()));
        let reader = Arc::new(reader.expect("a snapshot covers all partitions"));
        let stall_ms_max = if sim.phase == RunPhase::Load { sim.options.load.backups.stall_ms_max } else { 0 };
        let copy = SnapshotCopy {
            store: self.store.with_snapshot(reader.clone()),
            reader,
            parent: self.parent.clone(),
            page_keys: self.rng.pick(&[8, 1_000]),
            stall_before: PartitionId::new(stall_before),
            stall: Duration::from_millis(self.rng.between(0, stall_ms_max) >> self.rng.pick(&[0, 3, 6])),
            has_dynamodb: sim.options.load.dynamodb.clients > 0,
            has_versions: sim.options.load.versions.clients > 0,
            bug: sim.options.bug,
        };
        let window = SnapshotWindow::close(sim, start);
        // The pins of a client that is killed must expire.
        let drops_pins = sim.phase != RunPhase::Load || self.rng.chance(900_000);
        let task = async move {
            let renewals = copy.reader.keep_alive(&copy.store, PIN_LEASE / 4).then(|()| pending());
            let (result, _) = select(pin!(copy.run()), pin!(renewals)).await.factor_first();
            if drops_pins {
                copy.reader.release(&copy.store).await;
            }
            Progress::Copied(window, result)
        };
        task.boxed_local()
    }
}

/// Returns the time by which a frame is delayed if it is a `Hold` or a `Release`, in nanoseconds.
///
/// The shards otherwise pin within one round trip of each other, in which few writes can follow each other. The
/// coordinator may also pause for as long, so that it accepts a reply after other shards have given up their holds.
pub(crate) fn hold_delay(sim: &mut SimCluster, in_flight: &InFlightFrame) -> u64 {
    if sim.options.load.backups.late_holds == 0 || sim.phase != RunPhase::Load {
        return 0;
    }
    let frame = parse_frame(&in_flight.bytes);
    let is_survey = |request: HoldRequest| matches!(request.step, HoldStep::Survey(_));
    if frame.kind() != Some(Kind::Hold)
        || decode_control(&frame.body, "hold").is_ok_and(is_survey)
        || !sim.nemesis_rng.chance(sim.options.load.backups.late_holds)
    {
        return 0;
    }
    let delay = sim.nemesis_rng.between(0, LATE_HOLD_NS_MAX) >> sim.nemesis_rng.pick(&[0, 5, 5]);
    if !sim.options.nemesis.kinds.is_empty() && in_flight.from < sim.options.nodes && sim.nemesis_rng.chance(300_000) {
        let pause =
            SimEvent::Stutter { node: in_flight.from, period: 10 * LATE_HOLD_NS_MAX, until: sim.now + 2 * delay };
        sim.events.push(sim.now + 5 * MS, pause);
    }
    delay
}
