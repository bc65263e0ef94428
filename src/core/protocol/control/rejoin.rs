//! Rejoining with an empty data directory: the node fetches the cluster spec and metadata from its seeds.
//!
//! A seed answers only a member, and only if no other process of that member is connected to it. The node then joins
//! exactly as after an administrator's `Join`, so safety does not depend on the seed being up to date:
//!
//! - The node learns each partition's owners from its peers, and marks every partition that it turns out to own as
//!   lost: I4 (unknown is not absent) and I17 (votes are durable).
//! - It takes no part in replication until it has learned the purge epoch: I8 (deletes are permanent).
//! - The spec is stored last. After a crash, the node either starts over or resumes as an unverified member.
//!
//! The seed itself may be a removed node, so the node stays in [quarantine](super::quarantine) until a
//! majority of the members answers.
//!
//! A node rejoins only if some member remembers a disk epoch of it. Otherwise it has never joined, and an
//! administrator's `Create` may be about to arrive. Joining first would mark the partitions of a new cluster as lost,
//! and one without a second owner could never be verified.

use super::quarantine::unless_majority;
use super::{Bootstrap, Control, Hooks, Source, Sources};
use crate::ring::{ClusterMetadata, MetadataError};
use crate::types::{HostPort, NodeId, Now};
use crate::wire::{ClusterSpec, Failure, FailureCode, RejoinReply};

/// The number of other members asked per attempt if no seed remembers this node's disk. Without a limit, all nodes of a
/// large cluster would dial each other every second while it is being created.
const OTHER_MEMBERS_MAX: usize = 8;

/// One member's answer to a `Rejoin` request.
#[derive(Debug, Clone)]
pub struct SeedState {
    pub(super) source: Source,
    address: HostPort,
    spec: ClusterSpec,
    /// Whether the member remembers an earlier disk of this node. A quarantined member never says so.
    pub(super) remembers_disk: bool,
    pub(super) metadata: ClusterMetadata,
}

impl SeedState {
    /// Decodes the reply that `source` has given at `address`.
    pub fn new(source: Source, address: HostPort, reply: RejoinReply) -> Result<Self, MetadataError> {
        let RejoinReply { spec, remembers_disk, metadata } = reply;
        Ok(Self { source, address, spec, remembers_disk, metadata: ClusterMetadata::from_record(&metadata)? })
    }
}

/// Returns the members that the node `me` also asks in its attempt with this number, given the answers of its seeds.
#[must_use]
pub fn further_addresses(me: NodeId, states: &[SeedState], attempt: usize) -> Vec<HostPort> {
    if states.iter().any(|state| state.remembers_disk) {
        return Vec::new();
    }
    let Some(first) = states.first() else { return Vec::new() };
    let roster = first.metadata.roster();
    let batch = roster.members().chunks(OTHER_MEMBERS_MAX).cycle().nth(attempt).unwrap_or_default();
    batch.iter().filter(|member| member.id != me).map(|member| member.address.clone()).collect()
}

impl Control {
    /// Returns the reply to the `Rejoin` request of `member`, which has these `sources` if it is quarantined.
    pub fn handle_rejoin_request(&self, member: Source, mut sources: Sources) -> Result<RejoinReply, Failure> {
        let quarantine = &self.snapshot.quarantine;
        sources.insert(member.node, member.issued);
        if !quarantine.is_covered_by(&sources) {
            let message = "this node has itself rejoined, and the members have not confirmed its sources yet";
            return Err(Failure::new(FailureCode::Unreadable, message));
        }
        let state = self.member.as_ref().ok_or_else(Failure::uninitialized)?;
        // A node adopts only the replies that remember its disk, so this keeps it from adopting unconfirmed state.
        let remembers_disk = self.epochs.remembers_disk_of(member.node) && !quarantine.is_active();
        Ok(RejoinReply { spec: state.spec.clone(), remembers_disk, metadata: state.metadata.to_record() })
    }

    /// Makes this node a member with the answers of one attempt, or returns why it must not.
    pub fn rejoin(&mut self, now: Now, states: &[SeedState]) -> Result<(), String> {
        // An administrator's request may have overtaken the rejoin, whose unconfirmed metadata must not be merged.
        if self.member.is_some() {
            return Ok(());
        }
        let bootstrap = combine(self.config.me, states, &self.config.hooks)?;
        self.join(now, bootstrap).map_err(|failure| failure.message)
    }
}

/// Merges the members' answers into the state with which `me` rejoins, or returns why it must not.
fn combine(me: NodeId, states: &[SeedState], hooks: &Hooks) -> Result<Bootstrap, String> {
    // A node certificate alone must not suffice to add grants or members. An answer that disowns the real members
    // achieves only that the node keeps waiting.
    let accepts = |metadata: &ClusterMetadata, source: Source| {
        metadata.registry().is_member(source.node) && !source.is_rejected_by(metadata)
    };
    let is_member = |state: &&SeedState| states.iter().all(|other| accepts(&other.metadata, state.source));
    let (members, others): (Vec<_>, Vec<_>) = states.iter().partition(is_member);
    if members.is_empty() {
        let addresses: Vec<_> = others.iter().map(|state| state.address.to_string()).collect();
        return Err(format!(
            "{} belong to different clusters or disagree about the members; correct `seeds`",
            addresses.join(", ")
        ));
    }
    let base = members.iter().find(|state| state.remembers_disk);
    let base = base.ok_or("no reachable member remembers an earlier disk of this node")?;
    // Clusters under one CA have the same ID, but each has its own random hash seed.
    if let Some(other) = states.iter().find(|state| !state.spec.parameters.is_same_ring(base.spec.parameters)) {
        return Err(format!(
            "{} and {} belong to different clusters, or one has forged its ring parameters; delete any node that is \
             not a member from `seeds`",
            base.address, other.address
        ));
    }
    if let Some(removal) = members.iter().find_map(|state| state.metadata.registry().removal(me)) {
        return Err(format!("this node is no longer a member: {}; give it a new certificate", removal.by));
    }
    let adopted = members.iter().filter(|state| state.remembers_disk);
    let metadata = adopted.clone().fold(base.metadata.clone(), |merged, state| merged.join(state.metadata.clone()));
    let mut sources = Sources::new();
    // Two addresses can present different certificates of one node.
    for Source { node, issued } in adopted.map(|state| state.source) {
        sources.entry(node).and_modify(|earliest| *earliest = issued.min(*earliest)).or_insert(issued);
    }
    let sources = unless_majority(sources, &metadata, hooks);
    let mut bootstrap = Bootstrap::joining(&base.spec, metadata);
    bootstrap.sources = sources;
    Ok(bootstrap)
}

#[cfg(test)]
mod tests {
    use crate::access::AccessPolicy;
    use crate::ring::{Layout, Removal, RemovedBy, RingParameters, Roster};
    use crate::types::ClusterId;

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const SEED: NodeId = NodeId::new(2);

    fn seed(hash_seed: u64, remembers_disk: bool) -> SeedState {
        let address: HostPort = "n1:7400".parse().unwrap();
        let roster = Roster::sample([1, 2]);
        let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed };
        let metadata = ClusterMetadata::initial(&roster, Layout::initial(&roster, parameters).unwrap()).unwrap();
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap();
        let source = Source { node: SEED, issued: 5.into() };
        SeedState { source, address, spec, remembers_disk, metadata }
    }

    fn combined(states: &[SeedState]) -> Result<Bootstrap, String> {
        combine(ME, states, &Hooks::default())
    }

    #[test]
    fn one_member_must_remember_the_disk() {
        assert!(combined(&[seed(1, false)]).unwrap_err().contains("earlier disk"));
        assert!(combined(&[seed(1, false), seed(1, true)]).is_ok());
    }

    /// The seed claims that it and this node are the only members, but there are three replicas.
    #[test]
    fn short_member_list_does_not_make_one_seed_a_majority() {
        assert_eq!(combined(&[seed(1, true)]).unwrap().sources, [(SEED, 5.into())].into());
    }

    #[test]
    fn seed_with_a_revoked_certificate_is_not_adopted() {
        let identity = format!("spiffe://{}/node/{SEED}", ClusterId::new(1));
        let revocation = AccessPolicy::certificate_revocation(identity, 6.into());
        let mut renewed = seed(1, true);
        renewed.source.issued = 6.into();
        renewed.metadata = renewed.metadata.with_access(revocation);
        assert_eq!(combined(&[seed(1, true), renewed]).unwrap().sources, [(SEED, 6.into())].into());
    }

    #[test]
    fn seeds_of_different_clusters_are_rejected() {
        assert!(combined(&[seed(1, true), seed(2, false)]).unwrap_err().contains("different clusters"));
    }

    #[test]
    fn stale_seed_does_not_hide_a_removal() {
        let mut current = seed(1, false);
        let removal = Removal { by: RemovedBy::Itself, accept_loss: false };
        let registry = current.metadata.registry().clone().with_removal(ME, removal);
        current.metadata = current.metadata.next(registry, current.metadata.layout().clone()).unwrap();
        assert!(combined(&[seed(1, true), current]).unwrap_err().contains("no longer a member"));
    }
}
