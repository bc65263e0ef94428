//! Get, put and delete behave identically through the command line, HTTP and the Rust client, with one shard and with
//! three.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_client::{Client, Versions};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use crate::support::{ClusterOptions, TestCluster, address, item_path, runtime};

/// A test cluster with access through the command line, HTTP and the Rust client.
struct Interfaces {
    cluster: TestCluster,
    client: Client,
    runtime: Runtime,
}

/// The table that the command line uses without `--table`.
const TABLE: &str = "default";

impl Interfaces {
    fn start(options: ClusterOptions) -> Self {
        let (cluster, runtime) = (TestCluster::start(options), runtime());
        let client = cluster.client(&runtime);
        Self { cluster, client, runtime }
    }

    fn read(&self, key: &str) -> Versions {
        self.runtime.block_on(self.client.get(address(TABLE, key)).send()).expect("the read succeeds")
    }

    /// Returns the sorted values of an item, and asserts that all three interfaces agree on them.
    fn values(&self, key: &str) -> Vec<Vec<u8>> {
        let mut by_client: Vec<_> = self.read(key).values.iter().map(|value| value.bytes.to_vec()).collect();
        by_client.sort();
        for http in self.cluster.http_clients() {
            let response = http.request("GET", &item_path(TABLE, key), &[("accept", "application/json")], &[]);
            let mut by_http = if response.status == 404 { Vec::new() } else { values_of(&response.expect(200).json()) };
            by_http.sort();
            assert_eq!(by_http, by_client, "{key}: HTTP at {} and the Rust client disagree", http.address);
        }
        let output = self.cluster.quorate().args(["get", key, "--json"]).run();
        let mut by_command = values_of(&output.json());
        by_command.sort();
        assert_eq!(by_command, by_client, "{key}: the command line and the Rust client disagree:\n{output}");
        by_client
    }

    /// Returns the context token of an item, as printed by `quorate get --json`.
    fn context(&self, key: &str) -> String {
        let json = self.cluster.quorate().args(["get", key, "--json"]).run().json();
        json["context"].as_str().unwrap_or_else(|| panic!("no context in {json}")).to_owned()
    }
}

/// Decodes the values from the JSON form of an item.
fn values_of(json: &Json) -> Vec<Vec<u8>> {
    let versions = json["versions"].as_array().unwrap_or_else(|| panic!("no versions in {json}"));
    let value = |version: &Json| STANDARD.decode(version["value"].as_str().expect("base64")).expect("base64");
    versions.iter().map(value).collect()
}

fn interfaces_agree(options: ClusterOptions) {
    let interfaces = Interfaces::start(options);
    // Use enough keys to reach every shard. Each interface writes a third of them.
    let value = |key: usize| format!("value {key} \u{e9}\0\r\n").into_bytes();
    for key in 0..30 {
        let name = format!("a key/{key} \u{e4}%");
        match key % 3 {
            0 => {
                let put = ["put", name.as_str(), "-", "--json"];
                let json = interfaces.cluster.quorate().args(put).stdin(&value(key)).run().expect_code(0).json();
                assert_eq!(json["stored"]["fallbacks"], 0, "{json}");
                assert!(json["stored"]["primaries"].as_u64() >= Some(2), "{json}");
            }
            1 => {
                let response =
                    interfaces.cluster.http(key % 2).put(&item_path(TABLE, &name), None, &value(key)).expect(200);
                assert!(response.json()["stored"]["primaries"].as_u64() >= Some(2), "{response}");
            }
            _ => {
                let put = interfaces.client.put(address(TABLE, &name), value(key)).send();
                let written = interfaces.runtime.block_on(put).expect("the write succeeds");
                assert!(written.stored.primaries() >= 2, "{written:?}");
            }
        }
        assert_eq!(interfaces.values(&name), [value(key)], "{name}");
    }
    let output = interfaces.cluster.quorate().args(["get", "a key/0 \u{e4}%"]).run().expect_code(0);
    assert_eq!(output.stdout, value(0), "get must print only the raw value:\n{output}");
}

#[test]
#[ignore = "system"]
fn command_line_http_and_client_agree_with_one_shard() {
    interfaces_agree(ClusterOptions::DURABLE);
}

#[test]
fn command_line_http_and_client_agree_with_three_shards() {
    interfaces_agree(ClusterOptions::MULTI_SHARD);
}

fn concurrent_writers_make_siblings(options: ClusterOptions) {
    let interfaces = Interfaces::start(options);
    let quorate = || interfaces.cluster.quorate();
    interfaces.cluster.as_app("put cart bread").expect_code(0);
    let context = interfaces.context("cart");
    // Two clients write with the same context, through different interfaces.
    quorate().args(["put", "cart", "bread, milk", "--context", &context]).run().expect_code(0);
    interfaces.cluster.http(1).put(&item_path(TABLE, "cart"), Some(&context), b"bread, eggs").expect(200);
    assert_eq!(interfaces.values("cart"), [&b"bread, eggs"[..], b"bread, milk"], "exactly two siblings");

    let both = interfaces.cluster.as_app("get cart").expect_code(3);
    assert!(both.text().contains("bread, milk") && both.text().contains("bread, eggs"), "{both}");
    let choices = interfaces.cluster.http(2).get(&item_path(TABLE, "cart")).expect(300);
    assert_eq!(choices.header("quorate-versions"), Some("2"), "{choices}");

    // A write whose context covers both siblings replaces them.
    let context = interfaces.read("cart").context;
    let put = interfaces.client.put(address(TABLE, "cart"), "bread, milk, eggs").context(&context).send();
    let written = interfaces.runtime.block_on(put).expect("the write succeeds");
    assert_eq!(written.versions, 1, "{written:?}");
    assert_eq!(interfaces.values("cart"), [b"bread, milk, eggs"]);
    interfaces.cluster.as_app("get cart").expect_code(0);
    // Each interface can add a sibling explicitly.
    interfaces.cluster.as_app("put cart wine --sibling").expect_code(0);
    interfaces.cluster.http(1).put(&format!("{}?sibling=true", item_path(TABLE, "cart")), None, b"beer").expect(200);
    interfaces
        .runtime
        .block_on(interfaces.client.put(address(TABLE, "cart"), "water").sibling().send())
        .expect("the write succeeds");
    assert_eq!(interfaces.values("cart").len(), 4);
}

/// A put without a context overwrites, as users of other stores expect, through every interface and node.
#[test]
#[ignore = "system"]
fn put_without_context_overwrites_the_previous_value() {
    let interfaces = Interfaces::start(ClusterOptions::MULTI_SHARD);
    let quorate = || interfaces.cluster.quorate();
    for value in ["a", "b"] {
        quorate().args(["put", "greeting", value]).run().expect_code(0);
    }
    assert_eq!(interfaces.cluster.as_app("get greeting").expect_code(0).text(), "b");
    for node in 0..3 {
        let value = format!("by n{}", node + 1);
        interfaces.cluster.http(node).put(&item_path(TABLE, "greeting"), None, value.as_bytes()).expect(200);
        assert_eq!(interfaces.values("greeting"), [value.as_bytes()]);
    }
    let written = interfaces
        .runtime
        .block_on(interfaces.client.put(address(TABLE, "greeting"), "by the client").send())
        .expect("the write succeeds");
    assert_eq!(written.versions, 1, "{written:?}");
    assert_eq!(interfaces.values("greeting"), [b"by the client"]);
}

#[test]
fn commands_print_the_context_only_on_request() {
    let interfaces = Interfaces::start(ClusterOptions::MULTI_SHARD);
    let run = |line: &str| interfaces.cluster.as_app(line).expect_code(0);
    for line in ["put k v --ttl 1h", "get k", "delete k", "set add s v"] {
        assert_eq!(run(line).stderr, "", "{line}");
        let output = run(&format!("{line} --print-context"));
        assert!(output.stderr.starts_with("context: ") && output.stderr.lines().count() == 1, "{output}");
    }
}

/// Two clients create the same item concurrently, after each has read that it does not exist.
#[test]
#[ignore = "system"]
fn concurrent_first_writes_become_siblings() {
    let interfaces = Interfaces::start(ClusterOptions::DURABLE);
    let absent = interfaces.cluster.http(0).get(&item_path(TABLE, "new cart"));
    let absent = absent.expect_error(404, "not_found", &["the item does not exist"]);
    let context = interfaces.context("new cart");
    interfaces.cluster.http(1).put(&item_path(TABLE, "new cart"), Some(&absent.context()), b"bread").expect(200);
    interfaces.cluster.quorate().args(["put", "new cart", "milk", "--context", &context]).run().expect_code(0);
    assert_eq!(interfaces.values("new cart"), [&b"bread"[..], b"milk"]);
}

#[test]
fn writes_with_same_context_become_siblings_with_one_shard() {
    concurrent_writers_make_siblings(ClusterOptions::SMALL);
}

#[test]
#[ignore = "system"]
fn writes_with_same_context_become_siblings_with_three_shards() {
    concurrent_writers_make_siblings(ClusterOptions::MULTI_SHARD);
}

#[test]
fn delete_removes_only_observed_versions() {
    let interfaces = Interfaces::start(ClusterOptions::MULTI_SHARD);
    let quorate = || interfaces.cluster.quorate();
    interfaces.cluster.as_app("get never").expect_code(4);
    interfaces.cluster.http(0).get(&item_path(TABLE, "never")).expect_error(404, "not_found", &[]);

    // Without a context, a delete removes the versions that a read quorum has.
    interfaces.cluster.as_app("put one 1").expect_code(0);
    interfaces.cluster.as_app("delete one").expect_code(0);
    assert!(interfaces.values("one").is_empty());
    let gone = interfaces.cluster.as_app("get one").expect_code(4);
    assert!(gone.stdout.is_empty(), "{gone}");
    let gone = interfaces.cluster.http(1).get(&item_path(TABLE, "one")).expect_error(404, "not_found", &["deleted"]);
    // A write with the tombstone's context leaves a single version.
    interfaces.cluster.http(2).put(&item_path(TABLE, "one"), Some(&gone.context()), b"again").expect(200);
    assert_eq!(interfaces.values("one"), [b"again"]);

    // With a context, a delete removes only the covered versions and keeps later writes.
    interfaces.cluster.as_app("put two old").expect_code(0);
    let context = interfaces.context("two");
    quorate().args(["put", "two", "new", "--context", &context]).run().expect_code(0);
    quorate().args(["delete", "two", "--context", &context]).run().expect_code(0);
    assert_eq!(interfaces.values("two"), [b"new"]);
    let target = item_path(TABLE, "two");
    interfaces.cluster.http(0).request("DELETE", &target, &[], &[]).expect(200);
    assert!(interfaces.values("two").is_empty());
}

#[test]
#[ignore = "system"]
fn command_line_accepts_valid_arguments_and_rejects_invalid_ones() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let quorate = || cluster.quorate();
    let binary: Vec<u8> = (0..=255).cycle().take(200_000).collect();
    cluster.write("value.bin", &binary);
    cluster.as_app("put file @value.bin").expect_code(0);
    assert!(cluster.as_app("get file").expect_code(0).stdout == binary, "@FILE reads the file");
    quorate().args(["put", "input", "-"]).stdin(&binary).run().expect_code(0);
    assert!(cluster.as_app("get input").expect_code(0).stdout == binary, "- reads standard input");
    quorate().args(["put", "empty", ""]).run().expect_code(0);
    assert!(cluster.as_app("get empty").expect_code(0).stdout.is_empty());

    let row = ["--table", "rows", "--sort", "2024"];
    quorate().args(["put", "file", "a row"]).args(row).run().expect_code(0);
    assert_eq!(quorate().args(["get", "file", "-r", "3", "--strict"]).args(row).run().expect_code(0).text(), "a row");
    cluster.http(1).get("/v1/kv/rows/file/2024").expect(200);
    cluster.as_app("get file --table rows").expect_code(4);

    let written = cluster.as_app("put json 1 -w 3 --strict --json").expect_code(0).json();
    assert_eq!(written["stored"]["primaries"], 3, "{written}");
    assert_eq!(written["versions"], 1, "{written}");
    // A retry with the same write ID is idempotent.
    let id = written["write_id"].as_str().expect("a write ID").to_owned();
    let again = quorate().args(["put", "json", "1", "--write-id", &id, "--json"]).run().expect_code(0).json();
    assert_eq!((&again["dot"], &again["versions"]), (&written["dot"], &written["versions"]), "{again}");
    let read = cluster.as_app("get json --json").expect_code(0).json();
    assert_eq!(values_of(&read), [b"1"]);

    for bad in [
        &["put", "key"][..],
        &["put", "", "value"],
        &["put", "key", "value", "-w", "0"],
        &["put", "key", "value", "-w", "8"],
        &["get", "key", "--table", "Capital"],
        &["get", "key", "--colour"],
        &["put", "key", "value", "--context", "?"],
        &["put", "key", "value", "--write-id", "12"],
        &["put", "key", "value", "--timeout", "2h"],
        &["put", &"k".repeat(1025), "value"],
        &["frobnicate"],
    ] {
        let output = quorate().args(bad).run().expect_code(2);
        assert!(!output.stderr.is_empty() && output.stdout.is_empty(), "{output}");
    }
    // None of the invalid commands wrote anything.
    cluster.as_app("get key").expect_code(4);
    // Only the cluster knows N, so W > N is not caught by argument parsing.
    cluster.as_app("put key value -w 5").expect_stderr(&["5", "3"]);
    let status = cluster.as_app("status").expect_code(0);
    for name in crate::support::cluster::NAMES {
        assert!(status.text().contains(name), "{status}");
    }
}
