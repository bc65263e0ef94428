//! The kinds of the sweeper's jobs, and the jobs that a catalog entry requires.

use std::time::Duration;

use quorate_model::jobs::{self, JobKind, JobOwners, JobSpec};
use quorate_protocol::types::Instant;

use super::backfill::{Backfill, unfilled_indexes};
use super::check::{self, Check};
use super::purge::{self, Purge};
use super::standby::Standby;
use super::sweep::{Sweep, is_swept};
use crate::tables::TableStatus;
use crate::tables::catalog::CatalogEntry;
use crate::transactions::Recovery;
use crate::{Error, streams};

/// The reading of a catalog item, which starts and ends the other jobs of its name.
pub(super) const READ: JobKind = JobKind::new("dynamodb_catalog", 100);
pub(super) const BACKFILL: JobKind = JobKind::new("dynamodb_backfill", 100);
/// The sweep of a table with a TTL.
pub(super) const SWEEP: JobKind = JobKind::new("dynamodb_sweep", 2);
/// The sweep of a table that has only a stream, which must not use up the time of the others.
pub(super) const STREAM_SWEEP: JobKind = JobKind::new("dynamodb_stream_sweep", 2);
pub(super) const CHECK: JobKind = JobKind::new("dynamodb_check", 2);
/// The enabling, trimming, sealing and expiry of the streams of a name.
pub(super) const STREAMS: JobKind = JobKind::new("dynamodb_streams", 100);
pub(super) const PURGE: JobKind = JobKind::new("dynamodb_purge", 100);
pub(super) const RECOVERY: JobKind = JobKind::new("dynamodb_recovery", 100);
pub(super) const STANDBY: JobKind = JobKind { is_serial: true, ..JobKind::new("dynamodb_standby", 100) };

pub(super) type Slice = jobs::Slice<Error>;

/// The state that a job keeps between its slices.
#[derive(Debug)]
pub(super) enum Task {
    /// Holds the hash of this node's copy of the catalog item, and the time of the first read for that hash.
    Read(Option<(u64, Instant)>),
    Backfill(Box<Backfill>),
    Sweep(Box<Sweep>),
    Check(Box<Check>),
    Streams,
    /// The end of the wait of a new stream, whose ID the job has.
    EnableStream,
    Purge(Box<Purge>),
    Recovery(Box<Recovery>),
    Standby(Standby),
}

/// Returns the jobs that the entry of `name` requires. Each has the ID of its table or its dropped ID, if any.
pub(super) fn jobs_of(
    name: &str,
    entry: &CatalogEntry,
    owners: JobOwners,
    now: Instant,
    write_wait: Duration,
    scale: impl Fn(Duration) -> Duration,
) -> Vec<JobSpec<Task>> {
    let mut jobs = Vec::new();
    for id in &entry.dropped {
        let job = JobSpec::new(&PURGE, name, id.as_u128(), owners, Task::Purge(Box::new(Purge::new(now))));
        jobs.push(JobSpec { delay: scale(purge::FIRST_PASS_DELAY), ..job });
    }
    if entry.streams().next().is_some() {
        // The streams of deleted tables have no version, so every read of the entry counts as a change.
        jobs.push(JobSpec { version: now.as_nanos(), ..JobSpec::new(&STREAMS, name, 0, owners, Task::Streams) });
    }
    let Some(table) = entry.table.as_ref().filter(|table| table.status == TableStatus::Active) else { return jobs };
    if let Some(stream) = table.open_stream().filter(|stream| stream.status == streams::StreamStatus::Enabling) {
        let job = JobSpec::new(&STREAMS, name, stream.id.as_u128(), owners, Task::EnableStream);
        jobs.push(JobSpec { delay: write_wait, ..job });
    }
    let id = table.id.as_u128();
    let job = |kind, task| JobSpec { version: table.version, ..JobSpec::new(kind, name, id, owners, task) };
    jobs.push(JobSpec { delay: scale(check::INTERVAL_MIN), ..job(&CHECK, Task::Check(Box::default())) });
    if let weight @ 1.. = unfilled_indexes(table).len() {
        jobs.push(JobSpec { weight, ..job(&BACKFILL, Task::Backfill(Box::default())) });
    }
    if is_swept(table) {
        let kind = if table.ttl_attribute.is_some() { &SWEEP } else { &STREAM_SWEEP };
        jobs.push(JobSpec { is_urgent: streams::awaits_seal(table), ..job(kind, Task::Sweep(Box::default())) });
    }
    jobs
}
