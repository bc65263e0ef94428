//! The change feed through `quorate watch`: cursors, and mirrors of tables under faults and cluster changes.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_client::Client;
use quorate_model::feed::WatchCursor;
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

use crate::rebalance::{change, wait_until_done};
use crate::support::{
    ClusterOptions, CommandOutput, PROGRAM, Process, Signal, TOKEN, TestCluster, address, runtime, shell,
};
use crate::{DEADLINE, deletes, poll, wait_for, wait_for_slowly, wait_for_within};

/// The sorted values of each key.
type Contents = BTreeMap<String, Vec<String>>;

/// A `quorate watch --snapshot` with a cursor file, whose runs append to one output file.
pub(crate) struct Watcher {
    process: Process,
    table: &'static str,
    output: std::path::PathBuf,
}

impl Watcher {
    /// Starts the command, and waits for the end of its snapshot.
    pub(crate) fn start(cluster: &TestCluster, profile: &str, table: &'static str) -> Self {
        let output = cluster.path(&format!("{table}.jsonl"));
        let line = format!("--profile {profile} watch --table {table} --snapshot --cursor-file {table}.cursor");
        let mut watcher = Self { process: Process::new(line.split(' '), &cluster.path(""), &output), table, output };
        watcher.resume();
        watcher
    }

    /// Starts over until all logs have replied in time. A late one counts as lost, so the cursor would not survive
    /// another loss.
    fn start_with_all_logs(cluster: &TestCluster, table: &'static str) -> Self {
        wait_for("a watch begins with all logs", || {
            let mut watcher = Self::start(cluster, "client.toml", table);
            let log = watcher.process.log();
            let checkpoint = parse(log.lines().find(|line| line.starts_with('{')).expect("there is a checkpoint"));
            let cursor: WatchCursor = text(&checkpoint["cursor"]).parse().expect("the cursor is valid");
            let cursor = format!("{cursor:?}");
            if cursor.contains("lost: None") {
                return Ok(watcher);
            }
            watcher.stop(Signal::TERM);
            fs::remove_file(watcher.output.with_extension("cursor")).expect("failed to remove the cursor");
            fs::remove_file(&watcher.output).expect("failed to remove the output");
            Err(cursor)
        })
    }

    pub(crate) fn resume(&mut self) {
        self.process.start();
        self.process.wait_for_log("\"snapshot\":false");
    }

    /// Returns the changes of all runs.
    fn changes(&self) -> Vec<Json> {
        changes(&fs::read_to_string(&self.output).expect("failed to read the output"))
    }

    /// Returns the table as the changes describe it.
    fn mirror(&self) -> Contents {
        let latest: Contents = self.changes().iter().map(|change| (text(&change["key"]), values(change))).collect();
        latest.into_iter().filter(|(_, values)| !values.is_empty()).collect()
    }

    /// Waits until the mirror equals an export of the table, and returns its number of keys.
    pub(crate) fn wait_for_mirror(&mut self, cluster: &TestCluster, profile: &str) -> usize {
        wait_for_slowly("the mirror equals the table", || {
            assert!(self.process.is_running(), "the watch has ended");
            let export = cluster.command(profile).args(["export", "--table", self.table]).run().expect_code(0);
            let mut table = Contents::new();
            for item in export.item_lines().iter().map(|line| parse(line)) {
                table.entry(text(&item["key"])).or_default().push(text(&item["value"]));
            }
            for values in table.values_mut() {
                values.sort();
            }
            let mirror = self.mirror();
            let differs = table.keys().chain(mirror.keys()).find(|key| table.get(*key) != mirror.get(*key));
            differs
                .map_or(Ok(table.len()), |key| Err(format!("{key} is {:?}, not {:?}", mirror.get(key), table.get(key))))
        })
    }

    /// Waits until the last change of `key` has these values, and a later checkpoint is in the cursor file.
    fn wait_for_values(&mut self, key: &str, expected: &[&str]) {
        wait_for_within(2 * DEADLINE, &format!("{key} is {expected:?}"), || {
            assert!(self.process.is_running(), "the watch has ended");
            let log = self.process.log();
            let last = changes(&log).into_iter().rfind(|change| change["key"] == key);
            let saved = fs::read_to_string(self.output.with_extension("cursor")).expect("failed to read the cursor");
            let is_saved = log.lines().last().is_some_and(|line| line.contains(saved.trim()));
            if last.is_some_and(|change| values(&change) == expected) && is_saved { Ok(()) } else { Err(log) }
        });
    }

    pub(crate) fn stop(&mut self, signal: Signal) {
        self.process.signal(signal);
        assert_eq!(self.process.wait().code(), (signal != Signal::KILL).then_some(0));
    }
}

fn parse(line: &str) -> Json {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("invalid line {line:?}: {error}"))
}

fn text(json: &Json) -> String {
    json.as_str().expect("expected a string").to_owned()
}

/// Returns the changes among the complete lines of `output`.
fn changes(output: &str) -> Vec<Json> {
    let lines = output.split_inclusive('\n').filter(|line| line.starts_with('{') && line.ends_with('\n'));
    lines.map(parse).filter(|line| line["type"] == "change").collect()
}

/// Returns the sorted values of a change.
fn values(change: &Json) -> Vec<String> {
    let decode = |version: &Json| STANDARD.decode(text(&version["value"])).expect("expected base64");
    let versions = change["versions"].as_array().expect("expected an array");
    assert_eq!(change["deleted"], versions.is_empty());
    let mut values: Vec<_> =
        versions.iter().map(|version| String::from_utf8_lossy(&decode(version)).into_owned()).collect();
    values.sort();
    values
}

/// Returns the cursor in the last line of a successful watch.
fn last_cursor(output: CommandOutput) -> String {
    text(&parse(output.expect_code(0).text().lines().last().expect("expected a checkpoint"))["cursor"])
}

fn single_node() -> TestCluster {
    TestCluster::start(ClusterOptions { nodes: 1, shards: 2, partitions: 2, ..ClusterOptions::SMALL })
}

/// Starts the first three of `nodes` nodes as a cluster in which an emptied node rejoins by itself.
fn start_with_seeds(nodes: usize) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes, shards: 2, partitions: 8, ..ClusterOptions::SMALL });
    let seeds: Vec<String> = (0..3).map(|node| cluster.address(node).to_string()).collect();
    (0..3).for_each(|node| cluster.nodes[node].set_env("QUORATE_SEEDS", seeds.join(",")));
    cluster.launch_first(3, &[]);
    cluster
}

fn replace_disk(cluster: &mut TestCluster, node: usize) {
    crate::rejoin::restart_empty(cluster, node);
    cluster.wait_ready(&[0, 1, 2]);
}

/// Puts a value or deletes the item, and repeats that until it is acknowledged.
fn write(runtime: &Runtime, client: &Client, table: &str, key: &str, value: Option<&str>) {
    wait_for("a write is acknowledged", || {
        let item = address(table, key);
        let write = if let Some(value) = value { client.put(item, value.to_owned()) } else { client.delete(item) };
        runtime.block_on(write.send()).map_err(|error| error.to_string())
    });
}

#[test]
fn watch_resumes_from_its_cursor_and_refuses_a_wrong_one() {
    const WATCH: &str = "watch --table t --prefix eu/ --snapshot --cursor-file cursor --exit-after";
    let cluster = single_node();
    for line in ["put eu/old 1", "put us/old 1", "put eu/gone 1", "delete eu/gone"] {
        cluster.as_app(&format!("{line} --table t")).expect_code(0);
    }
    let snapshot = cluster.as_app(&format!("{WATCH} snapshot"));
    let [old] = &changes(&snapshot.text())[..] else { panic!("{snapshot}") };
    let mut expected = cluster.as_app("get eu/old --table t --json").json();
    let fields = [("type", json!("change")), ("key", json!("eu/old")), ("sort", json!("")), ("deleted", json!(false))];
    for (name, value) in fields {
        expected[name] = value;
    }
    assert_eq!(*old, expected);
    let cursor = last_cursor(snapshot);
    assert_eq!(fs::read_to_string(cluster.path("cursor")).unwrap(), format!("{cursor}\n"));

    // The key is "eu/" and the byte 255.
    for line in ["put us/new 2", "put ZXUv/w== 2 --sort /g== --base64"] {
        cluster.as_app(&format!("{line} --table t")).expect_code(0);
    }
    let by_argument = format!("watch --table t --base64 --prefix ZXUv --cursor {cursor} --exit-after 1");
    for line in [&format!("{WATCH} 1"), &by_argument] {
        let output = cluster.as_app(line).expect_code(0);
        let [new] = &changes(&output.text())[..] else { panic!("{output}") };
        assert_eq!([&new["key_base64"], &new["sort_base64"]], ["ZXUv/w==", "/g=="]);
    }

    for (line, reason) in [("--table u --prefix eu/", "belongs to table"), ("--table t", "another prefix")] {
        cluster.as_app(&format!("watch {line} --cursor-file cursor")).expect_code(2).expect_stderr(&[reason]);
    }
    for contents in ["", &cursor[..cursor.len() - 4]] {
        cluster.write("cursor", contents);
        cluster.as_app(&format!("{WATCH} 0")).expect_code(2).expect_stderr(&["invalid cursor", "remove that file"]);
        assert_eq!(fs::read_to_string(cluster.path("cursor")).unwrap(), contents);
    }
    cluster.as_app(&format!("watch --prefix {}", "k".repeat(1_025))).expect_code(2).expect_stderr(&["1024"]);
}

/// Regression test: the checkpoints of a watch that reached one node looked like those of a healthy one.
#[test]
#[ignore = "system"]
fn checkpoints_show_the_lag_while_two_of_three_nodes_hang() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let watcher = Watcher::start(&cluster, "client.toml", "t");
    let wait_until_blind = |is_blind: bool| {
        wait_for("the last checkpoint shows the state of the watch", || {
            let log = watcher.process.log();
            let last = parse(log.lines().rfind(|line| line.ends_with('}')).unwrap());
            let lags = last["lag_ms"].as_u64().unwrap() > 4_000;
            if lags == is_blind && last["cut_off"] == is_blind { Ok(()) } else { Err(log) }
        });
    };
    cluster.nodes[1].signal(Signal::STOP);
    cluster.nodes[2].signal(Signal::STOP);
    wait_until_blind(true);
    cluster.nodes[1].signal(Signal::CONT);
    cluster.nodes[2].signal(Signal::CONT);
    wait_until_blind(false);
}

/// Regression test: no watch could begin while a site with two nodes was lost.
#[test]
#[ignore = "system"]
fn watch_begins_while_two_of_five_nodes_are_down() {
    let mut cluster = TestCluster::start(ClusterOptions { nodes: 5, ..ClusterOptions::SMALL });
    cluster.nodes[3].kill();
    cluster.nodes[4].signal(Signal::STOP);
    let curl = format!("curl -sN --max-time 3 --oauth2-bearer {TOKEN} http://{}/v1/watch/t", cluster.ports.http(0));
    poll("a watch over HTTP begins within the default timeout", || shell(&curl, &cluster.path("")).text())
        .until(|events| events.contains("event: checkpoint"));
    let cursor = last_cursor(cluster.as_app("watch --table t --exit-after 0"));
    cluster.start_node(3);
    cluster.as_app(&format!("watch --table t --cursor {cursor}")).expect_code(9);
}

#[test]
#[ignore = "system"]
fn watch_ends_on_a_signal_or_a_closed_pipe_without_passing_unwritten_changes() {
    let cluster = single_node();
    let mut watcher = Watcher::start(&cluster, "client.toml", "t");
    cluster.as_app("watch --table t --cursor-file t.cursor").expect_code(1).expect_stderr(&["another process"]);
    watcher.stop(Signal::INT);
    let cursor = fs::read(cluster.path("t.cursor")).unwrap();

    // The line of this value does not fit into a pipe.
    cluster.http(0).put("/v1/kv/t/large", None, &vec![b'v'; 256 << 10]).expect(200);
    for is_signaled in [true, false] {
        let mut command = Command::new(PROGRAM);
        command.args("--profile client.toml watch --table t --cursor-file t.cursor".split(' '));
        let mut child = command.current_dir(cluster.path("")).stdout(Stdio::piped()).spawn().unwrap();
        let pipe = child.stdout.take().unwrap();
        poll("the pipe fills", || rustix::io::ioctl_fionread(&pipe).unwrap()).until(|bytes| *bytes >= 8_192);
        match is_signaled {
            true => rustix::process::kill_process(rustix::process::Pid::from_child(&child), Signal::TERM).unwrap(),
            false => drop(pipe),
        }
        assert!(wait_for("the watch ends", || child.try_wait().unwrap().ok_or_else(String::new)).success());
        assert_eq!(fs::read(cluster.path("t.cursor")).unwrap(), cursor);
    }
}

#[test]
#[ignore = "system"]
fn cursor_of_another_cluster_is_refused() {
    let mut cluster = single_node();
    let watch = format!("watch --cursor {}", last_cursor(cluster.as_app("watch --exit-after 0")));
    single_node().as_app(&watch).expect_code(2).expect_stderr(&["belongs to another cluster"]);

    // The same certificates give a new cluster the same cluster ID and node IDs.
    cluster.kill_and_wipe(0);
    cluster.launch();
    cluster.as_app(&watch).expect_code(2).expect_stderr(&["belongs to another cluster"]);
}

#[test]
#[ignore = "system"]
fn expiry_is_delivered() {
    let mut cluster = deletes::start(3, "1h");
    let mut watchers = ["t.cas", "t"].map(|table| Watcher::start(&cluster, "client.toml", table));
    for watcher in &mut watchers {
        cluster.as_app(&format!("put k v --ttl 10m --table {}", watcher.table)).expect_code(0);
        watcher.wait_for_values("k", &["v"]);
        assert!(watcher.changes()[0]["versions"][0]["expires_at"].is_string());
    }
    // A request that finds a linearizable item expired deletes it at once.
    cluster.as_app("put short v --ttl 2s --table t.cas").expect_code(0);
    wait_for_slowly("the value expires", || cluster.as_app("get short --table t.cas").check_code(4));
    watchers[0].wait_for_values("short", &[]);

    // The clocks jump by 20 minutes.
    cluster.nodes.iter_mut().for_each(|node| node.signal(Signal::USR1));
    for watcher in &mut watchers {
        watcher.wait_for_values("k", &[]);
    }
}

/// No read shows the purged delete, so the watch has to wait until it is two minutes old.
#[test]
#[ignore = "soak"]
fn delete_is_delivered_after_its_tombstone_is_gone() {
    let cluster = deletes::start(3, "1s");
    let mut watcher = Watcher::start(&cluster, "client.toml", "default");
    cluster.as_app("put k v -w 3").expect_code(0);
    watcher.wait_for_values("k", &["v"]);
    watcher.stop(Signal::TERM);
    cluster.as_app("delete k").expect_code(0);
    deletes::wait_until_purged(&cluster);
    watcher.resume();
    watcher.wait_for_values("k", &[]);
}

#[test]
#[ignore = "system"]
fn two_lost_logs_expire_the_cursor() {
    let mut cluster = start_with_seeds(3);
    let mut watcher = Watcher::start(&cluster, "client.toml", "t");
    watcher.stop(Signal::TERM);
    let before = fs::read(cluster.path("t.cursor")).unwrap();
    cluster.as_app("put k v --table t").expect_code(0);
    replace_disk(&mut cluster, 0);
    watcher.resume();
    watcher.wait_for_values("k", &["v"]);

    replace_disk(&mut cluster, 1);
    assert_eq!(watcher.process.wait().code(), Some(9));
    cluster.write("t.cursor", before);
    let output = cluster.as_app("watch --table t --snapshot --cursor-file t.cursor");
    output.expect_code(9).expect_stderr(&["the cursor has expired", "remove that file"]);

    fs::remove_file(cluster.path("t.cursor")).unwrap();
    watcher.resume();
    watcher.wait_for_values("k", &["v"]);
}

/// A node returns with a stale copy and an unread log, and a new node receives copies of all items.
#[test]
#[ignore = "system"]
fn node_down_or_moved_does_not_rewind() {
    let mut cluster = start_with_seeds(4);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let put = |key: &str, value: u8| write(&runtime, &client, "t", key, Some(&value.to_string()));
    (0..20).for_each(|key| put(&format!("idle{key}"), 0));
    let mut watcher = Watcher::start(&cluster, "client.toml", "t");
    watcher.wait_for_mirror(&cluster, "client.toml");
    watcher.stop(Signal::TERM);
    put("k", 1);
    cluster.nodes[0].kill();
    put("k", 2);
    watcher.resume();
    watcher.wait_for_values("k", &["2"]);

    cluster.nodes[1].kill();
    watcher.process.wait_for_log("warning: the change feed is delayed");
    cluster.start_node(0);
    put("k", 3);
    watcher.wait_for_values("k", &["3"]);
    cluster.start_node(1);
    cluster.wait_ready(&[0, 1, 2]);

    // A new process has no memory of the states that were delivered.
    watcher.stop(Signal::TERM);
    watcher.resume();
    cluster.start_node(3);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    wait_until_done(&cluster);
    put("k", 4);
    watcher.wait_for_values("k", &["4"]);
    let moved = changes(&watcher.process.log());
    assert!(moved.iter().all(|change| change["key"] == "k"), "{moved:?}");
    let states: Vec<_> = watcher.changes().iter().filter(|change| change["key"] == "k").map(values).collect();
    assert!(states.is_sorted(), "{states:?}");
}

/// The leave follows the loss of a disk within two minutes, so the cursors would expire if it were a loss too.
#[test]
#[ignore = "system"]
fn mirror_equals_its_table_after_kills_a_lost_disk_and_ring_changes() {
    const TABLES: [&str; 2] = ["t", "t.cas"];
    let mut cluster = start_with_seeds(4);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let rounds = AtomicUsize::new(0);
    // No key is written after a few rounds, so a later change cannot hide a skipped one.
    let write_round = || {
        let round = rounds.load(Ordering::Relaxed);
        for table in TABLES {
            write(&runtime, &client, table, &round.to_string(), Some("first"));
            let value = round.is_multiple_of(2).then(|| "second".to_owned());
            write(&runtime, &client, table, &round.saturating_sub(10).to_string(), value.as_deref());
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    };
    let wait_for_writes = || {
        let target = rounds.load(Ordering::Relaxed) + 20;
        wait_for("the writer advances", || {
            (rounds.load(Ordering::Relaxed) >= target).then_some(()).ok_or_else(String::new)
        });
    };
    let mut watchers = thread::scope(|scope| {
        // The writer stops when this is dropped, even by a panic.
        let running = Arc::new(());
        let is_running = Arc::downgrade(&running);
        scope.spawn(move || {
            while is_running.strong_count() > 0 {
                write_round();
                // This limits the load, and synchronizes nothing.
                thread::sleep(crate::POLL_INTERVAL);
            }
        });
        wait_for_writes();
        let mut watchers = TABLES.map(|table| Watcher::start_with_all_logs(&cluster, table));
        for node in 0..3 {
            cluster.nodes[node].kill();
            watchers[node % 2].stop(Signal::KILL);
            wait_for_writes();
            watchers[node % 2].resume();
            cluster.start_node(node);
            cluster.wait_ready(&[0, 1, 2]);
        }
        // The lost disk has entries that the watchers have not read.
        for watcher in &mut watchers {
            watcher.stop(Signal::KILL);
        }
        wait_for_writes();
        replace_disk(&mut cluster, 1);
        watchers.iter_mut().for_each(Watcher::resume);
        cluster.start_node(3);
        change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
        wait_until_done(&cluster);
        change(&cluster, &["--remove", "n3"]);
        wait_until_done(&cluster);
        wait_for_writes();
        watchers
    });
    assert!(cluster.nodes[2].wait().success());
    for watcher in &mut watchers {
        watcher.stop(Signal::TERM);
        write(&runtime, &client, watcher.table, "last", Some("first"));
        watcher.resume();
        assert!(watcher.wait_for_mirror(&cluster, "client.toml") > 50);
    }
}
