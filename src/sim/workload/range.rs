//! Clients that read ranges or list partitions, and what a page must show.
//!
//! A settled item of a page is judged as a read of it alone would be. One that the page leaves out is missed when a
//! value of it was known before the range was asked for and nobody has replaced it since, whoever may know of that:
//! then no moment of the range was without it.

use quorate_protocol::version::{ConflictPolicy, VersionVector};
use quorate_protocol::wire::{RangeReply, ScanReply};

use super::objects::{Answer, Keepers};
use super::requests;
use super::sessions::{Expected, LATEST, TABLES, Wish};
use crate::checkers::history::Walls;
use crate::checkers::violation::Checker;
use crate::cloned_node;
use crate::cluster::World;

/// A client hears what is in its range.
pub(crate) fn ranged(world: &mut World, keepers: &Keepers, id: u64, reply: RangeReply) {
    let Some(operation) = world.crowd.operations.remove(&id) else { return };
    let Wish::Range { first, reverse, expected, .. } = operation.wish else { return };
    let who = format!("range {id} (session {}, at n{})", operation.session, operation.node + 1);
    world.log(|| format!("{who} of {first:?} has {} items, end {}", reply.items.len(), reply.end));
    let in_order =
        reply.items.windows(2).all(|pair| if reverse { pair[0].0 > pair[1].0 } else { pair[0].0 < pair[1].0 });
    if !in_order {
        world.find(Checker::Siblings, format!("{who} is out of order"));
    }
    let latest = first.table().as_str() == TABLES[LATEST];
    let policy = if latest { ConflictPolicy::LastWriterWins } else { ConflictPolicy::Siblings };
    let walls = Walls { latest: world.walls().latest, ..operation.walls };
    for (sort, got) in &reply.items {
        let Some(got) = got else { continue };
        let address = requests::address(&first, sort.clone());
        let item = world.oracle.item(&address, &world.nodes[0].view.layout, policy);
        let context = requests::context_of(world, item, &got.token);
        let known = expected.iter().find(|known| known.item == item);
        let none = VersionVector::new();
        let (floor, gone) = known.map_or((&none, &none), |known| (&known.floor, &known.gone));
        let bounds = (floor, if cloned_node::reads_alone(world, operation.node) { &none } else { gone });
        if let Err(finding) = world.oracle.read(item, &got.versions, &context, bounds, walls, &who) {
            world.finding.get_or_insert(finding);
        }
    }
    for known in &expected {
        let sort = world.oracle.items[known.item].address.sort();
        let passed = reply.end || if reverse { *sort >= reply.reach } else { *sort <= reply.reach };
        let shown = reply.items.iter().any(|(shown, _)| shown == sort);
        if passed && !shown {
            check_left_out(world, known, walls, &who);
        }
    }
    world.tally.ranges += 1;
    keepers.hand_back(operation.session, || Answer::Page(reply));
    requests::rest(world, operation.session);
}

/// A client hears which items a partition has.
pub(crate) fn scanned(world: &mut World, id: u64, reply: &ScanReply) {
    let Some(operation) = world.crowd.operations.remove(&id) else { return };
    let Wish::Scan { partition, after, expected } = operation.wish else { return };
    let rises = reply.keys.windows(2).all(|pair| matches!(pair, [a, b] if a < b));
    let follows = reply.keys.first().is_none_or(|first| *first > after);
    if !rises || !follows {
        let text = format!("operation {id} listed {partition} out of order");
        world.find(Checker::Siblings, text);
    }
    let walls = Walls { latest: world.walls().latest, ..operation.walls };
    for known in &expected {
        let key = world.oracle.items[known.item].key.as_bytes();
        if (!reply.more || Some(key) <= reply.keys.last()) && !reply.keys.contains(key) {
            check_left_out(world, known, walls, &format!("scan {id} (at n{})", operation.node + 1));
        }
    }
    world.tally.scans += 1;
    match reply.keys.last().filter(|_| reply.more) {
        Some(last) => {
            let wish = requests::wish_scan(world, partition, last.clone());
            requests::begin(world, operation.session, wish, operation.node);
        }
        None => requests::rest(world, operation.session),
    }
}

fn check_left_out(world: &mut World, known: &Expected, walls: Walls, who: &str) {
    let item = &world.oracle.items[known.item];
    if !world.oracle.outrun.contains(&item.partition)
        && let Some(dot) = item.must_show(&known.floor, walls)
    {
        let text = format!("{who} leaves out {:?}, whose value {dot} was known before and stands", item.address);
        world.find(Checker::AckedWrites, text);
    }
}
