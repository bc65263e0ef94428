//! Tests of the ranking, with a model of a client that sends one request per millisecond and never hedges.

use std::collections::BTreeSet;

use super::SampleKind::{Ping, Read};
use super::*;
use crate::types::PartitionId;
use crate::wire::Kind;

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

/// A client of three peers that prefers them in rotating order. Times are in milliseconds.
#[derive(Default)]
struct ModelClient {
    tracker: LatencyTracker<u64>,
    now: u64,
    /// The arrival time, sender and correlation ID of each outstanding reply.
    replies: BTreeSet<(u64, u64, u64)>,
}

impl ModelClient {
    fn warmed_up(kind: SampleKind) -> Self {
        let mut client = Self::default();
        assert_eq!(client.run(300, kind, |_, _| 1), 100);
        client
    }

    /// Sends `count` reads, or writes if `kind` is `Ping`, and returns how many went to peer 0. That peer takes
    /// `latency(kind, now)` to reply, and the others take 1 ms.
    fn run(&mut self, count: u64, kind: SampleKind, latency: impl Fn(SampleKind, u64) -> u64) -> u64 {
        let mut used = 0;
        for now in self.now..self.now + count {
            for (_, peer, correlation) in self.replies.extract_if(.., |reply| reply.0 <= now) {
                self.tracker.record_reply(peer, correlation, 0, at(now));
            }
            let arrival = |peer, kind| now + if peer == 0 { latency(kind, now) } else { 1 };
            let owners = [0, 1, 2].map(|slot| (now + slot) % 3);
            let chosen = owners.into_iter().min_by_key(|peer| self.tracker.rank(*peer, at(now))).unwrap();
            used += u64::from(chosen == 0);
            if matches!(kind, Read) {
                self.tracker.record_read(chosen, now, at(now));
                self.replies.insert((arrival(chosen, Read), chosen, now));
            }
            for peer in [owners[0], chosen] {
                if (chosen != owners[0] || matches!(kind, Ping)) && self.tracker.try_ping(peer, at(now)) {
                    self.replies.insert((arrival(peer, Ping), peer, PING_CORRELATION));
                }
            }
        }
        self.now += count;
        used
    }
}

/// Returns the latency of a peer that runs for 10 ms in every 100.
fn stutter(_: SampleKind, now: u64) -> u64 {
    if now % 100 < 10 { 1 } else { 101 - now % 100 }
}

#[test]
fn stuttering_peer_gets_no_requests_until_it_recovers() {
    for kind in [Read, Ping] {
        let mut client = ModelClient::warmed_up(kind);
        let at_onset = client.run(600, kind, stutter);
        assert!(at_onset < 30, "{at_onset}");
        assert_eq!(client.run(90_000, kind, stutter), 0);
        assert!(client.tracker.slow_peers(at(client.now)).eq([0]));
        client.run(3_300, kind, |_, _| 1);
        assert_eq!(client.run(300, kind, |_, _| 1), 100);
    }
}

/// Regression test: under overload, every late ping moved a peer's ballots to another owner and back.
#[test]
fn late_peer_keeps_its_ballots_while_it_answers() {
    let ModelClient { mut tracker, now, replies } = ModelClient::warmed_up(Ping);
    for (_, peer, correlation) in replies {
        tracker.record_reply(peer, correlation, 0, at(now));
    }
    assert!(tracker.try_ping(0, at(now + 20)));
    for ms in (22..=40).step_by(2) {
        tracker.record_reply(0, 7, 0, at(now + ms));
    }
    let ranks = |ms| (tracker.rank(0, at(now + ms)), tracker.proposer_rank(0, at(now + ms)));
    assert_eq!(ranks(41), (PeerRank::Overdue, PeerRank::Normal));
    assert_eq!(ranks(50), (PeerRank::Overdue, PeerRank::Overdue), "a silent peer may have paused");
}

#[test]
fn only_peer_in_use_is_found_slow_by_pinging_another() {
    for kind in [Read, Ping] {
        let mut tracker = LatencyTracker::default();
        for now in (0..1_000).step_by(200) {
            let compares = tracker.lacks_comparison();
            if matches!(kind, Read) {
                tracker.record_read(0, now, at(now));
            }
            for (peer, latency, pings) in [(1, 1, compares), (0, 100, compares || matches!(kind, Ping))] {
                if pings && tracker.try_ping(peer, at(now)) {
                    tracker.record_reply(peer, PING_CORRELATION, 0, at(now + latency));
                }
            }
            tracker.record_reply(0, now, 0, at(now + 100));
        }
        assert!(tracker.slow_peers(at(1_000)).eq([0]), "{tracker:?}");
    }
}

#[test]
fn comparable_peer_keeps_its_requests() {
    assert_eq!(ModelClient::warmed_up(Read).run(9_000, Read, |_, now| 1 + now % 4), 3_000);
}

#[test]
fn single_pause_diverts_requests_at_once_and_for_half_as_long_again() {
    let mut client = ModelClient::warmed_up(Read);
    let end = client.now + 150;
    assert_eq!(client.run(150, Read, |_, now| end - now), 2);
    assert_eq!(client.run(60, Read, |_, _| 1), 0);
    client.run(15, Read, |_, _| 1);
    assert_eq!(client.run(300, Read, |_, _| 1), 100);
}

#[test]
fn peer_with_fast_pings_and_slow_reads_gets_few_reads() {
    for read_ms in [10, 50, 1_000_000] {
        let latency = |kind, _| if matches!(kind, Read) { read_ms } else { 1 };
        let mut client = ModelClient::warmed_up(Read);
        client.run(3_000, Read, latency);
        let used = client.run(30_000, Read, latency);
        assert!((1..=90).contains(&used), "{used} reads of {read_ms} ms");
    }
}

#[test]
fn large_frames_do_not_make_a_peer_slow() {
    for (sent, received, rank) in
        [(0, 0, PeerRank::Slow), (4 << 20, 0, PeerRank::Normal), (0, 4 << 20, PeerRank::Normal)]
    {
        let mut tracker = ModelClient::warmed_up(Read).tracker;
        for start in (300..1_500).step_by(60) {
            tracker.record_transfer(0, sent, at(start));
            tracker.record_read(0, start, at(start));
            tracker.record_reply(0, start, received, at(start + 60));
        }
        assert_eq!(tracker.rank(0, at(1_500)), rank);
        assert_eq!(tracker.rank(0, at(1_500).after(SLOW_EXPIRY)), PeerRank::Normal);
        assert_eq!(tracker.hedge_delay([0]), HEDGE_MIN, "one peer must not raise the baseline");
    }
}

#[test]
fn pings_from_a_past_overload_do_not_extend_timeouts() {
    let mut client = ModelClient { now: 500, ..ModelClient::default() };
    assert!(client.tracker.try_ping(0, at(0)));
    client.tracker.record_reply(0, PING_CORRELATION, 0, at(500));
    assert!(client.tracker.timeout_min() > STALL);
    client.run(2_000, Read, |_, _| 1);
    assert!(client.tracker.timeout_min() < LATE_MIN);
}

#[test]
fn hedges_are_limited_to_5_percent_plus_a_burst() {
    let mut tracker = LatencyTracker::<u64>::default();
    for (reads, hedges) in [(0, 100), (1_000, 50), (100_000, 100)] {
        (0..reads).for_each(|_| tracker.add_hedge_token());
        assert_eq!((0..1_000).filter(|_| tracker.try_hedge()).count(), hedges);
    }
}

const fn link(rtt_ms: u64) -> LinkStats {
    LinkStats { min_rtt: Duration::from_millis(rtt_ms), bytes_per_second: 0 }
}

#[test]
fn distance_has_one_class_below_5_ms_and_then_one_per_doubling() {
    let classes = [0, 4, 5, 9, 10, 19, 20, 39, 40, 80].map(|rtt_ms| link(rtt_ms).distance());
    assert_eq!(classes[0], Distance::NEARBY);
    for (index, pair) in classes.windows(2).enumerate() {
        assert_eq!(pair[0] < pair[1], index % 2 == 1 || index == 8, "{pair:?}");
    }
}

#[test]
fn far_peer_is_late_only_beyond_its_round_trip() {
    for (latency, is_slow) in [(81, false), (130, true)] {
        let mut client = ModelClient::default();
        client.tracker.set_link(0, link(80));
        client.run(5_000, Read, |_, _| latency);
        assert_eq!(client.tracker.slow_peers(at(client.now)).eq([0]), is_slow, "{latency} ms");
        assert_eq!(client.tracker.hedge_delay([0, 1]), Duration::from_millis(80) + client.tracker.hedge_delay([1]));
    }
}

#[test]
fn near_peer_is_kept_while_its_delay_is_small_against_the_distance_of_the_others() {
    for (delay, rank) in [(10, PeerRank::Normal), (30, PeerRank::Slow)] {
        let mut tracker = LatencyTracker::default();
        for start in (0..5_000).step_by(100) {
            for (peer, rtt_ms, latency) in [(0, 0, delay), (1, 40, 41), (2, 80, 81)] {
                tracker.set_link(peer, link(rtt_ms));
                tracker.record_read(peer, start, at(start));
                tracker.record_reply(peer, start, 0, at(start + latency));
            }
        }
        assert_eq!(tracker.rank(0, at(5_000)), rank, "{delay} ms");
    }
}

/// Returns a tracker that has pinged peer 0 at 400 ms without a reply, and has last heard from peer 1 at `answered`.
fn with_unanswered_ping(answered: u64) -> LatencyTracker<u64> {
    let mut client = ModelClient::warmed_up(Ping);
    (0..3).for_each(|peer| client.tracker.record_reply(peer, PING_CORRELATION, 0, at(300)));
    assert!(client.tracker.try_ping(0, at(400)));
    client.tracker.record_reply(1, 0, 0, at(answered));
    client.tracker
}

/// Returns whether a request that was sent to peer 0 at 400 ms is hedged to peer 1 at `now`.
fn is_hedged(tracker: &mut LatencyTracker<u64>, kind: Kind, bytes: usize, now: u64) -> bool {
    let waited = Duration::from_millis(now - 400);
    tracker.try_hedge_to(1, WaitingRequest { peer: 0, waited, kind, bytes, partition: PartitionId::new(0) }, at(now))
}

#[test]
fn write_is_hedged_only_if_its_peer_is_silent_while_another_answers() {
    for kind in [Kind::Put, Kind::Update] {
        assert!(is_hedged(&mut with_unanswered_ping(408), kind, 100, 410));
        assert!(!is_hedged(&mut with_unanswered_ping(402), kind, 100, 403), "the ping is not late yet");
        assert!(!is_hedged(&mut with_unanswered_ping(401), kind, 100, 450), "the sender itself may have paused");
        let mut busy = with_unanswered_ping(408);
        busy.record_reply(0, 0, 0, at(409));
        assert!(!is_hedged(&mut busy, kind, 100, 410), "the peer still answers other requests");
        assert!(is_hedged(&mut busy, Kind::Get, 100, 410));
    }
}

#[test]
fn pause_of_the_sender_does_not_divert_later_requests() {
    let mut tracker = with_unanswered_ping(401);
    tracker.record_reply(1, 0, 0, at(450));
    tracker.record_reply(0, PING_CORRELATION, 0, at(450));
    assert_eq!(tracker.rank(0, at(450)), PeerRank::Normal);
}

#[test]
fn hedges_from_a_silent_peer_are_limited_to_10_percent_plus_a_burst() {
    let mut tracker = with_unanswered_ping(408);
    for (requests, hedges) in [(0, 4_096), (1_000, 100)] {
        (0..requests).for_each(|_| tracker.add_hedge_token());
        assert_eq!((0..5_000).filter(|_| is_hedged(&mut tracker, Kind::Update, 100, 410)).count(), hedges);
    }
}

#[test]
fn short_silence_adds_few_receipts_to_a_hot_item() {
    let mut tracker = with_unanswered_ping(408);
    assert_eq!((0..128).filter(|_| is_hedged(&mut tracker, Kind::Put, 100, 410)).count(), 16);
    tracker.record_reply(1, 0, 0, at(434));
    assert!((0..128).all(|_| is_hedged(&mut tracker, Kind::Put, 100, 435)));
}

#[test]
fn hedge_waits_for_the_round_trip_of_a_far_owner() {
    for (now, expected) in [(450, false), (480, true)] {
        let mut tracker = with_unanswered_ping(now);
        tracker.set_link(1, link(80));
        assert_eq!(is_hedged(&mut tracker, Kind::Put, 100, now), expected);
    }
}

#[test]
fn large_write_is_hedged_only_on_a_link_that_is_known_to_be_fast() {
    for (bytes_per_second, expected) in [(0, false), (2_500_000, false), (1_000_000_000, true)] {
        let mut tracker = with_unanswered_ping(900);
        (0..2).for_each(|peer| tracker.set_link(peer, LinkStats { bytes_per_second, ..link(0) }));
        assert_eq!(is_hedged(&mut tracker, Kind::Put, 1 << 20, 900), expected, "{bytes_per_second} B/s");
    }
}
