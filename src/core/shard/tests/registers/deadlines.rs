//! Tests of the deadlines of forwarded writes.

use quorate_protocol::formats::{ClusterFormats, FormatLevel};

use super::*;

/// The node that owns no copy of the item.
const OUTSIDER: usize = 3;

/// Sends an addition with a budget of 300 ms through [`OUTSIDER`], and takes the forwarded frame off the network.
fn capture_forwarded_add(s: &mut Scenario) -> Packet {
    s.cluster.deliver_all();
    let budget_ms = std::mem::replace(&mut s.cluster.budget_ms, 300);
    s.send_add(OUTSIDER, 10);
    s.cluster.budget_ms = budget_ms;
    let at = s.cluster.network.iter().position(|packet| packet.frame.kind() == Some(Kind::Update));
    s.cluster.network.remove(at.unwrap()).unwrap()
}

/// Lets `time` pass, and loses all frames meanwhile.
fn pass_time(s: &mut Scenario, time: Duration) {
    s.cluster.advance(time);
    s.cluster.network.clear();
}

#[test]
fn i51_write_that_is_delayed_beyond_its_deadline_is_refused() {
    check_with_nodes(4, &[InjectedBug::ForwardWithoutDeadline], (true, Some(1)), |s| {
        let late = capture_forwarded_add(s);
        pass_time(s, Duration::from_secs(1));
        s.cluster.deliver(late);
        let is_reported = s.cluster.network.iter().any(|packet| packet.frame.header.reports_late_arrival());
        s.cluster.deliver_all();
        (is_reported, number(s.read(0, &ALL)))
    });
}

#[test]
fn i51_delay_on_the_network_shortens_the_time_for_the_rounds() {
    check_with_nodes(4, &[InjectedBug::ForwardWithoutDeadline], Some(1), |s| {
        let delayed = capture_forwarded_add(s);
        // Another owner takes the ballot, so the receiver cannot propose at once.
        s.write((delayed.to + 1) % 3, &[0, 1, 2], Condition::None, Change::add(0));
        s.cluster.network.retain(|packet| packet.from != OUTSIDER);
        s.cluster.deliver_all();
        pass_time(s, Duration::from_millis(250));
        s.cluster.deliver(delayed);
        s.cluster.advance(Duration::from_millis(200));
        s.cluster.deliver_all();
        number(s.read(0, &ALL))
    });
}

#[test]
fn write_that_one_owner_refuses_by_an_outdated_sample_goes_to_the_next() {
    check_with_nodes(4, &[], Some(11), |s| {
        s.cluster.set_peer_clocks(OUTSIDER, &[-60_000, 0, -60_000]);
        let id = s.send_add(OUTSIDER, 10);
        number(s.finish(id, &ALL))
    });
}

#[test]
fn forwarded_write_has_no_deadline_until_its_format_level_is_enabled() {
    for (level, has_deadline) in [(FormatLevel::OLDEST, false), (FormatLevel::LATEST, true)] {
        let mut s = Scenario::new(three_owners_of(4));
        Arc::make_mut(&mut s.cluster.views[OUTSIDER]).formats = ClusterFormats::at(level);
        s.cluster.restart(OUTSIDER);
        let update = UpdateRequest::decode(capture_forwarded_add(&mut s).frame.body).unwrap();
        assert_eq!(update.receiver_deadline.is_some(), has_deadline);
    }
}

#[test]
fn pong_has_the_clock_only_for_a_client_and_once_its_format_level_is_enabled() {
    for (level, is_enabled) in [(FormatLevel::OLDEST, false), (FormatLevel::LATEST, true)] {
        let mut s = Scenario::new(three_owners_of(4));
        Arc::make_mut(&mut s.cluster.views[0]).formats = ClusterFormats::at(level);
        s.cluster.restart(0);
        let now = crate::Now { wall_time: WallTime::from_millis(0x0102), ..s.cluster.now };
        let env = &s.cluster.nodes[0].shard.as_ref().unwrap().env;
        let expected: &[u8] = if is_enabled { b"sentsent\0\0\0\0\0\0\x01\x02" } else { b"" };
        assert_eq!(env.pong_body(now, b"sentsent"), expected);
        assert!(env.pong_body(now, b"").is_empty());
    }
}
