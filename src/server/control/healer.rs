//! Commits the layouts on which [`HealingInput::decide`] decides. The findings report why there is none.

use std::sync::Arc;

use quorate_protocol::ring::{HealingInput, Layout, MemberRegistry, OutStage, PollHistory, Roster};
use quorate_protocol::types::Instant;
use tokio::sync::oneshot;

use crate::audit::{Action, AuditOutcome, Auditor};
use crate::cluster::command::ControlCommand;
use crate::cluster::context::ControlContext;

/// The state that a member keeps between its decisions on healing.
#[derive(Debug)]
pub(crate) struct Healer {
    cx: ControlContext,
    auditor: Arc<Auditor>,
    history: PollHistory,
}

impl Healer {
    pub(crate) fn new(cx: ControlContext, auditor: Arc<Auditor>) -> Self {
        Self { cx, auditor, history: PollHistory::default() }
    }

    /// Records that another member polls now.
    pub(crate) fn interrupt(&mut self) {
        self.history.interrupt();
    }

    /// Records that this node has been absent, and may have missed a wide outage.
    pub(crate) fn restart_wait(&mut self, now: Instant) {
        self.history.restart_wait(now);
    }

    /// Decides on the reports of one poll. Commits the result unless this node is down, or the layout has changed.
    pub(crate) async fn step(&mut self, mut input: HealingInput) {
        let Some(metadata) = self.cx.cluster.metadata() else { return };
        if metadata.layout().id() != input.layout.id() {
            return;
        }
        input.members.retain(|member| metadata.registry().is_member(member.id));
        input.reports.retain(|node, _| metadata.registry().is_member(*node));
        let now = self.cx.local.clock.instant();
        let mut history = std::mem::take(&mut self.history);
        let planner = tokio::task::spawn_blocking(move || (input.decide(&mut history, now), history, input));
        let Ok((decision, history, input)) = planner.await else { return };
        self.history = history;
        let Ok(Some(layout)) = decision else { return };
        if input.down_cause(self.cx.local.id).is_some() {
            return;
        }

        let change = describe(&input, &layout, &metadata.roster());
        let next = metadata.next(MemberRegistry::default(), layout).expect("healing plans only with members");
        let (reply_tx, reply_rx) = oneshot::channel();
        // If the node is stopping, the reply fails too.
        drop(
            self.cx.commands.send(ControlCommand::ChangeLayout(metadata.layout().id(), Box::new(next), reply_tx)).await,
        );
        match reply_rx.await {
            Ok(Ok(())) => {
                tracing::warn!(change, "healing has changed the layout");
                self.auditor.record_local(Action::new("cluster.heal", change), AuditOutcome::Ok);
                self.cx.peers.links().keys().for_each(|member| self.cx.peers.send_metadata(*member));
            }
            Ok(Err(error)) => tracing::warn!(change, %error, "failed to commit an automatic layout; will decide again"),
            Err(_) => {}
        }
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
