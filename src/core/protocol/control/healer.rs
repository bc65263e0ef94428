//! Commits the layouts on which [`HealingInput::decide`] decides. The findings report why there is none.
//!
//! Planning a layout can take seconds, so it is a [`HealingJob`], which the driver may run on another thread.

use core::time::Duration;

use super::{Control, ControlEvent, ControlOutput, PollOutcome, PollRound};
use crate::ring::{HealingInput, Layout, MemberRegistry, OutStage, PollHistory, Roster};
use crate::types::{Instant, Now};

/// The pause between two ticks after which a process counts as having been suspended.
const SUSPENSION_MIN: Duration = Duration::from_secs(10);

/// The state that a member keeps between its decisions on healing.
#[derive(Debug, Default)]
pub(super) struct Healer {
    history: PollHistory,
    /// Whether a job has `history`.
    is_deciding: bool,
    /// The latest time at which this node was absent, and may have missed a wide outage, unless `history` has it.
    absent_at: Option<Instant>,
    /// Whether this node has missed polls since the latest job began, for example because another member has made them.
    is_interrupted: bool,
    ticked_at: Option<Instant>,
}

impl Healer {
    const fn restart_wait(&mut self, now: Instant) {
        self.absent_at = Some(now);
    }

    pub(super) fn record_tick(&mut self, now: Instant) {
        if self.ticked_at.replace(now).is_none_or(|then| now.since(then) > SUSPENSION_MIN) {
            self.restart_wait(now);
            self.is_interrupted = true;
        }
    }
}

/// The decision on one poll, which has yet to be computed.
#[derive(Debug)]
pub struct HealingJob {
    input: HealingInput,
    history: PollHistory,
    now: Instant,
}

/// The result of a [`HealingJob`], which must be passed to [`Control::commit_healing`].
#[derive(Debug)]
pub struct HealingDecision {
    job: HealingJob,
    layout: Option<Layout>,
}

impl HealingJob {
    /// Decides, and plans the next layout if one is due.
    #[must_use]
    pub fn run(mut self) -> HealingDecision {
        let layout = self.input.decide(&mut self.history, self.now).ok().flatten();
        HealingDecision { job: self, layout }
    }
}

impl HealingDecision {
    /// Returns the layout that is to be committed, if any.
    #[must_use]
    pub const fn layout(&self) -> Option<&Layout> {
        self.layout.as_ref()
    }
}

impl Control {
    /// Handles the end of a round of polling.
    pub fn handle_poll(&mut self, now: Now, PollRound { ended_at, down, outcome }: PollRound) -> Option<HealingJob> {
        let view = self.snapshot.view.as_ref()?;
        let healer = &mut self.healer;
        healer.record_tick(now.instant);
        // Rounds queue up while the driver waits for its disk.
        if now.instant.since(ended_at) > SUSPENSION_MIN {
            return None;
        }
        if 2 * view.counted_members().filter(|node| down.contains(node)).count() >= view.counted_members().count() {
            healer.restart_wait(now.instant);
        }
        healer.is_interrupted |= matches!(outcome, PollOutcome::Delegated);
        let PollOutcome::Polled(mut input) = outcome else { return None };
        if healer.is_deciding || input.layout.id() != view.layout.id() {
            return None;
        }
        input.members.retain(|member| view.registry.is_member(member.id));
        input.reports.retain(|node, _| view.registry.is_member(*node));
        healer.is_deciding = true;
        let mut history = std::mem::take(&mut healer.history);
        if let Some(absent_at) = healer.absent_at.take() {
            history.restart_wait(absent_at);
        }
        if std::mem::take(&mut healer.is_interrupted) {
            history.interrupt();
        }
        Some(HealingJob { input: *input, history, now: now.instant })
    }

    /// Records that a job has ended without a decision, and has taken the results of the earlier polls with it.
    pub const fn abandon_healing(&mut self, now: Now) {
        self.healer.is_deciding = false;
        self.healer.restart_wait(now.instant);
    }

    /// Commits a decision and sends it to all members, unless this node is down or the layout has changed.
    pub fn commit_healing(&mut self, now: Now, decision: HealingDecision) {
        let HealingDecision { job: HealingJob { input, history, .. }, layout } = decision;
        self.healer.history = history;
        self.healer.is_deciding = false;
        let (Some(layout), Some(metadata)) = (layout, self.metadata()) else { return };
        if input.down_cause(self.config.me).is_some() {
            return;
        }
        let change = describe(&input, &layout, &metadata.roster());
        if metadata.layout().id() != input.layout.id() {
            return self.emit(ControlOutput::Log(ControlEvent::HealingOvertaken(change)));
        }
        let next = metadata.next(MemberRegistry::default(), layout).expect("healing plans only with members");
        self.merge_and_send(now, &next);
        self.emit(ControlOutput::Log(ControlEvent::Healed(change)));
    }
}

/// Describes the decision on `next` for the log and the audit record.
fn describe(input: &HealingInput, next: &Layout, roster: &Roster) -> String {
    let mut changes = vec![format!("layout {}", next.id())];
    for member in roster.members() {
        let stage = |layout: &Layout| layout.healing().out.get(&member.id).map(|out| out.stage);
        let change = match [&input.layout, next].map(|layout| layout.nodes().contains(&member.id)) {
            [true, false] => match next.healing().out.get(&member.id) {
                Some(out) => format!("out because {}", out.cause),
                None => "out because it was removed".to_owned(),
            },
            [false, true] if input.cancels_rebuild(member.id) => "back before its rebuild has ended".to_owned(),
            [false, true] => "back".to_owned(),
            [true, true] if input.is_full(member.id) => "has no room for further copies".to_owned(),
            [false, false] if stage(&input.layout) != stage(next) => match stage(next) {
                Some(OutStage::Awaited) => "awaited by purging again".to_owned(),
                Some(OutStage::Excused) => "excused from purging".to_owned(),
                Some(OutStage::WrittenOff) => "written off".to_owned(),
                None => continue,
            },
            _ => continue,
        };
        changes.push(format!("{} {change}", member.name));
    }
    changes.join(", ")
}
