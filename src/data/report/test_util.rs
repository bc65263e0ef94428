//! Sample reports for tests.

use quorate_protocol::replica::inspection::{InspectedReplica, Inspection, ReplicaContents, ReplicaReport};
use quorate_protocol::ring::{ClusterMetadata, KeyHash, Layout, OutNode, RingParameters, Roster, replan};
use quorate_protocol::types::{ActorId, Address, ClusterId, Hlc, NodeId, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version};
use quorate_protocol::wire::{CopyRole, NodeMoves, NodeStatus, PartitionCopy, PeerStatus};

use crate::member_report::MemberReport;
use crate::member_status::MemberStatus;

/// Returns the status report of a healthy node.
#[must_use]
pub fn status() -> NodeStatus {
    NodeStatus {
        cluster: Some(ClusterId::new(7)),
        stored_bytes: 1_288_490_189,
        live_bytes: 1 << 30,
        obsolete_bytes: 3 << 20,
        uptime_s: 7_200,
        ..NodeStatus::sample()
    }
}

/// Returns the status of a peer, which is connected if it is alive.
#[must_use]
pub fn peer(node: u128, liveness: &str) -> PeerStatus {
    PeerStatus {
        node: NodeId::new(node),
        name: format!("n{node}"),
        address: ([127, 0, 0, 1], 1).into(),
        connected: liveness == "alive",
        error: None,
        liveness: liveness.to_owned(),
    }
}

/// Returns a member that is named after its ID.
#[must_use]
pub fn member(node: u128, status: Result<NodeStatus, String>) -> MemberStatus {
    let name = Some(format!("n{node}"));
    let address = ([127, 0, 0, 1], 1).into();
    MemberStatus { name, node: Some(NodeId::new(node)), address, zone: String::new(), status }
}

/// Returns a replica of 100 bytes that is not moving.
#[must_use]
pub fn owned_copy(partition: PartitionId) -> PartitionCopy {
    let role = CopyRole::Owner;
    PartitionCopy { partition, bytes: 100, role, unverified: false, is_moving: false, waits_for: Vec::new() }
}

/// Returns the report of a member that owns exactly the partitions that `layout` assigns to it.
#[must_use]
pub fn report(layout: &Layout, node: NodeId) -> MemberReport {
    let moves = Some(NodeMoves { layout: layout.id(), copies: layout.owned_by(node).map(owned_copy).collect() });
    MemberReport { moves, parameters: Some(layout.parameters()), ..MemberReport::default() }
}

/// Returns the automatic layout that follows `layout` when its last node is taken out.
#[must_use]
pub fn with_last_node_out(layout: &Layout, out: OutNode) -> Layout {
    let (last, others) = layout.layout_nodes().split_last().expect("a layout has nodes");
    let mut state = layout.healing().clone();
    state.out.insert(last.node, out);
    layout.next_automatic(others.to_vec(), replan(layout, others), state).expect("enough nodes remain")
}

/// Returns the metadata of a new cluster with three nodes and four partitions.
#[must_use]
pub fn metadata() -> ClusterMetadata {
    let roster = Roster::sample(1..4);
    let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed: 1 };
    let layout = Layout::initial(&roster, parameters).expect("the parameters are valid");
    ClusterMetadata::initial(&roster, layout).expect("the layout has the members of the roster")
}

/// A time three minutes after the sample versions were written.
pub const NOW: WallTime = WallTime::from_millis(1_700_000_180_000);

/// Writes a version without a value to `item`.
pub fn add_version(item: &mut Siblings, counter: u64, context: &CausalContext, tombstone: bool) {
    let version = Version {
        hlc: Hlc::ZERO.tick(WallTime::from_millis(1_700_000_000_000)),
        tombstone,
        ..Version::sample(Dot::new(ActorId::new(7), counter), WriteId::new(counter.into()))
    };
    item.put(context, version, ConflictPolicy::Siblings);
}

fn replica(name: &str, primary: bool, response: Result<ReplicaContents, &str>) -> InspectedReplica {
    let report = |content| ReplicaReport { contents: content, unverified: false, hinted: !primary };
    let response = response.map(report).map_err(str::to_owned);
    InspectedReplica { node: NodeId::new(1), name: name.to_owned(), primary, report: response }
}

/// Returns an inspection in which n1 has two siblings, n2 only the first, n3 does not respond, and n4 stores a
/// hint.
#[must_use]
pub fn inspection() -> Inspection {
    let mut first = Siblings::default();
    add_version(&mut first, 4, &CausalContext::default(), false);
    let mut both = first.clone();
    add_version(&mut both, 5, &CausalContext::default(), true);
    let replicas = vec![
        replica("n1", true, Ok(ReplicaContents::Item(both.clone(), vec![12, 0]))),
        replica("n2", true, Ok(ReplicaContents::Item(first, vec![12]))),
        replica("n3", true, Err("there is no connection")),
        replica("n4", false, Ok(ReplicaContents::Item(both, vec![12, 0]))),
        replica("n5", false, Ok(ReplicaContents::Absent)),
    ];
    let hash = KeyHash::from_bits(0x3f2a << 48);
    Inspection { hash, partition: PartitionId::new(15), replicas, not_queried: vec!["n6".to_owned()] }
}

/// Returns the address of the inspected item.
#[must_use]
pub fn address() -> Address {
    Address::new("carts".into(), "alice".into(), "".into()).expect("the address is valid")
}
