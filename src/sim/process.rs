//! A process: how it starts and ends, and how the turns of its shards are run. The counterpart of `server::driver`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::replica::{Batch, KeyKind};
use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::types::{Durability, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Kind};
use quorate_shard::{Now, Output, Shard, ShardConfig, Source, SourceId};

use crate::checkers::violation::{Checker, Finding};
use crate::checkers::{deletes, disk_state};
use crate::cluster::{Phase, World};
use crate::disk::{Asked, Desk};
use crate::event::Event;
use crate::event_queue::Alarm;
use crate::input::{Asker, Input, SeatId};
use crate::mutation::Mutation;
use crate::network::frame_of;
use crate::node::{Node, Seat};
use crate::workload::sessions::VALUE_BYTES_TAKEN;
use crate::{epoch, gossip, links, trace};

/// Inputs of one turn at most, as in the driver.
const INPUTS_PER_TURN: usize = 512;

/// A lookup or a scan that went to the disk is over.
pub(crate) fn looked(world: &mut World, seat: SeatId, ask: Asked) {
    let disk = &world.nodes[usize::from(seat.node)].disk;
    let input = ask.answer(disk, &mut world.disks, world.options.mutation);
    world.hand(seat, input);
}

/// Starts a node's process on what its disk holds.
pub(crate) fn start(world: &mut World, number: u16) {
    let at = usize::from(number);
    if world.nodes[at].running || world.nodes[at].gone {
        return;
    }
    world.log(|| format!("n{} starts", number + 1));
    let named = world.identity(number);
    let reuse = world.options.mutation == Some(Mutation::ReuseActor);
    let trust = world.options.mutation == Some(Mutation::TrustLostDisk);
    let pending = world.options.disk.pending;
    let durability = world.options.durability;
    let node = &mut world.nodes[at];
    node.life += 1;
    node.running = true;
    epoch::begin(world, number);
    let node = &mut world.nodes[at];
    let unverified = node.is_unverified() && !trust;
    let generation = node.disk.open();
    // A cluster is founded with its first layout in force. Whoever loses its disk later has to ask.
    if world.now == 0 {
        node.disk.found(&node.view.layout, node.view.me);
    }
    let clocks = node.clocks(world.now);
    let shards = u16::try_from(node.seats.len()).expect("at most 4 shards");
    for (shard, seat) in (0..shards).zip(&mut node.seats) {
        let mut seed = world.boot.seed();
        if reuse {
            seed = [0; 32];
            (seed[0], seed[1], seed[2]) = (1, named.to_le_bytes()[0], shard.to_le_bytes()[0]);
        }
        let config = ShardConfig {
            shard,
            shards,
            durability,
            value_bytes_max: VALUE_BYTES_TAKEN,
            unverified,
            hint_bytes_max: world.options.hint_bytes_max,
            log_bytes_max: world.options.log_bytes_max,
            settling: Duration::from_millis(world.options.settling_ms),
            accept_loss: false,
            absent_after: Duration::from_millis(world.options.absent_ms),
            skew_max: Duration::from_millis(world.options.nemesis.wall_ms_max),
        };
        let mut asks = Vec::new();
        let broken = world.options.mutation.filter(|broken| *broken == Mutation::BelieveStaleTree);
        let mut desk = Desk { disk: &mut node.disk, draw: &mut world.disks, asks: &mut asks, pending, broken };
        match Shard::new(config, node.view.clone(), seed, &mut desk) {
            Ok(mut made) => {
                if let Some(rule) = world.options.mutation.and_then(Mutation::rule) {
                    made.break_rule(rule);
                }
                // A tree that was left says what should be there, and rot needs looking for.
                if world.phase != Phase::Load {
                    made.verify(clocks);
                }
                seat.shard = Some(made);
            }
            Err(error) => {
                let text = format!("n{} cannot start on its own disk: {error}", number + 1);
                world.find(Checker::Bounds, text);
                return;
            }
        }
    }
    let life = node.life;
    if durability == Durability::Interval {
        let after = world.options.disk.interval_ms * 1_000_000;
        world.heap.push(world.now + after, Event::SyncTick { node: number, life });
    }
    disk_state::check_loaded_clock(world, number);
    world.compare_walls();
    gossip::begin(world, number, generation);
    links::dial_all_of(world, number);
}

/// A process that was told to end commits its hash trees last, as the driver does.
pub(crate) fn leave_trees(world: &mut World, number: u16) {
    if !world.nodes[usize::from(number)].running {
        return;
    }
    world.log(|| format!("n{} leaves its hash trees", number + 1));
    let mut clean = !world.nodes[usize::from(number)].disk.fail_sync;
    for seat in 0..world.nodes[usize::from(number)].seats.len() {
        while let Some(shard) = &mut world.nodes[usize::from(number)].seats[seat].shard {
            let batch = shard.store_trees();
            if batch.mutations.is_empty() {
                break;
            }
            // A full disk takes none, and the next process builds them.
            if commit(world, number, batch).is_none() {
                clean = false;
                break;
            }
        }
    }
    if clean {
        let disk = &mut world.nodes[usize::from(number)].disk;
        disk.make_durable(disk.sequence);
        disk.papers.clean = true;
    }
}

/// Ends a node's process; what the operating system has stays.
pub(crate) fn stop(world: &mut World, number: u16, why: &str) {
    let at = usize::from(number);
    if !world.nodes[at].running {
        return;
    }
    world.log(|| format!("n{} ends: {why}", number + 1));
    let node = &mut world.nodes[at];
    node.running = false;
    node.ended_at = world.now;
    node.life += 1;
    node.gossip = None;
    node.lives = None;
    node.disk.limbo = None;
    for seat in &mut node.seats {
        seat.shard = None;
        seat.inbox.clear();
        seat.clocks_joined = 0;
        seat.waiting.clear();
        seat.due.clear();
        seat.alarm = Alarm::default();
    }
    links::break_all_of(world, number);
}

/// Runs a turn: inputs, timers, then commits and outputs until nothing is left to say. Whether it took place.
pub(crate) fn take_turn(world: &mut World, seat: SeatId) -> bool {
    let index = usize::from(seat.node);
    let node = &mut world.nodes[index];
    let place = &mut node.seats[usize::from(seat.shard)];
    if !place.alarm.ring(world.now) {
        return false;
    }
    if node.paused_until > world.now {
        let until = node.paused_until;
        world.schedule_turn(seat, until);
        return false;
    }
    let now = node.clocks(world.now);
    let mut asks = Vec::new();
    take_inputs(world, seat, now, &mut asks);
    loop {
        let (broken, pending) = (world.options.mutation, world.options.disk.pending);
        let node = &mut world.nodes[index];
        let place = &mut node.seats[usize::from(seat.shard)];
        let Some(shard) = &mut place.shard else { return false };
        if !shard.has_turn() {
            break;
        }
        let batch = shard.take_turn(now);
        let has_joined =
            std::mem::replace(&mut place.clocks_joined, shard.counters().clocks_joined) != place.clocks_joined;
        let clocks = batch.mutations.iter().filter(|write| has_joined && write.key[..] == [KeyKind::Clock as u8]);
        let joined: Vec<PartitionId> = clocks.map(|write| write.partition).collect();
        world.oracle.newest.clear();
        let Some(sequence) = commit(world, seat.node, batch) else {
            if let Some(shard) = world.nodes[index].seats[usize::from(seat.shard)].shard.as_mut() {
                shard.handle_commit_failed();
            }
            disk_failed(world, seat.node, "a commit failed: the disk is full");
            return false;
        };
        // What is kept back on purpose is for other checkers to miss.
        if has_joined && broken.is_none_or(|broken| broken.rule().is_some()) {
            disk_state::check_joined_clocks(world, seat.node, &joined);
        }
        let Node { seats, disk, .. } = &mut world.nodes[index];
        let Some(shard) = &mut seats[usize::from(seat.shard)].shard else { return false };
        let mut desk = Desk { disk, draw: &mut world.disks, asks: &mut asks, pending, broken };
        let waits = shard.handle_committed(now, sequence, &mut desk);
        if waits {
            ask_sync(world, seat, sequence);
        }
        let failed = carry_out(world, seat);
        let Node { seats, disk, .. } = &mut world.nodes[index];
        let Some(shard) = &mut seats[usize::from(seat.shard)].shard else { return false };
        let mut desk = Desk { disk, draw: &mut world.disks, asks: &mut asks, pending, broken };
        for (peer, correlation) in failed {
            shard.handle_send_failed(now, peer, correlation, &mut desk);
        }
    }
    // What was released without a turn, as by an fsync.
    for (peer, correlation) in carry_out(world, seat) {
        let (broken, pending) = (world.options.mutation, world.options.disk.pending);
        let Node { seats, disk, .. } = &mut world.nodes[index];
        let Some(shard) = &mut seats[usize::from(seat.shard)].shard else { return false };
        let mut desk = Desk { disk, draw: &mut world.disks, asks: &mut asks, pending, broken };
        shard.handle_send_failed(now, peer, correlation, &mut desk);
    }
    take_asks(world, seat, asks);
    look_after(world, seat);
    true
}

fn take_inputs(world: &mut World, seat: SeatId, now: Now, asks: &mut Vec<Asked>) {
    let (broken, pending) = (world.options.mutation, world.options.disk.pending);
    let Node { seats, disk, .. } = &mut world.nodes[usize::from(seat.node)];
    let Seat { shard, inbox, waiting, due, sources, .. } = &mut seats[usize::from(seat.shard)];
    let Some(shard) = shard else { return };
    let mut desk = Desk { disk, draw: &mut world.disks, asks, pending, broken };
    let count = inbox.len().min(INPUTS_PER_TURN);
    for input in inbox.drain(..count) {
        match input {
            Input::Request { asker, frame, arrived } => {
                *sources += 1;
                let id = *sources;
                let at = due_at(arrived, &frame);
                waiting.insert(id, (asker, at));
                if at < u64::MAX {
                    due.insert((at, id));
                }
                // The mutation: what waited before the turn is forgotten.
                let arrived = if broken == Some(Mutation::ForgetArrival) { now.instant } else { arrived };
                let source = Source { id: SourceId::new(id), arrived };
                shard.handle_request(now, source, frame, &mut desk);
            }
            Input::Answer { peer, frame } => shard.handle_answer(now, PeerIndex::new(peer), frame, &mut desk),
            Input::Read { id, result } => shard.handle_read(now, id, result, &mut desk),
            Input::Scan { id, page } => shard.handle_scan(id, Ok(page)),
            Input::Hints { id, page } => shard.handle_hints(now, id, Ok(page), &mut desk),
            Input::Items { id, page } => shard.handle_items(now, id, Ok(page), &mut desk),
            Input::Range { id, page } => shard.handle_range(now, id, Ok(page), &mut desk),
            Input::Durable(sequence) => shard.handle_durable(now, sequence, &mut desk),
            Input::Link { peer, up } => shard.handle_peer(now, PeerIndex::new(peer), up, &mut desk),
            Input::Standing { peer, reachable } => {
                shard.handle_standing(now, PeerIndex::new(peer), reachable, &mut desk);
            }
            Input::Unverified(unverified) => shard.set_unverified(unverified),
            Input::Created(partition) => {
                shard.handle_created(now, partition, &mut desk).expect("the simulated disk reads states");
            }
            Input::View(view) => shard.adopt_view(now, view, &mut desk),
        }
    }
    shard.handle_tick(now, &mut desk);
}

/// Commits a batch, and shows it to the oracle.
fn commit(world: &mut World, number: u16, mut batch: Batch) -> Option<u64> {
    let disk = &mut world.nodes[usize::from(number)].disk;
    if batch.mutations.is_empty() {
        return Some(disk.promised());
    }
    let mut forgotten = None;
    match world.options.mutation {
        Some(Mutation::BelieveStaleTree) => {
            let outdates = |at: &quorate_protocol::replica::Mutation| {
                at.value.is_none() && at.key.first() == Some(&(KeyKind::Tree as u8))
            };
            batch.mutations.retain(|mutation| !outdates(mutation));
        }
        Some(Mutation::KeepOldHead) if world.mutants.chance(100_000) => {
            let first = &batch.mutations[0];
            forgotten = disk.held(first.partition, &first.key).map(|old| (first.key.clone(), old.clone()));
        }
        Some(Mutation::DropCommits) if world.mutants.chance(20_000) => return Some(disk.sequence),
        Some(Mutation::StoreElsewhere) if world.mutants.chance(20_000) => {
            let partitions = u16::try_from(world.options.partitions).unwrap_or(u16::MAX);
            for mutation in &mut batch.mutations {
                let next = (mutation.partition.as_u16() + 1) % partitions;
                mutation.partition = quorate_protocol::types::PartitionId::new(next);
            }
        }
        Some(Mutation::AcknowledgeBeforeCommit) => match disk.limbo.replace(batch) {
            Some(before) => batch = before,
            None => return Some(disk.promised()),
        },
        _ => {}
    }
    commit_now(world, number, batch)?;
    let disk = &mut world.nodes[usize::from(number)].disk;
    if let Some((key, old)) = forgotten {
        disk.remember(key, old);
    }
    Some(disk.promised())
}

fn commit_now(world: &mut World, number: u16, batch: Batch) -> Option<()> {
    for mutation in &batch.mutations {
        deletes::check_heir(world, number, mutation);
        disk_state::note_outrun(world, number, mutation);
        world.trace(|| Some(format!("n{} writes {}", number + 1, trace::of_write(mutation)?)));
    }
    let named = world.identity(number);
    let disk = &mut world.nodes[usize::from(number)].disk;
    let kinds = [KeyKind::Item as u8, KeyKind::Hint as u8];
    let item = |at: &&quorate_protocol::replica::Mutation| at.key.first().is_some_and(|kind| kinds.contains(kind));
    let shown: Vec<_> = batch.mutations.iter().filter(item).cloned().collect();
    let mut before: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    for mutation in &shown {
        let held = disk.held(mutation.partition, &mutation.key).cloned();
        before.entry(mutation.key.clone()).or_insert(held);
    }
    disk.commit(batch)?;
    for mutation in shown {
        let before = before.insert(mutation.key.clone(), mutation.value.clone()).flatten();
        if let Err(finding) = deletes::committed(world, named, &mutation, before) {
            world.finding.get_or_insert(finding);
        }
    }
    Some(())
}

/// Somebody waits for an fsync.
fn ask_sync(world: &mut World, seat: SeatId, sequence: u64) {
    if world.options.mutation == Some(Mutation::ReleaseBeforeDurable) {
        return world.hand(seat, Input::Durable(sequence));
    }
    let disk = &mut world.nodes[usize::from(seat.node)].disk;
    if sequence <= disk.durable_to {
        let to = disk.durable_to;
        return world.hand(seat, Input::Durable(to));
    }
    if world.options.durability == Durability::Interval {
        return;
    }
    disk.asked = disk.asked.max(sequence);
    begin_sync(world, seat.node);
}

/// The sync thread: one fsync at a time, for everything that was committed before it began.
pub(crate) fn begin_sync(world: &mut World, number: u16) {
    if let Some(late) = world.nodes[usize::from(number)].disk.limbo.take() {
        // A full disk loses it; the next turn's commit will say so.
        commit_now(world, number, late).unwrap_or_default();
    }
    let node = &mut world.nodes[usize::from(number)];
    let disk = &mut node.disk;
    if !node.running || disk.syncing || disk.asked <= disk.durable_to {
        return;
    }
    disk.syncing = true;
    let fails = std::mem::take(&mut disk.fail_sync);
    let took = world.disks.between(100, world.options.disk.sync_us_max) * 1_000 * disk.slowness;
    let event = Event::Synced { node: number, life: node.life, to: disk.sequence, fails };
    world.heap.push(world.now + took, event);
}

/// An fsync is over.
pub(crate) fn synced(world: &mut World, number: u16, to: u64, fails: bool) {
    let disk = &mut world.nodes[usize::from(number)].disk;
    disk.syncing = false;
    if fails && world.options.mutation == Some(Mutation::RetrySync) {
        disk.forget_pending(to);
    } else if fails {
        // What was to be written is gone from the cache, and nobody knows what of it reached the platter. Without
        // `sync` some of it was acknowledged.
        world.nodes[usize::from(number)].disk.papers.unsynced = true;
        world.log(|| format!("n{}: an fsync failed", number + 1));
        disk_failed(world, number, "an fsync failed");
        return power_lost(world, number);
    } else {
        disk.make_durable(to);
    }
    world.hand_all(number, || Input::Durable(to));
    if world.options.durability != Durability::Interval {
        begin_sync(world, number);
    }
}

/// The disk failed: the node must end (rule 6). It is started again by its supervisor.
fn disk_failed(world: &mut World, number: u16, why: &str) {
    stop(world, number, why);
    let after = world.nemesis.between(100, 1_000) * 1_000_000;
    world.heap.push(world.now + after, Event::Start { node: number });
}

fn take_asks(world: &mut World, seat: SeatId, asks: Vec<Asked>) {
    let node = &world.nodes[usize::from(seat.node)];
    let (life, slowness) = (node.life, node.disk.slowness);
    for ask in asks {
        let took = world.disks.between(50, world.options.disk.read_us_max) * 1_000 * slowness;
        world.heap.push(world.now + took, Event::Looked { seat, life, ask: Box::new(ask) });
    }
}

/// After a turn: whatever is due was answered; the next turn is planned.
fn look_after(world: &mut World, seat: SeatId) {
    epoch::look_at_doubts(world, seat.node);
    let node = &mut world.nodes[usize::from(seat.node)];
    let (rotten, slowness) = (node.rotten, node.slowness);
    let Some(place) = node.seats.get_mut(usize::from(seat.shard)) else { return };
    let Some(shard) = &mut place.shard else { return };
    node.forgetful |= shard.counters().clocks_forgotten > 0;
    if shard.counters().rot_found > 0 && !rotten {
        let text = format!(
            "shard {} of n{} found that bytes changed without a write, on a disk where none did",
            seat.shard,
            seat.node + 1
        );
        world.finding.get_or_insert(Finding::new(Checker::Convergence, text));
    }
    let overdue = place.due.first().filter(|(at, _)| *at <= world.now);
    if let Some((at, source)) = overdue {
        let text = format!(
            "n{} did not answer request {source} ({:?}) of shard {} by its deadline at {} ms",
            seat.node + 1,
            place.waiting.get(source).map(|(asker, _)| asker),
            seat.shard,
            at / 1_000_000
        );
        world.finding.get_or_insert(Finding::new(Checker::Termination, text));
    }
    let next = if place.inbox.is_empty() {
        shard.next_deadline().map(|at| at.as_nanos().max(world.now + 1))
    } else {
        Some(world.now + 10_000 * slowness)
    };
    if let Some(at) = next {
        world.schedule_turn(seat, at);
    }
}

/// Carries out what a shard says. Hands back the frames that a full lane refused.
fn carry_out(world: &mut World, seat: SeatId) -> Vec<(PeerIndex, u64)> {
    let place = &mut world.nodes[usize::from(seat.node)].seats[usize::from(seat.shard)];
    let Some(shard) = &mut place.shard else { return Vec::new() };
    let outputs: Vec<Output> = shard.drain().collect();
    let mut failed = Vec::new();
    for output in outputs {
        match output {
            Output::Send { peer, partition, correlation, bytes } => {
                if world.options.moves() {
                    deletes::asked(world, seat.node, &frame_of(&bytes));
                }
                if !links::send(world, seat, peer, partition, bytes) {
                    failed.push((peer, correlation));
                }
            }
            Output::Reply { source, bytes } => {
                let swallow = world.options.mutation == Some(Mutation::SwallowAnswers);
                if swallow && world.mutants.chance(5_000) {
                    continue;
                }
                let Some(asker) = answered(world, seat, source) else { continue };
                if let Asker::Client { operation, .. } = asker {
                    disk_state::check_named_disks(world, seat.node, operation, &frame_of(&bytes));
                }
                links::answer(world, seat, asker, bytes);
            }
            Output::Create(partition) => {
                world.nodes[usize::from(seat.node)].disk.make_places([partition]);
                world.hand(seat, Input::Created(partition));
            }
            Output::Drop(partition) => {
                world.trace(|| Some(format!("n{} drops {partition}", seat.node + 1)));
                world.nodes[usize::from(seat.node)].disk.give_back(partition);
                deletes::given_back(world, seat.node, partition);
            }
            Output::Forward { shard, source, frame } => {
                let Some(asker) = answered(world, seat, source) else { continue };
                let arrived = source.arrived;
                world.hand(SeatId { node: seat.node, shard }, Input::Request { asker, frame, arrived });
            }
        }
    }
    failed
}

/// Who waits for an answer that is there now. A second one is a finding.
fn answered(world: &mut World, seat: SeatId, source: Source) -> Option<Asker> {
    let place = &mut world.nodes[usize::from(seat.node)].seats[usize::from(seat.shard)];
    let id = source.id.as_u64();
    if let Some((asker, at)) = place.waiting.remove(&id) {
        place.due.remove(&(at, id));
        return Some(asker);
    }
    let text = format!("n{} answered request {id} of shard {} twice", seat.node + 1, seat.shard);
    world.find(Checker::Termination, text);
    None
}

/// What a disk holds after its machine lost its power.
pub(crate) fn power_lost(world: &mut World, number: u16) {
    let disk = &mut world.nodes[usize::from(number)].disk;
    let survive = world.disks.index(disk.pending() + 1);
    disk.lose_power(survive);
}

/// When a request must be answered. A peer's lookups and merges wait for the disk, and their asker has the deadline.
fn due_at(arrived: Instant, frame: &Frame) -> u64 {
    if !matches!(frame.kind(), Some(Kind::Get | Kind::Put)) {
        return u64::MAX;
    }
    let ms = match frame.header.budget_ms {
        0 => 2_000,
        ms => ms.min(BUDGET_MS_MAX),
    };
    arrived.after(Duration::from_millis(u64::from(ms))).as_nanos()
}
