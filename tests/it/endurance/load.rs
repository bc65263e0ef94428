//! The part of the load that outlasts the rounds: clients, counts of requests, the bank and the watch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_client::{Client, ClientItemStore, TableName, Versions, Watch, WatchError, WatchEvent};
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

use super::FIRST_MEMBERS;
use super::bank::Bank;
use super::round::WORKLOADS;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::s3::S3Client;
use crate::support::{HttpClient, ProxiedCluster, runtime};
use crate::wait_for_slowly;

/// The ordered table that is written over HTTP, scanned and watched.
pub(super) const PAGES: &str = "pages~4";
pub(super) const BUCKET: &str = "photos";
/// The session of a workload that uses the target of the fault. The Rust client chooses its own nodes instead.
pub(super) const TARGET_SESSION: usize = 0;
/// The session of a workload that uses a healthy node.
pub(super) const OTHER_SESSION: usize = 1;
const WATCH: SessionId = ("watch", OTHER_SESSION);
/// The number of successful steps of a session that counts as progress.
const PROGRESS_STEPS: u64 = 3;

/// The name of a workload, and the index of one of its sessions.
type SessionId = (&'static str, usize);
/// The values of each key of [`PAGES`].
type Pages = BTreeMap<String, Vec<u64>>;

#[derive(Debug, Clone, Default)]
struct StepCounts {
    successes: u64,
    failures: u64,
    last_error: String,
}

/// The results of each session's steps in all rounds.
pub(super) struct SessionStats(Mutex<BTreeMap<SessionId, StepCounts>>);

impl SessionStats {
    pub(super) fn record(&self, session: SessionId, result: Result<(), String>) {
        let mut sessions = self.0.lock();
        let counts = sessions.get_mut(&session).expect("all sessions are registered");
        match result {
            Ok(()) => counts.successes += 1,
            Err(error) => {
                counts.failures += 1;
                counts.last_error = error;
            }
        }
    }
}

/// The clients of one node's APIs over HTTP.
pub(super) struct NodeClients {
    pub(super) http: HttpClient,
    pub(super) s3: S3Client,
    pub(super) dynamodb: DynamoDbClient,
}

/// The state that the workloads of all rounds share.
pub(super) struct Load {
    pub(super) client: Client,
    pub(super) bank: Bank,
    pub(super) stats: Arc<SessionStats>,
    mirror: Arc<Mutex<Pages>>,
    access_key: Json,
    clock: AtomicU64,
    pub(super) runtime: Runtime,
}

impl Load {
    /// Creates the bucket and the bank, and starts the watch.
    pub(super) fn start(cluster: &ProxiedCluster) -> Self {
        cluster.access("grant app admin dynamodb:*").expect_code(0);
        let access_key = cluster.access("key add app --json").expect_code(0).json();
        let dynamodb = DynamoDbClient::new(cluster.dynamodb_address(0), &access_key);
        wait_for_slowly("n1 knows the key", || {
            dynamodb.call("DescribeLimits", json!({})).map_err(|error| error.message)
        });
        let bank = Bank::create(&dynamodb);
        S3Client::new(cluster.s3_address(0), &access_key).request("PUT", &format!("/{BUCKET}"), None, &[]).expect(200);

        let sessions = WORKLOADS.into_iter().flat_map(|(name, _)| [(name, TARGET_SESSION), (name, OTHER_SESSION)]);
        let counts = sessions.chain([WATCH]).map(|session| (session, StepCounts::default())).collect();
        let stats = Arc::new(SessionStats(Mutex::new(counts)));
        let mirror = Arc::new(Mutex::new(Pages::new()));
        let runtime = runtime();
        let client = cluster.client(&runtime, 0, &FIRST_MEMBERS);
        let watch = client.watch(&table_name(PAGES)).snapshot().start().expect("failed to start the watch");
        runtime.spawn(update_mirror(watch, mirror.clone(), stats.clone()));
        Self { client, bank, stats, mirror, access_key, clock: AtomicU64::new(1), runtime }
    }

    pub(super) fn clients_of(&self, cluster: &ProxiedCluster, node: usize) -> NodeClients {
        NodeClients {
            http: cluster.http(node),
            s3: S3Client::new(cluster.s3_address(node), &self.access_key),
            dynamodb: DynamoDbClient::new(cluster.dynamodb_address(node), &self.access_key),
        }
    }

    /// Returns the next time of a logical clock, which orders the starts and ends of requests.
    pub(super) fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Waits for progress in these sessions of every workload. A session whose checker has panicked makes none.
    pub(super) fn wait_for_progress(&self, phase: &str, sessions: &[usize]) {
        let before = self.stats.0.lock().clone();
        wait_for_slowly(&format!("progress {phase}"), || {
            let mut stalled = self.stats.0.lock().clone();
            stalled.retain(|id, now| sessions.contains(&id.1) && now.successes < before[id].successes + PROGRESS_STEPS);
            if stalled.is_empty() { Ok(()) } else { Err(format!("these have stalled: {stalled:#?}")) }
        });
    }

    /// Scans the keys of [`PAGES`] that start with `prefix`, and asserts that they are in order.
    pub(super) fn scan(&self, client: &Client, prefix: &str) -> Result<Pages, String> {
        let mut scan = client.scan_table(&table_name(PAGES)).prefix(prefix.to_owned()).limit(16).strict();
        let mut items: Vec<(String, Vec<u64>)> = Vec::new();
        loop {
            let page = self.runtime.block_on(scan.items()).map_err(|error| error.to_string())?;
            items.extend(page.entries.iter().map(|item| (text(&item.key), numbers(&item.versions))));
            let Some(next) = page.next else { break };
            scan = scan.after(&next);
        }
        assert!(items.is_sorted_by(|one, next| one.0 < next.0), "the scan is out of order: {items:?}");
        Ok(items.into_iter().collect())
    }

    /// Waits until the watch's mirror equals its table. The writers must have stopped.
    pub(super) fn wait_for_mirror(&self) {
        wait_for_slowly("the mirror equals the table", || {
            let table = self.scan(&self.client, "")?;
            let mirror = self.mirror.lock();
            if *mirror == table { Ok(()) } else { Err(format!("\nmirror {:?}\n table {table:?}", *mirror)) }
        });
    }

    pub(super) fn print_counts(&self) {
        eprintln!("workload  session  successes  failures  last error");
        for ((name, session), StepCounts { successes, failures, last_error }) in self.stats.0.lock().iter() {
            eprintln!("{name:<9} {session:>7} {successes:>10} {failures:>9}  {:.100}", last_error.replace('\n', " "));
        }
    }
}

async fn update_mirror(mut watch: Watch<ClientItemStore>, mirror: Arc<Mutex<Pages>>, stats: Arc<SessionStats>) {
    loop {
        match watch.next().await {
            Ok(WatchEvent::Change(change)) => {
                let key = text(change.address.key());
                let values = numbers(&Versions::from(change.item));
                if values.is_empty() {
                    mirror.lock().remove(&key);
                } else {
                    mirror.lock().insert(key, values);
                }
                stats.record(WATCH, Ok(()));
            }
            Ok(WatchEvent::Checkpoint(_)) => {}
            Err(WatchError::Unavailable(error)) => stats.record(WATCH, Err(error.to_string())),
            Err(error) => panic!("the watch has ended: {error}"),
        }
    }
}

pub(super) fn table_name(name: &'static str) -> TableName {
    TableName::new(name.into()).expect("the name is valid")
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Decodes a value of [`PAGES`].
pub(super) fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().expect("every value has eight bytes"))
}

fn numbers(versions: &Versions) -> Vec<u64> {
    versions.values.iter().map(|value| number(&value.bytes)).collect()
}
