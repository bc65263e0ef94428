//! Gossip: the detector of every node, beside its shards. The counterpart of `server::gossip`.
//!
//! ```text
//!   Membership --Send-----> a datagram on the control connection to that member, or nothing while there is none
//!              --Fetch----> a `Members` frame there, answered with `MembersReply`: it comes, or the connection breaks
//!              --Changed--> every shard of the node: do not ask this peer now, or ask it again
//! ```
//!
//! The boot generation lies on the simulated disk, is raised before the process says a word, and goes back with the
//! disk when that is lost, restored or cloned. A process that is paused finds its datagrams and its timers all at once
//! when it goes on, in either order.
//!
//! Checker 11: once everything is mended, nobody holds a member unreachable or suspect, all tables are equal, and then
//! gossip keeps to its pace; a datagram is never over its bound, and no detector asks for turns without end.
//!
//! *Caveats.* Detectors are faster than the server's by a drawn factor, because a run is short. How soon a death is
//! known, and how often the living are slandered, is measured elsewhere (`sim::detector`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::membership::{DATAGRAM_BYTES_MAX, GossipOutput, Matter, MemberIds, Membership, Standing};
use quorate_protocol::ring::Charter;
use quorate_protocol::types::{BootGeneration, Instant, NodeId};
use quorate_protocol::wire::{Frame, Header, Kind};

use crate::checkers::violation::Checker;
use crate::cluster::World;
use crate::epoch;
use crate::epoch::Heard;
use crate::event::Event;
use crate::event_queue::Alarm;
use crate::input::Input;
use crate::mutation::Mutation;
use crate::network::{Letter, Route, frame_of};
use crate::node::{Gossip, News};
use crate::report::Tally;

/// With the server's figures: the longest wait between two pings to an unreachable member, 30 s; the time in which the
/// last verdicts fall, 24 s for ten members; the patience before differing tables are fetched, 30 s.
const MISJUDGED_NS_MAX: u64 = 84_000_000_000;
/// Turns in a row after which a detector may still want one at once: its own probe may have ended a suspicion.
const RESTLESS_MAX: u32 = 3;
/// Datagrams of one node in a second of a calm cluster at most, on average: a probe and an answer, helpers where one
/// got lost, and now and then a comparison.
const CALM_DATAGRAMS_MAX: u64 = 6;
/// Of one node in a second of the whole run, faults and all, on average: five rounds of gossip to three while there are
/// rumours, probes for itself and for others, retries. Who starts has news of itself for everybody, which is a second's
/// worth more. What it must find is a flood that feeds itself.
const DATAGRAMS_MAX: u64 = 20;

/// A charter that a member asks another for is there within so long.
const FETCHED_MS_MAX: u64 = 100;

/// This node knows something new of the cluster: its messages name that from now on.
pub(crate) fn tell_of_charter(world: &mut World, number: u16) {
    let now = Instant::from_nanos(world.now);
    let node = &mut world.nodes[usize::from(number)];
    let (roster, layout) = node.charter.digests();
    let members = members_of(&node.charter);
    if let Some(gossip) = &mut node.gossip {
        if gossip.machine.members().map(|(member, _)| member).ne(members.ids().iter().copied()) {
            gossip.machine.set_roster(now, members.clone());
        }
        gossip.machine.set_digests(roster, layout);
    }
    if let Some(lives) = &mut node.lives {
        lives.set_others(now, members.ids().iter().copied().filter(|id| *id != node.view.me));
    }
    epoch::carry_out(world, number);
}

/// A process starts: so does its detector.
pub(crate) fn begin(world: &mut World, number: u16, generation: BootGeneration) {
    let seed = world.gossip.seed();
    let node = &mut world.nodes[usize::from(number)];
    let roster = members_of(&node.charter);
    let config = world.options.gossip.config();
    let now = Instant::from_nanos(world.now);
    let mut machine = Membership::new(config, node.view.me, generation, roster, seed, now);
    let (of_roster, of_layout) = node.charter.digests();
    machine.set_digests(of_roster, of_layout);
    node.gossip = Some(Gossip { machine, inbox: VecDeque::new(), alarm: Alarm::default(), restless: 0 });
    world.schedule_gossip(number, world.now + 1);
    world.tally.starts += 1;
}

/// Something arrives on a control connection.
pub(crate) fn receive(world: &mut World, letter: Letter) {
    let (asker, answerer) = if letter.answer { (letter.to, letter.from) } else { (letter.from, letter.to) };
    let link = *world.network.link(Route::control(asker, answerer));
    if !link.alive || link.epoch != letter.epoch {
        return;
    }
    let from = NodeId::new(u128::from(world.identity(letter.from)) + 1);
    let to = letter.to;
    let news = match letter.datagram {
        true => News::Datagram { from, bytes: letter.bytes },
        false => News::Frame { letter },
    };
    world.post(to, news);
}

/// A detector's turn: what came, what is due, and what it says.
pub(crate) fn take_turn(world: &mut World, number: u16) {
    let node = &mut world.nodes[usize::from(number)];
    let until = node.paused_until;
    let now = Instant::from_nanos(world.now);
    let Some(gossip) = &mut node.gossip else { return };
    if !gossip.alarm.ring(world.now) {
        return;
    }
    if until > world.now {
        return world.schedule_gossip(number, until);
    }
    // Whether a timer or a datagram wakes the control thread first is chance.
    if world.gossip.chance(500_000) {
        gossip.machine.handle_tick(now);
    }
    let (mut asked, mut heard) = (Vec::new(), Vec::new());
    for news in std::mem::take(&mut gossip.inbox) {
        match news {
            News::Link { peer, up } => {
                gossip.machine.handle_link(now, NodeId::new(u128::from(peer) + 1), up);
                heard.push(Heard::Link { peer, up });
            }
            News::Datagram { from, bytes } => gossip.machine.handle_datagram(now, from, &bytes),
            News::Frame { letter } => {
                let frame = frame_of(&letter.bytes);
                match frame.kind() {
                    Some(Kind::Members) => asked.push((letter, frame, gossip.machine.table_record())),
                    Some(Kind::MembersReply) => {
                        let from = NodeId::new(u128::from(letter.from) + 1);
                        gossip.machine.handle_table(now, from, &frame.body);
                    }
                    Some(Kind::Vouch | Kind::Vouched) => heard.push(Heard::Frame(letter, frame)),
                    _ => {}
                }
            }
        }
    }
    gossip.machine.handle_tick(now);
    let outputs: Vec<GossipOutput> = gossip.machine.drain().collect();
    let next = gossip.machine.next_deadline().as_nanos();
    gossip.restless = if next <= world.now { gossip.restless + 1 } else { 0 };
    if gossip.restless > RESTLESS_MAX {
        let text = format!("the detector of n{} wants a turn at {next} ns, again and again", number + 1);
        world.find(Checker::Detector, text);
    }
    world.schedule_gossip(number, next.max(world.now + 1));
    for (letter, frame, record) in asked {
        let header = Header { kind: Kind::MembersReply.as_u8(), ..frame.header };
        let bytes = Frame::new(header, record).to_bytes();
        world.mail(&Letter { from: letter.to, to: letter.from, answer: true, bytes, ..letter });
    }
    for output in outputs {
        say(world, number, output);
    }
    epoch::take_turn(world, number, heard);
}

fn say(world: &mut World, number: u16, output: GossipOutput) {
    match output {
        GossipOutput::Send { to, bytes } => {
            if bytes.len() > DATAGRAM_BYTES_MAX {
                let text = format!("n{} sent a datagram of {} bytes", number + 1, bytes.len());
                world.find(Checker::Bounds, text);
            }
            let broken = world.options.mutation == Some(Mutation::ForgetUnreachable);
            if broken && standing(world, number, to) == Some(Standing::Unreachable) {
                return;
            }
            let to = world.number_of(to);
            let epoch = world.network.link(Route::control(number, to)).epoch;
            let letter = Letter { from: number, to, answer: false, datagram: true, epoch, bytes };
            let times = if world.options.mutation == Some(Mutation::RepeatGossip) { 10 } else { 1 };
            for _ in 0..times {
                world.tally.datagrams += 1;
                world.tally.datagram_bytes += letter.bytes.len() as u64;
                world.mail(&letter);
            }
            if let Some(bytes) = world.network.noise(&letter.bytes) {
                world.mail(&Letter { bytes, ..letter });
            }
        }
        GossipOutput::Changed { node, standing } => changed(world, number, node, standing),
        GossipOutput::Fetch { from, matter: Matter::Table } => {
            let layout = world.nodes[usize::from(number)].view.layout.id();
            let bytes = Frame::new(Header::new(Kind::Members, 2, 5_000, layout), Bytes::new()).to_bytes();
            let to = world.number_of(from);
            let epoch = world.network.link(Route::control(number, to)).epoch;
            world.mail(&Letter { from: number, to, answer: false, datagram: false, epoch, bytes });
        }
        GossipOutput::Fetch { from, matter: Matter::MemberIds | Matter::Layout }
            if world.options.moves() || world.options.tables_change() =>
        {
            let charter = Arc::new(world.nodes[usize::from(world.number_of(from))].charter.clone());
            let after = world.gossip.between(1, FETCHED_MS_MAX) * 1_000_000;
            world.heap.push(world.now + after, Event::Charter { from: world.number_of(from), node: number, charter });
        }
        GossipOutput::Fetch { from, matter: Matter::MemberIds | Matter::Layout } => {
            let text = format!("n{} asks {from} for a roster or a layout, and all have the same", number + 1);
            world.find(Checker::Detector, text);
        }
    }
}

/// A member's standing changed: the shards are told whether to ask it, as the server tells them.
fn changed(world: &mut World, number: u16, node: NodeId, standing: Standing) {
    let peer = world.number_of(node);
    let reachable = standing != Standing::Unreachable;
    if !reachable {
        world.tally.verdicts += 1;
        world.log(|| format!("n{} finds n{} unreachable", number + 1, peer + 1));
    }
    if reachable && world.options.mutation == Some(Mutation::KeepReturnsFromShards) {
        return;
    }
    world.hand_all(number, || Input::Standing { peer, reachable });
}

fn standing(world: &World, number: u16, of: NodeId) -> Option<Standing> {
    world.nodes[usize::from(number)].gossip.as_ref()?.machine.standing(of)
}

/// Checker 11: of nodes that all run and can all be reached, what somebody still believes otherwise, in words.
pub(crate) fn misjudged(world: &World) -> Option<String> {
    let machines = || (1..).zip(&world.nodes).filter_map(|(at, node)| Some((at, &node.gossip.as_ref()?.machine)));
    for (at, machine) in machines() {
        if let Some((of, standing)) = machine.members().find(|(_, standing)| *standing != Standing::Alive) {
            return Some(format!("n{at} holds n{} for {standing:?}", world.number_of(of) + 1));
        }
        // In a large cluster the end of a rumour alone is half of a calm second's datagrams (seed 50007717).
        if machine.counters().rumours_now > 0 {
            return Some(format!("n{at} still tells the others of what has changed"));
        }
    }
    let first = machines().next()?.1;
    let (at, _) = machines().find(|(_, machine)| machine.table_digest() != first.table_digest())?;
    Some(format!("n{at} and n1 believe different editions of some member"))
}

/// Checker 11: nobody who is well stays misjudged, so long after everything was mended and links had time to come.
pub(crate) fn check_detectors(world: &mut World, calm: u64) {
    let most = MISJUDGED_NS_MAX / u64::from(world.options.gossip.speed);
    // A member that leaves answers no more, and who has not heard of it finds it unreachable.
    if calm.min(world.now - world.changed_at) < most {
        return;
    }
    let Some(what) = misjudged(world) else { return };
    let text = format!("{} ms after everything was mended and connected {what}", most / 1_000_000);
    world.find(Checker::Detector, text);
}

/// Checker 11: gossip keeps to its pace in a calm second.
pub(crate) fn check_calm_pace(world: &mut World, before: &Tally) {
    let sent = world.tally.datagrams - before.datagrams;
    let most = gossip_pace(world) * CALM_DATAGRAMS_MAX;
    if sent > most {
        let text = format!("{sent} datagrams were sent in a second in which nothing changed; {most} are enough");
        world.find(Checker::Detector, text);
    }
}

/// Checker 11: gossip keeps to its pace from the beginning, whatever happens. Lost ones count.
pub(crate) fn check_pace(world: &mut World) {
    let (sent, ms) = (world.tally.datagrams, world.now / 1_000_000);
    let most = gossip_pace(world) * DATAGRAMS_MAX * (ms / 1_000 + 1) + world.tally.starts * DATAGRAMS_MAX;
    if sent > most {
        let text = format!("{sent} datagrams were sent in the first {ms} ms; {most} are enough");
        world.find(Checker::Detector, text);
    }
}

fn gossip_pace(world: &World) -> u64 {
    u64::from(world.options.nodes) * u64::from(world.options.gossip.speed)
}

/// The members whose answers a detector waits for.
fn members_of(charter: &Charter) -> MemberIds {
    MemberIds::new(charter.roster().members().iter().map(|member| member.id))
}
