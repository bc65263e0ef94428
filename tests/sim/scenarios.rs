//! Scenarios that expose injected bugs: small clusters that repeatedly meet the condition that triggers each bug.
//!
//! Most options still come from the seed. A scenario fixes only those without which the bug could stay harmless for a
//! thousand seeds. It makes violations more frequent and does not make the checkers stricter.

use quorate_dynamodb::InjectedBug as DynamoDbBug;
use quorate_model::feed::FeedBug;
use quorate_protocol::control::ControlBug;
use quorate_protocol::purge::PurgeBug;
use quorate_protocol::types::Durability;
use quorate_protocol::version::JoinBug;
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::chunk_files::FileOptions;
use crate::delayed_attempts::add_http_clients;
use crate::options::{AMPLE_LOG_BYTES, Fault, Overrides, SimOptions};
use crate::sites::options::{self as sites, SiteScenario};
use crate::workload::dynamodb::options::DynamoDbScenario;
use crate::workload::feed::options::{FeedOptions, FeedScript, use_script};
use crate::workload::http::{HttpOptions, IdStyle};
use crate::workload::models::options::{Model, ModelOptions, add_clients};
use crate::workload::models::scripts::RecordScript;
use crate::workload::{backups, dynamodb, registers, versions};

/// Adjusts the generated options so that the injected bug, if any, is likely to cause a violation.
pub(crate) fn apply_scenario(options: &mut SimOptions, overrides: &Overrides) {
    let Some(bug) = options.bug else { return };
    match bug {
        // Without retries, every merge that has no new version comes from a read, so the bug affects only write-backs.
        SimBug::SkipWriteBack => {
            options.disable_faults();
            with_strict_item_requests(options);
            (options.n, options.r, options.w) = (3, 2, 2);
            options.network.loss = 300_000;
            options.load.attempts_max = 1;
            options.load.late_retries = 0;
            options.load.keys = 3;
            options.load.readers = 20;
        }
        // These bugs matter after a disk was rolled back or lost writes, and before anti-entropy has repaired it.
        SimBug::TrustLostDisk => with_faults(options, &[Fault::RestoreBackup, Fault::Partition], Durability::Os),
        SimBug::AssumeSyncDurability => with_faults(options, &[Fault::PowerLoss, Fault::Partition], Durability::Os),
        SimBug::IgnoreCopiedDisk => {
            with_faults(options, &[Fault::RestoreBackup, Fault::CloneDisk, Fault::Partition], Durability::Os);
        }
        // A reconnect is noticed without gossip, so use faults that can leave the links up.
        SimBug::NeverProbeUnreachable => with_mutual_suspicions(options),
        // Faults are rare, so that object GC can overtake a stalled writer.
        SimBug::SkipRevisionBump | SimBug::ExpireAnyRevision => {
            with_faults(options, &[Fault::Partition], options.durability);
            (options.n, options.r, options.w) = (3, 2, 2);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (4_000, 1_000);
            (options.load.object_clients, options.load.attempts_max, options.nemesis.clock_skew_ms_max) = (6, 1, 50);
            (options.load.operations, options.load.response_loss, options.load.sloppy) = (100, 0, 0);
        }
        // Sibling puts need no pre-read, so an isolated node stores them. Its isolation outlasts a burst of overwrites.
        SimBug::RepeatEveryWrite => {
            with_http_clients(options, &[Fault::Isolate], 3);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (3_000, 3_000);
            (options.load.overwrite, options.load.operations) = (0, 1_000);
            options.load.http.iter_mut().for_each(|http| http.bursts = 2);
        }
        SimBug::ScanOmitsDisputed => {
            with_faults(options, &[Fault::Partition], options.durability);
            options.load.ordered_tables = true;
        }
        SimBug::IgnoreDistance => sites::use_script(options, overrides.sites.unwrap_or(SiteScenario::RoundTrips)),
        SimBug::QueueLateFrames => sites::use_script(options, overrides.sites.unwrap_or(SiteScenario::SmallWrites)),
        SimBug::Shard(InjectedBug::TimeOutQueuedFrames | InjectedBug::HideBacklog) => {
            sites::use_script(options, SiteScenario::Uploads);
        }
        SimBug::NoStandby => with_jobs(options),
        SimBug::PatchAsOverwrite => with_model(options, Model::Record),
        SimBug::KeepRemovedValue => with_model(options, Model::Set),
        SimBug::KeepDeletedCell => with_model(options, Model::Row),
        SimBug::IgnoreExistingCells | SimBug::ReplaceConcurrentCell => with_model(options, Model::Column),
        SimBug::Join(JoinBug::MatchReceiptByBytes) => with_repeated_updates(options),
        // Only a clock that is ahead can stamp a duplicate above the write that closes its receipt.
        SimBug::Join(JoinBug::KeepNewerDuplicates) => {
            with_http_clients(options, &[Fault::Isolate, Fault::Freeze], 3);
            options.nemesis.clock_skew_ms_max = 60_000;
        }
        SimBug::Join(join_bug) => lifetime_scenario(options, join_bug),
        SimBug::NewCellOnRetry => with_http_model(options, Model::Column),
        SimBug::NewCallerOnRetry => with_http_model(options, Model::Object),
        SimBug::UpdateAnyRevision => with_model(options, Model::Update),
        SimBug::LockAnyRevision => with_model(options, Model::Lock),
        SimBug::Control(bug) => control_scenario(options, bug),
        SimBug::WriteNewFormatEarly | SimBug::EnableBeforeAllPrepared | SimBug::SkipFormatGate => {
            with_faults(options, &[Fault::RollBack, Fault::ChangeTable], options.durability);
        }
        SimBug::IgnoreWalCorruption => with_faults(options, &[Fault::CorruptWal, Fault::Partition], Durability::Sync),
        SimBug::Purge(PurgeBug::AdmitStaleDisk) => with_purging(options, &[Fault::RestoreBackup]),
        SimBug::Purge(PurgeBug::IgnoreDisturbances) => with_purging(options, &[Fault::RestoreLoop]),
        SimBug::Purge(PurgeBug::SkipAdmission) => {
            with_purging(options, &[Fault::LoseDisk, Fault::LosePurgeGossip, Fault::Replay, Fault::Replay]);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (100, 500);
        }
        SimBug::Purge(bug) => crate::long_outages::expose(options, bug),
        // An owner misses a move, and then asks for votes under the old replica configuration.
        SimBug::Shard(InjectedBug::IgnoreConfigMismatch) if overrides.registers => {
            shard_scenario(options, InjectedBug::SkipRecheck);
        }
        SimBug::DynamoDb(
            bug @ (DynamoDbBug::NoReread
            | DynamoDbBug::SingleCollect
            | DynamoDbBug::CheckWithoutIntent
            | DynamoDbBug::RecordRemovedEarly
            | DynamoDbBug::CommittedRecordExpires
            | DynamoDbBug::AnswerBeforeInstall
            | DynamoDbBug::RepeatAnswersAtOnce),
        ) => transaction_scenario(options, bug),
        SimBug::DynamoDb(bug) => dynamodb_scenario(options, bug),
        SimBug::Version(bug) => versions::options::expose(options, bug),
        SimBug::Feed(bug) => feed_scenario(options, bug),
        SimBug::Shard(InjectedBug::OnlyChangesLogged) => with_late_watchers(options),
        SimBug::CommitBeforeFileFsync
        | SimBug::Shard(
            InjectedBug::UnlinkBeforeFsync | InjectedBug::MergeBeforeStaging | InjectedBug::NoChecksAfterStaging,
        ) => file_scenario(options, bug),
        _ if crate::one_impaired_node::BUGS.contains(&bug) => crate::one_impaired_node::expose(options, bug),
        _ if crate::offers::BUGS.contains(&bug) => crate::offers::expose(options, bug),
        _ if crate::healing::BUGS.contains(&bug) => crate::healing::expose(options, bug),
        _ if backups::options::BUGS.contains(&bug) => backups::options::expose(options, bug),
        SimBug::Shard(shard_bug) => shard_scenario(options, shard_bug),
        _ => {}
    }
    // The scenario of any bug can run with register clients instead of its own.
    if overrides.registers {
        options.remove_ordinary_clients();
        options.load.registers.duration_ms_max = 60_000;
    }
}

fn control_scenario(options: &mut SimOptions, bug: ControlBug) {
    match bug {
        ControlBug::AnnounceAddressOnce => with_faults(options, &[Fault::ChangeAddress], options.durability),
        ControlBug::CompleteDespiteMajorityLoss => crate::long_outages::expose_majority_loss(options),
        ControlBug::OneSourceEndsQuarantine | ControlBug::QuarantinedMemberEndsQuarantine => {
            crate::removed_seed::expose(options);
        }
    }
}

/// Loses so many frames that clients repeat an update after another one has changed the record.
fn with_repeated_updates(options: &mut SimOptions) {
    with_http_model(options, Model::Record);
    with_faults(options, &[], Durability::Os);
    options.network.loss = 250_000;
    options.load.budget_ms_min = 10;
    options.load.budget_ms_max = 20;
    options.remove_ordinary_clients();
    let models = &mut options.load.models;
    models.clients = 5;
    models.removals = 500_000;
    // These updates have no hash, so nodes could not refuse a reused ID.
    models.reused_ids = 0;
    models.attempt_timeout_ms = 25;
}

/// Adjusts the simulation options so that a bug injected into the handling of chunk files is likely to be detected.
fn file_scenario(options: &mut SimOptions, bug: SimBug) {
    if bug == SimBug::Shard(InjectedBug::NoChecksAfterStaging) {
        // A value is deleted and purged while a replica is still staging it.
        with_purging(options, &[]);
        options.files = Some(FileOptions::with_stalls(20_000, 15_000));
    } else {
        with_faults(options, &[Fault::PowerLoss], Durability::Sync);
        options.files = Some(FileOptions::with_stalls(100_000, 100));
    }
}

/// Adjusts the simulation options so that a bug injected into the reader of the change feed is likely to be detected.
fn feed_scenario(options: &mut SimOptions, bug: FeedBug) {
    match bug {
        FeedBug::OneReadPerEntry => {
            with_watchers(options, 3, 3);
            use_script(options, FeedScript::LateQuorum);
        }
        // With N = 2, no third owner logs the writes that two lost logs hide.
        FeedBug::NoExpiry | FeedBug::LossForgottenEarly => {
            with_watchers(options, 3, 2);
            options.nemesis.kinds = vec![Fault::DisableFeedLog];
            options.nemesis.interval_ms = 1_500;
            options.nemesis.duration_ms_max = 6_000;
        }
        FeedBug::LagOfFastestNode | FeedBug::LagIgnoresOpenEntries => {
            with_watchers(options, 3, 3);
            options.nemesis.kinds = vec![Fault::Partition];
            options.nemesis.interval_ms = 1_500;
            options.nemesis.duration_ms_max = 6_000;
        }
        FeedBug::UnseenNodesNotCounted => {
            with_watchers(options, 4, 2);
            use_script(options, FeedScript::UnseenMember);
            // The checkers allow for moves if this fault is enabled. It is never injected during a script.
            options.nemesis.kinds = vec![Fault::ChangeLayout];
            options.load.think_us_max = 600_000;
        }
        FeedBug::WriteOffIsNoLoss => {
            with_watchers(options, 5, 3);
            use_script(options, FeedScript::WrittenOffOwners);
            options.initial_nodes = options.nodes;
            // The nodes heal only if this fault is enabled.
            options.nemesis.kinds = vec![Fault::Outage];
            options.nemesis.clock_skew_ms_max = 0;
            options.purge_tick_ms = 80;
            options.absent_ms = 500;
            options.gossip.speed = 5;
        }
    }
}

/// Configures `nodes` nodes without faults, of which three start with partitions. Watchers run from the beginning, and
/// each item is written once.
fn with_watchers(options: &mut SimOptions, nodes: u16, replicas: u8) {
    options.disable_faults();
    (options.nodes, options.initial_nodes, options.shards) = (nodes, 3, vec![1; nodes.into()]);
    (options.n, options.r, options.w, options.partitions) = (replicas, 2, 2, 8);
    (options.network.latency_us_min, options.network.latency_us_max) = (100, 1_000);
    options.feed = FeedOptions { watchers: 3, start_ms_max: 200, last_writes: 1_000_000, ..FeedOptions::default() };
    let load = &mut options.load;
    (load.readers, load.chain_writers, load.rmw_writers, load.scanners, load.range_readers) = (0, 0, 0, 0, 0);
    (load.blind_writers, load.deleters, load.batch_max, load.operations) = (6, 0, 1, 200);
    (load.budget_ms_min, load.budget_ms_max, load.think_us_max) = (1_000, 1_000, 300_000);
    (load.overwrite, load.sloppy, load.expiring, load.late_retries, load.http) = (0, 0, 0, 0, None);
}

/// Adjusts the simulation options so that a bug injected into the DynamoDB API is likely to be detected.
fn dynamodb_scenario(options: &mut SimOptions, bug: DynamoDbBug) {
    options.disable_faults();
    with_faults(options, &[Fault::Partition], Durability::Os);
    dynamodb::options::add_clients(options, DynamoDbScenario::Items);
    options.load.dynamodb.disable_faults();
    options.network.latency_us_min = 100;
    options.network.latency_us_max = 1_000;
    options.disk.sync_us_max = 300;
    options.nemesis.duration_ms_max = 500;
    let load = &mut options.load;
    load.dynamodb.clients = 8;
    load.dynamodb.table_clients = 0;
    load.dynamodb.retried_writes = 0;
    match bug {
        DynamoDbBug::RepeatWithoutReceipt | DynamoDbBug::DeleteDropsReceipts => {
            // A real node refuses a signature that is 15 minutes off, and receipts expire by the nodes' clocks.
            options.nemesis.clock_skew_ms_max = 0;
            load.dynamodb.retried_writes = 900_000;
            load.dynamodb.restarts = 20_000;
        }
        DynamoDbBug::SkipLeaseWait | DynamoDbBug::KeepLease | DynamoDbBug::ReuseTableId => {
            load.dynamodb.clients = 4;
            load.dynamodb.table_clients = 4;
        }
        // A front end stops before it has learned the outcome of a write that is still on its way.
        DynamoDbBug::AbsentHasNoRevision => {
            load.registers.stalled = 300_000;
            load.dynamodb.restarts = 80_000;
            load.attempts_max = 1;
            options.nemesis.kinds.clear();
        }
        // Owners that have missed a delete leave its item to a get.
        DynamoDbBug::QueryEndsAtEmptyRange | DynamoDbBug::TrustGuess => {
            load.attempts_max = 4;
            options.nemesis.kinds.push(Fault::Crash);
            options.nemesis.interval_ms = 500;
        }
        DynamoDbBug::EvaluateAfterUnknownOutcome
        | DynamoDbBug::ReportUnknownAsUnavailable
        | DynamoDbBug::WriteWithoutRevision => {
            load.response_loss = 20_000;
            load.attempts_max = 1;
        }
        _ => dynamodb::changes::options::expose(options, bug),
    }
}

/// Adjusts the simulation options so that a bug injected into DynamoDB transactions is likely to be detected.
fn transaction_scenario(options: &mut SimOptions, bug: DynamoDbBug) {
    dynamodb::options::add_clients(options, DynamoDbScenario::Transactions);
    options.disable_faults();
    options.network.latency_us_min = 100;
    options.network.latency_us_max = 1_000;
    options.disk.sync_us_max = 300;
    options.nemesis.clock_skew_ms_max = 0;
    options.load.registers.stalled = 0;
    let load = &mut options.load.dynamodb;
    load.clients = 5;
    load.readers = 0;
    load.uses_tokens = true;
    load.duration_ms = 4_000;
    load.stalls = 100_000;
    load.stall_ms_max = 100;
    match bug {
        DynamoDbBug::NoReread => {
            load.clients = 9;
            load.readers = 6;
        }
        // A node stops after a commit, and no sweeper comes before the record has expired.
        DynamoDbBug::CommittedRecordExpires => {
            load.restarts = 30_000;
            load.sweep_ms = 6_000;
        }
        // A node stops after a commit, and its client repeats the request.
        DynamoDbBug::RepeatAnswersAtOnce => {
            load.clients = 4;
            load.stalls = 0;
            load.restarts = 60_000;
        }
        _ => {}
    }
}

/// Lets a watch start after the first attempt of a write has reached all owners, and before its retry succeeds.
fn with_late_watchers(options: &mut SimOptions) {
    with_watchers(options, 3, 3);
    options.feed.start_ms_max = 3_000;
    options.load.response_loss = 300_000;
    options.load.attempts_max = 4;
    options.load.operations = 60;
}

/// Adjusts the simulation options so that a bug injected into the shard code is likely to be detected.
fn shard_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        InjectedBug::VerifyBeforeFsync => {
            with_faults(options, &[Fault::LoseDisk, Fault::PowerLoss], Durability::Sync);
            (options.disk.sync_us_max, options.load.budget_ms_min, options.load.budget_ms_max) =
                (1_000_000, 2_000, 4_000);
        }
        // A coordinator reads twice for a write whose context it does not know.
        InjectedBug::BypassLatch => {
            with_faults(options, &[Fault::Partition, Fault::Reset], options.durability);
            (options.disk.async_read, options.disk.read_us_max) = (600_000, 20_000);
            (options.load.keys, options.load.blind_writers, options.load.chain_writers) = (3, 4, 4);
        }
        // Some owners miss writes in an otherwise healthy cluster, and retries arrive after their write was replaced.
        InjectedBug::OverwriteWithoutQuorum | InjectedBug::OmitEarlierAttempts => {
            with_faults(options, &[], options.durability);
            options.gossip.disable_faults();
            (options.network.stream_full, options.network.garbage, options.network.loss) = (0, 0, 50_000);
            (options.log_bytes_max, options.nemesis.clock_skew_ms_max) = (AMPLE_LOG_BYTES, 50);
            (options.load.keys, options.load.blind_writers, options.load.late_retries) = (10, 4, 500_000);
            (options.load.overwrite, options.load.sloppy, options.load.retries_need_log) = (1_000_000, 0, true);
        }
        // Retried puts with a context run a pre-read, and sloppy overwrites continue when theirs fails.
        InjectedBug::ReplaceableWithContext | InjectedBug::ReplaceableWithoutQuorum => {
            with_faults(options, &[Fault::Partition], options.durability);
            let load = &mut options.load;
            (load.keys, load.blind_writers, load.think_us_max) = (1, 16, 100_000);
            (load.overwrite, load.sloppy, load.late_retries) = (800_000, 500_000, 100_000);
        }
        // Conflict policies change frequently during concurrent writes.
        InjectedBug::MergeByCurrentPolicy => {
            with_faults(options, &[Fault::ChangeTable, Fault::OneWayCut], options.durability);
            (options.load.keys, options.load.blind_writers, options.load.overwrite) = (10, 4, 0);
        }
        InjectedBug::RangeWithoutQuorum | InjectedBug::GroupEndsAtTombstone | InjectedBug::GroupIgnoresPeerRows => {
            with_faults(options, &[Fault::OneWayCut, Fault::Delay], options.durability);
            (options.load.keys, options.load.range_readers, options.network.loss) = (10, 4, 50_000);
        }
        InjectedBug::ScanWithoutQuorum | InjectedBug::ScanKeepsFirstHash => {
            with_faults(options, &[Fault::OneWayCut, Fault::Delay], options.durability);
            (options.load.keys, options.load.scanners, options.network.loss) = (200, 4, 50_000);
        }
        InjectedBug::OmitDisputedTombstone | InjectedBug::CountUnequalSummary => {
            with_faults(options, &[Fault::OneWayCut, Fault::Delay], options.durability);
            (options.load.keys, options.load.scanners, options.network.loss) = (20, 4, 50_000);
        }
        // An item is often deleted, listed and created again.
        InjectedBug::KeepTombstoneRun | InjectedBug::KeepEmptyCopy => {
            with_registers(options, &[]);
            options.load.registers.reads = 800_000;
            options.load.registers.deletes = 600_000;
        }
        InjectedBug::EmptyWithoutQuorum => {
            with_registers(options, &[Fault::OneWayCut, Fault::Delay]);
            options.load.registers.reads = 800_000;
        }
        InjectedBug::TrustDigestIndex => {
            with_faults(options, &[Fault::LoseRecord, Fault::CorruptValue], options.durability);
            options.load.keys = 200;
        }
        InjectedBug::KeepActorAfterRecordLoss => {
            with_faults(options, &[Fault::CorruptValue, Fault::CorruptHeader, Fault::Reset], options.durability);
            (options.nemesis.interval_ms, options.load.keys, options.load.blind_writers) = (20, 1, 4);
            // The corrupt copy must hold a write that reached no other owner.
            (options.nodes, options.initial_nodes, options.shards, options.network.loss) = (3, 3, vec![1; 3], 300_000);
        }
        // Forwarded attempts that arrive after a later attempt has been acknowledged and has left the recent-writes
        // logs.
        InjectedBug::OmitReceipts | InjectedBug::AcceptFirstAttemptReply => {
            with_stragglers(options, &[], 200_000);
            (options.nodes, options.initial_nodes, options.shards) = (6, 6, vec![1; 6]);
            (options.log_bytes_max, options.partitions, options.nemesis.clock_skew_ms_max) = (2_000, 8, 0);
            let load = &mut options.load;
            (load.keys, load.blind_writers, load.overwrite, load.think_us_max) = (3, 20, 1_000_000, 100_000);
            (load.attempts_max, load.late_retries, load.batch_max) = (1, 0, 1);
        }
        // Writes wait for their last acknowledgment long enough to notice that an earlier replica has disconnected.
        InjectedBug::CountDisconnectedAcks => {
            with_stragglers(options, &[Fault::LoseDisk], 500_000);
            (options.nodes, options.initial_nodes, options.shards) = (5, 5, vec![1; 5]);
            (options.n, options.r, options.w) = (5, 3, 3);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (1_000, 3_000);
        }
        // A fallback delivers its hint, and then receives an older one that has only some of its dots.
        InjectedBug::KeepActorAfterHandoff => {
            with_faults(options, &[Fault::Partition, Fault::Crash, Fault::Replay], options.durability);
            (options.nodes, options.initial_nodes, options.shards, options.purge_tick_ms) = (4, 4, vec![1; 4], 60_000);
            (options.n, options.r, options.w, options.hint_bytes_max) = (2, 1, 1, 1_000_000);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (200, 1_500);
            (options.load.keys, options.load.sloppy, options.load.think_us_max) = (1, 1_000_000, 300_000);
        }
        _ => retry_scenario(options, shard_bug),
    }
}

/// Adjusts the simulation options so that a bug injected into the rules for late attempts is likely to be detected.
fn retry_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        // Fallbacks answer the pre-read of a node that wakes up before its links to the other owners have returned.
        InjectedBug::StampUncheckedAtArrival | InjectedBug::StampAboveItem | InjectedBug::UncheckedFollowsAll => {
            with_http_clients(options, &[Fault::Freeze, Fault::Partition], 5);
            options.load.sloppy = 1_000_000;
        }
        InjectedBug::StampCheckedWithIdTime => {
            with_http_clients(options, &[Fault::Freeze], 3);
            options.load.http.iter_mut().for_each(|http| http.clock_error_ms_max = 5_000);
        }
        // An attempt stays on the node with the wrong clock until its retry has been overwritten.
        InjectedBug::StampByOwnClock => {
            with_http_clients(options, &[Fault::StrandWrite], 3);
            options.nemesis.clock_skew_ms_max = 60_000;
            options.nemesis.only_wrong_clock = Some(0);
            options.nemesis.interval_ms = 500;
            options.nemesis.duration_ms_max = 500;
            options.load.sloppy = 0;
            options.load.operations = 2_000;
            options.load.budget_ms_min = 20;
            options.load.budget_ms_max = 50;
        }
        InjectedBug::WriteAlone | InjectedBug::KeepReceiptsOpen => {
            with_http_clients(options, &[Fault::Isolate], 3);
            options.load.sloppy = 1_000_000;
        }
        InjectedBug::IgnoreStrictTable => {
            with_http_clients(options, &[Fault::Partition], 5);
            with_strict_item_requests(options);
        }
        InjectedBug::AnyUseIsRetry => {
            with_model(options, Model::Record);
            options.load.models.reused_ids = 200_000;
        }
        InjectedBug::DeleteForgetsReplaced => with_deleted_records(options),
        InjectedBug::DeleteUntilOwnTime => with_record_script(options, RecordScript::DeleteWithOldContext),
        InjectedBug::ApplyForgottenUuid => {
            with_record_script(options, RecordScript::LateUuid);
            options.log_bytes_max = 2_000;
        }
        InjectedBug::PatchClosesReceipts => with_http_model(options, Model::Record),
        // Updates and replacements race at coordinators whose clocks differ.
        InjectedBug::StampBelowPreRead => {
            with_http_clients(options, &[], 3);
            add_clients(options);
            with_two_nodes(options);
            options.nemesis.clock_skew_ms_max = 5_000;
            let models = &mut options.load.models;
            (models.models, models.clients, models.removals) = (vec![Model::Record], 4, 700_000);
        }
        // Lost frames make clients run many overwrites of one item twice at the same time.
        InjectedBug::DropEveryDuplicate => {
            with_http_clients(options, &[], 3);
            options.network.loss = 400_000;
            let load = &mut options.load;
            (load.keys, load.blind_writers, load.overwrite, load.sloppy) = (1, 3, 1_000_000, 0);
            (load.deleters, load.chain_writers, load.rmw_writers, load.readers) = (0, 0, 0, 0);
            (load.scanners, load.range_readers, load.budget_ms_min, load.budget_ms_max) = (0, 0, 5, 10);
            load.http.iter_mut().for_each(|http| http.id_styles = vec![IdStyle::Random]);
        }
        _ => touch_scenario(options, shard_bug),
    }
}

/// Adjusts the simulation options so that a bug injected into touches or restoring puts is likely to be detected.
fn touch_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        InjectedBug::TouchMintsDot | InjectedBug::TouchWithoutPreRead => with_touches(options),
        InjectedBug::AbsentTouchWithoutReceipt => with_record_script(options, RecordScript::LateTouch),
        // A value has expired for the coordinator of its delete, but not for that of a touch.
        InjectedBug::DeleteSkipsExpired => {
            with_touches(options);
            with_two_nodes(options);
            options.nemesis.clock_skew_ms_max = 1_000;
            options.load.overwrite = 1_000_000;
        }
        // A clock jumps back to before the horizon.
        InjectedBug::TouchBelowCut | InjectedBug::ExpiryBelowCut => {
            with_purging(options, &[Fault::ClockJump]);
            options.nemesis.clock_skew_ms_max = 20_000;
            options.load.touchers = 20;
            options.load.ttl_ms_max = 10_000;
            options.load.operations = 1_000;
        }
        InjectedBug::TouchLoggedByDots => {
            with_watchers(options, 3, 3);
            options.nemesis.clock_skew_ms_max = 0;
            options.feed.last_writes = 300_000;
            options.load.touchers = 6;
            options.load.expiring = 1_000_000;
        }
        InjectedBug::StampRestoreAtArrival | InjectedBug::RestoreOverLiveVersions => options.load.restorers = 3,
        _ => purge_scenario(options, shard_bug),
    }
}

/// Configures the scenario of a bug in the join of touches or deletes.
fn lifetime_scenario(options: &mut SimOptions, bug: JoinBug) {
    match bug {
        JoinBug::IgnoreLastTouch => with_touched_records(options, 4),
        // The expiry of a put is checked only if no update overlaps it.
        JoinBug::LastTouchUndoesPut => with_touched_records(options, 1),
        JoinBug::ExpireKeptValue => with_expiring_records(options),
        JoinBug::TouchRevivesExpired => with_record_script(options, RecordScript::TouchAfterExpiry),
        JoinBug::HideLoneDelete | JoinBug::PurgeDeleteWithSibling => with_deleted_records(options),
        _ => with_touches(options),
    }
}

/// Configures three nodes that purge often, and strict clients that compete for one record.
fn with_purged_records(options: &mut SimOptions, kinds: &[Fault]) {
    with_purging(options, kinds);
    add_clients(options);
    options.remove_ordinary_clients();
    let models = &mut options.load.models;
    models.models = vec![Model::Record];
    models.clients = 4;
    models.sloppy = 0;
    models.client_faults = 0;
    models.reused_ids = 0;
    models.burst_interval_ms = 1_000;
}

/// Configures three fast nodes without faults, and clients that repeat `script` with one attempt of each request.
fn with_record_script(options: &mut SimOptions, script: RecordScript) {
    with_purged_records(options, &[]);
    options.purge_tick_ms = 5_000;
    options.disk.read_us_max = 200;
    options.disk.sync_us_max = 300;
    let load = &mut options.load;
    load.attempts_max = 1;
    load.budget_ms_min = 50;
    load.budget_ms_max = 50;
    load.models.script = Some(script);
    load.models.clients = 2;
    load.models.duration_ms = 4_000;
}

fn with_touched_records(options: &mut SimOptions, clients: u16) {
    with_purged_records(options, &[]);
    options.load.models.clients = clients;
    options.load.models.removals = 400_000;
    options.load.models.expiring = 300_000;
}

/// Configures records that expire on a node that has missed their touch.
fn with_expiring_records(options: &mut SimOptions) {
    with_record_script(options, RecordScript::TouchAfterUpdate);
    options.nemesis.kinds = vec![Fault::StrandWrite];
    options.nemesis.interval_ms = 2_000;
    options.nemesis.lull_ms = 0;
    options.load.models.duration_ms = 20_000;
}

fn with_deleted_records(options: &mut SimOptions) {
    with_purged_records(options, &[]);
    options.network.loss = 50_000;
    options.load.models.removals = 700_000;
    options.load.models.expiring = 0;
    options.load.models.short_lived = 0;
}

/// Configures two nodes that suspect each other, and no third that could correct them.
fn with_mutual_suspicions(options: &mut SimOptions) {
    with_two_nodes(options);
    with_faults(options, &[Fault::OneWayCut, Fault::Delay], options.durability);
    options.nemesis.interval_ms = 100;
    options.nemesis.duration_ms_max = 2_000;
}

/// Configures a cluster of two, in which no majority corrects a wrong clock.
fn with_two_nodes(options: &mut SimOptions) {
    options.nodes = 2;
    options.initial_nodes = 2;
    options.shards = vec![1; 2];
    options.n = 2;
    options.r = 2;
    options.w = 2;
}

/// Configures three nodes with correct clocks that miss many touches of short-lived values.
fn with_touches(options: &mut SimOptions) {
    with_purging(options, &[Fault::Partition]);
    with_strict_item_requests(options);
    options.network.loss = 50_000;
    let load = &mut options.load;
    load.touchers = 8;
    load.expiring = 700_000;
    load.ttl_ms_max = 1_000;
    load.think_us_max = 300_000;
}

/// Adjusts the simulation options so that a bug injected into the rules for the purge horizon is likely to be detected.
fn purge_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        InjectedBug::StampBelowCut => {
            with_purging(options, &[Fault::ClockJump]);
            options.nemesis.clock_skew_ms_max = 20_000;
        }
        InjectedBug::ReportUnrepaired => with_purging(options, &[Fault::ReadErrors]),
        InjectedBug::AcceptOldFrames => with_purging(options, &[Fault::Replay]),
        // With one owner per partition, epochs advance although a fallback cannot reach that owner.
        InjectedBug::ReportUndrained | InjectedBug::ResetHintEpoch | InjectedBug::KeepContextStamps => {
            with_purging(options, &[Fault::OneWayCut]);
            (options.n, options.r, options.w, options.load.sloppy, options.load.rmw_writers) = (1, 1, 1, 1_000_000, 4);
            options.nemesis.duration_ms_max = 6_000;
        }
        _ => rebalance_scenario(options, shard_bug),
    }
}

/// Adjusts the simulation options so that a bug injected into rebalancing is likely to be detected.
fn rebalance_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        // Partitions move constantly while a few items are written and deleted.
        InjectedBug::IgnoreConfigMismatch
        | InjectedBug::KeepObsoleteKeyHints
        | InjectedBug::KeepHintsOfFormerOwners => {
            with_rebalancing(options, &[Fault::ChangeLayout, Fault::OneWayCut, Fault::Partition]);
            (options.nemesis.interval_ms, options.load.keys, options.load.chain_writers) = (500, 10, 4);
        }
        InjectedBug::WriteCurrentSetOnly | InjectedBug::ReadyWithoutExchange => {
            with_lossy_moves(options, &[Fault::ChangeLayout, Fault::OneWayCut, Fault::Partition]);
            options.nemesis.interval_ms = 500;
            options.load.chain_writers = 4;
        }
        // A former owner learns late that the new replica set was promoted, and forms a read quorum alone.
        InjectedBug::ReadCurrentSetOnly => {
            with_lossy_moves(options, &[Fault::ChangeLayout, Fault::Partition, Fault::Delay]);
            options.nemesis.interval_ms = 300;
            options.nemesis.duration_ms_max = 300;
            options.load.readers = 20;
        }
        // With N = 1, different replica sets have no common owner that could mask the missing write-back.
        InjectedBug::WriteBackCurrentSetOnly => {
            options.disable_faults();
            with_single_replica_rebalancing(options, &[Fault::ChangeLayout]);
            (options.nemesis.interval_ms, options.network.loss) = (500, 150_000);
            (options.load.keys, options.load.readers, options.load.blind_writers) = (3, 30, 10);
            (options.load.attempts_max, options.load.late_retries, options.load.operations) = (1, 0, 5_000);
        }
        // A joining owner is cut off while it waits for its fsync, is promoted and accepts writes. The next joining
        // owner does not learn of that.
        InjectedBug::SyncCurrentSetOnly => {
            options.disable_faults();
            with_single_replica_rebalancing(options, &[Fault::ChangeLayout, Fault::ChangeLayout, Fault::Partition]);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (300, 3_000);
            (options.partitions, options.disk.sync_us_max) = (64, 100_000);
            let load = &mut options.load;
            (load.keys, load.blind_writers, load.think_us_max, load.operations) = (40, 20, 300_000, 3_000);
        }
        InjectedBug::KeepActorOnMove => {
            with_rebalancing(options, &[Fault::ChangeLayout, Fault::Partition, Fault::OneWayCut, Fault::Crash]);
            (options.nemesis.interval_ms, options.load.keys, options.load.sloppy) = (200, 3, 1_000_000);
            // A fallback coordinates when no owner is reachable, which is frequent with N = 1.
            (options.n, options.r, options.w, options.partitions) = (1, 1, 1, 8);
            (options.nemesis.duration_ms_max, options.load.think_us_max) = (1_500, 300_000);
        }
        // One owner acknowledges writes alone while the others complete the move without it.
        InjectedBug::DropBeforeLastExchange => {
            with_rebalancing(options, &[Fault::ChangeLayout, Fault::Partition]);
            (options.r, options.w, options.absent_ms) = (1, 1, 0);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (2_000, 10_000);
            (options.load.keys, options.load.sloppy, options.load.think_us_max) = (200, 0, 300_000);
        }
        InjectedBug::SkipRecheck => {
            with_purging(options, &[Fault::ChangeLayout, Fault::LoseDisk]);
            (options.nodes, options.shards, options.absent_ms, options.nemesis.scripted) = (4, vec![1; 4], 0, true);
            (options.load.sloppy, options.load.operations) = (0, 600);
        }
        InjectedBug::CoordinateWhileJoining => {
            options.disable_faults();
            with_rebalancing(options, &[Fault::ChangeLayout]);
            options.load.think_us_max = 100_000;
        }
        InjectedBug::LeaveWithoutDrain => with_single_replica_rebalancing(options, &[Fault::ChangeLayout]),
        InjectedBug::SkipConfigPersist => {
            with_rebalancing(options, &[Fault::ChangeLayout, Fault::Crash, Fault::Partition]);
            (options.nemesis.interval_ms, options.load.keys) = (500, 10);
        }
        InjectedBug::RelayMissedQuorum | InjectedBug::FailWithoutForwarding | InjectedBug::ExpiryNeedsFirstOwner => {
            with_faults(options, &[Fault::Reset], options.durability);
        }
        _ => register_scenario(options, shard_bug),
    }
}

/// Adjusts the simulation options so that a bug injected into linearizable items is likely to be detected.
fn register_scenario(options: &mut SimOptions, shard_bug: InjectedBug) {
    match shard_bug {
        InjectedBug::ReuseOldBallot | InjectedBug::AlwaysAskProposer => with_aging_registers(options, &[Fault::Crash]),
        // The horizon passes a row while the range waits for its digests.
        InjectedBug::TakeHorizonLast => {
            with_aging_registers(options, &[Fault::Crash]);
            options.network.latency_us_max = 30_000;
            options.gossip.speed = 1;
        }
        InjectedBug::AcceptBelowPromise
        | InjectedBug::ReuseSealedBallot
        | InjectedBug::KeepOwnBase
        | InjectedBug::ReuseForeignBallot
        | InjectedBug::FailOnOwnCopy
        | InjectedBug::ReaderTrustsOwnCopy
        | InjectedBug::VoteBeforeFsync
        | InjectedBug::VoteByDurability
        | InjectedBug::OwnPromiseLast
        | InjectedBug::JoinDropsPromise
        | InjectedBug::OmitCallerReceipts
        | InjectedBug::OmitFailureReceipts
        | InjectedBug::IgnoreReceiptHorizon
        | InjectedBug::ReportUnknownAsNotApplied => with_registers(options, &[Fault::Partition]),
        // Writes time out while their coordinator is cut off, and few later writes hide that.
        InjectedBug::ReadWithoutProposer => {
            with_registers(options, &[Fault::Partition]);
            with_abandoned_writes(options, 3);
            options.nemesis.duration_ms_max = 1_000;
            options.network.loss = 150_000;
        }
        // An item's first proposal is lost on its way to both other owners.
        InjectedBug::ReadIgnoresFirstPromise => {
            with_registers(options, &[]);
            with_abandoned_writes(options, 30);
            options.network.loss = 200_000;
        }
        // Reads meet rounds whose messages are delayed.
        InjectedBug::JoinRunningRound => {
            with_registers(options, &[Fault::Delay, Fault::Reset, Fault::OneWayCut]);
            (options.load.registers.reads, options.network.reorder) = (800_000, 300_000);
        }
        InjectedBug::ExpireWithoutWrite => {
            with_registers(options, &[Fault::ClockJump]);
            (options.load.registers.expiring, options.nemesis.clock_skew_ms_max) = (1_000_000, 1_000);
        }
        // Every attempt of a write is lost or delayed, and its client gives up.
        InjectedBug::ForwardWithoutDeadline => {
            with_registers(options, &[]);
            with_abandoned_writes(options, 30);
            options.network.straggle = 300_000;
            options.load.registers.reads = 0;
        }
        InjectedBug::StartTtlByOwnClock | InjectedBug::EndTtlByOwnClock => with_wrong_clock(options, Fault::ClockJump),
        InjectedBug::TrustUnsampledClock => with_wrong_clock(options, Fault::DelayClockSamples),
        // With N = 1, different replica sets have no common owner.
        InjectedBug::VoteCurrentSetOnly => {
            with_registers(options, &[]);
            with_single_replica_rebalancing(options, &[Fault::ChangeLayout]);
        }
        InjectedBug::VoteWhileUnverified | InjectedBug::RecoverFromOneOwner => {
            with_registers(options, &[Fault::RestoreBackup, Fault::CorruptWal, Fault::OneWayCut]);
            (options.nemesis.interval_ms, options.nemesis.duration_ms_max) = (300, 1_500);
            (options.load.registers.active_items, options.load.think_us_max) = (6, 300_000);
        }
        InjectedBug::RecoverInOnePass => with_lost_proposal(options),
        InjectedBug::VoteAfterUncleanStart => with_registers(options, &[Fault::ShortRollback]),
        InjectedBug::CountUncheckedCopy => {
            options.disable_faults();
            (options.nodes, options.initial_nodes, options.shards, options.partitions) = (3, 3, vec![1; 3], 8);
            with_faults(options, &[Fault::ShortRollback], Durability::Sync);
            options.nemesis.interval_ms = 200;
            options.load.sloppy = 0;
            options.load.think_us_max = 100_000;
        }
        InjectedBug::TrustIncompleteRepair
        | InjectedBug::DiscardWithoutSources
        | InjectedBug::DistrustUnreadableDisk
        | InjectedBug::HideDamageFromStopCheck => {
            with_faults(options, &[Fault::BadBlocks], Durability::Sync);
            options.nemesis.interval_ms = 300;
            options.nemesis.duration_ms_max = 2_000;
            options.load.think_us_max = 300_000;
        }
        InjectedBug::IgnoreMajorityLoss => {
            with_registers(options, &[Fault::LoseMajority]);
            options.nemesis.duration_ms_max = 1_000;
        }
        // Deleted items are idle until they are purged, and are then used again.
        InjectedBug::BallotBelowCut
        | InjectedBug::PurgeRecentPromise
        | InjectedBug::ForgetPurgedReceipts
        | InjectedBug::ForgetPurgedRevision => {
            with_registers(options, &[]);
            (options.purge_tick_ms, options.load.think_us_max, options.disk.read_us_max) = (80, 500_000, 20_000);
            (options.load.registers.deletes, options.load.registers.active_items) = (800_000, 20);
        }
        _ => {}
    }
}

/// Configures three nodes that all coordinate writes to one linearizable item, with only the given faults.
fn with_registers(options: &mut SimOptions, kinds: &[Fault]) {
    options.disable_faults();
    (options.nodes, options.initial_nodes, options.shards, options.partitions) = (3, 3, vec![1; 3], 8);
    with_faults(options, kinds, Durability::Os);
    (options.network.latency_us_min, options.network.latency_us_max, options.disk.sync_us_max) = (100, 2_000, 3_000);
    (options.nemesis.interval_ms, options.nemesis.duration_ms_max, options.nemesis.clock_skew_ms_max) = (200, 300, 0);
    (options.load.operations, options.load.think_us_max) = (800, 100_000);
    registers::options::add_clients(options);
    options.remove_ordinary_clients();
    let registers = &mut options.load.registers;
    (registers.clients, registers.active_items, registers.routed, registers.stalled) = (8, 1, 0, 200_000);
}

/// Configures linearizable items with TTLs, one node whose clock is wrong, and only the given fault.
fn with_wrong_clock(options: &mut SimOptions, kind: Fault) {
    with_registers(options, &[kind]);
    options.load.registers.expiring = 1_000_000;
    options.nemesis.clock_skew_ms_max = 5_000;
    options.nemesis.only_wrong_clock = Some(0);
}

/// Configures a few register clients that rarely compete, and wait long enough for a delayed `Accept`.
fn with_lost_proposal(options: &mut SimOptions) {
    with_registers(options, &[Fault::LoseProposal]);
    options.durability = Durability::Sync;
    options.nemesis.duration_ms_max = 1_500;
    options.gossip.speed = 1;
    options.disk.async_read = 0;
    options.disk.read_us_max = 200;
    options.disk.sync_us_max = 300;
    options.load.budget_ms_min = 5_000;
    options.load.budget_ms_max = 5_000;
    let registers = &mut options.load.registers;
    registers.clients = 2;
    registers.active_items = 6;
    registers.duration_ms_max = 20_000;
    registers.reads = 200_000;
    registers.stalled = 0;
}

/// Spreads the register clients over so many items that the purge horizon passes their values.
fn with_aging_registers(options: &mut SimOptions, kinds: &[Fault]) {
    with_registers(options, kinds);
    options.purge_tick_ms = 80;
    options.nemesis.interval_ms = 6_000;
    options.load.think_us_max = 1_000_000;
    let registers = &mut options.load.registers;
    registers.operations = 2_000;
    registers.duration_ms_max = 60_000;
    registers.active_items = 150;
    registers.reads = 500_000;
    registers.deletes = 0;
    registers.expiring = 0;
    registers.stalled = 0;
}

/// Makes the register clients mostly read `items` items, and give each request one short attempt.
const fn with_abandoned_writes(options: &mut SimOptions, items: u64) {
    let load = &mut options.load;
    (load.attempts_max, load.budget_ms_min, load.budget_ms_max) = (1, 30, 100);
    (load.registers.reads, load.registers.stalled, load.registers.active_items) = (800_000, 0, items);
}

/// Configures six nodes between which partitions can move, with only the given faults.
fn with_rebalancing(options: &mut SimOptions, kinds: &[Fault]) {
    (options.nodes, options.shards) = (6, vec![1; 6]);
    with_faults(options, kinds, options.durability);
}

/// Configures rebalancing with N = 1, few partitions and about half a minute of strict requests.
fn with_single_replica_rebalancing(options: &mut SimOptions, kinds: &[Fault]) {
    with_rebalancing(options, kinds);
    (options.n, options.r, options.w, options.partitions) = (1, 1, 1, 8);
    (options.load.sloppy, options.load.think_us_max, options.load.batch_max) = (0, 100_000, 1);
}

/// Configures moves with N = 1 on a network that loses a fifth of the frames, so that the old and the new owner often
/// differ, and no other owner masks that.
fn with_lossy_moves(options: &mut SimOptions, kinds: &[Fault]) {
    with_rebalancing(options, kinds);
    with_strict_item_requests(options);
    (options.n, options.r, options.w, options.partitions) = (1, 1, 1, 8);
    options.network.loss = 200_000;
    options.load.keys = 20;
    options.load.operations = 3_000;
    options.load.think_us_max = 100_000;
}

/// Restricts the ordinary clients to strict requests for single items that never expire.
const fn with_strict_item_requests(options: &mut SimOptions) {
    let load = &mut options.load;
    load.sloppy = 0;
    load.scanners = 0;
    load.range_readers = 0;
    load.object_clients = 0;
    load.expiring = 0;
}

/// Configures three nodes on which the purge horizon advances under light writes and deletes, with only the given
/// faults.
fn with_purging(options: &mut SimOptions, kinds: &[Fault]) {
    options.disable_faults();
    (options.nodes, options.initial_nodes, options.shards) = (3, 3, vec![1; 3]);
    with_faults(options, kinds, Durability::Sync);
    options.purge_under_load();
    (options.nemesis.interval_ms, options.nemesis.duration_ms_max, options.nemesis.clock_skew_ms_max) = (500, 3_000, 0);
    (options.load.keys, options.load.expiring) = (3, 0);
}

/// Configures a fast network that delays some frames by seconds, and clients that wait long enough for those frames.
fn with_stragglers(options: &mut SimOptions, kinds: &[Fault], chance: u32) {
    options.disable_faults();
    with_faults(options, kinds, options.durability);
    (options.network.latency_us_min, options.network.latency_us_max, options.network.straggle) = (20, 200, chance);
    (options.load.budget_ms_min, options.load.budget_ms_max, options.load.sloppy) = (8_000, 8_000, 0);
}

/// Enables only the given faults, and sets N = 3 and R = W = 2 if there are enough nodes.
pub(crate) fn with_faults(options: &mut SimOptions, kinds: &[Fault], durability: Durability) {
    if options.nodes >= 3 {
        (options.n, options.r, options.w) = (3, 2, 2);
        options.initial_nodes = options.initial_nodes.max(3);
    }
    options.nemesis.kinds = kinds.to_vec();
    options.durability = durability;
}

/// Replaces the load and the faults with the script of the background jobs. A request stays with its node.
fn with_jobs(options: &mut SimOptions) {
    with_http_clients(options, &[], if options.seed.is_multiple_of(2) { 3 } else { 4 });
    options.remove_ordinary_clients();
    options.partitions = 8;
    options.feed = FeedOptions::default();
    options.disk.sync_us_max = 300;
    let load = &mut options.load;
    load.registers = registers::options::RegisterOptions::default();
    load.models = ModelOptions { runs_jobs: true, ..ModelOptions::default() };
    load.attempts_max = 1;
    load.budget_ms_min = 1_000;
    load.budget_ms_max = 1_000;
    load.http = None;
}

/// Gives a run strict clients of one data model.
fn with_model(options: &mut SimOptions, model: Model) {
    with_faults(options, &[Fault::Partition], options.durability);
    add_clients(options);
    options.load.models.models = vec![model];
    options.load.models.sloppy = 0;
}

/// Configures a fast network and HTTP clients that mark their first attempts. All clocks are correct.
fn with_http_clients(options: &mut SimOptions, kinds: &[Fault], nodes: u16) {
    add_http_clients(options);
    options.disable_faults();
    (options.nodes, options.initial_nodes, options.shards) = (nodes, nodes, vec![1; nodes.into()]);
    with_faults(options, kinds, Durability::Os);
    (options.network.latency_us_min, options.network.latency_us_max, options.disk.read_us_max) = (100, 1_000, 200);
    (options.nemesis.clock_skew_ms_max, options.purge_tick_ms, options.log_bytes_max) = (0, 5_000, 2_000);
    let load = &mut options.load;
    load.http = Some(HttpOptions { id_styles: vec![IdStyle::Marked], clock_error_ms_max: 0, bursts: 0 });
    (load.late_retries, load.reused_ids, load.expiring, load.batch_max) = (0, 0, 0, 1);
}

/// Gives a run HTTP clients of one data model, whose attempts are delayed or lose their responses.
fn with_http_model(options: &mut SimOptions, model: Model) {
    with_http_clients(options, &[Fault::Freeze, Fault::Disconnect], 3);
    add_clients(options);
    options.load.models.models = vec![model];
    options.load.response_loss = 100_000;
}
