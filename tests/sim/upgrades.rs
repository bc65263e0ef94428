//! Rolling upgrades, rollbacks and `quorate cluster enable-formats`, and the checks of `Checker::Formats`.
//!
//! A run with `Fault::RollBack` starts with a mix of this release and the previous one. An administrator upgrades the
//! nodes and repeats the command until it completes, while the nemesis rolls nodes back.
//!
//! # Limitations
//!
//! The previous release is this one, limited to the older level. At most one node per run returns to an unprepared
//! disk, and none is cloned: see the exception to I22 (new formats reach only prepared nodes).

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatPhase, SessionFormats};
use quorate_protocol::ring::ClusterMetadata;

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::control::{self, ControlInput};
use crate::event::{MS, SimEvent};
use crate::network::{LinkId, LinkKind};
use crate::node::SimNode;
use crate::rng::SimRng;
use crate::{links, process};

const OLD: FormatLevel = FormatLevel::OLDEST;
const NEW: FormatLevel = FormatLevel::LATEST;
/// The longest time that the administrator takes to visit every node once.
const ROUND_NS_MAX: u64 = 200 * MS;

/// The state of the administrator who upgrades the cluster.
#[derive(Debug)]
pub(crate) struct Upgrade {
    rng: SimRng,
    /// The requests that the running command has yet to send.
    requests: VecDeque<Request>,
    has_restored_disk: bool,
}

/// One request of the command, on the session that it opened for its check.
#[derive(Debug)]
struct Request {
    node_idx: u16,
    incarnation: u32,
    /// The phase to apply, or `None` to confirm that the process still runs.
    phase: Option<FormatPhase>,
}

impl Upgrade {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: SimRng::new(seed, "upgrades"), requests: VecDeque::new(), has_restored_disk: false }
    }
}

/// Puts a cluster that has not started yet into the middle of a rolling upgrade.
pub(crate) fn start(sim: &mut SimCluster) {
    for node in &mut sim.nodes {
        node.supported_level = sim.upgrade.rng.pick(&[OLD, NEW]);
    }
    sim.events.push(100 * MS, SimEvent::UpgradeTick);
}

/// Takes the administrator's next step.
pub(crate) fn tick(sim: &mut SimCluster) {
    if sim.phase != RunPhase::Load {
        return;
    }
    let members = || (0..).zip(&sim.nodes).filter(|(_, node)| !node.removed);
    if let Some(request) = sim.upgrade.requests.pop_front() {
        send(sim, &request);
    } else if let Some((node_idx, _)) = members().find(|(_, node)| node.supported_level == OLD) {
        if sim.upgrade.rng.chance(200_000) {
            restart(sim, node_idx, NEW, MS);
        }
    } else if members().all(|(_, node)| node.running)
        && members().any(|(_, node)| node.metadata.formats().enabled() < NEW)
    {
        let to_all =
            |phase| members().map(move |(node_idx, node)| Request { node_idx, incarnation: node.incarnation, phase });
        let phases = [Some(FormatPhase::Prepare(NEW)), None, Some(FormatPhase::Enable(NEW))];
        sim.upgrade.requests = phases.into_iter().flat_map(to_all).collect();
        if sim.options.bug == Some(SimBug::EnableBeforeAllPrepared) {
            sim.upgrade.requests.make_contiguous().sort_by_key(|request| request.node_idx);
        }
    }
    let after = sim.upgrade.rng.between(1, ROUND_NS_MAX / u64::from(sim.options.nodes));
    sim.events.push(sim.now + after, SimEvent::UpgradeTick);
}

fn send(sim: &mut SimCluster, request: &Request) {
    let node = &sim.nodes[usize::from(request.node_idx)];
    let is_killed = sim.upgrade.rng.chance(100_000 / u32::from(sim.options.nodes));
    if is_killed || node.incarnation != request.incarnation {
        return sim.upgrade.requests.clear();
    }
    let Some(phase) = request.phase else { return };
    control::submit(sim, request.node_idx, ControlInput::EnableFormats(phase));
    // The command ends if it gets no reply.
    let node = &sim.nodes[usize::from(request.node_idx)];
    if node.incarnation != request.incarnation || node.metadata.formats().apply(phase) != Ok(node.metadata.formats()) {
        return sim.upgrade.requests.clear();
    }
    sim.stats.formats_enabled += u64::from(sim.upgrade.requests.is_empty());
}

/// Restarts a node on the older release. A prepared node needs an earlier disk for that, and may keep its release.
pub(crate) fn roll_back(sim: &mut SimCluster, node_idx: u16, duration_ns: u64) {
    let at = usize::from(node_idx);
    if sim.nodes[at].metadata.formats().prepared() == OLD {
        // Otherwise the administrator would rarely get ahead of the nemesis.
        if sim.upgrade.rng.chance(300_000) {
            restart(sim, node_idx, OLD, duration_ns);
        }
    } else if !std::mem::replace(&mut sim.upgrade.has_restored_disk, true) {
        let node = &mut sim.nodes[at];
        node.metadata = Arc::new(ClusterMetadata::clone(&node.metadata).without_formats());
        node.disk.boot_record.edit_metadata(ClusterMetadata::without_formats);
        Arc::make_mut(&mut node.view).formats = node.metadata.formats();
        let release = sim.upgrade.rng.pick(&[OLD, NEW]);
        restart(sim, node_idx, release, duration_ns);
    }
}

/// Gives the disk of a starting node the levels of its previous one. Only [`roll_back`] returns to an unprepared disk.
pub(crate) fn keep_formats(sim: &mut SimCluster, node_idx: u16) {
    let node = &mut sim.nodes[usize::from(node_idx)];
    if sim.options.has_upgrade() {
        node.disk.boot_record.edit_metadata(|stored| stored.with_formats(node.metadata.formats()));
    }
}

/// Upgrades the nodes that still run the older release.
pub(crate) fn heal(sim: &mut SimCluster) {
    if !sim.options.has_upgrade() {
        return;
    }
    for node_idx in 0..sim.options.nodes {
        if sim.nodes[usize::from(node_idx)].supported_level < NEW {
            restart(sim, node_idx, NEW, MS);
        }
    }
}

fn restart(sim: &mut SimCluster, node_idx: u16, level: FormatLevel, after_ns: u64) {
    process::stop(sim, node_idx, &format!("the release of level {level} is installed"));
    let node = &sim.nodes[usize::from(node_idx)];
    let stored = encode(sim, node, &node.metadata);
    sim.nodes[usize::from(node_idx)].supported_level = level;
    check_readable(sim, node_idx, &stored);
    sim.stats.rollbacks += u64::from(level == OLD);
    sim.events.push(sim.now + after_ns, SimEvent::Start { node: node_idx });
}

fn encode(sim: &SimCluster, writer: &SimNode, metadata: &ClusterMetadata) -> Vec<u8> {
    match sim.options.bug {
        Some(SimBug::WriteNewFormatEarly) => {
            let formats = metadata.formats().apply(FormatPhase::Prepare(writer.supported_level));
            metadata.clone().with_formats(formats.expect("any level can be prepared")).to_record()
        }
        _ => metadata.to_record(),
    }
}

fn check_readable(sim: &mut SimCluster, node_idx: u16, record: &[u8]) {
    let metadata = ClusterMetadata::from_record(record).expect("the record is valid");
    if sim.nodes[usize::from(node_idx)].supported_level < metadata.formats().prepared() {
        let message = format!("n{} runs the older release, but got metadata of a newer level", node_idx + 1);
        sim.report_violation(Checker::Formats, message);
    }
}

/// Returns metadata as its receiver decodes it, or `None` if the sender's level rules out a session between them.
pub(crate) fn transfer(
    sim: &mut SimCluster,
    from: u16,
    to: u16,
    metadata: &ClusterMetadata,
) -> Option<ClusterMetadata> {
    metadata.formats().check_new_session(session_with(sim, to, LinkKind::Control)).ok()?;
    let record = encode(sim, &sim.nodes[usize::from(from)], metadata);
    check_readable(sim, to, &record);
    Some(ClusterMetadata::from_record(&record).expect("the record is valid"))
}

fn session_with(sim: &SimCluster, peer: u16, kind: LinkKind) -> SessionFormats {
    let peer = &sim.nodes[usize::from(peer)];
    SessionFormats {
        supported: peer.supported_level,
        prepared: peer.metadata.formats().prepared(),
        is_data: kind != LinkKind::Control,
    }
}

/// Returns whether the format gates at both ends admit a new connection.
pub(crate) fn admits(sim: &SimCluster, route: LinkId) -> bool {
    let admits = |node_idx: u16, peer| {
        sim.nodes[usize::from(node_idx)]
            .metadata
            .formats()
            .check_new_session(session_with(sim, peer, route.kind))
            .is_ok()
    };
    admits(route.requester, route.responder) && admits(route.responder, route.requester)
        || sim.options.bug == Some(SimBug::SkipFormatGate)
}

/// Closes the connections that a node's new levels rule out, and retries those that the earlier ones did.
pub(crate) fn handle_raised(sim: &mut SimCluster, node_idx: u16, before: ClusterFormats) {
    let formats = sim.nodes[usize::from(node_idx)].metadata.formats();
    sim.log(|| format!("n{} has {formats:?}", node_idx + 1));
    for peer in (0..sim.options.nodes).filter(|peer| *peer != node_idx) {
        for route in LinkId::both(node_idx, peer).into_iter().chain(LinkId::both(peer, node_idx)) {
            if formats.check_open_session(before, session_with(sim, peer, route.kind)).is_err() {
                links::break_link(sim, route, MS);
            }
            check_link(sim, route);
        }
    }
    links::dial_all_peers(sim, node_idx);
}

/// Checks that neither end of an open connection may send what the other cannot read or must not store.
pub(crate) fn check_link(sim: &mut SimCluster, route: LinkId) {
    for (from, to) in [(route.requester, route.responder), (route.responder, route.requester)] {
        let sender = sim.nodes[usize::from(from)].metadata.formats();
        let receiver = session_with(sim, to, route.kind);
        let is_unsafe =
            receiver.supported < sender.prepared() || receiver.is_data && receiver.prepared < sender.enabled();
        if is_unsafe && sim.network.link(route).alive {
            let message = format!("n{} with {sender:?} is connected to n{} with {receiver:?}", from + 1, to + 1);
            sim.report_violation(Checker::Formats, message);
        }
    }
}
