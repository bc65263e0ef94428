//! A fault that kills a process just before or after one kind of write of its control thread.
//!
//! A random crash would almost never fall between two of these writes. The fault therefore sets a crash point, which
//! waits until any node is about to make such a write.

use quorate_protocol::control::{ControlOutput, ControlRecord};

use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::options::{Fault, Overrides, SimOptions};
use crate::process;
use crate::rng::SimRng;

/// The number of kinds of writes: one for each [`ControlRecord`], and the four outputs that write something else.
pub const WRITE_KINDS: usize = ControlRecord::ALL.len() + 4;
/// The kinds that a node writes only when it leaves or discards its items, which is often after the faults have ended.
const RARE_KINDS: [usize; 2] = [ControlRecord::FeedClosed as usize, WRITE_KINDS - 1];

/// The side of a write on which a process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Before,
    After,
}

/// A crash that waits for its write.
#[derive(Debug)]
pub(crate) struct CrashPoint {
    /// The kind of write, below [`WRITE_KINDS`].
    kind: usize,
    moment: Moment,
    /// The number of such writes that are let through first.
    skipped: u64,
}

/// Adds the fault to half of the runs that have crashes.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let is_suitable = overrides.faults.is_none() && options.bug.is_none() && options.impaired_node.is_none();
    let has_crashes = options.nemesis.kinds.contains(&Fault::Crash);
    if is_suitable && has_crashes && SimRng::new(options.seed, "crash points").chance(500_000) {
        options.nemesis.kinds.push(Fault::CrashAtWrite);
    }
}

/// Injects [`Fault::CrashAtWrite`].
pub(crate) fn add(sim: &mut SimCluster) {
    let rng = &mut sim.nemesis_rng;
    let kind = rng.index(WRITE_KINDS);
    let moment = rng.pick(&[Moment::Before, Moment::After]);
    let skipped = rng.pick(&[0, 0, 1, 3]);
    let point = CrashPoint { kind, moment, skipped: if RARE_KINDS.contains(&kind) { 0 } else { skipped } };
    // A node would otherwise crash at the same write again and again.
    if sim.crash_points.iter().all(|earlier| earlier.kind != kind) {
        sim.crash_points.push(point);
    }
}

/// Removes the crash points when the faults end, except those that would otherwise seldom be reached.
pub(crate) fn end(sim: &mut SimCluster) {
    sim.crash_points.retain(|point| RARE_KINDS.contains(&point.kind));
}

/// Returns whether `output` writes to the disk.
pub(crate) fn is_write(output: &ControlOutput) -> bool {
    (0..WRITE_KINDS).any(|kind| is_of_kind(output, kind))
}

fn is_of_kind(output: &ControlOutput, kind: usize) -> bool {
    let position = match output {
        ControlOutput::Persist(records) => return records.iter().any(|(record, _)| *record as usize == kind),
        ControlOutput::RaiseFormat(_) => 0,
        ControlOutput::StoreReplicaConfigs(_) => 1,
        ControlOutput::CreatePartitions(_) => 2,
        ControlOutput::DropItems => 3,
        _ => return false,
    };
    kind == ControlRecord::ALL.len() + position
}

/// Removes the crash point that `output` has reached, if any, and returns its moment.
pub(crate) fn take(sim: &mut SimCluster, output: &ControlOutput) -> Option<Moment> {
    let at = sim.crash_points.iter().position(|point| is_of_kind(output, point.kind))?;
    if sim.crash_points[at].skipped > 0 {
        sim.crash_points[at].skipped -= 1;
        return None;
    }
    let point = sim.crash_points.remove(at);
    sim.stats.crashes_at_writes[point.kind] += 1;
    Some(point.moment)
}

/// Kills a process at the write `output`, and schedules its restart.
pub(crate) fn crash(sim: &mut SimCluster, node_idx: u16, output: &ControlOutput) {
    let kinds: Vec<_> = (0..WRITE_KINDS).filter(|kind| is_of_kind(output, *kind)).collect();
    process::stop(sim, node_idx, &format!("killed at a write of the kinds {kinds:?}"));
    let delay = sim.nemesis_rng.between(1, 300) * MS;
    sim.events.push(sim.now + delay, SimEvent::Start { node: node_idx });
}
