//! Tests that a node whose files vanish stops, and starts again with all acknowledged writes.

use crate::support::{ClusterOptions, Signal, TestCluster, item_path, shell};

/// A cluster of one node, so that no other replica can hide a loss.
struct SingleNode {
    cluster: TestCluster,
    acknowledged: Vec<String>,
}

impl SingleNode {
    /// Starts a node that has table files and blob files.
    fn start() -> Self {
        let cluster = TestCluster::start(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::DURABLE });
        let mut node = Self { cluster, acknowledged: Vec::new() };
        assert!(node.put());
        node.cluster.nodes[0].stop_cleanly();
        node.restart();
        node
    }

    /// Writes a value that is large enough for a blob file, and returns whether it was acknowledged.
    fn put(&mut self) -> bool {
        let path = item_path("kept", &format!("{:x}", getrandom::u64().expect("the OS has entropy")));
        let response = self.cluster.http(0).try_request("PUT", &path, &[], path.repeat(500).as_bytes());
        let is_acknowledged = response.is_ok_and(|response| response.status == 200);
        self.acknowledged.extend(is_acknowledged.then_some(path));
        is_acknowledged
    }

    fn shell(&self, line: &str) {
        shell(line, &self.cluster.path("")).expect_code(0);
    }

    fn expect_stop_after(&mut self, fault: &str) {
        assert!(self.put(), "{fault}");
        // On a busy machine, the command could otherwise outlast the rescue.
        self.cluster.nodes[0].signal(Signal::STOP);
        self.shell(fault);
        self.cluster.nodes[0].signal(Signal::CONT);
        self.put();
        self.cluster.nodes[0].wait_for_log("saved the database");
        assert_eq!(self.cluster.nodes[0].wait().code(), Some(1), "{fault}");
    }

    fn restart(&mut self) {
        self.cluster.start_node(0);
        self.cluster.wait_all_ready();
        for path in &self.acknowledged {
            assert_eq!(self.cluster.http(0).get(path).expect(200).body, path.repeat(500).as_bytes());
        }
        let log = self.cluster.nodes[0].log();
        assert!(!log.contains("may have lost") && !log.contains("corrupt"), "{log}");
    }
}

#[test]
#[ignore = "system"]
fn node_that_loses_live_files_saves_its_writes_and_stops() {
    let mut node = SingleNode::start();
    for fault in [
        "rm -f *.sst *.blob",
        "rm -f *.log",
        "truncate -c -s 0 *.log",
        "log=$(ls *.log | tail -1) && cp $log copy && mv copy $log",
        "rm MANIFEST-*",
        "truncate -s 100 MANIFEST-*",
        "rm CURRENT",
        "rm SYNCED",
        "rm ../lock",
    ] {
        node.expect_stop_after(&format!("cd n1/rocksdb && {fault}"));
        node.restart();
    }
}

#[test]
#[ignore = "system"]
fn node_that_loses_its_directory_saves_its_writes_and_stops() {
    let mut node = SingleNode::start();
    node.expect_stop_after("rm -r n1");
    node.restart();
    node.expect_stop_after("mv n1 moved");
    node.shell("mv -T moved n1");
    node.restart();
    node.expect_stop_after("mv n1/rocksdb moved && mkdir n1/rocksdb");
    node.shell("test ! -e n1/rocksdb/CURRENT && rm -r n1/rocksdb && mv moved n1/rocksdb");
    node.restart();
}

#[test]
#[ignore = "system"]
fn deletions_by_rocksdb_and_of_unneeded_files_stop_no_node() {
    let mut node = SingleNode::start();
    node.shell("rm n1/rocksdb/LOG*");
    for _ in 0..3 {
        assert!(node.put());
        node.cluster.as_admin("compact n1").expect_code(0);
    }
    node.cluster.nodes[0].stop_cleanly();
}
