//! Changes of the layout: administrators want other nodes to own the partitions, at any node, at any time.
//!
//! Whoever hears of a layout greater than its own goes by that from then on. Members hear of it late, each at its own
//! time, so that two administrators who do not know of each other make two layouts from one. Once all is mended
//! everybody has the greatest.
//!
//! Settings of tables are spread in the same way, and change under the writes of those who do not know of it.
//!
//! In some worlds members are told to leave, and do, or burn down and are given up (H11): they never come back.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_protocol::ring::{Charter, Gone, Layout, Register, Seat, TableSettings, Word};
use quorate_protocol::types::{NodeId, TableName};
use quorate_shard::{Broken, Shard};

use super::sessions::{LATEST, TABLES};
use crate::cluster::World;
use crate::event::{Event, MS};
use crate::input::Input;
use crate::mutation::Mutation;
use crate::network::Route;
use crate::node::{Seat as SeatOf, id_of, owners_of};
use crate::options::Options;
use crate::rng::Draw;
use crate::{gossip, links, process};

/// A member hears of a change within so long.
pub(crate) const HEARD_MS_MAX: u64 = 3_000;

/// Those who change the cluster, and what they have done so far.
#[derive(Debug)]
pub(crate) struct Administrators {
    changes: Draw,
    tables: Draw,
    /// Administrators who pause, resume and undo; none in half of the worlds.
    doubts: Option<Draw>,
    /// Who part with members; none in half of the worlds.
    partings: Option<Draw>,
    /// Members that were told to leave, or given up.
    parted: BTreeSet<u16>,
    /// The layout before the last change.
    before: Option<Layout>,
}

impl Administrators {
    pub(crate) fn new(options: &Options) -> Self {
        let seed = options.seed;
        Self {
            changes: Draw::new(seed, "layouts"),
            tables: Draw::new(seed, "tables"),
            doubts: Some(Draw::new(seed, "doubts")).filter(|_| Draw::new(seed, "hesitating").chance(500_000)),
            partings: Some(Draw::new(seed, "partings")).filter(|_| {
                options.mutation == Some(Mutation::Shard(Broken::LeaveAtOnce))
                    || Draw::new(seed, "partly").chance(500_000)
            }),
            parted: BTreeSet::new(),
            before: None,
        }
    }

    /// What an administrator at a node wants next, as far as that node knows.
    fn next_charter(&mut self, world: &mut World, number: u16) -> Option<Charter> {
        let (charter, author) = (world.nodes[usize::from(number)].charter.clone(), format!("n{}", number + 1));
        let layout = charter.layout();
        let is_gone = |node: NodeId| charter.register().gone(node).is_some();
        let hesitates = self.doubts.as_mut().map_or(0, |draw| draw.below(10));
        let again = match (hesitates, &self.before) {
            (8, _) => Some(layout.with_pause(!layout.is_paused(), &author)),
            (9, Some(before)) if before.nodes().iter().any(|node| is_gone(*node)) => return None,
            (9, Some(before)) => Some(layout.back_to(before, &author)),
            _ => None,
        };
        if let Some(again) = again {
            return charter.next(Register::default(), again.ok()?).ok();
        }
        let mut leaving: Vec<NodeId> = layout.leaving().iter().copied().filter(|node| !is_gone(*node)).collect();
        let (mut seats, mut others) = (Vec::new(), Vec::new());
        for member in charter.register().members().filter(|member| !leaving.contains(&member.id)) {
            if self.changes.chance(700_000) {
                let weight = u32::try_from(self.changes.between(1, 4)).expect("a small weight");
                seats.push(Seat { node: member.id, zone: member.zone.clone(), weight });
            } else {
                others.push(member.id);
            }
        }
        // With fewer there would be fewer copies.
        if seats.len() < usize::from(world.options.n) {
            return None;
        }
        let mut register = Register::default();
        if let Some((node, is_dead)) = self.part_with(world, &others) {
            if is_dead {
                let gone = Gone { word: Word::Admin(author.clone()), accept_loss: false };
                register = register.without(node, gone);
            } else {
                leaving.push(node);
            }
        }
        charter.next(register, layout.next(seats, leaving, &author).ok()?).ok()
    }

    /// Whom of these an administrator wants to leave, if anybody; or it has burned down, and is given up.
    fn part_with(&mut self, world: &mut World, nodes: &[NodeId]) -> Option<(NodeId, bool)> {
        // Enough of them stay, whatever others decide who do not know of it.
        let is_enough = self.parted.len() + usize::from(world.options.n) < usize::from(world.options.nodes);
        let draw = self.partings.as_mut().filter(|_| is_enough && !nodes.is_empty())?;
        let (parts, node, burns) = (draw.chance(400_000), nodes[draw.index(nodes.len())], draw.chance(300_000));
        let number = u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
        if !parts || world.twin_of == Some(number) {
            return None;
        }
        let is_dead = burns && world.given_up.is_none() && world.may_damage(number);
        self.parted.insert(number);
        if is_dead {
            world.nodes[usize::from(number)].damaged = true;
            world.given_up = Some(number);
            // Or it lives, and cannot be reached by whoever gives it up.
            if self.partings.as_mut().is_some_and(|draw| draw.chance(500_000)) {
                retire(world, number, "it has burned down");
            }
        }
        Some((node, is_dead))
    }

    /// A node that is to leave, and has nothing left, says that it is gone, and ends.
    pub(crate) fn let_go(&mut self, world: &mut World, number: u16) {
        let node = &world.nodes[usize::from(number)];
        let has_left = |seat: &SeatOf| seat.shard.as_ref().is_some_and(Shard::has_left);
        if !node.view.is_leaving() || world.twin_of.is_some() || !node.seats.iter().all(has_left) {
            return;
        }
        let gone = Register::default().without(node.view.me, Gone { word: Word::Itself, accept_loss: false });
        let charter = node.charter.next(gone, node.charter.layout().clone()).expect("its layout is made of members");
        retire(world, number, "it has nothing left, and leaves");
        self.spread(world, number, &Arc::new(charter));
    }

    /// An administrator at a node changes who owns what, or stops or undoes a change.
    pub(crate) fn change_layout(&mut self, world: &mut World, number: u16) {
        let Some(charter) = self.next_charter(world, number) else { return };
        self.before = Some(world.nodes[usize::from(number)].charter.layout().clone());
        world.tally.layouts += 1;
        world.log(|| format!("an administrator at n{} wants layout {}", number + 1, charter.layout().id()));
        self.spread(world, number, &Arc::new(charter));
    }

    /// An administrator at a node has a table do something else with concurrent versions, as far as that node knows; or
    /// drops it, and it keeps siblings.
    pub(crate) fn change_table(&mut self, world: &mut World, number: u16) {
        let name = self.tables.pick(&[TABLES[0], TABLES[LATEST]]);
        let node = &world.nodes[usize::from(number)];
        let (view, table) = (node.view.clone(), TableName::new(name.into()).expect("a name within the limits"));
        let settings = TableSettings { conflicts: view.policy(&table).other(), ..TableSettings::default() };
        let settings = Some(settings).filter(|_| self.tables.chance(800_000));
        let wall = node.clocks(world.now).wall;
        let change = view.tables().change(&table, settings, "ann", wall).expect("a change like any other");
        world.tally.tables += 1;
        world.log(|| format!("an administrator at n{} gives {name} {settings:?}", number + 1));
        let charter = world.nodes[usize::from(number)].charter.clone().with_tables(change);
        self.spread(world, number, &Arc::new(charter));
    }

    /// A member knows something new, and the others hear of it, each at its own time.
    pub(crate) fn spread(&mut self, world: &mut World, number: u16, charter: &Arc<Charter>) {
        hear_charter(world, number, charter);
        // Nobody talks to who was given up.
        for other in (0..world.options.nodes).filter(|other| *other != number && world.given_up != Some(*other)) {
            let after = self.changes.between(0, HEARD_MS_MAX) * MS;
            world.heap.push(world.now + after, Event::Charter { from: number, node: other, charter: charter.clone() });
        }
    }
}

/// A node's process ends, and never starts again.
fn retire(world: &mut World, number: u16, why: &str) {
    process::stop(world, number, why);
    world.nodes[usize::from(number)].gone = true;
}

/// A member hears what another one knows of the cluster.
pub(crate) fn hear_charter(world: &mut World, number: u16, charter: &Arc<Charter>) {
    let Some(node) = world.nodes.get_mut(usize::from(number)) else { return };
    let next = node.charter.clone().join(Charter::clone(charter));
    let given_up = world.given_up.filter(|of| next.register().gone(id_of(*of)).is_some() && *of != number);
    if next == node.charter {
        return;
    }
    node.charter = next;
    world.changed_at = world.now;
    let view = Arc::new(node.view.following(&node.charter));
    node.view = view.clone();
    gossip::tell_of_charter(world, number);
    for route in given_up.into_iter().flat_map(|of| Route::both(number, of).into_iter().chain(Route::both(of, number)))
    {
        links::break_link(world, route, MS);
    }
    world.hand_all(number, || Input::View(view.clone()));
}

/// Everybody hears of all that anybody knows. A layout that names somebody who is gone is planned anew.
pub(crate) fn spread_charters(world: &mut World) {
    if let Some(number) = world.given_up {
        retire(world, number, "its operator hears that it was given up");
    }
    let charters = world.nodes.iter().map(|node| node.charter.clone());
    let Some(mut charter) = charters.reduce(Charter::join) else { return };
    let (layout, register) = (charter.layout(), charter.register());
    let is_here = |node: NodeId| register.gone(node).is_none();
    let next = if layout.nodes().iter().any(|node| !is_here(*node)) {
        let mut seats: Vec<Seat> = layout.seats().iter().filter(|seat| is_here(seat.node)).cloned().collect();
        let free = register.members().filter(|member| !layout.nodes().contains(&member.id));
        let free = free.map(|member| Seat { node: member.id, zone: member.zone.clone(), weight: 1 });
        let missing = usize::from(world.options.n).saturating_sub(seats.len());
        seats.extend(free.take(missing));
        let is_leaving = |node: &&NodeId| is_here(**node) && seats.iter().all(|seat| seat.node != **node);
        let leaving = layout.leaving().iter().filter(is_leaving).copied().collect();
        Some(layout.next(seats, leaving, "n1").expect("enough nodes stay for all copies"))
    } else {
        layout.is_paused().then(|| layout.with_pause(false, "n1").expect("a layout that was one stays one"))
    };
    if let Some(next) = next {
        charter = charter.next(Register::default(), next).expect("it names members only");
    }
    let charter = Arc::new(charter);
    (0..world.options.nodes).for_each(|number| hear_charter(world, number, &charter));
    for item in &mut world.oracle.items {
        item.owners = owners_of(charter.layout(), item.partition);
    }
}
