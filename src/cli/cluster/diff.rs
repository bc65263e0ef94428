//! What the newest layout has changed, in words: for an administrator whose plan came too late.

use quorate_protocol::ring::{Charter, Layout, Seat};
use quorate_protocol::types::NodeId;

use super::label::label_of;

/// `2-9f3c01aa5b2d7e10 by bob (n5 added, n3 with weight 2)`.
pub(super) fn newest_change(now: &Charter) -> String {
    let layout = now.layout();
    let by = if layout.author().is_empty() { String::new() } else { format!(" by {}", layout.author()) };
    let changes = now.before().map(|before| changes(now, before)).unwrap_or_default();
    let changes = if changes.is_empty() { String::new() } else { format!(" ({})", changes.join(", ")) };
    format!("{}{by}{changes}", layout.id())
}

fn changes(now: &Charter, before: &Layout) -> Vec<String> {
    let layout = now.layout();
    let label = |node: NodeId| label_of(now.register(), node);
    let seat_of = |of: &Layout, node: NodeId| of.seats().iter().find(|seat| seat.node == node).cloned();
    let mut changes = Vec::new();
    for Seat { node, zone, weight } in layout.seats() {
        let Some(there) = seat_of(before, *node) else {
            changes.push(format!("{} added", label(*node)));
            continue;
        };
        if there.weight != *weight {
            changes.push(format!("{} with weight {weight}", label(*node)));
        }
        if there.zone != *zone {
            changes.push(format!("{} in zone {zone:?}", label(*node)));
        }
    }
    let removed = before.nodes().iter().filter(|node| !layout.nodes().contains(node));
    changes.extend(removed.map(|node| format!("{} removed", label(*node))));
    match (before.is_paused(), layout.is_paused()) {
        (false, true) => changes.push("paused".to_owned()),
        (true, false) => changes.push("resumed".to_owned()),
        (true, true) | (false, false) => {}
    }
    changes
}
