//! Records and rows on real nodes, including a shopping cart that is updated on both sides of a network partition, and
//! this machine's Debian packages stored as rows.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use quorate_client::{CellSelection, Client, ColumnFamily};
use quorate_protocol::types::Address;

use crate::support::backup::{Repository, Site};
use crate::support::workload::{EAST, SIDES, WEST};
use crate::support::{ClusterOptions, ProxiedCluster, ProxyPeer, TestCluster, address, runtime};
use crate::{poll, wait_for};

/// Number of carts, enough to involve every owner and to include carts with no owner on one side of the network
/// partition.
const CARTS: usize = 24;

fn cart(number: usize) -> Address {
    address("carts", &format!("ann {number}"))
}

async fn read_cart(client: &Client, number: usize) -> Result<serde_json::Value, String> {
    let read = client.record(cart(number)).r(3).strict().get().await;
    Ok(read.map_err(|error| error.to_string())?.map(|attributes| serde_json::json!(attributes)).into())
}

async fn add_to_cart(client: &Client, number: usize, item: &str, note: &str) -> Result<(), String> {
    let record = client.record(cart(number)).set(item, "1").set("note", note.to_owned()).remove("coupon");
    let sent = record.timeout(Duration::from_secs(10)).send().await;
    sent.map(drop).map_err(|error| format!("cart {number}, {item}: {error}"))
}

/// No cart exists when the network partition begins, and each client can reach only the nodes on its side.
#[test]
#[ignore = "system"]
fn record_updates_from_both_sides_of_a_network_partition_merge() {
    let cluster = ProxiedCluster::start();
    let runtime = runtime();
    let [west, east] = [(SIDES[0], &WEST[..]), (SIDES[1], &EAST[..])].map(|(side, nodes)| {
        let client = cluster.client(&runtime, side, nodes);
        (side, nodes, client)
    });
    let peers = |(side, nodes, _): &(u8, &[usize], Client)| {
        ProxiedCluster::peers(nodes).into_iter().chain([ProxyPeer::Clients(*side)]).collect::<Vec<_>>()
    };
    cluster.proxy.cut(&peers(&west), &peers(&east));
    let before = cluster.proxy.lost(ProxyPeer::Node(WEST[0]), ProxyPeer::Node(EAST[0]));
    runtime.block_on(async {
        for number in 0..CARTS {
            let (bread, milk) = tokio::join!(
                add_to_cart(&west.2, number, "bread", "ring twice"),
                add_to_cart(&east.2, number, "milk", "at the gate"),
            );
            bread.and(milk).expect("a quorum on each side");
            // This is the east side's final note.
            add_to_cart(&east.2, number, "milk", "at the back gate").await.expect("the write succeeds");
        }
    });
    let lost = cluster.proxy.lost(ProxyPeer::Node(WEST[0]), ProxyPeer::Node(EAST[0]));
    assert!(lost > before, "the proxy dropped no packets between the sides:\n{}", cluster.proxy.report());
    cluster.proxy.heal();
    // The final note of either side may win, depending on the timestamps. A write that was retried on a second node,
    // because the first did not reply, gets a later timestamp.
    let notes = ["ring twice", "at the back gate"];
    let filled = notes.map(|note| serde_json::json!({"bread": "1", "milk": "1", "note": note}));
    for number in 0..CARTS {
        wait_for("the cart has the updates of both sides", || {
            let found = runtime.block_on(read_cart(&west.2, number))?;
            if filled.contains(&found) { Ok(()) } else { Err(format!("cart {number}: {found}")) }
        });
    }
    poll("all hints are delivered", || cluster.total("quorate_hints_pending")).until(|pending| *pending < 1.0);
    // The next update merges the siblings into one value.
    runtime.block_on(async {
        west.2.record(cart(0)).remove("milk").send().await.expect("the write succeeds");
        let read = west.2.get(cart(0)).r(3).strict().send().await.expect("the read succeeds");
        assert_eq!(read.values.len(), 1, "{read:?}");
    });
    let without_milk = notes.map(|note| serde_json::json!({"bread": "1", "note": note}));
    wait_for("the east client reads the removal", || {
        let found = runtime.block_on(read_cart(&east.2, 0))?;
        if without_milk.contains(&found) { Ok(()) } else { Err(found.to_string()) }
    });
}

#[test]
fn record_commands_update_attributes_and_reject_plain_values() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let record = |arguments: &[&str]| cluster.quorate().arg("record").args(arguments).run();
    record(&["get", "ann"]).expect_code(4).expect_stderr(&["not found"]);
    record(&["set", "ann", "bread=1", "milk=1 l", "formula=a=b"]).expect_code(0);
    record(&["set", "ann", "bread=2"]).expect_code(0);
    record(&["unset", "ann", "milk", "never there"]).expect_code(0);
    assert_eq!(record(&["get", "ann"]).expect_code(0).text(), "bread=2\nformula=a=b\n");
    record(&["put", "ann", "a:=[0.10, 1e999]", "b:=null", "c=1\n2"]).expect_code(0);
    assert_eq!(record(&["get", "ann"]).expect_code(0).text(), "a:=[0.10,1e999]\nb:=null\nc:=\"1\\n2\"\n");
    assert!(record(&["get", "ann", "--json"]).expect_code(0).text().contains(r#"{"a":[0.10,1e999],"b":null,"#));
    record(&["set", "ann", "a:=text"]).expect_code(2).expect_stderr(&["not valid JSON"]);
    record(&["put", "ann", "wine="]).expect_code(0);
    let found = record(&["get", "ann", "--json"]).expect_code(0).json();
    assert_eq!(found, serde_json::json!({"attributes": {"wine": ""}}));
    record(&["set", "ann", "rum=", "--ttl", "1h"]).expect_code(0);
    let with_expiry = record(&["get", "ann"]).expect_code(0);
    assert!(with_expiry.text() == "rum=\nwine=\n" && with_expiry.stderr.is_empty(), "{with_expiry}");
    assert!(record(&["get", "ann", "--json"]).expect_code(0).json()["expires_at"].is_string());
    record(&["set", "ann", "bread"]).expect_code(2).expect_stderr(&["NAME=VALUE"]);
    cluster.quorate().args(["put", "plain", "not a record"]).run().expect_code(0);
    for arguments in [&["get", "plain"][..], &["set", "plain", "a=b"], &["unset", "plain", "a"]] {
        record(arguments).expect_code(1).expect_stderr(&["the item is not a record", "under other keys"]);
    }
    assert_eq!(cluster.as_app("get plain").expect_code(0).text(), "not a record");
}

/// Path of Debian's package database.
const DPKG_STATUS: &str = "/var/lib/dpkg/status";
/// Minimum number of packages for a meaningful test.
const PACKAGES_MIN: usize = 100;

/// The cell values of a row, keyed by family and column.
type Cells = BTreeMap<(String, String), String>;

/// Returns one row per installed package, with its fields in the family `about` and its dependencies in `depends`.
fn packages() -> BTreeMap<String, Cells> {
    let text = std::fs::read_to_string(DPKG_STATUS);
    let text = text.unwrap_or_else(|error| panic!("{DPKG_STATUS}: {error}; run this on a Debian machine"));
    let mut rows = BTreeMap::new();
    for stanza in text.split("\n\n").filter(|stanza| !stanza.trim().is_empty()) {
        let mut fields: Vec<(&str, String)> = Vec::new();
        for line in stanza.lines() {
            match (line.split_once(':'), fields.last_mut()) {
                (_, Some((_, last))) if line.starts_with([' ', '\t']) => last.extend(["\n", line]),
                (Some((name, value)), _) => fields.push((name, value.trim().to_owned())),
                (None, _) => panic!("{DPKG_STATUS}: invalid field {line:?}"),
            }
        }
        let field = |wanted: &str| fields.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.clone());
        let key =
            format!("{}:{}", field("Package").expect("a Package field"), field("Architecture").unwrap_or_default());
        let mut cells = Cells::new();
        for need in field("Depends").iter().flat_map(|needs| needs.split(", ")) {
            let (name, version) = need.split_once(' ').unwrap_or((need, ""));
            cells.entry(("depends".to_owned(), name.to_owned())).or_default().push_str(version);
        }
        cells.extend(fields.into_iter().map(|(name, value)| (("about".to_owned(), name.to_owned()), value)));
        rows.insert(key, cells);
    }
    assert!(rows.len() >= PACKAGES_MIN, "{DPKG_STATUS} has {} packages; run this on a Debian machine", rows.len());
    rows
}

async fn put(client: &Client, key: &str, (family, column): &(String, String), value: &str) -> Result<(), String> {
    let row = client.row("packages".into(), key.to_owned().into()).expect("a valid key");
    let family = ColumnFamily::new(family, 1).expect("a valid family");
    // Thousands of writes can be slow on a busy machine.
    let sent = row.put(&family, column.clone(), value.to_owned()).timeout(Duration::from_secs(30)).send().await;
    sent.map(drop).map_err(|error| format!("{key} {column}: {error}"))
}

async fn store(client: &Client, packages: &BTreeMap<String, Cells>) {
    let cells = packages.iter().flat_map(|(key, cells)| cells.iter().map(move |(column, value)| (key, column, value)));
    let puts: Vec<_> = cells.map(|(key, column, value)| put(client, key, column, value)).collect();
    let done: Vec<_> = stream::iter(puts).buffer_unordered(16).collect().await;
    let failed: Vec<_> = done.into_iter().filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{} cells failed, the first: {}", failed.len(), failed[0]);
}

/// Reads the selected cells of a row in small pages.
async fn row(client: &Client, key: &str, selection: &CellSelection) -> Cells {
    let row = client.row("packages".into(), Bytes::copy_from_slice(key.as_bytes())).expect("a valid key");
    let (mut found, mut after) = (Cells::new(), None);
    loop {
        let cells = row.cells(selection.clone()).limit(7);
        let page =
            if let Some(after) = &after { cells.after(after) } else { cells }.send().await.expect("the read succeeds");
        for cell in page.cells {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
            let old = found.insert((cell.column.family.clone(), text(&cell.column.name)), text(&cell.value));
            assert_eq!(old, None, "duplicate column");
        }
        after = page.next;
        if after.is_none() {
            return found;
        }
    }
}

#[test]
#[ignore = "system"]
fn debian_packages_stored_as_rows_can_be_scanned_by_prefix() {
    let packages = packages();
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    runtime.block_on(store(&client, &packages));
    let count: usize = packages.values().map(BTreeMap::len).sum();
    println!("{} packages of {DPKG_STATUS}, {count} cells", packages.len());
    for (key, expected) in &packages {
        assert_eq!(runtime.block_on(row(&client, key, &CellSelection::Row)), *expected, "{key}");
    }

    // Find the dependencies of `lib*` packages on other `lib*` packages.
    let cells = |arguments: &[&str]| {
        cluster.quorate().arg("row").args(arguments).args(["--table", "packages", "--timeout", "20s"]).run()
    };
    let scan = cells(&["scan", "lib", "depends:lib", "--prefix"]).expect_code(0).text();
    let mut found: Vec<String> = scan
        .lines()
        .map(|line| {
            let parts: Vec<&str> = line.split('\t').collect();
            [parts[0], parts[1], parts[3]].join(" ")
        })
        .collect();
    found.sort();
    let libraries = packages.range("lib".to_owned().."lic".to_owned());
    let needs = libraries
        .flat_map(|(key, cells)| cells.iter().map(move |((family, column), value)| (key, family, column, value)));
    let needs = needs.filter(|(_, family, column, _)| *family == "depends" && column.starts_with("lib"));
    let mut expected: Vec<String> =
        needs.map(|(key, family, column, value)| format!("{key} {family}:{column} {value}")).collect();
    expected.sort();
    assert!(!expected.is_empty(), "Debian has libraries");
    assert_eq!(found, expected);

    let count = |cells: &Cells| cells.keys().filter(|(family, _)| family == "depends").count();
    let (key, package_cells) =
        packages.iter().find(|(_, cells)| count(cells) > 1).expect("a package has two dependencies");
    let version = cells(&["get", key, "about:Version", "--json"]).expect_code(0).json();
    assert_eq!(version["cells"][0]["value"], package_cells[&("about".to_owned(), "Version".to_owned())]);
    cells(&["get", key, "about:Vers"]).expect_code(4);
    let deleted = cluster.quorate().args(["row", "delete", key, "depends", "--table", "packages"]).run().expect_code(0);
    assert_eq!(deleted.text(), format!("deleted {} cells\n", count(package_cells)));
    let left = runtime.block_on(row(&client, key, &CellSelection::Row));
    assert_eq!(left.len(), package_cells.len() - count(package_cells));
}

#[test]
fn column_family_keeps_and_returns_its_newest_versions() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let cells = |arguments: &[&str]| cluster.quorate().arg("row").args(arguments).run();
    cells(&["get", "roof"]).expect_code(4);
    for celsius in ["20", "21", "22", "23"] {
        cells(&["put", "roof", &format!("heat:celsius={celsius}"), "--versions", "3"]).expect_code(0);
    }
    cells(&["put", "roof", "about:place=north"]).expect_code(0);
    cells(&["put", "roof", "heat:limit=30", "--ttl", "1h"]).expect_code(0);
    let with_expiry = cells(&["get", "roof", "--print-expiry"]).expect_code(0).text();
    let with_expiry: Vec<Vec<&str>> = with_expiry.lines().map(|line| line.split('\t').collect()).collect();
    assert!(
        with_expiry.iter().all(|cell| cell.len() == 4 && (cell[2] == "never") == (cell[0] != "heat:limit")),
        "{with_expiry:?}"
    );
    let json = cells(&["get", "roof", "heat:limit", "--json"]).expect_code(0).json();
    assert_eq!(json["cells"][0]["expires_at"].as_str(), Some(with_expiry[2][2]), "{json}");
    cells(&["delete", "roof", "heat:limit"]).expect_code(0);
    let values = |arguments: &[&str]| {
        let text = cells(&[&["get", "roof"], arguments].concat()).expect_code(0).text();
        text.lines().map(|line| line.rsplit('\t').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(values(&[]), ["north", "23"]);
    assert_eq!(values(&["heat", "--versions", "9"]), ["23", "22", "21"]);
    // A cell written with an old timestamp does not displace newer versions.
    cells(&["put", "roof", "heat:celsius=-5", "--versions", "3", "--time", "2001-01-01T00:00:00Z"]).expect_code(0);
    assert_eq!(values(&["heat:celsius", "--versions", "3"]), ["23", "22", "21"]);
    cells(&["put", "roof", "heat:celsius=1", "--time", "2001-01-01T00:00:00Z"])
        .expect_code(1)
        .expect_stderr(&["omit the time"]);
    cells(&["put", "roof", "Heat:celsius=1"]).expect_code(2).expect_stderr(&["invalid column family name"]);
    cells(&["put", "roof", "heat=1"]).expect_code(2).expect_stderr(&["FAMILY:COLUMN=VALUE"]);
    assert_eq!(cells(&["delete", "roof", "heat"]).expect_code(0).text(), "deleted 4 cells\n");
    assert_eq!(cells(&["delete", "roof", "--all"]).expect_code(0).text(), "deleted 1 cell\n");
    cells(&["get", "roof"]).expect_code(4);
}

#[test]
#[ignore = "system"]
fn http_and_command_line_share_rows_and_records() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = |node: usize, method: &str, target: &str, body: &str| {
        cluster.http(node).request(method, target, &[], body.as_bytes()).expect(200).json()
    };
    let heat = "/v1/cell/sensors/roof/heat/celsius";
    for (node, celsius) in ["20", "21", "22", "23"].into_iter().enumerate() {
        http(node % 3, "PUT", &format!("{heat}?versions=3"), celsius);
    }
    for column in ["place", "plan", "owner"] {
        let cell = format!("about:{column}=x");
        cluster.quorate().args(["row", "put", "roof", &cell, "--table", "sensors"]).run().expect_code(0);
    }
    let values = |reported: &serde_json::Value| {
        let cells = reported["cells"].as_array().expect("a list").iter();
        cells.map(|cell| format!("{} {}", cell["column"], cell["value"]).replace('"', "")).collect::<Vec<_>>()
    };
    assert_eq!(values(&http(1, "GET", &format!("{heat}?versions=9"), "")), ["celsius 23", "celsius 22", "celsius 21"]);
    let about = http(2, "GET", "/v1/row/sensors/roof/about?columns=pla", "");
    assert_eq!(values(&about), ["place x", "plan x"]);
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = http(0, "GET", &format!("/v1/row/sensors/roof?limit=1{after}"), "");
        found.extend(values(&page));
        let Some(next) = page["next"].as_str() else { break };
        after = format!("&after={next}");
    }
    assert_eq!(found, ["owner x", "place x", "plan x", "celsius 23"]);
    assert_eq!(http(0, "DELETE", heat, "")["deleted"], 3);
    assert_eq!(http(0, "DELETE", "/v1/row/sensors/roof", "")["deleted"], 3);
    assert_eq!(http(1, "GET", "/v1/row/sensors/roof", ""), serde_json::json!({"cells": [], "next": null}));
    let first = cluster.http(0);
    first.put(&format!("{heat}?time=noon"), None, b"1").expect_error(400, "bad_input", &["invalid timestamp"]);
    first.get("/v1/row/sensors/roof?columns=a").expect_error(400, "bad_input", &["columns requires a family"]);
    first.get("/v1/row/sensors/roof/Heat").expect_error(400, "bad_input", &["invalid column family name"]);

    http(0, "PATCH", "/v1/record/default/ann", r#"{"set": {"bread": "2", "milk": "1 l"}}"#);
    cluster.as_app("record unset ann milk").expect_code(0);
    assert_eq!(http(1, "GET", "/v1/record/default/ann", ""), serde_json::json!({"attributes": {"bread": "2"}}));
}

/// All writers of an item read it before any of them writes, so each would add a sibling.
#[test]
#[ignore = "system"]
fn more_concurrent_writers_than_the_sibling_limit_all_succeed() {
    const WRITERS: usize = 200;
    const TIMEOUT: Duration = Duration::from_secs(60);
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let set = client.values("t".into(), "set".into()).expect("a valid key");
    let row = client.row("t".into(), "row".into()).expect("a valid key");
    let family = ColumnFamily::new("f", 1).expect("a valid family");
    runtime.block_on(async {
        let update = |number: usize| client.record(cart(0)).set(number.to_string(), "1").timeout(TIMEOUT).send();
        let results = [
            join_all((0..WRITERS).map(update)).await,
            join_all((0..WRITERS).map(|_| set.add("bob").timeout(TIMEOUT).send())).await,
            join_all((0..WRITERS).map(|_| set.remove("bob").timeout(TIMEOUT).send())).await,
            join_all((0..WRITERS).map(|_| row.put(&family, "c", "1").timeout(TIMEOUT).send())).await,
        ];
        let errors = results.map(|results| results.into_iter().find_map(Result::err));
        assert!(errors.iter().all(Option::is_none), "{errors:#?}");
        let record = client.record(cart(0)).timeout(TIMEOUT).get().await.expect("the read succeeds").expect("a record");
        assert_eq!(record.iter().count(), WRITERS);
        assert!(set.first_match().await.expect("the read succeeds").is_none());
    });
}

/// The delete has the context from before the update, as if the two had overlapped.
#[test]
#[ignore = "system"]
fn i49_deleted_attributes_stay_deleted_in_reads_exports_and_backups() {
    let site = Site::small();
    let http = site.cluster.http(0);
    let attributes = |site: &Site| site.run("record get ann").text();
    site.run("record put ann email=ann@example.org");
    let context = http.get("/v1/kv/default/ann").expect(200).context();
    site.run("record set ann seen:=1");
    http.request("DELETE", "/v1/kv/default/ann", &[("quorate-context", &context)], &[]).expect(200);
    assert_eq!(attributes(&site).trim(), "seen:=1");
    assert_eq!(http.get("/v1/record/default/ann").expect(200).json()["attributes"], serde_json::json!({"seen": 1}));

    let repository = Repository::local();
    site.create(&repository);
    let restored = Site::small();
    restored.restore(&repository, "latest");
    assert_eq!(attributes(&restored).trim(), "seen:=1");

    // The import adds its value as a sibling of a tombstone that has seen it.
    site.run("export --output all.jsonl");
    site.run("delete ann");
    site.run("import all.jsonl --existing add");
    assert_eq!(attributes(&site).trim(), "seen:=1");
    site.run("record set ann page:=2");
    assert_eq!(attributes(&site).trim(), "page:=2\nseen:=1");
}

#[test]
#[ignore = "system"]
fn i48_put_that_keeps_the_expiry_keeps_a_touch_that_followed_its_read() {
    let site = Site::small();
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    let http = site.cluster.http(0);
    for is_http in [true, false] {
        site.run("put k old --ttl never");
        let read = runtime.block_on(client.get(address("default", "k")).send()).expect("the read succeeds");
        site.run("touch k --ttl 1h");
        if is_http {
            let headers = [("quorate-context", &*read.context.to_string()), ("quorate-keep-expiry", "true")];
            http.request("PUT", "/v1/kv/default/k?expires_at=never", &headers, b"new").expect(200);
        } else {
            let put = client.put(address("default", "k"), "new").context(&read.context).keep_expiry(&read);
            runtime.block_on(put.send()).expect("the write succeeds");
        }
        let after = http.get("/v1/kv/default/k").expect(200);
        assert!(after.body == b"new" && after.header("quorate-expires").is_some(), "over HTTP: {is_http}");
    }
}

/// A stall can leave an offer undecided, and anti-entropy reads too, so the writes are repeated until none has read.
#[test]
fn i54_overwrites_deletes_and_record_updates_over_http_read_no_replica() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let reads = || cluster.total(r#"quorate_replica_requests_total{operation="read"}"#);
    let record = "/v1/record/default/ann";
    let writes = [
        ("PUT", "/v1/kv/default/bob", "value"),
        ("DELETE", "/v1/kv/default/bob", ""),
        ("PUT", record, r#"{"bread": 1, "milk": 1}"#),
        ("PATCH", record, r#"{"set": {"bread": 2}}"#),
    ];
    wait_for("all writes take one round", || {
        let before = reads();
        for (method, target, body) in writes {
            cluster.http(0).request(method, target, &[], body.as_bytes()).check_status(200)?;
        }
        let count = reads() - before;
        if count < 1.0 { Ok(()) } else { Err(format!("the owners have answered {count} reads")) }
    });
    let expected = serde_json::json!({"attributes": {"bread": 2, "milk": 1}});
    assert_eq!(cluster.http(1).get(record).expect(200).json(), expected);
}
