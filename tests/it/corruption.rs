//! A disk that rots: a hundred bytes of some table files of one node are overwritten.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_protocol::replica::{ItemKey, KeyKind};
use quorate_protocol::types::NodeId;
use rocksdb::{ColumnFamilyDescriptor, DB, IteratorMode, Options};

use crate::support::cluster::{Cluster, Shape};
use crate::support::http::{Door, item};
use crate::support::process::Signal;
use crate::until;

const ITEMS: usize = 400;
/// A file of a partition has about 25 KiB; `meta` and the empty ones are far below this.
const FILE_BYTES_MIN: u64 = 12_000;
/// Files that rot.
const ROTTEN: usize = 8;

fn value(key: usize) -> Vec<u8> {
    // Different bytes that compress little.
    (0..4000_usize).map(|at| u8::try_from((at * at * (key + 7) / 13) % 251).expect("a remainder of 251")).collect()
}

/// Every item is what it was, through every node.
fn all_right(cluster: &Cluster) {
    cluster.doors().iter().for_each(all_right_at);
}

/// Every item is what it was, through one node.
fn all_right_at(door: &Door) {
    for key in 0..ITEMS {
        let answer = door.get(&item("rot", &key.to_string())).expect(200);
        assert!(answer.body == value(key), "item {key} at {}: {} bytes", door.address, answer.body.len());
        assert_eq!(answer.header("quorate-versions"), Some("1"), "item {key} at {}", door.address);
    }
}

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].signal(Signal::TERM);
    assert_eq!(cluster.nodes[node].ended().code(), Some(0), "{}", cluster.nodes[node].log());
}

#[test]
fn rot_of_one_node_is_never_shown_and_is_rebuilt_around_at_its_next_start() {
    let mut cluster = Cluster::start(Shape::SMALL);
    for key in 0..ITEMS {
        cluster.door(key % 3).put(&format!("{}?w=3", item("rot", &key.to_string())), None, &value(key)).expect(200);
    }
    stop(&mut cluster, 1);
    let files = fs::read_dir(cluster.path("n2/rocksdb")).expect("the node's data").map(|entry| entry.expect("a file"));
    let mut files: Vec<(u64, PathBuf)> =
        files.map(|entry| (entry.metadata().map_or(0, |metadata| metadata.len()), entry.path())).collect();
    files.retain(|(bytes, path)| *bytes > FILE_BYTES_MIN && path.extension().is_some_and(|end| end == "sst"));
    files.sort();
    let rotten: Vec<_> = files.into_iter().rev().take(ROTTEN).collect();
    assert_eq!(rotten.len(), ROTTEN, "{rotten:?}");
    for (bytes, path) in &rotten {
        let mut content = fs::read(path).expect("a table file");
        let middle = usize::try_from(bytes / 2).expect("a small file");
        content[middle..middle + 100].fill(0xA5);
        fs::write(path, content).expect("a file of our own");
    }

    // It serves, and is right: what it cannot read itself, the others have.
    cluster.start_node(1);
    cluster.all_connected();
    all_right(&cluster);
    let damaged = cluster.door(1).metric("quorate_damaged_families");
    assert!(damaged >= 1.0, "{damaged} damaged families are known; {ROTTEN} files are");
    for door in [cluster.door(0), cluster.door(2)] {
        assert_eq!(door.metric("quorate_damaged_families").to_bits(), 0.0_f64.to_bits(), "it does not spread");
    }
    // Writes go on, and so does the node.
    for key in 0..20 {
        cluster.door(1).put(&item("rot", &format!("after {key}")), None, b"after").expect(200);
    }
    cluster.run_still(&[0, 1, 2]);

    stop(&mut cluster, 1);
    cluster.start_node(1);
    cluster.linked(&[0, 1, 2]);
    let log = cluster.nodes[1].log();
    assert!(log.contains("was rebuilt from what can be read"), "{log}");
    // Its answers do not count until exchanges have brought back what is missing. That may be soon.
    assert!(log.contains("this node may have lost acknowledged writes"), "{log}");
    assert!(cluster.path("n2/quarantine").is_dir(), "the damaged files are set aside");
    assert_eq!(cluster.door(1).metric("quorate_damaged_families").to_bits(), 0.0_f64.to_bits());
    all_right(&cluster);

    // It is repaired: what was missing is back, and another node may go.
    until("n2 is believed again", || {
        let status = cluster.status(1);
        if status["node"]["unverified"] == false { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.all_connected();
    cluster.nodes[0].kill();
    for door in [cluster.door(1), cluster.door(2)] {
        all_right_at(&door);
    }
}

/// The table files of a node that is stopped.
fn tables(cluster: &Cluster, node: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.path(&format!("{node}/rocksdb"))).expect("the node's data");
    let files = files.map(|entry| entry.expect("a file").path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect()
}

/// Where these bytes begin in a file, from the front.
fn places(content: &[u8], bytes: &[u8]) -> Vec<usize> {
    content.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes).map(|(at, _)| at).collect()
}

/// The name of a write, so that it is found again on the disk.
fn write_id(key: usize) -> [u8; 16] {
    let mut id = [0xc5; 16];
    for (at, byte) in id.iter_mut().enumerate() {
        *byte = u8::try_from((key * 31 + at * 77 + key * at * 13) % 251).expect("a remainder of 251");
    }
    id
}

fn put_named(door: &Door, target: &str, key: usize) {
    let id = format!("{:032x}", u128::from_be_bytes(write_id(key)));
    let written = door.ask("PUT", target, &[("quorate-write-id", id.as_str())], &value(key));
    written.expect(200);
}

/// A node whose change log was damaged did not start. systemd's second attempt went well, because the first had noted
/// the damage; whoever starts nodes by hand was told to see to the disk.
#[test]
fn damaged_change_log_does_not_end_the_first_start() {
    let mut cluster = Cluster::start(Shape::SMALL);
    let items = 0..200;
    for key in items.clone() {
        put_named(&cluster.door(key % 3), &format!("{}?w=3", item("rot", &key.to_string())), key);
    }
    stop(&mut cluster, 1);
    // A write's name is in its item, and behind all items in the change log.
    let mut rotten = 0;
    for path in tables(&cluster, "n2") {
        // Each is rebuilt before the node serves, and a busy disk needs seconds for one.
        if rotten == 12 {
            break;
        }
        let mut content = fs::read(&path).expect("a table file");
        let last = items.clone().filter_map(|key| match places(&content, &write_id(key)).as_slice() {
            [_, .., last] => Some(*last),
            _ => None,
        });
        if let Some(at) = last.max() {
            content[at..at + 8].fill(0xA5);
            fs::write(path, content).expect("a file of our own");
            rotten += 1;
        }
    }
    assert!(rotten > 10, "{rotten} change logs were found");

    cluster.start_node(1);
    cluster.all_connected();
    cluster.run_still(&[0, 1, 2]);
    let log = cluster.nodes[1].log();
    println!("{rotten} logs damaged, {} rebuilt", log.matches("was rebuilt from what can be read").count());
    assert!(log.contains("was rebuilt from what can be read"), "{log}");
    for door in cluster.doors() {
        for key in items.clone() {
            let answer = door.get(&item("rot", &key.to_string())).expect(200);
            assert!(answer.body == value(key), "item {key} at {}", door.address);
        }
    }
}

/// What is done to the hints of a node that is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Harm {
    /// One record has a flipped bit, another one is for a node that nobody knows.
    Records,
    /// A block of the table file cannot be read.
    Block,
}

/// Changes the records of hints, as a program that has the database open. How many there are.
fn harm_records(path: &Path) -> usize {
    let mut options = Options::default();
    // As the node has it.
    options.set_track_and_verify_wals_in_manifest(true);
    let names = DB::list_cf(&options, path).expect("a database");
    let families = names.iter().map(|name| ColumnFamilyDescriptor::new(name, Options::default()));
    let db = DB::open_cf_descriptors(&options, path, families).expect("nobody else has it open");
    let hints = db.cf_handle("hints").expect("every node has hints");
    let rows = db.iterator_cf(&hints, IteratorMode::From(&[KeyKind::Hint as u8], rocksdb::Direction::Forward));
    let rows: Vec<_> = rows.map(|row| row.expect("a readable row")).collect();
    let [(rotten, record), (homeless, kept), ..] = rows.as_slice() else { panic!("two hints at least: {rows:?}") };
    let mut damaged = record.to_vec();
    *damaged.last_mut().expect("a record") ^= 1;
    db.put_cf(&hints, rotten, damaged).expect("a write");
    let key = ItemKey::from_hint_bytes(homeless.to_vec().into()).expect("the key of a hint");
    let (_, partition, of) = key.hint_parts().expect("the key of a hint");
    db.delete_cf(&hints, homeless).expect("a write");
    db.put_cf(&hints, of.hinted(NodeId::new(999), partition).as_bytes(), kept).expect("a write");
    db.flush_cf(&hints).expect("a flush");
    rows.len()
}

/// The table files of hints. By chance others have the same bytes: a list of members has their ids, behind any byte.
fn tables_of_hints(path: &Path) -> Vec<PathBuf> {
    let db = DB::open_cf_for_read_only(&Options::default(), path, ["hints"], false).expect("a database");
    let files = db.live_files().expect("its files").into_iter().filter(|file| file.column_family_name == "hints");
    files.map(|file| path.join(file.name.trim_start_matches('/'))).collect()
}

fn sum(doors: &[Door], name: &str) -> f64 {
    doors.iter().map(|door| door.metric(name)).sum()
}

/// One hint that cannot go home kept the tombstones of its partition on all disks for ever, and one that could not be
/// read at a start ended the node, every time.
fn hint_that_cannot_go_home_blocks_nobody(harm: Harm) {
    const ITEMS: usize = 60;
    let mut cluster = Cluster::start(Shape::FIVE);
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    for key in 0..ITEMS {
        put_named(&cluster.door(key % 3), &item("kept", &key.to_string()), key);
    }
    let pending = |node: usize| cluster.door(node).metric("quorate_hints_pending");
    let keeper = (0..3).max_by(|a, b| pending(*a).total_cmp(&pending(*b))).expect("three nodes");
    let kept = pending(keeper);
    assert!(kept >= 2.0, "n{} keeps {kept} hints", keeper + 1);
    stop(&mut cluster, keeper);
    let data = cluster.path(&format!("n{}/rocksdb", keeper + 1));
    match harm {
        Harm::Records => assert!(harm_records(&data) >= 2),
        Harm::Block => {
            let id = |text: &serde_json::Value| {
                let id = u128::from_str_radix(text.as_str().expect("an id"), 16).expect("hexadecimal digits");
                [&[KeyKind::Hint as u8][..], &id.to_be_bytes()].concat()
            };
            let status = cluster.status((keeper + 1) % 3);
            let homes: Vec<_> =
                status["nodes"].as_array().expect("members").iter().map(|node| id(&node["id"])).collect();
            let mut rotten = 0;
            for path in tables_of_hints(&data) {
                let mut content = fs::read(&path).expect("a table file");
                let hint = homes.iter().find_map(|home| places(&content, home).first().copied());
                if let Some(at) = hint {
                    content[at + 20..at + 28].fill(0xA5);
                    fs::write(path, content).expect("a file of our own");
                    rotten += 1;
                }
            }
            assert!(rotten > 0, "the hints are in some table file");
        }
    }
    cluster.start_node(keeper);
    cluster.start_node(3);
    cluster.start_node(4);
    cluster.all_connected();
    let doors = cluster.doors();
    until("nobody keeps a hint any more", || {
        let pending = sum(&doors, "quorate_hints_pending");
        if pending == 0.0 { Ok(()) } else { Err(format!("{pending} hints")) }
    });
    let astray = cluster.door(keeper).metric("quorate_hints_astray_total");
    let log = cluster.nodes[keeper].log();
    match harm {
        Harm::Records => {
            assert!((astray - 2.0).abs() < 0.1, "{astray}\n{log}");
            assert!(log.contains("a hint is damaged") && log.contains("a hint's home is no member"), "{log}");
        }
        Harm::Block => assert!(log.contains("was rebuilt from what can be read"), "{log}"),
    }
    // Their writes are all there, at their homes too.
    until("all three copies of every item agree", || {
        for key in 0..ITEMS {
            let answer =
                cluster.door(3).get(&format!("{}?quorum=strict&r=3&timeout_ms=2000", item("kept", &key.to_string())));
            if answer.status != 200 || answer.body != value(key) {
                return Err(format!("{key}: {answer}"));
            }
        }
        Ok(())
    });
    // And what is deleted goes, in every partition.
    let before = sum(&doors, "quorate_reaped_total");
    for key in 0..ITEMS {
        cluster.door(key % 5).ask("DELETE", &item("kept", &key.to_string()), &[], &[]).expect(200);
    }
    until("every tombstone is reaped by its three owners", || {
        let reaped = sum(&doors, "quorate_reaped_total") - before;
        if reaped >= 3.0 * ITEMS as f64 { Ok(()) } else { Err(format!("{reaped} of {}", 3 * ITEMS)) }
    });
}

#[test]
fn hint_that_rotted_or_has_no_home_blocks_no_reaping() {
    hint_that_cannot_go_home_blocks_nobody(Harm::Records);
}

#[test]
fn damaged_block_of_hints_neither_ends_a_start_nor_blocks_reaping() {
    hint_that_cannot_go_home_blocks_nobody(Harm::Block);
}
