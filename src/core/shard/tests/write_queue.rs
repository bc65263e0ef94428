//! Writes and reads while the storage's compactions are behind.

use super::*;

fn set_limit(cluster: &mut TestCluster, node: usize, limit: Option<u64>) {
    cluster.shard_mut(node).set_write_limit(limit);
}

#[test]
fn writes_start_at_the_limit_or_are_shed_while_reads_go_on() {
    for (limit, expected) in [(0, 0..=0), (100_000, 95..=105)] {
        let mut cluster = TestCluster::new(1, 1, Durability::Os);
        cluster.budget_ms = 2_000;
        cluster.put(0, &put_request(&address("old"), 1, "v", &Bytes::new())).unwrap_put();
        set_limit(&mut cluster, 0, Some(limit));
        // Each counts as about 1,000 bytes, and may wait for a second.
        let put = |id| put_request(&address(&format!("k{id}")), id, &"v".repeat(700), &Bytes::new());
        let puts: Vec<_> = (2..500).map(|id| cluster.send_put(0, &put(id))).collect();
        let get = cluster.send_get(0, &address("old"), 1);
        assert_eq!(values(&cluster.responses.remove(&get).unwrap().unwrap_get()), ["v"]);
        (0..110).for_each(|_| cluster.advance(Duration::from_millis(10)));
        let mut stored = 0;
        for id in puts {
            match cluster.responses.remove(&id).unwrap() {
                Response::Put(_) => stored += 1,
                other => assert_eq!(other.unwrap_failure().code, FailureCode::Overloaded),
            }
        }
        assert!(expected.contains(&stored), "{stored} at {limit} B/s");
    }
}

#[test]
fn i23_stalled_owner_forwards_writes_and_stores_them_later() {
    let mut cluster = three_nodes();
    cluster.budget_ms = 2_000;
    let item = address("k");
    set_limit(&mut cluster, 0, Some(0));
    cluster.put(0, &put_request(&item, 1, "v", &Bytes::new())).unwrap_put();
    assert!(cluster.stored_item(0, &item).versions().is_empty());
    set_limit(&mut cluster, 0, None);
    cluster.advance(Duration::from_millis(20));
    assert_eq!(cluster.stored_item(0, &item), cluster.stored_item(1, &item));
}

/// Regression test: the write waited for the next regular check, which came after its deadline.
#[test]
fn write_with_a_short_budget_is_shed_before_its_deadline() {
    let mut cluster = TestCluster::new(1, 1, Durability::Os);
    cluster.budget_ms = 4;
    set_limit(&mut cluster, 0, Some(0));
    let put = cluster.send_put(0, &put_request(&address("k"), 1, "v", &Bytes::new()));
    (0..4).for_each(|_| cluster.advance(Duration::from_millis(1)));
    assert_eq!(cluster.responses.remove(&put).unwrap().unwrap_failure().code, FailureCode::Overloaded);
}
