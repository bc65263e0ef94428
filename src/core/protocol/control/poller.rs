//! The choice of the member that polls all others, for the findings and for healing.
//!
//! In each round, a node asks the reachable members with lower IDs for their result, and polls by itself only if none
//! has one. A member that is down can neither store nor audit a decision, so it polls only for itself, and the next
//! member takes over. Safety does not depend on there being only one poller.
//!
//! A [`Poller`] is separate from [`Control`](super::Control), because the rounds must go on while that waits for a disk
//! that hangs.

use std::collections::BTreeSet;

use crate::ring::HealingInput;
use crate::types::{Instant, NodeId};
use crate::view::View;

/// The number of members that a node asks for their result in one round. If they all fail, the node has none: polling
/// instead would make every member poll every other.
const SOURCES_MAX: usize = 3;

/// The steps of one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PollPlan {
    /// The members to ask for their result, in order, until one has it.
    pub sources: Vec<NodeId>,
    /// Whether the node polls all members if no source has a result.
    pub may_poll: bool,
}

impl PollPlan {
    /// Plans a round of a node whose control links to the members in `links` are up.
    ///
    /// A node that `is_starting` and still lacks links skips the round, because it would take running members for down.
    pub fn new(view: &View, links: &BTreeSet<NodeId>, is_starting: bool, is_alive: impl Fn(NodeId) -> bool) -> Self {
        if is_starting && links.len() + 1 < view.counted_members().count() {
            return Self { sources: Vec::new(), may_poll: false };
        }
        // A result cannot circulate after its author has stopped, because it passes only to higher IDs.
        let sources = links.range(..view.me).copied().filter(|node| is_alive(*node));
        let sources: Vec<_> = sources.take(SOURCES_MAX).collect();
        Self { may_poll: sources.len() < SOURCES_MAX, sources }
    }
}

/// A round that has ended.
#[derive(Debug, Clone)]
pub struct PollRound {
    /// The time at which it ended.
    pub ended_at: Instant,
    /// The members that the failure detector did not consider alive then.
    pub down: Vec<NodeId>,
    /// Its outcome.
    pub outcome: PollOutcome,
}

/// The outcome of a round.
#[derive(Debug, Clone)]
pub enum PollOutcome {
    /// Another member had a result, and therefore decides on healing.
    Delegated,
    /// This node has polled the members.
    Polled(Box<HealingInput>),
    /// This node has no result.
    Failed,
}

/// The state that decides whether a node offers its result to the members that follow it.
#[derive(Debug, Default)]
pub struct Poller {
    has_result: bool,
    /// Whether this node has polled, and found itself down.
    is_down: bool,
}

impl Poller {
    /// Records the end of a round of the node `me`.
    pub fn record(&mut self, me: NodeId, outcome: &PollOutcome) {
        self.has_result = !matches!(outcome, PollOutcome::Failed);
        self.is_down = matches!(outcome, PollOutcome::Polled(input) if input.down_cause(me).is_some());
    }

    /// Returns whether other members may rely on this node's rounds.
    #[must_use]
    pub const fn offers_result(&self, has_failed_disk: bool) -> bool {
        self.has_result && !self.is_down && !has_failed_disk
    }
}
