//! Behavior of a node whose disk fills up: rejected writes, requests that still succeed, restarts and recovery.
//!
//! The tests mount a small tmpfs, which requires root. CI runs as root.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::support::cluster::{ClusterOptions, NAMES, TestCluster, path_string};
use crate::support::http::item_path;
use crate::wait_for;

/// Size of the disk. A new RocksDB database uses about 30 MiB.
const DISK_MIB: usize = 224;
/// Size of the file that the test deletes to free disk space.
const BALLAST_MIB: usize = 72;
const VALUE_BYTES: usize = 512 * 1024;

/// A small tmpfs that is unmounted on drop.
struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Mounts the file system. Prints a notice and returns `None` if this process cannot mount.
    fn mount() -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-disk-").tempdir().expect("create a temporary directory");
        let size = format!("size={DISK_MIB}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(dir.path()).output();
        let rejected = match mounted {
            Ok(output) if output.status.success() => return Some(Self { dir }),
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        eprintln!("*** SKIPPED: cannot mount a tmpfs, so a full disk is NOT tested: {rejected}");
        None
    }

    fn path(&self, name: &str) -> PathBuf {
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

/// Starts a cluster whose first node stores its data on `disk`.
fn cluster_on(disk: &SmallDisk) -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    let config =
        cluster.config(0).replace("data_dir = \"n1\"", &format!("data_dir = {:?}", path_string(&disk.path("n1"))));
    // At startup, RocksDB flushes the write-ahead log to table files before deleting it. All unflushed data must
    // therefore fit in the reserve, which is an eighth of this disk.
    assert!(config.contains("write_buffers = \"64 MiB\""), "{config}");
    let config = config.replace("write_buffers = \"64 MiB\"", "write_buffers = \"16 MiB\"");
    fs::write(cluster.path("n1.toml"), config).expect("write the configuration");
    (0..NAMES.len()).for_each(|node| cluster.start_node(node));
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster
}

#[test]
fn full_disk_rejects_puts_but_serves_reads_and_deletes() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&disk);
    let (full, other) = (cluster.http(0), cluster.http(1));
    full.put(&format!("{}?w=3", item_path("full", "early")), None, b"early").expect(200);
    disk.write_ballast("ballast", BALLAST_MIB * 1024 * 1024);

    // Write until puts are rejected, which happens well before the disk is completely full.
    let mut stored = 0;
    let rejected = loop {
        let response = full.put(&item_path("full", &stored.to_string()), None, &value(stored));
        if response.status != 200 {
            break response;
        }
        stored += 1;
        assert!(stored < DISK_MIB * 2, "the disk must be full by now");
    };
    let rejected = rejected.expect_error(
        507,
        "disk_full",
        &["the disk of n1", "free bytes: ", "disk_reserve", "free up disk space"],
    );
    assert_eq!(rejected.json()["error"]["retryable"], true, "another node can accept the write");
    assert!(stored > 10, "only {stored} values were stored");
    let status = &cluster.status(0)["node"];
    assert!(status["disk"] == "reserve" || status["disk"] == "emergency", "{status}");
    assert!(full.metric("quorate_disk_full") > 0.0 && full.metric("quorate_disk_free_bytes") > 0.0);
    let lines = cluster.quorate().args(["status"]).run().expect_code(0);
    let lines = String::from_utf8_lossy(&lines.stdout).into_owned();
    assert!(lines.contains("the disk of n1 is nearly full"), "{lines}");

    // Reads and deletes still succeed, as do writes through other nodes.
    assert_eq!(full.get(&item_path("full", "early")).expect(200).body, b"early");
    full.request("DELETE", &item_path("full", "0"), &[], &[]).expect(200);
    full.get(&item_path("full", "0")).expect(404);
    other.put(&item_path("full", "through another"), None, b"fine").expect(200);

    // The node restarts normally with a nearly full disk.
    cluster.nodes[0].kill();
    cluster.start_node(0);
    cluster.wait_connected(&[0, 1, 2]);
    full.put(&item_path("full", "more"), None, b"more").expect_error(507, "disk_full", &["the disk of n1"]);
    assert_eq!(full.get(&item_path("full", "early")).expect(200).body, b"early");

    // The node accepts puts again after space is freed.
    fs::remove_file(disk.path("ballast")).expect("remove the file");
    wait_for("n1 accepts puts again", || {
        let response = full.try_request("PUT", &item_path("full", "again"), &[], b"again")?;
        if response.status == 200 { Ok(()) } else { Err(response.to_string()) }
    });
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
fn startup_on_a_full_disk_fails_until_space_is_freed() {
    let Some(disk) = SmallDisk::mount() else { return };
    let mut cluster = cluster_on(&disk);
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
