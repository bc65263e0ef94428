//! The load of a rolling upgrade, in which no request may fail.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread;

use bytes::Bytes;
use quorate_client::{Client, ClientItemStore, TableName, Watch, WatchError, WatchEvent};
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

use super::Release;
use crate::readiness::wait_for_readyz;
use crate::support::backup::random_bytes;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::s3::S3Client;
use crate::support::{CliCommand, HttpClient, Signal, TestCluster, address, runtime};
use crate::wait_for;

/// The sizes of objects, which take turns. The first is stored in its manifest, and the second in a chunk.
const OBJECT_BYTES: [usize; 2] = [8 << 10, 16 << 10];

/// The way in which one worker reaches the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Api {
    /// The Rust client of this release.
    Quic,
    Http,
    S3,
    DynamoDb,
    /// The command line of the previous release.
    Command,
}

const APIS: [Api; 5] = [Api::Quic, Api::Http, Api::S3, Api::DynamoDb, Api::Command];

/// The clients of one node.
struct Backend {
    http: HttpClient,
    s3: S3Client,
    dynamodb: DynamoDbClient,
}

/// One worker per API. In each round, a worker writes a new key, increments its counter and reads the previous key.
///
/// HTTP, S3 and DynamoDB requests are never retried. They go to the nodes in turn, as through a load balancer.
pub(super) struct Load {
    client: Client,
    /// The command of the previous release, with the profile of the application.
    command: CliCommand,
    are_commands_paused: AtomicBool,
    /// The keys that a watch of the table `load` has reported.
    watched_keys: Arc<Mutex<BTreeSet<Bytes>>>,
    runtime: Runtime,
    access_key: Json,
    backends: [RwLock<Option<Backend>>; 3],
    /// The number of rounds that each worker has completed.
    rounds: [AtomicU64; APIS.len()],
    /// Each worker holds its lock during a round, so a failed request poisons it.
    in_round: [Mutex<()>; APIS.len()],
}

impl Load {
    pub(super) fn new(cluster: &TestCluster, old: &Release) -> Self {
        let runtime = runtime();
        cluster.dynamodb_clients("app", "admin dynamodb:*")[0].create_table("load");
        let load = Self {
            client: cluster.client(&runtime),
            command: old.command(cluster.quorate()),
            are_commands_paused: AtomicBool::new(false),
            watched_keys: Arc::default(),
            runtime,
            access_key: cluster.access("key add app --json").expect_code(0).json(),
            backends: Default::default(),
            rounds: Default::default(),
            in_round: Default::default(),
        };
        (0..3).for_each(|node| load.add_backend(cluster, node));
        load.with_backend(0, |node| {
            node.s3.request("PUT", "/load", None, &[]).expect(200);
            node.s3.create_versioned("versions");
        });
        let table = TableName::new("load".into()).expect("the name is valid");
        let watch = load.client.watch(&table).snapshot().start().expect("failed to start the watch");
        load.runtime.spawn(collect_keys(watch, load.watched_keys.clone()));
        load
    }

    fn add_backend(&self, cluster: &TestCluster, node: usize) {
        let clients = Backend {
            http: cluster.http(node),
            s3: S3Client::new(cluster.s3_address(node), &self.access_key),
            dynamodb: DynamoDbClient::new(cluster.dynamodb_address(node), &self.access_key),
        };
        *self.backends[node].write().expect("no writer panics") = Some(clients);
    }

    fn with_backend<T>(&self, round: u64, request: impl Fn(&Backend) -> T) -> T {
        wait_for("a node is in the load balancer", || {
            let mut backends = self.backends.iter().cycle().skip((round % 3) as usize).take(3);
            let result = backends.find_map(|backend| backend.try_read().ok()?.as_ref().map(&request));
            result.ok_or_else(String::new)
        })
    }

    fn is_paused(&self, api: Api) -> bool {
        api == Api::Command && self.are_commands_paused.load(Ordering::Relaxed)
    }

    fn completed(&self, api: Api) -> u64 {
        self.rounds[api as usize].load(Ordering::Relaxed)
    }

    /// Runs the workers during `action`, and then checks that each of their writes took effect once.
    pub(super) fn during(&self, action: impl FnOnce()) {
        thread::scope(|scope| {
            // The workers stop when this is dropped, even by a panic.
            let running = Arc::new(());
            for api in APIS {
                let running = Arc::downgrade(&running);
                scope.spawn(move || {
                    while running.strong_count() > 0 {
                        self.run_round(api);
                    }
                });
            }
            action();
        });
        for api in APIS {
            (0..self.completed(api)).for_each(|round| self.assert_stored(api, round));
        }
        for api in [Api::Quic, Api::Http] {
            let counter =
                self.with_backend(0, |Backend { http, .. }| http.get(&format!("/v1/kv/load.cas/{api:?}")).json());
            assert_eq!(counter, self.completed(api));
        }
        let counter = self.with_backend(0, |node| get_item(&node.dynamodb, "counter"));
        assert_eq!(counter["count"]["N"], self.completed(Api::DynamoDb).to_string());
        wait_for("the watch has every key", || {
            let watched = self.watched_keys.lock().expect("no holder panics");
            let keys = |api| (0..self.completed(api)).map(move |round| format!("{api:?}-{round}"));
            let mut keys = [Api::Quic, Api::Http, Api::Command].into_iter().flat_map(keys);
            keys.find(|key| !watched.contains(key.as_bytes())).map_or(Ok(()), Err)
        });
        eprintln!("rounds: {:?}", APIS.map(|api| (api, self.completed(api))));
    }

    fn run_round(&self, api: Api) {
        let _in_round = self.in_round[api as usize].lock();
        if self.is_paused(api) {
            return;
        }
        let round = self.completed(api);
        let counter = format!("{api:?}");
        let key = format!("{api:?}-{round}");
        match api {
            Api::Quic => self.runtime.block_on(async {
                self.client.put(address("load", &key), key.clone()).strict().send().await.expect("a put failed");
                self.client.add(address("load.cas", &counter), 1).send().await.expect("an addition failed");
            }),
            Api::Http => self.with_backend(round, |Backend { http, .. }| {
                http.put(&format!("/v1/kv/load/{key}?quorum=strict"), None, key.as_bytes()).expect(200);
                http.request("POST", &format!("/v1/kv/load.cas/{counter}?add=1"), &[], b"").expect(200);
                http.request("PATCH", &format!("/v1/kv/load/{key}?ttl_ms=86400000"), &[], b"").expect(200);
                http.request("PUT", "/v1/kv/load.cas/lock", &[("if-none-match", "*")], b"held").expect(200);
                http.request("DELETE", "/v1/kv/load.cas/lock", &[], b"").expect(200);
                let update = json!({ "set": { "round": round } }).to_string();
                http.request("PATCH", "/v1/record/models/record?ttl_ms=86400000", &[], update.as_bytes()).expect(200);
                http.request("PATCH", "/v1/kv/models/record?ttl_ms=86400000", &[], b"").expect(200);
                http.request("PATCH", "/v1/record/models/record", &[], update.as_bytes()).expect(200);
                assert_eq!(http.get("/v1/record/models/record").expect(200).json()["attributes"]["round"], round);
                http.request("DELETE", "/v1/kv/models/record", &[], b"").expect(200);
                http.put("/v1/cell/models/row/family/column?versions=2", None, key.as_bytes()).expect(200);
            }),
            Api::S3 => self.with_backend(round, |Backend { s3, .. }| {
                s3.request(
                    "PUT",
                    &format!("/load/{key}"),
                    None,
                    &random_bytes(round, OBJECT_BYTES[usize::from(round % 2 == 1)]),
                )
                .expect(200);
                s3.request("PUT", "/versions/object", None, key.as_bytes()).expect(200);
            }),
            Api::DynamoDb => self.with_backend(round, |node| {
                let put = json!({ "TableName": "load", "Item": { "id": { "S": key } } });
                let add = json!({
                    "TableName": "load",
                    "Key": { "id": { "S": "counter" } },
                    "UpdateExpression": "ADD #count :one",
                    "ExpressionAttributeNames": { "#count": "count" },
                    "ExpressionAttributeValues": { ":one": { "N": "1" } },
                });
                let calls = match round % 2 {
                    0 => vec![("PutItem", put), ("UpdateItem", add)],
                    _ => vec![("TransactWriteItems", json!({ "TransactItems": [{ "Put": put }, { "Update": add }] }))],
                };
                for (operation, request) in calls {
                    node.dynamodb.call(operation, request).expect("a write failed");
                }
            }),
            Api::Command => {
                self.run(&format!("record set {key} round={round} --table load --ttl 1d"));
                self.run(&format!("touch {key} --table load --ttl 2d"));
                self.run(&format!("record set {key} touched=yes --table load"));
            }
        }
        self.assert_stored(api, round.saturating_sub(1));
        self.rounds[api as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn assert_stored(&self, api: Api, round: u64) {
        let key = format!("{api:?}-{round}");
        match api {
            Api::Quic => {
                let found = self.runtime.block_on(self.client.get(address("load", &key)).strict().send());
                assert_eq!(found.expect("a get failed").single().expect("a write was lost").bytes, key);
            }
            Api::Http => self.with_backend(round + 1, |Backend { http, .. }| {
                assert_eq!(http.get(&format!("/v1/kv/load/{key}?quorum=strict")).expect(200).body, key.as_bytes());
            }),
            Api::S3 => self.with_backend(round + 1, |Backend { s3, .. }| {
                let found = s3.request("GET", &format!("/load/{key}"), None, &[]).expect(200);
                assert!(found.body == random_bytes(round, OBJECT_BYTES[usize::from(round % 2 == 1)]), "{key} differs");
            }),
            Api::DynamoDb => {
                assert_eq!(self.with_backend(round + 1, |node| get_item(&node.dynamodb, &key))["id"]["S"], key);
            }
            Api::Command => {
                assert_eq!(
                    self.run(&format!("record get {key} --table load")),
                    format!("round={round}\ntouched=yes\n")
                );
            }
        }
    }

    /// Runs a command of the previous release, which must succeed. Returns its output.
    fn run(&self, line: &str) -> String {
        self.command.clone().args(line.split(' ')).args(["--timeout", "30s"]).run().expect_code(0).text()
    }

    /// Runs `action` while the commands of the previous release pause. Those give up after the error of a node that is
    /// cut off, unless they have connected to another owner within 50 ms.
    pub(super) fn without_commands(&self, action: impl FnOnce()) {
        self.are_commands_paused.store(true, Ordering::Relaxed);
        let _in_round = self.in_round[Api::Command as usize].lock().expect("no command has failed");
        action();
        self.are_commands_paused.store(false, Ordering::Relaxed);
    }

    /// Waits until every worker has started and completed a round.
    pub(super) fn wait_for_progress(&self) {
        for (api, before) in APIS.map(|api| (api, self.completed(api))) {
            if self.is_paused(api) {
                continue;
            }
            // A round of commands takes seconds, so the one that is running counts.
            let expected = before + if api == Api::Command { 1 } else { 2 };
            wait_for("the load advances", || {
                assert!(!self.in_round[api as usize].is_poisoned(), "a request over {api:?} failed");
                (self.completed(api) >= expected).then_some(()).ok_or(format!("{api:?}"))
            });
        }
    }

    /// Stops a node. It leaves the load balancer first, because an HTTP request cannot outlive its server.
    pub(super) fn stop(&self, cluster: &mut TestCluster, node: usize, signal: Signal) {
        *self.backends[node].write().expect("no writer panics") = None;
        cluster.nodes[node].signal(signal);
        let status = cluster.nodes[node].wait();
        assert!(status.success() || signal == Signal::KILL, "n{} has failed to shut down: {status}", node + 1);
        self.wait_for_progress();
    }

    pub(super) fn start(&self, cluster: &mut TestCluster, node: usize, release: &Release) {
        release.start(cluster, node);
        wait_for_readyz(&cluster.http(node), "ready\n").expect(200);
        self.add_backend(cluster, node);
        self.wait_for_progress();
    }
}

fn get_item(client: &DynamoDbClient, id: &str) -> Json {
    let request = json!({ "TableName": "load", "Key": { "id": { "S": id } }, "ConsistentRead": true });
    client.call("GetItem", request).expect("a read failed")["Item"].take()
}

/// Adds the key of each change to `keys`.
async fn collect_keys(mut watch: Watch<ClientItemStore>, keys: Arc<Mutex<BTreeSet<Bytes>>>) {
    loop {
        match watch.next().await {
            Ok(WatchEvent::Change(change)) => {
                keys.lock().expect("no holder panics").insert(Bytes::copy_from_slice(change.address.key()));
            }
            Ok(WatchEvent::Checkpoint(_)) | Err(WatchError::Unavailable(_)) => {}
            Err(error) => panic!("the watch has ended: {error}"),
        }
    }
}
