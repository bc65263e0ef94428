//! Every order of events in a small cluster whose nodes run the real [`Ownership`]: breadth first, one partition, one
//! write, and any number of strict reads.
//!
//! What must hold: once the write is confirmed, or was shown, every later strict read shows it. Merges are joins, so
//! that one write stands for all. A rule that is broken on purpose ([`Rules`]) has to give a counterexample, or the
//! search proves nothing.
//!
//! Two things keep the number of states small. Marks and holdings that were ever told may be heard by anybody at any
//! time, so that no frame is modelled. And a crew may be opened before its guests are warm: that is a matter of speed.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use xxhash_rust::xxh3::Xxh3;

use super::crew;
use crate::ring::ownership::{Claim, Duty, Others, Ownership};
use crate::ring::{Crew, Holding, LayoutId, Register};
use crate::types::NodeId;

/// What is changed about the rules, to see that the search finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rules {
    Kept,
    /// Newcomers are ready without having compared.
    ReadyUncompared,
    /// An answer counts under whatever name it was given.
    AnswerUnderAnyName,
    /// A read asks the settled crew only.
    ReadOldCrewOnly,
    /// A write counts the settled crew only.
    CountOldCrewOnly,
    /// What a read has merged is stored in the settled crew only.
    StoreMergeOnOldCrewOnly,
    /// Newcomers are compared with the settled crew only.
    CompareSettledCrewOnly,
}

struct Case {
    rules: Rules,
    /// The first owns the partition; the others are wanted, each by a layout of its own.
    crews: Vec<Crew>,
    quorum: u8,
    /// Disks that may be lost.
    losses: u8,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    nodes: Vec<Rc<Place>>,
    /// Holdings that some node has, or had.
    reached: Rc<BTreeSet<Holding>>,
    /// Who was ready under which of them.
    ready: Rc<BTreeSet<(Holding, NodeId)>>,
    write: Write,
    read: Option<Read>,
    losses: u8,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Place {
    ownership: Ownership,
    has_write: bool,
    in_doubt: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Write {
    No,
    /// Sent by somebody who knows this holding; these confirmed it under its name.
    UnderWay(Holding, BTreeSet<NodeId>),
    /// Confirmed, or shown: it must be seen.
    Known,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Read {
    by: Holding,
    answered: BTreeSet<NodeId>,
    have: BTreeSet<NodeId>,
    /// The answers differed, and their merge is being stored.
    stores: bool,
}

/// What happened, to whom, and under which name: told only on the way to a counterexample.
type Event = (&'static str, NodeId, LayoutId);

const NOBODY: NodeId = NodeId::new(0);

/// The search: how many states there were, and the way to the first in which something confirmed is not read.
struct Found {
    states: usize,
    ended: bool,
    lost: Option<Vec<Event>>,
}

impl Case {
    fn begin(&self) -> World {
        let mut members: Vec<NodeId> = self.crews.iter().flat_map(Crew::owners).copied().collect();
        members.sort_unstable();
        members.dedup();
        let first = Holding::new(self.crews[0].clone());
        let place = |me: &NodeId| {
            let ownership = Ownership::new(*me, self.quorum, first.clone(), self.crews[0].owners().contains(me));
            Rc::new(Place { ownership, has_write: false, in_doubt: false })
        };
        World {
            nodes: members.iter().map(place).collect(),
            reached: Rc::new(BTreeSet::from([first])),
            ready: Rc::default(),
            write: Write::No,
            read: None,
            losses: self.losses,
        }
    }

    fn is_met(&self, by: &Holding, nodes: &BTreeSet<NodeId>, old_crew_only: bool) -> bool {
        let met = |crew: &Crew| {
            let wanted = usize::from(self.quorum).min(crew.owners().len());
            crew.owners().iter().filter(|owner| nodes.contains(owner)).count() >= wanted
        };
        if old_crew_only { met(by.settled()) } else { by.live().all(met) }
    }

    /// Whether what a node says to somebody who knows `by` counts.
    fn counts(&self, place: &Place, by: &Holding) -> bool {
        let same = place.ownership.holding() == by || self.rules == Rules::AnswerUnderAnyName;
        same && by.owners().contains(&place.ownership.me)
    }

    /// All that may happen next. An error is a read that misses what was confirmed.
    fn next(&self, world: &World) -> Result<Vec<(Event, World)>, Event> {
        let mut next = Vec::new();
        for at in 0..world.nodes.len() {
            self.change(world, at, &mut next);
            self.compare(world, at, &mut next);
            lose(world, at, &mut next);
        }
        self.write(world, &mut next);
        self.read(world, &mut next)?;
        Ok(next)
    }

    /// A node hears of a layout, a holding, or that others are ready, and goes on by it.
    fn change(&self, world: &World, at: usize, next: &mut Vec<(Event, World)>) {
        let me = world.nodes[at].ownership.me;
        let heard = world.reached.iter().map(|holding| (Some(holding), None));
        let told = self.crews.iter().skip(1).map(|wanted| (None, Some(wanted)));
        let news = heard.chain(told).chain([(None, None)]);
        // Who is ready may be heard first, or later.
        let news = news.flat_map(|(holding, wanted)| [true, false].map(|hears| (holding, wanted, hears)));
        for (holding, wanted, hears) in news {
            let mut then = world.clone();
            let ownership = &mut Rc::make_mut(&mut then.nodes[at]).ownership;
            if let Some(holding) = holding {
                ownership.handle_holding(holding);
            }
            if let Some(wanted) = wanted {
                ownership.handle_layout(wanted.clone());
                wanted.owners().iter().for_each(|guest| ownership.handle_mark(*guest, Claim::Warm));
            }
            let name = ownership.holding().clone();
            for (_, ready) in world.ready.iter().filter(|(told_under, _)| hears && *told_under == name) {
                ownership.handle_mark(*ready, Claim::Ready);
            }
            if self.rules == Rules::ReadyUncompared {
                name.owners().iter().for_each(|owner| ownership.handle_mark(*owner, Claim::Ready));
            }
            let steps = steps(ownership);
            if let Some(Duty::Adopt(holding)) = steps.first() {
                ownership.adopt(holding.clone());
                Rc::make_mut(&mut then.reached).insert(holding.clone());
                next.push((("goes by", me, holding.name()), then));
            }
        }
    }

    fn compare(&self, world: &World, at: usize, next: &mut Vec<(Event, World)>) {
        let place = &world.nodes[at];
        let (me, holding) = (place.ownership.me, place.ownership.holding());
        let wanted = steps(&mut place.ownership.clone());
        let is_skipped =
            |owner: &NodeId| self.rules == Rules::CompareSettledCrewOnly && !holding.settled().owners().contains(owner);
        for other in 0..world.nodes.len() {
            let with = world.nodes[other].ownership.me;
            let is_wanted = wanted.contains(&Duty::Compare(with)) || place.in_doubt && holding.owners().contains(&with);
            if with == me || !is_wanted || world.nodes[other].ownership.holding() != holding {
                continue;
            }
            let mut then = world.clone();
            let has_write = place.has_write || world.nodes[other].has_write;
            for at in [at, other] {
                Rc::make_mut(&mut then.nodes[at]).has_write = has_write;
            }
            if !world.nodes[other].in_doubt {
                let Place { ownership, in_doubt, has_write } = Rc::make_mut(&mut then.nodes[at]);
                ownership.handle_compared(with);
                holding.owners().into_iter().filter(is_skipped).for_each(|owner| ownership.handle_compared(owner));
                if holding.owners().iter().all(|owner| *owner == me || ownership.compared.contains(owner)) {
                    ownership.set_doubt(false);
                    *in_doubt = false;
                }
                for step in steps(ownership) {
                    match step {
                        Duty::Tell(Claim::Ready, _) => {
                            Rc::make_mut(&mut then.ready).insert((holding.clone(), me));
                        }
                        Duty::Drop => {
                            ownership.handle_dropped();
                            *has_write = false;
                            break;
                        }
                        _ => {}
                    }
                }
            }
            if then != *world {
                next.push((("is compared with", with, holding.name()), then));
            }
        }
    }

    fn write(&self, world: &World, next: &mut Vec<(Event, World)>) {
        let begun = match &world.write {
            Write::Known => return,
            Write::No => None,
            Write::UnderWay(by, _) => Some(by),
        };
        for by in world.reached.iter().filter(|by| Some(*by) != begun) {
            let write = Write::UnderWay(by.clone(), BTreeSet::new());
            next.push((("the write is sent", NOBODY, by.name()), World { write, ..world.clone() }));
        }
        let Write::UnderWay(by, stored) = &world.write else { return };
        for at in (0..world.nodes.len()).filter(|at| self.counts(&world.nodes[*at], by)) {
            let (mut then, me) = (world.clone(), world.nodes[at].ownership.me);
            Rc::make_mut(&mut then.nodes[at]).has_write = true;
            let Write::UnderWay(_, stored) = &mut then.write else { continue };
            if stored.insert(me) {
                next.push((("stores the write", me, by.name()), then));
            }
        }
        if self.is_met(by, stored, self.rules == Rules::CountOldCrewOnly) {
            next.push((("the write is confirmed", NOBODY, by.name()), known(world)));
        }
    }

    fn read(&self, world: &World, next: &mut Vec<(Event, World)>) -> Result<(), Event> {
        let Some(read) = &world.read else {
            let matters = world.write == Write::Known || world.nodes.iter().any(|place| place.has_write);
            for by in world.reached.iter().filter(|_| matters) {
                let none = BTreeSet::new();
                let read = Read { by: by.clone(), answered: none.clone(), have: none, stores: false };
                next.push((("a read begins", NOBODY, by.name()), World { read: Some(read), ..world.clone() }));
            }
            return Ok(());
        };
        let name = read.by.name();
        next.push((("the read is given up", NOBODY, name), World { read: None, ..world.clone() }));
        for place in world.nodes.iter().filter(|place| self.counts(place, &read.by) && !place.in_doubt) {
            let (mut then, me) = (world.clone(), place.ownership.me);
            let Some(read) = &mut then.read else { continue };
            // Once the write is known, only answers without it can do harm.
            if !read.stores && (!place.has_write || world.write != Write::Known) && read.answered.insert(me) {
                if place.has_write {
                    read.have.insert(me);
                }
                let what = if place.has_write { "answers that it has it" } else { "answers that it has nothing" };
                next.push(((what, me, name), then));
            } else if read.stores && read.have.insert(me) {
                let at = world.nodes.iter().position(|other| other.ownership.me == me);
                if let Some(at) = at {
                    Rc::make_mut(&mut then.nodes[at]).has_write = true;
                }
                next.push((("stores what was read", me, name), then));
            }
        }
        let old_crew_only = self.rules == Rules::ReadOldCrewOnly;
        if read.stores && self.is_met(&read.by, &read.have, self.rules == Rules::StoreMergeOnOldCrewOnly) {
            next.push((("the read shows the write", NOBODY, name), known(world)));
        }
        if !read.stores && self.is_met(&read.by, &read.answered, old_crew_only) {
            match (read.have.is_empty(), read.have == read.answered) {
                (true, _) if world.write == Write::Known => {
                    return Err((
                        "the read shows nothing, and the write was confirmed or shown before it",
                        NOBODY,
                        name,
                    ));
                }
                (true, _) => {}
                (false, true) => next.push((("the read shows the write", NOBODY, name), known(world))),
                (false, false) => {
                    let read = Read { stores: true, ..read.clone() };
                    next.push((("the answers differ", NOBODY, name), World { read: Some(read), ..world.clone() }));
                }
            }
        }
        Ok(())
    }

    fn search(&self, states_max: usize) -> Found {
        let hash = |world: &World| {
            let mut hasher = Xxh3::new();
            world.hash(&mut hasher);
            hasher.finish()
        };
        let first = self.begin();
        let mut seen = BTreeSet::from([hash(&first)]);
        let mut ways: Vec<(usize, Event)> = vec![(0, ("the beginning", NOBODY, LayoutId::default()))];
        let mut open = VecDeque::from([(0, first)]);
        while let Some((from, world)) = open.pop_front() {
            let steps = match self.next(&world) {
                Ok(steps) => steps,
                Err(wrong) => {
                    let mut way = vec![wrong];
                    let mut at = from;
                    while at != 0 {
                        way.push(ways[at].1);
                        at = ways[at].0;
                    }
                    way.reverse();
                    return Found { states: seen.len(), ended: false, lost: Some(way) };
                }
            };
            for (what, then) in steps {
                if seen.insert(hash(&then)) {
                    if seen.len() == states_max {
                        return Found { states: states_max, ended: false, lost: None };
                    }
                    ways.push((from, what));
                    open.push_back((ways.len() - 1, then));
                }
            }
        }
        Found { states: seen.len(), ended: true, lost: None }
    }
}

/// From here on it must be seen. More copies only help, so that who had confirmed it matters no more.
fn known(world: &World) -> World {
    World { write: Write::Known, read: None, ..world.clone() }
}

/// Nobody is waited for that need not be: whatever is safe then is safe when more take part.
fn steps(ownership: &mut Ownership) -> Vec<Duty> {
    let absent = ownership.holding().owners().into_iter().collect();
    ownership.steps(Others { register: &Register::default(), absent: &absent, have_told: false })
}

/// A node loses its disk. The holding is kept elsewhere than the data; nobody loses a disk and is believed again within
/// one request.
fn lose(world: &World, at: usize, next: &mut Vec<(Event, World)>) {
    if world.losses == 0 {
        return;
    }
    let (mut then, me) = (world.clone(), world.nodes[at].ownership.me);
    then.losses -= 1;
    for place in then.nodes.iter_mut().map(Rc::make_mut) {
        place.ownership.handle_loss(me);
        if place.ownership.me == me {
            (place.has_write, place.in_doubt) = (false, true);
        }
    }
    Rc::make_mut(&mut then.ready).retain(|(_, ready)| *ready != me);
    if let Write::UnderWay(_, stored) = &mut then.write {
        stored.remove(&me);
    }
    if let Some(read) = &mut then.read {
        read.answered.remove(&me);
        read.have.remove(&me);
    }
    next.push((("loses its disk", me, LayoutId::default()), then));
}

fn case(quorum: u8, crews: &[&[u128]]) -> Case {
    let crews = (1..).zip(crews).map(|(layout, owners)| crew(layout, owners)).collect();
    Case { rules: Rules::Kept, crews, quorum, losses: 0 }
}

/// Cases, and so many states of each: 0 for all that there are.
fn search_all(cases: &[(&str, Case, usize)]) {
    for (what, case, states_max) in cases {
        let found = case.search(if *states_max == 0 { usize::MAX } else { *states_max });
        println!("{what}: {} states, all of them: {}", found.states, found.ended);
        assert!(found.lost.is_none(), "{what}: {:#?}", found.lost);
        assert!(found.ended || *states_max > 0);
    }
}

#[test]
fn nothing_is_lost_in_any_order_of_a_move() {
    search_all(&[
        ("one of two replaced", case(2, &[&[1, 2], &[2, 3]]), 0),
        ("from one to three", case(2, &[&[1], &[1, 2, 3]]), 0),
        ("one owner, and two layouts at once", case(1, &[&[1], &[2], &[3]]), 30_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(2, &[&[1, 2], &[2, 3]]) }, 30_000),
        ("one of three replaced", case(2, &[&[1, 2, 3], &[2, 3, 4]]), 30_000),
    ]);
}

#[test]
#[ignore = "minutes and gigabytes: after a change of these rules"]
fn nothing_is_lost_in_millions_of_orders() {
    search_all(&[
        ("both of two replaced", case(2, &[&[1, 2], &[3, 4]]), 4_000_000),
        ("one owner, and two layouts at once", case(1, &[&[1], &[2], &[3]]), 4_000_000),
        ("two layouts at once", case(2, &[&[1, 2], &[2, 3], &[1, 3]]), 4_000_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(2, &[&[1, 2], &[2, 3]]) }, 4_000_000),
        ("one of three replaced", case(2, &[&[1, 2, 3], &[2, 3, 4]]), 4_000_000),
        ("from three to one", case(2, &[&[1, 2, 3], &[1]]), 4_000_000),
    ]);
}

#[test]
fn each_broken_rule_of_a_move_loses_something() {
    for rules in [
        Rules::ReadyUncompared,
        Rules::AnswerUnderAnyName,
        Rules::ReadOldCrewOnly,
        Rules::CountOldCrewOnly,
        Rules::StoreMergeOnOldCrewOnly,
        Rules::CompareSettledCrewOnly,
    ] {
        // Whom newcomers are compared with matters where two layouts are taken over at once.
        let crews: &[&[u128]] =
            if rules == Rules::CompareSettledCrewOnly { &[&[1], &[2], &[3]] } else { &[&[1], &[2]] };
        let found = Case { rules, ..case(1, crews) }.search(400_000);
        let lost = found.lost.unwrap_or_else(|| panic!("{rules:?} was not found in {} states", found.states));
        println!("{rules:?}: {} states, {} steps", found.states, lost.len());
    }
}
