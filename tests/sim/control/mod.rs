//! The driver of each node's [`Control`]. The counterpart of `server::control`.
//!
//! The driver decides nothing. It stores the records on the simulated disk, carries the messages, and shows the outputs
//! to the checkers. A write takes no time, unless the disk hangs.
//!
//! | Module | Contents |
//! |---|---|
//! | `inputs`, `outputs` | The two halves of the driver |
//! | `startup` | The checks of the disk that precede the state machine |
//! | `ticks` | The timers, and the pace of purge epochs |
//! | `polls` | The rounds of polling, and the status reports from which healing decides |
//! | `seeds` | The requests of a node that rejoins or is quarantined |
//! | `operator` | The operator, who joins nodes and follows the advice of a node that has stopped |

mod inputs;
pub(crate) mod operator;
mod outputs;
pub(crate) mod polls;
pub(crate) mod seeds;
mod startup;
pub(crate) mod ticks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_protocol::control::{
    Control, ControlOutput, ControlReport, ControlSnapshot, Poller, ReportRound, ShardUpdate,
};
use quorate_protocol::types::{BootGeneration, NodeId};

pub(crate) use self::inputs::{ControlInput, MetadataKind};
pub(crate) use self::outputs::send_metadata;
pub(crate) use self::startup::start;
use crate::cluster::SimCluster;
use crate::event::SimEvent;
use crate::network::ControlMessage;

/// The control thread of a simulated process.
#[derive(Debug)]
pub(crate) struct ControlProcess {
    pub(crate) control: Control,
    /// The latest snapshot that `control` has published.
    pub(crate) snapshot: Arc<ControlSnapshot>,
    pub(crate) started_at: u64,
    generation: BootGeneration,
    /// Whether the previous process of a member did not shut down cleanly.
    unclean_start: bool,
    inbox: VecDeque<ControlInput>,
    /// The write that waits for a disk that hangs.
    stalled_write: Option<ControlOutput>,
    /// The reply to the current input, which follows its outputs.
    reply: Option<Reply>,
    /// The updates that wait for the start of the shards.
    early_updates: Vec<ShardUpdate>,
    links: BTreeSet<NodeId>,
    /// The answers of the shards to the latest request for reports, while there is one.
    reports: Option<(ReportRound, BTreeMap<u16, ControlReport>)>,
    /// Whether the current input consists of such reports.
    is_handling_reports: bool,
    poller: Poller,
    ticks: usize,
}

/// The answer to another member.
#[derive(Debug)]
enum Reply {
    Frame(ControlMessage),
    Metadata(u16),
}

/// Passes an input to a node's control thread, if the node has a process.
pub(crate) fn submit(sim: &mut SimCluster, node_idx: u16, input: ControlInput) {
    if let Some(process) = &mut sim.nodes[usize::from(node_idx)].process {
        process.inbox.push_back(input);
        run(sim, node_idx);
    }
}

/// Passes an input to a node's current process after a delay.
fn submit_later(sim: &mut SimCluster, node_idx: u16, delay_ns: u64, input: ControlInput) {
    let incarnation = sim.nodes[usize::from(node_idx)].incarnation;
    sim.events.push(sim.now + delay_ns, SimEvent::ControlInput { node: node_idx, incarnation, input: Box::new(input) });
}

/// Executes outputs and handles inputs until none remain, the process stops or its disk hangs.
fn run(sim: &mut SimCluster, node_idx: u16) {
    loop {
        let node = &mut sim.nodes[usize::from(node_idx)];
        let Some(process) = node.process.as_mut().filter(|_| node.paused_until <= sim.now) else { return };
        if let Some(output) = process.stalled_write.take().or_else(|| process.control.next_output()) {
            if crate::crash_points::is_write(&output) && node.disk.hangs_at(sim.now) {
                process.stalled_write = Some(output);
                return;
            }
            outputs::execute(sim, node_idx, &output);
        } else if let Some(reply) = process.reply.take() {
            outputs::send_reply(sim, node_idx, reply);
        } else if let Some(input) = process.inbox.pop_front() {
            inputs::apply(sim, node_idx, input);
        } else if let Some(change) = node.pending_change.take_if(|_| node.running) {
            inputs::apply(sim, node_idx, ControlInput::Change(change));
        } else {
            return;
        }
    }
}

fn process_of(sim: &mut SimCluster, node_idx: u16) -> &mut ControlProcess {
    sim.nodes[usize::from(node_idx)].process.as_mut().expect("the node has a process")
}

/// Records a shard's answer to a request for reports, and passes the answers on once all shards have given one.
pub(crate) fn handle_report(sim: &mut SimCluster, node_idx: u16, shard: u16, round: ReportRound) {
    // A node that left while its clone runs would take the clone's copies with it.
    let may_leave = sim.cloned_node.is_none();
    let node = &mut sim.nodes[usize::from(node_idx)];
    let now = node.clocks(sim.now);
    let (Some(process), Some(state)) = (&mut node.process, &node.shards[usize::from(shard)].shard) else { return };
    let Some((_, reports)) = process.reports.as_mut().filter(|(requested, _)| *requested == round) else { return };
    let report = state.control_report(now);
    reports.insert(shard, ControlReport { has_left: report.has_left && may_leave, ..report });
    if let Some((_, reports)) = process.reports.take_if(|(_, reports)| reports.len() == node.shards.len()) {
        submit(sim, node_idx, ControlInput::Reports(round, reports.into_values().collect()));
    }
}
