//! Scans of ordered tables equal a sorted map while nodes are killed and partitions move, and after a restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_client::{Address, Client, TableScanRequest};
use quorate_protocol::types::TableName;
use tokio::runtime::Runtime;
use xxhash_rust::xxh3::xxh3_64;

use crate::rebalance::{REBALANCE_TIMEOUT, change, cluster_command, progress};
use crate::support::backup::{Repository, Site};
use crate::support::{ClusterOptions, TestCluster, runtime};
use crate::{DEADLINE, wait_for_within};

/// One table has more stripes than the clusters have partitions.
const TABLES: [&str; 2] = ["pages~32", "pages~4.cas"];

/// A client, and the sorted map of what it has written.
struct Model {
    runtime: Runtime,
    client: Client,
    items: BTreeMap<Address, Bytes>,
    round: u64,
}

impl Model {
    fn new(cluster: &TestCluster) -> Self {
        let runtime = runtime();
        Self { client: cluster.client(&runtime), runtime, items: BTreeMap::new(), round: 0 }
    }

    /// Writes or deletes about `count` random items of each table.
    fn write(&mut self, count: u64) {
        self.round += 1;
        let mut changes = BTreeMap::new();
        for (table, index) in TABLES.into_iter().flat_map(|table| (0..count).map(move |index| (table, index))) {
            let random = xxh3_64(format!("{table} {} {index}", self.round).as_bytes());
            let key = format!("{}\0{}", random % 13, random % 11);
            let address = Address::new(table.into(), key.into(), "s".repeat((random % 3) as usize).into());
            let value = Bytes::from(random.to_string());
            changes.insert(address.expect("the address is valid"), (!random.is_multiple_of(4)).then_some(value));
        }
        let client = &self.client;
        self.runtime.block_on(stream::iter(&changes).for_each_concurrent(16, async |(address, value)| {
            let write = match value {
                Some(value) => client.put(address.clone(), value.clone()),
                None => client.delete(address.clone()),
            };
            let write = if address.table().is_linearizable() { write } else { write.strict() };
            let write = write.timeout(DEADLINE).send().await;
            write.unwrap_or_else(|error| panic!("failed to write {address:?}: {error}"));
        }));
        for (address, value) in changes {
            match value {
                Some(value) => self.items.insert(address, value),
                None => self.items.remove(&address),
            };
        }
    }

    /// Asserts that scans through `client` return the map, in whole and within bounds.
    fn assert_scans(&self, client: &Client) {
        for table in TABLES.map(|name| TableName::new(name.into()).expect("the name is valid")) {
            let scan = || client.scan_table(&table).strict().timeout(DEADLINE);
            self.assert_scan(&table, scan().limit(70), |_| true);
            self.assert_scan(&table, scan().prefix("1").limit(20), |key| key.starts_with(b"1"));
            self.assert_scan(&table, scan().from("3\x005").until("5"), |key| key >= &b"3\x005"[..] && key < &b"5"[..]);
        }
    }

    fn assert_scan(&self, table: &TableName, scan: TableScanRequest<'_>, is_covered: fn(&[u8]) -> bool) {
        let covered = self.items.iter().filter(|(address, _)| address.table() == table && is_covered(address.key()));
        let expected: Vec<_> =
            covered.map(|(at, value)| (at.key().clone(), at.sort().clone(), value.clone())).collect();
        assert!(!expected.is_empty());
        let mut items = Vec::new();
        let mut next = Some(scan.clone());
        while let Some(scan) = next {
            let page = self.runtime.block_on(scan.items()).expect("failed to scan items");
            for item in page.entries {
                items.push((item.key, item.sort, item.versions.single().expect("there is one value").bytes.clone()));
            }
            next = page.next.map(|cursor| scan.after(&cursor));
        }
        assert_eq!(items, expected, "{table:?} in round {}", self.round);

        let mut keys: Vec<_> = expected.into_iter().map(|(key, ..)| key).collect();
        keys.dedup();
        let page = self.runtime.block_on(scan.limit(1_000).keys()).expect("failed to scan keys");
        assert_eq!((page.entries, page.next), (keys, None), "{table:?} in round {}", self.round);
    }

    fn write_and_scan(&mut self, count: u64) {
        self.write(count);
        self.assert_scans(&self.client);
    }
}

#[test]
#[ignore = "system"]
fn i34_scans_equal_a_sorted_map_during_kills_and_moves() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, shards: 2, ..ClusterOptions::SMALL });
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    let mut model = Model::new(&cluster);
    model.write_and_scan(300);

    // The node returns without these writes, so the replicas differ.
    cluster.nodes[1].kill();
    model.write_and_scan(100);
    cluster.start_node(1);
    model.write_and_scan(10);

    cluster.wait_ready(&[0, 1, 2]);
    // The moves cannot finish without the new owner. The pause keeps them from finishing before it is killed.
    cluster_command(&cluster, &["pause"]).expect_code(0);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    cluster.nodes[3].kill();
    cluster_command(&cluster, &["resume"]).expect_code(0);
    model.write_and_scan(20);
    assert_eq!(progress(&cluster)["done"], false, "the scans must overlap the moves");
    cluster.start_node(3);
    cluster.wait_connected(&[0, 1, 2, 3]);
    cluster.nodes[2].kill();
    model.write_and_scan(20);
    cluster.start_node(2);
    wait_for_within(REBALANCE_TIMEOUT, "all replicas are in place", || {
        model.write_and_scan(10);
        let now = progress(&cluster);
        if now["done"] == true { Ok(()) } else { Err(now.to_string()) }
    });
    // The moves can finish without the node that was restarted last, but a quorum will need it.
    cluster.wait_all_ready();
    cluster.nodes[0].kill();
    model.write_and_scan(10);
}

/// The clusters differ in their hash seeds, so the keys fall into other stripes.
#[test]
#[ignore = "system"]
fn scans_equal_a_sorted_map_after_a_restore_and_an_import() {
    let source = Site::start(1, 4);
    let mut model = Model::new(&source.cluster);
    source.run("table create pages~32 --conflicts lww");
    source.run("table create pages~4.cas");
    let repository = Repository::local();
    for _ in 0..2 {
        model.write(150);
        source.create(&repository);
    }

    let restored = Site::small();
    restored.restore(&repository, "latest");
    model.assert_scans(&restored.cluster.client(&model.runtime));

    restored.restore(&repository, "latest --table pages~32 --as plain");
    let converted = Repository::local();
    restored.create(&converted);
    restored.restore(&converted, "latest --table plain --as pages~2");
    assert_eq!(restored.run("scan --table pages~2").text(), source.run("scan --table pages~32").text());

    let export = source.run("export").text();
    let imported = Site::small();
    imported.command("import -").stdin(export.as_bytes()).run().expect_code(0);
    model.assert_scans(&imported.cluster.client(&model.runtime));
}
