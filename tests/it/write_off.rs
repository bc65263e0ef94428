//! Purging and healing without dead nodes, and the return of nodes that were written off.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

use quorate_client::Client;
use quorate_client::inspect::{InspectedReplica, ReplicaContents};
use quorate_report::findings::FindingKind::{HealingReady, NodeOut};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::findings::wait_for_agreement;
use crate::full_disk::SmallDisk;
use crate::rebalance::REBALANCE_TIMEOUT;
use crate::support::backup::Site;
use crate::support::cluster::ALL_NAMES as NAMES;
use crate::support::{ClusterOptions, HttpResponse, Signal, TestCluster, address, item_path, path_string, runtime};
use crate::{wait_for, wait_for_slowly, wait_for_within};

const PARTITIONS: u32 = 8;
const ORDINARY: &str = "items";
const LINEARIZABLE: &str = "items.cas";
/// The number of keys in each table that are deleted together, or overwritten together.
const GROUP_KEYS: usize = 8;
/// The key prefix of the items that are never deleted. The others start with the event after which they are deleted.
const KEPT: &str = "kept";

/// Waits until `nodes` have three copies of each of the `partitions`, each node has some, and none of them moves any.
pub(crate) fn wait_for_all_copies(cluster: &TestCluster, nodes: &[usize], partitions: u32) {
    wait_for_within(REBALANCE_TIMEOUT, "all copies are in place", || {
        let counts: Vec<_> = nodes.iter().map(|node| cluster.http(*node).metric("quorate_partitions")).collect();
        let is_complete =
            (counts.iter().sum::<f64>() - f64::from(3 * partitions)).abs() < 1.0 && !counts.contains(&0.0);
        let is_at_rest = |node: &usize| cluster.http(*node).metric("quorate_partitions_moving") == 0.0;
        if is_complete && nodes.iter().all(is_at_rest) { Ok(()) } else { Err(format!("{nodes:?} have {counts:?}")) }
    });
}

/// Waits until the latest record of healing about `node` in the audit log has `event`: `out`, `written off` or `back`.
pub(crate) fn wait_for_audit(cluster: &TestCluster, node: usize, event: &str) {
    let name = NAMES[node];
    wait_for_within(REBALANCE_TIMEOUT, &format!("{name} is {event}"), || {
        let audit = cluster.as_admin("audit").text();
        let mentions_node = |line: &&str| {
            line.contains("cluster.heal")
                && ["out", "written off", "back"].iter().any(|event| line.contains(&format!("{name} {event}")))
        };
        match audit.lines().rfind(mentions_node) {
            Some(line) if line.contains(&format!("{name} {event}")) => Ok(()),
            _ => {
                // A fault proxy keeps a thread for every connection that a command has made.
                thread::sleep(Duration::from_secs(1));
                Err(audit)
            }
        }
    });
}

/// Waits until both the audit log and `status` show that `node` is written off.
pub(crate) fn wait_until_written_off(cluster: &TestCluster, node: usize) {
    wait_for_audit(cluster, node, "written off");
    wait_for_slowly("status shows the write-off", || {
        let output = cluster.as_admin("status --json --timeout 1s");
        let status: Json = serde_json::from_slice(&output.stdout).map_err(|_| output.to_string())?;
        let shows_write_off = |finding: &Json| {
            let summary = finding["summary"].as_str().expect("a finding has a summary");
            finding["kind"] == NodeOut.as_str() && summary.contains(NAMES[node]) && summary.contains("written off")
        };
        let findings = status["findings"].as_array().expect("status lists findings");
        if findings.iter().any(shows_write_off) { Ok(()) } else { Err(format!("{findings:#?}")) }
    });
}

/// Six nodes, and the items that they must have. The first node never dies, and receives the requests.
struct CheckedCluster {
    site: Site,
    client: Client,
    runtime: Runtime,
    /// The acknowledged value of each table and key, or `None` after a delete.
    items: BTreeMap<(&'static str, String), Option<String>>,
}

impl CheckedCluster {
    fn start(disk: &SmallDisk) -> Self {
        let mut cluster = TestCluster::prepare(ClusterOptions { nodes: NAMES.len(), ..ClusterOptions::SMALL });
        cluster.set_seeds(1);
        for (name, node) in NAMES.iter().zip(&mut cluster.nodes) {
            node.set_env("QUORATE_DATA_DIR", path_string(&disk.path(name)));
        }
        cluster.set_purge_after("2s");
        let site = Site::launch(cluster, PARTITIONS);
        site.run("cluster set heal_after=5s");
        let runtime = runtime();
        let client = site.cluster.client(&runtime);
        let mut items = BTreeMap::new();
        for table in [ORDINARY, LINEARIZABLE] {
            for group in ["killed", "wiped", "frozen", "returned", KEPT] {
                items.extend((0..GROUP_KEYS).map(|index| ((table, format!("{group}{index}")), Some("old".to_owned()))));
            }
        }
        let cluster = Self { site, client, runtime, items };
        for (table, key) in cluster.items.keys() {
            cluster.request("PUT", table, key, "old").expect(200);
        }
        cluster
    }

    /// Repeats a strict request until the status is not 5xx. In the ordinary table, it involves all three owners.
    fn request(&self, method: &str, table: &str, key: &str, body: &str) -> HttpResponse {
        let query = match (table, method) {
            (LINEARIZABLE, _) => "",
            (_, "GET") => "?quorum=strict&r=3",
            _ => "?quorum=strict&w=3",
        };
        let target = item_path(table, key) + query;
        wait_for(&format!("{method} {target}"), || {
            let response = self.site.cluster.http(0).try_request(method, &target, &[], body.as_bytes())?;
            if response.status < 500 { Ok(response) } else { Err(response.to_string()) }
        })
    }

    fn replicas(&self, table: &str, key: &str) -> Vec<InspectedReplica> {
        self.runtime.block_on(self.client.inspect(&address(table, key), None)).expect("failed to inspect").replicas
    }

    /// Kills a node while it has hints for n1, and returns its index.
    fn kill_with_hints(&mut self) -> usize {
        let cluster = &mut self.site.cluster;
        cluster.nodes[0].stop_cleanly();
        for (table, key) in self.items.keys().filter(|(table, _)| *table == ORDINARY) {
            cluster.http(1).put(&format!("{}?quorum=sloppy&w=3", item_path(table, key)), None, b"old").expect(200);
        }
        let has_hints = |node: &usize| cluster.http(*node).metric("quorate_hints_pending") > 0.0;
        let node = (1..NAMES.len()).find(has_hints).expect("no node has a hint");
        cluster.nodes[node].kill();
        cluster.start_node(0);
        node
    }

    /// Freezes `node` while it coordinates a put that n1 has not acknowledged. Returns the thread of that request.
    fn freeze_during_put(&mut self, node: usize) -> thread::JoinHandle<()> {
        let is_owned_by_both = |key: &String| {
            let replicas = self.replicas(ORDINARY, key);
            [0, node].iter().all(|node| replicas.iter().any(|replica| replica.primary && replica.name == NAMES[*node]))
        };
        let key = (GROUP_KEYS..1_000).map(|index| format!("frozen{index}")).find(is_owned_by_both);
        let key = key.expect("the two nodes share no partition");
        let target = item_path(ORDINARY, &key) + "?quorum=strict";
        self.items.insert((ORDINARY, key), Some("late".to_owned()));

        let cluster = &mut self.site.cluster;
        let http = cluster.http(node);
        let put = format!("{target}&w=3&timeout_ms=60000");
        cluster.nodes[0].signal(Signal::STOP);
        let request = thread::spawn(move || drop(http.try_request("PUT", &put, &[], b"late")));
        wait_for("two owners have the value", || cluster.http(node).get(&target).check_status(200));
        cluster.nodes[node].signal(Signal::STOP);
        cluster.nodes[0].signal(Signal::CONT);
        request
    }

    /// Checks all items, deletes those of `event` and overwrites the kept ones. Then waits until no node has a record
    /// of any deleted item. A purge follows the repair of all replicas and the delivery of all hints, so a value that
    /// has returned would stay.
    fn change_and_purge(&mut self, event: &str) {
        self.check_items();
        for (table, key) in self.items.keys().cloned().collect::<Vec<_>>() {
            if key.starts_with(event) {
                self.request("DELETE", table, &key, "").expect(200);
                self.items.insert((table, key), None);
            } else if key.starts_with(KEPT) {
                self.request("PUT", table, &key, event).expect(200);
                self.items.insert((table, key), Some(event.to_owned()));
            }
        }
        for ((table, key), _) in self.items.iter().filter(|(_, value)| value.is_none()) {
            wait_for_slowly(&format!("{key} of {table} is purged"), || {
                let replicas = self.replicas(table, key);
                let lacks_record = |replica: &InspectedReplica| match &replica.report {
                    Ok(report) => matches!(report.contents, ReplicaContents::Absent),
                    Err(_) => !replica.primary,
                };
                if replicas.iter().all(lacks_record) { Ok(()) } else { Err(format!("{replicas:#?}")) }
            });
        }
    }

    fn check_items(&self) {
        for ((table, key), value) in &self.items {
            let response = self.request("GET", table, key, "");
            let is_expected = match value {
                Some(value) => response.status == 200 && response.body == value.as_bytes(),
                None => response.status == 404,
            };
            assert!(is_expected, "{key} of {table} should be {value:?}, but is {response}");
        }
    }

    /// Waits until the dead `node` is written off, and then checks that the `alive` nodes serve and purge without it.
    fn continue_without(&mut self, node: usize, alive: &mut Vec<usize>, event: &str) {
        alive.retain(|other| *other != node);
        wait_for_all_copies(&self.site.cluster, alive, PARTITIONS);
        wait_until_written_off(&self.site.cluster, node);
        self.change_and_purge(event);
    }
}

/// The nodes return with hints and values that have been deleted and purged, with an empty disk, and with a put in
/// flight whose value has been deleted and purged.
#[test]
#[ignore = "long"]
fn six_nodes_heal_three_deaths_and_no_deleted_value_returns_with_the_nodes() {
    // The file system of the host may be too full for healing.
    let Some(disk) = SmallDisk::mount_with("size=2g") else { return };
    let mut checked = CheckedCluster::start(&disk);
    let all: Vec<_> = (0..NAMES.len()).collect();
    let mut alive = all.clone();

    let killed = checked.kill_with_hints();
    checked.continue_without(killed, &mut alive, "killed");

    let wiped = alive[1];
    checked.site.cluster.nodes[wiped].kill();
    fs::remove_dir_all(disk.path(NAMES[wiped])).unwrap();
    checked.continue_without(wiped, &mut alive, "wiped");

    let frozen = alive[1];
    let put = checked.freeze_during_put(frozen);
    checked.continue_without(frozen, &mut alive, "frozen");

    let cluster = &mut checked.site.cluster;
    cluster.nodes[frozen].signal(Signal::CONT);
    cluster.start_node(killed);
    cluster.start_node(wiped);
    put.join().unwrap();
    for node in [killed, wiped, frozen] {
        wait_for_audit(cluster, node, "back");
    }
    cluster.assert_running(&all);
    wait_for_all_copies(cluster, &all, PARTITIONS);
    cluster.wait_all_ready();
    checked.change_and_purge("returned");
    checked.check_items();

    let status = wait_for_agreement(&checked.site.cluster, "admin.toml", &[0], &[HealingReady]);
    assert!(!status.contains("is out since") && !status.contains("written off"), "{status}");
    let audit = checked.site.run("audit").text();
    assert!([killed, wiped, frozen].iter().all(|node| audit.contains(&format!("{} out", NAMES[*node]))), "{audit}");
}
