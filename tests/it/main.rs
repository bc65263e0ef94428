//! Process tests: the real `quorate` binary with real sockets and files, set up as an operator would do it.
//!
//! All modules are compiled into one test binary. A test may start a cluster on this machine. Tests do not sleep for
//! synchronization: they wait for a condition with a deadline, and a failure prints the logs of all processes. See
//! `src/docs/internals/testing.md` for the test tiers.
//!
//! `support` has the fixtures. Each other module tests one topic, which its first comment describes.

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
mod backup_credentials;
mod backup_faults;
mod backup_protection;
mod backup_real_data;
mod backup_repository;
mod backup_restore;
mod backup_schedule;
mod backup_settings;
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
mod teams;
mod ttl;
mod unknown_outcome;
// Only a debug build can play the previous release.
#[cfg(debug_assertions)]
mod upgrade;
mod user_text;
mod watch;
mod write_off;

use std::fmt::Display;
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

/// Returns a [`Poller`] that calls `observe` as often as [`wait_for`] does.
pub(crate) fn poll<T, F: FnMut() -> T>(what: &str, observe: F) -> Poller<'_, F> {
    Poller { what, observe, pause: Duration::ZERO }
}

/// Returns a [`Poller`] that calls `observe` as often as [`wait_for_slowly`] does.
pub(crate) fn poll_slowly<T, F: FnMut() -> T>(what: &str, observe: F) -> Poller<'_, F> {
    Poller { what, observe, pause: SLOW_POLL_INTERVAL }
}

/// A repeated observation, such as a response or a metric.
#[must_use]
pub(crate) struct Poller<'a, F> {
    what: &'a str,
    observe: F,
    pause: Duration,
}

impl<T: Display, F: FnMut() -> T> Poller<'_, F> {
    /// Returns the first observation that satisfies `condition`. Panics with the last one after [`DEADLINE`].
    pub(crate) fn until(mut self, condition: impl Fn(&T) -> bool) -> T {
        wait_for(self.what, || {
            let found = (self.observe)();
            if condition(&found) {
                return Ok(found);
            }
            std::thread::sleep(self.pause);
            Err(found.to_string())
        })
    }
}

/// Asserts that `text` contains all of `needles`.
#[track_caller]
pub(crate) fn assert_contains(text: &str, needles: &[&str]) {
    for needle in needles {
        assert!(text.contains(needle), "no {needle:?} in\n{text}");
    }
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
