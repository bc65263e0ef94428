//! Tests of disk epochs with lost, cloned and restored directories, while members stop and restart.

use std::collections::BTreeSet;

use super::*;
use crate::types::Durability;

/// The status of an unchanged directory after a clean shutdown.
const CLEAN_DISK: DiskStatus = DiskStatus {
    process: 0,
    clean_shutdown: true,
    same_kernel_boot: true,
    fsync_failed: false,
    moved: false,
    durability: Durability::Sync,
    accept_loss: false,
};

const fn id(node: usize) -> NodeId {
    NodeId::new(node as u128 + 1)
}

/// Three epoch trackers whose disk writes and messages complete immediately.
#[derive(Debug, Clone)]
struct TestCluster {
    now: Instant,
    processes: u64,
    disks: [EpochRecords; 3],
    /// The tracker of each node, or `None` while the node is stopped.
    trackers: [Option<EpochTracker>; 3],
    /// Pairs of nodes that cannot reach each other, lower index first.
    cut: Vec<(usize, usize)>,
}

impl TestCluster {
    /// Creates a new cluster in which all nodes are verified.
    fn new() -> Self {
        let mut cluster = Self {
            now: Instant::from_nanos(0),
            processes: 100,
            disks: Default::default(),
            trackers: [None, None, None],
            cut: Vec::new(),
        };
        (0..3).for_each(|node| cluster.start_on(node, CLEAN_DISK, true));
        cluster.deliver_all();
        assert_eq!(cluster.verifications(), [Verification::Verified; 3], "no node had an earlier disk");
        cluster
    }

    fn verifications(&self) -> [Verification; 3] {
        // A stopped node counts as verified, because it cannot send a wrong reply.
        [0, 1, 2].map(|node| self.trackers[node].as_ref().map_or(Verification::Verified, EpochTracker::verification))
    }

    fn verification(&self, node: usize) -> Verification {
        self.trackers[node].as_ref().expect("node is running").verification()
    }

    fn start(&mut self, node: usize) {
        self.start_on(node, CLEAN_DISK, false);
    }

    fn start_on(&mut self, node: usize, disk_status: DiskStatus, created: bool) {
        self.processes += 1;
        let disk_status = DiskStatus { process: self.processes, ..disk_status };
        let mut tracker = EpochTracker::new(self.now, &disk_status, &self.disks[node]).unwrap();
        tracker.join(self.now, (0..3).filter(|other| *other != node).map(id), created);
        self.trackers[node] = Some(tracker);
        self.apply_outputs(node);
    }

    fn stop(&mut self, node: usize) {
        self.trackers[node] = None;
        self.deliver_all();
    }

    fn restart(&mut self, node: usize) {
        self.stop(node);
        self.start_from(node, self.disks[node].clone());
    }

    /// Starts a stopped node on `disk`, and delivers its checks.
    fn start_from(&mut self, node: usize, disk: EpochRecords) {
        self.disks[node] = disk;
        self.start(node);
        self.deliver_all();
    }

    /// Persists a node's records, and returns its epoch checks with their recipients.
    fn apply_outputs(&mut self, node: usize) -> Vec<(usize, EpochCheck)> {
        let Some(tracker) = &mut self.trackers[node] else { return Vec::new() };
        let mut checks = Vec::new();
        for output in tracker.drain() {
            match output {
                EpochOutput::Persist(record, bytes) => self.disks[node].put(record, bytes),
                EpochOutput::SendCheck(to, check) => {
                    assert!(self.disks[node].history.is_some(), "an epoch must be persisted before it is sent");
                    checks.push(((0..3).find(|other| id(*other) == to).expect("recipient is a member"), check));
                }
                EpochOutput::SetVerification(..) => {}
            }
        }
        checks
    }

    fn is_connected(&self, a: usize, b: usize) -> bool {
        self.trackers[a].is_some() && self.trackers[b].is_some() && !self.cut.contains(&(a.min(b), a.max(b)))
    }

    /// Updates all link states, and delivers checks and replies until none remain.
    fn deliver_all(&mut self) {
        for (a, b) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let up = self.is_connected(a, b);
            if let Some(tracker) = &mut self.trackers[a] {
                tracker.handle_link(self.now, id(b), up);
            }
        }
        loop {
            let checks: Vec<_> = (0..3).map(|node| (node, self.apply_outputs(node))).collect();
            let checks =
                checks.into_iter().flat_map(|(from, checks)| checks.into_iter().map(move |check| (from, check)));
            let checks: Vec<_> = checks.collect();
            if checks.is_empty() {
                return;
            }
            for (from, (to, check)) in checks {
                if !self.is_connected(from, to) {
                    continue;
                }
                let reply =
                    self.trackers[to].as_mut().expect("node is running").handle_check(self.now, id(from), &check);
                self.trackers[from].as_mut().expect("node is running").handle_check_reply(self.now, id(to), &reply);
            }
        }
    }

    /// Advances the clock. The nodes in `writers` have written data, so they renew their epochs.
    fn advance(&mut self, seconds: u64, writers: &[usize]) {
        self.now = self.now.after(Duration::from_secs(seconds));
        for node in 0..3 {
            if let Some(tracker) = &mut self.trackers[node] {
                let written = tracker.written + if writers.contains(&node) { 1_000 } else { 0 };
                tracker.handle_tick(self.now, written);
            }
        }
        self.deliver_all();
    }
}

#[test]
fn restarted_node_is_verified_without_waiting_for_a_down_peer() {
    let mut cluster = TestCluster::new();
    cluster.stop(1);
    cluster.advance(60, &[0, 2]);
    cluster.stop(2);
    cluster.start(2);
    assert_eq!(cluster.verification(2), Verification::Resumed, "no peer has replied yet");
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Verified, "n1 reports that n2 is down");
}

#[test]
fn cluster_is_verified_after_power_loss_with_one_node_down() {
    let mut cluster = TestCluster::new();
    cluster.advance(10, &[0, 1, 2]);
    (0..3).for_each(|node| cluster.stop(node));
    let offline = DiskStatus { clean_shutdown: false, same_kernel_boot: false, ..CLEAN_DISK };
    cluster.start_on(0, offline, false);
    cluster.start_on(2, offline, false);
    cluster.deliver_all();
    assert_eq!([cluster.verification(0), cluster.verification(2)], [Verification::Resumed; 2], "n2 may yet start");
    cluster.advance(3, &[]);
    assert_eq!([cluster.verification(0), cluster.verification(2)], [Verification::Verified; 2]);
}

#[test]
fn rollback_is_detected_after_any_number_of_isolated_restarts() {
    for starts in [0, 1, 20] {
        let mut cluster = TestCluster::new();
        let old = cluster.disks[2].clone();
        // n2 sees the later state of n3, either a renewal or a new process. n1 does not.
        cluster.stop(0);
        cluster.advance(10, &[1, 2]);
        if starts == 1 {
            cluster.restart(2);
        }
        cluster.stop(2);
        cluster.disks[2] = old;
        cluster.cut = vec![(0, 2), (1, 2)];
        for _ in 0..starts {
            cluster.start(2);
            cluster.advance(10, &[2]);
            cluster.stop(2);
        }
        cluster.start(2);
        cluster.cut.clear();
        cluster.deliver_all();
        assert_eq!(cluster.verification(2), Verification::Lost, "after {starts} starts");
    }
}

#[test]
fn rollback_is_detected_after_a_stale_peer_confirmed_the_disk() {
    let mut cluster = TestCluster::new();
    let old = cluster.disks[2].clone();
    cluster.stop(0);
    cluster.advance(10, &[1, 2]);
    // n2 persists the epoch of n3 with its own next renewal.
    cluster.advance(10, &[1]);
    cluster.stop(2);
    cluster.stop(1);
    cluster.disks[2] = old;
    for _ in 0..5 {
        cluster.start(0);
        cluster.start(2);
        cluster.advance(10, &[0, 2]);
        cluster.stop(2);
        cluster.stop(0);
    }
    cluster.start(0);
    cluster.start(2);
    cluster.advance(10, &[0, 2]);
    cluster.start(1);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Lost);
}

#[test]
fn returning_peer_learns_the_epochs_of_down_members() {
    let mut cluster = TestCluster::new();
    let old = cluster.disks[2].clone();
    cluster.stop(0);
    cluster.advance(10, &[1, 2]);
    cluster.stop(2);
    // n1 and n3 are not up at the same time. n2 passes the epoch of n3 to n1 and stops.
    cluster.start(0);
    cluster.deliver_all();
    cluster.stop(1);
    cluster.start_from(2, old);
    assert_eq!(cluster.verification(2), Verification::Lost);
}

#[test]
fn moved_directory_stays_unverified_across_confirmations_and_restarts() {
    let mut cluster = TestCluster::new();
    cluster.stop(2);
    cluster.start_on(2, DiskStatus { moved: true, ..CLEAN_DISK }, false);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Lost);
    cluster.restart(2);
    assert_eq!(cluster.verification(2), Verification::Lost, "a restart must not replace verification");
    cluster.trackers[2].as_mut().unwrap().handle_verified();
    cluster.apply_outputs(2);
    cluster.restart(2);
    assert_eq!(cluster.verification(2), Verification::Verified);
}

#[test]
fn power_loss_is_evaluated_with_the_previous_durability() {
    let offline = DiskStatus { clean_shutdown: false, same_kernel_boot: false, ..CLEAN_DISK };
    let reason = |disk_status: DiskStatus| disk_status.unverified_reason();
    assert_eq!(reason(offline), None);
    for durability in [Durability::Os, Durability::Interval] {
        assert_eq!(reason(DiskStatus { durability, ..offline }), Some(UnverifiedReason::PowerLoss));
        assert_eq!(reason(DiskStatus { durability, same_kernel_boot: true, ..offline }), None, "killed");
        assert_eq!(reason(DiskStatus { durability, clean_shutdown: true, ..offline }), None, "clean shutdown");
        let failed = DiskStatus { durability, clean_shutdown: false, fsync_failed: true, ..CLEAN_DISK };
        assert_eq!(reason(failed), Some(UnverifiedReason::DiskFailed));
        assert_eq!(
            reason(DiskStatus { durability: Durability::Sync, ..failed }),
            None,
            "unsynced writes were never acknowledged"
        );
    }
}

#[test]
fn power_loss_is_remembered_but_never_hides_a_loss_of_fsynced_writes() {
    let offline =
        DiskStatus { clean_shutdown: false, same_kernel_boot: false, durability: Durability::Os, ..CLEAN_DISK };
    let moved = DiskStatus { moved: true, ..offline };
    let mut cluster = TestCluster::new();
    let states = [offline, CLEAN_DISK, moved, offline].map(|disk_status| {
        cluster.stop(2);
        cluster.start_on(2, disk_status, false);
        cluster.deliver_all();
        cluster.verification(2)
    });
    assert_eq!(states, [Verification::Unsynced, Verification::Unsynced, Verification::Lost, Verification::Lost]);
}

#[test]
fn replaced_disk_is_reported_until_it_records_the_missing_epochs() {
    let mut cluster = TestCluster::new();
    cluster.stop(2);
    let first = std::mem::take(&mut cluster.disks[2]);
    cluster.cut = vec![(0, 2), (1, 2)];
    cluster.start_on(2, CLEAN_DISK, true);
    cluster.advance(60, &[2]);
    assert_eq!(cluster.verification(2), Verification::Fresh, "a new disk must wait for all peers");
    cluster.cut = vec![(1, 2)];
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Lost);
    cluster.trackers[2].as_mut().unwrap().handle_verified();
    cluster.apply_outputs(2);
    cluster.stop(2);
    cluster.cut.clear();
    // The epoch that n1 reported is recorded as missing, so n2 may forget it too.
    cluster.start(2);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Verified);
    // Restore the original disk.
    cluster.stop(2);
    cluster.start_from(2, first);
    assert_eq!(cluster.verification(2), Verification::Lost);
}

#[test]
fn check_without_a_reply_is_resent() {
    let mut cluster = TestCluster::new();
    cluster.stop(2);
    cluster.start(2);
    let tracker = cluster.trackers[2].as_mut().unwrap();
    tracker.handle_link(cluster.now, id(0), true);
    tracker.handle_link(cluster.now, id(1), true);
    assert_eq!(cluster.apply_outputs(2).len(), 2, "two checks are sent and lost");
    cluster.advance(1, &[]);
    assert_eq!(cluster.verification(2), Verification::Verified);
}

#[test]
fn late_reply_to_an_earlier_check_keeps_the_node_verified() {
    let mut cluster = TestCluster::new();
    let check = cluster.trackers[2].as_ref().unwrap().history.to_check();
    cluster.advance(10, &[2]);
    // A check sent before the renewal arrives after it, so the reply lists the renewed epoch as unknown.
    let reply = cluster.trackers[0].as_mut().unwrap().handle_check(cluster.now, id(2), &check);
    assert!(!reply.unknown.is_empty());
    cluster.trackers[2].as_mut().unwrap().handle_check_reply(cluster.now, id(0), &reply);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Verified);
}

#[test]
fn two_processes_on_clones_of_one_directory_are_detected() {
    let mut cluster = TestCluster::new();
    cluster.stop(2);
    let clone = cluster.disks[2].clone();
    cluster.start(2);
    cluster.advance(10, &[2]);
    let first = cluster.trackers[2].take();
    let disk = std::mem::replace(&mut cluster.disks[2], clone);
    cluster.start(2);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Lost, "the clone lacks the writes of the first process");
    // The first process replaces the clone again, and lacks the clone's writes.
    (cluster.trackers[2], cluster.disks[2]) = (first, disk);
    cluster.advance(10, &[2]);
    assert_eq!(cluster.verification(2), Verification::Lost);
}

#[test]
fn accept_loss_marks_an_unverified_disk_as_verified() {
    let mut cluster = TestCluster::new();
    cluster.stop(2);
    cluster.stop(1);
    cluster.start_on(2, DiskStatus { moved: true, ..CLEAN_DISK }, false);
    cluster.stop(2);
    cluster.start_on(2, DiskStatus { accept_loss: true, ..CLEAN_DISK }, false);
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Verified);
    cluster.stop(2);
    cluster.start(2);
    cluster.advance(3, &[]);
    assert_eq!(cluster.verification(2), Verification::Verified, "an accepted loss must survive a restart");
}

#[test]
fn history_is_bounded_and_an_idle_epoch_is_not_renewed() {
    let mut cluster = TestCluster::new();
    for _ in 0..300 {
        cluster.restart(2);
    }
    let check = cluster.trackers[2].as_ref().unwrap().history.to_check();
    assert_eq!(check.previous.len(), 256);
    let renewals = |cluster: &TestCluster| cluster.trackers[2].as_ref().unwrap().renewals();
    cluster.advance(10, &[2]);
    assert_eq!(renewals(&cluster), 1);
    cluster.advance(60, &[]);
    cluster.advance(60, &[]);
    assert_eq!(renewals(&cluster), 1, "the tracker's own writes must not cause a renewal");
}

/// Regression test: a peer that kept reporting invented epochs made the history and the checks grow without bound.
#[test]
fn history_stays_bounded_when_a_peer_invents_epochs() {
    let mut cluster = TestCluster::new();
    let tracker = cluster.trackers[2].as_mut().unwrap();
    for round in 0..50 {
        let unknown = (0..1_000).map(|at| DiskEpoch { process: 1_000_000 + round * 1_000 + at, counter: 1 }).collect();
        tracker.handle_check_reply(cluster.now, id(0), &EpochCheckReply { unknown, ..EpochCheckReply::default() });
        let checks: Vec<usize> = tracker
            .drain()
            .filter_map(|output| match output {
                EpochOutput::SendCheck(_, check) => Some(check.previous.len()),
                EpochOutput::Persist(..) | EpochOutput::SetVerification(..) => None,
            })
            .collect();
        assert!(checks.iter().all(|tracker| *tracker <= 256), "checks with {checks:?} epochs in round {round}");
    }
    assert_eq!(cluster.verification(2), Verification::Lost);
}

/// A model of the disks of n2 and n3, which run the real tracker. n1 keeps its disk, but can be down.
#[derive(Debug, Clone)]
struct DiskModel {
    cluster: TestCluster,
    /// For each directory, the processes that it descends from, or that had ended when it last recorded a loss.
    accounted: [BTreeSet<u64>; 3],
    /// A volume snapshot of each directory, with its entry of `accounted`.
    snapshots: [(EpochRecords, BTreeSet<u64>); 3],
    steps: Vec<(DiskStep, usize)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskStep {
    Stop,
    Restart,
    Replace,
    Snapshot,
    Restore,
}

impl DiskModel {
    fn new() -> Self {
        let cluster = TestCluster::new();
        let accounted = [101, 102, 103].map(|process| BTreeSet::from([process]));
        let snapshots = [0, 1, 2].map(|node| (cluster.disks[node].clone(), accounted[node].clone()));
        Self { cluster, accounted, snapshots, steps: Vec::new() }
    }

    fn apply(&mut self, step: DiskStep, node: usize) {
        self.steps.push((step, node));
        let directory = (self.cluster.disks[node].clone(), self.accounted[node].clone());
        let directory = match step {
            DiskStep::Stop => return self.cluster.stop(node),
            DiskStep::Snapshot => return self.snapshots[node] = directory,
            DiskStep::Restart => directory,
            DiskStep::Replace => Default::default(),
            DiskStep::Restore => self.snapshots[node].clone(),
        };
        self.cluster.stop(node);
        (self.cluster.disks[node], self.accounted[node]) = directory;
        self.cluster.start_on(node, CLEAN_DISK, step == DiskStep::Replace);
        self.accounted[node].insert(self.cluster.processes);
        self.cluster.deliver_all();
        for (other, tracker) in self.cluster.trackers.iter_mut().enumerate() {
            let Some(tracker) = tracker else { continue };
            if tracker.verification() == Verification::Lost {
                let has_new_disk = other == node && step != DiskStep::Restart;
                let may_be_late = self.steps.contains(&(DiskStep::Stop, 0));
                assert!(has_new_disk || may_be_late, "false loss of node {other}: {:?}", self.steps);
                self.accounted[other].extend(100..self.cluster.processes);
                tracker.handle_verified();
            }
            let is_accounted = |epoch: &DiskEpoch| self.accounted[other].contains(&epoch.process);
            assert!(tracker.history.all_epochs().iter().all(is_accounted), "hidden loss: {:?}", self.steps);
        }
        self.cluster.advance(0, &[]);
    }

    fn explore(&self, depth: usize) {
        use DiskStep::{Replace, Restart, Restore, Snapshot, Stop};
        let Some(depth) = depth.checked_sub(1) else { return };
        let all = [Stop, Restart, Replace, Snapshot, Restore];
        for (node, steps) in [&all[..2], &all, &all].into_iter().enumerate() {
            for step in steps {
                let mut next = self.clone();
                next.apply(*step, node);
                next.explore(depth);
            }
        }
    }
}

/// A history never lists a process whose writes may be missing unnoticed. While one member sees every start, a node
/// reports a loss only at the start that has caused it.
#[test]
fn i4_each_lost_disk_is_reported_once_in_all_orders_of_four_steps() {
    DiskModel::new().explore(4);
}

#[test]
#[ignore = "check"]
fn i4_each_lost_disk_is_reported_once_in_all_orders_of_five_steps() {
    DiskModel::new().explore(5);
}

#[test]
fn snapshot_from_before_a_recorded_loss_does_not_inherit_the_lost_epoch() {
    let mut cluster = TestCluster::new();
    let old = cluster.disks[2].clone();
    cluster.cut = vec![(0, 1), (0, 2)];
    cluster.restart(2);
    // Only n2 has seen that process, and is cut off when n3 is rolled back.
    cluster.stop(2);
    cluster.cut = vec![(0, 1), (1, 2)];
    cluster.start_from(2, old);
    let snapshot = cluster.disks[2].clone();
    cluster.cut.clear();
    cluster.deliver_all();
    assert_eq!(cluster.verification(2), Verification::Lost);
    cluster.stop(2);
    cluster.start_from(2, snapshot);
    assert_eq!(cluster.verification(2), Verification::Lost);
}
