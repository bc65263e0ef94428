//! The reachability check, which runs before a cluster is created or changed.
//!
//! That the administrator reaches every node does not show that the nodes reach each other: they may be behind other
//! firewalls or resolve names differently. Each node is therefore asked to test the ports of the others.

use anyhow::ensure;
use futures_util::future::join_all;
use quorate_client::AdminClient;
use quorate_protocol::ring::{ClusterMetadata, Member};
use quorate_protocol::wire::ReachTarget;

use super::desired::DesiredChange;
use super::members::Members;

/// Maximum number of problems that are printed. One firewall rule can break every pair of nodes.
const PROBLEMS_MAX: usize = 20;

/// Fails unless each node advertises its listed address and reaches all the others.
pub(super) async fn check(nodes: &[(&Member, &AdminClient)]) -> anyhow::Result<()> {
    let target = |(member, control): &(&Member, &AdminClient)| ReachTarget {
        node: member.id,
        address: member.address.clone(),
        shard_ports: control.hello().shard_ports.clone(),
    };
    let replies = join_all(nodes.iter().map(|(_, control)| control.reach(nodes.iter().map(target).collect()))).await;
    let mut problems = Vec::new();
    for ((from, _), reply) in nodes.iter().zip(replies) {
        for (node, reason) in reply.unwrap_or_else(|error| vec![(from.id, error.to_string())]) {
            problems.push(match nodes.iter().find(|(to, _)| to.id == node && node != from.id) {
                Some((to, _)) => format!("{} cannot reach {} ({}): {reason}", from.name, to.name, to.address),
                None => format!("{}: {reason}", from.name),
            });
        }
    }
    if problems.len() > PROBLEMS_MAX {
        let omitted = problems.split_off(PROBLEMS_MAX).len();
        problems.push(format!("and {omitted} more"));
    }
    ensure!(problems.is_empty(), "the reachability check failed; nothing was changed:\n  {}", problems.join("\n  "));
    Ok(())
}

/// Checks the nodes that remain after a change, except those that are down or stay out.
pub(super) async fn check_change(
    desired: &DesiredChange,
    next: &ClusterMetadata,
    members: &Members,
) -> anyhow::Result<()> {
    // Removing a dead member must be possible in any state of the network.
    if desired.dead && desired.add.is_empty() {
        return Ok(());
    }
    let layout = next.layout();
    let is_staying = |member: &&Member| !layout.leaving().contains(&member.id) && !layout.is_out(member.id);
    let staying: Vec<_> = next.registry().members().filter(is_staying).collect();
    let controls = join_all(staying.iter().map(|member| members.connect(member))).await;
    let running =
        staying.into_iter().zip(&controls).filter_map(|(member, control)| Some((member, control.as_ref().ok()?)));
    let result = check(&running.collect::<Vec<_>>()).await;
    join_all(controls.into_iter().flatten().map(AdminClient::close)).await;
    result
}
