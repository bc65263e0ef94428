//! A node stays within `storage.memory` under hostile load on all APIs at once.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_pki::Credentials;
use quorate_protocol::types::{Address, Consistency};
use quorate_protocol::wire::{Body as _, GetRequest, Kind};
use serde_json::json;

use crate::access_web::{access, add_token, s3_client};
use crate::http_fairness::raise_open_files_limit;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, RawConnection, TestCluster, frame};
use crate::{DEADLINE, wait_for};

const MIB: usize = 1 << 20;
/// The number of hostile principals. Together they can fill four fifths of each budget.
const PRINCIPALS: usize = 4;
/// The number of connections that each kind of hostile request keeps open.
const HELD_MAX: usize = 300;
/// The time after which a hostile client stops sending to a node that does not read.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// The bytes of an HTTP request, and its listener.
struct RawRequest {
    address: SocketAddr,
    bytes: Vec<u8>,
}

impl RawRequest {
    fn new(address: SocketAddr, line: &str, headers: &[(&str, String)], body: &[u8]) -> Self {
        let mut head = format!("{line} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}\r\n", body.len());
        for (name, value) in headers {
            write!(head, "{name}: {value}\r\n").expect("write to a string");
        }
        Self { address, bytes: [head.as_bytes(), b"\r\n", body].concat() }
    }

    fn unfinished(mut self) -> Self {
        self.bytes.pop();
        self
    }

    /// Sends as much as the node takes.
    fn send(&self, timeout: Duration) -> Option<TcpStream> {
        let mut stream = TcpStream::connect_timeout(&self.address, timeout).ok()?;
        stream.set_write_timeout(Some(timeout)).ok()?;
        stream.set_read_timeout(Some(timeout)).ok()?;
        drop(stream.write_all(&self.bytes));
        Some(stream)
    }

    /// Reads only the status of the response.
    fn start(&self) -> (TcpStream, String) {
        let mut stream = self.send(DEADLINE).expect("connect");
        let mut line = [0; 12];
        stream.read_exact(&mut line).expect("receive a status");
        (stream, String::from_utf8_lossy(&line[9..]).into_owned())
    }
}

/// A principal's credentials for the HTTP listeners of the first node.
struct Principal {
    address: SocketAddr,
    token: String,
    s3: S3Client,
    dynamodb: DynamoDbClient,
}

impl Principal {
    fn add(cluster: &TestCluster, name: &str) -> Self {
        access(cluster, &format!("grant {name} admin table:*"));
        access(cluster, &format!("grant {name} admin bucket:*"));
        Self {
            address: cluster.http(0).address,
            token: add_token(cluster, name)[1].clone(),
            s3: s3_client(cluster, name),
            dynamodb: cluster.dynamodb_clients(name, "admin dynamodb:*").remove(0),
        }
    }

    fn http(&self, line: &str, body: &[u8]) -> RawRequest {
        let headers =
            [("authorization", format!("Bearer {}", self.token)), ("content-type", "application/json".into())];
        RawRequest::new(self.address, line, &headers, body)
    }

    fn s3(&self, method: &str, target: &str, body: &[u8]) -> RawRequest {
        RawRequest::new(self.s3.http.address, &format!("{method} {}", self.s3.presign(method, target, None)), &[], body)
    }

    fn dynamodb(&self, operation: &str, body: &[u8]) -> RawRequest {
        let headers = self.dynamodb.sign(operation, body, SystemTime::now());
        RawRequest::new(self.dynamodb.http.address, "POST /", &headers, body)
    }

    /// Returns a read of several megabytes for each API.
    fn reads(&self) -> [RawRequest; 3] {
        let keys: Vec<_> = (0..10).map(|id| json!({ "id": { "S": id.to_string() } })).collect();
        let batch = json!({ "RequestItems": { "items": { "Keys": keys } } }).to_string();
        [
            self.http("GET /v1/kv/t/a", b""),
            self.s3("GET", "/docs/a", b""),
            self.dynamodb("BatchGetItem", batch.as_bytes()),
        ]
    }

    fn hostile_requests(&self) -> Vec<RawRequest> {
        let value = noise(MIB);
        let gets: Vec<_> = (0..100).map(|key| json!({ "get": { "table": "cold", "key": key.to_string() } })).collect();
        let padding = [("x-padding", "x".repeat(140_000))];
        let mut requests = Vec::from(self.reads());
        requests.extend([
            self.http("GET /v1/watch/cold?snapshot=true", b""),
            self.http("POST /v1/batch", json!(gets).to_string().as_bytes()),
            self.http("PUT /v1/kv/t/b", &value),
            self.http("PUT /v1/kv/t/c", &value).unfinished(),
            self.s3("PUT", "/docs/b", &noise(2 * MIB)).unfinished(),
            self.dynamodb("PutItem", &value).unfinished(),
            RawRequest::new(self.s3.http.address, "GET /", &padding, b"").unfinished(),
        ]);
        requests
    }
}

/// Returns bytes that do not compress.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    aws_lc_rs::rand::SecureRandom::fill(&aws_lc_rs::rand::SystemRandom::new(), &mut noise).expect("get random bytes");
    noise
}

/// Starts nodes with all APIs and the default caches, and writes the data for [`Principal::reads`].
fn start(options: ClusterOptions, memory: usize) -> (TestCluster, Vec<Principal>) {
    raise_open_files_limit();
    let mut cluster = TestCluster::prepare(options);
    cluster.enable_dynamodb();
    cluster.enable_s3(0);
    let node = &mut cluster.nodes[0];
    for (name, divisor) in [("MEMORY", 1), ("BLOCK_CACHE", 4), ("ITEM_CACHE", 32), ("WRITE_BUFFERS", 16)] {
        node.set_env(format!("QUORATE_STORAGE_{name}"), format!("{} MiB", memory / MIB / divisor));
    }
    cluster.launch();
    let principals: Vec<_> = (0..PRINCIPALS).map(|number| Principal::add(&cluster, &format!("p{number}"))).collect();
    let Principal { s3, dynamodb, .. } = &principals[0];
    s3.request("PUT", "/docs", None, b"").expect(200);
    s3.request("PUT", "/docs/a", None, &noise(8 * MIB)).expect(200);
    dynamodb.create_table("items");
    for id in 0..10 {
        let item = json!({ "id": { "S": id.to_string() }, "v": { "B": STANDARD.encode(noise(350_000)) } });
        dynamodb.call("PutItem", json!({ "TableName": "items", "Item": item })).expect("put an item");
    }
    for _ in 0..3 {
        cluster.http(0).put("/v1/kv/t/a?sibling=true&timeout_ms=60000", None, &noise(MIB)).expect(200);
    }
    (cluster, principals)
}

fn assert_bounded_and_recovered(cluster: &TestCluster, principal: &Principal, memory: usize) {
    for read in principal.reads() {
        wait_for("large reads succeed again", || {
            let (_, status) = read.start();
            if matches!(status.as_str(), "200" | "300") { Ok(()) } else { Err(status) }
        });
    }
    let peak = cluster.nodes[0].peak_resident_bytes();
    assert!(peak < memory as u64, "the node took {peak} bytes, but has {memory}");
    assert!(cluster.http(0).metric("quorate_requests_rejected_total") > 0.0, "the load reached no limit");
}

#[test]
#[ignore = "system"]
fn slow_readers_on_all_apis_stay_within_the_memory() {
    const MEMORY: usize = 448 * MIB;
    let (cluster, principals) = start(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL }, MEMORY);
    assert!(cluster.nodes[0].log().contains("storage.memory is 448 MiB, but the caches and the largest requests"));
    let held: Vec<_> = principals.iter().cycle().take(48).flat_map(Principal::reads).map(|read| read.start()).collect();
    assert_eq!(principals[0].http("PUT /v1/kv/t/small", b"1").start().1, "200");
    drop(held);
    assert_bounded_and_recovered(&cluster, &principals[0], MEMORY);
    println!("peak resident memory: {} MiB", cluster.nodes[0].peak_resident_bytes() >> 20);
}

/// Opens connections until `end`, and keeps the latest ones.
fn flood<T>(end: Instant, mut connect: impl FnMut(usize) -> Option<T>) {
    let mut held = VecDeque::new();
    for turn in (0..usize::MAX).take_while(|_| Instant::now() < end) {
        held.extend(connect(turn));
        if held.len() > HELD_MAX {
            held.pop_front();
        }
        // This sleep sets the rate; it is not used for synchronization.
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Opens QUIC sessions that read no replies and leave a frame unfinished.
fn flood_quic(end: Instant, credentials: &Credentials, address: SocketAddr) {
    let runtime = tokio::runtime::Runtime::new().expect("create a runtime");
    let mut bytes = Vec::new();
    for key in 0..24_u64 {
        let address = Address::new("cold".into(), key.to_string().into(), "".into()).expect("a valid key");
        let get = GetRequest { address, consistency: Consistency::strict(1) };
        bytes.extend_from_slice(&frame(Kind::Get, key, get.to_body()).to_bytes());
    }
    bytes.extend_from_slice(&frame(Kind::Put, 24, noise(MIB)).to_bytes()[..MIB]);
    flood(end, |_| {
        runtime.block_on(async {
            let mut session = RawConnection::connect_with_window(credentials, address, 64 * 1024).await.ok()?;
            tokio::time::timeout(SEND_TIMEOUT, session.send_raw(&bytes)).await.unwrap_or_default();
            Some(session)
        })
    });
}

#[test]
#[ignore = "soak"]
fn node_with_one_gibibyte_stays_within_it_under_hostile_load() {
    const MEMORY: usize = 1024 * MIB;
    let (cluster, principals) = start(ClusterOptions { nodes: 1, shards: 2, ..ClusterOptions::SMALL }, MEMORY);
    // Fill the caches.
    let http = cluster.http(0);
    let paths = (0..350).map(|key| format!("/v1/kv/cold/{key}?timeout_ms=60000"));
    let value = noise(MIB);
    paths.clone().for_each(|path| drop(http.put(&path, None, &value).expect(200)));
    paths.for_each(|path| drop(http.get(&path).expect(200)));

    let requests: &Vec<_> = &principals.iter().map(Principal::hostile_requests).collect();
    let end = Instant::now() + Duration::from_secs(30);
    std::thread::scope(|scope| {
        for (kind, _) in requests[0].iter().enumerate() {
            scope.spawn(move || flood(end, |turn| requests[turn % PRINCIPALS][kind].send(SEND_TIMEOUT)));
        }
        let address = cluster.shard_address(0);
        for credentials in ["app", "ops"].map(|name| cluster.credentials(name)) {
            scope.spawn(move || flood_quic(end, &credentials, address));
        }
    });
    assert_bounded_and_recovered(&cluster, &principals[0], MEMORY);
    println!("peak resident memory: {} MiB", cluster.nodes[0].peak_resident_bytes() >> 20);
}
