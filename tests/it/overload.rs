//! Overload by more requests, larger values and more unread replies than a node can hold. The node must reject requests
//! to keep its memory bounded, and recover when the load stops.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_client::wall_clock_now;
use quorate_pki::Credentials;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Consistency, PartitionId, WriteId};
use quorate_protocol::wire::{
    Body, FailureCode, Frame, GetRequest, Header, Kind, RangeRequest, ScanRequest, UpdateRequest,
};
use tokio::runtime::Runtime;

use crate::access_web::{access, http_client};
use crate::support::raw_frames::put_request;
use crate::support::{ClusterOptions, RawConnection, Signal, TestCluster, address, failure_of, frame, item_path};
use crate::{assert_contains, wait_for};

const MIB: u64 = 1024 * 1024;
/// Number of clients that read no replies. Each could pin 4 MiB of stream buffer and 1 MiB in QUIC, a gigabyte in
/// total.
const STALLED_CLIENTS: usize = 200;
/// Memory that all stalled clients may pin: the node's budget for unread replies with its margin, plus QUIC's send
/// windows.
const STALLED_BYTES_MAX: u64 = 128 * MIB * 9 / 8 + STALLED_CLIENTS as u64 * MIB;
/// Memory that in-flight requests may use: received frames, the shard's request budget and the shard's copies.
const REQUEST_BYTES_MAX: u64 = (128 + 128 + 128) * MIB;
/// Memory for the configured write buffers and block cache, for sessions, and for allocator overhead.
const OTHER_BYTES_MAX: u64 = (64 + 32 + 96) * MIB;

fn frame_of(kind: Kind, correlation: u64, budget_ms: u32, body: Bytes) -> Frame {
    Frame::new(Header::new(kind, correlation, budget_ms, LayoutId::default()), body)
}

fn get(correlation: u64, key: &str) -> Frame {
    let request = GetRequest { address: address("flood", key), consistency: Consistency::strict(1) };
    frame_of(Kind::Get, correlation, 10_000, request.to_body())
}

fn put(correlation: u64, budget_ms: u32, key: &str, value: Vec<u8>) -> Frame {
    let write_id = WriteId::new(u128::from(correlation) + 1);
    let request = put_request(address("flood", key), write_id, value.into(), Consistency::strict(2));
    frame_of(Kind::Put, correlation, budget_ms, request.to_body())
}

fn clients(
    runtime: &Runtime,
    identity: &Credentials,
    at: std::net::SocketAddr,
    count: usize,
    window: u32,
) -> Vec<RawConnection> {
    let connect =
        |_| runtime.block_on(RawConnection::connect_with_window(identity, at, window)).expect("connect as a client");
    (0..count).map(connect).collect()
}

/// Asserts that the resident memory of a node, which was `before` bytes, has stayed below `limit`.
fn assert_below(limit: u64, before: u64, resident: u64) {
    eprintln!("resident: {} MiB before, {} MiB under load, limit {} MiB", before / MIB, resident / MIB, limit / MIB);
    assert!(resident < limit, "resident memory grew from {before} to {resident} bytes; the limit is {limit}");
}

#[test]
#[ignore = "system"]
fn clients_that_read_no_replies_are_limited_to_bounded_memory() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = Runtime::new().expect("create a runtime");
    let (http, app) = (cluster.http(0), cluster.credentials("app"));
    http.put(&item_path("flood", "large"), None, &vec![7; 900_000]).expect(200);
    let at = cluster.shard_address(0);
    let mut stalled = clients(&runtime, &app, at, STALLED_CLIENTS, 64 * 1024);
    let before = cluster.nodes[0].resident_bytes();
    for (number, client) in stalled.iter_mut().enumerate() {
        let gets: Vec<u8> = (0..24).flat_map(|n| get(number as u64 * 100 + n, "large").to_bytes()).collect();
        runtime.block_on(client.send_raw(&gets));
    }
    // The certificate's quota for large replies is exhausted, so even a connection that reads gets a retry delay.
    let mut well_behaved = runtime.block_on(RawConnection::connect(&app, at)).expect("connect as a client");
    let mut correlation = 0;
    let failure = wait_for("a read of a large value is rejected", || {
        correlation += 1;
        let response = runtime.block_on(well_behaved.call(&get(correlation, "large")))?;
        failure_of(&response).ok_or_else(|| format!("{:?}", response.header))
    });
    assert_eq!(failure.code, FailureCode::Overloaded, "{failure}");
    assert!(failure.retry_after_ms > 0, "{failure}");
    let limit = before + STALLED_BYTES_MAX + OTHER_BYTES_MAX;
    assert_below(limit, before, cluster.nodes[0].resident_bytes());
    // A client with another certificate still receives large replies.
    let ops = cluster.credentials("ops");
    let mut other = runtime.block_on(RawConnection::connect(&ops, at)).expect("connect as an admin");
    let response = runtime.block_on(other.call(&get(1, "large"))).expect("receive a reply");
    assert_eq!(response.kind(), Some(Kind::GetReply), "{:?}", failure_of(&response));
    // Small replies and replication between members are unaffected.
    http.put(&item_path("flood", "small"), None, b"small").expect(200);
    assert_eq!(cluster.http(1).get(&item_path("flood", "small")).expect(200).body, b"small");
    // The node recovers when the stalled clients disconnect.
    drop(stalled);
    wait_for("large replies are sent again", || {
        correlation += 1;
        let response = runtime.block_on(well_behaved.call(&get(correlation, "large")))?;
        if response.kind() == Some(Kind::GetReply) { Ok(()) } else { Err(format!("{:?}", failure_of(&response))) }
    });
}

/// Number of requests on each stream to the control port. Their replies total 7 MiB.
const REQUESTS_PER_STREAM: u64 = 30_000;

#[test]
#[ignore = "system"]
fn unread_replies_on_the_control_port_use_bounded_memory() {
    const SESSIONS: usize = 64;
    let cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    let runtime = Runtime::new().expect("create a runtime");
    let at = cluster.ports.control(0);
    let stalled = clients(&runtime, &cluster.credentials("app"), at, SESSIONS, 64 * 1024);
    let before = cluster.nodes[0].resident_bytes();
    let stats = |correlation| frame(Kind::Stats, correlation, Bytes::new());
    let requests: Bytes = (0..REQUESTS_PER_STREAM).flat_map(|n| stats(n).to_bytes()).collect::<Vec<u8>>().into();
    let requesters: Vec<_> = stalled
        .iter()
        .flat_map(|client| std::iter::repeat_n(client, STREAMS - 1))
        .map(|client| {
            let (connection, requests) = (client.connection.clone(), requests.clone());
            runtime.spawn(async move {
                let mut stream = connection.open_bi().await.expect("open a stream");
                // The write may block or fail, because the node may stop reading or close the connection.
                let taken = stream.0.write_all(&requests).await;
                (stream, taken.is_ok())
            })
        })
        .collect();
    // A client that reads its replies is still served. Repeat until the stalled clients have finished sending, or for
    // long enough that the node has processed their requests.
    let mut well_behaved =
        runtime.block_on(RawConnection::connect(&cluster.credentials("ops"), at)).expect("connect as an admin");
    let mut replies = 0;
    let mut bytes = 0;
    wait_for("the node keeps replying to stats requests", || {
        let response = runtime.block_on(well_behaved.call(&stats(replies)))?;
        if response.kind() == Some(Kind::StatsReply) {
            (replies, bytes) = (replies + 1, response.body.len() as u64);
        }
        let is_flood_processed =
            replies >= 1_000 || replies > 0 && requesters.iter().all(tokio::task::JoinHandle::is_finished);
        is_flood_processed.then_some(()).ok_or_else(|| format!("{replies} replies; the last was {:?}", response.kind()))
    });
    // QUIC's send and receive windows together exceed 1 MiB per session.
    let limit = before + CLIENT_BYTES_MAX + 2 * SESSIONS as u64 * MIB + OTHER_BYTES_MAX;
    let requested = requesters.len() as u64 * REQUESTS_PER_STREAM * bytes;
    assert!(before + requested > limit, "the load is too small to exceed the limit");
    assert_below(limit, before, cluster.nodes[0].resident_bytes());
    cluster.http(0).put(&item_path("flood", "after"), None, b"small").expect(200);
}

/// Number of streams that a client may open on one connection.
const STREAMS: usize = 4;
/// Quota of one client identity in a memory budget of 128 MiB: half of the budget, plus one frame.
const CLIENT_BYTES_MAX: u64 = (64 + 8) * MIB;

#[test]
#[ignore = "system"]
fn partial_frames_use_bounded_memory_and_time_out() {
    const SESSIONS: usize = 16;
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = Runtime::new().expect("create a runtime");
    let app = cluster.credentials("app");
    let full_frame = put(7, 60_000, "never", vec![7; 8 * 1024 * 1024]).to_bytes();
    let before = cluster.nodes[0].resident_bytes();
    let mut connections = clients(&runtime, &app, cluster.shard_address(0), SESSIONS, 1024 * 1024);
    let mut streams = Vec::new();
    for conn in &mut connections {
        let connection = conn.connection.clone();
        let unfinished = full_frame.slice(..full_frame.len() - 1);
        streams.push(runtime.block_on(async {
            conn.send_raw(&unfinished).await;
            let mut streams = Vec::new();
            for _ in 1..STREAMS {
                let mut stream = connection.open_bi().await.expect("open a stream");
                stream.0.write_all(&unfinished).await.expect("the node buffers or discards the frame");
                streams.push(stream);
            }
            streams
        }));
    }
    let limit = before + CLIENT_BYTES_MAX + SESSIONS as u64 * MIB + OTHER_BYTES_MAX;
    let sent = (SESSIONS * STREAMS * full_frame.len()) as u64;
    assert!(before + sent > limit, "the load is too small to exceed the limit");
    assert_below(limit, before, cluster.nodes[0].resident_bytes());
    // Other clients can still write large values.
    let ops = cluster.credentials("ops");
    let mut other =
        runtime.block_on(RawConnection::connect(&ops, cluster.shard_address(0))).expect("connect as an admin");
    let response =
        runtime.block_on(other.call(&put(1, 20_000, "complete", vec![7; 1_000_000]))).expect("receive a reply");
    assert_eq!(response.kind(), Some(Kind::PutReply), "{:?}", failure_of(&response));
    // A connection that holds a partial frame is closed with a timeout error.
    let reason = runtime.block_on(connections[0].closed());
    assert!(reason.contains("timed out receiving a frame"), "{reason}");
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
#[ignore = "system"]
fn flood_of_large_values_leaves_memory_bounded() {
    const WRITERS: usize = 16;
    let mut cluster = TestCluster::start(ClusterOptions::DEFAULT_RING);
    let runtime = Runtime::new().expect("create a runtime");
    let (http, app) = (cluster.http(0), cluster.credentials("app"));
    let mut writers = clients(&runtime, &app, cluster.shard_address(0), WRITERS, 1024 * 1024);
    let before = cluster.nodes[0].resident_bytes();
    let sending = writers.drain(..).enumerate().map(|(number, mut writer)| {
        runtime.spawn(async move {
            for n in 0..12 {
                let correlation = number as u64 * 100 + n;
                writer.send(&put(correlation, 20_000, &correlation.to_string(), vec![7; 1_000_000])).await;
            }
            for _ in 0..12 {
                writer.next().await.expect("every request gets a reply");
            }
        })
    });
    let sending: Vec<_> = sending.collect();
    let mut peak = 0;
    wait_for("every large put gets a reply", || {
        peak = peak.max(cluster.nodes[0].resident_bytes());
        let open = sending.iter().filter(|task| !task.is_finished()).count();
        if open == 0 { Ok(()) } else { Err(format!("{open} writers are waiting")) }
    });
    for task in sending {
        runtime.block_on(task).expect("join the task");
    }
    let limit = before + REQUEST_BYTES_MAX + WRITERS as u64 * 2 * MIB + OTHER_BYTES_MAX;
    assert_below(limit, before, peak);
    http.put(&item_path("flood", "after"), None, b"after").expect(200);
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
#[ignore = "system"]
fn blocked_requests_of_one_client_do_not_starve_others() {
    const WRITERS: u64 = 5;
    const REQUESTS: u64 = 4_096;
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = Runtime::new().expect("create a runtime");
    let (http, app) = (cluster.http(0), cluster.credentials("app"));
    access(&cluster, "grant reports read table:flood");
    let reports = http_client(&cluster, "reports");
    http.put(&item_path("flood", "kept"), None, b"kept").expect(200);
    let writers = clients(&runtime, &app, cluster.shard_address(0), 5, 1024 * 1024);
    // With the other two nodes paused, no write reaches W = 2, so accepted writes stay in flight until their deadline.
    (1..3).for_each(|node| cluster.nodes[node].signal(Signal::STOP));
    let sending = (0..WRITERS).zip(writers).map(|(number, mut writer)| {
        runtime.spawn(async move {
            let first = number * REQUESTS;
            let burst = (first..first + REQUESTS).flat_map(|n| put(n, 20_000, &n.to_string(), vec![7; 32]).to_bytes());
            writer.send_raw(&burst.collect::<Vec<u8>>()).await;
            writer
        })
    });
    let mut writers: Vec<RawConnection> =
        sending.collect::<Vec<_>>().into_iter().map(|task| runtime.block_on(task).expect("join the task")).collect();
    // The first rejection shows that the writers have exhausted their quota.
    http.wait_for_metric("quorate_requests_rejected_total", |rejected| rejected > 0.0);
    // Other principals are unaffected, over both HTTP and QUIC.
    reports.get(&format!("{}?quorum=strict&r=1", item_path("flood", "kept"))).expect(200);
    let ops = cluster.credentials("ops");
    let mut other =
        runtime.block_on(RawConnection::connect(&ops, cluster.shard_address(0))).expect("connect as an admin");
    let response = runtime.block_on(other.call(&get(1, "kept"))).expect("receive a reply");
    assert_eq!(response.kind(), Some(Kind::GetReply), "{:?}", failure_of(&response));
    // The error names the client that exceeded its quota, and includes a retry delay.
    let rejected = writers.iter_mut().map(|writer| runtime.block_on(writer.next()).expect("receive a reply"));
    let rejected = rejected.filter_map(|response| failure_of(&response)).find(|f| f.code == FailureCode::Overloaded);
    let rejected = rejected.expect("one writer is rejected immediately");
    assert!(rejected.retry_after_ms > 0, "{rejected}");
    assert_contains(&rejected.message, &["in flight", "from client app", "limits", "retry with backoff"]);
    (1..3).for_each(|node| cluster.nodes[node].signal(Signal::CONT));
    wait_for("writes are accepted again", || {
        http.try_request("PUT", &item_path("flood", "recovered"), &[], b"other")?.check_status(200)
    });
    drop(writers);
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
#[ignore = "system"]
fn requests_that_expire_in_the_queue_fail_without_effect() {
    const CLIENTS: usize = 8;
    const REQUESTS: u64 = 1_500;
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = Runtime::new().expect("create a runtime");
    let app = cluster.credentials("app");
    let at = cluster.shard_address(0);
    let senders = (0..CLIENTS as u64).map(|client| {
        let app = app.clone();
        runtime.spawn(async move {
            let mut conn = RawConnection::connect(&app, at).await.expect("connect as a client");
            let first = client * REQUESTS;
            let burst: Vec<u8> =
                (first..first + REQUESTS).flat_map(|n| put(n, 1, &n.to_string(), vec![7; 64]).to_bytes()).collect();
            conn.send_raw(&burst).await;
            let (mut replies, mut dropped) = (BTreeSet::new(), Vec::new());
            for _ in 0..REQUESTS {
                let response = conn.next().await.expect("every request gets a reply");
                let correlation = response.header.correlation;
                assert!(replies.insert(correlation), "request {correlation} got two replies");
                if failure_of(&response).is_some_and(|failure| failure.message.contains("in this node's queue")) {
                    dropped.push(correlation);
                }
            }
            dropped
        })
    });
    let senders: Vec<_> = senders.collect();
    let dropped: Vec<u64> =
        senders.into_iter().flat_map(|sender| runtime.block_on(sender).expect("join the task")).collect();
    println!("{} of {} requests with a budget of 1 ms expired in the queue", dropped.len(), CLIENTS as u64 * REQUESTS);
    assert!(!dropped.is_empty(), "some requests of the burst must be queued for over 1 ms");
    let http = cluster.http(0);
    // A scrape returns the stats that the shards last published, so the metric can lag.
    wait_for("the expired requests are counted", || {
        let counted = http.metric("quorate_requests_expired_total");
        let all_counted = (counted - dropped.len() as f64).abs() < 0.5;
        all_counted.then_some(()).ok_or_else(|| format!("{counted} are counted, {} were dropped", dropped.len()))
    });
    for key in dropped.iter().step_by(dropped.len().div_ceil(20)) {
        http.get(&item_path("flood", &key.to_string())).expect(404);
    }
}

/// Builds a request of a principal from its correlation ID and its quorum.
type Request = fn(u64, u8) -> Frame;

fn range_request(correlation: u64, r: u8) -> Frame {
    let request = RangeRequest { consistency: Consistency::strict(r), ..RangeRequest::from(address("flood", "key")) };
    frame_of(Kind::Range, correlation, 60_000, request.to_body())
}

fn get_request(correlation: u64, r: u8) -> Frame {
    let request =
        GetRequest { address: address("flood", &correlation.to_string()), consistency: Consistency::strict(r) };
    frame_of(Kind::Get, correlation, 60_000, request.to_body())
}

fn scan_request(correlation: u64, _: u8) -> Frame {
    let partition = PartitionId::new(0);
    let request = ScanRequest { partition, limit: 1, table: "flood".into(), after: Bytes::new(), use_quorum: true };
    frame_of(Kind::Scan, correlation, 60_000, request.to_body())
}

/// Returns a write to a linearizable item, which is large if it belongs to the flood.
fn update_request(correlation: u64, quorum: u8) -> Frame {
    let item = address("flood.cas", &format!("{quorum} {correlation}"));
    let write_id = WriteId::new(u128::from(wall_clock_now().as_millis()) << 80 | u128::from(correlation));
    let change = Change::put(vec![7; if quorum == 3 { 512 << 10 } else { 32 }]);
    let request = UpdateRequest::new(item, write_id, Condition::None, change);
    frame_of(Kind::Update, correlation, 60_000, request.to_body())
}

/// Regression test: the shard's slots for range reads went to the first requests, of whichever client.
#[test]
#[ignore = "system"]
fn client_that_saturates_one_resource_leaves_room_for_others() {
    let floods: [(Request, u64); 4] =
        [(range_request, 2_000), (get_request, 8_000), (scan_request, 8_000), (update_request, 120)];
    for (request, count) in floods {
        let mut cluster = TestCluster::start(ClusterOptions::SMALL);
        let runtime = Runtime::new().expect("create a runtime");
        let [mut greedy, mut other] = ["app", "ops"].map(|name| {
            let credentials = cluster.credentials(name);
            runtime.block_on(RawConnection::connect(&credentials, cluster.shard_address(0))).expect("connect")
        });
        // While the other owners are paused, every request holds its slot.
        (1..3).for_each(|node| cluster.nodes[node].signal(Signal::STOP));
        let burst = (0..count).map(|n| request(n, 3)).chain([frame(Kind::Ping, count, "")]);
        runtime.block_on(greedy.send_raw(&burst.flat_map(|frame| frame.to_bytes()).collect::<Vec<u8>>()));
        // The reply to the ping shows that the shard has received the burst.
        let response = runtime.block_on(greedy.next()).expect("receive a reply");
        assert_eq!(response.kind(), Some(Kind::Pong), "a burst must wait: {:?}", failure_of(&response));
        let requests = (0..100).map(|n| request(n, 2)).chain([frame(Kind::Ping, 100, "")]);
        runtime.block_on(other.send_raw(&requests.flat_map(|frame| frame.to_bytes()).collect::<Vec<u8>>()));
        for received in 0..=100 {
            assert_eq!(failure_of(&runtime.block_on(other.next()).expect("receive a reply")), None);
            if received == 0 {
                cluster.nodes[1].signal(Signal::CONT);
            }
        }
        cluster.nodes[2].signal(Signal::CONT);
    }
}
