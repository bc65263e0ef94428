//! Versioned buckets.

use std::fs;

use quorate_protocol::types::{OBJECT_GC_TABLE, OBJECTS_TABLE, VERSIONS_TABLE};

use super::S3Cluster;
use crate::clock_skew::{clock_shim, set_clock};
use crate::objects::{count_chunks, wait_for_shared_upload};
use crate::support::backup::{Repository, Site};
use crate::support::cluster::{ClusterOptions, runtime};
use crate::support::command::shell;
use crate::support::s3::S3Client;
use crate::wait_for_slowly;

const HOUR: i64 = 3_600;

#[test]
#[ignore = "system"]
fn boto3_reads_lists_and_deletes_versions_as_its_grant_allows() {
    let mut s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.cluster.access("grant writer write bucket:*").expect_code(0);
    let key = s3.cluster.access("key add writer --json").expect_code(0).json();
    s3.run_script_with(&format!("WRITER_KEY={} WRITER_SECRET={}", key["access_key"], key["secret_key"]), "versions.py");
    s3.cluster.nodes[0].wait_for_log(r#""bucket.configure","target":"grants versioning=on","outcome":"ok""#);
    s3.cluster.nodes[0].wait_for_log("k*=noncurrent:0d,keep:2");
}

#[test]
#[ignore = "system"]
fn rclone_reads_a_tree_from_before_a_bad_sync_in_a_restored_backup() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let run = |site: &Site, line: &str| {
        let S3Client { http, key_id, secret } = &site.s3;
        let remote = format!(
            "unset AWS_CA_BUNDLE; export RCLONE_CONFIG_Q_TYPE=s3 RCLONE_CONFIG_Q_PROVIDER=Other \
             RCLONE_S3_ENDPOINT=http://{} RCLONE_S3_ACCESS_KEY_ID={key_id} RCLONE_S3_SECRET_ACCESS_KEY={secret}",
            http.address
        );
        shell(&format!("set -e; {remote}; {line}"), dir.path()).expect_code(0);
    };
    let source = Site::small();
    source.s3.create_versioned("docs");
    run(&source, "mkdir -p good/notes; seq 100000 >good/plan; seq 3 >good/notes/today; rclone sync good q:docs");
    // The times in a listing are whole seconds.
    run(&source, "sleep 1; date -u +%FT%TZ >before; sleep 1");
    run(&source, "mkdir bad; seq 5 | tee bad/plan >bad/stray; rclone sync bad q:docs");
    let repository = Repository::local();
    source.create(&repository);
    let restored = Site::small();
    restored.restore(&repository, "latest");
    run(&restored, "rclone copy --s3-version-at $(cat before) q:docs earlier; diff -r good earlier");
    run(&restored, "rclone copy q:docs current; diff -r bad current");
}

/// Restarts all nodes with clocks that are `ahead` seconds ahead.
fn skip_time(s3: &mut S3Cluster, ahead: i64) {
    for node in &mut s3.cluster.nodes[..3] {
        node.kill();
    }
    for node in 0..3 {
        set_clock(&mut s3.cluster, node, ahead);
        s3.cluster.start_node(node);
    }
    s3.cluster.wait_all_ready();
}

/// Returns the items of `bucket` in `table`, as lines of JSON.
fn list_items(s3: &S3Cluster, bucket: &str, table: &str) -> Vec<String> {
    wait_for_slowly(&format!("{table} is listed"), || {
        let listed = s3.cluster.quorate().args(["range", bucket, "--table", table, "--json"]).run();
        match listed.code {
            Some(0 | 4) => Ok(listed.text().lines().map(String::from).collect()),
            _ => Err(listed.to_string()),
        }
    })
}

fn wait_for_items(s3: &S3Cluster, bucket: &str, table: &str, expected: usize) {
    wait_for_slowly(&format!("{table} has {expected} items"), || match list_items(s3, bucket, table) {
        items if items.len() == expected => Ok(()),
        items => Err(items.join("\n")),
    });
}

fn wait_for_chunks(s3: &S3Cluster, expected: usize) {
    let runtime = runtime();
    let client = s3.cluster.client(&runtime);
    wait_for_slowly(&format!("{expected} chunks remain"), || match count_chunks(&client, &runtime)? {
        count if count == expected => Ok(()),
        count => Err(format!("{count} chunks")),
    });
}

/// Advances the clocks until object GC has ended the uploads that crashes have left in `bucket`, which has `objects`
/// heads. Returns the seconds by which the clocks are then ahead.
pub(super) fn abandon_uploads(s3: &mut S3Cluster, bucket: &str, objects: usize) -> i64 {
    // A scan lists the tombstones of chunks until they are purged.
    s3.cluster.as_admin("cluster set purge_after=3s --allow-repeated-writes").expect_code(0);

    // Object GC abandons the uploads that the crashes have left after a week at most, and then waits for readers.
    let mut later = 8 * 24 * HOUR;
    skip_time(s3, later);
    wait_for_items(s3, bucket, OBJECTS_TABLE, objects);
    // The check of a shared upload only schedules those of its unreferenced extents.
    for _ in 0..2 {
        let due = list_items(s3, bucket, OBJECT_GC_TABLE);
        later += 2 * HOUR;
        skip_time(s3, later);
        // The queue need not be empty yet: a collector postpones a check if another one has just changed the same head.
        wait_for_slowly("the due checks have run", || {
            let mut records = list_items(s3, bucket, OBJECT_GC_TABLE).into_iter();
            records.find(|record| due.contains(record)).map_or(Ok(()), Err)
        });
    }
    later
}

/// Waits until a bucket without objects has no record, and the cluster has no chunk. The clocks are `later` seconds
/// ahead.
pub(super) fn wait_until_nothing_remains(s3: &mut S3Cluster, bucket: &str, later: i64) {
    skip_time(s3, later + 2 * HOUR);
    for table in [OBJECT_GC_TABLE, OBJECTS_TABLE, VERSIONS_TABLE] {
        wait_for_items(s3, bucket, table, 0);
    }
    wait_for_chunks(s3, 0);
}

#[test]
#[ignore = "long"]
fn acknowledged_versions_survive_crashes_and_gc_and_leave_nothing_once_deleted() {
    const SCRIPT: &str = "version_writers.py";
    const BUCKET: &str = "history";
    const PUTS: usize = 800;

    let mut s3 = S3Cluster::start(ClusterOptions::DURABLE);
    let writers = s3.spawn_script("STEP=write", SCRIPT);
    s3.crash_each_node(writers, 30).join().expect("the writers' thread panicked").expect_code(0);
    let acknowledged = fs::read_to_string(s3.cluster.path("acknowledged")).expect("the log exists");
    assert_eq!(acknowledged.lines().count(), PUTS);
    wait_for_shared_upload(&s3.cluster, BUCKET);

    let later = abandon_uploads(&mut s3, BUCKET, 1);
    // Half of the versions have a chunk, and one in twenty has a second.
    wait_for_chunks(&s3, PUTS / 2 + PUTS / 20);
    let clock = format!("LD_PRELOAD={} WALL_CLOCK_AHEAD={later}", clock_shim(&s3.cluster));
    s3.run_script_with(&format!("{clock} STEP=delete"), SCRIPT);

    wait_until_nothing_remains(&mut s3, BUCKET, later);
}
