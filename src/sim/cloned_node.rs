//! Two processes of one node at once: its disk was cloned, and both copies run.
//!
//! Both have one certificate, one node id and one disk id; only the boot generation differs. The twin runs on an
//! address of its own, so peers, who dial the roster's address, never dial it; it dials them, and clients may come to
//! it. A peer lets in one process of a node only, whichever came first (`server::members`):
//!
//! ```text
//!   n2  ----- connected ----->  n1        n2' --x refused--> n1
//!   n2  --x (cut, resting) --x  n3        n2' -- let in ---> n3      n2 is refused there when it comes back
//! ```
//!
//! So a quorum may hold a copy on either disk under one name. Whichever process ends, what only its disk held is gone:
//! it counts as a damaged owner, and is inflicted where one more may be. What must hold wherever who was let in: no dot
//! has two values, siblings are exact, what W *other* owners confirmed is kept and read, and all converge once one is
//! gone.
//!
//! *Caveats.* What must hold without the twin, and cannot with it: a copy under the shared name is on one of two disks,
//! so it says nothing about the answers of the other. For items of such a node the checkers count the other owners'
//! copies only, and expect neither monotonic reads nor few siblings.

use crate::cluster::World;
use crate::event::{Event, MS, Undo};
use crate::node::Node;
use crate::process;

/// Clones a node's disk, and starts a second process on the copy.
pub(crate) fn begin(world: &mut World, of: u16, lasts: u64) {
    if world.twin_of.is_some() || !world.may_damage(of) {
        return;
    }
    let place = world.twin_place();
    let keep = world.nemesis.chance(500_000);
    world.log(|| format!("n{} is the second process of n{}, on a copy of its disk", place + 1, of + 1));
    let original = &mut world.nodes[usize::from(of)];
    original.damaged = true;
    original.split = true;
    let (known, image, kernel) =
        ((original.view.clone(), original.charter.clone()), original.disk.committed_image(), original.kernel);
    let shards = u16::try_from(original.seats.len()).expect("at most 4 shards");
    let mut twin = Node::new(known, shards, &mut world.nemesis, world.options.nemesis.wall_ms_max);
    // Whole machines are cloned, too: nothing on the disk tells which is the first, but what could be told of the
    // first one, as that it is a copy, can be told of both.
    let papers = original.disk.papers.clone();
    drop(twin.disk.replace(image));
    twin.disk.papers = papers;
    twin.kernel = kernel;
    twin.damaged = true;
    twin.split = true;
    twin.rotten = original.rotten;
    twin.forgetful = original.forgetful;
    twin.life = world.twin_lives;
    world.nodes.push(twin);
    world.twin_of = Some(of);
    world.tally.twins += 1;
    world.oracle.items.iter_mut().filter(|item| item.owners.contains(&of)).for_each(|item| item.modifiers = None);
    process::start(world, place);
    world.heap.push(world.now + lasts, Event::Undo(Undo::Twin { keep }));
}

/// Whether a read at a process may be answered by a disk that reaping has not asked, and by nothing else.
///
/// Such a read may show what was reaped (seed 9310020073). Of two disks of a node the other confirmed the delete in the
/// name of both. This one, if it has heard of nobody since, has had the very inputs of a node that was started again
/// while all others are off: that one has to serve R = 1 (`protocol::lives`), so no rule can have this one refuse.
///
/// So with a node that was given up while it lives (seed 9860005140): nobody asks it before reaping, or tells it.
pub(crate) fn reads_alone(world: &World, number: u16) -> bool {
    // A twin that has ended since is no node any more.
    let is_split = world.nodes.get(usize::from(number)).is_none_or(|node| node.split);
    world.options.r == 1 && (is_split || world.given_up == Some(number))
}

/// One of the two processes ends for good. With `keep` it is the original: the node goes on with the copy.
pub(crate) fn end(world: &mut World, keep: bool) {
    let Some(of) = world.twin_of else { return };
    let place = world.twin_place();
    process::stop(world, place, "one process of the node is enough");
    let twin = world.nodes.pop().expect("the twin is the last of the nodes while there is one");
    world.twin_lives = twin.life + 1;
    world.twin_of = None;
    if !keep {
        return;
    }
    process::stop(world, of, "its second process takes its place");
    let original = &mut world.nodes[usize::from(of)];
    drop(original.disk.replace(twin.disk.committed_image()));
    original.rotten |= twin.rotten;
    original.forgetful |= twin.forgetful;
    world.heap.push(world.now + MS, Event::Start { node: of });
}
