//! The world: time, nodes, the network between them, and what was seen of them. All other parts act on it, and it knows
//! none of them: what one wants of another later is an event, or an input in an inbox.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::membership;
use quorate_protocol::replica::holding_key;
use quorate_protocol::ring::{Charter, Holding, Layout, Member, Parameters, Register, Roster};
use quorate_protocol::types::{ClusterId, Instant, NodeId, WallTime};
use quorate_protocol::version::{ConflictPolicy, TokenKey, TokenKeys};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Creation, Frame, Kind, PutRequest, TableRecord};

use crate::checkers::history::{Item, Walls};
use crate::checkers::oracle::Oracle;
use crate::checkers::violation::{Checker, Finding};
use crate::event::Event;
use crate::event_queue::Heap;
use crate::input::{Input, SeatId};
use crate::mutation::Mutation;
use crate::network::{Fate, Letter, Network};
use crate::node::{News, Node, WALL_START_MS, id_of, shard_of};
use crate::options::{Fault, Options};
use crate::report::Tally;
use crate::rng::Draw;
use crate::workload::sessions::{Crowd, TABLES};

/// What clocks may be off after a second, beside their offsets, microseconds.
const DRIFT_US: u64 = 200;
/// Datagrams that wait at most; later ones push the oldest out. 256 KiB of the transport's buffer, in smallest ones.
const INBOX_MAX: usize = 4_096;
/// Lines kept of what happened last.
const LOG_LINES_MAX: usize = 60;

/// What contexts are sealed with.
pub(crate) const TOKEN_KEYS: TokenKeys = TokenKeys { current: TokenKey::new(1, [7; 16]), previous: None };

/// Where a run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Load,
    Heal,
    Ebb,
    Quiet,
    Dark,
    Check,
    Over,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) now: u64,
    pub(crate) heap: Heap<Event>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Network,
    pub(crate) crowd: Crowd,
    pub(crate) oracle: Oracle,
    pub(crate) finding: Option<Finding>,
    pub(crate) tally: Tally,
    pub(crate) phase: Phase,
    pub(crate) last: VecDeque<(u64, String)>,
    /// All that happened is kept, and more is said of it.
    pub(crate) traces: bool,
    pub(crate) boot: Draw,
    pub(crate) disks: Draw,
    pub(crate) turns: Draw,
    pub(crate) nemesis: Draw,
    pub(crate) mutants: Draw,
    /// Until when values live.
    pub(crate) ends: Draw,
    /// The one that an administrator gave up for dead.
    pub(crate) given_up: Option<u16>,
    /// When somebody heard something new of the cluster last.
    pub(crate) changed_at: u64,
    /// Whether a process is told to end, or killed.
    pub(crate) cleanly: Draw,
    pub(crate) gossip: Draw,
    /// The node of which two processes run, and how many lives their second ones had.
    pub(crate) twin_of: Option<u16>,
    pub(crate) twin_lives: u32,
    /// Since when each hint has been as it is, by the node that keeps it and its key.
    pub(crate) hints: BTreeMap<(u16, Bytes), u64>,
}

impl World {
    pub(crate) fn new(options: Options) -> Self {
        let seed = options.seed;
        let mut clocks = Draw::new(seed, "clocks");
        let (creation, layout) = creation(&options);
        let nodes: Vec<Node> = (0..options.nodes)
            .zip(&options.shards)
            .map(|(number, shards)| {
                let id = NodeId::new(u128::from(number) + 1);
                let mut view = View::with_layout(id, &creation, layout.clone(), (options.r, options.w));
                if options.mutation == Some(Mutation::PlanTwoOnOne) {
                    let broken = view.layout.clone().with_two_copies_on_one_node();
                    view = view.going_by(broken);
                }
                let register = Register::default().with(layout.id(), &creation.roster);
                let charter = Charter::new(register, view.layout.clone()).expect("it names members only");
                Node::new((Arc::new(view), charter), *shards, &mut clocks, options.nemesis.wall_ms_max)
            })
            .collect();
        let is_in_order = |node: &Node| node.view.numbered().iter().copied().eq((0..options.nodes).map(id_of));
        assert!(nodes.iter().all(is_in_order), "the network takes a peer's number for its place among the nodes");
        let places = options.nodes + u16::from(options.nemesis.kinds.contains(&Fault::Twin));
        let moves = options.moves();
        let remembered = options.quorums_remember().then_some(usize::from(options.w));
        Self {
            now: 0,
            heap: Heap::new(),
            nodes,
            network: Network::new(places, options.network.clone(), options.gossip.clone(), seed),
            crowd: Crowd::new(&options.load, options.nodes, seed),
            oracle: Oracle::new(remembered, moves, options.tables_change()),
            finding: None,
            tally: Tally::default(),
            phase: Phase::Load,
            last: VecDeque::new(),
            traces: false,
            boot: Draw::new(seed, "boot"),
            disks: Draw::new(seed, "disks"),
            turns: Draw::new(seed, "turns"),
            nemesis: Draw::new(seed, "nemesis"),
            mutants: Draw::new(seed, "mutants"),
            ends: Draw::new(seed, "ends"),
            given_up: None,
            changed_at: 0,
            cleanly: Draw::new(seed, "clean stops"),
            gossip: Draw::new(seed, "gossip"),
            twin_of: None,
            twin_lives: 0,
            hints: BTreeMap::new(),
            options,
        }
    }

    /// Keeps a line that only a trace has.
    pub(crate) fn trace(&mut self, line: impl FnOnce() -> Option<String>) {
        if self.traces {
            self.last.extend(line().map(|line| (self.now, line)));
        }
    }

    /// Keeps a line for the report of a failure.
    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if self.last.len() == LOG_LINES_MAX && !self.traces {
            self.last.pop_front();
        }
        let now = self.now;
        self.last.push_back((now, line()));
    }

    /// A promise was not kept. The first one ends the run.
    pub(crate) fn find(&mut self, checker: Checker, text: String) {
        self.finding.get_or_insert(Finding::new(checker, text));
    }

    /// Tells every shard of a node.
    pub(crate) fn hand_all(&mut self, node: u16, input: impl Fn() -> Input) {
        for shard in (0..).take(self.nodes[usize::from(node)].seats.len()) {
            self.hand(SeatId { node, shard }, input());
        }
    }

    /// Plans a turn for a shard that has nothing new, in case that it slept through something.
    pub(crate) fn wake(&mut self, seat: SeatId) {
        if self.nodes[usize::from(seat.node)].running {
            self.schedule_turn(seat, self.now + 1);
        }
    }

    /// A node that is asked to coordinate a write may give it a name.
    pub(crate) fn note_asked(&mut self, node: u16, frame: &Frame) {
        if frame.kind() == Some(Kind::Put)
            && let Ok(put) = PutRequest::decode(frame.body.clone())
        {
            let node = self.identity(node);
            self.oracle.asked(put.write_id, node);
        }
    }

    /// Puts something into a shard's inbox and sees to its turn.
    pub(crate) fn hand(&mut self, seat: SeatId, input: Input) {
        let node = &mut self.nodes[usize::from(seat.node)];
        if !node.running {
            return;
        }
        let Some(place) = node.seats.get_mut(usize::from(seat.shard)) else { return };
        place.inbox.push_back(input);
        let at = self.now + self.turns.between(5_000, 40_000) * node.slowness;
        self.schedule_turn(seat, at);
    }

    pub(crate) fn schedule_turn(&mut self, seat: SeatId, at: u64) {
        let node = &mut self.nodes[usize::from(seat.node)];
        let life = node.life;
        let place = &mut node.seats[usize::from(seat.shard)];
        if place.alarm.ask(at) {
            self.heap.push(at, Event::Turn { seat, life });
        }
    }

    /// The owners of an item as a node knows them now.
    pub(crate) fn owners_by(&self, number: u16, item: &Item) -> Vec<u16> {
        let node = self.nodes.get(usize::from(number)).filter(|_| self.options.moves());
        let running = node.and_then(|node| shard_of(node, item.partition));
        // A process that has ended since it acted went by what it had written down (seed 9760002766).
        let written = || Holding::from_record(node?.disk.held(item.partition, &holding_key(item.partition))?).ok();
        let owners = running.map(|shard| shard.holding(item.partition).owners()).or_else(|| Some(written()?.owners()));
        let number = |node: NodeId| u16::try_from(node.as_u128() - 1).expect("at most 50 nodes");
        owners.map_or_else(|| item.owners.clone(), |owners| owners.into_iter().map(number).collect())
    }

    /// What a right clock says.
    pub(crate) fn wall(&self) -> u64 {
        u64::try_from(WALL_START_MS).expect("it is after 1970") + self.now / 1_000_000
    }

    /// What the nodes' clocks say, at least and at most.
    pub(crate) fn walls(&self) -> Walls {
        let most = self.options.nemesis.wall_ms_max;
        let drift = if most == 0 { 0 } else { 1 + self.now / 1_000_000_000 * DRIFT_US / 1_000 };
        let (off, wall) = (most / 2 + drift, self.wall());
        let [earliest, latest, agreed] = [wall - off, wall + off, wall + drift - most / 2].map(WallTime::from_millis);
        Walls { earliest, latest, agreed }
    }

    /// Puts something into a detector's inbox and sees to its turn.
    pub(crate) fn post(&mut self, number: u16, news: News) {
        let Some(node) = self.nodes.get_mut(usize::from(number)) else { return };
        let Some(gossip) = &mut node.gossip else { return };
        if gossip.inbox.len() >= INBOX_MAX
            && let Some(oldest) = gossip.inbox.iter().position(|news| matches!(news, News::Datagram { .. }))
        {
            gossip.inbox.remove(oldest);
        }
        gossip.inbox.push_back(news);
        let at = self.now + self.gossip.between(5_000, 40_000) * node.slowness;
        self.schedule_gossip(number, at);
    }

    pub(crate) fn schedule_gossip(&mut self, number: u16, at: u64) {
        let node = &mut self.nodes[usize::from(number)];
        let life = node.life;
        let Some(gossip) = &mut node.gossip else { return };
        if gossip.alarm.ask(at) {
            self.heap.push(at, Event::Gossip { node: number, life });
        }
    }

    pub(crate) fn mail(&mut self, letter: &Letter) {
        match self.network.letter_fate(self.now, letter) {
            Fate::Lost => {}
            Fate::Arrives(at) => self.heap.push(at, Event::Letter(letter.clone())),
            Fate::ArrivesTwice(at, again) => {
                self.heap.push(at, Event::Letter(letter.clone()));
                self.heap.push(again, Event::Letter(letter.clone()));
            }
        }
    }

    /// The number under which a member's address is dialled.
    pub(crate) fn number_of(&self, node: NodeId) -> u16 {
        let peer = self.nodes[0].view.peer_of(node).expect("a detector speaks of members of its roster only");
        u16::try_from(peer.as_index()).expect("at most 50")
    }

    /// All nodes have asked each other for the time.
    pub(crate) fn compare_walls(&mut self) {
        let now = Instant::from_nanos(self.now);
        let walls: Vec<(NodeId, WallTime)> =
            self.nodes.iter().map(|node| (node.view.me, node.clocks(self.now).wall)).collect();
        for node in &mut self.nodes {
            let mut heard = membership::Walls::default();
            let others = walls.iter().filter(|(id, _)| *id != node.view.me);
            others.for_each(|(id, wall)| heard.hear(*id, *wall, now, now));
            let shards = node.seats.iter_mut().filter_map(|seat| seat.shard.as_mut());
            shards.for_each(|shard| shard.set_wall_bounds(heard.bounds()));
        }
    }

    /// Whether a node may lose what it holds without costing more owners of a partition than the promise allows.
    pub(crate) fn may_damage(&self, number: u16) -> bool {
        let node = &self.nodes[usize::from(number)];
        if node.damaged {
            return true;
        }
        let most = usize::from(self.options.damaged_owners_max());
        // Who owns what changes: any of them may own it together.
        if self.options.moves() {
            return self.nodes.iter().filter(|node| node.damaged).count() < most;
        }
        let layout = &node.view.layout;
        layout.owned_by(node.view.me).all(|partition| {
            let owners = layout.owner_indices(partition).iter();
            owners.filter(|owner| self.nodes[usize::from(**owner)].damaged).count() < most
        })
    }

    /// The place of the twin: behind all nodes, while there is one.
    pub(crate) fn twin_place(&self) -> u16 {
        self.options.nodes
    }

    /// Which node a process is: a twin is the one whose disk it has.
    pub(crate) fn identity(&self, number: u16) -> u16 {
        self.twin_of.filter(|_| number == self.twin_place()).unwrap_or(number)
    }

    /// Whether a copy under the name of one of the item's owners may be on either of two disks.
    pub(crate) fn has_split_owner(&self, item: usize) -> bool {
        self.oracle.items[item].owners.iter().any(|owner| self.nodes[usize::from(*owner)].split)
    }
}

fn creation(options: &Options) -> (Creation, Layout) {
    let member = |number: u16| Member {
        id: NodeId::new(u128::from(number) + 1),
        name: format!("n{}", number + 1),
        zone: String::new(),
        weight: 1,
        address: ([127, 0, 0, 1], 7000 + number).into(),
    };
    let roster = Roster::new((0..options.nodes).map(member).collect()).expect("ids, names and addresses differ");
    let parameters = Parameters { partitions: options.partitions, replicas: options.n, hash_seed: options.seed };
    let founders = Roster::new((0..options.founders).map(member).collect()).expect("some of them");
    let layout = Layout::first(&founders, parameters).expect("parameters within their limits are drawn");
    let latest = TableRecord {
        name: TABLES[crate::workload::sessions::LATEST].to_owned(),
        policy: ConflictPolicy::LastWriterWins,
    };
    let creation = Creation {
        cluster: ClusterId::new(u128::from(options.seed)),
        layout: layout.id(),
        roster,
        parameters,
        token_keys: TOKEN_KEYS,
        tables: vec![latest],
    };
    (creation, layout)
}
