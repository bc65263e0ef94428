//! Tests of tail latency and hedging under an open-loop load of 2,000 requests per second, in virtual time.

use std::collections::BTreeMap;

use super::*;

/// The interval between requests, and the normal one-way latency. All times in this file are in steps.
const STEP: Duration = Duration::from_micros(500);
const SLOW_NODE: usize = 2;
const GETS_AND_PUTS: &[Request] = &[Request::Get, Request::Put(WriteMode::Replace)];
/// The number of linearizable counters. All other requests have an item of their own.
const COUNTERS: usize = 101;

#[derive(Debug, Clone, Copy)]
enum Request {
    Get,
    Put(WriteMode),
    Range,
    CounterGet,
    CounterRange,
    CounterAdd,
}

fn item(number: usize) -> Address {
    address(&format!("key {number}"))
}

fn counter(number: usize) -> Address {
    table_address("t.cas", &format!("counter {}", number % COUNTERS))
}

/// A cluster whose first two nodes receive `rate` requests per step between them.
struct LoadedCluster {
    cluster: TestCluster,
    step: usize,
    rate: usize,
    /// The number of requests so far.
    sent: usize,
    /// The frames in transit, by time of arrival.
    in_transit: BTreeMap<usize, Vec<Packet>>,
}

/// The measurements of one period of load.
#[derive(Debug, Default)]
struct LoadResult {
    p99: usize,
    max: usize,
    /// The number of replica reads and forwarded requests that each node was sent.
    requests: [usize; 5],
    repeats: usize,
}

impl LoadedCluster {
    fn new(nodes: u16) -> Self {
        let mut cluster = TestCluster::new(nodes, 3, Durability::Os);
        cluster.budget_ms = 4_000;
        Self { cluster, step: 0, rate: 1, sent: 0, in_transit: BTreeMap::new() }
    }

    fn send(&mut self, requests: &[Request]) -> u64 {
        self.sent += 1;
        let node = self.sent / requests.len() % 2;
        let write_id = WriteId::generate(self.cluster.now.wall_time, self.sent as u64);
        let address = item(self.sent);
        let (kind, body) = match requests[self.sent % requests.len()] {
            Request::Get => return self.cluster.send_get(node, &address, 2),
            Request::Put(mode) => {
                let value = if mode.is_delete() { "" } else { "v" };
                let put = put_request(&address, write_id.as_u128(), value, &Bytes::new());
                let checksum = checksum(&address, write_id, mode.is_delete(), &put.value);
                (Kind::Put, PutRequest { mode, checksum, consistency: Consistency::sloppy(0), ..put }.to_body())
            }
            Request::Range => (Kind::Range, RangeRequest::from(address).to_body()),
            Request::CounterGet => {
                (Kind::Get, GetRequest { address: counter(self.sent), consistency: Consistency::strict(0) }.to_body())
            }
            Request::CounterRange => (Kind::Range, RangeRequest::from(counter(self.sent)).to_body()),
            Request::CounterAdd => {
                let update = UpdateRequest::new(counter(self.sent), write_id, Condition::None, Change::add(1));
                (Kind::Update, update.to_body())
            }
        };
        self.cluster.send_with_header(node, kind, body.into(), Header::as_unrouted)
    }

    /// Sends `count` requests and waits for their replies. A frame is in transit for `delay(recipient, step)`.
    fn run(&mut self, count: usize, requests: &[Request], delay: impl Fn(usize, usize) -> usize) -> LoadResult {
        let (mut result, mut sent_at, mut latencies) = (LoadResult::default(), BTreeMap::new(), Vec::new());
        while latencies.len() < count {
            self.step += 1;
            self.cluster.advance(STEP);
            for packet in self.in_transit.remove(&self.step).unwrap_or_default() {
                self.cluster.deliver(packet);
            }
            for _ in 0..self.rate.min(count - sent_at.len()) {
                sent_at.insert(self.send(requests), self.step);
            }
            for packet in self.cluster.network.drain(..) {
                let kind = packet.frame.kind().unwrap();
                let is_read = matches!(kind, Kind::Read | Kind::PreRead | Kind::RangeDigest);
                result.requests[packet.to] +=
                    usize::from(is_read || matches!(kind, Kind::Get | Kind::Put | Kind::Range));
                result.repeats += usize::from(packet.frame.header.is_repeat());
                self.in_transit.entry(self.step + delay(packet.to, self.step)).or_default().push(packet);
            }
            for (id, response) in std::mem::take(&mut self.cluster.responses) {
                assert!(!matches!(response, Response::Failed(_)), "{response:?}");
                latencies.push(self.step - sent_at[&id]);
            }
        }
        latencies.sort_unstable();
        LoadResult { p99: latencies[count * 99 / 100], max: latencies[count - 1], ..result }
    }

    /// Like [`Self::run`], while `SLOW_NODE` is paused for the first `pause` steps of every `period`.
    fn run_with_pauses(&mut self, count: usize, requests: &[Request], pause: usize, period: usize) -> LoadResult {
        let start = self.step;
        let delay = |to, step: usize| if to == SLOW_NODE { pause.saturating_sub((step - start) % period) } else { 0 };
        self.run(count, requests, |to, step| delay(to, step).max(1))
    }

    /// Delivers all frames in transit, and returns the values of an item on all owners.
    fn settled_values(&mut self, address: &Address) -> Vec<String> {
        self.cluster.network.extend(std::mem::take(&mut self.in_transit).into_values().flatten());
        self.cluster.deliver_all();
        self.cluster.advance(Duration::from_millis(10));
        values(&self.cluster.get(0, address, 3).unwrap_get())
    }

    fn slow_peers(&self) -> Vec<usize> {
        let shard = self.cluster.nodes[0].shard.as_ref().unwrap();
        shard.slow_peers(self.cluster.now).map(quorate_protocol::view::PeerIndex::as_index).collect()
    }
}

fn healthy(_: usize, _: usize) -> usize {
    1
}

/// Delivers frames to `SLOW_NODE` only during 10 ms in every 100.
fn stutter(to: usize, step: usize) -> usize {
    if to == SLOW_NODE && step % 200 >= 20 { 200 - step % 200 } else { 1 }
}

/// With five nodes, some of the requests are forwarded.
#[test]
fn stuttering_node_does_not_set_the_p99() {
    for nodes in [3, 5] {
        let mut load = LoadedCluster::new(nodes);
        let before = load.run(400, GETS_AND_PUTS, healthy);
        let during = load.run(4_000, GETS_AND_PUTS, stutter);
        assert!(during.p99 <= 3 * before.p99, "{before:?} {during:?}");
        assert!(during.requests[SLOW_NODE] < before.requests[SLOW_NODE], "{before:?} {during:?}");
    }
}

#[test]
fn reads_in_flight_do_not_wait_for_a_paused_node() {
    for (nodes, kind) in [(3, Request::Get), (5, Request::Get), (3, Request::Range), (5, Request::Range)] {
        let mut load = LoadedCluster::new(nodes);
        load.run(400, &[kind], healthy);
        let during = load.run(800, &[kind], stutter);
        assert!(during.requests[SLOW_NODE] > 0 && during.max < 90, "{nodes} nodes, {kind:?}: {during:?}");
    }
}

#[test]
fn pauses_of_a_tenth_of_the_time_do_not_set_the_p99() {
    let mut load = LoadedCluster::new(5);
    let before = load.run(200, GETS_AND_PUTS, healthy);
    let during = load.run_with_pauses(1_000, GETS_AND_PUTS, 100, 1_000);
    assert!(during.p99 <= 4 * before.p99, "{before:?} {during:?}");
}

/// The longest wait for a paused node, which is 30 ms.
const WAIT_MAX: usize = 60;

#[test]
fn i37_no_kind_of_request_waits_for_a_paused_node() {
    let loads: [&[Request]; 6] = [
        &[Request::Put(WriteMode::Put)],
        &[Request::Put(WriteMode::Replace)],
        &[Request::Put(WriteMode::DeleteCurrent)],
        &[Request::CounterAdd],
        &[Request::CounterGet],
        &[Request::CounterRange],
    ];
    for requests in loads {
        let mut load = LoadedCluster::new(5);
        load.run(COUNTERS, &[Request::CounterAdd], healthy);
        load.run(50, requests, healthy);
        let during = load.run_with_pauses(100, requests, 2_000, 20_000);
        assert!(during.max <= WAIT_MAX, "{requests:?}: {during:?}");
    }
}

#[test]
fn i37_burst_beyond_the_budget_for_late_reads_does_not_wait() {
    for bug in [None, Some(InjectedBug::WriteWaitsForPause)] {
        let mut load = LoadedCluster::new(5);
        load.cluster.inject_bug(bug);
        load.run(200, GETS_AND_PUTS, healthy);
        load.rate = 1_500;
        let during = load.run_with_pauses(1_500, GETS_AND_PUTS, 2_000, 20_000);
        assert_eq!(during.max <= WAIT_MAX, bug.is_none(), "{during:?}");
    }
}

#[test]
fn i37_offer_that_one_peer_refuses_does_not_wait_for_a_paused_one() {
    let mut load = LoadedCluster::new(3);
    load.run(50, &[Request::Get], healthy);
    load.settled_values(&item(0));
    let cluster = &mut load.cluster;
    isolate(cluster, 0);
    cluster.put(1, &overwrite_request(&item(0), 1, "missed")).unwrap_put();
    isolate(cluster, SLOW_NODE);
    let id = cluster.send_put(0, &overwrite_request(&item(0), 2, "new"));
    for _ in 0..WAIT_MAX {
        cluster.deliver_all();
        cluster.advance(STEP);
    }
    cluster.responses.remove(&id).unwrap().unwrap_put();
    assert_eq!(counters(cluster, 0).offers_undecided, 1);
}

#[test]
fn i37_put_does_not_wait_to_fetch_its_context_from_a_paused_node() {
    let mut load = LoadedCluster::new(3);
    load.run(50, &[Request::Get], healthy);
    load.settled_values(&item(0));
    let cluster = &mut load.cluster;
    cluster.drop_filter = Box::new(|packet| packet.from == SLOW_NODE || packet.to == SLOW_NODE);
    let first = put_request(&item(0), WriteId::generate(cluster.now.wall_time, 1).as_u128(), "a", &Bytes::new());
    cluster.put(SLOW_NODE, &first.strict(1)).unwrap_put();
    let token = cluster.get(SLOW_NODE, &item(0), 1).unwrap_get().token;
    let second = put_request(&item(0), WriteId::generate(cluster.now.wall_time, 2).as_u128(), "b", &token);
    let id = cluster.send_put(0, &second);
    for _ in 0..WAIT_MAX {
        cluster.deliver_all();
        cluster.advance(STEP);
    }
    cluster.responses.remove(&id).unwrap().unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    assert_eq!(load.settled_values(&item(0)), ["b"]);
}

/// The paused node executes its first attempts after the repeats have been acknowledged.
#[test]
fn hedged_writes_take_effect_once_after_the_pause() {
    let mut load = LoadedCluster::new(5);
    load.run(COUNTERS, &[Request::CounterAdd], healthy);
    assert!(load.run_with_pauses(COUNTERS, &[Request::CounterAdd], 2_000, 20_000).repeats > 0);
    (0..COUNTERS).for_each(|number| assert_eq!(load.settled_values(&counter(number)), ["2"]));

    let mut load = LoadedCluster::new(5);
    let puts = [Request::Put(WriteMode::Put)];
    load.run(100, &puts, healthy);
    assert!(load.run_with_pauses(100, &puts, 2_000, 20_000).repeats > 0);
    (101..=200).for_each(|number| assert_eq!(load.settled_values(&item(number)), ["v"]));
}

#[test]
fn recovered_node_gets_its_reads_back() {
    let mut load = LoadedCluster::new(3);
    let before = load.run(400, &[Request::Get], healthy);
    load.run(1_000, &[Request::Get], stutter);
    assert_eq!(load.slow_peers(), [SLOW_NODE]);
    load.run(6_600, &[Request::Get], healthy);
    assert!(load.slow_peers().is_empty());
    let after = load.run(400, &[Request::Get], healthy);
    assert!(after.requests[SLOW_NODE] > before.requests[SLOW_NODE] / 2, "{before:?} {after:?}");
}

/// The round trips of 250 to 350 ms exceed every fixed timeout after which a coordinator contacts another replica.
#[test]
fn overload_of_all_nodes_causes_no_hedge_storm() {
    let overloaded = |_, step| 250 + step * 37 % 100;
    let mut load = LoadedCluster::new(3);
    load.run(400, GETS_AND_PUTS, healthy);
    // Until the first late replies arrive, overload is indistinguishable from a stopped peer.
    load.run(1_000, GETS_AND_PUTS, overloaded);
    let reads: usize = load.run(3_000, GETS_AND_PUTS, overloaded).requests.iter().sum();
    assert!(reads <= 3_000 * 106 / 100, "{reads}");
}

#[test]
fn overload_of_all_nodes_repeats_no_forwarded_write() {
    let overloaded = |_, step| 100 + step * 37 % 40;
    let mut load = LoadedCluster::new(5);
    load.run(1_000, GETS_AND_PUTS, overloaded);
    assert_eq!(load.run(1_000, GETS_AND_PUTS, overloaded).repeats, 0);
}

#[test]
fn reads_do_not_wait_for_the_own_fsync_once_the_hedge_budget_is_empty() {
    let mut cluster = three_synced_nodes(Durability::Sync);
    cluster.nodes[0].hold_fsync = true;
    cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    for _ in 0..200 {
        let started = cluster.now.instant;
        cluster.get(0, &address("k"), 2).unwrap_get();
        assert!(cluster.now.instant.since(started) <= Duration::from_millis(20));
    }
}
