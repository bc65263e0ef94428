//! The process model: startup, shutdown and the turns of shards. The counterpart of `server::shard::driver`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::control::ReportRound;
use quorate_protocol::epoch::Verification;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::replica::{Batch, KeyKind, Mutation, Placeholder};
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::types::{BootGeneration, Durability, Instant};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, HoldRequest, HoldStep, Kind, decode_control};
use quorate_shard::{FeedConfig, HOLD_MAX, Now, Output, Shard, ShardConfig, Source, SourceId};

use crate::bugs::SimBug;
use crate::checkers::violation::{Checker, Violation};
use crate::checkers::{convergence, deletes, disk_state, registers};
use crate::cluster::{RunPhase, SimCluster};
use crate::disk::{DiskImage, PendingRead, ShardDisk};
use crate::event::{MS, SimEvent};
use crate::event_queue::TurnTimer;
use crate::input::{Requester, ShardInput, SimShardId};
use crate::network::parse_frame;
use crate::node::{SimNode, SimShard};
use crate::options::SimOptions;
use crate::rng::SimRng;
use crate::{chunk_files, control, gossip, links, long_outages, nemesis, trace};

/// The maximum number of inputs that a simulated shard handles in one event-loop iteration. The real server has the
/// same limit.
const INPUTS_PER_TURN: usize = 512;
/// The time for which a suspension may hold back moves and repairs.
const SUSPENSION_NS: u64 = 15_000_000_000;
/// The lease of a pin. It is short, so that pins expire within a run.
pub(crate) const PIN_LEASE: Duration = Duration::from_secs(2);

/// Completes an asynchronous disk read and queues the result for the shard.
pub(crate) fn handle_read_done(sim: &mut SimCluster, shard_id: SimShardId, read: PendingRead) {
    let disk = &mut sim.nodes[usize::from(shard_id.node)].disk;
    let input = read.complete(disk, &mut sim.disk_rng, sim.options.bug);
    sim.push_input(shard_id, input);
}

/// Starts a node's process from the contents of its disk, unless the node has one, or is removed or kept down.
pub(crate) fn start(sim: &mut SimCluster, node_idx: u16) {
    let at = usize::from(node_idx);
    if sim.nodes[at].process.is_some() || sim.nodes[at].removed || long_outages::keeps_down(sim, node_idx) {
        return;
    }
    sim.log(|| format!("n{} starts", node_idx + 1));
    let node = &mut sim.nodes[at];
    node.incarnation += 1;
    let generation = node.disk.open();
    control::start(sim, node_idx, generation);
}

/// The facts about a process with which its shards start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardStartup {
    pub(crate) generation: BootGeneration,
    pub(crate) verification: Verification,
    pub(crate) unclean_start: bool,
    pub(crate) is_new_disk: bool,
}

/// Starts the shards, the failure detector and the links of a process that belongs to the cluster.
pub(crate) fn start_shards(sim: &mut SimCluster, node_idx: u16, startup: ShardStartup) {
    let ShardStartup { generation, verification, unclean_start, is_new_disk } = startup;
    let at = usize::from(node_idx);
    let identity = sim.identity(node_idx);
    let reuse = sim.options.bug == Some(SimBug::ReuseActor);
    let async_read_chance = sim.options.disk.async_read;
    let durability = sim.options.durability;
    let node = &mut sim.nodes[at];
    node.running = true;
    sim.feed_history.record_start(node_idx, sim.now);
    node.disk.corrupt_checkpoints(&mut SimRng::new(sim.now, "checkpoints"));
    node.disk.key_hint_errors = key_hint_errors(&sim.options);
    if node.disk.key_hint_errors > 0 {
        sim.stats.key_hints_lost += node.disk.lose_key_hints();
    }
    let clocks = node.clocks(sim.now);
    let shards = u16::try_from(node.shards.len()).expect("at most 4 shards");
    for (shard, sim_shard) in (0..shards).zip(&mut node.shards) {
        let mut seed = sim.boot_rng.seed();
        if reuse {
            seed = [0; 32];
            (seed[0], seed[1], seed[2]) = (1, identity.to_le_bytes()[0], shard.to_le_bytes()[0]);
        }
        let config = ShardConfig {
            shard,
            shards,
            request_bytes_max: (128 << 20) / usize::from(shards),
            durability,
            verification,
            hint_bytes_max: sim.options.hint_bytes_max,
            log_bytes_max: sim.options.log_bytes_max,
            accept_loss: false,
            unclean_start,
            absent_after: Duration::from_millis(sim.options.absent_ms),
            skew_max: Duration::from_millis(sim.options.nemesis.clock_skew_ms_max),
            receipt_window: sim.options.receipt_window(),
            pin_lease: PIN_LEASE,
            chunk_files: chunk_files::shard_config(&sim.options),
            feed: FeedConfig {
                retention: Duration::from_millis(sim.options.feed.retention_ms),
                bytes_max: if node.is_feed_log_off { 0 } else { sim.options.feed.bytes_max },
                is_new_disk,
            },
        };
        let mut reads = Vec::new();
        let bug = sim.options.bug.filter(|bug| *bug == SimBug::UseStaleTree);
        let mut shard_disk = ShardDisk {
            shard,
            disk: &mut node.disk,
            rng: &mut sim.disk_rng,
            reads: &mut reads,
            async_read_chance,
            bug,
        };
        match Shard::new(config, node.view.clone(), seed, &mut shard_disk) {
            Ok(mut new_shard) => {
                apply_options(&mut new_shard, &sim.options);
                // A stored Merkle tree describes only the expected contents, so finding corruption takes a scrub.
                if sim.phase != RunPhase::Load {
                    new_shard.scrub(clocks);
                }
                sim_shard.shard = Some(new_shard);
            }
            Err(error) => {
                let message = format!("n{} failed to start from its disk: {error}", node_idx + 1);
                sim.report_violation(Checker::Bounds, message);
                return;
            }
        }
    }
    let incarnation = node.incarnation;
    if durability == Durability::Interval {
        let after = sim.options.disk.interval_ms * 1_000_000;
        sim.events.push(sim.now + after, SimEvent::SyncTick { node: node_idx, incarnation });
    }
    convergence::check_recovered_trees(sim, at);
    sim.exchange_clocks();
    gossip::start(sim, node_idx, generation);
    links::dial_all_peers(sim, node_idx);
}

/// Applies the options that are not part of a shard's configuration.
fn apply_options(shard: &mut Shard, options: &SimOptions) {
    if let Some(shard_bug) = options.bug.and_then(SimBug::shard_bug) {
        shard.inject_bug(shard_bug);
    }
    if !crate::offers::are_enabled(options) {
        shard.disable_offers();
    }
    // Simulated pages are short. The other seeds always read them from the disk.
    if options.seed % 2 == 1 {
        shard.cache_short_runs();
    }
}

/// Performs the last steps of a clean shutdown as the server does: fsyncs the disk.
pub(crate) fn stop_cleanly(sim: &mut SimCluster, node_idx: u16) {
    if !sim.nodes[usize::from(node_idx)].running {
        return;
    }
    sim.log(|| format!("n{} shuts down", node_idx + 1));
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    if !disk.fail_sync {
        disk.make_durable(disk.sequence);
        disk.boot_record.clean = true;
    }
}

/// Stops a node's process. Committed data survives even if it was not fsynced.
pub(crate) fn stop(sim: &mut SimCluster, node_idx: u16, reason: &str) {
    let at = usize::from(node_idx);
    if sim.nodes[at].process.take().is_none() {
        return;
    }
    sim.log(|| format!("n{} stops: {reason}", node_idx + 1));
    let node = &mut sim.nodes[at];
    node.running = false;
    node.stopped_at = sim.now;
    node.incarnation += 1;
    node.gossip = None;
    node.purge_epoch = PurgeEpoch::NONE;
    node.disk.delayed_batch = None;
    for sim_shard in &mut node.shards {
        sim_shard.shard = None;
        sim_shard.inbox.clear();
        sim_shard.waiting.clear();
        sim_shard.deadlines.clear();
        sim_shard.timer = TurnTimer::default();
    }
    links::break_all_links(sim, node_idx);
}

/// Stops a node's process permanently.
pub(crate) fn retire(sim: &mut SimCluster, node_idx: u16, reason: &str) {
    stop(sim, node_idx, reason);
    sim.nodes[usize::from(node_idx)].removed = true;
}

/// Restarts a node with `image` in place of its disk, and counts it as degraded.
pub(crate) fn replace_disk(sim: &mut SimCluster, node_idx: u16, image: DiskImage, reason: &str) {
    stop(sim, node_idx, reason);
    let node = &mut sim.nodes[usize::from(node_idx)];
    node.degraded_at = Some(sim.now);
    drop(node.disk.replace(image));
    sim.events.push(sim.now + MS, SimEvent::Start { node: node_idx });
}

/// Runs one iteration of a simulated shard's event loop. Handles inputs and timers, then commits the shard's write
/// batches and performs its requested actions until none remain.
pub(crate) fn take_turn(sim: &mut SimCluster, shard_id: SimShardId) {
    let index = usize::from(shard_id.node);
    let node = &mut sim.nodes[index];
    let sim_shard = &mut node.shards[usize::from(shard_id.shard)];
    if !sim_shard.timer.fire(sim.now) {
        return;
    }
    if node.paused_until > sim.now {
        let until = node.paused_until;
        sim.schedule_turn(shard_id, until);
        return;
    }
    let now = node.clocks(sim.now);
    let mut reads = Vec::new();
    let report_request = handle_inputs(sim, shard_id, now, &mut reads);
    loop {
        let node = &mut sim.nodes[index];
        let sim_shard = &mut node.shards[usize::from(shard_id.shard)];
        let Some(shard) = &mut sim_shard.shard else { return };
        if !shard.has_turn() {
            break;
        }
        let batch = shard.take_turn(now);
        sim.oracle.newest.clear();
        let Some(sequence) = commit(sim, shard_id.node, batch) else {
            if let Some(shard) = sim.nodes[index].shards[usize::from(shard_id.shard)].shard.as_mut() {
                shard.handle_commit_failed();
            }
            handle_disk_failure(sim, shard_id.node, "a commit failed: the disk is full");
            return;
        };
        let Some((shard, mut shard_disk)) = running_shard(sim, shard_id, &mut reads) else { return };
        let needs_sync = shard.handle_committed(now, sequence, &mut shard_disk);
        if needs_sync {
            request_sync(sim, shard_id, sequence);
        }
        nemesis::strand_write(sim, shard_id.node);
        let failed = drain_outputs(sim, shard_id);
        let Some((shard, mut shard_disk)) = running_shard(sim, shard_id, &mut reads) else { return };
        for (peer, correlation) in failed {
            shard.handle_send_failed(now, peer, correlation, &mut shard_disk);
        }
    }
    // Execute outputs that were released without a commit, for example by an fsync.
    for (peer, correlation) in drain_outputs(sim, shard_id) {
        let Some((shard, mut shard_disk)) = running_shard(sim, shard_id, &mut reads) else { return };
        shard.handle_send_failed(now, peer, correlation, &mut shard_disk);
    }
    schedule_reads(sim, shard_id, reads);
    finish_turn(sim, shard_id);
    if let Some(round) = report_request {
        control::handle_report(sim, shard_id.node, shard_id.shard, round);
    }
    control::ticks::tick_if_verified(sim, shard_id.node);
}

/// Returns a shard and its storage, or `None` if its process has stopped.
fn running_shard<'a>(
    sim: &'a mut SimCluster,
    SimShardId { node, shard }: SimShardId,
    reads: &'a mut Vec<PendingRead>,
) -> Option<(&'a mut Shard, ShardDisk<'a>)> {
    let SimNode { shards, disk, .. } = &mut sim.nodes[usize::from(node)];
    let async_read_chance = sim.options.disk.async_read;
    let disk = ShardDisk { shard, disk, rng: &mut sim.disk_rng, reads, async_read_chance, bug: sim.options.bug };
    Some((shards[usize::from(shard)].shard.as_mut()?, disk))
}

/// Handles the inputs of one turn. Returns the latest request for a report among them.
fn handle_inputs(
    sim: &mut SimCluster,
    shard_id: SimShardId,
    now: Now,
    reads: &mut Vec<PendingRead>,
) -> Option<ReportRound> {
    let (bug, async_read_chance) = (sim.options.bug, sim.options.disk.async_read);
    let SimNode { shards: sim_shards, disk, paused_until, .. } = &mut sim.nodes[usize::from(shard_id.node)];
    let earliest_arrival =
        Instant::from_nanos(if sim.options.nemesis.pause_delays_arrival { *paused_until } else { 0 });
    let SimShard { shard, inbox, waiting, deadlines, last_source_id, .. } =
        &mut sim_shards[usize::from(shard_id.shard)];
    let shard = shard.as_mut()?;
    let mut report_request = None;
    let mut shard_disk =
        ShardDisk { shard: shard_id.shard, disk, rng: &mut sim.disk_rng, reads, async_read_chance, bug };
    let count = inbox.len().min(INPUTS_PER_TURN);
    for input in inbox.drain(..count) {
        match input {
            ShardInput::Request { requester, frame, arrived } => {
                let arrived = arrived.max(earliest_arrival);
                *last_source_id += 1;
                let id = *last_source_id;
                let at = request_deadline(arrived, &frame);
                if is_suspension(&frame) {
                    sim.moves_resume_at = sim.now + SUSPENSION_NS;
                }
                sim.proposals.record_request(shard_id.node, &frame, at);
                waiting.insert(id, (requester, at));
                if at < u64::MAX {
                    deadlines.insert((at, id));
                }
                // The injected bug ignores the time that the request spent in the inbox.
                let arrived = if bug == Some(SimBug::IgnoreQueueTime) { now.instant } else { arrived };
                let source = Source::new(SourceId::new(id), arrived);
                shard.handle_request(now, source, frame.into(), &mut shard_disk);
            }
            ShardInput::Response { peer, frame } => {
                shard.handle_response(now, PeerIndex::new(peer), frame, &mut shard_disk);
            }
            ShardInput::Read { id, result } => shard.handle_read(now, id, result, &mut shard_disk),
            ShardInput::Scan { id, page } => shard.handle_scan(now, id, page, &mut shard_disk),
            ShardInput::Hints { id, page } => shard.handle_hints(now, id, Ok(page), &mut shard_disk),
            ShardInput::Items { id, page } => shard.handle_items(now, id, page, &mut shard_disk),
            ShardInput::Scrub { id, page } => shard.handle_scrub(now, id, page, &mut shard_disk),
            ShardInput::Range { id, page } => shard.handle_range(now, id, page, &mut shard_disk),
            ShardInput::FeedRows { id, rows } => shard.handle_feed_rows(now, id, rows, &mut shard_disk),
            ShardInput::File { id, outcome } => shard.handle_file_job(now, id, outcome, &mut shard_disk),
            ShardInput::Durable(sequence) => shard.handle_durable(now, sequence, &mut shard_disk),
            ShardInput::Link { peer, up } => shard.handle_peer(now, PeerIndex::new(peer), up, &mut shard_disk),
            ShardInput::LinkEvent { peer, event } => shard.handle_link_event(now, PeerIndex::new(peer), event),
            ShardInput::LinkStats { peer, stats } => shard.set_link_stats(PeerIndex::new(peer), stats),
            ShardInput::Reachability { peer, reachable } => {
                shard.handle_reachability(now, PeerIndex::new(peer), reachable, &mut shard_disk);
            }
            ShardInput::Update(update) => shard.handle_update(now, update, &mut shard_disk),
            ShardInput::Report(round) => report_request = Some(round),
            ShardInput::Created(partition) => {
                shard
                    .handle_created(now, partition, &mut shard_disk)
                    .expect("loading a partition from the simulated disk cannot fail");
            }
        }
    }
    shard.handle_tick(now, &mut shard_disk);
    report_request
}

/// Returns whether `frame` suspends moves and repairs after a slow attempt at a snapshot.
fn is_suspension(frame: &Frame) -> bool {
    frame.kind() == Some(Kind::Hold)
        && decode_control::<HoldRequest>(&frame.body, "hold").is_ok_and(|request| request.step == HoldStep::Suspend)
}

/// Commits a write batch to a simulated disk and reports it to the checkers. Returns its sequence number, or `None` if
/// the disk is full.
fn commit(sim: &mut SimCluster, node_idx: u16, mut batch: Batch) -> Option<u64> {
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    if batch.is_empty() {
        return Some(disk.reported_sequence());
    }
    let mut stale_cached = None;
    match sim.options.bug {
        Some(SimBug::KeepStaleHeader) if !batch.mutations.is_empty() && sim.bug_rng.chance(100_000) => {
            let first = &batch.mutations[0];
            stale_cached = disk.stored(first.partition, &first.key).map(|old| (first.key.clone(), old.clone()));
        }
        Some(SimBug::DropCommits) if sim.bug_rng.chance(20_000) => return Some(disk.sequence),
        Some(SimBug::WriteWrongPartition) if sim.bug_rng.chance(20_000) => {
            let partitions = u16::try_from(sim.options.partitions).unwrap_or(u16::MAX);
            for mutation in &mut batch.mutations {
                let next = (mutation.partition.as_u16() + 1) % partitions;
                mutation.partition = quorate_protocol::types::PartitionId::new(next);
            }
        }
        Some(SimBug::AckBeforeCommit) => match disk.delayed_batch.replace(batch) {
            Some(before) => batch = before,
            None => return Some(disk.reported_sequence()),
        },
        _ => {}
    }
    commit_now(sim, node_idx, batch)?;
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    if let Some((key, old)) = stale_cached {
        disk.cache_record(key, old);
    }
    Some(disk.reported_sequence())
}

fn commit_now(sim: &mut SimCluster, node_idx: u16, batch: Batch) -> Option<()> {
    for mutation in &batch.mutations {
        disk_state::record_unsafe_partition(sim, node_idx, mutation);
        sim.trace(|| Some(format!("n{} writes {}", node_idx + 1, trace::format_write(mutation)?)));
    }
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    let kinds = [KeyKind::Item as u8, KeyKind::Hint as u8];
    let item = |at: &&Mutation| at.key.first().is_some_and(|kind| kinds.contains(kind));
    let mut item_writes: Vec<Mutation> = Vec::new();
    for mutation in batch.mutations.iter().filter(item) {
        // A batch is atomic, so a record that it removes and writes again is replaced, and is never absent.
        item_writes.retain(|earlier| earlier.value.is_some() || earlier.key != mutation.key);
        item_writes.push(mutation.clone());
    }
    let mut before: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    for mutation in &item_writes {
        let stored = disk.stored(mutation.partition, &mutation.key).cloned();
        before.entry(mutation.key.clone()).or_insert(stored);
    }
    disk.commit(batch)?;
    chunk_files::report_missing_file(sim, node_idx);
    for mut mutation in item_writes {
        if sim.nodes[usize::from(node_idx)].disk.bad_blocks.overwrite(&mutation.key)
            && let Some(unreadable) = before.remove(&mutation.key).flatten()
        {
            crate::bad_blocks::check_replacement(sim, node_idx, &mutation.key, &unreadable);
        }
        if mutation.value.as_ref().is_some_and(|stored| Placeholder::decode(&mutation.key, stored).is_some()) {
            crate::lost_votes::check_reported_loss(sim, node_idx, "a placeholder");
            before.remove(&mutation.key);
            continue;
        }
        let files = &sim.nodes[usize::from(node_idx)].disk.files;
        mutation.value = mutation.value.map(|stored| files.original(&stored).clone());
        let known_dots = sim.oracle.newest.len();
        let before = before.insert(mutation.key.clone(), mutation.value.clone()).flatten();
        if let Err(violation) = deletes::check_commit(sim, node_idx, &mutation, before) {
            sim.violation.get_or_insert(violation);
        }
        if sim.oracle.newest.len() > known_dots && mutation.key[0] == KeyKind::Item as u8 {
            disk_state::check_coordinator(sim, node_idx, mutation.partition);
        }
    }
    Some(())
}

/// Arranges for a shard to be notified once batch `sequence` is durable, starting an fsync if needed.
fn request_sync(sim: &mut SimCluster, shard_id: SimShardId, sequence: u64) {
    if sim.options.bug == Some(SimBug::AckBeforeFsync) {
        return sim.push_input(shard_id, ShardInput::Durable(sequence));
    }
    let disk = &mut sim.nodes[usize::from(shard_id.node)].disk;
    if sequence <= disk.durable_to {
        let to = disk.durable_to;
        return sim.push_input(shard_id, ShardInput::Durable(to));
    }
    disk.sync_requested = disk.sync_requested.max(sequence);
    start_sync(sim, shard_id.node);
}

/// Starts a requested fsync unless one is in progress. Like the server's, it covers all batches committed so far.
pub(crate) fn start_sync(sim: &mut SimCluster, node_idx: u16) {
    if let Some(late) = sim.nodes[usize::from(node_idx)].disk.delayed_batch.take() {
        // A full disk drops the batch. The next turn's commit reports the failure.
        commit_now(sim, node_idx, late).unwrap_or_default();
    }
    let node = &mut sim.nodes[usize::from(node_idx)];
    let disk = &mut node.disk;
    if !node.running || disk.syncing || disk.sync_requested <= disk.durable_to {
        return;
    }
    disk.syncing = true;
    let fails = disk.fail_sync;
    let elapsed = sim.disk_rng.between(100, sim.options.disk.sync_us_max) * 1_000 * disk.slowdown;
    let event = SimEvent::Synced { node: node_idx, incarnation: node.incarnation, to: disk.sequence, fails };
    sim.events.push(sim.now.max(disk.hang.end) + elapsed, event);
}

/// Handles the end of an fsync: notifies the shards, or stops the node if the fsync failed.
pub(crate) fn handle_synced(sim: &mut SimCluster, node_idx: u16, to: u64, fails: bool) {
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    disk.syncing = false;
    if fails && sim.options.bug == Some(SimBug::RetrySync) {
        disk.fail_sync = false;
        disk.drop_pending(to);
    } else if fails {
        // The dirty pages are dropped from the cache, and an unknown part of them reached the disk. Without `sync`
        // durability, some of those writes were already acknowledged.
        sim.nodes[usize::from(node_idx)].disk.boot_record.fsync_failed = true;
        sim.log(|| format!("n{}: an fsync failed", node_idx + 1));
        handle_disk_failure(sim, node_idx, "an fsync failed");
        return drop_unsynced(sim, node_idx);
    } else {
        disk.make_durable(to);
        registers::handle_synced(sim);
    }
    sim.push_input_all(node_idx, || ShardInput::Durable(to));
    start_sync(sim, node_idx);
}

/// Stops a simulated node after a disk failure, because fsync errors are fatal (invariant I6). Schedules a restart, as
/// a process supervisor would.
fn handle_disk_failure(sim: &mut SimCluster, node_idx: u16, reason: &str) {
    stop(sim, node_idx, reason);
    let after = sim.nemesis_rng.between(100, 1_000) * 1_000_000;
    sim.events.push(sim.now + after, SimEvent::Start { node: node_idx });
}

fn schedule_reads(sim: &mut SimCluster, shard_id: SimShardId, reads: Vec<PendingRead>) {
    let node = &sim.nodes[usize::from(shard_id.node)];
    let (incarnation, slowdown) = (node.incarnation, node.disk.slowdown);
    let begin = sim.now.max(node.disk.hang.end);
    for read in reads {
        let elapsed = match read.is_file_job() {
            true => chunk_files::job_time(sim, slowdown),
            false => sim.disk_rng.between(50, sim.options.disk.read_us_max) * 1_000 * slowdown,
        };
        sim.events.push(begin + elapsed, SimEvent::ReadDone { shard_id, incarnation, read: Box::new(read) });
    }
}

/// Ends an iteration of a simulated shard's event loop: checks for overdue requests and unexpected corruption, and
/// schedules the next iteration.
fn finish_turn(sim: &mut SimCluster, shard_id: SimShardId) {
    chunk_files::report_missing_file(sim, shard_id.node);
    let node = &mut sim.nodes[usize::from(shard_id.node)];
    let (corrupt, slowdown) = (node.corrupt, node.slowdown);
    let resumed_at = node.paused_until;
    let Some(sim_shard) = node.shards.get_mut(usize::from(shard_id.shard)) else { return };
    let Some(shard) = &mut sim_shard.shard else { return };
    sim.stats.record_maximums(shard.counters());
    if shard.counters().corruptions_detected > 0 && !corrupt {
        let message = format!(
            "shard {} of n{} detected corruption, although none was injected",
            shard_id.shard,
            shard_id.node + 1
        );
        sim.violation.get_or_insert(Violation::new(Checker::Convergence, message));
    }
    // A hold keeps back the replies that are due, including those that a pause of the process has delayed.
    let due_at = |deadline: u64| match shard.is_holding() {
        true => Instant::from_nanos(deadline.max(resumed_at)).after(HOLD_MAX).as_nanos(),
        false => deadline,
    };
    let overdue = sim_shard.deadlines.first().filter(|(at, _)| due_at(*at) <= sim.now);
    if let Some((at, source)) = overdue {
        let message = format!(
            "n{} did not reply to request {source} ({:?}) on shard {} by its deadline at {} ms",
            shard_id.node + 1,
            sim_shard.waiting.get(source).map(|(requester, _)| requester),
            shard_id.shard,
            at / 1_000_000
        );
        sim.violation.get_or_insert(Violation::new(Checker::Termination, message));
    }
    let next = if sim_shard.inbox.is_empty() {
        shard.next_deadline().map(|at| at.as_nanos().max(sim.now + 1))
    } else {
        Some(sim.now + 10_000 * slowdown)
    };
    if let Some(at) = next {
        sim.schedule_turn(shard_id, at);
    }
}

/// Performs the actions that a simulated shard has requested, such as sending frames. Returns the peer and correlation
/// ID of each request that could not be sent because the send queue was full.
fn drain_outputs(sim: &mut SimCluster, shard_id: SimShardId) -> Vec<(PeerIndex, u64)> {
    let sim_shard = &mut sim.nodes[usize::from(shard_id.node)].shards[usize::from(shard_id.shard)];
    let Some(shard) = &mut sim_shard.shard else { return Vec::new() };
    let outputs: Vec<Output> = shard.drain().collect();
    let mut failed = Vec::new();
    for output in outputs {
        match output {
            Output::Send { peer, partition, correlation, bytes } => {
                if !links::send(sim, shard_id, peer, partition, bytes) {
                    failed.push((peer, correlation));
                }
            }
            Output::Reply { source, reply } => {
                let bytes = reply.into_bytes();
                let swallow = sim.options.bug == Some(SimBug::DropReplies);
                if swallow && sim.bug_rng.chance(5_000) {
                    continue;
                }
                let Some(requester) = take_requester(sim, shard_id, source) else { continue };
                if let Requester::Client { operation, .. } = requester {
                    disk_state::check_reported_copies(sim, shard_id.node, operation, &parse_frame(&bytes));
                }
                links::respond(sim, shard_id, requester, bytes);
            }
            Output::Create(partition) => {
                sim.nodes[usize::from(shard_id.node)].disk.create_partitions([partition]);
                sim.push_input(shard_id, ShardInput::Created(partition));
            }
            Output::Drop(partition) => {
                sim.trace(|| Some(format!("n{} drops {partition}", shard_id.node + 1)));
                sim.nodes[usize::from(shard_id.node)].disk.drop_partition(partition);
            }
            Output::Forward { shard, source, frame } => {
                let Some(requester) = take_requester(sim, shard_id, source) else { continue };
                let arrived = source.arrived;
                sim.push_input(
                    SimShardId { node: shard_id.node, shard },
                    ShardInput::Request { requester, frame, arrived },
                );
            }
        }
    }
    failed
}

/// Removes a request from a simulated shard's unanswered requests, and returns the client or node that sent it. Reports
/// an invariant violation if the request was already answered.
fn take_requester(sim: &mut SimCluster, shard_id: SimShardId, source: Source) -> Option<Requester> {
    let sim_shard = &mut sim.nodes[usize::from(shard_id.node)].shards[usize::from(shard_id.shard)];
    let id = source.id.as_u64();
    if let Some((requester, at)) = sim_shard.waiting.remove(&id) {
        sim_shard.deadlines.remove(&(at, id));
        return Some(requester);
    }
    let message = format!("n{} replied twice to request {id} on shard {}", shard_id.node + 1, shard_id.shard);
    sim.report_violation(Checker::Termination, message);
    None
}

/// Drops a random suffix of the batches that a node has not fsynced, as a power loss does.
pub(crate) fn drop_unsynced(sim: &mut SimCluster, node_idx: u16) {
    let disk = &mut sim.nodes[usize::from(node_idx)].disk;
    let survivors = sim.disk_rng.index(disk.pending() + 1);
    disk.lose_power(survivors);
}

/// Returns the time by which a shard must answer a get or put. Returns `u64::MAX` for other requests: replica reads and
/// writes wait for the disk, and the sending node enforces their deadline.
fn request_deadline(arrived: Instant, frame: &Frame) -> u64 {
    if !matches!(frame.kind(), Some(Kind::Get | Kind::Put | Kind::Update)) {
        return u64::MAX;
    }
    let ms = match frame.header.budget_ms {
        0 => 2_000,
        ms => ms.min(BUDGET_MS_MAX),
    };
    arrived.after(Duration::from_millis(u64::from(ms))).as_nanos()
}

/// Returns the chance that a key hint is dropped, in parts per million. Key hints would hide the faults of
/// anti-entropy, so a third of the seeds drop all of them and a third drop some.
fn key_hint_errors(options: &crate::options::SimOptions) -> u32 {
    match options.seed % 3 {
        _ if options.sites.is_scripted() => 0,
        0 => 0,
        1 => 200_000,
        _ => 1_000_000,
    }
}
