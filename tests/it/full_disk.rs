//! Behavior of a node whose disk fills up: rejected writes, requests that still succeed, restarts and recovery.
//!
//! Most tests mount a small tmpfs, which requires root. CI runs as root.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;

use crate::access_web::s3_client;
use crate::clock_skew::set_clock;
use crate::support::cluster::NAMES;
use crate::support::s3::version_target;
use crate::support::{ClusterOptions, TestCluster, item_path, path_string};
use crate::{poll, poll_slowly, wait_for, wait_for_slowly};

/// Size of the disk. A new RocksDB database uses about 30 MiB.
const DISK_MIB: usize = 224;
/// Size of the file that the test deletes to free disk space.
const BALLAST_MIB: usize = 72;
const VALUE_BYTES: usize = 512 * 1024;
/// The time for which a node must reject values to count as full. Before that, it may still be freeing space.
const FULL_AFTER: Duration = Duration::from_secs(3);

/// A small tmpfs that is unmounted on drop.
pub(crate) struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    fn mount() -> Option<Self> {
        Self::mount_with(&format!("size={DISK_MIB}m"))
    }

    /// Mounts the file system. Prints a notice and returns `None` if this process cannot mount.
    pub(crate) fn mount_with(options: &str) -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-disk-").tempdir().expect("create a temporary directory");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", options, "none"]).arg(dir.path()).output();
        let rejected = match mounted {
            Ok(output) if output.status.success() => return Some(Self { dir }),
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        eprintln!("*** SKIPPED: cannot mount a tmpfs, so a full disk is NOT tested: {rejected}");
        None
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file of `bytes` bytes, stopping early if the disk is full.
    fn write_ballast(&self, name: &str, bytes: usize) {
        let mut file = File::create(self.path(name)).expect("create the ballast file");
        let block = vec![7; 64 * 1024];
        for _ in 0..bytes.div_ceil(block.len()) {
            if file.write_all(&block).is_err() {
                break;
            }
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a process left by a failed test may still have a file open.
        let unmounted = Command::new("umount").arg("-l").arg(self.dir.path()).status();
        assert!(unmounted.is_ok_and(|status| status.success()), "failed to unmount {}", self.dir.path().display());
    }
}

/// Returns an incompressible value that starts with `key`.
fn value(key: usize) -> Vec<u8> {
    let mut bytes = vec![0; VALUE_BYTES];
    let random = File::open("/dev/urandom").expect("open /dev/urandom");
    random.read_exact_at(&mut bytes, 0).expect("read /dev/urandom");
    bytes.splice(..8, key.to_be_bytes());
    bytes
}

/// Starts a cluster whose first nodes store their data on `disks`.
fn cluster_on(disks: &[&SmallDisk]) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions { durability: "sync", ..ClusterOptions::DEFAULT_RING });
    for (node, (name, disk)) in NAMES.iter().zip(disks).enumerate() {
        let config = cluster
            .config(node)
            .replace(&format!("data_dir = {name:?}"), &format!("data_dir = {:?}", path_string(&disk.path(name))));
        // At startup, RocksDB flushes the write-ahead log to table files before deleting it. All unflushed data must
        // therefore fit in the reserve.
        assert!(config.contains("write_buffers = \"64 MiB\""), "{config}");
        let config = config.replace("write_buffers = \"64 MiB\"", "write_buffers = \"16 MiB\"");
        cluster.write_config(node, config);
    }
    cluster.enable_dynamodb();
    cluster.launch_with(&[]);
    cluster
}

#[test]
#[ignore = "system"]
fn full_disk_forwards_puts_and_serves_reads_and_deletes() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&[&disk]);
    let (full, other) = (cluster.http(0), cluster.http(1));
    full.put(&format!("{}?w=3", item_path("full", "early")), None, b"early").expect(200);
    disk.write_ballast("ballast", BALLAST_MIB * 1024 * 1024);

    // Write until the node reaches its reserve, which happens well before the disk is completely full.
    let mut stored = 0;
    wait_for("the disk of n1 is nearly full", || {
        full.put(&item_path("full", &stored.to_string()), None, &value(stored)).expect(200);
        stored += 1;
        let level = cluster.status(0)["node"]["disk"].clone();
        if level == "normal" { Err(level.to_string()) } else { Ok(()) }
    });
    // Stay below the reserve even if a flush or a restart frees the write-ahead log.
    let space = rustix::fs::statvfs(disk.dir.path()).expect("measure the free space");
    let free = usize::try_from(space.f_bavail * space.f_frsize).expect("the disk is small");
    disk.write_ballast("margin", free.saturating_sub(36 << 20));
    full.put(&item_path("full", "forwarded"), None, b"forwarded").expect(200);
    assert_eq!(other.get(&item_path("full", "forwarded")).expect(200).body, b"forwarded");
    assert!(stored > 10, "only {stored} values were stored");
    let status = &cluster.status(0)["node"];
    assert!(status["disk"] == "reserve" || status["disk"] == "emergency", "{status}");
    assert!(full.metric("quorate_disk_full") > 0.0 && full.metric("quorate_disk_free_bytes") > 0.0);
    cluster.as_app("status").expect_code(0).expect_stdout(&["the disk of n1 is nearly full"]);

    // Reads and deletes still succeed, as do writes through other nodes.
    assert_eq!(full.get(&item_path("full", "early")).expect(200).body, b"early");
    full.request("DELETE", &item_path("full", "0"), &[], &[]).expect(200);
    full.get(&item_path("full", "0")).expect(404);
    other.put(&item_path("full", "through another"), None, b"fine").expect(200);

    // The node restarts normally with a nearly full disk.
    cluster.kill_and_restart(0);
    cluster.wait_connected(&[0, 1, 2]);
    full.put(&item_path("full", "more"), None, b"more").expect(200);
    assert_eq!(full.get(&item_path("full", "early")).expect(200).body, b"early");

    // The node accepts puts again after space is freed.
    fs::remove_file(disk.path("margin")).expect("remove the file");
    fs::remove_file(disk.path("ballast")).expect("remove the file");
    poll("n1 accepts puts again", || cluster.status(0)["node"]["disk"].clone()).until(|level| *level == "normal");
    assert!(full.metric("quorate_disk_full") < 1.0);
    cluster.wait_all_ready();
    full.put(&format!("{}?quorum=strict&w=3", item_path("full", "all three")), None, b"x").expect(200);
    for http in cluster.http_clients() {
        assert_eq!(http.get(&item_path("full", "through another")).expect(200).body, b"fine");
        http.get(&item_path("full", "0")).expect(404);
    }
    cluster.assert_running(&[0, 1, 2]);
}

#[test]
#[ignore = "system"]
fn startup_on_a_full_disk_fails_until_space_is_freed() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&[&disk]);
    cluster.http(0).put(&format!("{}?w=3", item_path("full", "kept")), None, b"kept").expect(200);
    cluster.nodes[0].kill();
    disk.write_ballast("ballast", DISK_MIB * 1024 * 1024);
    cluster.nodes[0].start();
    let status = cluster.nodes[0].wait();
    let log = cluster.nodes[0].log();
    assert_eq!(status.code(), Some(1), "{log}");
    for needles in ["is full", "bytes free", "No space left on device", "no durable write was lost", "restart the node"]
    {
        assert!(log.contains(needles), "no {needles:?} in\n{log}");
    }
    fs::remove_file(disk.path("ballast")).expect("remove the file");
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_eq!(cluster.http(0).get(&item_path("full", "kept")).expect(200).body, b"kept");
}

/// Writes values to the table `t` until the first node keeps rejecting them, and returns their number.
fn fill(cluster: &TestCluster, round: usize) -> usize {
    let http = cluster.http(0);
    let mut stored = 0;
    let mut last_stored = Instant::now();
    wait_for("the disks are full", || {
        loop {
            let response = http.put(&item_path("t", &format!("{round}-{stored}")), None, &value(stored));
            if response.status != 200 {
                let is_full = response.status == 507 && last_stored.elapsed() > FULL_AFTER;
                return if is_full { Ok(stored) } else { Err(response.to_string()) };
            }
            stored += 1;
            last_stored = Instant::now();
            assert!(stored * VALUE_BYTES < 2 * (DISK_MIB << 20), "the node accepts more than its disk can hold");
            // Limit the bytes that are written between two of the node's measurements of its free space.
            std::thread::sleep(Duration::from_millis(30));
        }
    })
}

#[test]
#[ignore = "long"]
fn full_cluster_stores_as_much_again_after_each_table_drop() {
    let [Some(first), Some(second), Some(third)] = NAMES.map(|_| SmallDisk::mount()) else { return };
    let disks = [&first, &second, &third];
    let mut cluster = cluster_on(&disks);
    let rounds = [0, 1, 2].map(|round| {
        let stored = fill(&cluster, round);
        cluster.as_app("table drop t --yes --admin ops").expect_code(0);
        wait_for("all nodes accept values again", || {
            let levels = [0, 1, 2].map(|node| cluster.status(node)["node"]["disk"].clone());
            if levels == ["normal"; 3] { Ok(()) } else { Err(format!("{levels:?}")) }
        });
        stored
    });
    eprintln!("values stored in each round: {rounds:?}");
    assert!(rounds[0] * VALUE_BYTES > (DISK_MIB << 20) / 2, "{rounds:?}");
    assert!(rounds.iter().all(|stored| *stored >= rounds[0] * 9 / 10), "{rounds:?}");
    cluster.assert_running(&[0, 1, 2]);
}

/// Restarts all nodes, and waits until they are connected.
fn restart(cluster: &mut TestCluster) {
    for node in 0..NAMES.len() {
        cluster.kill_and_restart(node);
    }
    cluster.wait_connected(&[0, 1, 2]);
}

/// Restarts all nodes with a reserve that exceeds their disks, and waits until they reject values.
fn raise_reserves(cluster: &mut TestCluster) {
    for name in NAMES {
        let path = cluster.path(&format!("{name}.toml"));
        let config = fs::read_to_string(&path).expect("read the configuration");
        let config = config.replace("disk_reserve = \"64 MiB\"", "disk_reserve = \"1 GiB\"");
        fs::write(path, config).expect("write the configuration");
    }
    restart(cluster);
    for http in cluster.http_clients() {
        wait_for("the node rejects values", || http.put(&item_path("t", "k"), None, b"v").check_status(507));
    }
}

#[test]
#[ignore = "system"]
fn objects_can_be_deleted_when_every_disk_is_full() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&[&disk; 3]);
    let name = format!("photos/{}", "n".repeat(1_024));
    cluster.put_object(&name, &value(0)).unwrap();
    cluster.enable_s3(0);
    let s3 = s3_client(&cluster, "app");
    raise_reserves(&mut cluster);
    let rejected = cluster.http(0).put(&item_path("t", "k"), None, b"v");
    let rejected = rejected.expect_error(
        507,
        "disk_full",
        &["the disk of n1", "free bytes: ", "disk_reserve", "free up disk space"],
    );
    assert_eq!(rejected.json()["error"]["retryable"], true);
    // Like an SDK, retry after a server error. The nodes may still be connecting.
    for (method, status) in [("HEAD", 200), ("DELETE", 204), ("HEAD", 404)] {
        let response = poll("the node serves the request", || s3.request(method, &format!("/{name}"), None, &[]))
            .until(|response| response.status < 500);
        response.expect(status);
    }
}

/// One upload is to the key of an object that stays, so object GC has to rewrite that manifest.
#[test]
#[ignore = "system"]
fn s3_frees_the_space_of_objects_versions_uploads_and_buckets_when_every_disk_is_full() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&[&disk; 3]);
    cluster.enable_s3(0);
    cluster.access("grant app admin bucket:*").expect_code(0);
    let s3 = s3_client(&cluster, "app");
    restart(&mut cluster);
    cluster.wait_all_ready();
    // Like an SDK, retry after a server error. The nodes may still be connecting.
    let send = |method: &str, target: &str, body: &[u8]| {
        poll(&format!("the node serves {method} {target}"), || s3.request(method, target, None, body))
            .until(|response| response.status < 500)
    };
    for bucket in ["/kept", "/gone"] {
        send("PUT", bucket, &[]).expect(200);
    }
    for object in ["/kept/stays", "/kept/expires", "/gone/one", "/gone/many"] {
        send("PUT", object, &value(0)).expect(200);
    }
    s3.create_versioned("history");
    let [oldest, _, _, _, current] =
        [(); 5].map(|()| version_target("/history/k", &send("PUT", "/history/k", &value(2)).expect(200)));
    let [aborted, _] = ["/kept/stays", "/gone/upload"].map(|object| {
        let created = send("POST", &format!("{object}?uploads="), &[]).expect(200).text();
        let id = created.split_once("<UploadId>").and_then(|(_, rest)| rest.get(..32)).expect("an upload ID");
        send("PUT", &format!("{object}?partNumber=1&uploadId={id}"), &value(1)).expect(200);
        format!("{object}?uploadId={id}")
    });
    let wait_for_values = |cluster: &TestCluster, count: u64| {
        wait_for_slowly(&format!("each node stores {count} values"), || {
            let bytes = [0, 1, 2].map(|node| cluster.status(node)["node"]["live_bytes"].as_u64());
            let values = bytes.map(|bytes| bytes.map(|bytes| bytes / VALUE_BYTES as u64));
            if values == [Some(count); 3] { Ok(()) } else { Err(format!("{bytes:?}")) }
        });
    };
    wait_for_values(&cluster, 11);

    raise_reserves(&mut cluster);
    poll("a put is refused for the full disk", || s3.request("PUT", "/kept/new", None, &value(0)))
        .until(|response| response.status == 507);
    send("DELETE", "/gone/one", &[]).expect(204);
    wait_for("DeleteObjects deletes its key", || {
        let response = send("POST", "/gone?delete=", b"<Delete><Object><Key>many</Key></Object></Delete>").to_string();
        if response.contains("<Deleted>") { Ok(()) } else { Err(response) }
    });
    for target in ["/gone", &aborted, &oldest, &current] {
        let response = send("DELETE", target, &[]);
        assert!([204, 404].contains(&response.status), "{response}");
    }
    let rules = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>expires</Prefix></Filter>\
                 <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
    send("PUT", "/kept?lifecycle=", rules.as_bytes()).expect(200);
    poll_slowly("the lifecycle rule deletes the object", || send("HEAD", "/kept/expires", &[]))
        .until(|response| response.status == 404);
    let rules = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration>\
                 <NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule>\
                 </LifecycleConfiguration>";
    send("PUT", "/history?lifecycle=", rules.as_bytes()).expect(200);
    poll_slowly("the lifecycle rule leaves two versions", || send("GET", "/history?versions=", &[]).to_string())
        .until(|listing| listing.matches("<Version>").count() == 2);

    // Skip the grace period of two minutes.
    (0..NAMES.len()).for_each(|node| set_clock(&mut cluster, node, 180));
    restart(&mut cluster);
    wait_for_values(&cluster, 3);
    assert_eq!(send("GET", "/kept/stays", &[]).expect(200).body.len(), VALUE_BYTES);
}

#[test]
#[ignore = "system"]
fn dynamodb_items_streams_and_tables_are_deleted_when_every_disk_is_full() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&[&disk; 3]);
    let client = cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    client.create_table("things");
    let put = |id: u32| {
        let item = json!({"id": {"S": id.to_string()}, "value": {"S": "v".repeat(300_000)}});
        client.call("PutItem", json!({"TableName": "things", "Item": item}))
    };
    (0..10).for_each(|id| drop(put(id).expect("put an item")));
    let live_bytes = |cluster: &TestCluster| [0, 1, 2].map(|node| cluster.status(node)["node"]["live_bytes"].as_u64());
    let wait_for_bytes = |cluster: &TestCluster, range: Range<u64>| {
        wait_for_slowly(&format!("each node stores {range:?} bytes"), || {
            let bytes = live_bytes(cluster);
            if bytes.iter().all(|bytes| bytes.is_some_and(|bytes| range.contains(&bytes))) {
                Ok(())
            } else {
                Err(format!("{bytes:?}"))
            }
        });
    };
    let stream = json!({"StreamEnabled": true, "StreamViewType": "OLD_IMAGE"});
    client.call("UpdateTable", json!({"TableName": "things", "StreamSpecification": stream})).expect("add a stream");
    wait_for_bytes(&cluster, 3_000_000..u64::MAX);
    raise_reserves(&mut cluster);
    wait_for_bytes(&cluster, 3_000_000..u64::MAX);
    assert_eq!(put(10).unwrap_err().status, 507);
    for id in 0..8 {
        let key = json!({"TableName": "things", "Key": {"id": {"S": id.to_string()}}});
        client.call("DeleteItem", key).expect("delete an item");
    }
    // Two items are left, and the full disks cut the records of the others to a megabyte.
    wait_for_bytes(&cluster, 600_000..1_800_000);
    client.call("DeleteTable", json!({"TableName": "things"})).expect("delete the table");
    cluster.as_app("dynamodb trim-stream things --yes --admin ops").expect_code(0);
    wait_for_bytes(&cluster, 0..100_000);
}

#[test]
#[ignore = "system"]
fn compact_command_frees_the_obsolete_bytes_that_status_shows() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.launch_with(&["--partitions", "4"]);
    let compact = |cluster: &TestCluster, arguments: &[&str]| {
        cluster.quorate().args(["compact", "--admin", "ops", "--timeout", "2s"]).args(arguments).run()
    };
    // One value in ten of a partition is too little for an automatic compaction.
    let (http, path) = (cluster.http(0), |sort| format!("{}/{sort}?w=3", item_path("t", "k")));
    for sort in 0..10 {
        http.put(&path(sort), None, &value(sort)).expect(200);
    }
    assert!(compact(&cluster, &["n1"]).expect_code(0).text().starts_with("n1: reclaimed "));
    http.request("DELETE", &path(0), &[], &[]).expect(200);
    let values = |bytes: &serde_json::Value| bytes.as_u64().map(|bytes| (bytes + 10_000) / VALUE_BYTES as u64);
    let wait_for_obsolete = |cluster: &TestCluster, count| {
        wait_for("the status shows the live and obsolete bytes", || {
            let node = &cluster.status(0)["node"];
            let found = (values(&node["live_bytes"]), values(&node["obsolete_bytes"]));
            if found == (Some(9), Some(count)) { Ok(()) } else { Err(node.to_string()) }
        });
    };
    wait_for_obsolete(&cluster, 1);

    compact(&cluster, &["n9"]).expect_code(1).expect_stderr(&["no member is named"]);
    cluster.as_app("compact --admin app").expect_code(8);
    cluster.nodes[2].kill();
    let nodes = &compact(&cluster, &["--json"]).expect_code(1).json()["nodes"];
    assert_eq!(values(&nodes[0]["reclaimed_bytes"]), Some(1), "{nodes}");
    assert_eq!([0, 1, 2].map(|node| nodes[node]["error"].is_null()), [true, true, false], "{nodes}");
    wait_for_obsolete(&cluster, 0);
}
