//! The options of the clients of versioned buckets, and the scenarios that expose the bugs of versions.

use std::ops::RangeInclusive;

use quorate_model::objects::VersionBug;
use quorate_protocol::types::Durability;

use crate::options::{CLOCK_SKEW_MS_MAX_WITH_TTL, Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::scenarios::with_faults;
use crate::workload::backups;
use crate::workload::models::options::ModelOptions;
use crate::workload::registers::options::RegisterOptions;

/// The longest duration of the load, in milliseconds.
pub(super) const DURATION_MS_MAX: u64 = 10_000;
/// The probability that a [`VersionOptions::late_step`] stalls, in parts per million.
pub(super) const LATE_STEP_CHANCE: u32 = 500_000;
/// The duration of that stall. It ends around the time at which object GC collects the put.
pub(super) const LATE_STEP_MS: RangeInclusive<u64> = 1_000..=1_600;

/// A request of a put that has chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutStep {
    /// The write of a chunk.
    Chunk,
    /// A read of the head that follows it.
    HeadRead,
    /// The write of the head.
    Commit,
}

/// The parameters of the clients of versioned buckets. Probabilities are in parts per million.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VersionOptions {
    /// The number of clients.
    pub clients: u16,
    /// The number of processes that run their requests, as the S3 API of a node does.
    pub processes: u16,
    /// The time at which the clients stop, in milliseconds.
    pub duration_ms: u64,
    /// The longest time for which a new bucket stays unversioned, in milliseconds.
    pub unversioned_ms_max: u64,
    /// Whether enabling versioning includes the wait for I51 (late writes are not proposed), which takes most of a run.
    pub awaits_late_writes: bool,
    /// The number of writes to an object after which the clients move to a new bucket.
    pub writes_per_object: usize,
    /// The probability that a bucket has lifecycle rules.
    pub rules: u32,
    /// The probability that a put is a multipart upload.
    pub multipart: u32,
    /// The probability that any other put is a copy, whose source may be so slow that it announces its version ID.
    pub copies: u32,
    /// The probability that a delete by ID names several versions.
    pub batches: u32,
    /// The time after which a client gives up on an attempt, which keeps running, in milliseconds.
    pub timeout_ms: u64,
    /// The probability that a request to the store stalls before it is sent.
    pub stalls: u32,
    /// The same probability for a write of a head, a row or an upload record.
    pub write_stalls: u32,
    /// The only kind of request that stalls, if there is one. It stalls until its upload is abandoned.
    pub late_step: Option<PutStep>,
    /// The longest stall, in milliseconds.
    pub stall_ms_max: u64,
    /// The probability that a process crashes just after a write to the store.
    pub crashes: u32,
}

/// Replaces the load of some seeds with clients of versioned buckets.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let load = &options.load;
    let is_plain = load.object_clients == 0
        && load.registers.clients == 0
        && load.models.models.is_empty()
        && load.dynamodb.clients == 0;
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 53, 4 | 9 | 11 | 14 | 15 | 19 | 24 | 30 | 32 | 36 | 41);
    if !(overrides.versions || is_plain && has_no_overrides && is_selected) {
        return;
    }
    if SimRng::new(options.seed, "backups of versions").chance(200_000) {
        backups::options::add_clients(options);
    }
    add_clients(options);
    // The first two faults end the histories, and the third may destroy chunks.
    let is_excluded = |kind: &Fault| {
        matches!(kind, Fault::CloneNode | Fault::AcceptLoss)
            || *kind == Fault::ClusterPowerLoss && options.durability != Durability::Sync
    };
    if overrides.faults.is_none() {
        options.nemesis.kinds.retain(|kind| !is_excluded(kind));
    }
}

fn add_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "version options");
    options.remove_ordinary_clients();
    options.load.models = ModelOptions::default();
    options.load.registers = RegisterOptions { stalled: rng.pick(&[0, 20_000, 200_000]), ..RegisterOptions::default() };
    // A call takes many requests. With the slowest and most hostile options of a seed, none would succeed.
    options.partitions = 8;
    options.network.latency_us_max = options.network.latency_us_max.min(2_000);
    options.disk.sync_us_max = options.disk.sync_us_max.min(3_000);
    options.disk.read_us_max = options.disk.read_us_max.min(2_000);
    options.nemesis.interval_ms = options.nemesis.interval_ms.max(options.nemesis.duration_ms_max).max(200);
    options.load.budget_ms_min = options.load.budget_ms_min.min(100);
    options.load.budget_ms_max = options.load.budget_ms_max.min(400);
    // Read leases expire.
    options.nemesis.clock_skew_ms_max = options.nemesis.clock_skew_ms_max.min(CLOCK_SKEW_MS_MAX_WITH_TTL);
    options.load.versions = VersionOptions {
        clients: rng.pick(&[3, 4, 6]),
        processes: rng.pick(&[2, 4]),
        duration_ms: if options.nemesis.lull_ms > 0 { DURATION_MS_MAX } else { 4_000 },
        unversioned_ms_max: rng.pick(&[1, 100, 500]),
        awaits_late_writes: false,
        writes_per_object: rng.pick(&[8, 24]),
        rules: rng.pick(&[0, 500_000]),
        multipart: rng.pick(&[0, 100_000, 400_000]),
        timeout_ms: rng.pick(&[100, 400]),
        stalls: rng.pick(&[0, 10_000, 40_000]),
        write_stalls: rng.pick(&[0, 10_000, 100_000]),
        stall_ms_max: rng.pick(&[100, 500, 2_000]),
        crashes: rng.pick(&[0, 0, 5_000, 20_000]),
        copies: rng.pick(&[0, 200_000, 600_000]),
        batches: rng.pick(&[0, 300_000, 800_000]),
        late_step: None,
    };
    if rng.chance(200_000) {
        options.load.versions.late_step = Some(rng.pick(&[PutStep::Chunk, PutStep::Commit]));
    }
}

/// Replaces the load and the faults of a run with those that expose `bug`.
pub(crate) fn expose(options: &mut SimOptions, bug: VersionBug) {
    with_faults(options, &[], Durability::Os);
    add_clients(options);
    options.disable_faults();
    options.network.latency_us_min = 50;
    options.network.latency_us_max = 300;
    options.disk.sync_us_max = 300;
    options.nemesis.clock_skew_ms_max = 0;
    options.load.registers.stalled = 0;
    let load = &mut options.load.versions;
    load.clients = 6;
    load.processes = 4;
    load.duration_ms = 1_500;
    load.timeout_ms = 100;
    load.stalls = 50_000;
    load.write_stalls = 50_000;
    load.stall_ms_max = 300;
    load.rules = 0;
    load.copies = 0;
    load.batches = 0;
    load.late_step = None;
    match bug {
        VersionBug::SettleOneRemoval | VersionBug::PromoteRemovedVersion | VersionBug::ReleaseOneRemoval => {
            load.batches = 1_000_000;
            load.writes_per_object = 24;
            load.stalls = 0;
            load.write_stalls = 0;
        }
        VersionBug::AcceptOtherVersionId | VersionBug::ReservedIdIgnoresConditions => {
            load.multipart = 0;
            load.copies = 600_000;
        }
        VersionBug::EnableChangesGeneration | VersionBug::ExpireWithoutSettling | VersionBug::ExpireAfterEdit => {
            load.rules = 1_000_000;
        }
        // A reader stalls between the head and a row.
        VersionBug::PromotionRemovesRow | VersionBug::RowBeforeHead => {
            load.duration_ms = 4_000;
            load.multipart = 0;
            load.stalls = 200_000;
            load.write_stalls = 0;
            load.stall_ms_max = 100;
            load.writes_per_object = 24;
        }
        // The last write of an object stalls until versioning is enabled.
        VersionBug::EnableWithoutWait | VersionBug::ReplaceWithoutDeadline => {
            load.awaits_late_writes = true;
            load.duration_ms = DURATION_MS_MAX;
            load.unversioned_ms_max = 1_000;
            load.clients = 1;
            load.writes_per_object = 2;
            load.multipart = 0;
            load.stalls = 0;
            load.write_stalls = 300_000;
            load.stall_ms_max = 9_500;
        }
        VersionBug::CollectCompletedUpload => load.multipart = 400_000,
        // A completion ends after its commit, and other calls come before its retry.
        VersionBug::KeepUploadOfDeleted | VersionBug::KeepUploadOfRow => {
            load.multipart = 1_000_000;
            load.timeout_ms = 400;
            load.stalls = 0;
            load.write_stalls = 0;
            load.crashes = 20_000;
        }
        VersionBug::HeadReadOverlapsChunk => stall_one_client(load, PutStep::HeadRead),
        VersionBug::RetryWithoutSharedUpload
        | VersionBug::SharedExtentWithoutFence
        | VersionBug::SharedUploadDeletedLast => stall_one_client(load, PutStep::Commit),
        // The process of a stalled put crashes before the put can clean up.
        VersionBug::ReleaseUnfinishedPuts | VersionBug::SharedUploadWithoutGcRecord => {
            load.late_step = Some(PutStep::Chunk);
            load.duration_ms = 4_000;
            load.clients = 3;
            load.multipart = 0;
            load.crashes = 50_000;
        }
        // Object GC must overtake a delete, and no other write may follow.
        VersionBug::CollectWithoutFence => {
            load.clients = 1;
            load.duration_ms = DURATION_MS_MAX;
            load.timeout_ms = 2_000;
            load.stalls = 0;
            load.write_stalls = 150_000;
            load.stall_ms_max = 1_000;
        }
        _ => {}
    }
}

/// Lets object GC overtake the puts of a single client, whose objects no other write changes meanwhile.
const fn stall_one_client(load: &mut VersionOptions, step: PutStep) {
    load.late_step = Some(step);
    load.clients = 1;
    load.duration_ms = DURATION_MS_MAX;
    load.timeout_ms = 2_000;
    load.multipart = 0;
    load.crashes = 0;
}
