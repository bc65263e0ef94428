//! A disk that comes back as it once was, after a backup, a power cut or a snapshot, and one that is there twice. All
//! of them look whole.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_protocol::types::Durability;
use quorate_storage::{Store, StoreOptions};

use crate::support::cluster::{Cluster, Shape, text_of};
use crate::support::http::{Door, item};
use crate::support::process::{Process, Signal};
use crate::until;

const TABLE: &str = "disks";

/// Key to value.
type Acknowledged = BTreeMap<String, String>;

/// Writes items whose three copies are all acknowledged.
fn write(door: &Door, keys: std::ops::Range<usize>, kept: &mut Acknowledged) {
    keys.for_each(|key| write_one(door, key, 3, kept));
}

/// Writes an item until so many copies are acknowledged. A node that has just been stopped, or is just coming back,
/// does not confirm at once; a retry with the same id is the same write.
fn write_one(door: &Door, key: usize, copies: usize, kept: &mut Acknowledged) {
    let (key, value) = (format!("key {key}"), format!("value {key} by {}", door.address));
    let target = format!("{}?quorum=strict&w={copies}", item(TABLE, &key));
    let mut id = None;
    until("all copies are acknowledged", || {
        let headers: Vec<(&str, &str)> = id.iter().map(|id: &String| ("quorate-write-id", id.as_str())).collect();
        let answer = door.try_ask("PUT", &target, &headers, value.as_bytes())?;
        if answer.status == 200 {
            return Ok(());
        }
        id = id.take().or_else(|| answer.header("quorate-write-id").map(str::to_owned));
        Err(answer.to_string())
    });
    kept.insert(key, value);
}

fn all_there(door: &Door, kept: &Acknowledged) {
    for (key, value) in kept {
        let answer = door.get(&item(TABLE, key)).expect(200);
        assert_eq!(String::from_utf8_lossy(&answer.body), *value, "{key} of {} at {}", kept.len(), door.address);
        assert_eq!(answer.header("quorate-versions"), Some("1"), "{key} at {}", door.address);
    }
}

/// Copies a directory of files and directories, but for the lock of the process that has it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory of our own");
    for entry in fs::read_dir(from).expect("a data directory") {
        let entry = entry.expect("an entry of it");
        let target = to.join(entry.file_name());
        match entry.file_type().expect("a type").is_dir() {
            true => copy(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).expect("a file to be copied")),
        }
    }
}

/// What a snapshot of the volume would be: the process stands still meanwhile.
fn snapshot(cluster: &mut Cluster, node: usize, from: &str, to: &str) {
    cluster.nodes[node].signal(Signal::STOP);
    copy(&cluster.path(from), &cluster.path(to));
    cluster.nodes[node].signal(Signal::CONT);
}

/// With n3's copies gone and its word believed, R = 2 of n1 (which was down) and n3 would say "not found".
fn is_noticed_and_made_whole(cluster: &mut Cluster, kept: &Acknowledged) {
    cluster.nodes[2].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("the data directory of a dead node");
    copy(&cluster.path("n3.old"), &cluster.path("n3"));
    cluster.start_node(2);
    cluster.nodes[2].says("an older copy of it: until its copies are restored");
    until("n3 is believed again", || {
        let status = cluster.status(2);
        let trusted = status["node"]["unverified"] == false;
        if trusted { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.all_connected();
    // It has all that it had acknowledged since: any other may go.
    cluster.nodes[0].kill();
    for node in [1, 2] {
        all_there(&cluster.door(node), kept);
    }
    cluster.start_node(0);
    cluster.all_connected();
    // And that is over: the next start is one like any other.
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.all_connected();
    assert!(!cluster.nodes[2].log().contains("older copy"), "{}", cluster.nodes[2].log());
    all_there(&cluster.door(2), kept);
}

#[test]
fn older_copy_of_a_disk_is_noticed_and_made_whole_before_it_counts() {
    let mut cluster = Cluster::start(Shape::SAFE);
    let mut kept = Acknowledged::new();
    write(&cluster.door(0), 0..20, &mut kept);
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.all_connected();

    // From the very process that ended.
    let mut keys = 20..;
    renew_life_of_n3(&cluster, || write_one(&cluster.door(0), keys.next().expect("no end"), 3, &mut kept));
    is_noticed_and_made_whole(&mut cluster, &kept);

    // And from an earlier start, by a copy that has been noticed once itself.
    fs::remove_dir_all(cluster.path("n3.old")).expect("a directory of our own");
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.all_connected();
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.all_connected();
    write(&cluster.door(1), 1000..1040, &mut kept);
    is_noticed_and_made_whole(&mut cluster, &kept);
}

#[test]
fn second_process_on_a_clone_of_a_disk_is_refused_and_told_why() {
    let mut cluster = Cluster::start(Shape::SAFE);
    let mut kept = Acknowledged::new();
    write(&cluster.door(0), 0..20, &mut kept);
    // Both processes begin at the same state, and so have the same boot generation.
    cluster.nodes[1].signal(Signal::TERM);
    assert_eq!(cluster.nodes[1].ended().code(), Some(0), "{}", cluster.nodes[1].log());
    copy(&cluster.path("n2"), &cluster.path("clone"));
    cluster.start_node(1);
    cluster.all_connected();

    let (http, control) = (cluster.ports.http(1).to_string(), cluster.ports.control(1).to_string());
    let config = cluster.config(1).replace("data_dir = \"n2\"", "data_dir = \"clone\"");
    let config = config.replace(&http, &cluster.ports.http(5).to_string());
    let config = config.replace(&control, &cluster.ports.control(5).to_string());
    fs::write(cluster.path("clone.toml"), config).expect("a configuration");
    let directory = cluster.path("");
    let arguments = ["server", "--config", &text_of(&cluster.path("clone.toml"))];
    let mut clone = Process::new(arguments, &directory, &cluster.path("clone.log"));
    clone.start();
    clone.says(" listens on ");
    let door = Door::new(cluster.ports.http(5));
    let generation = |status: &serde_json::Value| status["node"]["generation"].as_u64();
    until("the clone is told why it is let in nowhere", || {
        let status = door.try_ask("GET", "/v1/cluster/status", &[], &[])?;
        let text = status.to_string();
        let refused = text.matches("another process of node").count();
        if refused == 2 { Ok(()) } else { Err(text) }
    });
    let status = door.get("/v1/cluster/status").json();
    assert_eq!(generation(&status), generation(&cluster.status(1)), "only the process tells them apart");
    // It sees that its files are copies, so it does not believe them either.
    door.get("/readyz").refuses(503, "not_ready", &["may have lost acknowledged writes"]);
    // It can make no quorum, so nothing is acknowledged that the others do not have.
    let target = format!("{}?timeout_ms=500", item(TABLE, "clone"));
    door.put(&target, None, b"x").refuses(503, "quorum_not_met", &["of 2"]);
    door.get(&format!("{}?timeout_ms=500", item(TABLE, "key 0"))).refuses(503, "quorum_not_met", &["of 2"]);
    // The others and the first process go on.
    write(&cluster.door(1), 100..140, &mut kept);
    cluster.all_connected();

    // Without the first the clone is let in: it has missed writes, so it is made whole before it counts.
    cluster.nodes[1].kill();
    until("the clone says that it may lack writes", || {
        let log = clone.log();
        if log.contains("an older copy of it: until its copies are restored") { Ok(()) } else { Err(log) }
    });
    drop(clone);
    cluster.start_node(1);
    cluster.all_connected();
    for door in cluster.doors() {
        all_there(&door, &kept);
    }
}

/// Writes that n2 and n3 acknowledge while n1 is down.
fn write_without_n1(cluster: &mut Cluster, keys: std::ops::Range<usize>, kept: &mut Acknowledged) {
    cluster.nodes[0].kill();
    keys.for_each(|key| write_one(&cluster.door(2), key, 2, kept));
}

/// Writes until n3 has told the others that it went on.
fn renew_life_of_n3(cluster: &Cluster, mut write: impl FnMut()) {
    let renewals = || cluster.door(2).metric("quorate_life_renewals_total");
    let before = renewals();
    until("n3 has told the others that it went on", || {
        write();
        let now = renewals();
        if now >= before + 2.0 { Ok(()) } else { Err(format!("{now} renewals, {before} before the copy")) }
    });
}

/// Takes the files of a directory away and puts those of another in their place. The directory itself stays, as after a
/// power cut, or when a snapshot of the volume is put back: nothing there says that it was changed.
fn turn_back(cluster: &Cluster, node: &str, to: &str) {
    let (database, older) = (cluster.path(node).join("rocksdb"), cluster.path(to).join("rocksdb"));
    for entry in fs::read_dir(&database).expect("the database of a dead node") {
        fs::remove_file(entry.expect("an entry of it").path()).expect("RocksDB has files only");
    }
    copy(&older, &database);
}

/// How many of these a strict read through a node does not find. An honest "I cannot know" is no such answer.
fn hidden(door: &Door, kept: &Acknowledged) -> usize {
    let read = |key: &String| door.get(&format!("{}?quorum=strict&r=2&timeout_ms=500", item(TABLE, key)));
    kept.keys().map(read).filter(|answer| answer.status == 404).count()
}

/// With the one node down that has the writes, a strict read of the two others must not say "not found".
fn is_honest_until_n2_is_back(cluster: &mut Cluster, kept: &Acknowledged) {
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.linked(&[0, 2]);
    for node in [0, 2] {
        let door = cluster.door(node);
        let hidden = hidden(&door, kept);
        assert_eq!(hidden, 0, "of {} acknowledged writes, {} says, so many were never made", kept.len(), door.address);
        let key = kept.keys().next().expect("something was written");
        let refused = door.get(&format!("{}?quorum=strict&r=2&timeout_ms=500", item(TABLE, key)));
        refused.refuses(503, "quorum_not_met", &["of 2 answers"]);
    }
    cluster.start_node(1);
    cluster.all_connected();
    for door in cluster.doors() {
        all_there(&door, kept);
    }
}

/// No node runs, n2 alone has writes that were acknowledged, and n3 has the disk that it had before them.
fn all_down_and_n3_restored() -> (Cluster, Acknowledged) {
    let mut cluster = Cluster::start(Shape::SAFE);
    write(&cluster.door(0), 0..5, &mut Acknowledged::new());
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.all_connected();
    let mut kept = Acknowledged::new();
    write_without_n1(&mut cluster, 100..120, &mut kept);
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    fs::remove_dir_all(cluster.path("n3")).expect("the data directory of a dead node");
    copy(&cluster.path("n3.old"), &cluster.path("n3"));
    (cluster, kept)
}

#[test]
fn restored_disk_hides_nothing_while_the_one_node_that_knows_more_is_down() {
    let (mut cluster, kept) = all_down_and_n3_restored();
    is_honest_until_n2_is_back(&mut cluster, &kept);
}

#[test]
fn restored_disk_hides_nothing_after_starts_that_reached_nobody() {
    let (mut cluster, kept) = all_down_and_n3_restored();
    for _ in 0..2 {
        cluster.start_node(2);
        cluster.nodes[2].kill();
    }
    is_honest_until_n2_is_back(&mut cluster, &kept);
}

/// Nothing in the directory tells it: only n2 can, and it must, however often n3 was started meanwhile.
#[test]
fn snapshot_of_a_volume_is_told_from_the_present_after_starts_that_reached_nobody() {
    let mut cluster = Cluster::start(Shape::SAFE);
    let mut kept = Acknowledged::new();
    write(&cluster.door(0), 0..5, &mut kept);
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.all_connected();
    write_without_n1(&mut cluster, 100..120, &mut kept);
    let mut keys = 120..;
    renew_life_of_n3(&cluster, || write_one(&cluster.door(2), keys.next().expect("no end"), 2, &mut kept));
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    turn_back(&cluster, "n3", "n3.old");
    for _ in 0..2 {
        cluster.start_node(2);
        cluster.nodes[2].kill();
    }
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.nodes[2].says("an older copy of it: until its copies are restored");
    cluster.start_node(0);
    cluster.all_connected();
    // It has all that it had acknowledged: n2 may go.
    cluster.nodes[1].kill();
    all_there(&cluster.door(2), &kept);
}

#[test]
fn power_cut_without_sync_is_noticed_though_the_next_process_is_told_to_sync() {
    let mut cluster = Cluster::start(Shape::SMALL);
    write(&cluster.door(0), 0..5, &mut Acknowledged::new());
    // What has reached the disk by the time of the power cut.
    snapshot(&mut cluster, 2, "n3", "n3.old");
    cluster.all_connected();
    let mut kept = Acknowledged::new();
    write_without_n1(&mut cluster, 100..120, &mut kept);
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    turn_back(&cluster, "n3", "n3.old");
    forget_kernel_boot(&cluster.path("n3"));
    let config = cluster.config(2).replace("durability = \"os\"", "durability = \"sync\"");
    fs::write(cluster.path("n3.toml"), config).expect("a configuration");
    is_honest_until_n2_is_back(&mut cluster, &kept);
}

/// The machine has started again since the node's last process.
fn forget_kernel_boot(directory: &Path) {
    let options = StoreOptions {
        path: directory.to_owned(),
        block_cache_bytes: 8 << 20,
        item_cache_bytes: 1 << 20,
        write_buffer_bytes: 16 << 20,
        durability: Durability::Os,
        interval: Duration::from_secs(1),
        read_threads: 1,
        table_files_max: None,
    };
    let store = Store::open(options).expect("the directory of a dead node");
    store.meta().put_record("kernel-boot", b"another").expect("a record");
    store.close().expect("a store without shards");
}

#[test]
fn nodes_that_start_again_do_not_wait_for_one_that_is_gone() {
    let mut cluster = Cluster::start(Shape::SAFE);
    let mut kept = Acknowledged::new();
    write(&cluster.door(0), 0..20, &mut kept);
    cluster.nodes[1].kill();
    // One alone, cleanly and not.
    cluster.nodes[2].signal(Signal::TERM);
    assert_eq!(cluster.nodes[2].ended().code(), Some(0), "{}", cluster.nodes[2].log());
    cluster.start_node(2);
    cluster.connected(&[0, 2]);
    all_there(&cluster.door(2), &kept);
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.connected(&[0, 2]);
    all_there(&cluster.door(0), &kept);
    // And all that are left.
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    cluster.start_node(0);
    cluster.start_node(2);
    cluster.connected(&[0, 2]);
    for node in [0, 2] {
        all_there(&cluster.door(node), &kept);
    }
}
