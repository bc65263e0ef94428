//! Tests of tables whose settings make every request strict.

use super::*;

/// Makes all tables strict, and sets the default R and W.
fn make_strict(cluster: &mut TestCluster, default_quorum: u8) {
    for at in 0..cluster.views.len() {
        let view = Arc::make_mut(&mut cluster.views[at]);
        view.table_defaults.is_strict = true;
        view.read_quorum = default_quorum;
        view.write_quorum = default_quorum;
        let layout = view.layout.clone();
        apply_layout(cluster, at, &layout);
    }
}

#[test]
fn strict_table_needs_a_majority_of_owners_through_any_node() {
    for (default_quorum, owners_down) in [(2, 2), (1, 2), (2, 3)] {
        let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
        owners[..owners_down].iter().for_each(|at| cluster.crash(*at));
        cluster.put(fallbacks[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
        make_strict(&mut cluster, default_quorum);
        for (id, &at) in (2..).zip(owners[owners_down..].iter().chain(&fallbacks)) {
            assert!(cluster.put(at, &sloppy_put(&k, id, "v", &Bytes::new())).unwrap_failure().code.is_retryable());
            assert!(sloppy_get(&mut cluster, at, &k).unwrap_failure().code.is_retryable());
            assert!(cluster.get(at, &k, 0).unwrap_failure().code.is_retryable());
        }
    }
}

#[test]
fn strict_table_refuses_small_quorums_and_record_updates_without_a_read() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    make_strict(&mut cluster, 3);
    let at = owners[0];
    let put = sloppy_put(&k, 1, "v", &Bytes::new());
    let small = put.clone().strict(1);
    assert_eq!(cluster.put(at, &small).unwrap_failure().code, FailureCode::BadInput);
    assert_eq!(cluster.get(at, &k, 1).unwrap_failure().code, FailureCode::BadInput);

    let patch = PutRequest { mode: WriteMode::Patch, ..put };
    assert_eq!(cluster.put(at, &patch).unwrap_failure().code, FailureCode::Conflict);
    let token = sloppy_get(&mut cluster, at, &k).unwrap_get().token;
    cluster.put(at, &PutRequest { token, ..patch }).unwrap_put();
}
