//! The nemesis, which injects faults at random intervals and reverts them later.
//!
//! Faults that destroy data stay within the documented tolerance: at most `SimOptions::data_loss_owners_max` owners of
//! a partition are degraded at a time. All other faults can affect any number of nodes concurrently. The faults in
//! `lost_votes` exceed the tolerance on purpose.

use quorate_protocol::epoch::EPOCH_HISTORY_MAX;
use quorate_protocol::types::{Durability, Hlc};
use quorate_shard::{DiskLevel, DiskSpace};

use crate::checkers::disk_state;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{FaultRevert, MS, SimEvent};
use crate::input::SimShardId;
use crate::network::LinkId;
use crate::node::SimNode;
use crate::options::Fault;
use crate::rng::SimRng;
use crate::workload::layout_changes::AdminWorkload;
use crate::workload::{feed, layout_changes};
use crate::{
    addresses, bad_blocks, cloned_node, crash_points, degraded, gossip, healing, links, long_outages, lost_proposal,
    lost_votes, pauses, process, recheck_script, removed_seed, restore_loop, sites, upgrades,
};

/// The longest time after the end of a fault until a node reconnects to a peer, or TCP retransmits a client's request.
const RECONNECT_MS_MAX: u64 = 500;
/// The probability that [`Fault::StrandWrite`] strikes a write, in parts per million. It would otherwise always strike
/// the first write of a burst.
const STRAND_CHANCE: u32 = 300_000;

/// Injects one random fault and schedules the next.
pub(crate) fn inject_random_fault(sim: &mut SimCluster, admins: &mut AdminWorkload) {
    if sim.phase != RunPhase::Load {
        return;
    }
    if sim.options.nemesis.scripted {
        recheck_script::step(sim, admins);
        return sim.events.push((sim.now + 1).next_multiple_of(recheck_script::STEP_NS), SimEvent::InjectFault);
    }
    let options = &sim.options.nemesis;
    let (interval_ms, duration) = (options.interval_ms, options.duration_ms_max);
    if options.kinds.is_empty() || sim.options.feed.script.is_some() || sim.options.sites.is_scripted() {
        return;
    }
    disk_state::check_hint_usage(sim);
    degraded::clear_repaired(sim);
    let kind = sim.nemesis_rng.pick(&sim.options.nemesis.kinds);
    let node_idx = u16::try_from(sim.nemesis_rng.below(u64::from(sim.options.nodes))).expect("at most 50 nodes");
    let duration_ns = sim.nemesis_rng.between(1, duration) * MS;
    // A member that misses more restarts than the epoch history holds considers the directory rolled back. A sole owner
    // has no replica to compare with, so it would stay unverified until an operator accepts the loss.
    let near_epoch_limit = sim.nodes.iter().any(|node| node.incarnation as usize >= EPOCH_HISTORY_MAX * 3 / 4);
    if !(near_epoch_limit
        && matches!(
            kind,
            Fault::Crash
                | Fault::ChangeAddress
                | Fault::BadBlocks
                | Fault::RollBack
                | Fault::PowerLoss
                | Fault::ClusterPowerLoss
                | Fault::DisableFeedLog
                | Fault::ChangeShards
                | Fault::LoseSite
                | Fault::Outage
                | Fault::LongOutage
                | Fault::DelayClockSamples
                | Fault::CrashAtWrite
        ))
    {
        inject_fault(sim, admins, kind, node_idx, duration_ns);
    }
    let lull_ms = if sim.nemesis_rng.chance(200_000) { sim.options.nemesis.lull_ms } else { 0 };
    let next = (sim.nemesis_rng.between(1, interval_ms * 2) + lull_ms) * MS;
    sim.events.push(sim.now + next, SimEvent::InjectFault);
}

#[expect(clippy::too_many_lines, reason = "one arm per fault")]
pub(crate) fn inject_fault(
    sim: &mut SimCluster,
    admins: &mut AdminWorkload,
    kind: Fault,
    node_idx: u16,
    duration_ns: u64,
) {
    let other = u16::try_from(sim.nemesis_rng.below(u64::from(sim.options.nodes))).expect("at most 50 nodes");
    let (node_idx, other) = crate::one_impaired_node::redirect(sim, kind, node_idx, other);
    let at = usize::from(node_idx);
    sim.log(|| format!("nemesis: {kind:?} at n{} (n{}) for {} ms", node_idx + 1, other + 1, duration_ns / MS));
    match kind {
        Fault::Partition => partition(sim, duration_ns),
        Fault::OneWayCut if other != node_idx => cut_for(sim, vec![(node_idx, other)], duration_ns),
        Fault::Delay if other != node_idx => {
            let by = sim.nemesis_rng.between(1, 2_000) * MS;
            sim.network.set_extra_delay(node_idx, other, by);
            schedule_revert(sim, duration_ns, FaultRevert::Delay(node_idx, other));
        }
        Fault::Reset if other != node_idx => {
            // Reset the data connection, the control connection, or both.
            let which = sim.nemesis_rng.between(1, 3);
            for (bit, route) in [1, 2].into_iter().zip(LinkId::both(node_idx, other)) {
                if which & bit > 0 {
                    links::break_link(sim, route, MS);
                }
            }
        }
        Fault::OneWayCut | Fault::Delay | Fault::Reset => {}
        Fault::Crash => {
            if sim.clean_stop_rng.chance(500_000) {
                process::stop_cleanly(sim, node_idx);
            }
            process::stop(sim, node_idx, "killed");
            sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
        }
        Fault::PowerLoss => lose_power(sim, node_idx, duration_ns),
        Fault::ClusterPowerLoss => (0..sim.options.nodes).for_each(|node_idx| lose_power(sim, node_idx, duration_ns)),
        Fault::Pause => sim.nodes[at].paused_until = sim.now + duration_ns,
        Fault::RecurringPause => pauses::pause_if_due(sim),
        Fault::Freeze => freeze(sim, node_idx, duration_ns),
        Fault::Isolate => isolate(sim, node_idx, duration_ns),
        Fault::Disconnect => disconnect(sim, node_idx, duration_ns),
        Fault::Slow if (duration_ns / MS).is_multiple_of(2) => {
            let period = sim.nemesis_rng.between(2, 200) * MS;
            stutter(sim, node_idx, period, sim.now + duration_ns);
        }
        Fault::Slow => {
            sim.nodes[at].slowdown = sim.nemesis_rng.between(2, 200);
            schedule_revert(sim, duration_ns, FaultRevert::Slow(node_idx));
        }
        Fault::LoseDisk => {
            swap_disk(sim, node_idx, duration_ns, |disk| drop(disk.replace(crate::disk::DiskImage::default())));
        }
        Fault::RestoreBackup => {
            if sim.nodes[at].disk.backup.is_none() {
                let image = sim.nodes[at].disk.image();
                sim.nodes[at].disk.backup = Some(image);
                return;
            }
            swap_disk(sim, node_idx, duration_ns, |disk| {
                let backup = disk.backup.take().unwrap_or_default();
                drop(disk.replace(backup));
            });
        }
        Fault::CloneDisk => swap_disk(sim, node_idx, duration_ns, |disk| {
            let copy = disk.clone_image.take().unwrap_or_else(|| disk.image());
            disk.clone_image = Some(disk.replace(copy));
        }),
        Fault::CorruptWal => {
            let mut rng = SimRng::new(sim.disk_rng.next_u64(), "log damage");
            swap_disk(sim, node_idx, duration_ns, |disk| disk.corrupt_wal(&mut rng));
        }
        Fault::LosePurgeGossip => sim.nodes[at].purge_gossip_lost_until = sim.now + duration_ns,
        Fault::RestoreLoop => restore_loop::start(sim, node_idx),
        Fault::LoseRecord => degraded::lose_record(sim, node_idx),
        Fault::Replay => links::replay(sim, node_idx),
        Fault::ShrinkCluster => admins.shrink_layout(sim, node_idx),
        Fault::AcceptLoss => admins.accept_loss(sim, node_idx),
        Fault::ChangeLayout => admins.change_layout(sim, node_idx),
        Fault::ChangeReplicas => admins.change_replicas(sim, node_idx),
        Fault::Outage => healing::start_outage(sim, admins, node_idx),
        Fault::LongOutage => long_outages::start(sim, node_idx, other),
        Fault::ChangeTable => admins.change_table(sim, node_idx),
        Fault::ChangeAddress => addresses::change(sim, node_idx, duration_ns),
        Fault::RollBack => upgrades::roll_back(sim, node_idx, duration_ns),
        Fault::LoseMajority => lost_votes::start_majority_loss(sim, duration_ns),
        Fault::ShortRollback => lost_votes::start_short_rollback(sim, duration_ns),
        Fault::DisableFeedLog => feed::faults::disable_log(sim, node_idx, duration_ns),
        Fault::ChangeShards => feed::faults::change_shards(sim, node_idx),
        Fault::LoseSite => sites::lose_site(sim, node_idx, duration_ns),
        Fault::ChangeSiteLink => sites::change_link(sim, node_idx, other),
        Fault::CloneNode => cloned_node::start(sim, node_idx, duration_ns),
        Fault::CorruptHeader | Fault::CorruptState | Fault::CorruptValue => corrupt_disk(sim, kind, node_idx),
        Fault::BadBlocks => bad_blocks::inject(sim, node_idx, duration_ns),
        Fault::ReadErrors => {
            sim.nodes[at].disk.read_errors = sim.nemesis_rng.pick(&[10_000, 200_000, 1_000_000]);
            schedule_revert(sim, duration_ns, FaultRevert::ReadErrors(node_idx));
        }
        Fault::SyncError => {
            let loses_data = sim.options.durability != Durability::Sync;
            sim.nodes[at].disk.fail_sync |= !loses_data || degraded::try_degrade(sim, node_idx);
        }
        // Half of the time, the node notices the low space early, as the server's disk monitor would, and rejects large
        // writes.
        Fault::DiskFull => {
            match duration_ns / MS % 2 {
                0 => {
                    set_disk_level(sim, node_idx, DiskLevel::Emergency);
                    if sim.options.files.is_some() && sim.file_rng.chance(500_000) {
                        fill_only_chunk_dir(sim, node_idx);
                    }
                    sim.feed_history.record_loss(node_idx, sim.now + duration_ns);
                }
                _ => sim.nodes[at].disk.full = true,
            }
            schedule_revert(sim, duration_ns, FaultRevert::DiskFull(node_idx));
        }
        Fault::SlowDisk => {
            set_disk_slowdown(&mut sim.nodes[at], sim.nemesis_rng.between(2, 100));
            schedule_revert(sim, duration_ns, FaultRevert::SlowDisk(node_idx));
        }
        Fault::WrongVerdicts => gossip::start_wrong_verdicts(sim, duration_ns),
        Fault::DelayClockSamples => delay_clock_samples(sim, node_idx, duration_ns),
        Fault::StrandWrite => {
            let node_idx = sim.options.nemesis.only_wrong_clock.unwrap_or(node_idx);
            sim.nodes[usize::from(node_idx)].pending_isolation_ns = Some(duration_ns);
        }
        Fault::LoseProposal => lost_proposal::start(sim, duration_ns),
        Fault::CrashAtWrite => crash_points::add(sim),
        Fault::HangDisk if sim.nodes[at].disk.hangs_at(sim.now) => {}
        Fault::HangDisk => sim.nodes[at].disk.hang = sim.now..sim.now + duration_ns,
        Fault::RemovedSeed => removed_seed::start(sim, admins),
        Fault::LoseMajorityAfterWriteOff => long_outages::start_with_majority_loss(sim, node_idx),
        Fault::ClockJump => jump_clock(sim, node_idx),
    }
}

fn jump_clock(sim: &mut SimCluster, node_idx: u16) {
    let node_idx = sim.options.nemesis.only_wrong_clock.unwrap_or(node_idx);
    let limit = sim.options.nemesis.clock_skew_ms_max;
    let by = i64::try_from(sim.nemesis_rng.between(0, limit)).unwrap_or_default();
    sim.nodes[usize::from(node_idx)].wall_offset_ms = by - i64::try_from(limit / 2).unwrap_or_default();
    sim.exchange_clocks();
}

/// Injects [`Fault::DelayClockSamples`].
fn delay_clock_samples(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    process::stop_cleanly(sim, node_idx);
    process::stop(sim, node_idx, "it restarts without clock samples");
    sim.nodes[usize::from(node_idx)].clock_samples_lost_until = sim.now + duration_ns;
    sim.events.push(sim.now + MS, SimEvent::Start { node: node_idx });
    schedule_revert(sim, duration_ns, FaultRevert::DelayClockSamples);
}

fn peers(sim: &SimCluster, node_idx: u16) -> impl Iterator<Item = u16> + use<> {
    (0..sim.options.nodes).filter(move |peer| *peer != node_idx)
}

/// Injects [`Fault::Isolate`].
pub(crate) fn isolate(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    let cuts = peers(sim, node_idx).flat_map(|peer| [(node_idx, peer), (peer, node_idx)]).collect();
    cut_for(sim, cuts, duration_ns);
}

/// May begin a pending [`Fault::StrandWrite`], if the node's latest commit has added a version.
pub(crate) fn strand_write(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    let Some(duration_ns) = node.pending_isolation_ns else { return };
    if sim.phase == RunPhase::Load && !sim.oracle.newest.is_empty() && sim.nemesis_rng.chance(STRAND_CHANCE) {
        node.pending_isolation_ns = None;
        sim.log(|| format!("n{} is isolated before it sends its write", node_idx + 1));
        isolate(sim, node_idx, duration_ns);
    }
}

/// Injects [`Fault::Disconnect`].
fn disconnect(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    isolate(sim, node_idx, duration_ns);
    let backoff = sim.nemesis_rng.between(0, RECONNECT_MS_MAX) * MS;
    sim.nodes[usize::from(node_idx)].requests_held_until = sim.now + duration_ns + backoff;
}

/// Injects [`Fault::Freeze`].
fn freeze(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    node.paused_until = node.paused_until.max(sim.now + duration_ns);
    node.requests_held_until = node.paused_until;
    for peer in peers(sim, node_idx) {
        for route in LinkId::both(node_idx, peer).into_iter().chain(LinkId::both(peer, node_idx)) {
            // The node may handle the requests before it notices that a connection is gone.
            let notice_delay = sim.nemesis_rng.between(0, duration_ns + duration_ns / 4);
            links::break_link(sim, route, notice_delay);
        }
        let reconnect_delay = sim.nemesis_rng.between(0, RECONNECT_MS_MAX * MS) >> sim.nemesis_rng.below(4);
        cut_for(sim, vec![(node_idx, peer), (peer, node_idx)], duration_ns + reconnect_delay);
    }
}

/// Suspends a process for nine tenths of `period`, and repeats that until the time `until` or the end of the load.
pub(crate) fn stutter(sim: &mut SimCluster, node_idx: u16, period: u64, until: u64) {
    if sim.phase == RunPhase::Load && sim.now < until {
        let node = &mut sim.nodes[usize::from(node_idx)];
        node.paused_until = node.paused_until.max(until.min(sim.now + period / 10 * 9));
        sim.events.push(sim.now + period, SimEvent::Stutter { node: node_idx, period, until });
    }
}

/// Corrupts data on a node's disk, unless that would exceed the fault tolerance.
fn corrupt_disk(sim: &mut SimCluster, kind: Fault, node_idx: u16) {
    if !degraded::try_degrade(sim, node_idx) {
        return;
    }
    let (bug, node) = (sim.options.bug, &mut sim.nodes[usize::from(node_idx)]);
    let corrupted = match kind {
        Fault::CorruptHeader => node.disk.corrupt_header(&mut sim.disk_rng),
        Fault::CorruptState => node.disk.corrupt_state(&mut sim.disk_rng),
        _ => node.disk.corrupt_item(&mut sim.disk_rng, bug).is_some(),
    };
    node.corrupt |= corrupted;
}

fn schedule_revert(sim: &mut SimCluster, after: u64, revert: FaultRevert) {
    sim.events.push(sim.now + after, SimEvent::RevertFault(revert));
}

/// Ends a temporary fault.
pub(crate) fn revert_fault(sim: &mut SimCluster, revert: FaultRevert) {
    match revert {
        FaultRevert::Cuts(cuts) => cuts.into_iter().for_each(|(from, to)| links::cut(sim, from, to, false)),
        FaultRevert::Delay(from, to) => sim.network.set_extra_delay(from, to, 0),
        FaultRevert::Slow(node_idx) => sim.nodes[usize::from(node_idx)].slowdown = 1,
        FaultRevert::ReadErrors(node_idx) => sim.nodes[usize::from(node_idx)].disk.read_errors = 0,
        FaultRevert::BadBlocks => bad_blocks::revert(sim),
        FaultRevert::DiskFull(node_idx) => {
            sim.nodes[usize::from(node_idx)].disk.full = false;
            set_disk_level(sim, node_idx, DiskLevel::Normal);
        }
        FaultRevert::FeedLogOff(node_idx) => feed::faults::enable_log(sim, node_idx),
        FaultRevert::LoseMajority(victims) => lost_votes::lose_majority(sim, &victims),
        FaultRevert::ShortRollback(victim) => lost_votes::roll_back(sim, victim),
        FaultRevert::WrongVerdicts(suspects) => gossip::end_wrong_verdicts(sim, suspects),
        FaultRevert::DelayClockSamples => sim.exchange_clocks(),
        FaultRevert::RemovedSeed => removed_seed::end(sim),
        FaultRevert::LoseProposal(step) => lost_proposal::step(sim, step),
        FaultRevert::ClonedNode { keep_clone } => cloned_node::stop(sim, keep_clone),
        FaultRevert::SlowDisk(node_idx) => set_disk_slowdown(&mut sim.nodes[usize::from(node_idx)], 1),
    }
}

/// Slows a node's disk down by `factor`. On the slowest disks, the compactions fall behind.
fn set_disk_slowdown(node: &mut SimNode, factor: u64) {
    node.disk.slowdown = factor;
    let limit = (factor > 50).then(|| 80_u64.saturating_sub(factor) * 5_000);
    for shard in node.shards.iter_mut().filter_map(|sim_shard| sim_shard.shard.as_mut()) {
        shard.set_write_limit(limit);
    }
}

pub(crate) fn set_disk_level(sim: &mut SimCluster, node_idx: u16, level: DiskLevel) {
    let space = DiskSpace { free: 0, reserve: u64::from(level != DiskLevel::Normal) };
    let sim_shards = &mut sim.nodes[usize::from(node_idx)].shards;
    for shard in sim_shards.iter_mut().filter_map(|sim_shard| sim_shard.shard.as_mut()) {
        shard.set_disk_level(level, space);
        shard.set_chunk_dir_level(level, space);
    }
}

fn fill_only_chunk_dir(sim: &mut SimCluster, node_idx: u16) {
    let shards = sim.nodes[usize::from(node_idx)].shards.iter_mut().filter_map(|state| state.shard.as_mut());
    shards.for_each(|shard| shard.set_disk_level(DiskLevel::Normal, DiskSpace::default()));
}

fn partition(sim: &mut SimCluster, duration_ns: u64) {
    let sides: Vec<bool> = (0..sim.options.nodes).map(|_| sim.nemesis_rng.chance(500_000)).collect();
    let mut cuts = Vec::new();
    for (from, side) in (0_u16..).zip(&sides) {
        let others = (0_u16..).zip(&sides).filter(|(_, other)| *other != side);
        cuts.extend(others.map(|(to, _)| (from, to)));
    }
    if let Some(impaired) = sim.options.impaired_node {
        cuts.retain(|(from, to)| *from == impaired || *to == impaired);
    }
    cut_for(sim, cuts, duration_ns);
}

pub(crate) fn cut_for(sim: &mut SimCluster, cuts: Vec<(u16, u16)>, duration_ns: u64) {
    for (from, to) in &cuts {
        links::cut(sim, *from, *to, true);
    }
    schedule_revert(sim, duration_ns, FaultRevert::Cuts(cuts));
}

/// Stops a node, applies `change` to its disk and schedules a restart, unless that would exceed the fault tolerance.
pub(crate) fn swap_disk(
    sim: &mut SimCluster,
    node_idx: u16,
    duration_ns: u64,
    change: impl FnOnce(&mut crate::disk::SimDisk),
) {
    if !degraded::try_degrade(sim, node_idx) {
        return;
    }
    process::stop(sim, node_idx, "its disk is replaced or modified");
    let node = &mut sim.nodes[usize::from(node_idx)];
    change(&mut node.disk);
    sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
}

/// Cuts a node's power and schedules a restart, unless that would exceed the fault tolerance.
fn lose_power(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    if !sim.options.tolerates_power_loss() && !degraded::try_degrade(sim, node_idx) {
        return;
    }
    process::stop(sim, node_idx, "power loss");
    sim.nodes[usize::from(node_idx)].kernel_boot += 1;
    process::drop_unsynced(sim, node_idx);
    sim.events.push(sim.now + duration_ns, SimEvent::Start { node: node_idx });
}

/// Ends all faults, restarts stopped nodes and starts a scrub on every shard.
pub(crate) fn heal(sim: &mut SimCluster) {
    sim.log(|| "all faults are healed".to_owned());
    // The slowest clock sets the cut. Later timestamps may have to wait for longer than a run lasts.
    let clocks = sim.nodes.iter().map(|node| Hlc::at(node.clocks(sim.now).wall_time));
    sim.required_horizon = clocks.min().unwrap_or_default();
    sim.healed_at = sim.now;
    crash_points::end(sim);
    removed_seed::end(sim);
    long_outages::heal(sim);
    sim.network.disable_faults();
    sites::heal(sim);
    bad_blocks::revert(sim);
    cloned_node::stop(sim, false);
    upgrades::heal(sim);
    // Without an administrator's changes, the nodes must learn each other's addresses by themselves.
    if sim.options.has_rebalancing() || sim.options.has_table_changes() || !sim.options.has_address_changes() {
        layout_changes::converge_metadata(sim);
    }
    for node_idx in 0..sim.options.nodes {
        let now = sim.now;
        let node = &mut sim.nodes[usize::from(node_idx)];
        let clocks = node.clocks(now);
        for sim_shard in &mut node.shards {
            if let Some(shard) = &mut sim_shard.shard {
                shard.scrub(clocks);
            }
        }
        node.paused_until = node.paused_until.min(now);
        node.requests_held_until = 0;
        node.slowdown = 1;
        set_disk_slowdown(node, 1);
        node.disk.full = false;
        node.shards.iter_mut().filter_map(|sim_shard| sim_shard.shard.as_mut()).for_each(|shard| {
            shard.set_disk_level(DiskLevel::Normal, DiskSpace::default());
            shard.set_chunk_dir_level(DiskLevel::Normal, DiskSpace::default());
        });
        node.disk.read_errors = 0;
        node.disk.fail_sync = false;
        sim.events.push(sim.now + MS, SimEvent::Start { node: node_idx });
        for shard in 0..sim.nodes[usize::from(node_idx)].shards.len() {
            sim.wake(SimShardId { node: node_idx, shard: u16::try_from(shard).expect("at most 4 shards") });
        }
        links::dial_all_peers(sim, node_idx);
    }
}

/// Cuts the power of all nodes simultaneously and schedules their restart.
pub(crate) fn lose_all_power(sim: &mut SimCluster) {
    sim.log(|| "all nodes lose power".to_owned());
    for node_idx in 0..sim.options.nodes {
        lose_power(sim, node_idx, MS);
    }
}
