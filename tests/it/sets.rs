//! Tests of sets, including cursor iteration over ten thousand values while nodes restart.

use std::collections::BTreeSet;

use rand_core::{Rng as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde_json::{Value, json};

use crate::rebalance::for_each_key;
use crate::support::{ClusterOptions, TestCluster, runtime};

const COUNT: usize = 10_000;

#[test]
#[ignore = "system"]
fn cursor_returns_each_value_once_while_nodes_restart() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let expected: Vec<String> = (0..COUNT).map(|number| format!("{number:05}")).collect();
    for values in expected.chunks(100) {
        let put = |value: &String| json!({"put": {"table": "t", "key": "k", "sort": format!("v{value}"), "value": ""}});
        let operations: Value = values.iter().map(put).collect();
        let results =
            cluster.http(0).request("POST", "/v1/batch", &[], operations.to_string().as_bytes()).expect(200).json();
        assert!(
            results.as_array().expect("expected an array").iter().all(|results| results["versions"] == 1),
            "{results}"
        );
    }

    // Iterate with the Rust client, restarting each node once.
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let values = client.values("t".into(), "k".into()).expect("the key is valid");
    let mut found = Vec::new();
    let mut cursor = runtime.block_on(values.first_match()).expect("the request failed");
    while let Some(at) = cursor {
        found.push(String::from_utf8(at.value().to_vec()).expect("invalid UTF-8"));
        if found.len() % 3_000 == 0 {
            let node = found.len() / 3_000 - 1;
            cluster.kill_and_restart(node);
            cluster.wait_all_ready();
        }
        cursor = runtime.block_on(values.next_match(at)).expect("the request failed");
    }
    assert_eq!(found, expected);
}

/// A cursor returns the values that it has fetched, even if they have been removed since.
#[test]
#[ignore = "system"]
fn first_match_fetches_only_a_small_page() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let values = client.values("t".into(), "k".into()).expect("the key is valid");
    let all: Vec<_> = (0..40).map(|number| format!("{number:02}")).collect();
    for value in &all {
        runtime.block_on(values.add(value.clone()).send()).expect("the request failed");
    }
    let mut cursor = runtime.block_on(values.first_match()).expect("the request failed");
    for value in &all {
        runtime.block_on(values.remove(value.clone()).send()).expect("the request failed");
    }
    let mut fetched = 0;
    while let Some(at) = cursor {
        fetched += 1;
        cursor = runtime.block_on(values.next_match(at)).expect("the request failed");
    }
    assert_eq!(fetched, 16);
}

#[test]
#[ignore = "system"]
fn set_deduplicates_values_of_any_length() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let values = |arguments: &[&str]| cluster.quorate().arg("set").args(arguments).run();
    values(&["list", "ann"]).expect_code(4);
    let long = "x".repeat(3_000);
    for value in ["bob", "ada", &long, "bob", "", &long] {
        values(&["add", "ann", value]).expect_code(0);
    }
    assert_eq!(values(&["list", "ann"]).expect_code(0).stdout, format!("\nada\nbob\n{long}\n").into_bytes());
    let output = values(&["list", "ann", "--limit", "2"]).expect_code(0);
    let cursor = output.stderr.trim().rsplit(' ').next().expect("stderr ends with a cursor").to_owned();
    assert_eq!(
        values(&["list", "ann", "--after", &cursor]).expect_code(0).stdout,
        format!("bob\n{long}\n").into_bytes()
    );
    for value in ["bob", "absent", &long] {
        values(&["remove", "ann", value]).expect_code(0);
    }
    assert_eq!(values(&["list", "ann", "--json"]).expect_code(0).stdout, b"{\"value\":\"\"}\n{\"value\":\"YWRh\"}\n");
}

#[test]
fn http_and_rust_client_updates_match_a_reference_set() {
    let (cluster, runtime) = (TestCluster::start(ClusterOptions::SMALL), runtime());
    let client = cluster.client(&runtime);
    let values = client.values("t".into(), "k".into()).expect("the key is valid");
    let (mut set, mut rng) = (BTreeSet::new(), Xoshiro256PlusPlus::seed_from_u64(1));
    let candidates = [String::new(), "a".to_owned(), "b/c".to_owned(), "z".repeat(3_000)];
    for _ in 0..100 {
        let [index, operation, interface, _] = rng.next_u32().to_le_bytes().map(usize::from);
        let (value, removes) = (&candidates[index % candidates.len()], operation % 2 == 0);
        if interface % 2 == 0 {
            cluster
                .http(0)
                .request("POST", &format!("/v1/values/t/k?remove={removes}"), &[], value.as_bytes())
                .expect(200);
        } else {
            let write = if removes { values.remove(value.clone()) } else { values.add(value.clone()) };
            runtime.block_on(write.send()).expect("the request failed");
        }
        set.retain(|existing| *existing != value);
        set.extend((!removes).then_some(value));
        assert_eq!(cluster.http(1).get("/v1/values/t/k").expect(200).json(), json!({"values": set, "next": null}));
    }
}

/// Removes more values than one page scans. Clients of other stores have mistaken such an empty page for the end.
#[test]
#[ignore = "system"]
fn listing_continues_after_an_empty_page() {
    let (cluster, runtime) = (TestCluster::start(ClusterOptions::SMALL), runtime());
    let client = cluster.client(&runtime);
    let values = client.values("default".into(), "k".into()).expect("the key is valid");
    let removed: Vec<_> = (0..5_000).map(|at| at.to_string()).collect();
    for_each_key(&runtime, &removed, async |value: &str| {
        values.add(value.to_owned()).send().await.expect("the request failed");
        values.remove(value.to_owned()).send().await.expect("the request failed");
    });
    runtime.block_on(values.add("last").send()).expect("the request failed");

    let page = cluster.http(0).get("/v1/values/default/k").expect(200).json();
    assert_eq!(page["values"], json!([]));
    let next = format!("/v1/values/default/k?after={}", page["next"].as_str().expect("the empty page has a cursor"));
    assert_eq!(cluster.http(1).get(&next).expect(200).json(), json!({"values": ["last"], "next": null}));
    assert_eq!(
        runtime.block_on(values.first_match()).expect("the request failed").expect("the set is not empty").value(),
        "last"
    );
    for command in [&["set", "list", "k"][..], &["range", "k"]] {
        assert!(cluster.quorate().args(command).run().expect_code(0).text().contains("last"), "{command:?}");
    }
}

#[test]
#[ignore = "system"]
fn delete_reports_what_it_deleted_and_needs_all_for_a_set() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    for line in ["set add ann ada", "set add ann bob", "set add anna eve"] {
        cluster.as_app(line).expect_code(0);
    }
    let nothing = cluster.as_app("delete ann").expect_code(4).expect_stderr(&["not deleted", "--all"]);
    assert!(nothing.text().starts_with("default/ann had no value"), "{nothing}");
    cluster.as_app("put ann plain").expect_code(0);
    let one = cluster.as_app("delete ann").expect_code(0).expect_stderr(&["not deleted", "--all"]);
    assert!(one.text().starts_with("deleted default/ann on "), "{one}");
    assert_eq!(cluster.as_app("set list ann").text(), "ada\nbob\n");

    cluster.as_app("put ann plain").expect_code(0);
    cluster.as_app("delete ann --all --sort vada").expect_code(2);
    assert_eq!(cluster.as_app("delete ann --all").expect_code(0).text(), "deleted 3 items of default/ann\n");
    cluster.as_app("range ann").expect_code(4);
    assert_eq!(cluster.as_app("delete ann --json").expect_code(0).json()["existed"], false);
    assert_eq!(cluster.as_app("set list anna").text(), "eve\n");
}
