//! Real data in and out: the packages of this Debian machine, compared as sets with what they were.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::cluster::{Cluster, Shape, text_of};
use crate::support::http::item;
use crate::support::process::{Process, Signal};
use crate::until;

/// Where Debian keeps the state of its packages.
const STATUS: &str = "/var/lib/dpkg/status";
/// Fewer stanzas show little.
const STANZAS_MIN: usize = 400;

/// What a line is about: table, key, sort key.
type Place = [String; 3];

/// The machine's packages as a file of JSON lines in the cluster's directory.
fn packages(cluster: &Cluster) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/dpkg_to_jsonl.py");
    let output = Command::new("python3").args([script, STATUS]).output();
    let output = output.unwrap_or_else(|error| panic!("python3 is needed to read {STATUS}: {error}"));
    assert!(output.status.success(), "{script}: {output:?}");
    let count = String::from_utf8_lossy(&output.stdout).lines().count();
    assert!(
        count >= STANZAS_MIN,
        "{STATUS} has {count} stanzas; {STANZAS_MIN} are needed: run this on a Debian machine"
    );
    let path = cluster.path("packages.jsonl");
    std::fs::write(&path, output.stdout).expect("a file in our own directory");
    path
}

/// The lines of a file or an export: each place with all its values, sorted.
fn items(lines: &[u8]) -> BTreeMap<Place, Vec<String>> {
    let mut items: BTreeMap<Place, Vec<String>> = BTreeMap::new();
    let text = std::str::from_utf8(lines).expect("JSON is UTF-8");
    for line in text.lines() {
        let json: Json = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        let field = |name: &str| {
            let twin = json[format!("{name}_base64")].as_str().map(|text| format!("base64 {text}"));
            twin.unwrap_or_else(|| json[name].as_str().unwrap_or_default().to_owned())
        };
        items.entry(["table", "key", "sort"].map(field)).or_default().push(field("value"));
    }
    for values in items.values_mut() {
        values.sort();
    }
    items
}

/// What the cluster exports.
fn exported(cluster: &Cluster) -> BTreeMap<Place, Vec<String>> {
    items(&cluster.quorate().args(["export"]).run().expect_code(0).stdout)
}

/// Fails unless the two are equal, naming the first places where they are not.
fn same(found: &BTreeMap<Place, Vec<String>>, expected: &BTreeMap<Place, Vec<String>>) {
    let missing: Vec<_> = expected.keys().filter(|place| !found.contains_key(*place)).take(5).collect();
    let strange: Vec<_> = found.keys().filter(|place| !expected.contains_key(*place)).take(5).collect();
    let versions = |place: &Place| (found[place].len(), expected[place].len());
    let differ = expected.iter().filter(|(place, values)| found.get(*place).is_some_and(|there| there != *values));
    let differ: Vec<_> = differ.map(|(place, _)| (place, versions(place))).take(5).collect();
    let same = missing.is_empty() && strange.is_empty() && differ.is_empty();
    let counts = (found.len(), expected.len());
    assert!(same, "{counts:?} items; missing {missing:?}, strange {strange:?}, differing {differ:?}");
}

#[test]
fn packages_of_this_machine_come_out_as_they_went_in() {
    let cluster = Cluster::start(Shape::WIDE);
    let file = packages(&cluster);
    let expected = items(&std::fs::read(&file).expect("the file that was just written"));
    let ran = cluster.quorate().args(["import", &text_of(&file)]).run().expect_code(0);
    println!("{} of {STATUS}: {}", expected.len(), ran.stderr);
    ran.complains(&[&format!("{} stored", expected.len()), "0 errors"]);
    same(&exported(&cluster), &expected);

    // To a file, and only its table.
    cluster.quorate().args(["put", "other", "1"]).run().expect_code(0);
    cluster.quorate().args(["export", "--table", "dpkg", "--output", "out.jsonl"]).run().expect_code(0);
    same(&items(&std::fs::read(cluster.path("out.jsonl")).expect("the export")), &expected);
    // What came out can be read in again, and finds everything there.
    let again = cluster.quorate().args(["import", "out.jsonl"]).run().expect_code(0);
    again.complains(&["0 stored", &format!("{} skipped", expected.len())]);
    assert_eq!(exported(&cluster).len(), expected.len() + 1);
}

/// Somebody imports a file, deletes an item by mistake, and imports the file again: "stored by an earlier run", exit
/// code 0, and the item was not there.
#[test]
fn what_was_deleted_since_is_there_after_a_second_import() {
    let cluster = Cluster::start(Shape::SMALL);
    let lines = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n";
    std::fs::write(cluster.path("two.jsonl"), lines).expect("a file in our own directory");
    let quorate = || cluster.quorate();
    let import = |existing: &str| quorate().args(["import", "two.jsonl", "--existing", existing]).run().expect_code(0);
    let is_there = || assert_eq!(quorate().args(["get", "b"]).run().expect_code(0).text(), "2");
    import("skip").complains(&["2 stored"]);
    for (existing, told) in [("replace", "2 stored, 0 skipped"), ("skip", "1 stored, 1 skipped")] {
        quorate().args(["delete", "b"]).run().expect_code(0);
        quorate().args(["get", "b"]).run().expect_code(4);
        let ran = import(existing).complains(&[told, "0 stored by an earlier run, 0 errors"]);
        println!("--existing {existing}: {}", ran.stderr);
        is_there();
    }
    // Replaced, not doubled.
    assert_eq!(cluster.door(1).get(&item("default", "a")).expect(200).header("quorate-versions"), Some("1"));
}

/// The same over HTTP: a program names its writes itself, and uses a name again.
#[test]
fn write_id_used_again_after_its_write_was_deleted_is_never_called_stored() {
    let cluster = Cluster::start(Shape::SMALL);
    let (target, id) = (item("t", "order"), "000000000000000000000000000000a7");
    // All three know of each write when the next one is sent.
    let all = format!("{target}?w=3");
    let put = |node: usize, context: &str, value: &[u8]| {
        let mut headers = vec![("quorate-write-id", id)];
        headers.extend((!context.is_empty()).then_some(("quorate-context", context)));
        cluster.door(node).ask("PUT", &all, &headers, value)
    };
    let first = put(0, "", b"open").expect(200).json();
    cluster.door(0).ask("DELETE", &all, &[], &[]).expect(200);
    let seen = cluster.door(1).get(&target).expect(404).context();
    for node in 0..3 {
        put(node, &seen, b"open").refuses(409, "conflict", &[id, "mint a new one"]);
        put(node, "", b"paid").refuses(409, "conflict", &[id, "another value", "mint a new one"]);
        // A late retry is still one: answered with the first attempt, and the item stays deleted.
        assert_eq!(put(node, "", b"open").expect(200).json()["dot"], first["dot"]);
        cluster.door(node).get(&target).expect(404);
    }
    cluster.door(2).put(&target, Some(&seen), b"open").expect(200);
    assert_eq!(cluster.door(0).get(&target).expect(200).body, b"open");
}

#[test]
fn killed_import_is_resumed_and_nothing_is_doubled() {
    // Each write waits for the disk, and the next one for it: slow enough to be killed in the middle.
    let cluster = Cluster::start(Shape::SAFE);
    let file = packages(&cluster);
    let expected = items(&std::fs::read(&file).expect("the file that was just written"));
    let (profile, file) = (text_of(&cluster.path("client.toml")), text_of(&file));
    // Added, not skipped: only the names of the writes keep a line from being stored twice.
    let import = ["--profile", &profile, "import", &file, "--existing", "add", "--in-flight", "1"];
    let mut importer = Process::new(import, &cluster.path(""), &cluster.path("import.log"));
    importer.start();
    let (door, early) = (cluster.door(0), expected.len() / 8);
    until("some lines are imported", || {
        let puts = door.metric("quorate_commit_seconds_count");
        if puts >= early as f64 { Ok(()) } else { Err(format!("{puts} commits; {}", importer.log())) }
    });
    importer.signal(Signal::KILL);
    importer.ended();
    let half = exported(&cluster);
    println!("{} of {} items when the importer was killed", half.len(), expected.len());
    assert!(!half.is_empty() && half.len() < expected.len(), "{} of {}: not in the middle", half.len(), expected.len());

    // From the first line, as if the run had been killed before it noted any: the cluster itself knows its writes
    // again.
    let progress = cluster.path("packages.jsonl.quorate-progress");
    let noted = std::fs::read(&progress).expect("a run that was killed leaves its progress");
    let mut noted: Json = serde_json::from_slice(&noted).expect("JSON");
    noted["line"] = 0.into();
    std::fs::write(&progress, noted.to_string()).expect("a file of our own");
    cluster.quorate().args(&import[2..]).run().expect_code(0).complains(&["0 errors"]);
    assert!(!progress.exists(), "a finished run leaves nothing");
    let found = exported(&cluster);
    same(&found, &expected);
    for (place, values) in &found {
        assert_eq!(values.len(), 1, "{place:?} has {} versions", values.len());
    }
    let one = found.keys().next().expect("hundreds");
    let target = format!("{}/{}", item(&one[0], &one[1]), item("", &one[2]).trim_start_matches("/v1/kv//"));
    assert_eq!(cluster.door(2).get(&target).expect(200).header("quorate-versions"), Some("1"));
}
