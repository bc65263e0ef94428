//! Tests of tail latency and hedging under an open-loop load of 2,000 requests per second, in virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::{Consistency, Durability};
use quorate_protocol::wire::{Body, Kind, PutRequest, RangeRequest, WriteMode};

use super::cluster::{Packet, Response, TestCluster, address, put_request};

/// The interval between requests, and the normal one-way latency. All times in this file are in steps.
const STEP: Duration = Duration::from_micros(500);
const SLOW_NODE: usize = 2;
const GETS_AND_PUTS: &[Kind] = &[Kind::Get, Kind::Put];

/// A cluster whose first two nodes receive one request per step between them.
struct LoadedCluster {
    cluster: TestCluster,
    step: usize,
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
        Self { cluster, step: 0, in_transit: BTreeMap::new() }
    }

    fn send(&mut self, kind: Kind) -> u64 {
        let (node, item) = (self.step / 2 % 2, address(&format!("key {}", self.step)));
        match kind {
            Kind::Get => self.cluster.send_get(node, &item, 2),
            Kind::Put => {
                let put = put_request(&item, self.step as u128, "v", &Bytes::new());
                self.cluster.send_put(
                    node,
                    &PutRequest { mode: WriteMode::Replace, consistency: Consistency::sloppy(0), ..put },
                )
            }
            _ => self.cluster.send_request(node, kind, RangeRequest::from(item).to_body().into()),
        }
    }

    /// Sends `count` requests and waits for their replies. A frame is in transit for `delay(recipient, step)`.
    fn run(&mut self, count: usize, kinds: &[Kind], delay: fn(usize, usize) -> usize) -> LoadResult {
        let (mut result, mut sent_at, mut latencies) = (LoadResult::default(), BTreeMap::new(), Vec::new());
        while latencies.len() < count {
            self.step += 1;
            self.cluster.advance(STEP);
            for packet in self.in_transit.remove(&self.step).unwrap_or_default() {
                self.cluster.deliver(packet);
            }
            if sent_at.len() < count {
                sent_at.insert(self.send(kinds[self.step % kinds.len()]), self.step);
            }
            for packet in self.cluster.network.drain(..) {
                let kind = packet.frame.kind().unwrap();
                let is_read = matches!(kind, Kind::Read | Kind::PreRead | Kind::RangeDigest);
                result.requests[packet.to] += usize::from(is_read || kinds.contains(&kind));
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
        assert_eq!(during.repeats, 0, "writes must not be hedged");
    }
}

#[test]
fn reads_in_flight_do_not_wait_for_a_paused_node() {
    for (nodes, kind) in [(3, Kind::Get), (5, Kind::Get), (3, Kind::Range), (5, Kind::Range)] {
        let mut load = LoadedCluster::new(nodes);
        load.run(400, &[kind], healthy);
        let during = load.run(800, &[kind], stutter);
        assert!(during.requests[SLOW_NODE] > 0 && during.max < 90, "{nodes} nodes, {kind:?}: {during:?}");
    }
}

#[test]
fn recovered_node_gets_its_reads_back() {
    let mut load = LoadedCluster::new(3);
    let before = load.run(400, &[Kind::Get], healthy);
    load.run(1_000, &[Kind::Get], stutter);
    assert_eq!(load.slow_peers(), [SLOW_NODE]);
    load.run(6_600, &[Kind::Get], healthy);
    assert!(load.slow_peers().is_empty());
    let after = load.run(400, &[Kind::Get], healthy);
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
