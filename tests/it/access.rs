//! Access control over QUIC, replication of the access policy, and `quorate access`.

use std::net::SocketAddr;

use bytes::Bytes;
use quorate_client::{AdminClient, Client, ClientOptions};
use quorate_protocol::access::{AccessLevel, AccessPolicy};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{
    Address, CHUNKS_TABLE, Consistency, Hlc, NodeId, OBJECTS_TABLE, PartitionId, WallTime, WriteId,
};
use quorate_protocol::wire::{
    Body, ChangesRequest, Failure, FailureCode, Frame, GetRequest, InspectRequest, JoinRequest, Kind, LayoutChange,
    LogStart, PutRequest, RangeRequest, ScanReply, ScanRequest, TableAdminCheck, TableChange, UpdateRequest,
    UsageRequest, WriteMode, decode_control, encode_control,
};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::access_web::{add_token, http_client, s3_client};
use crate::audit::wait_for_last_lines;
use crate::formats::call;
use crate::rebalance::change;
use crate::resource_faults::{load_shim, set_rule};
use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_counts, assert_same, random_bytes};
use crate::support::raw_frames::put_request;
use crate::support::{
    ClusterOptions, CommandOutput, PROGRAM, RawConnection, TestCluster, address, failure_of, frame, hello_for, runtime,
    shell,
};
use crate::{DEADLINE, poll, wait_for};

pub(crate) const ONE_NODE: ClusterOptions = ClusterOptions { nodes: 1, ..ClusterOptions::SMALL };
/// The exit code of a denied command.
pub(crate) const DENIED: i32 = 8;
/// A key set with the public key of RFC 7517, appendix A.1.
pub(crate) const KEY_SET: &str = r#"{"keys": [{"kty": "EC", "crv": "P-256", "kid": "first",
    "x": "MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4", "y": "4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}]}"#;
/// The shortest `--timeout` that running members meet on a busy machine. A command waits that long for a stopped one.
const TIMEOUT: &str = "--timeout 2s";

/// Issues a certificate and writes a profile for the principal `carol`, which has no grants.
pub(crate) fn add_carol(cluster: &TestCluster) {
    cluster.without_profile().args(["cert", "client", "carol"]).run().expect_code(0);
    cluster.write_profile("carol.toml", "carol");
}

fn start(options: ClusterOptions) -> TestCluster {
    let cluster = TestCluster::start(options);
    add_carol(&cluster);
    cluster
}

pub(crate) fn as_carol(cluster: &TestCluster, line: &str) -> CommandOutput {
    cluster.command("carol.toml").args(line.split(' ')).run()
}

fn get(table: &'static str) -> Frame {
    frame(Kind::Get, 1, GetRequest { address: address(table, "key"), consistency: Consistency::sloppy(1) }.to_body())
}

fn put(table: &str, preserved_time: Option<Hlc>) -> Frame {
    let put = put_request(address(table, "key"), WriteId::new(1), "forged".into(), Consistency::sloppy(0));
    frame(Kind::Put, 1, PutRequest { mode: WriteMode::Replace, preserved_time, ..put }.to_body())
}

pub(crate) fn scan(partition: PartitionId, table: &str, after: Bytes, use_quorum: bool) -> Frame {
    let table = Bytes::copy_from_slice(table.as_bytes());
    frame(Kind::Scan, 1, ScanRequest { partition, limit: u16::MAX, table, after, use_quorum }.to_body())
}

/// A blocking connection for handcrafted frames, which never reconnects.
pub(crate) struct Connection(RawConnection, Runtime);

impl Connection {
    fn open(cluster: &TestCluster, identity: &str, address: SocketAddr) -> Self {
        let runtime = runtime();
        let raw = runtime.block_on(RawConnection::connect(&cluster.credentials(identity), address));
        Self(raw.expect("a valid certificate is accepted"), runtime)
    }

    pub(crate) fn to_shard(cluster: &TestCluster, identity: &str, node: usize) -> Self {
        Self::open(cluster, identity, cluster.shard_address(node))
    }

    pub(crate) fn call(&mut self, request: &Frame) -> Result<Bytes, Failure> {
        let reply = self.1.block_on(self.0.call(request)).expect("the node replies");
        failure_of(&reply).map_or(Ok(reply.body), Err)
    }

    /// Asserts that a request is denied for good, and returns the message.
    pub(crate) fn expect_denied(&mut self, request: &Frame) -> String {
        match self.call(request) {
            Err(Failure { code: FailureCode::NotAllowed, message, .. }) => message,
            other => panic!("{:?} was not denied: {other:?}\n{request:?}", request.kind()),
        }
    }
}

pub(crate) fn partitions(cluster: &TestCluster) -> Vec<PartitionId> {
    let ring = runtime().block_on(async {
        AdminClient::connect(&cluster.credentials("app"), cluster.address(0), DEADLINE).await?.ring().await
    });
    ring.expect("failed to fetch the layout").1.partitions().collect()
}

/// The requests that need no grant. This list does not come from `Kind::access_rule`, so a new kind must be denied
/// unless it is added here.
const OPEN_KINDS: [Kind; 8] =
    [Kind::Ping, Kind::View, Kind::Status, Kind::Stats, Kind::Moves, Kind::Tables, Kind::TableList, Kind::Usage];

/// Returns a request for the table `payroll` or `payroll.cas`, and the level that it needs, if the kind names a table.
fn table_request(kind: Kind) -> Option<(Bytes, AccessLevel)> {
    Some(match kind {
        Kind::Get => (get("payroll").body, AccessLevel::Read),
        Kind::Range => (RangeRequest::from(address("payroll", "key")).to_body(), AccessLevel::Read),
        Kind::Inspect => (InspectRequest { address: address("payroll", "key") }.to_body(), AccessLevel::Read),
        Kind::Scan | Kind::EmptyPartitions => {
            (scan(PartitionId::new(0), "payroll", Bytes::new(), false).body, AccessLevel::Read)
        }
        Kind::Changes => {
            let request = ChangesRequest {
                table: address("payroll", "key").table().clone(),
                prefix: Bytes::new(),
                node: NodeId::new(1),
                shard: 0,
                start: LogStart::End,
                wait_ms: 0,
                members_digest: 0,
            };
            (request.to_body(), AccessLevel::Read)
        }
        Kind::Put => (put("payroll", None).body, AccessLevel::Write),
        Kind::Update => {
            // The reply to a failed condition contains the current value.
            let item = address("payroll.cas", "key");
            (UpdateRequest::new(item, WriteId::new(1), Condition::Absent, Change::Delete).to_body(), AccessLevel::Write)
        }
        Kind::ChangeTable => (
            encode_control(&TableChange { name: "payroll".to_owned(), expected: None, settings: None }),
            AccessLevel::Admin,
        ),
        Kind::CheckTableAdmin => {
            (encode_control(&TableAdminCheck { name: "payroll".to_owned(), starts_drop: false }), AccessLevel::Admin)
        }
        _ => return None,
    })
}

/// Sends every frame kind to both ports, without a grant and then with each level.
fn assert_every_kind_needs_a_grant(cluster: &TestCluster) {
    add_carol(cluster);
    for granted in [None, Some(AccessLevel::Read), Some(AccessLevel::Write), Some(AccessLevel::Admin)] {
        if let Some(level) = granted {
            cluster.access(&format!("grant carol {level} table:payroll*")).expect_code(0);
        }
        let control = Connection::open(cluster, "carol", cluster.address(0));
        for mut connection in [control, Connection::to_shard(cluster, "carol", 0)] {
            // A second `Hello` closes the connection, and an `Error` gets no reply.
            let requests = Kind::ALL.iter().filter(|kind| !matches!(kind, Kind::Hello | Kind::Error));
            for &kind in requests.filter(|kind| !OPEN_KINDS.contains(kind)) {
                match table_request(kind) {
                    None => drop(connection.expect_denied(&frame(kind, 1, Bytes::new()))),
                    Some((body, needed)) if Some(needed) > granted => {
                        let message = connection.expect_denied(&frame(kind, 1, body));
                        assert!(message.contains(&format!("access grant carol {needed} table:payroll")), "{message}");
                    }
                    Some((body, _)) => {
                        let code = connection.call(&frame(kind, 1, body)).err().map(|failure| failure.code);
                        assert_ne!(code, Some(FailureCode::NotAllowed), "{kind:?} with {granted:?}");
                    }
                }
            }
        }
    }
    cluster.access("revoke carol table:payroll*").expect_code(0);
}

#[test]
fn every_kind_and_route_is_denied_without_a_grant() {
    let cluster = crate::access_web::start_cluster();
    assert_every_kind_needs_a_grant(&cluster);
    crate::access_web::assert_every_route_needs_a_grant(&cluster);
}

#[test]
#[ignore = "system"]
fn new_cluster_denies_until_the_printed_command_is_run() {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    cluster.start_node(0);
    let report = cluster.create_without_grants(1, &[]).expect_code(0).text();
    cluster.wait_all_ready();
    let denial = "app has no write access to table default; an administrator can run: quorate access grant app write \
        table:default";
    for _ in 0..3 {
        cluster.as_app("put k v").expect_code(DENIED).expect_stderr(&[denial]);
    }
    poll("the denials are counted", || cluster.http(0).metric("quorate_access_denied_total"))
        .until(|count| *count >= 3.0);
    cluster.nodes[0].wait_for_log(denial);
    assert!(cluster.nodes[0].log().matches("denied requests").count() < 3, "the summary of denials is rate-limited");
    let arguments = report.lines().find_map(|line| line.strip_prefix("  quorate ")).expect("a command is printed");
    shell(&format!("{PROGRAM} {arguments}"), &cluster.path("")).expect_code(0);
    cluster.as_app("put k v").expect_code(0);
}

#[test]
#[ignore = "system"]
fn open_ended_scan_stays_in_its_table() {
    let (cluster, runtime) = (start(ONE_NODE), runtime());
    cluster.access("grant carol read table:shop").expect_code(0);
    let (client, tables) = (cluster.client(&runtime), ["sho", "shop", "shop-", "shop.x", "shoq"]);
    for (table, key) in tables.into_iter().flat_map(|table| (0..64).map(move |key| (table, key.to_string()))) {
        let address = Address::new(table.into(), key.into(), table.into()).expect("the address is valid");
        runtime.block_on(client.put(address, table).send()).expect("failed to write");
    }
    let [mut app, mut carol] = ["app", "carol"].map(|identity| Connection::to_shard(&cluster, identity, 0));
    let keys = |reply: Result<Bytes, Failure>| {
        ScanReply::decode(reply.expect("the scan is allowed"))
            .expect("invalid reply")
            .items
            .into_iter()
            .map(|item| item.key)
    };
    let mut listed = 0;
    for (partition, use_quorum) in partitions(&cluster).into_iter().zip([true, false].into_iter().cycle()) {
        let everything = scan(partition, "", Bytes::new(), use_quorum);
        carol.expect_denied(&everything);
        carol.expect_denied(&scan(partition, "sho", Bytes::new(), use_quorum));
        // The cursors are in the table itself and in the tables before and after it.
        for cursor in keys(app.call(&everything)).chain([Bytes::new()]) {
            for key in keys(carol.call(&scan(partition, "shop", cursor.clone(), use_quorum))) {
                let (_, address) = ItemKey::parse(&key).expect("invalid key");
                assert_eq!(address.table().as_str(), "shop");
                listed += usize::from(cursor.is_empty());
            }
        }
    }
    assert_eq!(listed, 64);
    for order in ["", " --reverse"] {
        let items = as_carol(&cluster, &format!("range 1 --table shop --json{order}")).expect_code(0).text();
        assert_eq!(items.matches("\"sort").count(), 1, "{items}");
    }
}

#[test]
#[ignore = "system"]
fn no_reply_leaks_key_names() {
    let cluster = start(ONE_NODE);
    cluster.access("grant carol admin table:own").expect_code(0);
    let mut shard = Connection::to_shard(&cluster, "carol", 0);
    let mut denials = || -> Vec<String> {
        let requests = Kind::ALL.iter().filter_map(|kind| Some(frame(*kind, 1, table_request(*kind)?.0)));
        requests.map(|request| shard.expect_denied(&request)).collect()
    };
    let without_data = denials();
    for line in [
        "table create payroll",
        "table create payroll.cas",
        "put key hidden --table payroll",
        "put key hidden --table payroll.cas",
        "put hidden v",
        "put key v --table own",
    ] {
        cluster.as_app(line).expect_code(0);
    }
    cluster.put_object("hidden/hidden", b"hidden").unwrap();
    assert_eq!(denials(), without_data);

    let mut control = Connection::open(&cluster, "carol", cluster.address(0));
    let change = TableChange { name: "own".to_owned(), expected: None, settings: None };
    let mut replies = vec![control.call(&frame(Kind::ChangeTable, 1, encode_control(&change)))];
    let on_control_port = OPEN_KINDS.into_iter().filter(|kind| *kind != Kind::Usage);
    replies.extend(on_control_port.map(|kind| control.call(&frame(kind, 1, Bytes::new()))));
    for partition in partitions(&cluster) {
        let request = frame(Kind::Usage, 1, UsageRequest { partition }.to_body());
        replies.push(Ok(wait_for("the items are counted", || shard.call(&request).map_err(|failure| failure.message))));
    }
    for reply in replies {
        let text = reply.expect("the request is allowed").escape_ascii().to_string();
        assert!(!["payroll", "hidden", "default", "quorate."].iter().any(|name| text.contains(name)), "{text}");
    }
    assert_eq!(as_carol(&cluster, "table list --json").expect_code(0).json()["tables"]["own"]["items"], 1);
    cluster.as_app("table list").expect_code(0).expect_stdout(&["payroll.cas"]);
}

#[test]
fn forged_flags_grant_nothing() {
    let cluster = start(ONE_NODE);
    cluster.access("grant carol write table:own* table:q* bucket:photos").expect_code(0);
    let [mut carol, mut admin] = ["carol", "ops"].map(|identity| Connection::to_shard(&cluster, identity, 0));
    // A preserved write time is for restores, and raises the limits on the size of an item.
    let restore = put("own", Some(Hlc::from_bits(1)));
    let tables = ["payroll", "quorate.object-chunks", "quorate.audit"];
    let requests: Vec<_> =
        tables.into_iter().flat_map(|table| [get(table), put(table, None)]).chain([restore]).collect();
    for flags in (0..=0xff).chain((8..14).map(|bit| 1 << bit)) {
        let with_flags = |mut request: Frame| {
            request.header.flags = flags;
            request
        };
        for request in &requests {
            carol.expect_denied(&with_flags(request.clone()));
        }
        admin.expect_denied(&with_flags(put("quorate.audit", None)));
    }
    let own = put("own", None);
    carol.expect_denied(&Frame::new(own.header.as_forwarded(), own.body.clone()));
    carol.call(&own).expect("the same request is allowed without the flag");
}

#[test]
#[ignore = "system"]
fn admin_grant_covers_settings_and_drop_of_its_table_only() {
    let cluster = start(ONE_NODE);
    cluster.access("grant carol admin table:own").expect_code(0);
    cluster.access("grant carol write table:shared").expect_code(0);
    as_carol(&cluster, "put key kept --table shared").expect_code(0);
    for line in ["table create TABLE --ttl 1h", "table set TABLE --conflicts lww", "table drop TABLE --yes"] {
        as_carol(&cluster, &line.replace("TABLE", "own")).expect_code(0);
        as_carol(&cluster, &line.replace("TABLE", "shared")).expect_code(DENIED).expect_stderr(&["admin table:shared"]);
    }
    cluster.as_app("get key --table shared").expect_code(0).expect_stdout(&["kept"]);
    as_carol(&cluster, "access grant carol admin table:* --admin carol").expect_code(DENIED);
}

#[test]
#[ignore = "system"]
fn objects_over_quic_need_a_grant_on_all_buckets() {
    let cluster = start(ONE_NODE);
    cluster.access("grant carol admin table:* bucket:photos").expect_code(0);
    let mut carol = Connection::to_shard(&cluster, "carol", 0);
    let denial = carol.expect_denied(&get(OBJECTS_TABLE));
    assert!(denial.contains("through S3") && denial.contains("read 'bucket:*'"), "{denial}");
    as_carol(&cluster, "export").expect_code(DENIED);
    cluster.access("grant carol read bucket:*").expect_code(0);
    as_carol(&cluster, "get photos --table quorate.objects.cas").expect_code(4);
}

#[test]
#[ignore = "system"]
fn write_on_all_buckets_stores_objects_only_through_s3() {
    let site = Site::small();
    let cluster = &site.cluster;
    add_carol(cluster);
    cluster.access("grant carol write table:* bucket:*").expect_code(0);
    let s3 = s3_client(cluster, "carol");
    let content = random_bytes(0, LARGE_OBJECT_BYTES);
    s3.request("PUT", "/photos", None, b"").expect(200);
    s3.request("PUT", "/photos/cat", None, &content).expect(200);

    let update = |change| {
        let manifest = Address::new(OBJECTS_TABLE.into(), "photos".into(), "cat".into()).unwrap();
        frame(Kind::Update, 1, UpdateRequest::new(manifest, WriteId::new(1), Condition::None, change).to_body())
    };
    let mut carol = Connection::to_shard(cluster, "carol", 0);
    for request in [update(Change::put("forged")), update(Change::Delete), put(CHUNKS_TABLE, None)] {
        let denial = carol.expect_denied(&request);
        assert!(denial.contains("grant carol admin 'bucket:*'"), "{denial}");
    }
    let http = http_client(cluster, "carol");
    for method in ["PUT", "DELETE"] {
        let response = http.request(method, &format!("/v1/kv/{OBJECTS_TABLE}/photos/cat"), &[], b"").expect(400);
        assert!(response.to_string().contains("reserved for object storage"), "{response}");
    }
    assert!(s3.request("GET", "/photos/cat", None, b"").expect(200).body == content);
    s3.request("DELETE", "/photos/cat", None, b"").expect(204);
}

#[test]
#[ignore = "system"]
fn objects_are_backed_up_with_read_and_restored_only_with_admin() {
    let site = Site::small();
    let repository = Repository::local();
    add_carol(&site.cluster);
    let backup = |line| repository.command(line).env("QUORATE_PROFILE", site.cluster.path("carol.toml")).run();
    site.run("put k v --table carts");
    site.put_object("photos/cat", &random_bytes(0, LARGE_OBJECT_BYTES));
    let saved = site.contents();
    site.run("access grant carol read table:* bucket:*");
    assert_counts(&backup("create --json").expect_code(0).json(), &[("items", 1), ("objects", 1)]);

    site.run("delete k --table carts");
    site.delete_object("photos/cat");
    site.delete_object("photos");
    let emptied = site.contents();
    site.run("access grant carol admin table:*");
    site.run("access grant carol write bucket:*");
    backup("restore latest --yes").expect_code(DENIED).expect_stderr(&["grant carol admin 'bucket:*'"]);
    assert_same(&site.contents(), &emptied);

    site.run("access grant carol admin bucket:*");
    backup("restore latest --yes").expect_code(0);
    assert_same(&site.contents(), &saved);
}

#[test]
#[ignore = "system"]
fn commands_report_missing_entries_and_remaining_access() {
    let cluster = TestCluster::start(ONE_NODE);
    cluster.access("grant shop write table:a table:b").expect_code(0);
    cluster.access("grant * read table:a*").expect_code(0);
    cluster.access("revoke shop table:b table:c").expect_code(4).expect_stderr(&["no grant on table:c"]);
    let remaining = ["shop still has read access through the grant `* read table:a*`"];
    cluster.access("revoke shop table:a").expect_code(0).expect_stderr(&remaining);
    cluster.access("revoke shop table:a").expect_code(4).expect_stderr(&remaining);
    let listed = cluster.access("list shop").expect_code(0).text();
    let words: Vec<_> = listed.split_whitespace().skip(3).collect();
    assert_eq!(words, ["*", "read", "table:a*", "shop", "write", "table:b"]);
    for line in
        ["grant shop read table:quorate.audit", "grant shop all table:a", "key add *", "token add a --expires 0s"]
    {
        cluster.access(line).expect_code(2);
    }
    for (kind, other, fields) in [("key", "token", ["access_key", "secret_key"]), ("token", "key", ["id", "token"])] {
        let added = cluster.access(&format!("{kind} add shop --json")).expect_code(0).json();
        let [id, secret] = fields.map(|field| added[field].as_str().expect("expected a string"));
        let listed = cluster.access(&format!("{kind} list shop --json")).expect_code(0).text();
        assert!(listed.contains(id) && !listed.contains(secret) && !cluster.nodes[0].log().contains(secret));
        for (kind, code) in [(other, 4), (kind, 0), (kind, 4)] {
            cluster.access(&format!("{kind} revoke {id}")).expect_code(code);
        }
    }
}

#[test]
#[ignore = "system"]
fn revoke_reaches_open_connections() {
    let cluster = start(ClusterOptions::MULTI_SHARD);
    // The grant comes from an administrator whose clock is centuries ahead.
    let (carol, carts) = ("carol".parse().unwrap(), "table:carts".parse().unwrap());
    let grant =
        AccessPolicy::default().grant_change(&carol, &[carts], Some(AccessLevel::Read), WallTime::from_millis(1 << 44));
    cluster.change_access(2, &grant);
    let mut connections = [0, 1, 2].map(|node| Connection::to_shard(&cluster, "carol", node));
    for connection in &mut connections {
        wait_for("the grant spreads", || connection.call(&get("carts")).map_err(|failure| failure.message));
    }
    cluster.access("revoke carol table:carts").expect_code(0);
    for connection in &mut connections {
        connection.expect_denied(&get("carts"));
    }
    cluster.access("grant carol read table:carts").expect_code(0);
    for connection in &mut connections {
        connection.call(&get("carts")).expect("a confirmed grant is in effect");
    }
}

#[test]
#[ignore = "system"]
fn grants_survive_restart() {
    let mut cluster = start(ONE_NODE);
    for line in ["grant carol write table:carts table:payroll", "key add carol", "revoke carol table:payroll"] {
        cluster.access(line).expect_code(0);
    }
    let lists = |cluster: &TestCluster| {
        ["list", "key list", "token list"].map(|line| cluster.access(line).expect_code(0).text())
    };
    let before = lists(&cluster);
    cluster.kill_and_restart(0);
    cluster.wait_all_ready();
    assert_eq!(lists(&cluster), before);
    as_carol(&cluster, "put k v --table carts").expect_code(0);
    as_carol(&cluster, "get k --table payroll").expect_code(DENIED);
}

/// The first revocation leaves the control loop waiting for the disk, so the second stays in its queue.
#[test]
#[ignore = "system"]
fn node_with_a_hung_disk_enforces_revocations() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    load_shim(&mut cluster);
    cluster.launch();
    cluster.access("grant shop read table:carts").expect_code(0);
    let [id, token] = add_token(&cluster, "shop");
    let client = cluster.http(2).with_token(Some(&token));
    client.get("/v1/kv/carts/a").expect(404);
    set_rule(&cluster, 2, Some("hang fsync /n3/"));
    for (line, status) in [("revoke shop table:carts".to_owned(), 403), (format!("token revoke {id}"), 401)] {
        cluster.access(&format!("{line} {TIMEOUT}")).expect_code(5).expect_stderr(&["n3 has not confirmed"]);
        wait_for("the node enforces the revocation", || {
            let response = client.get("/v1/kv/carts/a");
            if response.status == status { Ok(()) } else { Err(response.to_string()) }
        });
    }
    set_rule(&cluster, 2, None);
}

#[test]
#[ignore = "system"]
fn returning_node_does_not_undo_a_revoke() {
    let mut cluster = start(ClusterOptions::SMALL);
    cluster.access("grant carol read table:old").expect_code(0);
    cluster.nodes[2].kill();
    let warning = ["n3 has not confirmed"];
    cluster.access(&format!("revoke carol table:old {TIMEOUT}")).expect_code(5).expect_stderr(&warning);
    cluster.access(&format!("grant carol read table:new {TIMEOUT}")).expect_code(0).expect_stderr(&warning);

    // Alone, the node cannot know of the new grant. It must neither serve the request nor deny it for good.
    (0..2).for_each(|node| cluster.nodes[node].kill());
    cluster.start_node(2);
    let mut alone = Connection::to_shard(&cluster, "carol", 2);
    let failure = alone.call(&get("old")).expect_err("the node first tries to reach the other members");
    assert!(failure.code.is_retryable() && failure.message.contains("just started"), "{failure}");
    wait_for("the node falls back to its own policy", || alone.call(&get("old")).map_err(|failure| failure.message));
    let failure = alone.call(&get("new")).expect_err("the grant is unknown");
    assert!(failure.code.is_retryable() && failure.message.contains("policy may be outdated"), "{failure}");

    (0..2).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    for node in 0..3 {
        let mut connection = Connection::to_shard(&cluster, "carol", node);
        connection.expect_denied(&get("old"));
        connection.call(&get("new")).expect("a ready node knows the grant");
    }
}

#[test]
#[ignore = "system"]
fn node_with_an_empty_disk_receives_the_policy() {
    let mut cluster = start(ClusterOptions::SMALL);
    cluster.access("grant carol read table:carts").expect_code(0);
    cluster.kill_and_wipe(2);
    let seed = cluster.address(0).to_string();
    cluster.nodes[2].set_env("QUORATE_SEEDS", seed);
    cluster.start_node(2);
    cluster.nodes[2].wait_for_log("serving as a cluster member");
    let mut connection = Connection::to_shard(&cluster, "carol", 2);
    wait_for("the node serves the granted table", || {
        connection.call(&get("payroll")).expect_err("the table was never granted");
        let reply = connection.call(&get("carts"));
        reply
            .inspect_err(|failure| assert!(failure.code.is_retryable(), "{failure}"))
            .map_err(|failure| failure.message)
    });
}

/// Regression test: only the control connections of a removed member were closed.
#[test]
#[ignore = "system"]
fn removed_member_loses_its_shard_connections() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
    cluster.nodes[3].terminate();
    let mut connection = Connection::to_shard(&cluster, "n4", 0);
    connection.call(&get("payroll")).expect("a member needs no grant");
    let command = format!("cluster change --remove n4 --dead --admin ops {TIMEOUT}");
    let plan = cluster.as_app(&command).expect_code(0).text();
    let layout = plan.split_whitespace().skip_while(|word| *word != "--commit").nth(1).expect("the plan has an ID");
    cluster.as_app(&format!("{command} --commit {layout}")).expect_code(0);
    let reason = connection.1.block_on(connection.0.closed());
    assert!(reason.contains("no longer a member"), "{reason}");
}

#[test]
#[ignore = "system"]
fn member_that_left_cannot_keep_a_connection_open() {
    let (cluster, runtime) = (TestCluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL }), runtime());
    // With the `Hello` of the running n4, the connection counts as one of that process.
    let connection = runtime.block_on(async {
        let app = cluster.credentials("app");
        let mut n4 = RawConnection::dial(&app, cluster.address(3)).await.unwrap();
        let hello = decode_control(
            &n4.call(&frame(Kind::Hello, 0, encode_control(&hello_for(&app)))).await.unwrap().body,
            "hello",
        )
        .unwrap();
        RawConnection::connect_with_hello(&cluster.credentials("n4"), cluster.address(0), &hello).await.unwrap()
    });
    change(&cluster, &["--remove", "n4"]);
    let reason = runtime.block_on(connection.closed());
    assert!(reason.contains("no longer a member"), "{reason}");
}

#[test]
#[ignore = "system"]
fn removed_node_at_a_seed_address_cannot_add_grants() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
    cluster.nodes[3].terminate();
    change(&cluster, &["--remove", "n4", "--dead", "--timeout", "2s"]);
    cluster.start_node(3);
    // This stands for an edit of the removed node's disk.
    cluster.change_access(3, &AccessPolicy::full_access(&"eve".parse().unwrap()));
    cluster.kill_and_wipe(2);
    let seeds = format!("{},{}", cluster.address(3), cluster.address(0));
    cluster.nodes[2].set_env("QUORATE_SEEDS", seeds);
    cluster.start_node(2);
    cluster.nodes[2].wait_for_log("rejoined the cluster");
    let policy = call(&cluster, 2, async |admin| admin.access_policy().await);
    assert!(policy.unwrap().grants().all(|(principal, ..)| principal.as_str() == "app"));
}

#[test]
#[ignore = "system"]
fn join_and_layout_change_cannot_carry_grants() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    cluster.kill_and_wipe(2);
    cluster.start_node(2);
    let spec = call(&cluster, 0, async |admin| admin.state().await).unwrap().spec.unwrap();
    let metadata = call(&cluster, 0, async |admin| admin.metadata().await).unwrap();
    let forged = metadata.with_access(AccessPolicy::full_access(&"eve".parse().unwrap()));
    let change = encode_control(&LayoutChange { expected: spec.layout, metadata: forged.to_record() });
    let join = encode_control(&JoinRequest { spec, metadata: forged.to_record() });
    for (node, kind, body) in [(2, Kind::Join, join), (0, Kind::Change, change)] {
        let request = frame(kind, 1, body);
        let failure = Connection::open(&cluster, "ops", cluster.address(node)).call(&request).unwrap_err();
        assert!(failure.message.contains("cannot contain an access policy"), "{failure}");
    }
    cluster.create_without_grants(3, &[]).expect_code(0);
    let mut joined = Connection::to_shard(&cluster, "app", 2);
    wait_for("the node fetches the policy from the members", || {
        let reply = joined.call(&get("carts")).inspect_err(|failure| assert!(failure.code.is_retryable(), "{failure}"));
        reply.map_err(|failure| failure.message)
    });
}

#[test]
#[ignore = "system"]
fn denied_write_to_a_linearizable_item_has_a_known_outcome() {
    let cluster = start(ONE_NODE);
    let error = runtime().block_on(async {
        let client = Client::connect(ClientOptions::new(cluster.addresses(), cluster.credentials("carol"))).await?;
        client.put(address("locks.cas", "key"), "v").if_absent().send().await
    });
    assert!(error.as_ref().is_err_and(quorate_client::ClientError::is_access_denied), "{error:?}");
    as_carol(&cluster, "lock job --table locks.cas -- true").expect_code(DENIED);
}

/// The other members may have a grant that the node has missed, so clients must try them.
#[test]
#[ignore = "system"]
fn node_without_a_majority_denies_with_a_retryable_error() {
    let mut cluster = start(ClusterOptions::SMALL);
    let mut connection = Connection::to_shard(&cluster, "carol", 2);
    connection.expect_denied(&get("carts"));
    (0..2).for_each(|node| cluster.nodes[node].signal(Signal::TERM));
    wait_for("the denial is retryable", || match connection.call(&get("carts")).expect_err("there is no grant") {
        failure if failure.code.is_retryable() && failure.message.contains("policy may be outdated") => Ok(()),
        failure => Err(failure.message),
    });
    cluster.nodes[0].wait();
    cluster.start_node(0);
    wait_for("the denial is final again", || match connection.call(&get("carts")).expect_err("there is no grant") {
        failure if failure.code.is_retryable() => Err(failure.message),
        _ => Ok(()),
    });
}

#[test]
fn issuer_keeps_its_trust_rules_until_it_is_revoked() {
    let cluster = TestCluster::start(ONE_NODE);
    let run = |line: &str, code: i32| cluster.as_admin(&format!("access {line}")).expect_code(code);
    let add_issuer = |keys: &str| {
        cluster.admin("access issuer add https://k8s.example --jwks-file -").stdin(keys.as_bytes()).run().expect_code(0)
    };
    run("issuer add https://k8s.example", 2);
    run("issuer add https://k8s.example --jwks-url http://127.0.0.1/keys", 1).expect_stderr(&["use https://"]);
    add_issuer(KEY_SET).expect_stdout(&["created issuer"]);
    add_issuer(&KEY_SET.replace(' ', "")).expect_stdout(&["already exists"]);

    let trust = "trust add etl --audience quorate --subject repo:acme/* --json --issuer https://k8s.example";
    run(&format!("{trust}/"), 4).expect_stderr(&["did you mean https://k8s.example?"]);
    run(&trust.replace("acme/", ""), 2).expect_stderr(&["must name an owner"]);
    let [first, repeated] = [(); 2].map(|()| run(trust, 0).json());
    assert!(first["id"] == repeated["id"] && repeated["created"] == false, "{first} {repeated}");
    let other = run(&trust.replace("etl", "web"), 0).json();
    let other = other["id"].as_str().unwrap();
    run(&format!("key revoke {other}"), 4);
    run(&format!("trust revoke {other}"), 0);
    run(&format!("trust revoke {other}"), 4);

    add_issuer(&KEY_SET.replace("first", "second")).expect_stdout(&["replaced the keys"]);
    assert_eq!(run("issuer list --json", 0).json()["jwks"]["keys"][0]["kid"], "second");
    let rule = run("trust list --json", 0).json();
    assert!(rule["id"] == first["id"] && rule["subject"] == "repo:acme/*" && rule.get("secret").is_none(), "{rule}");
    for line in ["key list", "token list etl", "trust list web"] {
        run(line, 0).expect_stderr(&["found no entries"]);
    }

    run("issuer revoke https://k8s.example", 0).expect_stdout(&["and 1 trust rule"]);
    run("issuer revoke https://k8s.example", 4);
    run("trust list", 0).expect_stderr(&["found no entries"]);
    let revocations = ["access.issuer.revoke..https://k8s.example", "access.trust.revoke..subject=repo:acme/*"];
    wait_for_last_lines(&cluster, &revocations);
}

#[test]
fn reduced_folder_grant_names_the_grants_that_still_cover_it() {
    let cluster = TestCluster::start(ONE_NODE);
    let run = |line: &str| cluster.as_admin(&format!("access {line}")).expect_code(0);
    run("grant etl write bucket:la* bucket:lake/raw/* bucket:lake/raw/2027/* bucket:lake/\u{202e}/*");
    for line in ["grant etl read bucket:lake/raw/2027/*", "revoke etl bucket:lake/raw/2027/*"] {
        let output = run(line).expect_stderr(&["`etl write bucket:la*`", "`etl write bucket:lake/raw/*`"]);
        assert_eq!(output.stderr.matches("still has").count(), 2, "{output}");
    }
    run("list etl").expect_stdout(&[r"bucket:lake/\u202e/*"]);
}
