//! The nemesis: breaks something from time to time, and mends it later.
//!
//! What costs data is bounded by what the program promises: of each partition's owners at most
//! `Options::damaged_owners_max` may lose what they held. Everything else may happen to everybody at once.

use quorate_protocol::epoch::LIVES_MAX;
use quorate_protocol::types::Durability;
use quorate_shard::{Room, Space};

use crate::checkers::disk_state;
use crate::cluster::{Phase, World};
use crate::event::{Event, MS, Undo};
use crate::input::SeatId;
use crate::network::Route;
use crate::options::Fault;
use crate::workload::layout_changes;
use crate::workload::layout_changes::Administrators;
use crate::{cloned_node, links, process};

/// Breaks one thing, and comes again.
pub(crate) fn strike(world: &mut World, administrators: &mut Administrators) {
    if world.phase != Phase::Load {
        return;
    }
    let options = &world.options.nemesis;
    let (every, duration) = (options.every_ms, options.duration_ms_max);
    if options.kinds.is_empty() {
        return;
    }
    disk_state::check_hint_stocks(world);
    let kind = world.nemesis.pick(&world.options.nemesis.kinds);
    let number = u16::try_from(world.nemesis.below(u64::from(world.options.nodes))).expect("at most 50");
    let lasts = world.nemesis.between(1, duration) * MS;
    // A member that was away for more starts than a directory remembers takes it for an old one, and an only owner
    // has nobody to be compared with: it stays in doubt until an operator accepts the loss.
    let is_worn = world.nodes.iter().any(|node| node.life as usize >= LIVES_MAX * 3 / 4);
    if !(is_worn && matches!(kind, Fault::Crash | Fault::PowerLoss | Fault::PowerLossOfAll)) {
        inflict(world, administrators, kind, number, lasts);
    }
    let next = world.nemesis.between(1, every * 2) * MS;
    world.heap.push(world.now + next, Event::Strike);
}

fn inflict(world: &mut World, administrators: &mut Administrators, kind: Fault, number: u16, lasts: u64) {
    let at = usize::from(number);
    let other = u16::try_from(world.nemesis.below(u64::from(world.options.nodes))).expect("at most 50");
    world.log(|| format!("nemesis: {kind:?} at n{} (n{}) for {} ms", number + 1, other + 1, lasts / MS));
    match kind {
        Fault::Partition => partition(world, lasts),
        Fault::OneWayCut if other != number => cut_for(world, vec![(number, other)], lasts),
        Fault::Clog if other != number => {
            let by = world.nemesis.between(1, 2_000) * MS;
            world.network.clog(number, other, by);
            undo(world, lasts, Undo::Clog(number, other));
        }
        Fault::Reset if other != number => {
            // One of the two, or both.
            let which = world.nemesis.between(1, 3);
            for (bit, route) in [1, 2].into_iter().zip(Route::both(number, other)) {
                if which & bit > 0 {
                    links::break_link(world, route, MS);
                }
            }
        }
        Fault::OneWayCut | Fault::Clog | Fault::Reset => {}
        Fault::Crash => {
            if world.cleanly.chance(500_000) {
                process::leave_trees(world, number);
            }
            process::stop(world, number, "killed");
            world.heap.push(world.now + lasts, Event::Start { node: number });
        }
        Fault::PowerLoss => lose_power(world, number, lasts),
        Fault::PowerLossOfAll => (0..world.options.nodes).for_each(|number| lose_power(world, number, lasts)),
        Fault::Pause => world.nodes[at].paused_until = world.now + lasts,
        Fault::Slow => {
            world.nodes[at].slowness = world.nemesis.between(2, 200);
            undo(world, lasts, Undo::Slow(number));
        }
        Fault::LoseDisk => {
            change_disk(world, number, lasts, |disk| drop(disk.replace(crate::disk::Image::default())));
        }
        Fault::RestoreBackup => {
            if world.nodes[at].disk.backup.is_none() {
                let image = world.nodes[at].disk.image();
                world.nodes[at].disk.backup = Some(image);
                return;
            }
            change_disk(world, number, lasts, |disk| {
                let backup = disk.backup.take().unwrap_or_default();
                drop(disk.replace(backup));
            });
        }
        Fault::CloneDisk => change_disk(world, number, lasts, |disk| {
            let copy = disk.shelf.take().unwrap_or_else(|| disk.image());
            disk.shelf = Some(disk.replace(copy));
        }),
        Fault::Change => administrators.change_layout(world, number),
        Fault::Table => administrators.change_table(world, number),
        Fault::Twin => cloned_node::begin(world, number, lasts),
        Fault::HeaderRot | Fault::StateRot | Fault::BitRot => let_rot(world, kind, number),
        Fault::ReadErrors => {
            world.nodes[at].disk.read_errors = world.nemesis.pick(&[10_000, 200_000, 1_000_000]);
            undo(world, lasts, Undo::ReadErrors(number));
        }
        Fault::SyncError => {
            let costs_data = world.options.durability != Durability::Sync;
            if !costs_data || world.may_damage(number) {
                world.nodes[at].disk.fail_sync = true;
                world.nodes[at].damaged |= costs_data;
            }
        }
        // Half of them are noticed in time, as the server's watch would: then nothing large is taken in.
        Fault::DiskFull => {
            match lasts / MS % 2 {
                0 => set_room(world, number, Room::Emergency),
                _ => world.nodes[at].disk.full = true,
            }
            undo(world, lasts, Undo::DiskFull(number));
        }
        Fault::SlowDisk => {
            world.nodes[at].disk.slowness = world.nemesis.between(2, 100);
            undo(world, lasts, Undo::SlowDisk(number));
        }
        Fault::WallJump => {
            let most = world.options.nemesis.wall_ms_max;
            let by = i64::try_from(world.nemesis.between(0, most)).unwrap_or_default();
            world.nodes[at].wall_offset_ms = by - i64::try_from(most / 2).unwrap_or_default();
            world.compare_walls();
        }
    }
}

/// Damages something on a node's disk, if that costs no more than is promised to be survived.
fn let_rot(world: &mut World, kind: Fault, number: u16) {
    if !world.may_damage(number) {
        return;
    }
    let (broken, node) = (world.options.mutation, &mut world.nodes[usize::from(number)]);
    let rotten = match kind {
        Fault::HeaderRot => node.disk.rot_header(&mut world.disks),
        Fault::StateRot => node.disk.rot_state(&mut world.disks),
        _ => node.disk.rot(&mut world.disks, broken).is_some(),
    };
    node.damaged |= rotten;
    node.rotten |= rotten;
}

fn undo(world: &mut World, after: u64, undo: Undo) {
    world.heap.push(world.now + after, Event::Undo(undo));
}

/// Mends what was broken for a time.
pub(crate) fn mend(world: &mut World, undo: Undo) {
    match undo {
        Undo::Cuts(cuts) => cuts.into_iter().for_each(|(from, to)| links::cut(world, from, to, false)),
        Undo::Clog(from, to) => world.network.clog(from, to, 0),
        Undo::Slow(number) => world.nodes[usize::from(number)].slowness = 1,
        Undo::ReadErrors(number) => world.nodes[usize::from(number)].disk.read_errors = 0,
        Undo::DiskFull(number) => {
            world.nodes[usize::from(number)].disk.full = false;
            set_room(world, number, Room::Plenty);
        }
        Undo::Twin { keep } => cloned_node::end(world, keep),
        Undo::SlowDisk(number) => world.nodes[usize::from(number)].disk.slowness = 1,
    }
}

fn set_room(world: &mut World, number: u16, room: Room) {
    let seats = &mut world.nodes[usize::from(number)].seats;
    for shard in seats.iter_mut().filter_map(|seat| seat.shard.as_mut()) {
        shard.set_room(room, Space { free: 0, reserve: 1 });
    }
}

fn partition(world: &mut World, lasts: u64) {
    let sides: Vec<bool> = (0..world.options.nodes).map(|_| world.nemesis.chance(500_000)).collect();
    let mut cuts = Vec::new();
    for (from, side) in (0_u16..).zip(&sides) {
        let others = (0_u16..).zip(&sides).filter(|(_, other)| *other != side);
        cuts.extend(others.map(|(to, _)| (from, to)));
    }
    cut_for(world, cuts, lasts);
}

fn cut_for(world: &mut World, cuts: Vec<(u16, u16)>, lasts: u64) {
    for (from, to) in &cuts {
        links::cut(world, *from, *to, true);
    }
    undo(world, lasts, Undo::Cuts(cuts));
}

/// Takes a node down and hands its disk over to be changed.
fn change_disk(world: &mut World, number: u16, lasts: u64, change: impl FnOnce(&mut crate::disk::Disk)) {
    if !world.may_damage(number) {
        return;
    }
    process::stop(world, number, "its disk is changed");
    let node = &mut world.nodes[usize::from(number)];
    node.damaged = true;
    change(&mut node.disk);
    // A hint that comes back with a backup was not on the disk of which its keeper has said that it has none.
    world.hints.iter_mut().filter(|((keeper, _), _)| *keeper == number).for_each(|(_, since)| *since = world.now);
    world.heap.push(world.now + lasts, Event::Start { node: number });
}

/// A machine loses its power.
fn lose_power(world: &mut World, number: u16, lasts: u64) {
    if world.options.durability != Durability::Sync {
        if !world.may_damage(number) {
            return;
        }
        world.nodes[usize::from(number)].damaged = true;
    }
    process::stop(world, number, "power loss");
    world.nodes[usize::from(number)].kernel += 1;
    process::power_lost(world, number);
    world.heap.push(world.now + lasts, Event::Start { node: number });
}

/// Mends everything.
pub(crate) fn heal(world: &mut World) {
    world.log(|| "all faults are mended".to_owned());
    world.network.calm();
    cloned_node::end(world, false);
    layout_changes::spread_charters(world);
    for number in 0..world.options.nodes {
        let now = world.now;
        let node = &mut world.nodes[usize::from(number)];
        let clocks = node.clocks(now);
        for seat in &mut node.seats {
            if let Some(shard) = &mut seat.shard {
                shard.verify(clocks);
            }
        }
        node.paused_until = node.paused_until.min(now);
        node.slowness = 1;
        node.disk.slowness = 1;
        node.disk.full = false;
        node.seats.iter_mut().filter_map(|seat| seat.shard.as_mut()).for_each(|shard| {
            shard.set_room(Room::Plenty, Space::default());
        });
        node.disk.read_errors = 0;
        node.disk.fail_sync = false;
        world.heap.push(world.now + MS, Event::Start { node: number });
        for shard in 0..world.nodes[usize::from(number)].seats.len() {
            world.wake(SeatId { node: number, shard: u16::try_from(shard).expect("at most 4 shards") });
        }
        links::dial_all_of(world, number);
    }
}

/// The power of all nodes goes at once, and comes back.
pub(crate) fn lose_all_power(world: &mut World) {
    world.log(|| "the power of all nodes goes".to_owned());
    for number in 0..world.options.nodes {
        lose_power(world, number, MS);
    }
}
