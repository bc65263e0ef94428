//! Tests of the real program: processes, sockets and files, wired as an operator wires them. ONE binary.
//!
//! | module | noun |
//! |---|---|
//! | `cluster` | three processes with certificates, configurations and profiles of their own |
//! | `process` | one process: started, signalled, never left behind |
//! | `door`, `command` | what a user types: HTTP requests, command lines |
//! | `wire` | what nobody should send: frames by hand |
//! | `proxy`, `fleet` | five processes behind a fault proxy for UDP |
//! | `audit` | what each replica really holds |
//! | `load` | writers that remember what they tried and were told |
//! | `chaos` | kills, stops and cuts under load: nothing is lost, and all becomes equal again |
//! | `storing` | the three interfaces agree |
//! | `ranging` | the items of one key, page by page |
//! | `modelling` | records and rows |
//! | `objects` | buckets and objects, while nodes die |
//! | `s3` | the S3 door, under boto3, aws, rclone and restic |
//! | `failing` | processes die and come back |
//! | `renewing` | certificates end, are renewed, revoked, or turn bad |
//! | `clocks` | wrong clocks |
//! | `rotting` | table files rot |
//! | `disks` | a disk is put back as it once was, or cloned |
//! | `growing` | nodes come and go under load, and die meanwhile |
//! | `pace` | what that costs |
//! | `changing` | changes of a cluster that do not go as somebody thought |
//! | `tabling` | tables are made, changed and dropped, and nodes are away meanwhile |
//! | `flooding` | more requests and unread answers than a node can hold |
//! | `crowding` | one certificate, or none, against everybody else |
//! | `doorstep` | strangers and stopped uploads at the HTTP door |
//! | `full_disk` | a small disk fills up |
//! | `slow_peer` | one that neither dies nor answers |
//! | `refusals`, `strangers`, `input` | bad files, bad peers, bad requests |
//! | `guarding` | whose files are believed, who may read ours, and what a terminal is shown |
//! | `importing`, `expiring` | real data in and out, and values that are over some time |
//! | `benching`, `judging` | `quorate bench`: what it measures, and what it says of that |
//! | `describing` | the HTTP API, by what it says of itself |
//! | `developing` | `quorate dev` |
//! | `seeing`, `terminal` | `status`, `top`, `key inspect` and the log, also on a terminal |
//! | `dashboards`, `observing` | what is under `grafana/`, as files and under the real Prometheus |
//! | `configuring` | `quorate config`, the environment, man pages and completions |
//! | `supervising`, `units` | what systemd hears, and what it says of our units |
//! | `upgrading` | a store and nodes of version 0.1 |
//! | `production` | the package, and the README's commands on machines of their own |
//!
//! They take turns (`.config/nextest.toml`), for each may start a cluster of three on this machine. Nothing waits for a
//! time to pass: it waits for a condition with a deadline, and a failure prints what every process has logged.

#![expect(clippy::panic, reason = "a test's way to fail; clippy exempts only functions marked #[test]")]

mod http_fairness;
mod support;

mod bad_peers;
mod bad_requests;
mod batch;
mod bench_report;
mod bench_run;
mod cert_rotation;
mod chaos;
mod clock_skew;
mod config;
mod corruption;
mod crash_recovery;
mod dashboards;
mod dev_command;
mod disk_restore;
mod file_permissions;
mod full_disk;
mod hinted_handoff;
mod import_export;
mod kv;
mod layout_errors;
mod merkle_restart;
mod objects;
mod openapi;
mod overload;
mod production;
mod prometheus;
mod quic_fairness;
mod range;
mod rebalance;
mod rebalance_speed;
mod records_rows;
mod s3;
mod sd_notify;
mod sets;
mod slow_peer;
mod startup_errors;
mod status_output;
mod systemd_units;
mod tables;
mod ttl;
mod upgrading;

use std::time::{Duration, Instant};

/// No condition takes this long unless something is wrong. A node that rebuilds damaged partitions at its start has
/// taken 40 s beside five compilers; a test that passes never waits for this.
const DEADLINE: Duration = Duration::from_secs(120);
/// Between two looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Looks until there is an answer; fails with the last reason why there is none.
pub(crate) fn wait_for<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    wait_for_within(DEADLINE, what, check)
}

/// The same with a deadline of its own.
pub(crate) fn wait_for_within<T>(deadline: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(reason) => assert!(started.elapsed() < deadline, "not within {deadline:?}: {what}; last: {reason}"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[test]
fn help_is_given_and_is_no_error() {
    let output = support::command::CliCommand::new().args(["--help"]).run();
    output.expect_code(0);
}
