//! Tests of I36 (congestion is not failure), with large requests that stay in the transport until the test sends them.

use quorate_protocol::latency::LinkEvent;
use quorate_protocol::types::Strictness;
use quorate_protocol::view::View;

use super::*;

const STEP: Duration = Duration::from_millis(50);
const VALUE_BYTES: usize = 300_000;

/// Five nodes, of which the first owner of one item has links of 1 MB/s.
struct SlowLinks {
    cluster: TestCluster,
    owners: Vec<usize>,
    /// A node that does not own the item.
    forwarder: usize,
}

impl SlowLinks {
    fn new(budget_ms: u32) -> Self {
        let mut cluster = TestCluster::new(5, 3, Durability::Os);
        for (node, view) in cluster.nodes.iter_mut().zip(&cluster.views) {
            let mut view = View::clone(view);
            view.value_bytes_max = VALUE_BYTES;
            node.shard.as_mut().unwrap().set_view(cluster.now, Arc::new(view), &mut node.disk);
        }
        run_exchanges(&mut cluster);
        cluster.budget_ms = budget_ms;
        let owners = cluster.owners(locate(&cluster, &address("k")).0);
        let owners: Vec<usize> = owners.into_iter().map(usize::from).collect();
        let node = &mut cluster.nodes[owners[0]];
        node.hold_large_frames = true;
        for peer in (0..5).map(PeerIndex::new) {
            let link = LinkStats { min_rtt: Duration::ZERO, bytes_per_second: 1_000_000 };
            node.shard.as_mut().unwrap().set_link_stats(peer, link);
        }
        let forwarder = (0..5).find(|at| !owners.contains(at)).unwrap();
        Self { cluster, owners, forwarder }
    }

    /// Starts a sloppy put that is large enough to fill the transport.
    fn put(&mut self, at: usize, id: u128) -> u64 {
        let put = put_request(&address("k"), id, &"v".repeat(VALUE_BYTES), &Bytes::new());
        let consistency = Consistency { strictness: Strictness::Sloppy, ..put.consistency };
        let request = self.cluster.send_put(at, &PutRequest { consistency, ..put });
        self.cluster.deliver_all();
        request
    }

    /// Runs the cluster while the first owner's links report `event`, if any.
    fn run(&mut self, seconds: u32, event: Option<LinkEvent>) {
        for _ in 0..seconds * 20 {
            for (peer, event) in (0..5).filter_map(|peer| Some((PeerIndex::new(peer), event?))) {
                self.cluster.report_link_event(self.owners[0], peer, event);
            }
            self.cluster.step(STEP);
        }
    }

    /// Lets all large requests for the second owner leave, and returns their budgets.
    fn send_to_second_owner(&mut self) -> Vec<u32> {
        let mut budgets = Vec::new();
        loop {
            let frames = &mut self.cluster.nodes[self.owners[0]].large_frames;
            let Some(at) = frames.iter().position(|(peer, _)| peer.as_index() == self.owners[1]) else {
                return budgets;
            };
            frames.swap(0, at);
            budgets.push(Frame::from_trusted(frames[0].1.clone()).header.budget_ms);
            self.cluster.send_large_frame(self.owners[0]);
            self.cluster.deliver_all();
        }
    }

    fn total(&self, counter: fn(&Counters) -> u64) -> u64 {
        (0..5).map(|at| counter(shard(&self.cluster, at).counters())).sum()
    }
}

#[test]
fn i36_write_on_a_delivering_link_is_neither_repeated_nor_hinted() {
    for bug in [None, Some(InjectedBug::TimeOutQueuedFrames), Some(InjectedBug::HideBacklog)] {
        let mut links = SlowLinks::new(10_000);
        links.cluster.inject_bug(bug);
        let request = links.put(links.forwarder, 1);
        links.run(8, Some(LinkEvent::Sending));
        let attempts = links.total(|counters| counters.puts + counters.fallback_requests);
        assert_eq!(attempts == 1, bug.is_none(), "{attempts} attempts with {bug:?}");
        links.send_to_second_owner();
        links.cluster.wait_response(request).unwrap_put();
    }
}

#[test]
fn write_on_a_stalled_link_moves_to_another_owner() {
    let mut links = SlowLinks::new(10_000);
    let request = links.put(links.forwarder, 1);
    links.run(2, None);
    assert!(links.cluster.responses.contains_key(&request));
    links.cluster.wait_response(request).unwrap_put();
}

/// Only the first owner's links are saturated, and they drop its copies.
#[test]
fn small_write_waits_for_a_saturated_owner_but_leaves_time_for_another() {
    let mut links = SlowLinks::new(10_000);
    let saturated = Some(LinkEvent::Saturated { dropped: 0 });
    links.run(1, saturated);
    links.cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::Merge));
    let request = links.cluster.send_put(links.forwarder, &put_request(&address("k"), 1, "v", &Bytes::new()));
    links.cluster.deliver_all();
    links.cluster.drop_filter = Box::new(|_| false);
    links.run(7, saturated);
    assert_eq!(links.total(|counters| counters.puts + counters.fallback_requests), 1);
    assert!(!links.cluster.responses.contains_key(&request));
    links.run(1, saturated);
    assert!(links.cluster.responses.contains_key(&request));
    links.cluster.wait_response(request).unwrap_put();
}

/// A peer with a stuck disk still acknowledges packets.
#[test]
fn write_that_has_arrived_is_hinted_although_the_link_stays_busy() {
    let mut links = SlowLinks::new(10_000);
    links.cluster.drop_filter = Box::new(|packet| packet.frame.kind() == Some(Kind::MergeReply));
    links.put(links.owners[0], 1);
    links.run(3, Some(LinkEvent::Sending));
    links.send_to_second_owner();
    assert_eq!(links.total(|counters| counters.fallback_requests), 0);
    links.run(1, Some(LinkEvent::Sending));
    assert_eq!(links.total(|counters| counters.fallback_requests), 1);
}

#[test]
fn frame_that_has_waited_carries_its_remaining_time_or_is_dropped() {
    for (seconds, budgets) in [(3, vec![10_000, 7_000]), (9, vec![10_000])] {
        let mut links = SlowLinks::new(10_000);
        links.put(links.owners[0], 1);
        links.put(links.owners[0], 2);
        links.run(seconds, Some(LinkEvent::Sending));
        assert_eq!(links.send_to_second_owner(), budgets);
    }
}

#[test]
fn i36_copy_for_a_slower_link_is_not_fetched_and_becomes_a_key_hint() {
    let mut links = SlowLinks::new(40_000);
    let requests = [1, 2].map(|id| links.put(links.owners[0], id));
    links.run(1, Some(LinkEvent::Sending));
    links.send_to_second_owner();
    for request in requests {
        links.cluster.wait_response(request).unwrap_put();
    }
    links.run(38, Some(LinkEvent::Sending));
    assert!(links.total(|counters| counters.exchanges_deferred) > 0);
    assert_eq!(links.total(|counters| counters.differences + counters.key_hints_stored), 0);
    links.run(4, Some(LinkEvent::Sending));
    assert_eq!(links.total(|counters| counters.key_hints_stored), 1);
    assert_eq!(links.total(|counters| counters.fallback_requests), 0);
}

#[test]
fn forwarded_get_waits_for_a_backlog_of_replies_but_not_until_its_deadline() {
    let mut links = SlowLinks::new(8_000);
    let owner = links.owners[0];
    links.cluster.drop_filter =
        Box::new(move |packet| packet.from == owner && packet.frame.kind() == Some(Kind::GetReply));
    let request = links.cluster.send_get(links.forwarder, &address("k"), 0);
    let mut waited = Duration::ZERO;
    while !links.cluster.responses.contains_key(&request) {
        let peer = PeerIndex::new(owner.try_into().unwrap());
        links.cluster.report_link_event(links.forwarder, peer, LinkEvent::Receiving);
        links.cluster.deliver_all();
        links.cluster.advance(STEP);
        waited += STEP;
    }
    links.cluster.wait_response(request).unwrap_get();
    assert_eq!(waited.as_secs(), 6);
}
