//! Two processes of one node at once: its disk was cloned, and both copies run.
//!
//! Both have one certificate, one node id and one disk id; only the boot generation differs. The twin runs on an
//! address of its own, so peers, who dial the roster's address, never dial it; it dials them, and clients may come to
//! it. A peer lets in one process of a node only, whichever came first (`server::cluster::authorize`):
//!
//! ```text
//!   n2  ----- connected ----->  n1        n2' --x refused--> n1
//!   n2  --x (cut, resting) --x  n3        n2' -- let in ---> n3      n2 is refused there when it comes back
//! ```
//!
//! So a quorum may hold a copy on either disk under one name. Whichever process ends, what only its disk held is gone:
//! it counts as a damaged owner, and is inflicted where one more may be. What must hold wherever who was let in: no dot
//! has two values, siblings are exact, what W *other* owners confirmed is kept and read, and all converge once one is
//! gone.
//!
//! *Caveats.* What must hold without the twin, and cannot with it: a copy under the shared name is on one of two disks,
//! so it says nothing about the answers of the other. For items of such a node the checkers count the other owners'
//! copies only, and expect neither monotonic reads nor few siblings.

use crate::cluster::SimCluster;
use crate::event::{FaultRevert, MS, SimEvent};
use crate::node::SimNode;
use crate::{damage, process};

/// Clones a node's disk, and starts a second process on the copy.
pub(crate) fn start(sim: &mut SimCluster, original_idx: u16, duration_ns: u64) {
    if sim.cloned_node.is_some() || !damage::try_damage(sim, original_idx) {
        return;
    }
    let clone_idx = sim.clone_index();
    let keep_clone = sim.nemesis_rng.chance(500_000);
    sim.log(|| format!("n{} is the second process of n{}, on a copy of its disk", clone_idx + 1, original_idx + 1));
    let original = &mut sim.nodes[usize::from(original_idx)];
    original.cloned = true;
    let (cluster_state, image, kernel_boot) =
        ((original.view.clone(), original.metadata.clone()), original.disk.committed_image(), original.kernel_boot);
    let shards = u16::try_from(original.shards.len()).expect("at most 4 shards");
    let mut clone = SimNode::new(cluster_state, shards, &mut sim.nemesis_rng, sim.options.nemesis.clock_skew_ms_max);
    // Whole machines are cloned, too: nothing on the disk tells which is the first, but what could be told of the
    // first one, as that it is a copy, can be told of both.
    let boot_record = original.disk.boot_record.clone();
    drop(clone.disk.replace(image));
    clone.disk.boot_record = boot_record;
    clone.kernel_boot = kernel_boot;
    clone.damaged_at = Some(sim.now);
    clone.cloned = true;
    clone.corrupt = original.corrupt;
    clone.incarnation = sim.clone_incarnation;
    sim.nodes.push(clone);
    sim.cloned_node = Some(original_idx);
    sim.stats.clones += 1;
    sim.oracle
        .items
        .iter_mut()
        .filter(|item| item.owners.contains(&original_idx))
        .for_each(|item| item.rmw_sessions = None);
    process::start(sim, clone_idx);
    sim.events.push(sim.now + duration_ns, SimEvent::RevertFault(FaultRevert::ClonedNode { keep_clone }));
}

/// Returns whether a read at this process can be answered solely by a disk that the purge horizon does not wait for.
///
/// That is a cloned or removed node with R = 1, a limit that `src/docs/deletes.md` states. Such a node cannot tell its
/// situation from one in which all other members are down, and there it has to serve the read.
pub(crate) fn may_read_purged(sim: &SimCluster, node_idx: u16) -> bool {
    // A twin that has ended since is no node any more.
    let is_cloned = sim.nodes.get(usize::from(node_idx)).is_none_or(|node| node.cloned);
    sim.options.r == 1 && (is_cloned || sim.declared_dead == Some(node_idx))
}

/// One of the two processes ends for good. With `keep_clone` it is the original: the node goes on with the copy.
pub(crate) fn stop(sim: &mut SimCluster, keep_clone: bool) {
    let Some(original_idx) = sim.cloned_node else { return };
    let clone_idx = sim.clone_index();
    process::stop(sim, clone_idx, "one process of the node is enough");
    let clone = sim.nodes.pop().expect("the twin is the last of the nodes while there is one");
    sim.clone_incarnation = clone.incarnation + 1;
    sim.cloned_node = None;
    sim.nodes[usize::from(original_idx)].damaged_at = Some(sim.now);
    if !keep_clone {
        return;
    }
    process::stop(sim, original_idx, "its second process takes its place");
    let original = &mut sim.nodes[usize::from(original_idx)];
    drop(original.disk.replace(clone.disk.committed_image()));
    original.corrupt |= clone.corrupt;
    sim.events.push(sim.now + MS, SimEvent::Start { node: original_idx });
}
