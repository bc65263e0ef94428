//! Tests of a single failure detector's reactions to its inputs.

use std::time::Duration;

use bytes::Bytes;

use super::{TestCluster, at, id, new_membership, seed, take_datagrams};
use crate::membership::message::{DatagramBuilder, GossipDigests, GossipMessage, MemberUpdate, MessageKind};
use crate::membership::{
    DATAGRAM_BYTES_MAX, GossipOutput, MemberIds, MemberState, MemberVersion, Membership, MembershipConfig,
    MetadataDigests, SyncTopic,
};
use crate::types::{BootGeneration, Instant};

fn member_version(generation: u64, incarnation: u32) -> MemberVersion {
    MemberVersion::new(BootGeneration::new(generation), incarnation)
}

fn datagram(kind: MessageKind, sequence: u32, sender: MemberVersion, updates: &[MemberUpdate]) -> Bytes {
    let mut builder = DatagramBuilder::new(kind, sequence, sender, GossipDigests::default());
    for updates in updates {
        assert!(builder.add(updates));
    }
    builder.finish().into()
}

/// Delivers a message without updates from a member that has its first version.
fn receive(membership: &mut Membership, now: Instant, from: u64, kind: MessageKind, sequence: u32) {
    membership.handle_datagram(now, id(from), &datagram(kind, sequence, member_version(1, 0), &[]));
}

/// Delivers gossip from a member that has its first version.
fn receive_gossip(membership: &mut Membership, now: Instant, from: u64, updates: &[MemberUpdate]) {
    membership.handle_datagram(now, id(from), &datagram(MessageKind::Gossip, 0, member_version(1, 0), updates));
}

fn tick_until(membership: &mut Membership, end: Instant) {
    while membership.next_deadline() < end {
        membership.handle_tick(membership.next_deadline());
    }
}

fn tick_while_suspect(membership: &mut Membership, node: u64) {
    let mut ticks = 0;
    while membership.state(id(node)) == Some(MemberState::Suspect) {
        ticks += 1;
        assert!(ticks < 1_000);
        membership.handle_tick(membership.next_deadline());
    }
}

fn suspect(node: u64, version: MemberVersion, accuser: u64) -> MemberUpdate {
    MemberUpdate { node: id(node), version, state: MemberState::Suspect, accuser: id(accuser) }
}

fn decoded(membership: &mut Membership) -> Vec<(u64, GossipMessage)> {
    let read =
        |(to, bytes): (_, Bytes)| (TestCluster::number(to), GossipMessage::decode(&bytes).expect("valid datagram"));
    take_datagrams(membership).into_iter().map(read).collect()
}

#[test]
fn ack_carries_the_sequence_of_the_ping() {
    let mut membership = new_membership(0, 3, at(0));
    receive(&mut membership, at(1), 1, MessageKind::Ping, 77);
    let replies = decoded(&mut membership);
    assert!(replies.iter().any(|(to, message)| *to == 1 && message.kind == MessageKind::Ack && message.sequence == 77));
}

#[test]
fn accusation_is_refuted_with_the_next_version() {
    let mut membership = new_membership(0, 3, at(0));
    let update = [suspect(0, member_version(1, 0), 2)];
    membership.handle_datagram(at(1), id(1), &datagram(MessageKind::Ping, 1, member_version(1, 0), &update));
    let ack = decoded(&mut membership)
        .into_iter()
        .find(|(_, message)| message.kind == MessageKind::Ack)
        .expect("an ack was sent")
        .1;
    assert_eq!(ack.version, member_version(1, 1));
    assert!(ack.updates.iter().any(|update| update.node == id(0) && update.state == MemberState::Alive));
    assert_eq!(membership.counters().refutations, 1);
    assert_eq!(membership.counters().health_now, 1);
}

#[test]
fn stale_suspicion_does_not_raise_incarnation() {
    let mut membership = new_membership(0, 3, at(0));
    for stale in [member_version(0, 0), member_version(0, u32::MAX)] {
        receive_gossip(&mut membership, at(1), 1, &[suspect(0, stale, 2)]);
    }
    assert_eq!(membership.version(id(0)), Some(member_version(1, 0)));
    assert_eq!(membership.counters().stale_accusations, 2);
    assert_eq!(membership.counters().health_now, 0);
}

#[test]
fn incarnation_overflow_increments_the_generation() {
    let mut membership = new_membership(0, 3, at(0));
    let update = [suspect(0, member_version(1, u32::MAX), 2)];
    receive_gossip(&mut membership, at(1), 1, &update);
    assert_eq!(membership.version(id(0)), Some(member_version(2, 0)));
}

#[test]
fn gossip_about_and_from_unknown_nodes_is_counted_and_ignored() {
    let mut membership = new_membership(0, 3, at(0));
    receive(&mut membership, at(1), 99, MessageKind::Ping, 1);
    assert_eq!(take_datagrams(&mut membership), []);
    let update = [suspect(98, member_version(1, 0), 1), suspect(2, member_version(9, 9), 97)];
    receive_gossip(&mut membership, at(1), 1, &update);
    assert_eq!(membership.counters().unknown, 3);
    assert_eq!(membership.state(id(98)), None);
    assert_eq!(membership.state(id(2)), Some(MemberState::Alive));
    membership.handle_link(at(1), id(99), true);
    membership.handle_table(at(1), id(99), &Bytes::new());
    assert_eq!(membership.members().count(), 3);
}

#[test]
fn own_id_as_sender_is_ignored() {
    let mut membership = new_membership(0, 3, at(0));
    membership.handle_datagram(at(1), id(0), &datagram(MessageKind::Ping, 1, member_version(7, 0), &[]));
    assert_eq!(membership.counters().unknown, 1);
    assert_eq!(take_datagrams(&mut membership), []);
}

#[test]
fn sender_with_an_accused_version_receives_the_accusation() {
    let mut membership = new_membership(0, 4, at(0));
    receive_gossip(&mut membership, at(1), 1, &[suspect(2, member_version(5, 9), 1)]);
    membership.handle_tick(membership.next_deadline());
    decoded(&mut membership);
    let now = membership.next_deadline();
    membership.handle_datagram(now, id(2), &datagram(MessageKind::Gossip, 0, member_version(5, 3), &[]));
    let back = decoded(&mut membership);
    let sent = |update: &MemberUpdate| update.node == id(2) && update.version == member_version(5, 9);
    assert!(back.iter().any(|(to, message)| *to == 2 && message.updates.iter().any(sent)), "{back:?}");
}

#[test]
fn ping_to_a_suspect_carries_the_suspicion_first() {
    let mut membership = new_membership(0, 2, at(0));
    receive_gossip(&mut membership, at(1), 1, &[]);
    // Without replies, the first probe fails and the second one pings a suspect.
    let mut pings = Vec::new();
    while membership.state(id(1)) != Some(MemberState::Unreachable) {
        let now = membership.next_deadline();
        membership.handle_tick(now);
        pings.extend(decoded(&mut membership).into_iter().filter(|(_, message)| message.kind == MessageKind::Ping));
    }
    let accusing =
        |message: &GossipMessage| message.updates.first().is_some_and(|update| update.state == MemberState::Suspect);
    assert!(!accusing(&pings[0].1));
    assert!(accusing(&pings[1].1), "{:?}", pings[1]);
}

#[test]
fn link_being_established_is_not_a_failed_probe() {
    let roster = MemberIds::new((0..3).map(id));
    let limit = MembershipConfig::default().link_timeout;
    let mut membership =
        Membership::new(MembershipConfig::default(), id(0), BootGeneration::new(1), roster, seed(0), at(0));
    tick_until(&mut membership, at(0).after(limit));
    assert_eq!(membership.counters().probes, 0);
    assert!(membership.counters().probes_deferred > 0);
    assert_eq!(membership.state(id(1)), Some(MemberState::Alive));
    // After `link_timeout`, a link that never came up counts as a failed probe.
    tick_until(&mut membership, at(0).after(limit + Duration::from_secs(60)));
    assert_eq!(membership.state(id(1)), Some(MemberState::Unreachable));
}

#[test]
fn link_failure_cancels_the_probe_in_progress() {
    let mut membership = new_membership(0, 2, at(0));
    while membership.counters().probes == 0 {
        membership.handle_tick(membership.next_deadline());
    }
    membership.handle_link(membership.next_deadline(), id(1), false);
    let limit = membership
        .next_deadline()
        .after(MembershipConfig::default().link_timeout.saturating_sub(Duration::from_secs(1)));
    tick_until(&mut membership, limit);
    assert_eq!(membership.counters().probes_failed, 0);
}

#[test]
fn relay_forwards_an_ack_or_nacks_before_the_timeout() {
    let mut membership = new_membership(0, 3, at(0));
    receive(&mut membership, at(1), 1, MessageKind::PingReq(id(2)), 40);
    receive(&mut membership, at(1), 1, MessageKind::PingReq(id(2)), 41);
    let pings: Vec<_> =
        decoded(&mut membership).into_iter().filter(|(to, m)| *to == 2 && m.kind == MessageKind::Ping).collect();
    assert_eq!(pings.len(), 2);
    receive(&mut membership, at(2), 2, MessageKind::Ack, pings[1].1.sequence);
    let relayed = decoded(&mut membership);
    assert!(
        relayed.iter().any(|(to, m)| *to == 1 && m.kind == MessageKind::IndirectAck && m.sequence == 41),
        "{relayed:?}"
    );
    let mut nacks = Vec::new();
    while membership.next_deadline() <= at(401) {
        membership.handle_tick(membership.next_deadline());
        nacks.extend(decoded(&mut membership).into_iter().filter(|(_, message)| message.kind == MessageKind::Nack));
    }
    assert_eq!(nacks.len(), 1);
    assert_eq!((nacks[0].0, nacks[0].1.sequence), (1, 40));
}

#[test]
fn ack_with_wrong_sender_or_sequence_does_not_complete_a_probe() {
    let mut membership = new_membership(0, 3, at(0));
    let mut pinged = None;
    while pinged.is_none() {
        membership.handle_tick(membership.next_deadline());
        pinged = decoded(&mut membership).into_iter().find(|(_, message)| message.kind == MessageKind::Ping);
    }
    let (target, ping) = pinged.expect("a probe was started");
    let other = 3 - target;
    receive(&mut membership, at(1), other, MessageKind::Ack, ping.sequence);
    receive(&mut membership, at(1), target, MessageKind::Ack, ping.sequence + 1);
    while membership.counters().probes_failed == 0 && membership.next_deadline() < at(5_000) {
        membership.handle_tick(membership.next_deadline());
    }
    assert_eq!(membership.counters().probes_failed, 1);
}

#[test]
fn differing_digests_are_fetched_at_most_once_an_interval() {
    let mut membership = new_membership(0, 3, at(0));
    membership.set_digests(1, 1);
    for millis in 0..4_000 {
        receive_gossip(&mut membership, at(millis), 1, &[]);
    }
    let fetches: Vec<_> = membership.drain().filter(|output| matches!(output, GossipOutput::Fetch { .. })).collect();
    let expected = [SyncTopic::Roster, SyncTopic::Layout].map(|topic| GossipOutput::Fetch { from: id(1), topic });
    assert_eq!(fetches, expected);
}

#[test]
fn member_with_different_metadata_is_listed_until_digests_match() {
    let mut membership = new_membership(0, 3, at(0));
    membership.set_digests(5, 6);
    let datagram_with = |roster, layout| {
        let digests = GossipDigests { roster, layout, table: 0 };
        Bytes::from(DatagramBuilder::new(MessageKind::Gossip, 0, member_version(1, 0), digests).finish())
    };
    membership.handle_datagram(at(1), id(1), &datagram_with(5, 6));
    assert_eq!(membership.counters().differing_now, 0);
    membership.handle_datagram(at(2), id(1), &datagram_with(5, 7));
    membership.handle_datagram(at(2), id(2), &datagram_with(4, 6));
    let named: Vec<_> = membership.differing().collect();
    assert_eq!(
        named,
        [(id(1), MetadataDigests { roster: 5, layout: 7 }), (id(2), MetadataDigests { roster: 4, layout: 6 })]
    );
    assert_eq!(membership.counters().differing_now, 2);
    // First a peer adopts this node's digests, and then this node adopts those of the other peer.
    membership.handle_datagram(at(3), id(2), &datagram_with(5, 6));
    assert_eq!(membership.differing().count(), 1);
    membership.set_digests(5, 7);
    assert_eq!(membership.differing().count(), 0);
    // A member that leaves the roster is no longer listed.
    membership.handle_datagram(at(4), id(2), &datagram_with(5, 6));
    membership.set_roster(at(5), MemberIds::new([0, 1].map(id)));
    assert_eq!(membership.counters().differing_now, 0);
}

#[test]
fn compare_gets_a_reply_only_when_digests_differ() {
    let mut membership = new_membership(0, 3, at(0));
    receive_gossip(&mut membership, at(1), 1, &[]);
    take_datagrams(&mut membership);
    receive(&mut membership, at(1), 1, MessageKind::Compare, 0);
    assert_eq!(take_datagrams(&mut membership).len(), 1);
    let same = GossipDigests { table: membership.table_digest(), ..GossipDigests::default() };
    let bytes = DatagramBuilder::new(MessageKind::Compare, 0, member_version(1, 0), same).finish().into();
    membership.handle_datagram(at(1), id(1), &bytes);
    assert_eq!(take_datagrams(&mut membership), []);
}

#[test]
fn roster_change_keeps_the_state_of_remaining_members() {
    let mut membership = new_membership(3, 6, at(0));
    receive_gossip(&mut membership, at(1), 1, &[suspect(5, member_version(4, 2), 1)]);
    membership.set_roster(at(2), MemberIds::new([1, 3, 5, 8].map(id)));
    assert_eq!(membership.state(id(5)), Some(MemberState::Suspect));
    assert_eq!(membership.version(id(5)), Some(member_version(4, 2)));
    assert_eq!(membership.state(id(0)), None);
    assert_eq!(membership.state(id(8)), Some(MemberState::Alive));
    while membership.state(id(5)) != Some(MemberState::Unreachable) {
        membership.handle_tick(membership.next_deadline());
    }
    // A node that is not on the roster sends nothing.
    membership.set_roster(membership.next_deadline(), MemberIds::new([1, 5].map(id)));
    take_datagrams(&mut membership);
    for _ in 0..50 {
        membership.handle_tick(membership.next_deadline());
    }
    assert_eq!(take_datagrams(&mut membership), []);
}

#[test]
fn accusations_in_the_table_of_an_isolated_member_are_ignored() {
    let mut cut_off = new_membership(1, 10, at(0));
    for other in (0..10).filter(|other| *other != 1) {
        cut_off.handle_link(at(0), id(other), false);
    }
    while cut_off.counters().unreachable_now < 9 {
        cut_off.handle_tick(cut_off.next_deadline());
    }
    let mut membership = new_membership(0, 10, at(0));
    membership.handle_table(at(1), id(1), &cut_off.table_record());
    assert_eq!(membership.counters().suspected_now + membership.counters().unreachable_now, 0);
    assert_eq!(membership.counters().refutations, 0);
}

#[test]
fn unreachable_member_in_a_fetched_table_starts_as_suspect() {
    let mut other = new_membership(1, 10, at(0));
    let unreachable_update =
        MemberUpdate { node: id(4), version: member_version(3, 3), state: MemberState::Unreachable, accuser: id(4) };
    receive_gossip(&mut other, at(1), 2, &[unreachable_update]);
    let mut membership = new_membership(0, 10, at(0));
    membership.handle_table(at(1), id(1), &other.table_record());
    assert_eq!(membership.state(id(4)), Some(MemberState::Suspect));
    tick_while_suspect(&mut membership, 4);
    assert!(membership.next_deadline() < at(7_000), "the suspicion must use the minimum timeout");
}

#[test]
fn unreachable_member_is_retried_forever_with_capped_backoff() {
    let mut membership = new_membership(0, 2, at(0));
    let mut pings = Vec::new();
    while membership.next_deadline() < at(3_600_000) {
        let now = membership.next_deadline();
        membership.handle_tick(now);
        let unreachable = membership.state(id(1)) == Some(MemberState::Unreachable);
        let sent = decoded(&mut membership);
        if unreachable && sent.iter().any(|(_, message)| message.kind == MessageKind::Ping) {
            pings.push(now);
        }
    }
    // One ping every 15 to 30 seconds, for an hour.
    assert!((110..250).contains(&pings.len()), "{} pings", pings.len());
    let widest = pings.windows(2).map(|pair| pair[1].since(pair[0])).max().expect("some");
    assert!(widest <= MembershipConfig::default().retry_max + Duration::from_secs(1));
}

/// Regression test: a suspect without a link cannot receive the accusation. It was marked unreachable two seconds after
/// its link came up, so the shards avoided a member that was responding.
#[test]
fn suspicion_timeout_restarts_when_the_link_comes_up() {
    let mut membership = new_membership(0, 3, at(0));
    membership.handle_link(at(1), id(1), false);
    receive_gossip(&mut membership, at(2), 2, &[suspect(1, member_version(1, 0), 2)]);
    tick_until(&mut membership, at(3_900));
    assert_eq!(membership.state(id(1)), Some(MemberState::Suspect));
    decoded(&mut membership);
    membership.handle_link(at(3_900), id(1), true);
    let pings = decoded(&mut membership);
    assert!(pings.iter().any(|(to, message)| *to == 1 && message.kind == MessageKind::Ping), "{pings:?}");
    tick_until(&mut membership, at(7_800));
    assert_eq!(membership.state(id(1)), Some(MemberState::Suspect));
}

/// Regression test: a node that returns, possibly with a new disk, responds before it has refuted anything. The shards
/// avoided it until it had.
#[test]
fn unreachable_member_becomes_suspect_and_is_pinged_on_link_up() {
    let mut membership = new_membership(0, 3, at(0));
    let unreachable_update =
        MemberUpdate { node: id(1), version: member_version(5, 3), state: MemberState::Unreachable, accuser: id(2) };
    receive_gossip(&mut membership, at(1), 2, &[unreachable_update]);
    membership.handle_link(at(2), id(1), false);
    assert_eq!(membership.state(id(1)), Some(MemberState::Unreachable));
    membership.drain().for_each(drop);

    membership.handle_link(at(3), id(1), true);
    assert_eq!(membership.state(id(1)), Some(MemberState::Suspect));
    let outputs: Vec<_> = membership.drain().collect();
    assert_eq!(outputs.first(), Some(&GossipOutput::Changed { node: id(1), state: MemberState::Suspect }));
    let Some(GossipOutput::Send { to, bytes }) = outputs.last() else { panic!("nothing was sent: {outputs:?}") };
    let ping = GossipMessage::decode(bytes).expect("valid datagram");
    assert_eq!((*to, ping.kind), (id(1), MessageKind::Ping));
    let accused = |update: &MemberUpdate| update.node == id(1) && update.version == member_version(5, 3);
    assert!(ping.updates.first().is_some_and(accused), "the ping must carry the accusation: {ping:?}");
    // A member that does not respond over the new link becomes unreachable again.
    tick_while_suspect(&mut membership, 1);
    assert_eq!(membership.state(id(1)), Some(MemberState::Unreachable));
}

#[test]
fn datagram_full_of_updates_stays_within_the_size_limit() {
    let mut membership = new_membership(0, 1_000, at(0));
    let update: Vec<_> = (2..900).map(|node| suspect(node, member_version(1, 1), 1)).collect();
    for update in update.chunks(20) {
        receive_gossip(&mut membership, at(1), 1, update);
    }
    membership.handle_tick(membership.next_deadline());
    let sent = take_datagrams(&mut membership);
    let largest = sent.iter().map(|(_, bytes)| bytes.len()).max().expect("gossip");
    assert!((DATAGRAM_BYTES_MAX - 45..=DATAGRAM_BYTES_MAX).contains(&largest), "{largest}");
}
