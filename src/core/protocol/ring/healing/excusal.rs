//! The decision that purge epochs need not wait for an out node, and the record of its write-off.
//!
//! The stage in the layout permits an excusal, and records a write-off, after which majorities of the members omit the
//! node. The purge epochs decide both, and the rules that make them safe are in [`crate::purge`].

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{HealingGuard, HealingInput, PollHistory, RETURN_MEMORY};
use crate::ring::Layout;
use crate::types::{Instant, NodeId, backoff};

/// The part that an out node has in purging.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OutStage {
    /// Each purge epoch waits for the node's report.
    #[default]
    Awaited,
    /// Purge epochs end without the node, which can still return with its data.
    Excused,
    /// The cluster needs nothing on the node's disk, and no longer counts the node as absent.
    WrittenOff,
}

impl HealingInput {
    /// Checks that the out node `node` will be written off if it stays down, once nothing moves.
    pub fn check_excusal(&self, node: NodeId) -> Result<(), HealingGuard> {
        self.wait()?;
        if self.write_quorum < 2 {
            return Err(HealingGuard::SingleCopyWrites);
        }
        for other in self.counted_members().filter(|other| *other != node) {
            if !self.is_able(other) {
                return Err(HealingGuard::SecondAbsent(other));
            }
            let purge = &self.reports[&other].purge;
            if purge.has_lost_disk && purge.excused.has_unrepaired_writes(node) {
                return Err(HealingGuard::LostDisk(other));
            }
        }
        Ok(())
    }

    /// Returns a layout with the same owners if the stage of an out node has changed.
    pub(super) fn restage(&self, history: &PollHistory, now: Instant) -> Result<Option<Layout>, HealingGuard> {
        // A node that reaches few others would keep undoing the decisions of those that reach most.
        let answering = self.counted_members().filter(|member| self.reports.contains_key(member));
        if 2 * answering.count() <= self.counted_members().count() {
            return Ok(None);
        }
        let mut state = self.layout.healing().clone();
        for (node, out) in &mut state.out {
            let Some(able_since) = history.able_since.get(node) else {
                out.stage = self.stage_while_down(*node, out.stage, self.is_due(*node, history, now));
                continue;
            };
            if out.stage != OutStage::Awaited && now.since(*able_since) >= self.reinstatement_wait(out.reinstatements) {
                out.stage = OutStage::Awaited;
                out.reinstatements = out.reinstatements.saturating_add(1);
            }
        }
        if state == *self.layout.healing() {
            return Ok(None);
        }
        self.layout.with_healing(state).map(Some).map_err(HealingGuard::Layout)
    }

    /// Returns the time for which an excused node must be able to serve before it is awaited again. Only the first time
    /// is immediate. A node that flaps would otherwise never be written off, and would use up the layout numbers.
    fn reinstatement_wait(&self, earlier: u8) -> Duration {
        let wait = self.heal_after.unwrap_or_default();
        earlier.checked_sub(1).map_or(Duration::ZERO, |doublings| backoff(wait, doublings.into(), wait + RETURN_MEMORY))
    }

    fn stage_while_down(&self, node: NodeId, stage: OutStage, is_due: bool) -> OutStage {
        if !self.is_member(node) {
            return stage;
        }
        let owners = self.layout.nodes().iter().filter_map(|owner| self.reports.get(owner));
        let serving = owners.filter(|report| report.serving_for.is_some());
        let verdicts = serving.map(|report| report.purge.excused.is_written_off(node));
        let Some(is_written_off) = verdicts.reduce(|all, one| all && one) else { return stage };
        match stage {
            // This includes a node that was written off before, and may only be restarting.
            OutStage::Awaited if !is_due => OutStage::Awaited,
            _ if is_written_off => OutStage::WrittenOff,
            _ if self.write_quorum < 2 || self.wait().is_err() => OutStage::Awaited,
            OutStage::Awaited if !self.is_at_rest() || self.check_excusal(node).is_err() => OutStage::Awaited,
            _ => OutStage::Excused,
        }
    }

    /// Returns whether nothing keeps `node` from serving once it has caught up.
    pub(super) fn is_able(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node) && self.down_cause(node).is_none()
    }

    /// Returns the members of which a majority or a quarter is counted: those that are not written off.
    pub fn counted_members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().map(|member| member.id).filter(|node| !self.layout.is_written_off(*node))
    }
}
