//! Process tests: the real `quorate` binary with real sockets and files, set up as an operator would do it.
//!
//! All modules are compiled into one test binary. A test may start a cluster on this machine. Tests do not sleep for
//! synchronization: they wait for a condition with a deadline, and a failure prints the logs of all processes. See
//! `src/docs/internals/testing.md` for the test tiers.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `support` | Fixtures: clusters, processes, clients, workloads and a fault proxy |
//! | `kv` | Agreement between the command line, the HTTP API and the Rust client |
//! | `access` | Access control over QUIC, and `quorate access` |
//! | `access_web` | Access control over HTTP and S3 |
//! | `cas` | Linearizable tables through the command line, the HTTP API and the Rust client |
//! | `batch` | Batch requests while some nodes are down |
//! | `range` | Paginated reads of the items of one key |
//! | `scans` | Scans of keys, items and rows in each interface, and a table of web pages as in Bigtable |
//! | `sets` | Iteration over a large set while nodes restart |
//! | `records_rows` | Records and rows |
//! | `objects` | Buckets and objects while nodes crash |
//! | `chunk_files` | Chunk files under crashes and damage, and bad chunk directories |
//! | `s3` | The S3 API with boto3, aws, rclone and restic |
//! | `dynamodb` | The DynamoDB API |
//! | `openapi` | Conformance of the HTTP API to its `OpenAPI` description |
//! | `import_export` | Import and export of real data |
//! | `backup`, `backup_restore` | Creating and restoring backups |
//! | `backup_versions` | Backups, restores and losses of versioned buckets |
//! | `backup_repository` | Verifying and pruning backups, and corrupt repositories |
//! | `release_artifacts` | The output of `make release` |
//! | `backup_unknown` | Internal data that a backup cannot classify |
//! | `release_data` | Data of every kind, for `release_fixtures` |
//! | `release_fixtures` | The data directories, backups and exports that earlier builds wrote |
//! | `backup_real_data` | A backup of real data under faults, restored into another cluster |
//! | `deletes` | Late attempts of writes, lost records, purging and stale data directories |
//! | `ttl` | Expiry of values |
//! | `tables` | Creating, changing and dropping tables while a node is down |
//! | `http_proxy` | The Python client and the HTTP API behind nginx |
//! | `http_tables` | Tables, deletes of whole keys, and batches of records and cells over HTTP |
//! | `chaos` | Crashes, pauses and network partitions under load: no data is lost, and replicas converge |
//! | `cas_chaos` | Registers, counters and locks under faults and cluster changes |
//! | `endurance` | An hour of load on all APIs under faults, in which memory, descriptors and disk use level off |
//! | `lock_command` | `quorate lock` |
//! | `watch` | The change feed and `quorate watch` |
//! | `crash_recovery` | Crashes and restarts |
//! | `rejoin` | Members that return with an empty disk |
//! | `revocation` | Expired access keys and revoked certificates |
//! | `readiness` | `/readyz` and rolling restarts |
//! | `resource_faults` | Disks, logs, certificate files, lookups and descriptors that fail, hang or vanish |
//! | `formats` | The format level of a new cluster, and the refusal of a later one |
//! | `upgrade` | Rolling upgrades, rollbacks and `quorate cluster enable-formats` |
//! | `port_mapping` | Clients that reach only one port of a seed |
//! | `addresses` | Host names, members that change their addresses, and the reachability check |
//! | `hinted_handoff` | Writes to fallback nodes, and delivery of their hints |
//! | `merkle_restart` | Recovery of Merkle trees from checkpoints after a crash |
//! | `slow_peer` | A node that is paused but keeps its sockets open |
//! | `sites` | Uploads between sites with thin links |
//! | `sim_command` | `quorate sim`, which executes `quorate-sim` |
//! | `clock_skew` | Incorrect wall clocks |
//! | `corruption` | Corrupt table files |
//! | `disk_restore` | Data directories that were rolled back or cloned |
//! | `live_files` | Files and directories that vanish under a running node |
//! | `process_faults` | A closed or blocked log, lost tasks, and signals and errors during startup |
//! | `full_disk` | A disk that fills up |
//! | `rebalance` | Adding and removing nodes under load and with crashes |
//! | `rebalance_speed` | Speed of a rebalance, and its effect on requests |
//! | `layout_errors` | Cluster changes that fail or are rejected |
//! | `overload` | More requests and unread responses than a node can hold |
//! | `allocations` | The number of allocations of each main request |
//! | `quotas` | Storage quotas and rate quotas on every protocol |
//! | `feed_limits` | Revoked grants, many watches, and the size of the feed logs |
//! | `quic_fairness` | Isolation from a greedy client or unauthenticated peers over QUIC |
//! | `http_fairness` | Isolation from idle connections and stalled uploads over HTTP |
//! | `startup_errors`, `bad_peers`, `bad_requests` | Invalid files, misbehaving peers and invalid HTTP requests |
//! | `audit` | The audit log and `quorate audit` |
//! | `backup_schedule` | `backup run`, retention by age, and undoing a mistake with `restore --before` |
//! | `snapshots` | Backups as one instant under faults, the limits of pins, and unreadable items |
//! | `backup_status` | The age of the last verified backup in status reports and metrics |
//! | `cert_rotation` | Expired, renewed, revoked and invalid certificates |
//! | `file_permissions` | Ownership and modes of files, and escaping of terminal output |
//! | `config` | `quorate config`, environment variables, man pages and shell completions |
//! | `console` | The web console, also in headless Chromium |
//! | `dev_command` | `quorate dev` |
//! | `status_output` | `status`, `top`, `key inspect` and the log, also on a terminal |
//! | `oversized` | Repair and move of an item with very large siblings |
//! | `findings` | The findings in `status`, the console, the metrics, the log and the plans |
//! | `unknown_outcome` | Administrative changes that a node does not answer |
//! | `bench_run`, `bench_report` | Measurements and reports of `quorate bench` |
//! | `dashboards`, `prometheus` | The files in `grafana/`, checked statically and with a real Prometheus |
//! | `sd_notify`, `systemd_units` | Notifications to systemd, and validation of the unit files |
//! | `preflight` | The checks that precede a build, and the refusal to ship a build for development |
//! | `production` | The Debian package, and the documented installation and cluster changes in containers |
//! | `image` | The container image, run as the Kubernetes manifests and the Compose file describe |

#![expect(clippy::panic, reason = "test helpers fail by panicking, but clippy exempts only #[test] functions")]

mod http_fairness;
mod http_proxy;
mod http_tables;
mod support;

mod access;
mod access_web;
mod addresses;
mod allocations;
mod audit;
mod backup;
mod backup_protection;
mod backup_real_data;
mod backup_repository;
mod backup_restore;
mod backup_schedule;
mod backup_status;
mod backup_unknown;
mod backup_versions;
mod bad_peers;
mod bad_requests;
mod batch;
mod bench_report;
mod bench_run;
mod cas;
mod cas_chaos;
mod cert_rotation;
mod chaos;
mod chunk_files;
mod client_failover;
mod clock_skew;
mod cluster_create;
mod config;
mod console;
mod corruption;
mod crash_recovery;
mod dashboards;
mod deletes;
mod dev_command;
mod disk_restore;
mod dynamodb;
mod endurance;
mod feed_limits;
mod file_permissions;
mod findings;
mod formats;
mod full_disk;
mod healing;
mod hinted_handoff;
mod http_examples;
mod image;
mod import_export;
mod kv;
mod layout_errors;
mod live_files;
mod lock_command;
mod losses;
mod memory;
mod merkle_restart;
mod objects;
mod openapi;
mod ordered;
mod overload;
mod oversized;
mod pages;
mod port_mapping;
mod preflight;
mod process_faults;
mod processors;
mod production;
mod prometheus;
mod python;
mod quic_fairness;
mod quotas;
mod range;
mod readiness;
mod rebalance;
mod rebalance_speed;
mod records_rows;
mod reference;
mod rejoin;
mod release_artifacts;
mod release_data;
mod release_fixtures;
mod requests;
mod resource_faults;
mod revocation;
mod s3;
mod scans;
mod sd_notify;
mod sets;
mod settings;
mod sim_command;
mod sites;
mod slow_peer;
mod snapshots;
mod startup_errors;
mod status_output;
mod systemd_units;
mod table_rules;
mod tables;
mod ttl;
mod unknown_outcome;
// Only a debug build can play the next release.
#[cfg(debug_assertions)]
mod upgrade;
mod watch;
mod write_off;

use std::time::{Duration, Instant};

/// Default deadline of [`wait_for`]. It is generous because only a failing test reaches it, and a node has taken 40 s
/// to rebuild corrupt partitions at startup while five compilers were running.
const DEADLINE: Duration = Duration::from_secs(120);
/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between the checks of [`wait_for_slowly`].
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polls `check` until it succeeds. Panics with the last error after [`DEADLINE`].
pub(crate) fn wait_for<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    wait_for_within(DEADLINE, what, check)
}

/// Polls like [`wait_for`], but less often. Use it if the wait takes seconds and `check` runs a command, scans a table
/// or fetches metrics, which would otherwise take CPU time from concurrent tests.
pub(crate) fn wait_for_slowly<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    wait_for(what, || check().inspect_err(|_| std::thread::sleep(SLOW_POLL_INTERVAL)))
}

/// Polls `check` until it succeeds. Panics with the last error after `deadline`.
pub(crate) fn wait_for_within<T>(deadline: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(reason) => assert!(started.elapsed() < deadline, "timeout after {deadline:?}: {what}; last: {reason}"),
        }
        // A long wait must not keep a core busy with its checks.
        std::thread::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, SLOW_POLL_INTERVAL));
    }
}

#[test]
fn help_exits_with_code_0() {
    let output = support::command::CliCommand::new().args(["--help"]).run();
    output.expect_code(0);
}
