//! What dead members take with them. A partition of which they held half of the copies or more moves no further before
//! an administrator accepts that what only they had is lost (`ring::Ownership`).
//!
//! They are gone for ever, so this may also be said later, and of all of them at once: nothing comes back by waiting.

use std::collections::BTreeSet;

use anyhow::bail;
use quorate_protocol::ring::{Charter, Gone, Layout, Register, Word};
use quorate_protocol::types::{NodeId, PartitionId};

use super::label::labels_of;

/// Whom administrators gave up. Who has left by itself had given everything away.
pub(super) fn given_up(register: &Register) -> impl Iterator<Item = (NodeId, &Gone)> {
    let gone = register.everybody().filter_map(|member| Some((member.id, register.gone(member.id)?)));
    gone.filter(|(_, gone)| gone.word != Word::Itself)
}

/// Those of them whose loss nobody has accepted.
pub(super) fn unaccepted(register: &Register) -> impl Iterator<Item = NodeId> {
    given_up(register).filter(|(_, gone)| !gone.accept_loss).map(|(node, _)| node)
}

/// The same register, with the loss of all of them accepted.
pub(super) fn accept(register: Register) -> Register {
    let accepted = |(node, gone): (NodeId, &Gone)| (node, Gone { accept_loss: true, ..gone.clone() });
    let all: Vec<(NodeId, Gone)> = given_up(&register).map(accepted).collect();
    all.into_iter().fold(register, |register, (node, gone)| register.without(node, gone))
}

/// The dead owners of a partition by this layout, where their loss has to be accepted first.
pub(super) fn missed(register: &Register, layout: &Layout, partition: PartitionId) -> Vec<NodeId> {
    let is_owner = |(node, _): &(NodeId, &Gone)| layout.is_owner(partition, *node);
    let dead: Vec<(NodeId, &Gone)> = given_up(register).filter(is_owner).collect();
    if dead.len() * 2 < layout.crew_size() || dead.iter().all(|(_, gone)| gone.accept_loss) {
        return Vec::new();
    }
    dead.into_iter().map(|(node, _)| node).collect()
}

/// Refuses a register by which dead members held so much of a partition that what they had need not be anywhere else.
/// `settled` are the partitions whose owners are those of the newest layout; the others have those of before.
pub(super) fn refuse(now: &Charter, register: &Register, settled: &BTreeSet<PartitionId>) -> anyhow::Result<()> {
    let missed_of = |partition: PartitionId| {
        let before = now.before().filter(|_| !settled.contains(&partition));
        let layouts = before.into_iter().chain([now.layout()]);
        layouts
            .map(|layout| (missed(register, layout, partition), layout.crew_size()))
            .max_by_key(|(dead, _)| dead.len())
    };
    let all: Vec<(Vec<NodeId>, usize)> =
        now.layout().partitions().filter_map(missed_of).filter(|(dead, _)| !dead.is_empty()).collect();
    let Some((most, copies)) = all.iter().max_by_key(|(dead, _)| dead.len()) else { return Ok(()) };
    let dead: BTreeSet<NodeId> = all.iter().flat_map(|(dead, _)| dead).copied().collect();
    bail!(
        "dead members ({}) held {} of the {copies} copies of {} partitions: what only they had is lost, and nothing \
         moves there before that is accepted; nothing was changed: bring back whom nobody has given up yet, or add \
         --accept-loss",
        labels_of(register, dead),
        most.len(),
        all.len()
    )
}
