//! Tests of timelines: every kind of request shows the component that it has waited for.

use quorate_protocol::timeline::{Component, OwnTimes};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::Step;

use super::*;

const DELAY: Duration = Duration::from_millis(40);
const REPLICAS: [Component; 2] = [(Step::Replica, Some(PeerIndex::new(1))), (Step::Replica, Some(PeerIndex::new(2)))];

fn update(cluster: &TestCluster, caller: u64) -> (Kind, Bytes) {
    let write_id = WriteId::generate(cluster.now.wall_time, caller);
    let request = UpdateRequest::new(table_address("t.cas", "k"), write_id, Condition::None, Change::add(1));
    (Kind::Update, request.to_body())
}

fn requests(cluster: &TestCluster) -> [(Kind, Bytes); 6] {
    let get = |address| (Kind::Get, GetRequest { address, consistency: Consistency::strict(2) }.to_body());
    let partition = PartitionId::new(0);
    let scan = ScanRequest { partition, limit: 10, table: "t".into(), after: Bytes::new(), use_quorum: true };
    [
        get(address("k")),
        get(table_address("t.cas", "k")),
        (Kind::Put, put_request(&address("k"), 1, "v", &Bytes::new()).to_body()),
        update(cluster, 1),
        (Kind::Range, RangeRequest::from(address("k")).to_body()),
        (Kind::Scan, scan.to_body()),
    ]
}

/// Sends a request to the first node. Its source ID is that of no other request, and its reply is not read.
fn send(cluster: &mut TestCluster, id: u64, arrived: Instant, (kind, body): (Kind, Bytes)) -> Source {
    let source = Source::new(SourceId::new(id), arrived);
    let frame = Frame::new(Header::new(kind, 0, 10_000, cluster.views[0].layout.id()), body);
    let node = &mut cluster.nodes[0];
    let shard = node.shard.as_mut().unwrap();
    shard.open_timeline(source);
    shard.handle_request(cluster.now, source, frame.into(), &mut node.disk);
    cluster.run_turn(0);
    source
}

/// Lets [`DELAY`] pass without any delivery, and returns what the request has waited for.
fn causes_after_delay(cluster: &mut TestCluster, source: Source) -> Vec<Component> {
    (0..8).for_each(|_| cluster.advance(DELAY / 8));
    let timeline = cluster.nodes[0].shard.as_mut().unwrap().timeline(source).unwrap();
    timeline.finish(cluster.now.instant);
    let mut times = OwnTimes::default();
    times.add_spans(&timeline.spans);
    times.into_largest().into_iter().map(|(component, _)| component).collect()
}

#[test]
fn silent_peers_are_the_cause_for_every_kind_of_request() {
    for index in 0..6 {
        let mut cluster = three_nodes();
        let request = requests(&cluster)[index].clone();
        let now = cluster.now.instant;
        let source = send(&mut cluster, 0, now, request);
        let causes = causes_after_delay(&mut cluster, source);
        assert!(!causes.is_empty() && causes.iter().all(|cause| REPLICAS.contains(cause)), "{index}: {causes:?}");
    }
}

#[test]
fn slow_local_read_is_the_cause_of_a_write() {
    for index in [2, 3] {
        let mut cluster = three_nodes();
        cluster.nodes[0].disk.slow = true;
        let request = requests(&cluster)[index].clone();
        let now = cluster.now.instant;
        let source = send(&mut cluster, 0, now, request);
        assert_eq!(causes_after_delay(&mut cluster, source), [(Step::DiskRead, None)]);
    }
}

#[test]
fn slow_fsync_is_the_cause_of_a_write_that_needs_it() {
    for index in [2, 3] {
        let mut cluster = TestCluster::new(1, 1, Durability::Sync);
        cluster.nodes[0].hold_fsync = true;
        let request = requests(&cluster)[index].clone();
        let now = cluster.now.instant;
        let source = send(&mut cluster, 0, now, request);
        assert_eq!(causes_after_delay(&mut cluster, source), [(Step::DiskWrite, None)]);
    }
}

#[test]
fn queues_of_the_item_and_of_the_shard_are_causes() {
    let mut cluster = three_nodes();
    let earlier = cluster.now.instant;
    cluster.advance(DELAY * 3);
    let now = cluster.now.instant;
    let [first, second] = [1, 2].map(|caller| update(&cluster, caller));
    let late = send(&mut cluster, 0, earlier, first);
    let queued = send(&mut cluster, 1, now, second);
    assert_eq!(causes_after_delay(&mut cluster, late), [(Step::ShardQueue, None)]);
    assert_eq!(causes_after_delay(&mut cluster, queued), [(Step::ItemQueue, None)]);
}
