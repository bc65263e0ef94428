//! `/v1/cluster/status`: this node's view of the cluster, for operators and scripts.
//!
//! IDs are strings, because many JSON parsers silently round 128-bit numbers.

use quorate_protocol::ring::Member;
use quorate_protocol::view::View;
use quorate_protocol::wire::{NodeStatus, PeerStatus};
use quorate_report::condition::NodeCondition;
use schemars::JsonSchema;
use serde::Serialize;

use crate::state::Monitor;

/// The status of a node and its cluster. The cluster's fields are null until the node belongs to one.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Status")]
pub(crate) struct StatusJson {
    cluster: Option<String>,
    layout: Option<String>,
    partitions: Option<u32>,
    replicas: Option<u8>,
    read_quorum: Option<u8>,
    write_quorum: Option<u8>,
    node: NodeJson,
    nodes: Vec<MemberJson>,
}

/// The identity and status of the node that served the request.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Node")]
struct NodeJson {
    id: String,
    name: String,
    #[serde(flatten)]
    condition: NodeCondition,
}

/// A cluster member, as seen by the node that served the request.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Member")]
struct MemberJson {
    id: String,
    name: String,
    address: String,
    /// The base URL of the member's TLS listener. Null if it has none, if the serving node has never reached it, or if
    /// its certificate was revoked and it is not connected.
    url: Option<String>,
    zone: String,
    weight: u32,
    /// The number of partitions that the member owns.
    partitions: usize,
    /// The number of partitions for which the member is the first owner, and thus the preferred coordinator.
    primaries: usize,
    /// Whether the serving node is connected to the member. Always true for the serving node itself.
    connected: bool,
    /// The reason why the member is not connected, if any.
    error: Option<String>,
    /// The member's state according to the serving node's failure detector: `alive`, `suspect` or `unreachable`. Empty
    /// while unknown.
    liveness: String,
}

impl StatusJson {
    pub(crate) async fn fetch(monitor: &dyn Monitor, view: Option<&View>) -> Self {
        let members = view.map_or_default(|view| view.roster.members());
        let urls = monitor.member_urls(members).await;
        let status = monitor.status();
        let nodes = members.iter().zip(urls).map(|(member, url)| member_json(member, url, &status, view)).collect();
        Self {
            cluster: status.cluster.map(|id| id.to_string()),
            layout: status.layout.map(|id| id.to_string()),
            partitions: view.map(|view| view.layout.parameters().partitions),
            replicas: view.map(|view| view.layout.parameters().replicas),
            read_quorum: view.map(|view| view.read_quorum),
            write_quorum: view.map(|view| view.write_quorum),
            nodes,
            node: NodeJson { id: status.node.to_string(), name: status.name.clone(), condition: status.into() },
        }
    }
}

fn member_json(member: &Member, url: Option<String>, status: &NodeStatus, view: Option<&View>) -> MemberJson {
    let peer: Option<&PeerStatus> = status.peers.iter().find(|peer| peer.node == member.id);
    let layout = view.map(|view| &view.layout);
    let first = layout.map_or(0, |layout| {
        layout.partitions().filter(|partition| layout.owners(*partition).next() == Some(member.id)).count()
    });
    MemberJson {
        id: member.id.to_string(),
        name: member.name.clone(),
        address: member.address.to_string(),
        url,
        zone: member.zone.clone(),
        weight: member.weight,
        partitions: layout.map_or(0, |layout| layout.owned_by(member.id).count()),
        primaries: first,
        connected: member.id == status.node || peer.is_some_and(|peer| peer.connected),
        error: peer.and_then(|peer| peer.error.clone()),
        liveness: match member.id == status.node {
            true => "alive".to_owned(),
            false => peer.map_or_default(|peer| peer.liveness.clone()),
        },
    }
}
