//! Offers and shared uploads under crashes, a pause and power cuts.
//!
//! Clients overwrite and delete items and objects, and update records, through all nodes. A key has one writer, which
//! leaves it after the first failure. A read must therefore return the result of the last acknowledged write, or that
//! of the failed one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::S3Cluster;
use super::versions::{abandon_uploads, wait_until_nothing_remains};
use crate::chunk_files::LoopDisk;
use crate::objects::{MIB, wait_for_shared_upload};
use crate::support::backup::random_bytes;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, HttpClient, HttpResponse, Signal, TestCluster};
use crate::{poll, wait_for};

const BUCKET: &str = "files";
const OPTIONS: ClusterOptions = ClusterOptions { partitions: 4, ..ClusterOptions::DURABLE };
const MODELS: [Model; 3] = [Model::Item, Model::Record, Model::Object];
/// The nodes of each writer of a model. The last writer sends each write of a key to another node.
const ROUTES: [&[usize]; 4] = [&[0], &[1], &[2], &[0, 1, 2]];
/// The sizes of the objects, which all use shared uploads.
const OBJECT_BYTES: [usize; 4] = [9 << 10, 64 << 10, MIB, 2 * MIB + 1];
/// Maximum number of writes of a key.
const STEPS_MAX: usize = 4;
/// The index of the write that deletes an item or an object, or removes the first attribute of a record.
const REMOVAL: usize = 2;
/// The number of acknowledged writes of each model before and after a step of a fault.
const PROGRESS: usize = 12;
/// The pause between two keys of a writer, which leaves CPU time for the nodes.
const KEY_PAUSE: Duration = Duration::from_millis(20);
/// The pause after a failure, so that the writers of a dead node use few keys.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Model {
    Item,
    Record,
    Object,
}

#[derive(Clone, Copy)]
enum Fault<'a> {
    Kill(usize),
    Pause(usize),
    KillAll,
    /// All nodes die, and their disks lose all that has not been fsynced.
    PowerCut(&'a [LoopDisk]),
}

/// The HTTP and S3 clients of one node.
struct NodeClient {
    http: HttpClient,
    s3: S3Client,
}

impl NodeClient {
    fn new(s3: &S3Cluster, node: usize) -> Self {
        let http = HttpClient::new(s3.cluster.s3_address(node));
        Self { http: s3.cluster.http(node), s3: S3Client { http, ..s3.client() } }
    }
}

/// A key and the outcome of its writes, whose contents follow from its name.
#[derive(Debug)]
struct KeyHistory {
    model: Model,
    name: String,
    /// The number of acknowledged writes.
    acknowledged: usize,
    /// The error of the write after those, which may have taken effect.
    failure: Option<String>,
}

impl KeyHistory {
    fn request(&self, node: &NodeClient, method: &str, body: &[u8]) -> Result<HttpResponse, String> {
        let name = &self.name;
        // A read of all owners also finds an offer that only one of them has stored.
        let query = if method == "GET" { "quorum=strict&r=3" } else { "quorum=strict" };
        let (http, target) = match self.model {
            Model::Item => (&node.http, format!("/v1/kv/items/{name}?{query}")),
            Model::Record => (&node.http, format!("/v1/record/records/{name}?{query}")),
            Model::Object => (&node.s3.http, node.s3.presign(method, &format!("/{BUCKET}/{name}"), None)),
        };
        http.try_request(method, &target, &[], body)
    }

    /// Returns the value that the write with the index `step` gives an item or an object.
    fn value(&self, step: usize) -> Vec<u8> {
        let seed = xxh3_64_with_seed(self.name.as_bytes(), step as u64);
        let [choice, ..] = seed.to_le_bytes();
        let object_bytes = OBJECT_BYTES[usize::from(choice) % OBJECT_BYTES.len()];
        random_bytes(seed, if self.model == Model::Object { object_bytes } else { 100 })
    }

    /// Sends the write with the index `step`.
    fn write(&self, node: &NodeClient, step: usize) -> Result<(), String> {
        let (method, body) = match (self.model, step) {
            (Model::Record, REMOVAL) => ("PATCH", br#"{"remove": ["a0"]}"#.to_vec()),
            (Model::Record, _) => ("PATCH", format!(r#"{{"set": {{"a{step}": "1"}}}}"#).into_bytes()),
            (_, REMOVAL) => ("DELETE", Vec::new()),
            _ => ("PUT", self.value(step)),
        };
        let response = self.request(node, method, &body)?;
        if matches!(response.status, 200 | 204) { Ok(()) } else { Err(response.to_string()) }
    }

    /// Returns whether a read has returned the result of the first `steps` writes.
    fn is_result_of(&self, steps: usize, read: &HttpResponse) -> bool {
        if steps == 0 || self.model != Model::Record && steps == REMOVAL + 1 {
            return read.status == 404;
        }
        if read.status != 200 {
            return false;
        }
        if self.model != Model::Record {
            return read.body == self.value(steps - 1);
        }
        let kept = (usize::from(steps > REMOVAL)..steps).filter(|step| *step != REMOVAL);
        read.json()["attributes"] == Json::Object(kept.map(|step| (format!("a{step}"), Json::from("1"))).collect())
    }

    /// Asserts that the first read that succeeds returns a permitted result.
    fn check(&self, node: &NodeClient) {
        let read = wait_for(&format!("{self:?} is read"), || {
            let read = self.request(node, "GET", &[])?;
            if read.status < 500 { Ok(read) } else { Err(read.to_string()) }
        });
        let attempted = self.acknowledged + usize::from(self.failure.is_some());
        let is_permitted = (self.acknowledged..=attempted).any(|steps| self.is_result_of(steps, &read));
        assert!(is_permitted, "{self:?}: status {}, {:?}, {:.200}", read.status, read.headers, read.text());
    }
}

/// A thread's share of the load.
struct Writer {
    model: Model,
    prefix: String,
    nodes: Vec<NodeClient>,
    /// The number of acknowledged writes of all writers of the model.
    progress: Arc<AtomicUsize>,
}

impl Writer {
    /// Writes one key after the other until `stop` closes.
    fn run(&self, stop: &Receiver<()>) -> Vec<KeyHistory> {
        let mut keys = Vec::new();
        let mut pause = KEY_PAUSE;
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let key = self.write_key(keys.len());
            pause = if key.failure.is_some() { FAILURE_PAUSE } else { KEY_PAUSE };
            keys.push(key);
        }
        keys
    }

    /// Writes a key. The number of writes varies, so that each kind of write is the last of some keys.
    fn write_key(&self, number: usize) -> KeyHistory {
        let name = format!("{}-{number}", self.prefix);
        let mut key = KeyHistory { model: self.model, name, acknowledged: 0, failure: None };
        for (step, node) in (0..STEPS_MAX - number % STEPS_MAX).zip(self.nodes.iter().cycle()) {
            if let Err(error) = key.write(node, step) {
                eprintln!("write {step} of {key:?} failed: {error}");
                key.failure = Some(error);
                break;
            }
            key.acknowledged += 1;
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
        key
    }
}

/// The running writers. They also stop if the test panics.
#[derive(Default)]
struct Load {
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<Vec<KeyHistory>>>,
    /// The counters of acknowledged writes, in the order of [`MODELS`].
    progress: [Arc<AtomicUsize>; 3],
}

impl Load {
    /// Starts the writers, with `round` in their keys.
    fn start(s3: &S3Cluster, round: usize) -> Self {
        let mut load = Self::default();
        for (model, progress) in MODELS.into_iter().zip(&load.progress) {
            for (number, route) in ROUTES.into_iter().enumerate() {
                let nodes = route.iter().map(|node| NodeClient::new(s3, *node)).collect();
                let writer = Writer { model, prefix: format!("{round}-{number}"), nodes, progress: progress.clone() };
                let (stop, stopped) = mpsc::channel();
                load.stops.push(stop);
                load.threads.push(thread::spawn(move || writer.run(&stopped)));
            }
        }
        load
    }

    fn wait_for_progress(&self) {
        let goals = self.progress.each_ref().map(|count| count.load(Ordering::Relaxed) + PROGRESS);
        for ((model, count), goal) in MODELS.into_iter().zip(&self.progress).zip(goals) {
            poll(&format!("{goal} writes of {model:?} are acknowledged"), || count.load(Ordering::Relaxed))
                .until(|count| *count >= goal);
        }
    }

    fn stop(self) -> Vec<KeyHistory> {
        drop(self.stops);
        self.threads.into_iter().flat_map(|thread| thread.join().expect("a writer panicked")).collect()
    }
}

/// Injects a fault under load, and returns the nodes that it has killed.
fn inject(cluster: &mut TestCluster, load: &Load, fault: Fault<'_>) -> Vec<usize> {
    match fault {
        Fault::Kill(node) => {
            cluster.nodes[node].kill();
            load.wait_for_progress();
            return vec![node];
        }
        Fault::Pause(node) => {
            for signal in [Signal::STOP, Signal::CONT] {
                cluster.nodes[node].signal(signal);
                load.wait_for_progress();
            }
            return Vec::new();
        }
        Fault::KillAll => cluster.crash_all(),
        Fault::PowerCut(disks) => {
            // A running node would notice the loss of its disk, and exit before it is killed.
            cluster.nodes.iter_mut().for_each(|node| node.signal(Signal::STOP));
            disks.iter().for_each(LoopDisk::cut_power);
            cluster.crash_all();
            disks.iter().for_each(LoopDisk::remount);
        }
    }
    (0..cluster.nodes.len()).collect()
}

/// Injects the faults in turn, and then checks and returns all keys.
fn run_faults(s3: &mut S3Cluster, faults: &[Fault<'_>]) -> Vec<KeyHistory> {
    s3.client().request("PUT", &format!("/{BUCKET}"), None, b"").expect(200);
    let mut keys = Vec::new();
    for (round, fault) in faults.iter().enumerate() {
        s3.cluster.wait_for_offers("PUT", "/v1/kv/items/probe", b"1");
        s3.cluster.wait_for_offers("PATCH", "/v1/record/records/probe", br#"{"set": {"a": "1"}}"#);
        let load = Load::start(s3, round);
        load.wait_for_progress();
        let killed = inject(&mut s3.cluster, &load, *fault);
        keys.extend(load.stop());
        for node in killed {
            s3.cluster.start_node(node);
        }
        s3.cluster.wait_all_ready();
    }
    wait_for_shared_upload(&s3.cluster, BUCKET);
    let nodes = [0, 1, 2].map(|node| NodeClient::new(s3, node));
    for (key, node) in keys.iter().zip(nodes.iter().cycle()) {
        key.check(node);
    }
    keys
}

#[test]
#[ignore = "system"]
fn offers_and_shared_uploads_survive_crashes_and_a_pause() {
    run_faults(&mut S3Cluster::start(OPTIONS), &[Fault::Kill(0), Fault::Pause(1), Fault::KillAll]);
}

#[test]
#[ignore = "soak"]
fn offers_and_shared_uploads_survive_power_cuts_and_leak_no_chunk() {
    let disks = [(); 3].map(|()| LoopDisk::mount());
    let mut cluster = TestCluster::prepare(OPTIONS);
    for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
        node.set_env("QUORATE_DATA_DIR", disk.0.path().join("mount/data"));
    }
    let mut s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"");
    let keys = run_faults(&mut s3, &[Fault::PowerCut(&disks); 3]);

    let node = NodeClient::new(&s3, 0);
    for key in keys.iter().filter(|key| key.model == Model::Object) {
        wait_for(&format!("{key:?} is deleted"), || key.write(&node, REMOVAL));
    }
    let later = abandon_uploads(&mut s3, BUCKET, 0);
    wait_until_nothing_remains(&mut s3, BUCKET, later);
}
