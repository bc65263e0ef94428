//! Tests of the purge tracker. `quorate-shard` tests each rule together with the data that it protects.

mod excused;
#[cfg(feature = "fault-injection")]
mod model;

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::types::{Instant, NodeId, WallTime};

const EPOCH: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Node {
    tracker: Option<PurgeTracker>,
    stored: Option<Bytes>,
    applied: Option<PurgeState>,
    stopped: Option<StaleDisk>,
    blocker: Option<PurgeBlocker>,
    disturbances: u64,
    clock_ahead_ms: u64,
}

#[derive(Default)]
struct Cluster {
    nodes: Vec<Node>,
    /// Gossip with its sender and receiver.
    network: VecDeque<(usize, usize, PurgeGossip)>,
    now: Instant,
    accept_loss: bool,
    discards: u32,
}

fn id(at: usize) -> NodeId {
    NodeId::new(at as u128)
}

impl Cluster {
    fn new(size: usize) -> Self {
        let mut cluster = Self { nodes: (0..size).map(|_| Node::default()).collect(), ..Self::default() };
        (0..size).for_each(|at| cluster.start(at, DiskOrigin::Bootstrap));
        cluster
    }

    /// Returns three nodes whose horizon advances with every epoch.
    fn steady() -> Self {
        let mut cluster = Self::new(3);
        cluster.run(2 * QUIET_EPOCHS);
        cluster
    }

    fn start(&mut self, at: usize, origin: DiskOrigin) {
        let config = PurgeConfig { me: id(at), purge_after: EPOCH * QUIET_EPOCHS, accept_loss: self.accept_loss };
        let peers = (0..self.nodes.len()).filter(|peer| *peer != at).map(id);
        let stored = self.nodes[at].stored.take();
        let tracker = PurgeTracker::new(self.now, config, (origin, stored.as_deref()), peers).unwrap();
        self.nodes[at] = Node { tracker: Some(tracker), stored, ..Node::default() };
        self.network.retain(|(_, to, _)| *to != at);
        self.input(at, |_, _| {});
    }

    fn restore(&mut self, at: usize, backup: Option<Bytes>) {
        self.nodes[at].stored = backup;
        self.start(at, DiskOrigin::Replaced);
    }

    fn discard(&mut self, at: usize) {
        self.discards += 1;
        self.nodes[at].stored = PurgeTracker::record_after_discard(self.nodes[at].stored.as_ref().unwrap());
        self.start(at, DiskOrigin::Resumed);
    }

    /// Gives an input to a running node and executes the outputs.
    fn input(&mut self, at: usize, input: impl FnOnce(&mut PurgeTracker, Instant)) {
        let node = &mut self.nodes[at];
        let Some(tracker) = &mut node.tracker else { return };
        input(tracker, self.now);
        for output in tracker.drain().collect::<Vec<_>>() {
            match output {
                PurgeOutput::Persist(record) => node.stored = Some(record),
                PurgeOutput::Apply(state) => {
                    if let (Some(old), Some(new)) = (node.applied, state) {
                        assert!(old.epoch <= new.epoch && old.cut <= new.cut && old.horizon <= new.horizon);
                    }
                    node.applied = state;
                }
                PurgeOutput::Send(to, gossip) => self.network.push_back((at, to.as_u128().try_into().unwrap(), gossip)),
                PurgeOutput::Stop(stale) => (node.stopped, node.tracker) = (Some(stale), None),
                PurgeOutput::Discard => return self.discard(at),
            }
        }
    }

    fn tick(&mut self, time: Duration) {
        self.now = self.now.after(time);
        for at in 0..self.nodes.len() {
            let Node { applied, blocker, disturbances, clock_ahead_ms, .. } = self.nodes[at];
            let progress = ShardProgress { epoch: applied.unwrap_or_default().epoch, blocker, disturbances };
            let wall_time = WallTime::from_millis(self.now.as_nanos() / 1_000_000 + clock_ahead_ms);
            self.input(at, |tracker, now| {
                tracker.handle_tick(now, wall_time, &[progress], blocker != Some(PurgeBlocker::Unverified));
            });
        }
    }

    fn deliver(&mut self, (from, to, gossip): (usize, usize, PurgeGossip)) {
        self.input(to, |tracker, now| tracker.handle_gossip(now, id(from), gossip));
    }

    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            let Some(message) = self.network.pop_front() else { return };
            self.deliver(message);
        }
        panic!("the gossip never ends");
    }

    fn run(&mut self, epochs: u32) {
        for _ in 0..epochs {
            self.tick(EPOCH);
            self.deliver_all();
        }
    }

    fn status(&self) -> PurgeStatus {
        self.nodes[0].tracker.as_ref().unwrap().status(self.now)
    }

    /// Returns the state that all running nodes agree on.
    #[track_caller]
    fn state(&self) -> PurgeState {
        let state = self.status().state;
        for node in self.nodes.iter().filter(|node| node.tracker.is_some()) {
            assert_eq!(node.applied, Some(state));
        }
        state
    }
}

#[test]
fn bootstrap_members_start_in_the_first_epoch_without_gossip() {
    assert_eq!(Cluster::new(3).state(), PurgeState { epoch: PurgeEpoch::FIRST, ..PurgeState::default() });
}

#[test]
fn horizon_is_the_cut_of_twelve_epochs_ago() {
    for size in [1, 3] {
        let mut cluster = Cluster::new(size);
        cluster.run(5);
        let before = cluster.state();
        cluster.run(12);
        assert_eq!((cluster.state().epoch, cluster.state().horizon), (before.epoch.plus(12), before.cut));
        assert_eq!(cluster.status().epochs_to_go, 1);
    }
}

#[test]
fn epoch_lasts_its_share_of_purge_after() {
    let mut cluster = Cluster::new(1);
    for epoch in [1, 2, 2, 3] {
        cluster.tick(EPOCH / 2);
        assert_eq!(cluster.state().epoch.as_u32(), epoch);
    }
}

#[test]
fn shard_that_is_still_in_the_previous_epoch_delays_the_report() {
    let mut cluster = Cluster::new(1);
    let shards =
        [PurgeEpoch::FIRST, PurgeEpoch::NONE].map(|epoch| ShardProgress { epoch, blocker: None, disturbances: 0 });
    cluster.input(0, |tracker, now| tracker.handle_tick(now.after(EPOCH), WallTime::default(), &shards, true));
    assert_eq!(cluster.state().epoch, PurgeEpoch::FIRST);
}

#[test]
fn status_names_the_members_that_hold_up_the_epoch() {
    let mut cluster = Cluster::steady();
    let before = cluster.state();
    (cluster.nodes[1].blocker, cluster.nodes[2].tracker) = (Some(PurgeBlocker::Hints), None);
    cluster.run(20);
    assert_eq!(cluster.state(), before);
    assert_eq!(cluster.status().blocked_by, [(id(1), PurgeBlocker::Hints), (id(2), PurgeBlocker::Unreachable)]);
}

#[test]
fn lost_gossip_is_sent_again() {
    let mut cluster = Cluster::new(3);
    cluster.tick(EPOCH);
    cluster.network.clear();
    cluster.run(1);
    assert_eq!(cluster.state().epoch.as_u32(), 2);
}

/// A restart counts because the process may have crashed between a repair and its report.
#[test]
fn loss_restart_and_removal_each_restart_the_quiet_period() {
    let disturbances: [fn(&mut Cluster); 4] = [
        |cluster| cluster.nodes[2].disturbances += 1,
        |cluster| cluster.start(2, DiskOrigin::Resumed),
        |cluster| cluster.restore(2, None),
        |cluster| {
            cluster.nodes[2].tracker = None;
            (0..2).for_each(|at| cluster.input(at, |tracker, now| tracker.set_peers(now, [id(1 - at)])));
        },
    ];
    for disturb in disturbances {
        let mut cluster = Cluster::steady();
        let before = cluster.state();
        disturb(&mut cluster);
        cluster.run(QUIET_EPOCHS);
        assert_eq!(cluster.state().horizon, before.horizon);
        cluster.run(4);
        assert!(cluster.state().horizon > before.cut);
    }
}

#[test]
fn reports_count_only_with_the_same_member_list() {
    let mut cluster = Cluster::steady();
    let before = cluster.state();
    cluster.input(0, |tracker, now| tracker.set_peers(now, [id(1)]));
    cluster.run(3);
    assert_eq!(cluster.state(), before);
    assert_eq!(cluster.status().blocked_by, [(id(1), PurgeBlocker::MemberList)]);
}

/// Node 2 reports twice, and only node 0 gets the report from before its restart.
#[test]
fn members_that_compute_different_horizons_adopt_the_highest() {
    let mut cluster = Cluster::steady();
    let before = cluster.state();
    cluster.tick(EPOCH);
    let first_reports = std::mem::take(&mut cluster.network);
    cluster.start(2, DiskOrigin::Resumed);
    cluster.tick(EPOCH);
    let second_reports = std::mem::take(&mut cluster.network);
    for (at, reports) in [first_reports, second_reports].into_iter().enumerate() {
        reports.into_iter().filter(|(_, to, _)| *to == at).for_each(|message| cluster.deliver(message));
    }
    let [a, b] = [0, 1].map(|at| cluster.nodes[at].applied.unwrap());
    assert!(a.epoch == b.epoch && a.horizon > before.horizon && b.horizon == before.horizon);
    cluster.deliver_all();
    assert!(cluster.nodes.iter().all(|node| node.applied.unwrap().horizon == a.horizon));
    cluster.run(1);
    assert_eq!(cluster.state().epoch, a.epoch.plus(1));
}

#[test]
fn cut_follows_the_slowest_clock_and_keeps_rising_after_clocks_fall() {
    let mut cluster = Cluster::new(2);
    for (ahead, cut) in [([90_000, 0], 1_000), ([90_000, 90_000], 92_000), ([0, 0], 92_001), ([0, 0], 92_002)] {
        [cluster.nodes[0].clock_ahead_ms, cluster.nodes[1].clock_ahead_ms] = ahead;
        cluster.run(1);
        assert_eq!(cluster.state().cut, Hlc::at(WallTime::from_millis(cut)));
    }
}

#[test]
fn directory_that_missed_two_epochs_is_stopped_unless_the_loss_is_accepted() {
    for origin in [DiskOrigin::Replaced, DiskOrigin::Resumed] {
        for (missed, accept_loss, stops) in [(1, false, false), (2, false, true), (20, true, false)] {
            let mut cluster = Cluster::steady();
            let backup = cluster.nodes[2].stored.clone();
            cluster.run(missed);
            (cluster.nodes[2].stored, cluster.accept_loss) = (backup, accept_loss);
            // A second start must not get around the fence.
            for origin in [origin, DiskOrigin::Resumed] {
                cluster.start(2, origin);
                cluster.run(2);
                assert_eq!(cluster.nodes[2].stopped.is_some(), stops);
                assert_eq!(cluster.nodes[2].applied, (!stops).then(|| cluster.state()));
            }
        }
    }
}

#[test]
fn restored_directory_waits_for_admission_across_restarts() {
    let mut cluster = Cluster::steady();
    cluster.nodes[0].tracker = None;
    cluster.restore(1, None);
    cluster.start(2, DiskOrigin::Replaced);
    cluster.start(2, DiskOrigin::Resumed);
    cluster.run(5);
    assert_eq!([1, 2].map(|at| cluster.nodes[at].applied), [None, None]);
    cluster.start(0, DiskOrigin::Resumed);
    cluster.run(1);
    assert!(cluster.state().epoch > PurgeEpoch::FIRST);
}

/// The whole cluster is restored from snapshots of different ages. The oldest may have the last copy of some items.
#[test]
fn stale_directory_lists_only_verified_members_as_sources_for_a_refill() {
    let mut cluster = Cluster::steady();
    let (epoch, oldest) = (cluster.state().epoch, cluster.nodes[2].stored.clone());
    cluster.run(3);
    (0..2).for_each(|at| cluster.start(at, DiskOrigin::Replaced));
    cluster.restore(2, oldest);
    cluster.nodes[1].blocker = Some(PurgeBlocker::Unverified);
    cluster.run(5);
    assert_eq!(cluster.state().epoch, epoch.plus(3));
    assert_eq!(
        cluster.nodes[2].stopped,
        Some(StaleDisk { epoch, cluster_epoch: epoch.plus(3), verified: [id(0)].into() })
    );
}

#[test]
fn malformed_record_is_rejected() {
    let config = PurgeConfig { me: id(0), purge_after: EPOCH, accept_loss: false };
    assert!(PurgeTracker::new(Instant::default(), config, (DiskOrigin::Resumed, Some(&[0xff])), []).is_err());
}

proptest! {
    /// Gossip is lost, duplicated and reordered, clocks jump, nodes restart, and one node loses its disk.
    #[test]
    fn faults_never_fence_a_current_directory_or_advance_the_horizon_early(
        steps in prop::collection::vec((0..40_u8, 0..3_usize, 0..8_usize), 0..300),
    ) {
        let mut cluster = Cluster::steady();
        let mut history = Vec::new();
        for (action, at, pick) in steps {
            match action {
                0 => cluster.start(at, DiskOrigin::Resumed),
                1 => cluster.restore(2, None),
                2 => cluster.nodes[at].clock_ahead_ms = pick as u64 * 10_000,
                3 => cluster.run(QUIET_EPOCHS),
                4..8 => cluster.tick(EPOCH),
                8..10 => cluster.network.extend(cluster.network.get(pick).cloned()),
                10..14 => drop(cluster.network.remove(pick)),
                _ => cluster.network.remove(pick).into_iter().for_each(|message| cluster.deliver(message)),
            }
            history.extend(cluster.nodes[at].applied);
            let now = cluster.status().state;
            prop_assert!(history.iter().all(|old| now.horizon <= old.cut || now.epoch > old.epoch.plus(QUIET_EPOCHS)));
        }
        let before = cluster.status().state;
        cluster.run(2 * QUIET_EPOCHS);
        prop_assert!(cluster.nodes.iter().all(|node| node.stopped.is_none()));
        prop_assert!(cluster.state().horizon > before.cut);
    }
}

#[test]
fn horizon_in_the_future_ages_while_it_stands_still() {
    let cluster = Cluster::steady();
    let age =
        cluster.nodes[0].tracker.as_ref().unwrap().horizon_age(cluster.now.after(99 * EPOCH), WallTime::from_millis(0));
    assert_eq!(age, Some(99 * EPOCH));
}

#[test]
fn restored_directory_without_peers_is_admitted_only_with_accept_loss() {
    for accept_loss in [false, true] {
        let mut cluster = Cluster { accept_loss, ..Cluster::new(1) };
        cluster.restore(0, cluster.nodes[0].stored.clone());
        cluster.run(2);
        assert_eq!(cluster.nodes[0].applied.is_some(), accept_loss);
    }
}
