//! A run: each event is given to the part that it is for, phase after phase.
//!
//! ```text
//!   load    sessions work, the nemesis breaks things
//!   heal    everything is mended; requests under way end; then nothing may be sent any more
//!   dark    (drawn, with `sync`) the power of all nodes goes and comes back
//!   check   every item is read through several nodes; then the stores themselves are looked into
//! ```

use crate::checkers::convergence::CONVERGENCE_NS_MAX;
use crate::checkers::{convergence, disk_state};
use crate::cluster::{Phase, World};
use crate::event::{Event, MS};
use crate::options::Options;
use crate::report::Tally;
use crate::workload::layout_changes::{Administrators, HEARD_MS_MAX};
use crate::workload::objects::Keepers;
use crate::workload::{layout_changes, objects, requests, responses};
use crate::{gossip, links, nemesis, process};

/// A load that is not over by then is cut off: slow networks, long pauses.
const LOAD_NS_MAX: u64 = 300_000 * MS;
/// From here on nothing may be on its way: the longest budget, its relays, and the slowest frame.
const SETTLE_NS: u64 = 10_000 * MS;
/// After all are equal: what owners had begun to compare and to hand over until then ends first (seed 5800000233).
const EBB_NS: u64 = 2_000 * MS;
/// For so long nothing may be sent, once everything is settled.
const QUIET_NS: u64 = 1_000 * MS;
/// Nodes through which each item is read at the end.
const AUDITS_PER_ITEM: usize = 2;

/// A world, and those who act on it with a memory of their own.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) world: World,
    pub(crate) administrators: Administrators,
    keepers: Keepers,
    /// Of everything that happened, in order.
    pub(crate) hash: u64,
    /// The counts when everybody had become equal.
    settled: Tally,
    /// Deleted items that were still to be reaped then, when clocks have passed their stamps.
    stamped_ahead: u64,
    healing_until: u64,
}

impl Run {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            administrators: Administrators::new(&options),
            keepers: Keepers::new(options.seed),
            hash: options.seed,
            settled: Tally::default(),
            stamped_ahead: 0,
            healing_until: 0,
            world: World::new(options),
        }
    }

    /// Runs until all phases are over or something is found.
    pub(crate) fn play(&mut self) {
        disk_state::check_owners(&mut self.world);
        (0..self.world.options.nodes).for_each(|number| process::start(&mut self.world, number));
        for session in 0..self.world.crowd.sessions.len() {
            self.world.heap.push(50 * MS, Event::Act { session });
        }
        self.world.heap.push(100 * MS, Event::Strike);
        self.world.heap.push(100 * MS, Event::Phase);
        while self.world.finding.is_none() && self.world.phase != Phase::Over && self.step() {}
        self.world.tally.virtual_ms = self.world.now / MS;
        self.world.tally.items = self.world.oracle.items.len() as u64;
        self.world.tally.versions_max = self.world.oracle.versions_max as u64;
    }

    /// Lets the next thing happen. False when there is none.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.world.heap.pop() else { return false };
        assert!(at >= self.world.now, "time goes forward");
        self.world.now = at;
        self.world.tally.events += 1;
        self.hash = event.hashed(at, self.hash);
        self.happen(event);
        true
    }

    fn happen(&mut self, event: Event) {
        let world = &mut self.world;
        let lives = |world: &World, node: u16, life: u32| {
            world.nodes.get(usize::from(node)).is_some_and(|node| node.life == life)
        };
        match event {
            Event::Turn { seat, life } if lives(world, seat.node, life) => {
                if process::take_turn(world, seat) {
                    self.administrators.let_go(world, seat.node);
                }
            }
            Event::Looked { seat, life, ask } if lives(world, seat.node, life) => process::looked(world, seat, *ask),
            Event::Synced { node, life, to, fails } if lives(world, node, life) => {
                process::synced(world, node, to, fails);
            }
            Event::SyncTick { node, life } if lives(world, node, life) => {
                let disk = &mut world.nodes[usize::from(node)].disk;
                disk.asked = disk.sequence;
                process::begin_sync(world, node);
                let after = world.options.disk.interval_ms * MS;
                world.heap.push(world.now + after, Event::SyncTick { node, life });
            }
            Event::Gossip { node, life } if lives(world, node, life) => gossip::take_turn(world, node),
            // What was meant for a process that is gone.
            Event::Turn { .. }
            | Event::Looked { .. }
            | Event::Synced { .. }
            | Event::SyncTick { .. }
            | Event::Gossip { .. } => {}
            Event::Deliver(flight) => links::deliver(world, &flight),
            Event::LinkDown { route, epoch } => links::notice_break(world, route, epoch),
            Event::LinkTry { route } => links::dial(world, route),
            Event::LinkIdle { route, epoch } => links::time_out(world, route, epoch),
            Event::Letter(letter) => gossip::receive(world, letter),
            Event::Act { session } if world.crowd.sessions[session].trade.has_objects() => {
                self.keepers.attend(world, session);
            }
            Event::Act { session } => requests::act(world, session),
            Event::Request { node, operation, attempt, bytes } => {
                requests::request(world, node, operation, attempt, &bytes);
            }
            Event::Answer { operation, attempt, bytes } => {
                responses::hear(world, &self.keepers, operation, attempt, &bytes);
            }
            Event::GiveUp { operation, attempt } => responses::give_up(world, &self.keepers, operation, attempt),
            Event::Strike => nemesis::strike(world, &mut self.administrators),
            Event::Undo(undo) => nemesis::mend(world, undo),
            Event::Start { node } => {
                if usize::from(node) < world.nodes.len() {
                    process::start(world, node);
                }
            }
            Event::Charter { from, node, charter } => {
                // What a cut keeps back is left to gossip.
                if world.network.open(from, node) {
                    layout_changes::hear_charter(world, node, &charter);
                }
            }
            Event::Phase => self.next_phase(),
        }
    }

    fn next_phase(&mut self) {
        let world = &mut self.world;
        gossip::check_pace(world);
        let after = match world.phase {
            Phase::Load => {
                let done = world.crowd.has_begun(world.options.load.operations) && world.crowd.operations.is_empty();
                let done = done && !objects::has_keepers(world);
                if !done && world.now < LOAD_NS_MAX {
                    50 * MS
                } else {
                    world.phase = Phase::Heal;
                    nemesis::heal(world);
                    let budget = world.options.load.budget_ms_max * u64::from(world.options.load.attempts_max);
                    self.healing_until = world.now + SETTLE_NS + budget * MS + CONVERGENCE_NS_MAX;
                    SETTLE_NS + budget * MS
                }
            }
            Phase::Heal if self.healing_until > world.now && is_unsettled(world) => {
                let waited = world.now + CONVERGENCE_NS_MAX - self.healing_until;
                gossip::check_detectors(world, waited);
                // To look at everything costs more than what happens meanwhile.
                (waited / 16).max(100 * MS)
            }
            Phase::Heal => {
                // First: whoever is held unreachable is not compared with, nor given its hints.
                gossip::check_detectors(world, CONVERGENCE_NS_MAX);
                convergence::check(world);
                // What is not waited for now is reaped later, also if the clocks pass its stamp before it is quiet.
                self.stamped_ahead = convergence::count_stamped_ahead(world);
                world.phase = Phase::Ebb;
                EBB_NS
            }
            Phase::Ebb => {
                world.phase = Phase::Quiet;
                self.settled = world.tally;
                QUIET_NS
            }
            Phase::Quiet => {
                convergence::check_quiet(world, &self.settled, self.stamped_ahead);
                gossip::check_calm_pace(world, &self.settled);
                world.phase = Phase::Dark;
                if world.options.nemesis.power_loss_at_end {
                    nemesis::lose_all_power(world);
                    SETTLE_NS
                } else {
                    MS
                }
            }
            Phase::Dark => {
                world.phase = Phase::Check;
                plan_audits(world);
                self.keepers.inspect(world);
                50 * MS
            }
            Phase::Check if is_audited(world) && !self.keepers.are_inspecting() => {
                world.phase = Phase::Over;
                disk_state::look_into_stores(world);
                return;
            }
            Phase::Check => 50 * MS,
            Phase::Over => return,
        };
        world.heap.push(world.now + after, Event::Phase);
    }
}

/// Whether owners still differ, or somebody still misjudges a member. Of who has just left perhaps nobody has heard
/// yet (seed 1797740956968); and those that hear of it last still probe it for a while (seed 144).
fn is_unsettled(world: &World) -> bool {
    world.now - world.changed_at <= HEARD_MS_MAX * MS
            || gossip::misjudged(world).is_some()
            // Part of the difference, asked first: it is what lasts longest, and cheap to see.
            || convergence::reaping(world).is_some()
            || convergence::difference(world).is_some()
}

/// Everything was read that is read at the end.
fn is_audited(world: &World) -> bool {
    world.crowd.audits.is_empty() && world.crowd.operations.is_empty()
}

fn plan_audits(world: &mut World) {
    let through: Vec<u16> = (0..world.options.nodes).filter(|at| !world.nodes[usize::from(*at)].gone).collect();
    for item in 0..world.oracle.items.len() {
        let mut at = world.crowd.draw.index(through.len());
        for _ in 0..AUDITS_PER_ITEM {
            world.crowd.audits.push_back((item, through[at], 0));
            at = (at + 1 + world.crowd.draw.index(through.len())) % through.len();
        }
    }
    for session in world.crowd.add_auditors() {
        world.heap.push(world.now + MS, Event::Act { session });
    }
}
