//! An item whose siblings from several owners add up to more than any one of them accepts.

use std::time::Duration;

use quorate_client::wall_clock_now;
use quorate_protocol::types::Hlc;

use crate::objects::MIB;
use crate::rebalance::{change, wait_until_done};
use crate::support::{ClusterOptions, TestCluster, address, runtime};
use crate::wait_for;

/// The number of values of 8 MiB that each of two owners accepts alone.
const SIBLINGS: u8 = 5;
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "soak"]
fn item_of_80_mib_is_repaired_moved_and_read() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, partitions: 4, ..ClusterOptions::SMALL });
    cluster.launch_first(3, &["--set=value_bytes_max=8MiB"]);
    let runtime = runtime();
    let item = address("big", "item");
    (0..3).for_each(|node| cluster.nodes[node].kill());
    for node in 0..2 {
        cluster.start_node(node);
        let client = cluster.client(&runtime);
        for sibling in 0..SIBLINGS {
            // An import may add more siblings than other puts.
            let put = client.put(item.clone(), vec![sibling; 8 * MIB]).preserve_time(Hlc::at(wall_clock_now()));
            runtime.block_on(put.sibling().w(1).timeout(TIMEOUT).send()).unwrap();
        }
        cluster.nodes[node].kill();
    }
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.wait_ready(&[0, 1, 2]);

    change(&cluster, &["--add", &format!("n4={}", cluster.address(3)), "--remove", "n3"]);
    wait_until_done(&cluster);
    (0..2).for_each(|node| cluster.nodes[node].kill());
    let client = cluster.client(&runtime);
    let found = wait_for("the new owner returns the item", || {
        runtime.block_on(client.get(item.clone()).r(1).timeout(TIMEOUT).send()).map_err(|error| error.to_string())
    });
    assert_eq!(found.values.len(), 2 * usize::from(SIBLINGS));
}
