//! Tests of `quorate import` and `quorate export`, using this machine's Debian package database as real data.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::{ClusterOptions, Process, Signal, TestCluster, item_path, path_string};
use crate::wait_for;

/// Path of Debian's package database.
const DPKG_STATUS: &str = "/var/lib/dpkg/status";
/// Minimum number of package stanzas for a meaningful test.
const STANZAS_MIN: usize = 400;

/// The table, key and sort key of an item.
type ItemAddress = [String; 3];

/// Writes this machine's packages to a JSON Lines file in the cluster's directory and returns its path.
fn packages(cluster: &TestCluster) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/dpkg_to_jsonl.py");
    let output = Command::new("python3").args([script, DPKG_STATUS]).output();
    let output = output.unwrap_or_else(|error| panic!("python3 is needed to read {DPKG_STATUS}: {error}"));
    assert!(output.status.success(), "{script}: {output:?}");
    let count = String::from_utf8_lossy(&output.stdout).lines().count();
    assert!(
        count >= STANZAS_MIN,
        "{DPKG_STATUS} has {count} stanzas; {STANZAS_MIN} are needed: run this on a Debian machine"
    );
    let path = cluster.path("packages.jsonl");
    std::fs::write(&path, output.stdout).expect("write the file");
    path
}

/// Parses JSON Lines into a map from each address to its sorted values.
fn items(lines: &[u8]) -> BTreeMap<ItemAddress, Vec<String>> {
    let mut items: BTreeMap<ItemAddress, Vec<String>> = BTreeMap::new();
    let text = std::str::from_utf8(lines).expect("JSON is UTF-8");
    for line in text.lines().filter(|line| !line.starts_with("{\"export")) {
        let json: Json = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        let field = |name: &str| {
            let encoded = json[format!("{name}_base64")].as_str().map(|text| format!("base64 {text}"));
            encoded.unwrap_or_else(|| json[name].as_str().unwrap_or_default().to_owned())
        };
        items.entry(["table", "key", "sort"].map(field)).or_default().push(field("value"));
    }
    for values in items.values_mut() {
        values.sort();
    }
    items
}

/// Runs `quorate export` and returns the exported items.
fn exported(cluster: &TestCluster) -> BTreeMap<ItemAddress, Vec<String>> {
    items(&cluster.as_app("export").expect_code(0).stdout)
}

/// Asserts that two sets of items are equal. A failure lists the first addresses that differ.
fn assert_same_items(found: &BTreeMap<ItemAddress, Vec<String>>, expected: &BTreeMap<ItemAddress, Vec<String>>) {
    let missing: Vec<_> = expected.keys().filter(|address| !found.contains_key(*address)).take(5).collect();
    let unexpected: Vec<_> = found.keys().filter(|address| !expected.contains_key(*address)).take(5).collect();
    let versions = |address: &ItemAddress| (found[address].len(), expected[address].len());
    let differ = expected.iter().filter(|(address, values)| found.get(*address).is_some_and(|there| there != *values));
    let differ: Vec<_> = differ.map(|(address, _)| (address, versions(address))).take(5).collect();
    let same = missing.is_empty() && unexpected.is_empty() && differ.is_empty();
    let counts = (found.len(), expected.len());
    assert!(same, "{counts:?} items; missing {missing:?}, unexpected {unexpected:?}, differing {differ:?}");
}

#[test]
#[ignore = "system"]
fn debian_packages_round_trip_through_import_and_export() {
    let cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let file = packages(&cluster);
    let expected = items(&std::fs::read(&file).expect("read the input file"));
    let output = cluster.quorate().args(["import", &path_string(&file)]).run().expect_code(0);
    println!("{} of {DPKG_STATUS}: {}", expected.len(), output.stderr);
    output.expect_stderr(&[&format!("{} stored", expected.len()), "0 errors"]);
    assert_same_items(&exported(&cluster), &expected);

    // Export a single table to a file.
    cluster.as_app("put other 1").expect_code(0);
    cluster.as_app("export --table dpkg --output out.jsonl").expect_code(0);
    assert_same_items(&items(&std::fs::read(cluster.path("out.jsonl")).expect("read the export")), &expected);
    // Importing the export skips every item, because all of them exist.
    let again = cluster.as_app("import out.jsonl").expect_code(0);
    again.expect_stderr(&["0 stored", &format!("{} skipped", expected.len())]);
    assert_eq!(exported(&cluster).len(), expected.len() + 1);
}

/// Regression test: a second import reported a deleted item as "stored by an earlier run" and exited with 0 without
/// restoring it.
#[test]
fn second_import_restores_a_deleted_item() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let lines = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n";
    cluster.write("two.jsonl", lines);
    let quorate = || cluster.quorate();
    let import = |existing: &str| quorate().args(["import", "two.jsonl", "--existing", existing]).run().expect_code(0);
    let assert_present = || assert_eq!(cluster.as_app("get b").expect_code(0).text(), "2");
    import("skip").expect_stderr(&["2 stored"]);
    for (existing, summary) in [("replace", "2 stored, 0 skipped"), ("skip", "1 stored, 1 skipped")] {
        cluster.as_app("delete b").expect_code(0);
        cluster.as_app("get b").expect_code(4);
        let output = import(existing).expect_stderr(&[summary, "0 stored by an earlier run, 0 errors"]);
        println!("--existing {existing}: {}", output.stderr);
        assert_present();
    }
    // The second import replaced the existing value and added no sibling.
    assert_eq!(cluster.http(1).get(&item_path("default", "a")).expect(200).header("quorate-versions"), Some("1"));
}

/// An HTTP client that chooses its own write IDs reuses one for a new write after deleting the item.
#[test]
#[ignore = "system"]
fn write_id_reused_after_a_delete_returns_409() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (target, id) = (item_path("t", "order"), "000000000000000000000000000000a7");
    // With W = 3, all replicas have each write before the next one is sent.
    let all = format!("{target}?w=3");
    let put = |node: usize, context: &str, value: &[u8]| {
        let mut headers = vec![("quorate-write-id", id)];
        headers.extend((!context.is_empty()).then_some(("quorate-context", context)));
        cluster.http(node).request("PUT", &all, &headers, value)
    };
    let first = put(0, "", b"open").expect(200).json();
    cluster.http(0).request("DELETE", &all, &[], &[]).expect(200);
    let read_context = cluster.http(1).get(&target).expect(404).context();
    for node in 0..3 {
        put(node, &read_context, b"open").expect_error(409, "conflict", &[id, "use a new ID"]);
        put(node, "", b"paid").expect_error(409, "conflict", &[id, "a different value", "use a new ID"]);
        // A late retry is still recognized: it returns the dot of the first attempt, and the item stays deleted.
        assert_eq!(put(node, "", b"open").expect(200).json()["dot"], first["dot"]);
        cluster.http(node).get(&target).expect(404);
    }
    cluster.http(2).put(&target, Some(&read_context), b"open").expect(200);
    assert_eq!(cluster.http(0).get(&target).expect(200).body, b"open");
}

#[test]
#[ignore = "system"]
fn killed_import_resumes_without_duplicates() {
    // Sequential writes with fsync make the import slow enough to be killed partway.
    let cluster = TestCluster::start(ClusterOptions::DURABLE);
    let file = packages(&cluster);
    let expected = items(&std::fs::read(&file).expect("read the input file"));
    let (profile, file) = (path_string(&cluster.path("client.toml")), path_string(&file));
    // With `--existing add`, only the write IDs prevent a line from being stored twice.
    let import = ["--profile", &profile, "import", &file, "--existing", "add", "--in-flight", "1"];
    let mut importer = Process::new(import, &cluster.path(""), &cluster.path("import.log"));
    importer.start();
    // The importer runs only between the checks, so it cannot finish during one, however slow the check is.
    wait_for("some lines are imported", || {
        importer.signal(Signal::STOP);
        if exported(&cluster).len() >= 20 {
            return Ok(());
        }
        importer.signal(Signal::CONT);
        Err(importer.log())
    });
    importer.signal(Signal::KILL);
    importer.wait();
    let half = exported(&cluster);
    println!("{} of {} items when the importer was killed", half.len(), expected.len());
    assert!(
        !half.is_empty() && half.len() < expected.len(),
        "{} of {}: not killed partway",
        half.len(),
        expected.len()
    );

    // Resume from the first line, as if the import had been killed before recording any progress. The cluster must
    // recognize the repeated writes.
    let progress = cluster.path("packages.jsonl.quorate-progress");
    let checkpoint = std::fs::read(&progress).expect("a killed import leaves a progress file");
    let mut checkpoint: Json = serde_json::from_slice(&checkpoint).expect("JSON");
    checkpoint["line"] = 0.into();
    std::fs::write(&progress, checkpoint.to_string()).expect("write the file");
    cluster.quorate().args(&import[2..]).run().expect_code(0).expect_stderr(&["0 errors"]);
    assert!(!progress.exists(), "a finished import removes its progress file");
    let found = exported(&cluster);
    assert_same_items(&found, &expected);
    for (address, values) in &found {
        assert_eq!(values.len(), 1, "{address:?} has {} versions", values.len());
    }
    let one = found.keys().next().expect("the export is not empty");
    let target = format!("{}/{}", item_path(&one[0], &one[1]), item_path("", &one[2]).trim_start_matches("/v1/kv//"));
    assert_eq!(cluster.http(2).get(&target).expect(200).header("quorate-versions"), Some("1"));
}

#[test]
#[ignore = "system"]
fn restore_keeps_write_times_and_table_settings() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |line: &str| cluster.as_admin(line).expect_code(0);
    run("table create default --ttl 1h");
    run("table create empty --conflicts lww --versions 3");
    // The old cell and the old attribute take their time from their write, whereas the new ones carry their own.
    run("row put row f:price=old");
    run("row put row f:price=new --versions 3");
    run("record set ann city=old");
    run("record set other city=new");
    run("record set other zip:=[18446744073709551616.10,{}] note:=null");
    cluster.http(0).put("/v1/kv/default/ann?sibling=true", None, &run("get other").stdout).expect(200);
    let read = || {
        let item = cluster.http(1).request("GET", "/v1/kv/default/other", &[("accept", "application/json")], &[]);
        let written_at = item.expect(200).json()["versions"][0]["written_at"].clone();
        // The sizes in the last columns change with the version metadata.
        let settings = |line: &str| line.split_whitespace().take(5).collect::<Vec<_>>().join(" ");
        let tables: Vec<_> = run("table list").text().lines().map(settings).collect();
        (["row get row", "record get ann"].map(|line| run(line).text()), tables, written_at)
    };
    let before = read();
    cluster.write("all.jsonl.part", "left by an earlier export");
    run("export --output all.jsonl");
    run("table drop default --yes");
    run("table drop empty --yes");
    run("access grant app write table:*");
    let import_as_client = cluster.as_app("import all.jsonl");
    run("import all.jsonl");
    assert_eq!(read(), before);
    import_as_client.expect_code(8).expect_stderr(&["nothing was imported", "administrator"]);
    let mode = cluster.path("all.jsonl").metadata().expect("the export exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    run("table set empty --versions 2");
    cluster.as_admin("import all.jsonl").expect_code(1).expect_stderr(&["table empty", "differ", "--skip-settings"]);
    run("import all.jsonl --skip-settings");
}

#[test]
fn piped_export_is_imported_only_if_it_is_intact() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let import = |path: &str, input: &str| cluster.quorate().args(["import", path]).stdin(input.as_bytes()).run();
    // Owners that accept writes independently can leave more siblings than a single owner allows.
    let sibling = |n| format!(r#"{{"key":"k","value":"v{n}","context":"c","written_at":"2020-01-01T00:00:00Z"}}"#);
    let siblings: Vec<String> = (0..70).map(sibling).collect();
    import("/dev/stdin", &siblings.join("\n")).expect_code(0).expect_stderr(&["70 stored, 0 skipped"]);
    let export = cluster.as_app("export").expect_code(0).text();
    cluster.as_app("delete k").expect_code(0);

    let truncated: String = export.split_inclusive('\n').take(30).collect();
    for (input, reason) in [(&*truncated, "truncated"), (&export.replace("v69", "v96"), "checksum"), ("", "empty")] {
        import("-", input).expect_code(1).expect_stderr(&["nothing was imported", reason]);
    }
    assert!(exported(&cluster).is_empty());
    import("-", &export).expect_code(0);
    assert_same_items(&exported(&cluster), &items(export.as_bytes()));
}

#[test]
#[ignore = "system"]
fn future_write_times_are_replaced_in_their_order() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let line = |year| format!(r#"{{"key":"k","value":"{year}","context":"c","written_at":"{year}-01-01T00:00:00Z"}}"#);
    let input = [2300, 2020, 2200].map(line).join("\n");
    let import = cluster.quorate().args(["import", "-"]).stdin(input.as_bytes()).run();
    import.expect_code(0).expect_stderr(&["3 stored", "replaced 2 write times"]);
    let lines = cluster.as_app("export").expect_code(0).item_lines();
    let mut versions: Vec<Json> = lines.iter().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    versions.retain(|version| version["key"] == "k");
    versions.sort_by_key(|version| (version["written_at"].to_string(), version["write_counter"].as_u64()));
    assert_eq!(versions.iter().map(|version| &version["value"]).collect::<Vec<_>>(), ["2020", "2200", "2300"]);
}
