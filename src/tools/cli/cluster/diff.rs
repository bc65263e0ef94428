//! Describes the latest layout change, to explain why an administrator's plan is out of date.

use quorate_protocol::ring::{ClusterMetadata, Layout, LayoutNode};
use quorate_protocol::types::NodeId;

use super::label::label_of;

/// Describes the ID and author of the current partition assignment and how it differs from the previous one, as in
/// `2-9f3c01aa5b2d7e10 by bob (n5 added, n3 with weight 2)`.
pub(super) fn describe_latest_change(current: &ClusterMetadata) -> String {
    let layout = current.layout();
    let by = if layout.author().is_empty() { String::new() } else { format!(" by {}", layout.author()) };
    let changes = current.previous_layout().map_or_default(|before| describe_changes(current, before));
    let changes = if changes.is_empty() { String::new() } else { format!(" ({})", changes.join(", ")) };
    format!("{}{by}{changes}", layout.id())
}

fn describe_changes(current: &ClusterMetadata, before: &Layout) -> Vec<String> {
    let layout = current.layout();
    let label = |node: NodeId| label_of(current.registry(), node);
    let find_node = |layout_to_search: &Layout, node: NodeId| {
        layout_to_search.layout_nodes().iter().find(|layout_node| layout_node.node == node).cloned()
    };
    let mut changes = Vec::new();
    for LayoutNode { node, zone, weight } in layout.layout_nodes() {
        let Some(previous) = find_node(before, *node) else {
            changes.push(format!("{} added", label(*node)));
            continue;
        };
        if previous.weight != *weight {
            changes.push(format!("{} with weight {weight}", label(*node)));
        }
        if previous.zone != *zone {
            changes.push(format!("{} in zone {zone:?}", label(*node)));
        }
    }
    let removed = before.nodes().iter().filter(|node| !layout.nodes().contains(node));
    changes.extend(
        removed.map(|node| format!("{} {}", label(*node), if layout.is_out(*node) { "out" } else { "removed" })),
    );
    if before.parameters() != layout.parameters() {
        changes.push(format!("replication factor {}", layout.parameters().replicas));
    }
    match (before.is_paused(), layout.is_paused()) {
        (false, true) => changes.push("paused".to_owned()),
        (true, false) => changes.push("resumed".to_owned()),
        (true, true) | (false, false) => {}
    }
    changes
}
