//! What a change would move, as a table. Nothing is contacted here.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::ensure;
use quorate_protocol::ring::{Charter, Layout, is_too_coarse};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::NodeStatus;

use super::super::output::Colours;
use super::super::text_table::{Cell, Column, Table};
use super::super::{output, units};
use super::data_loss;
use super::label::{label_of, labels_of};
use super::members::Told;

const COLUMNS: [Column; 6] = [
    Column::text("NODE", 0),
    Column::number("WEIGHT", 4),
    Column::number("PARTITIONS", 0),
    Column::number("RECEIVES", 1),
    Column::number("GIVES", 2),
    Column::text("DISK AFTER", 3),
];

/// What a node takes in while it serves, bytes: for saying how long a change takes, about. `cluster progress` measures.
const RECEIVED_PER_SECOND: u64 = 20 << 20;

/// What a change does to a node.
struct Share {
    before: usize,
    after: usize,
    receives: usize,
    bytes: u64,
    more_bytes: u64,
}

impl Share {
    fn of(node: NodeId, now: &Layout, next: &Layout, sizes: &BTreeMap<PartitionId, u64>) -> Self {
        let size = |partition: &PartitionId| sizes.get(partition).copied().unwrap_or_default();
        let owned: Vec<PartitionId> = next.owned_by(node).collect();
        let new: Vec<PartitionId> = owned.iter().copied().filter(|at| !now.is_owner(*at, node)).collect();
        Self {
            before: now.owned_by(node).count(),
            after: owned.len(),
            receives: new.len(),
            bytes: owned.iter().map(size).sum(),
            more_bytes: new.iter().map(size).sum(),
        }
    }
}

/// What would move, by what members have told; an error when there is no room for it.
pub(super) fn plan(now: &Charter, next: &Charter, told: &BTreeMap<NodeId, Told>) -> anyhow::Result<String> {
    let members = next.roster();
    let mut sizes: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for copy in told.values().filter_map(|told| told.moves.as_ref()).flat_map(|moves| &moves.copies) {
        let size = sizes.entry(copy.partition).or_default();
        *size = copy.bytes.max(*size);
    }
    let (before, after) = (now.layout(), next.layout());
    let (mut rows, mut moved, mut moved_bytes, mut most_bytes) = (Vec::new(), 0, 0, 0);
    for member in members.members() {
        let share = Share::of(member.id, before, after, &sizes);
        let status = told.get(&member.id).and_then(|told| told.status.as_ref());
        refuse_without_room(&member.name, &share, status)?;
        moved += share.receives;
        moved_bytes += share.more_bytes;
        most_bytes = most_bytes.max(share.more_bytes);
        let label = match now.register().member(member.id) {
            None => format!("{} new", member.name),
            Some(_) if after.leaving().contains(&member.id) => format!("{} leaves", member.name),
            Some(_) => member.name.clone(),
        };
        let gives = share.before + share.receives - share.after;
        let number = |count: usize| if count == 0 { Cell::none() } else { Cell::new(count.to_string()) };
        let free = status.map(|status| format!(" of {} free", units::bytes(status.disk_free + status.stored_bytes)));
        rows.push(vec![
            Cell::new(label),
            Cell::new(member.weight.to_string()),
            Cell::new(format!("{} -> {}", share.before, share.after)),
            number(share.receives),
            number(gives),
            Cell::new(units::bytes(share.bytes) + &free.unwrap_or_default()),
        ]);
    }
    let (lines, _) = Table::new(&COLUMNS, rows).lines(output::width(), Colours::of_stdout());
    let mut text = format!("layout {} -> {}\n{}\n", before.id(), after.id(), lines.join("\n"));
    let time = Duration::from_secs(most_bytes / RECEIVED_PER_SECOND + 1);
    writeln!(
        text,
        "{moved} of {} copies move, the fewest possible: {}, about {} at {}/s for each node.\nEvery \
         partition keeps its copies all the time.",
        after.parameters().partitions as usize * after.crew_size(),
        units::bytes(moved_bytes),
        units::age(time),
        units::bytes(RECEIVED_PER_SECOND)
    )?;
    text.push_str(&warnings(now, next, told));
    Ok(text)
}

/// What else an administrator should know before saying yes.
fn warnings(now: &Charter, next: &Charter, told: &BTreeMap<NodeId, Told>) -> String {
    let layout = next.layout();
    let (partitions, copies, wanted) =
        (layout.parameters().partitions, layout.crew_size(), usize::from(layout.parameters().replicas));
    let mut text = String::new();
    let mut add = |line: String| text.extend([line, "\n".to_owned()]);
    if copies < wanted {
        add(format!("{copies} nodes have {copies} copies of everything, not {wanted}, until there are more nodes"));
    }
    if is_too_coarse(partitions, layout.parameters().replicas, layout.nodes().len()) {
        add(format!(
            "{partitions} partitions are few for {} nodes: shares cannot follow the weights; a cluster with more of \
             them has to be made anew",
            layout.nodes().len()
        ));
    }
    if layout.is_paused() {
        add("the cluster is paused, and stays so: nothing begins to move before `quorate cluster resume`".to_owned());
    }
    let was_here = |node: &NodeId| now.register().gone(*node).is_none();
    for (node, _) in data_loss::given_up(next.register()).filter(|(node, _)| was_here(node)) {
        // Who is dead says nothing, and nobody else knows what it kept.
        let Some(status) = told.get(&node).and_then(|told| told.status.as_ref()) else { continue };
        add(format!(
            "{} answers, and keeps {} partitions and {} hints for others; without --dead it gives them away first",
            label_of(next.register(), node),
            status.partitions,
            status.hints
        ));
    }
    let was_accepted = |node: &NodeId| now.register().gone(*node).is_some_and(|gone| gone.accept_loss);
    let accepted = data_loss::given_up(next.register()).filter(|(node, gone)| gone.accept_loss && !was_accepted(node));
    let accepted: Vec<NodeId> = accepted.map(|(node, _)| node).collect();
    if !accepted.is_empty() {
        add(format!("what only {} had is lost, and that is accepted", labels_of(next.register(), accepted)));
    }
    text
}

fn refuse_without_room(name: &str, share: &Share, status: Option<&NodeStatus>) -> anyhow::Result<()> {
    let Some(status) = status else { return Ok(()) };
    let room = status.disk_free.saturating_sub(status.disk_reserve);
    ensure!(
        share.more_bytes <= room,
        "nothing was changed: {name} has room for {} and is to get {}; give it a larger disk, or a smaller --weight",
        units::bytes(room),
        units::bytes(share.more_bytes)
    );
    Ok(())
}
