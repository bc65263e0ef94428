//! Tests of the rules for excused members, for I45 (write-offs are safe).

use super::*;

const DEAD: usize = 4;

impl Cluster {
    /// Returns five steady nodes, of which `DEAD` has died and missed this number of epochs.
    fn with_dead_node(missed: u32) -> Self {
        let mut cluster = Self::new(5);
        cluster.run(2 * QUIET_EPOCHS);
        cluster.nodes[DEAD].tracker = None;
        cluster.mark(&[DEAD]);
        cluster.run(missed);
        assert_eq!(cluster.status().excused.missed_by(id(DEAD)), missed);
        cluster
    }

    fn mark(&mut self, excusable: &[usize]) {
        for at in 0..self.nodes.len() {
            self.input(at, |tracker, _| tracker.set_excusable(excusable.iter().copied().map(id)));
        }
    }

    /// Connects `DEAD`, and exchanges gossip for less than an epoch.
    fn settle(&mut self) {
        self.input(DEAD, |tracker, _| (0..DEAD).for_each(|peer| tracker.handle_link_up(id(peer))));
        self.tick(EPOCH / 4);
        self.deliver_all();
    }
}

#[test]
fn i45_horizon_stands_still_until_after_the_write_off_and_then_advances() {
    let mut cluster = Cluster::with_dead_node(0);
    let horizon = cluster.state().horizon;
    cluster.run(QUIET_EPOCHS + 1);
    assert_eq!(cluster.state().horizon, horizon);
    assert!(cluster.status().blocked_by.is_empty());
    cluster.run(1);
    assert!(cluster.state().horizon > horizon);
}

#[test]
fn i45_second_member_is_excused_only_after_the_first_is_written_off() {
    for (missed, advances) in [(WRITE_OFF_EPOCHS - 1, false), (WRITE_OFF_EPOCHS, true)] {
        let mut cluster = Cluster::with_dead_node(missed);
        let epoch = cluster.state().epoch;
        cluster.nodes[3].tracker = None;
        cluster.mark(&[3, DEAD]);
        cluster.run(3);
        assert_eq!(cluster.state().epoch > epoch, advances);
    }
}

#[test]
fn i45_member_returns_with_its_data_until_it_is_written_off() {
    for (missed, discards) in [(1, 0), (WRITE_OFF_EPOCHS - 1, 0), (WRITE_OFF_EPOCHS, 1), (3 * QUIET_EPOCHS, 1)] {
        let mut cluster = Cluster::with_dead_node(missed);
        // A second death holds up the epoch, but not the return.
        cluster.nodes[3].tracker = None;
        cluster.start(DEAD, DiskOrigin::Resumed);
        cluster.settle();
        assert_eq!(cluster.nodes[DEAD].applied, None, "it serves nothing while it is marked");
        cluster.mark(&[]);
        cluster.settle();
        assert_eq!(cluster.nodes[DEAD].applied, Some(cluster.status().state));
        assert_eq!(cluster.discards, discards, "after {missed} epochs");
    }
}

#[test]
fn i45_written_off_member_keeps_its_data_while_two_others_may_lack_theirs() {
    let mut cluster = Cluster::with_dead_node(WRITE_OFF_EPOCHS);
    cluster.nodes[2].blocker = Some(PurgeBlocker::Unverified);
    cluster.nodes[3].tracker = None;
    cluster.run(1);
    cluster.start(DEAD, DiskOrigin::Resumed);
    cluster.run(3);
    assert_eq!((cluster.discards, cluster.nodes[DEAD].applied), (0, None));
    cluster.nodes[2].blocker = None;
    cluster.run(2);
    assert_eq!(cluster.discards, 1);
}

#[test]
fn i45_written_off_member_admits_no_empty_directory() {
    let mut cluster = Cluster::with_dead_node(WRITE_OFF_EPOCHS);
    cluster.nodes.iter_mut().for_each(|node| node.tracker = None);
    cluster.start(DEAD, DiskOrigin::Resumed);
    cluster.restore(3, None);
    cluster.run(3);
    assert_eq!(cluster.nodes[3].applied, None);
}

/// The member has heard from all others before it was cut off, which must not count as their confirmation.
#[test]
fn i45_member_that_only_one_other_has_reinstated_is_not_admitted() {
    let mut cluster = Cluster::with_dead_node(0);
    cluster.start(DEAD, DiskOrigin::Resumed);
    cluster.settle();
    let frozen = cluster.nodes[DEAD].tracker.take();
    cluster.run(3);
    cluster.nodes[1..DEAD].iter_mut().for_each(|node| node.tracker = None);
    cluster.nodes[DEAD].tracker = frozen;
    cluster.mark(&[]);
    cluster.run(3);
    assert_eq!(cluster.status().excused.missed_by(id(DEAD)), 0);
    assert_eq!(cluster.nodes[DEAD].applied, None);
}

#[test]
fn i45_member_whose_gossip_is_lost_does_not_keep_pace() {
    let mut cluster = Cluster::with_dead_node(0);
    cluster.start(DEAD, DiskOrigin::Resumed);
    for _ in 0..4 {
        cluster.tick(EPOCH);
        while let Some(message) = cluster.network.pop_front() {
            if message.0 != DEAD {
                cluster.deliver(message);
            }
        }
    }
    assert_eq!(cluster.nodes[DEAD].applied, None);
}

#[test]
fn i45_reinstatement_by_one_member_reaches_the_others() {
    let mut cluster = Cluster::with_dead_node(WRITE_OFF_EPOCHS);
    cluster.restore(DEAD, None);
    cluster.input(1, |tracker, _| tracker.set_excusable([]));
    cluster.settle();
    assert_eq!(cluster.status().excused.missed_by(id(DEAD)), 0);
}

#[test]
fn i45_member_is_awaited_while_it_may_have_the_last_copy_of_a_lost_disk() {
    for (missed, advances) in [(0, false), (3, false), (4, true)] {
        let mut cluster = Cluster::with_dead_node(missed);
        let epoch = cluster.state().epoch;
        cluster.restore(3, None);
        cluster.input(3, |tracker, _| tracker.handle_lost_disk());
        cluster.run(1);
        cluster.start(3, DiskOrigin::Resumed);
        cluster.mark(&[DEAD]);
        cluster.run(5);
        assert_eq!(cluster.state().epoch > epoch, advances, "after {missed} epochs");
    }
}

#[test]
fn i45_accepted_loss_does_not_cover_a_later_write_off() {
    let mut cluster = Cluster::with_dead_node(0);
    cluster.mark(&[]);
    cluster.accept_loss = true;
    cluster.start(DEAD, DiskOrigin::Resumed);
    cluster.accept_loss = false;
    cluster.run(3);
    let frozen = cluster.nodes[DEAD].tracker.take();
    cluster.mark(&[DEAD]);
    cluster.run(2 * QUIET_EPOCHS);
    cluster.nodes[DEAD].tracker = frozen;
    cluster.run(2);
    assert_eq!(cluster.discards, 1);
}

#[test]
fn restored_members_are_admitted_without_one_that_is_written_off() {
    let mut cluster = Cluster::with_dead_node(WRITE_OFF_EPOCHS);
    let state = cluster.state();
    (0..DEAD).for_each(|at| cluster.restore(at, cluster.nodes[at].stored.clone()));
    cluster.run(2);
    assert_eq!(cluster.state(), state);
}

#[test]
fn new_disk_of_a_written_off_member_does_not_hold_up_the_next_write_off() {
    let mut cluster = Cluster::with_dead_node(WRITE_OFF_EPOCHS);
    cluster.nodes[3].tracker = None;
    cluster.restore(DEAD, None);
    cluster.input(DEAD, |tracker, _| tracker.handle_lost_disk());
    cluster.settle();
    cluster.mark(&[3]);
    cluster.run(WRITE_OFF_EPOCHS + 2);
    assert!(cluster.status().excused.is_written_off(id(3)));
}
