//! Access control and resource limits of the change feed: revoked grants, many watches, and the size of the logs.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_client::{Client, ClientError, ClientItemStore, ClientOptions, Watch, WatchError, WatchEvent};
use quorate_protocol::types::{Address, Consistency, NodeId, TableName};
use quorate_protocol::wire::{
    Body as _, CHANGES_WAIT_MAX, ChangesReply, ChangesRequest, Failure, FailureCode, Frame, GetRequest, Kind, LogStart,
    LogStatus, decode_control,
};

use crate::support::cluster::NAMES;
use crate::support::{ClusterOptions, RawConnection, TestCluster, address, frame, item_path, runtime};
use crate::{DEADLINE, wait_for, wait_for_slowly};

fn table(name: &'static str) -> TableName {
    TableName::new(name.into()).expect("the name is valid")
}

fn node_id(client: &Client, node: usize) -> NodeId {
    let view = client.view();
    view.roster.members().iter().find(|member| member.name == NAMES[node]).expect("the node is a member").id
}

/// Returns a poll of the table `carts` that waits for as long as possible.
fn poll(node: NodeId, shard: u16, start: LogStart) -> Frame {
    let wait_ms = u32::try_from(CHANGES_WAIT_MAX.as_millis()).expect("the wait is short");
    let request =
        ChangesRequest { table: table("carts"), prefix: Bytes::new(), node, shard, start, wait_ms, members_digest: 0 };
    let mut poll = frame(Kind::Changes, 1, request.to_body());
    poll.header.budget_ms = 2 * wait_ms;
    poll
}

async fn next_reply(connection: &mut RawConnection) -> Result<ChangesReply, Failure> {
    let reply = connection.next().await.expect("the connection is open");
    match reply.kind() {
        Some(Kind::ChangesReply) => Ok(ChangesReply::decode(reply.body).expect("the reply is well-formed")),
        _ => Err(decode_control(&reply.body, "error").expect("the reply is an error")),
    }
}

/// Connects to `address`, and returns a poll for the future entries of a log.
async fn connect(cluster: &TestCluster, address: SocketAddr, node: NodeId, shard: u16) -> (RawConnection, Frame) {
    let mut connection = RawConnection::connect_for_data(&cluster.credentials("app"), address).await.expect("connect");
    connection.send(&poll(node, shard, LogStart::End)).await;
    let end = next_reply(&mut connection).await.expect("the poll is allowed").position;
    (connection, poll(node, shard, LogStart::After(end)))
}

fn wait_for_total(cluster: &TestCluster, metric: &str, least: f64) {
    wait_for_slowly(metric, || {
        let total = cluster.total(metric);
        if total >= least { Ok(()) } else { Err(format!("{total} of {least}")) }
    });
}

async fn next_change(watch: &mut Watch<ClientItemStore>) -> Result<Address, WatchError<ClientError>> {
    let next = async {
        loop {
            if let WatchEvent::Change(change) = watch.next().await? {
                return Ok(change.address);
            }
        }
    };
    tokio::time::timeout(DEADLINE, next).await.expect("the watch has neither a change nor an error")
}

/// Writes 100 items with keys of 1,000 bytes.
async fn write_batch(client: &Client, batch: u32) {
    let put = async |number| {
        let address = address("carts", &format!("{batch:500}{number:500}"));
        client.put(address, "").w(3).timeout(DEADLINE).send().await.expect("failed to write");
    };
    join_all((0..100).map(put)).await;
}

/// The polls wait while the grant is revoked. They cover a shard port, the control port, and forwarding by both.
#[test]
#[ignore = "system"]
fn revoked_grant_ends_the_watch() {
    let cluster = TestCluster::start(ClusterOptions { shards: 2, ..ClusterOptions::SMALL });
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let [control, shard_port] = cluster.quic_ports(0);
    let routes = [(shard_port, 0, 0), (shard_port, 1, 1), (control, 0, 1), (control, 2, 0)];
    let mut connections = routes.map(|(address, node, shard)| {
        runtime.block_on(async {
            let (mut connection, poll) = connect(&cluster, address, node_id(&client, node), shard).await;
            connection.send(&poll).await;
            connection
        })
    });
    wait_for_total(&cluster, "quorate_feed_polls_waiting", 4.0);
    let mut watch = client.watch(&table("carts")).start().unwrap();
    runtime.block_on(watch.next()).unwrap();

    cluster.access("revoke app table:*").expect_code(0);
    runtime.block_on(async {
        let writer =
            Client::connect(ClientOptions::new(cluster.addresses(), cluster.credentials("ops"))).await.unwrap();
        for key in 0..20 {
            let address = address("carts", &format!("secret {key}"));
            writer.put(address, "value").w(3).send().await.unwrap();
        }
        for connection in &mut connections {
            assert_eq!(next_reply(connection).await.unwrap_err().code, FailureCode::NotAllowed);
        }
        let error = next_change(&mut watch).await.unwrap_err();
        assert!(matches!(error, WatchError::Store(_)) && error.to_string().contains("table:carts"), "{error}");
    });
}

/// The rate quota is far below the 800 polls per second of the idle watches.
#[test]
#[ignore = "system"]
fn many_watches_displace_no_other_request() {
    const WATCHES: u32 = 200;
    const POLLS: f64 = WATCHES as f64 * 6.0;
    let mut cluster = TestCluster::start(ClusterOptions { shards: 2, ..ClusterOptions::SMALL });
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let start = async |_| {
        let mut watch = client.watch(&table("carts")).start().unwrap();
        watch.next().await.unwrap();
        watch
    };
    let watches = runtime.block_on(join_all((0..WATCHES).map(start))).into_iter();
    let watches: Vec<_> =
        watches.map(|mut watch| runtime.spawn(async move { next_change(&mut watch).await })).collect();
    wait_for_total(&cluster, "quorate_feed_polls_waiting", POLLS);
    cluster.as_admin("quota set principal:app 20").expect_code(0);

    let renewed = cluster.total("quorate_feed_polls_total") + POLLS;
    wait_for_slowly("every poll is renewed", || {
        cluster.http(0).put(&item_path("other", "key"), None, b"value").expect(200);
        let polls = cluster.total("quorate_feed_polls_total");
        if polls >= renewed { Ok(()) } else { Err(format!("{polls} of {renewed}")) }
    });
    for metric in ["quota_rejections_total", "requests_rejected_total", "feed_polls_rejected_total"] {
        assert!(cluster.total(&format!("quorate_{metric}")) < 1.0, "{metric}");
    }
    assert!(cluster.total("quorate_requests_in_flight") < f64::from(WATCHES));
    cluster.as_admin("quota remove principal:app").expect_code(0);
    cluster.http(0).put(&item_path("carts", "key"), None, b"value").expect(200);
    for change in runtime.block_on(join_all(watches)) {
        assert_eq!(change.unwrap().unwrap().key(), "key");
    }

    // The pages would fill the stream three times over, and its client reads nothing until all are queued.
    let address = address("other", "large");
    runtime.block_on(client.put(address.clone(), vec![0; 200_000]).send()).unwrap();
    let get = frame(Kind::Get, 2, GetRequest { address, consistency: Consistency::strict(2) }.to_body());
    runtime.block_on(async {
        let (mut connection, poll) = connect(&cluster, cluster.address(0), node_id(&client, 0), 0).await;
        for batch in 0..3 {
            write_batch(&client, batch).await;
        }
        let served = cluster.total("quorate_feed_entries_served_total") + f64::from(WATCHES) * 60.0;
        connection.send_raw(&poll.to_bytes().repeat(WATCHES as usize)).await;
        wait_for_total(&cluster, "quorate_feed_entries_served_total", served);
        connection.send(&get).await;
        let mut kinds = Vec::new();
        for _ in 0..=WATCHES {
            kinds.push(connection.next().await.unwrap().kind().unwrap());
        }
        let pages = kinds.iter().filter(|kind| **kind == Kind::ChangesReply).count();
        assert!(kinds.contains(&Kind::GetReply) && (1..WATCHES as usize).contains(&pages), "{kinds:?}");
    });

    // Beyond its share, a client is refused further polls and nothing else.
    let (mut connection, poll) = runtime.block_on(connect(&cluster, cluster.address(0), node_id(&client, 0), 0));
    let failure = runtime.block_on(async {
        connection.send_raw(&poll.to_bytes().repeat(33_000)).await;
        next_reply(&mut connection).await.unwrap_err()
    });
    assert!(failure.code == FailureCode::Overloaded && failure.message.contains("too many watches"), "{failure}");
    cluster.http(0).put(&item_path("other", "key"), None, b"value").expect(200);
    cluster.http(0).get("/readyz").expect(200);
    cluster.nodes[0].wait_for_log("rejected polls of feed logs");
    wait_for_total(&cluster, "quorate_feed_polls_rejected_total", 1.0);
}

#[test]
#[ignore = "system"]
fn logs_stay_within_their_limit_and_refuse_no_write() {
    const BYTES_MAX: u64 = 1024 * 1024;
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.write_config(0, cluster.config(0) + "[feed]\nbytes_max = \"1 MiB\"\n");
    cluster.launch();
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let usage = |node| cluster.status(node)["node"]["feed"].clone();
    runtime.block_on(async {
        let (mut connection, poll) = connect(&cluster, cluster.address(0), node_id(&client, 0), 0).await;
        for batch in 0..30 {
            write_batch(&client, batch).await;
        }
        wait_for("only the log of n1 is trimmed", || {
            let bytes = [0, 1].map(|node| usage(node)["bytes"].as_u64().unwrap());
            let is_trimmed = (BYTES_MAX / 2..=BYTES_MAX).contains(&bytes[0]) && bytes[1] > 2 * BYTES_MAX;
            if is_trimmed { Ok(()) } else { Err(format!("{bytes:?}")) }
        });
        connection.send(&poll).await;
        assert_eq!(next_reply(&mut connection).await.unwrap().status, LogStatus::Lost);
    });
    wait_for_total(&cluster, "quorate_feed_rows_trimmed_early_total", 1.0);
    assert_eq!(usage(0)["bytes_max"], BYTES_MAX);
    assert!(usage(1)["retained_ms"].as_u64().unwrap() > 0);
    cluster.as_app("status --verbose").expect_code(0).expect_stdout(&["feed logs: ", "the shortest reach back"]);
    let page = cluster.http(1).get("/console/node?name=n1").expect(200).to_string();
    assert!(page.contains("of 1.0 MiB, reaching back"), "{page}");

    // A reserve that no disk has makes that of n2 count as full.
    cluster.nodes[1].kill();
    cluster.nodes[1].set_env("QUORATE_STORAGE_DISK_RESERVE", "1024 GiB");
    cluster.start_node(1);
    cluster.wait_connected(&[0, 1, 2]);
    wait_for("the full node shrinks its log", || {
        let bytes = cluster.status(1)["node"]["feed"]["bytes"].as_u64();
        if bytes.is_some_and(|bytes| (1..=BYTES_MAX).contains(&bytes)) { Ok(()) } else { Err(format!("{bytes:?}")) }
    });
    let mut watch = client.watch(&table("carts")).start().unwrap();
    runtime.block_on(watch.next()).unwrap();
    let key = format!("{:500}{:500}", 0, 0);
    wait_for("the full node acknowledges a delete", || {
        cluster.http(1).request("DELETE", &format!("{}?w=3", item_path("carts", &key)), &[], &[]).check_status(200)
    });
    assert_eq!(runtime.block_on(next_change(&mut watch)).unwrap().key(), &key);
}
