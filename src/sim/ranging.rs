//! Clients that read ranges, and what a page must show.
//!
//! A settled item of a page is judged as a read of it alone would be. One that the page leaves out is missed when a
//! value of it was known before the range was asked for and nobody has replaced it since, whoever may know of that:
//! then no moment of the range was without it.

use super::crowd::{LATEST, TABLES, Wish};
use super::finding::Checker;
use super::history::Walls;
use super::objects::{Answer, Keepers};
use super::talk;
use super::world::World;
use crate::protocol::version::{ConflictPolicy, VersionVector};
use crate::protocol::wire::RangeReply;

/// A client hears what is in its range.
pub(super) fn ranged(world: &mut World, keepers: &Keepers, id: u64, reply: RangeReply) {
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
        let address = talk::address(&first, sort.clone());
        let item = world.oracle.item(&address, &world.nodes[0].view.layout, policy);
        let context = talk::context_of(world, item, &got.token);
        let known = expected.iter().find(|known| known.item == item);
        let none = VersionVector::new();
        let bounds = known.map_or((&none, &none), |known| (&known.floor, &known.gone));
        if let Err(finding) = world.oracle.read(item, &got.versions, &context, bounds, walls, &who) {
            world.finding.get_or_insert(finding);
        }
    }
    for known in &expected {
        let sort = world.oracle.items[known.item].address.sort();
        let passed = reply.end || if reverse { *sort >= reply.reach } else { *sort <= reply.reach };
        let shown = reply.items.iter().any(|(shown, _)| shown == sort);
        if passed
            && !shown
            && let Some(dot) = world.oracle.items[known.item].must_show(&known.floor, walls)
        {
            let address = &world.oracle.items[known.item].address;
            let text = format!("{who} leaves out {address:?}, whose value {dot} was known before and stands");
            world.find(Checker::AckedWrites, text);
        }
    }
    world.tally.ranges += 1;
    keepers.hand_back(operation.session, || Answer::Page(reply));
    talk::rest(world, operation.session);
}
