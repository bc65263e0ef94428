//! The age of the last verified backup in status reports and metrics.

use std::time::{Duration, SystemTime};

use quorate_client::{Client, ClientError, ClientOptions};
use quorate_protocol::wire::{BackupQuality, FailureCode};

use crate::access::ONE_NODE;
use crate::support::{ClusterOptions, TestCluster, runtime};
use crate::{poll, wait_for};

const SNAPSHOT: BackupQuality = BackupQuality { is_snapshot: true, is_incomplete: false, is_corrupt: false };
pub(crate) const INCOMPLETE: BackupQuality = BackupQuality { is_incomplete: true, ..SNAPSHOT };
pub(crate) const CORRUPT: BackupQuality = BackupQuality { is_corrupt: true, ..SNAPSHOT };

/// Records the backup `id`, which began `hours` ago and is not a snapshot.
pub(crate) fn record(
    cluster: &TestCluster,
    identity: &str,
    repository: &str,
    id: &str,
    hours: u64,
) -> Result<(), Box<ClientError>> {
    record_with(cluster, identity, repository, id, BackupQuality::default(), hours)
}

pub(crate) fn record_with(
    cluster: &TestCluster,
    identity: &str,
    repository: &str,
    id: &str,
    quality: BackupQuality,
    hours: u64,
) -> Result<(), Box<ClientError>> {
    let options = ClientOptions::new(cluster.addresses(), cluster.credentials(identity));
    runtime().block_on(async {
        Ok(Client::connect(options).await?.record_backup(repository, id, quality, Duration::from_hours(hours)).await?)
    })
}

fn admin(cluster: &TestCluster, line: &str) -> String {
    cluster.as_admin(line).expect_code(0).text()
}

fn wait_for_output(cluster: &TestCluster, line: &str, needle: &str) {
    poll(needle, || admin(cluster, line)).until(|text| text.contains(needle));
}

#[test]
fn recorded_backup_is_shown_at_once_and_after_a_restart() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    wait_for_output(&cluster, "status", "last verified backup: none");
    record(&cluster, "ops", "/backups", "first", 30).unwrap();
    record(&cluster, "ops", "/backups", "second", 3).unwrap();
    let text = admin(&cluster, "status");
    assert!(text.contains("last verified backup: 3h old (second in /backups)") && !text.contains("first"), "{text}");
    assert_eq!(cluster.quorate().args(["status", "--json"]).run().json()["backups"][0]["id"], "second");

    cluster.kill_and_restart(0);
    let started = wait_for("the restarted node has read the table", || {
        let page = cluster.http(0).get("/metrics").to_string();
        let series = "quorate_backup_last_success_timestamp_seconds{repository=\"/backups\"} ";
        page.lines().find_map(|line| line.strip_prefix(series)?.parse().ok()).ok_or(page)
    });
    let age = (SystemTime::UNIX_EPOCH + Duration::from_secs_f64(started)).elapsed().unwrap();
    assert_eq!(age.as_secs() / 3_600, 3);
    assert_eq!(cluster.status(0)["node"]["backups"][0]["id"], "second");
}

#[test]
fn recording_needs_read_access_to_everything_and_is_audited() {
    let cluster = TestCluster::start(ONE_NODE);
    cluster.quorate().args(["cert", "client", "carol"]).run().expect_code(0);
    cluster.access("grant carol read table:*").expect_code(0);
    assert!(record(&cluster, "carol", "/backups", "first", 0).unwrap_err().is_access_denied());
    cluster.access("grant carol read bucket:*").expect_code(0);
    assert_eq!(record(&cluster, "carol", "/a\nb", "first", 0).unwrap_err().code(), Some(FailureCode::BadInput));
    record(&cluster, "carol", "/backups", "second", 0).unwrap();
    for entry in ["backup.record  first /backups  denied", "backup.record  second /backups  ok"] {
        wait_for_output(&cluster, "audit --principal carol", entry);
    }
}

#[test]
fn old_repository_stays_until_a_newer_backup_retires_it() {
    let cluster = TestCluster::start(ONE_NODE);
    record(&cluster, "ops", "/retired", "first", 400 * 24).unwrap();
    assert!(admin(&cluster, "status").contains("/retired"));
    record(&cluster, "ops", &"/long".repeat(1_000), "second", 0).unwrap();
    for line in ["status", "range latest --table quorate.backups"] {
        let text = admin(&cluster, line);
        assert!(text.contains("/long") && !text.contains("/retired"), "{text}");
    }
    assert!(!admin(&cluster, "table list").contains("quorate.backups"));
}
