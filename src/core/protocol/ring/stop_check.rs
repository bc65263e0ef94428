//! The rule that decides whether nodes can stop without costing a replica set a quorum, like Ceph's `ok-to-stop`.

use crate::types::NodeId;

/// The quorums toward which an owner's copy of a partition is known to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaState {
    /// None for certain: the owner is down or faulty, or the copy is unverified, corrupt or waiting for a vote check.
    Impaired,
    /// Those of ordinary tables. The copy is part of a majority loss, so it does not vote.
    MajorityLost,
    /// All.
    Healthy,
}

/// Returns whether the replica set `owners` keeps its quorums without the nodes in `stopping`. `quorum` is the greater
/// of R and W. A stop is safe if this holds for the current and all pending replica sets of every partition.
///
/// An impaired owner gets no exemption, because it may have the last intact copy of an item. So the result also says
/// whether the cluster can spare the disk of a node that is already down.
pub fn can_stop(
    owners: &[NodeId],
    quorum: usize,
    stopping: &[NodeId],
    state_of: impl Fn(NodeId) -> ReplicaState,
) -> bool {
    let mut stopped = owners.iter().filter(|node| stopping.contains(node)).peekable();
    if stopped.peek().is_none() {
        return true;
    }
    let remaining = |least| owners.iter().filter(|node| !stopping.contains(node) && state_of(**node) >= least).count();
    let majority = owners.len() / 2 + 1;
    // After a majority loss, a node must be able to stop to get its original disk back.
    let takes_no_vote = stopped.all(|node| state_of(*node) == ReplicaState::MajorityLost);
    remaining(ReplicaState::MajorityLost) >= majority.max(quorum)
        && (takes_no_vote || remaining(ReplicaState::Healthy) >= majority)
}
