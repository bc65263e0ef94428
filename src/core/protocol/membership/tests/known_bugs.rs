//! Tests for bugs reported in other gossip implementations, and for the faults that SWIM and Lifeguard address.

use std::time::Duration;

use super::{TestCluster, at, id};
use crate::membership::{MemberState, Membership, RECORD_BYTES_MAX};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster that has run for five seconds.
fn settled_cluster(members: u64) -> TestCluster {
    let mut cluster = TestCluster::new(members);
    cluster.run(5 * SECOND);
    cluster
}

#[test]
fn healthy_cluster_has_no_suspicions_and_equal_digests() {
    let mut cluster = TestCluster::new(30);
    cluster.run(60 * SECOND);
    assert!(cluster.all_alive());
    assert_eq!(cluster.changes, []);
    let digests: Vec<_> = cluster.nodes.values().map(Membership::table_digest).collect();
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:x?}");
}

#[test]
fn all_members_detect_a_crash_and_the_restart() {
    for members in [2, 3, 10, 40] {
        let mut cluster = settled_cluster(members);
        cluster.stop(1);
        cluster.run(20 * SECOND);
        assert!(cluster.all_report(1, MemberState::Unreachable), "{members}: {:?}", cluster.states_of(1));
        cluster.run(600 * SECOND);
        cluster.start(1, 2);
        cluster.run(2 * SECOND);
        assert!(cluster.all_alive(), "{members}: {:?}", cluster.states_of(1));
    }
}

/// hashicorp/memberlist#311: a node that restarted with incarnation 1 stayed dead on peers that had marked it dead at
/// incarnation 100.
#[test]
fn cluster_converges_quickly_after_a_mass_restart() {
    let mut cluster = settled_cluster(20);
    // Isolate half of the cluster 20 times, so that its members reach high incarnations.
    for _ in 0..20 {
        cluster.set_isolated(0..10, true);
        cluster.run(12 * SECOND);
        cluster.set_isolated(0..10, false);
        cluster.run(8 * SECOND);
    }
    let raised = cluster.nodes[&15].version(id(3)).expect("node is on the roster").incarnation();
    assert!(raised > 5, "{raised}");
    for me in 0..10 {
        cluster.stop(me);
    }
    cluster.run(60 * SECOND);
    assert!((0..10).all(|of| cluster.all_report(of, MemberState::Unreachable)));
    for me in [7, 2, 9, 0, 5, 1, 8, 3, 6, 4] {
        cluster.start(me, 2);
    }
    cluster.run(2 * SECOND);
    assert!(cluster.all_alive());
}

/// A node restarts with an older boot generation. Peers send the accusation back, and the node supersedes it.
#[test]
fn node_with_a_lost_generation_supersedes_its_old_version() {
    let mut cluster = settled_cluster(10);
    cluster.stop(3);
    cluster.start(3, 9);
    cluster.run(5 * SECOND);
    cluster.stop(3);
    cluster.run(30 * SECOND);
    assert!(cluster.all_report(3, MemberState::Unreachable));
    cluster.start(3, 2);
    cluster.run(3 * SECOND);
    assert!(cluster.all_alive(), "{:?}", cluster.states_of(3));
}

/// caio/foca#25: two members accuse each other and reply to each other's accusations forever.
#[test]
fn mutual_accusations_end_and_traffic_stays_bounded() {
    let mut cluster = settled_cluster(12);
    cluster.set_isolated(0..12, true);
    // An isolated node's health score degrades, which slows its probes.
    cluster.run(400 * SECOND);
    cluster.set_isolated(0..12, false);
    // Every member now considers all others unreachable.
    assert!((0..12).all(|of| cluster.all_report(of, MemberState::Unreachable)));
    let before = cluster.datagrams;
    cluster.run(40 * SECOND);
    assert!(cluster.all_alive());
    let healing = cluster.datagrams - before;
    // Pings, acks, gossip rounds, retries and comparisons add up to fewer than 20 datagrams per member and second.
    assert!(healing < 12 * 40 * 20, "{healing} datagrams while healing");
    let before = cluster.datagrams;
    cluster.run(60 * SECOND);
    let calm = cluster.datagrams - before;
    assert!(calm < 12 * 60 * 3, "{calm} datagrams in an idle minute");
}

/// quickwit-oss/chitchat#161: every restart left an entry in the digest, until it outgrew its packet.
#[test]
fn ten_thousand_restarts_do_not_grow_the_table() {
    let mut cluster = TestCluster::new(3);
    for generation in 2..10_002 {
        cluster.start(1, generation);
        cluster.run(Duration::from_millis(20));
    }
    cluster.run(10 * SECOND);
    let membership = &cluster.nodes[&0];
    assert_eq!(membership.version(id(1)).expect("node is on the roster").generation().as_u64(), 10_001);
    assert_eq!(membership.table_record().len(), 5 + 3 * 29);
    assert!(membership.table_record().len() <= RECORD_BYTES_MAX);
    assert!(membership.counters().broadcasts_now <= 3);
    assert!(cluster.all_alive());
}

#[test]
fn one_way_link_failure_causes_no_suspicion() {
    let mut cluster = settled_cluster(10);
    cluster.blocked_links.insert((2, 5));
    cluster.run(300 * SECOND);
    assert_eq!(cluster.changes, []);
    let relayed = cluster.nodes[&2].counters().probes_relayed;
    assert!(relayed > 5, "{relayed} probes succeeded indirectly");
    assert_eq!(cluster.nodes[&2].counters().health_now, 0);
}

#[test]
fn member_that_cannot_receive_gets_no_peer_marked_unreachable() {
    let mut cluster = settled_cluster(20);
    // Member 4 can send but not receive. It accuses all others, and they refute.
    for other in (0..20).filter(|other| *other != 4) {
        cluster.blocked_links.insert((other, 4));
    }
    cluster.run(120 * SECOND);
    for of in (0..20).filter(|of| *of != 4) {
        let marked_unreachable = cluster
            .changes
            .iter()
            .any(|(me, node, state)| *me != 4 && *node == of && *state == MemberState::Unreachable);
        assert!(!marked_unreachable, "{of} was marked unreachable");
    }
    assert!(cluster.nodes[&4].counters().health_now >= 4);
}

#[test]
fn cluster_converges_after_an_hour_long_network_partition() {
    let mut cluster = settled_cluster(16);
    for left in 0..8 {
        for right in 8..16 {
            cluster.blocked_links.insert((left, right));
            cluster.blocked_links.insert((right, left));
        }
    }
    cluster.run(3_600 * SECOND);
    assert!((8..16).all(|of| cluster.nodes[&0].state(id(of)) == Some(MemberState::Unreachable)));
    cluster.blocked_links.clear();
    cluster.run(60 * SECOND);
    assert!(cluster.all_alive());
    let digests: Vec<_> = cluster.nodes.values().map(Membership::table_digest).collect();
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:x?}");
}

#[test]
fn returning_isolated_member_gets_no_peer_marked_unreachable() {
    let mut cluster = settled_cluster(20);
    cluster.set_isolated([6], true);
    cluster.run(180 * SECOND);
    assert!(cluster.all_report(6, MemberState::Unreachable));
    cluster.set_isolated([6], false);
    cluster.changes.clear();
    cluster.run(60 * SECOND);
    assert!(cluster.all_alive());
    let marked_unreachable =
        cluster.changes.iter().any(|(me, node, state)| *me != 6 && *node != 6 && *state == MemberState::Unreachable);
    assert!(!marked_unreachable, "{:?}", cluster.changes);
}

#[test]
fn paused_node_counts_a_stall_and_suspects_no_peer() {
    let mut cluster = settled_cluster(10);
    let before = cluster.now;
    let mut paused_node = cluster.nodes.remove(&3).expect("node is running");
    cluster.run(3 * SECOND);
    // The node resumes after an hour, with all timers overdue and no input.
    let now = before.after(3_600 * SECOND);
    paused_node.handle_tick(now);
    assert_eq!(paused_node.counters().stalls, 1);
    assert_eq!(paused_node.counters().suspected_now + paused_node.counters().unreachable_now, 0);
    assert!(paused_node.next_deadline() >= now);
}

#[test]
fn update_missed_by_gossip_is_fetched() {
    let mut cluster = TestCluster::new(10);
    cluster.run(20 * SECOND);
    // Member 9 is isolated long enough to miss the update, but not long enough to stay accused.
    cluster.stop(1);
    cluster.run(2 * SECOND);
    cluster.set_isolated([9], true);
    cluster.run(4 * SECOND);
    cluster.set_isolated([9], false);
    cluster.run(30 * SECOND);
    assert!(cluster.all_report(1, MemberState::Unreachable), "{:?}", cluster.states_of(1));
    assert!(cluster.all_report(9, MemberState::Alive));
    assert!(cluster.now > at(0));
}
