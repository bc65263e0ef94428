//! Tests of status and metrics on a node without shard threads or a store, which shows that both only read memory.

use quorate_config::ServerConfig;
use quorate_frontend::NodeClock as _;
use quorate_pki::{Authority, CertTime, Credentials, ReloadableCredentials, Role};
use quorate_protocol::control::ControlSnapshot;
use quorate_protocol::membership::ClockReading;
use quorate_protocol::ring::{RingParameters, Roster};
use quorate_protocol::types::{
    BootGeneration, ClusterId, DiskId, Histogram, Instant as Stopwatch, NodeId, PartitionId, WallTime,
};
use quorate_protocol::wire::ClusterSpec;
use quorate_shard::{Counters, RequestStats};

use super::*;
use crate::clock::Clock;
use crate::state::local::{LocalNode, NodeMode};
use crate::state::shard_report::ShardReport;

const NODES: u16 = 3;
const PARTITIONS: u16 = 64;
const CLUSTER: ClusterId = ClusterId::new(7);
const HOUR: Duration = Duration::from_secs(3600);

fn monitor(shards: u16) -> NodeMonitor {
    let text = format!(
        "name = \"n1\"\ndata_dir = \"data\"\nlisten = \"127.0.0.1:7400\"\nshards = {shards}\n\
         [tls]\ncertificate = \"n1.crt\"\nkey = \"n1.key\"\nca = \"ca.crt\"\n"
    );
    let config = ServerConfig::parse(std::path::Path::new("/etc/quorate/quorate.toml"), &text).unwrap();
    let me = NodeId::new(1);
    let ca = Authority::generate(CLUSTER, 10 * HOUR, CertTime::now()).unwrap();
    let leaf = ca.issue("n1", Role::Node(me), HOUR, CertTime::now()).unwrap();
    let credentials = Credentials::from_leaf(&ca, &leaf, CertTime::now()).unwrap();
    let credentials = ReloadableCredentials::new(credentials);
    let local = LocalNode {
        id: me,
        cluster: CLUSTER,
        generation: BootGeneration::new(1),
        disk: DiskId::new(1),
        disk_epoch: 1,
        build: crate::BuildInfo::default(),
        config,
        mode: NodeMode::Production,
        derived_shards: None,
        clock: Clock::start(),
    };
    let handles = Arc::new(NodeHandles::new(local, credentials, Arc::default(), Arc::default()));
    let s3 = S3Shared::new(handles.backend.clone(), None);
    let dynamodb = DynamoDbShared::new(handles.backend.clone(), None);
    NodeMonitor::new(handles, s3, dynamodb, Arc::default(), mpsc::channel(1).0)
}

fn publish(monitor: &NodeMonitor, view: Arc<View>, verification: Verification) {
    let snapshot = ControlSnapshot { view: Some(view), verification, ..ControlSnapshot::default() };
    monitor.handles.cluster.set_snapshot(Arc::new(snapshot));
}

fn view() -> View {
    let roster = Roster::sample(1..=NODES);
    let parameters = RingParameters { partitions: u32::from(PARTITIONS), replicas: 3, hash_seed: 7 };
    let spec = ClusterSpec::initial(CLUSTER, roster, parameters, [5; 16]).unwrap();
    View::from_spec(NodeId::new(1), &spec, 2, 2).unwrap()
}

/// Returns the largest realistic shard report: all peers and the shard's partitions.
fn report(shard: u16, shards: u16) -> ShardReport {
    let mut request_stats = RequestStats::default();
    let mut round_trips = Histogram::default();
    round_trips.record_time(Duration::from_micros(300));
    request_stats.round_trips = vec![round_trips; usize::from(NODES)];
    let partitions = (0..PARTITIONS).filter(|partition| partition % shards == shard);
    ShardReport {
        counters: Counters { gets: 5, ..Counters::default() },
        request_stats,
        in_sync: partitions.map(|p| (PartitionId::new(p), Some(Stopwatch::from_nanos(0)))).collect(),
        in_flight: 1,
        background_share: 1.0,
        hints: 1,
        hint_bytes: 100,
        oldest_hint: Duration::from_secs(9),
        ..ShardReport::default()
    }
}

/// Returns the metrics page that `monitor` serves at time `now`.
fn metrics_page(monitor: &NodeMonitor, now: Instant) -> String {
    String::from_utf8(monitor.metrics_page(now).to_vec()).unwrap()
}

#[test]
fn scrape_does_not_wait_for_shards_or_disk() {
    let monitor = monitor(4);
    let page = metrics_page(&monitor, Instant::now());
    assert!(page.contains("quorate_requests_total{operation=\"get\"} 0\n"), "{page}");
    assert!(page.contains("quorate_certificate_not_after_seconds{certificate=\"ca\"} "), "{page}");
    for inbox in monitor.handles.inboxes.iter() {
        let mut inputs = Vec::new();
        inbox.drain_into(&mut inputs);
        assert!(inputs.is_empty(), "a scrape must not send input to the shards: {inputs:?}");
    }
}

/// `cargo test --release -p quorate-server -- --nocapture scrape_of_64_partitions` prints how long it takes.
#[test]
fn scrape_of_64_partitions_renders_published_reports() {
    let monitor = monitor(2);
    publish(&monitor, Arc::new(view()), Verification::Verified);
    for (shard, inbox) in (0..).zip(monitor.handles.inboxes.iter()) {
        inbox.status_cache().publish(report(shard, 2));
    }
    let started = Instant::now();
    let page = metrics_page(&monitor, started);
    println!("rendered {} bytes ({} lines) in {:?}", page.len(), page.lines().count(), started.elapsed());
    assert!(page.contains("quorate_requests_total{operation=\"get\"} 10\n"), "{page}");
    for partition in 0..PARTITIONS {
        let line = format!("\nquorate_partition_repair_age_seconds{{partition=\"{}\"}} ", PartitionId::new(partition));
        assert!(page.contains(&line), "{line} is missing in\n{page}");
    }
}

#[test]
fn metrics_page_is_cached_until_its_ttl_expires() {
    let (monitor, now) = (monitor(1), Instant::now());
    let first = monitor.metrics_page(now);
    assert_eq!(monitor.metrics_page(now + CACHE_TTL / 2).as_ptr(), first.as_ptr());
    assert_ne!(monitor.metrics_page(now + CACHE_TTL).as_ptr(), first.as_ptr());
}

/// Regression test: the cached status showed a node as waiting after `quorate cluster create` had succeeded.
#[test]
fn joining_or_verification_invalidates_cached_status() {
    let monitor = monitor(1);
    assert_eq!((monitor.status().role.as_str(), monitor.status().layout), ("waiting", None));
    let view = Arc::new(view());
    publish(&monitor, view.clone(), Verification::Verified);
    assert_eq!((monitor.status().role.as_str(), monitor.status().layout), ("member", Some(view.layout.id())));
    for (verification, unverified) in [(Verification::Lost, true), (Verification::Verified, false)] {
        publish(&monitor, view.clone(), verification);
        assert_eq!(monitor.status().unverified, unverified);
    }
}

/// Regression test: a node whose peers could not answer its probes failed every request, but was ready.
#[test]
fn connected_but_unreachable_members_do_not_make_a_quorum() {
    let monitor = monitor(1);
    publish(&monitor, Arc::new(view()), Verification::Verified);
    let mut peers = monitor.status().peers;
    peers[0].connected = true;
    for (liveness, is_ready) in [("alive", true), ("suspect", true), ("unreachable", false)] {
        peers[0].liveness = liveness.to_owned();
        assert_eq!(crate::status::readiness::check_quorum(&view(), &peers).is_ok(), is_ready, "{liveness}");
    }
}

#[test]
fn backend_corrects_a_clock_that_status_reports_as_wrong() {
    for offset_ms in [-3_600_000, 3_600_000] {
        let monitor = monitor(1);
        let handles = &monitor.handles;
        let now = handles.local.clock.now();
        let theirs = now.wall_time.as_millis().saturating_sub_signed(offset_ms);
        for node in [2, 3].map(NodeId::new) {
            let reading = ClockReading::immediate(WallTime::from_millis(theirs), now.instant, now.wall_time);
            handles.peers.clocks.record(node, reading);
        }
        assert_eq!(monitor.status().clock_skew_ms.signum(), offset_ms.signum());
        assert!(Duration::from_millis(handles.backend.now().as_millis().abs_diff(theirs)) < HOUR / 2, "{offset_ms}");
    }
}
