//! The tiles that show how full the disks are.
//!
//! A node rejects new values when only its disk reserve is left, so the reserve counts as neither used nor free, and
//! 100% is the point at which writes stop.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::types::NodeId;
use quorate_protocol::wire::NodeActivity;
use quorate_report::cell::{TableCell, TextStyle};
use quorate_report::member_status::MemberStatus;
use quorate_report::units;

use super::page::{Cell, Tile};

/// The usage in percent from which a disk is highlighted.
const WARNING_PERCENT: u8 = 80;
/// The usage in percent from which a disk is shown as nearly full.
const CRITICAL_PERCENT: u8 = 95;

/// The used and free bytes of one or more file systems.
#[derive(Debug, Clone, Copy, Default)]
struct DiskUsage {
    used: u64,
    free: u64,
}

impl DiskUsage {
    /// Returns the ID and usage of the data directory's file system, and of the chunk directory's if that is another.
    fn of_member<'a>(member: &'a MemberStatus, activity: &'a NodeActivity) -> Vec<(Option<&'a String>, Self)> {
        let (Ok(status), Some(used)) = (&member.status, activity.disk_used) else { return Vec::new() };
        let data = Self { used, free: status.disk_free.saturating_sub(status.disk_reserve) };
        let chunks = status.health.chunks.iter().filter_map(|chunks| {
            let usage = Self { used: chunks.used, free: chunks.free.saturating_sub(chunks.reserve) };
            Some((Some(chunks.separate_file_system.as_ref()?), usage))
        });
        chunks.chain([(activity.file_system.as_ref(), data)]).collect()
    }

    /// Returns the used share in parts per million, rounded down.
    fn millionths(self) -> u128 {
        let total = u128::from(self.used) + u128::from(self.free);
        (1_000_000 * u128::from(self.used)).checked_div(total).unwrap_or(1_000_000)
    }

    fn tile(self, name: &'static str, detail: &str) -> Tile {
        let percent = u8::try_from(self.millionths() / 10_000).unwrap_or(100);
        let text = format!("{percent}%");
        let value = match percent {
            ..WARNING_PERCENT => TableCell::new(text),
            WARNING_PERCENT..CRITICAL_PERCENT => TableCell::styled(text, TextStyle::Warn),
            CRITICAL_PERCENT.. => TableCell::styled(text, TextStyle::Bad),
        };
        Tile::new(name, value, detail).with_meter(percent)
    }
}

/// Returns the tiles for the sum of all disks and for the fullest one. A shared file system counts once.
pub(super) fn tiles(members: &[MemberStatus], activity: &BTreeMap<NodeId, NodeActivity>) -> [Tile; 2] {
    let mut total = DiskUsage::default();
    let mut file_systems = BTreeSet::new();
    let mut disks = Vec::new();
    for member in members {
        let Some(activity) = member.node.and_then(|node| activity.get(&node)) else { continue };
        let usages = DiskUsage::of_member(member, activity);
        for (_, usage) in usages.iter().filter(|(id, _)| id.is_none_or(|id| file_systems.insert(id))) {
            total.used = total.used.saturating_add(usage.used);
            total.free = total.free.saturating_add(usage.free);
        }
        disks.extend(usages.into_iter().map(|(_, usage)| (member, usage)).max_by_key(|(_, usage)| usage.millionths()));
    }
    // Among equally full nodes, the first one is named.
    let Some((member, fullest)) = disks.iter().rev().max_by_key(|(_, usage)| usage.millionths() / 1_000) else {
        return ["Disk space", "Fullest node"].map(|name| Tile::new(name, Cell::new("unknown"), "not measured yet"));
    };
    let scope = match disks.len() == members.len() {
        true => String::new(),
        false => format!(" on {} of {} nodes", disks.len(), members.len()),
    };
    [
        total.tile(
            "Disk space",
            &format!("{} used, {} free{scope}", units::bytes(total.used), units::bytes(total.free)),
        ),
        fullest.tile("Fullest node", &format!("{}, with {} free", member.label(), units::bytes(fullest.free))),
    ]
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::NodeStatus;
    use quorate_report::test_util::{member, status};

    use super::*;
    use crate::console::page::{Element, Panel};

    #[test]
    fn shared_file_system_counts_once_and_the_reserve_is_not_free() {
        let mut members = vec![member(4, Err(String::new()))];
        let mut activity = BTreeMap::new();
        for (n, file_system, disk_free) in [(1, "a", 310), (2, "a", 310), (3, "b", 10)] {
            members.push(member(n, Ok(NodeStatus { disk_free, disk_reserve: 10, ..status() })));
            let file_system = Some(file_system.to_owned());
            activity.insert(
                NodeId::new(n),
                NodeActivity { samples: Vec::new(), disk_used: Some(410 - disk_free), file_system },
            );
        }
        let html = Panel::new("", vec![Element::Tiles(tiles(&members, &activity).into())]).to_string();
        for part in [">62%<", "500 B used, 300 B free on 3 of 4 nodes", "bad\">100%<", "n3, with 0 B free"] {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
