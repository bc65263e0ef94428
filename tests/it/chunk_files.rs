//! Chunk files under crashes and damage, and chunk directories that are moved, lost or full.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use futures_util::stream;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::access_web::s3_client;
use crate::clock_skew::start_later;
use crate::findings::{FAILING_CHUNK_DIR, FULL_CHUNK_DIR, wait_for_agreement};
use crate::full_disk::SmallDisk;
use crate::objects::MIB;
use crate::support::backup::{files_below, random_bytes};
use crate::support::cluster::NAMES;
use crate::support::objects::{split_content, upload};
use crate::support::{ClusterOptions, Process, Signal, TestCluster, item_path, runtime, shell};
use crate::{wait_for, wait_for_slowly};

const THREE_NODES: ClusterOptions = ClusterOptions { partitions: 4, ..ClusterOptions::DURABLE };
const BUCKET: &str = "photos";
/// More than the time between two scrubs, in seconds.
const DAY: i64 = 25 * 3_600;

/// The contents of the objects that should exist, by name. Their sizes are multiples of the chunk size.
type Objects = BTreeMap<String, Vec<u8>>;

/// Returns the chunk files in a chunk directory, which must not be changing.
pub(crate) fn chunk_files(directory: &Path) -> Vec<PathBuf> {
    files_below(directory).iter().filter(|file| file.contains('/')).map(|file| directory.join(file)).collect()
}

/// Returns the sorted hashes of the chunk files in a directory. Fails if some are removed meanwhile.
fn file_hashes(directory: &Path) -> std::io::Result<Vec<u64>> {
    let list = |path: &Path| fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>();
    let mut hashes = Vec::new();
    for partition in list(directory)?.iter().filter(|path| path.is_dir()) {
        for subdirectory in list(partition)? {
            for file in list(&subdirectory)? {
                // The first chunk of a put through S3 has a trailer.
                let mut contents = fs::read(file)?;
                contents.truncate(MIB);
                hashes.push(xxh3_64(&contents));
            }
        }
    }
    hashes.sort_unstable();
    Ok(hashes)
}

/// Checks that a node's files are exactly the chunks of `objects`, and that each has a row.
///
/// A chunk that was retried may have two versions, and so two equal files. The node's live bytes count the versions.
fn check_files(cluster: &TestCluster, node: usize, directory: &Path, objects: &Objects) -> Result<(), String> {
    let mut expected: Vec<_> = objects.values().flat_map(|object| object.chunks(MIB)).map(xxh3_64).collect();
    expected.sort_unstable();
    let mut found = file_hashes(directory).map_err(|error| error.to_string())?;
    let files = found.len() as u64;
    found.dedup();
    let status = &cluster.status(node)["node"];
    let versions = status["live_bytes"].as_u64().map(|bytes| bytes / MIB as u64);
    let is_counted =
        status["chunk_dir"]["files"] == files && status["stored_bytes"].as_u64() > Some(files * MIB as u64);
    match found == expected && versions == Some(files) && is_counted {
        true => Ok(()),
        false => Err(format!("{} has {files} files for {} chunks: {status}", NAMES[node], expected.len())),
    }
}

/// Downloads every object, and compares it.
fn assert_objects(cluster: &TestCluster, objects: &Objects) {
    for (name, expected) in objects {
        let found = cluster.get_object(&format!("{BUCKET}/{name}")).expect("read the object");
        assert!(found == *expected, "{name} differs");
    }
}

fn put(cluster: &TestCluster, name: &str, content: &[u8]) -> Result<(), String> {
    cluster.put_object(&format!("{BUCKET}/{name}"), content).map_err(|error| format!("{error:#}"))
}

fn set_chunk_dir(cluster: &mut TestCluster, node: usize, path: &Path) {
    cluster.nodes[node].set_env("QUORATE_STORAGE_CHUNK_DIR", path);
}

/// Asserts that a node exits, and that its last message names `directory` and has the `reason`.
#[track_caller]
fn assert_exits(cluster: &mut TestCluster, node: usize, directory: &Path, reason: &str) {
    let code = cluster.nodes[node].wait().code();
    let log = cluster.nodes[node].log();
    let expected = format!("the chunk directory {} {reason}", directory.display());
    assert!(code == Some(1) && log.lines().last().is_some_and(|line| line.contains(&expected)), "{code:?}: {log}");
}

/// I35 (rows keep their files).
#[test]
#[ignore = "system"]
fn objects_and_files_match_after_crashes_and_damage() {
    let mut cluster = TestCluster::prepare(THREE_NODES);
    let directories = ["hdd", "n2/chunks", "n3/chunks"].map(|name| cluster.path(name));
    fs::create_dir(&directories[0]).unwrap();
    set_chunk_dir(&mut cluster, 0, &directories[0]);
    cluster.enable_s3(0);
    cluster.launch();
    let s3 = s3_client(&cluster, "app");
    let runtime = runtime();
    let mut objects = Objects::new();

    // Each node is killed during an upload, once the first chunks have reached its disk.
    for (node, directory) in directories.iter().enumerate() {
        let client = cluster.client(&runtime);
        let name = format!("object-{node}");
        let object = random_bytes(node as u64, 8 * MIB);
        let before = file_hashes(directory).map_or(0, |hashes| hashes.len());
        let victim = &mut cluster.nodes[node];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_for("the upload reaches the node", || match file_hashes(directory) {
                    Ok(hashes) if hashes.len() > before => Ok(()),
                    other => Err(format!("{other:?}")),
                });
                victim.kill();
            });
            let pieces = stream::iter(split_content(&object));
            runtime.block_on(upload(&client, &format!("{BUCKET}/{name}"), pieces)).expect("two nodes are a quorum");
        });
        objects.insert(name, object);
        cluster.start_node(node);
        cluster.wait_all_ready();
    }
    let wait_for_chunks = |directory: &Path, objects: &Objects, between: &dyn Fn()| {
        wait_for_slowly("the node has an intact file for every chunk", || {
            between();
            let found = file_hashes(directory).map_err(|error| error.to_string())?;
            let chunks = objects.values().flat_map(|object| object.chunks(MIB));
            let missing = chunks.filter(|chunk| !found.contains(&xxh3_64(chunk))).count();
            if missing == 0 { Ok(()) } else { Err(format!("{missing} are missing")) }
        });
    };
    for directory in &directories {
        wait_for_chunks(directory, &objects, &|| {});
    }

    // Reads through a node return the right bytes although all its files are corrupt, and repair them.
    cluster.nodes[0].kill();
    for (number, file) in chunk_files(&directories[0]).iter().enumerate() {
        let damage = ["rm", "truncate -s 1000", "printf 'other bytes' 1<>"][number % 3];
        shell(&format!("{damage} {}", file.display()), &directories[0]).expect_code(0);
    }
    cluster.start_node(0);
    cluster.wait_all_ready();
    wait_for_chunks(&directories[0], &objects, &|| {
        for (name, expected) in &objects {
            let found = s3.request("GET", &format!("/{BUCKET}/{name}"), None, &[]).expect(200);
            assert!(found.body == *expected, "{name} differs");
        }
    });

    cluster.nodes[0].wait_for_log("a chunk file is missing or corrupt");
    cluster.nodes[0].wait_for_log("restored corrupt items");

    // A node is killed when object GC starts to delete the chunks of a deleted and of a replaced object.
    s3.request("DELETE", &format!("/{BUCKET}/object-0"), None, &[]).expect(204);
    let replacement = random_bytes(10, 2 * MIB);
    put(&cluster, "object-1", &replacement).unwrap();
    let deleted = [objects.remove("object-0"), objects.insert("object-1".to_owned(), replacement)];
    let deleted: Vec<_> = deleted.iter().flatten().flat_map(|object| object.chunks(MIB)).map(xxh3_64).collect();
    cluster.nodes.iter_mut().for_each(Process::kill);
    start_later(&mut cluster, DAY);
    wait_for("the first file of a deleted chunk is removed", || match file_hashes(&directories[2]) {
        Ok(found) if deleted.iter().any(|hash| !found.contains(hash)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();

    // Without any read, the next scrub restores lost files, and removes those that have no row.
    cluster.nodes.iter_mut().for_each(Process::kill);
    let mut files = chunk_files(&directories[1]);
    files.retain(|file| !deleted.contains(&xxh3_64(&fs::read(file).unwrap())));
    let orphan = format!("{}-{:016x}-{:016x}", &files[0].file_name().unwrap().to_str().unwrap()[..16], 1, 2);
    fs::copy(&files[0], files[0].with_file_name(orphan)).unwrap();
    fs::remove_file(&files[1]).unwrap();
    fs::write(&files[2], b"truncated").unwrap();
    start_later(&mut cluster, 2 * DAY);
    for (node, directory) in directories.iter().enumerate() {
        wait_for_slowly("the files match the objects", || check_files(&cluster, node, directory, &objects));
    }
    assert_objects(&cluster, &objects);
}

#[test]
#[ignore = "system"]
fn chunk_directory_is_moved_and_its_loss_is_a_lost_disk() {
    let mut cluster = TestCluster::prepare(THREE_NODES);
    let seed = cluster.address(1).to_string();
    cluster.nodes[0].set_env("QUORATE_SEEDS", seed);
    cluster.launch();
    let objects = Objects::from([("cat".to_owned(), random_bytes(1, 4 * MIB))]);
    put(&cluster, "cat", &objects["cat"]).unwrap();
    let [root, default, hdd] = ["", "n1/chunks", "hdd"].map(|name| cluster.path(name));
    let run = |line: &str| drop(shell(line, &root).expect_code(0));
    wait_for_slowly("n1 has the files", || check_files(&cluster, 0, &default, &objects));
    cluster.nodes[0].terminate();

    set_chunk_dir(&mut cluster, 0, &hdd);
    for (step, reason) in [
        ("true", "does not exist"),
        ("mkdir hdd", "is empty"),
        ("cp -a n2/chunks/identity hdd", "belongs to another data directory"),
        ("cp -a n1/chunks/identity hdd", "lacks "),
    ] {
        run(step);
        cluster.nodes[0].start();
        assert_exits(&mut cluster, 0, &hdd, reason);
    }
    run("cp -a n1/chunks/. hdd && rm -r n1/chunks");
    cluster.start_node(0);
    cluster.wait_all_ready();
    wait_for_slowly("n1 has counted the files", || check_files(&cluster, 0, &hdd, &objects));

    run("mv hdd unmounted && mkdir hdd");
    assert_exits(&mut cluster, 0, &hdd, "has disappeared");
    assert_objects(&cluster, &objects);
    cluster.nodes[0].start();
    assert_exits(&mut cluster, 0, &hdd, "is empty");
    run("rmdir hdd && mkdir hdd && rm -r n1");
    cluster.start_node(0);
    cluster.wait_all_ready();
    wait_for_slowly("n1 has restored the files", || check_files(&cluster, 0, &hdd, &objects));

    // Nothing reads the object, and the rows are intact, so only a scrub finds the gaps.
    cluster.nodes[0].kill();
    run("rm -r hdd/*");
    cluster.nodes[0].add_argument("--accept-loss");
    cluster.start_node(0);
    cluster.wait_all_ready();
    wait_for_slowly("n1 has refilled the directory", || check_files(&cluster, 0, &hdd, &objects));
}

/// An ext4 file system in a file, which is thawed and unmounted on drop.
pub(crate) struct LoopDisk(pub(crate) TempDir);

impl LoopDisk {
    pub(crate) fn mount() -> Self {
        let disk = Self(TempDir::new().expect("create a temporary directory"));
        disk.run("truncate -s 512M image && mkfs.ext4 -q image && mkdir mount && mount -o loop image mount");
        disk
    }

    pub(crate) fn run(&self, line: &str) {
        shell(&format!("PATH=$PATH:/sbin; {line}"), self.0.path()).expect_code(0);
    }

    /// Discards all that the file system has not written yet. Every access fails until [`Self::remount`].
    pub(crate) fn cut_power(&self) {
        // This is EXT4_IOC_SHUTDOWN, with the flag that discards the journal and all dirty pages.
        self.run(r#"python3 -c 'import fcntl, os; fcntl.ioctl(os.open("mount", 0), 0x8004587d, b"\2\0\0\0")'"#);
    }

    pub(crate) fn remount(&self) {
        self.run("umount mount && mount -o loop image mount");
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        self.run("fsfreeze --unfreeze mount; umount --lazy mount; true");
    }
}

/// I23 (a healthy majority serves), through the node whose disk fails.
#[test]
#[ignore = "soak"]
fn failing_chunk_disk_is_reported_and_fails_no_upload() {
    let mut cluster = TestCluster::prepare(THREE_NODES);
    // This is dropped first, because a process cannot be killed while it waits for a frozen disk.
    let disk = LoopDisk::mount();
    let directory = disk.0.path().join("mount");
    set_chunk_dir(&mut cluster, 0, &directory);
    cluster.enable_s3(0);
    cluster.launch();
    let s3 = s3_client(&cluster, "app");
    wait_for("the bucket exists", || s3.request("PUT", &format!("/{BUCKET}"), None, &[]).check_status(200));
    let mut objects = Objects::new();
    for (seed, (fault, repair, summary)) in (0..).zip([
        ("fsfreeze --freeze mount", "fsfreeze --unfreeze mount", "has not responded for"),
        ("chattr -R +i mount/p*", "chattr -R -i mount/p*", "n1 had an I/O error"),
    ]) {
        disk.run(fault);
        let object = random_bytes(seed, 4 * MIB);
        s3.request("PUT", &format!("/{BUCKET}/{seed}"), None, &object).expect(200);
        objects.insert(seed.to_string(), object);
        let status = wait_for_agreement(&cluster, "client.toml", &[0], FAILING_CHUNK_DIR);
        assert!(status.contains(summary), "{status}");
        assert_objects(&cluster, &objects);
        disk.run(repair);
        wait_for_slowly("n1 has caught up", || check_files(&cluster, 0, &directory, &objects));
    }
}

#[test]
#[ignore = "soak"]
fn failing_chunk_disk_delays_the_exit_but_not_the_clean_shutdown_marker() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..THREE_NODES });
    // This is dropped first, because a process cannot be killed while it waits for a frozen disk.
    let disk = LoopDisk::mount();
    set_chunk_dir(&mut cluster, 0, &disk.0.path().join("mount"));
    cluster.launch();
    let objects = Objects::from([("cat".to_owned(), random_bytes(1, MIB))]);
    put(&cluster, "cat", &objects["cat"]).unwrap();
    disk.run("fsfreeze --freeze mount");
    cluster.nodes[0].signal(Signal::TERM);
    cluster.nodes[0].wait_for_log("all writes are durable; closing the chunk directory");
    assert!(cluster.nodes[0].is_running(), "the stamp cannot have been written");
    disk.run("fsfreeze --unfreeze mount");
    assert!(cluster.nodes[0].wait().success());
    cluster.start_node(0);
    cluster.wait_all_ready();
    assert_objects(&cluster, &objects);
}

/// Fills the chunk directory of a single node on a tmpfs with these mount options, and empties it again.
fn fill_and_empty(mount_options: &str) {
    let Some(disk) = SmallDisk::mount_with(mount_options) else { return };
    let directory = disk.path("");
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..THREE_NODES });
    set_chunk_dir(&mut cluster, 0, &directory);
    cluster.launch();
    let is_full = |cluster: &TestCluster| cluster.status(0)["node"]["chunk_dir"]["full"] == true;
    let object = random_bytes(1, MIB);
    let mut stored = Objects::new();
    let refusal = wait_for("an upload is refused for the full directory", || {
        let name = stored.len().to_string();
        let was_full = is_full(&cluster);
        match put(&cluster, &name, &object) {
            Ok(()) => {
                stored.insert(name, object.clone());
                Err(format!("{} objects are stored", stored.len()))
            }
            Err(error) if was_full => Ok(error),
            Err(error) => Err(error),
        }
    });
    assert!(refusal.contains("chunk directory") && refusal.contains("n1"), "{refusal}");
    let status = wait_for_agreement(&cluster, "client.toml", &[0], FULL_CHUNK_DIR);
    assert!(status.contains("the chunk directory of n1 is nearly full"), "{status}");
    cluster.as_app("status --verbose").expect_stdout(&["chunk files: "]);
    assert_eq!(cluster.status(0)["node"]["chunk_dir"]["separate"], true);
    assert!(cluster.http(0).metric("quorate_chunk_dir_full") > 0.0);
    cluster.http(0).put(&item_path("t", "k"), None, &random_bytes(2, MIB / 2)).expect(200);
    assert_objects(&cluster, &stored);

    // The node also starts, and deletes, if something else has taken the reserve.
    shell("for n in $(seq 99); do head -c 1M /dev/zero > ballast-$n; done; true", &directory).expect_code(0);
    for name in stored.keys() {
        cluster.delete_object(&format!("{BUCKET}/{name}"));
    }
    cluster.nodes[0].kill();
    start_later(&mut cluster, 180);
    wait_for_slowly("the files are removed", || match file_hashes(&directory) {
        Ok(hashes) if hashes.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // There is no ballast if the uploads took the last inode before the node measured again.
    shell("rm -f ballast-*", &directory).expect_code(0);
    wait_for("the node accepts chunks again", || if is_full(&cluster) { Err(String::new()) } else { Ok(()) });
    wait_for("an upload succeeds", || put(&cluster, "again", &object));
}

#[test]
#[ignore = "system"]
fn chunk_directory_without_space_rejects_only_chunks_and_is_emptied() {
    // The reserve is 64 MiB, and writes resume at an eighth above it.
    fill_and_empty("size=76m");
}

#[test]
#[ignore = "system"]
fn chunk_directory_without_inodes_rejects_only_chunks_and_is_emptied() {
    fill_and_empty("size=256m,nr_inodes=24");
}
