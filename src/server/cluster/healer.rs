//! Commits the layouts on which [`HealingInput::decide`] decides. The findings report why there is none.

use std::sync::Arc;

use quorate_protocol::ring::{HealingInput, Layout, Member, MemberRegistry, OutStage, PollHistory};
use tokio::sync::{mpsc, oneshot};

use super::gossip::send_metadata;
use super::rpc::ControlCommand;
use crate::audit::{self, Action, AuditOutcome};
use crate::state::NodeShared;

/// The state that a member keeps between its decisions on healing.
#[derive(Debug)]
pub(crate) struct Healer {
    commands: mpsc::Sender<ControlCommand>,
    history: PollHistory,
}

impl Healer {
    pub(crate) fn new(commands: mpsc::Sender<ControlCommand>) -> Self {
        Self { commands, history: PollHistory::default() }
    }

    /// Records that another member polls now.
    pub(crate) fn interrupt(&mut self) {
        self.history.interrupt();
    }

    /// Decides on the reports of one poll, and commits the result unless the layout has changed since.
    pub(crate) async fn step(&mut self, shared: &Arc<NodeShared>, mut input: HealingInput) {
        let Some(metadata) = shared.metadata() else { return };
        if metadata.layout().id() != input.layout.id() {
            return;
        }
        input.members.retain(|member| metadata.registry().is_member(member.id));
        input.reports.retain(|node, _| metadata.registry().is_member(*node));
        let now = shared.clock.instant();
        let mut history = std::mem::take(&mut self.history);
        let planner = tokio::task::spawn_blocking(move || (input.decide(&mut history, now), history));
        let Ok((decision, history)) = planner.await else { return };
        self.history = history;
        let Ok(Some(layout)) = decision else { return };

        let mut changes = vec![format!("layout {}", layout.id())];
        for member in metadata.roster().members() {
            match [metadata.layout(), &layout].map(|layout| layout.nodes().contains(&member.id)) {
                [true, false] => changes.push(format!("{} out", member.name)),
                [false, true] => changes.push(format!("{} back", member.name)),
                _ => changes.extend(stage_change(metadata.layout(), &layout, member)),
            }
        }
        let change = changes.join(", ");
        let next = metadata.next(MemberRegistry::default(), layout).expect("healing plans only with members");
        let (reply_tx, reply_rx) = oneshot::channel();
        // If the node is stopping, the reply fails too.
        drop(self.commands.send(ControlCommand::ChangeLayout(metadata.layout().id(), Box::new(next), reply_tx)).await);
        match reply_rx.await {
            Ok(Ok(())) => {
                tracing::warn!(change, "healing has changed the layout");
                audit::record_local(shared, Action::new("cluster.heal", change), AuditOutcome::Ok);
                shared.links().keys().for_each(|member| send_metadata(shared, *member));
            }
            Ok(Err(error)) => tracing::warn!(change, %error, "failed to commit an automatic layout; will decide again"),
            Err(_) => {}
        }
    }
}

/// Describes the change of an out member's stage between two layouts, if there is one.
fn stage_change(before: &Layout, after: &Layout, member: &Member) -> Option<String> {
    let stage = after.healing().out.get(&member.id)?.stage;
    let change = match stage {
        OutStage::Awaited => "awaited by purging again",
        OutStage::Excused => "excused from purging",
        OutStage::WrittenOff => "written off",
    };
    (before.healing().out.get(&member.id)?.stage != stage).then(|| format!("{} {change}", member.name))
}
