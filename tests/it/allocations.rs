//! The number of allocations that three nodes make for each main request, and their size for a large object.
//!
//! A change of 2% in CPU time is lost in the noise, but a count is not. The nodes run in this process, which must run
//! no other test. The client repeats one request at a time without allocating, and the median hides background work.

use std::alloc::System;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::mpsc;

use quorate_bench::cluster::PortBlock;
use quorate_bench::store::{AccessKey, Signer};
use quorate_protocol::formats::FormatLevel;
use quorate_server::BuildInfo;
use quorate_server::node::dev::{self, DevCluster, DevOptions};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::{Value, json};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use xxhash_rust::xxh3::xxh3_64;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The highest count of each request. Each is about a tenth above the usual one, which the test prints.
const LIMITS: [(&str, usize); 9] = [
    ("get", 50),
    ("put", 146),
    ("record update", 184),
    ("GetItem", 80),
    ("PutItem", 204),
    ("UpdateItem", 204),
    ("Query", 400),
    ("S3 put", 340),
    ("S3 get", 108),
];
/// The highest count of an S3 request of a session with the largest policy, in percent of that of a permanent key.
const SESSION_PERCENT_MAX: usize = 115;
/// The highest number of bytes that a large S3 put allocates per hundred of its own. Each copy adds a hundred.
const LARGE_PUT_PERCENT_MAX: usize = 750;
const LARGE_PUT_BYTES: usize = 5 << 20;
/// The number of keys per request. They have different first owners, so their requests are forwarded or not.
const KEYS: usize = 12;
const ROUNDS: usize = 15;
const REGION: &str = "us-east-1";

struct Client {
    cluster: DevCluster,
    signer: Signer,
}

fn encode(address: SocketAddr, line: &str, headers: &[(&str, String)], body: &str) -> (SocketAddr, String) {
    let headers: Vec<String> = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    (
        address,
        format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n{}\r\n{body}", headers.concat()),
    )
}

/// Sends a request, and reads its response into `buffer`.
fn exchange(stream: &mut TcpStream, request: &str, buffer: &mut [u8]) {
    stream.write_all(request.as_bytes()).unwrap();
    let mut filled = 0;
    loop {
        filled += Some(stream.read(&mut buffer[filled..]).unwrap()).filter(|read| *read > 0).expect("a response");
        let Some((head, body)) = str::from_utf8(&buffer[..filled]).unwrap().split_once("\r\n\r\n") else { continue };
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
        if length.and_then(|(_, length)| length.parse().ok()) == Some(body.len()) {
            return assert!(head.starts_with("HTTP/1.1 200"), "{request}\n{head}\n{body}");
        }
    }
}

impl Client {
    fn dynamodb(&self, operation: &str, mut body: Value) -> (SocketAddr, String) {
        body["TableName"] = json!("items");
        let body = body.to_string();
        let headers = self.signer.sign_dynamodb("localhost", operation, body.as_bytes());
        encode(self.cluster.dynamodb, "POST /", &headers, &body)
    }

    fn s3(&self, method: &str, target: &str, body: &str) -> (SocketAddr, String) {
        let headers = self.signer.sign_s3("localhost", method, target);
        encode(self.cluster.s3, &format!("{method} {target}"), &headers, body)
    }

    /// Returns a client with a session whose policy has 2 KB. Only its last resource matches the requests.
    fn start_session(&self) -> Self {
        let mut resources: Vec<String> =
            (0..55).map(|number| format!("arn:aws:s3:::objects/folder{number:02}/*")).collect();
        resources.push("arn:aws:s3:::objects/*".to_owned());
        let statement = json!({"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": resources});
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
        assert!(policy.len() >= 2000, "the policy has only {} bytes", policy.len());
        let script = "import boto3, json, sys; from botocore.config import Config; \
                      sts = boto3.client('sts', config=Config(parameter_validation=False)); \
                      print(json.dumps(sts.assume_role(Policy=sys.argv[1])['Credentials'], default=str))";
        let output = Command::new("python-aws")
            .args(["-c", script, policy.as_str()])
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("AWS_ENDPOINT_URL_STS", format!("http://{}", self.cluster.s3))
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("AWS_DEFAULT_REGION", REGION)
            .env("AWS_ACCESS_KEY_ID", self.cluster.key.id())
            .env("AWS_SECRET_ACCESS_KEY", self.cluster.key.secret().expose())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let credentials: Value = serde_json::from_slice(&output.stdout).unwrap();
        let field = |name: &str| credentials[name].as_str().unwrap().to_owned();
        let key = AccessKey {
            id: field("AccessKeyId"),
            secret: field("SecretAccessKey"),
            session_token: Some(field("SessionToken")),
            region: REGION.to_owned(),
        };
        Self { cluster: self.cluster.clone(), signer: Signer::new(key) }
    }

    /// Returns a request for one of ten items of `key`, each with ten attributes of 100 bytes. A write stores `round`.
    fn request(&self, name: &str, key: usize, round: usize) -> (SocketAddr, String) {
        let http = |line: String, body: &str| encode(self.cluster.http[0], &line, &[], body);
        let text = format!("{round:0100}");
        let primary =
            json!({"pk": {"S": key.to_string()}, "sk": {"N": if round < 10 { round } else { 0 }.to_string()}});
        let mut item = primary.clone();
        (0..10).for_each(|field| item[format!("field{field}")] = json!({"S": text}));
        let values = |value: &Value| json!({":v": value});
        match name {
            "get" => http(format!("GET /v1/kv/values/{key}"), ""),
            "put" => http(format!("PUT /v1/kv/values/{key}"), &text.repeat(10)),
            "record update" => {
                http(format!("PATCH /v1/record/records/{key}"), &json!({"set": {"a": text}}).to_string())
            }
            "GetItem" => self.dynamodb(name, json!({"Key": primary})),
            "PutItem" => self.dynamodb(name, json!({"Item": item})),
            "UpdateItem" => {
                let values = values(&json!({"S": format!("{round:x<100}")}));
                let update = "SET field3 = :v";
                self.dynamodb(
                    name,
                    json!({"Key": primary, "UpdateExpression": update, "ExpressionAttributeValues": values}),
                )
            }
            "Query" => {
                let values = values(&primary["pk"]);
                self.dynamodb(name, json!({"KeyConditionExpression": "pk = :v", "ExpressionAttributeValues": values}))
            }
            "S3 get" => self.s3("GET", &format!("/objects/{key}"), ""),
            _ => self.s3("PUT", &format!("/objects/{key}"), &text.repeat(10)),
        }
    }

    /// Returns the allocations of all threads during `requests`, per request.
    fn count(requests: &[(SocketAddr, String)]) -> usize {
        let mut stream = TcpStream::connect(requests[0].0).unwrap();
        let mut buffer = vec![0; 64 << 10];
        let allocations = || ALLOCATOR.stats().allocations + ALLOCATOR.stats().reallocations;
        // The first request also pays for the connection.
        exchange(&mut stream, &requests[0].1, &mut buffer);
        let before = allocations();
        requests[1..].iter().for_each(|(_, request)| exchange(&mut stream, request, &mut buffer));
        (allocations() - before) / (requests.len() - 1).max(1)
    }

    fn median(&self, name: &str) -> usize {
        let round = |round| (0..=KEYS).map(|key| self.request(name, key, round)).collect::<Vec<_>>();
        let mut counts: Vec<usize> = (0..10 + ROUNDS).map(|number| Self::count(&round(number))).skip(10).collect();
        *counts.select_nth_unstable(ROUNDS / 2).1
    }

    /// Returns the median of the bytes that all threads allocate for a large S3 put, in percent of its size.
    fn large_put_percent(&self) -> usize {
        // A chunk that can be compressed takes further buffers.
        let word = |number: usize| format!("{:016x}", xxh3_64(&number.to_le_bytes()));
        let body = (0..LARGE_PUT_BYTES / 16).map(word).collect::<Vec<_>>().concat();
        let percent = |round| {
            let request = self.s3("PUT", &format!("/objects/large{round}"), &body);
            let before = ALLOCATOR.stats().bytes_allocated;
            Self::count(&[request]);
            (ALLOCATOR.stats().bytes_allocated - before) * 100 / LARGE_PUT_BYTES
        };
        let mut percents: Vec<usize> = (0..ROUNDS).map(percent).collect();
        *percents.select_nth_unstable(ROUNDS / 2).1
    }
}

#[test]
#[ignore = "system"]
fn main_requests_stay_within_their_allocations() {
    let directory = tempfile::tempdir().unwrap();
    let ports = PortBlock::reserve().unwrap();
    let options = DevOptions {
        dir: directory.path().to_owned(),
        nodes: 3,
        listen: Ipv4Addr::LOCALHOST.into(),
        hosts: Vec::new(),
        base_port: ports.first(),
        shards: 1,
        durability: "sync".to_owned(),
        purge_after_ms: None,
        keys: Vec::new(),
        buckets: Vec::new(),
        accepts_aes256: false,
        build: BuildInfo { version: "test", commit: "", format_level: FormatLevel::LATEST },
    };
    let (ready, started) = mpsc::channel();
    let nodes = std::thread::spawn(move || dev::run(&options, |cluster| ready.send(cluster.clone()).unwrap()).unwrap());
    let cluster: DevCluster = started.recv().unwrap();
    let id = cluster.key.id().to_owned();
    let secret = cluster.key.secret().expose().to_owned();
    let signer = Signer::new(AccessKey { id, secret, session_token: None, region: REGION.to_owned() });
    let client = Client { cluster, signer };
    let table = json!({
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
        "AttributeDefinitions":
            [{"AttributeName": "pk", "AttributeType": "S"}, {"AttributeName": "sk", "AttributeType": "N"}],
    });
    Client::count(&[client.dynamodb("CreateTable", table)]);
    Client::count(&[client.s3("PUT", "/objects", "")]);
    client.median("put");
    client.median("PutItem");

    let counts = LIMITS.map(|(name, limit)| (name, client.median(name), limit));
    let session = client.start_session();
    let session_counts =
        ["S3 put", "S3 get"].map(|name| (name, session.median(name), client.median(name) * SESSION_PERCENT_MAX / 100));
    let percent = client.large_put_percent();
    kill_process(getpid(), Signal::TERM).unwrap();
    nodes.join().unwrap();
    println!("request, allocations, limit: {counts:?}; a large put allocates {percent}% of its size");
    println!("with a session: {session_counts:?}");
    assert!(percent <= LARGE_PUT_PERCENT_MAX, "a large put is copied more often than before: {percent}%");
    assert!(counts.iter().all(|(_, count, limit)| count <= limit), "a request allocates more than before: {counts:?}");
    assert!(
        session_counts.iter().all(|(_, count, limit)| count <= limit),
        "a session costs too much: {session_counts:?}"
    );
}
