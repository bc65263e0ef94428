//! The conditions of `/readyz`.
//!
//! A load balancer takes a ready node to mean that it can serve a request. A rollout takes it to mean that the next
//! node may be stopped. A node is therefore ready only if it also does its part for the other members' requests: it
//! counts toward read quorums and votes, and they have connected to it since it started. The exception is a node that
//! cannot verify some of its partitions until a member returns, which may take days.
//!
//! The quorum condition is met by any one partition. Otherwise two failures in a large cluster would take every node
//! out of service, although most partitions and all sloppy writes are unaffected. The nodes of a site that is cut off
//! do fail it, however many they are, so that a load balancer turns to another site.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_config::ServerConfig;
use quorate_protocol::epoch::Verification;
use quorate_protocol::membership::MemberState;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Instant, NodeId, QuorumSize};
use quorate_protocol::view::View;
use quorate_protocol::wire::{NodeComponent, PeerStatus};
use quorate_shard::DiskLevel;
use quorate_transport::Link;

use crate::peers::membership::state_name;
use crate::startup_phase::NodePhase;
use crate::status::handles::NodeHandles;

/// Maximum time for which a starting node waits for a running member to connect, so that one faulty member cannot keep
/// it out of service. It covers the idle timeout of the previous process's connections and two reconnect attempts.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(30);

/// The progress of a node's startup and shutdown, as far as it affects readiness.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// The reason why the latest attempt to rejoin through the seeds failed.
    rejoin_error: Mutex<Option<String>>,
    /// The time at which the node began to connect to the other members.
    connecting_since: OnceLock<Instant>,
    /// Whether the node has been ready. From then on, the restart of another member does not affect it.
    was_ready: AtomicBool,
    /// Whether `quorate dev` has created its access keys and buckets. A production node ignores it.
    is_set_up: AtomicBool,
    draining: Arc<AtomicBool>,
}

impl Readiness {
    /// Records why the node cannot rejoin. Returns whether the reason has changed.
    pub(crate) fn set_rejoin_error(&self, error: &str) -> bool {
        let mut latest = self.rejoin_error.lock();
        latest.replace(error.to_owned()).as_deref() != Some(error)
    }

    pub(crate) fn start_connecting(&self, now: Instant) {
        self.connecting_since.get_or_init(|| now);
    }

    /// Returns the time for which the node has been connecting to the other members.
    pub(crate) fn connecting_for(&self, now: Instant) -> Duration {
        self.connecting_since.get().map_or(Duration::ZERO, |since| now.since(*since))
    }

    pub(crate) fn finish_setup(&self) {
        self.is_set_up.store(true, Ordering::Release);
    }

    /// Makes the node fail `/readyz` and close each HTTP connection after its next response. It keeps serving.
    pub(crate) fn start_drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Returns the flag that [`Self::start_drain`] sets.
    pub(crate) fn drain_flag(&self) -> Arc<AtomicBool> {
        self.draining.clone()
    }

    fn waiting_reason(&self, config: &ServerConfig) -> String {
        let phase = NodePhase::without_cluster(config);
        match &*self.rejoin_error.lock() {
            _ if phase == NodePhase::Waiting => {
                format!("it is {phase}; if it is a member that lost its disk, set `seeds` instead, so that it rejoins")
            }
            Some(error) => format!("it is {phase}; cannot rejoin through the seeds: {error}"),
            None => format!("it is {phase}"),
        }
    }
}

/// Returns the reason why the node is not ready, if any. `peers` is the recent status of the other members.
pub(crate) fn check(handles: &NodeHandles, peers: &[PeerStatus]) -> Result<(), String> {
    let state = &handles.readiness;
    if state.draining.load(Ordering::Relaxed) {
        return Err("it is shutting down".to_owned());
    }
    if handles.local.mode.is_development() && !state.is_set_up.load(Ordering::Acquire) {
        return Err("`quorate dev` is still setting up the cluster".to_owned());
    }
    check_health(handles)?;
    let view = handles.cluster.view().ok_or_else(|| state.waiting_reason(&handles.local.config))?;
    let since = state.connecting_since.get().ok_or("its shards are starting")?;
    check_data(handles, &view, peers)?;
    if handles.inboxes.cached_reports().any(|(_, report)| report.has_unchecked_copies) {
        return Err("it did not shut down cleanly, and is comparing its data with the reachable owners".to_owned());
    }
    check_host(handles)?;
    check_quorum(&view, peers)?;
    if handles.access.is_suspended() || handles.is_fetching_access_policy() {
        return Err("it is fetching the access policy from the other members".to_owned());
    }
    if !state.was_ready.load(Ordering::Relaxed) && handles.local.clock.instant().since(*since) < CONNECT_WAIT_MAX {
        let connecting = peers.iter().filter(|peer| is_connecting(handles, peer));
        let names: Vec<&str> = connecting.map(|peer| peer.name.as_str()).collect();
        if !names.is_empty() {
            return Err(format!("waiting for the connections to and from {}", names.join(", ")));
        }
    }
    state.was_ready.store(true, Ordering::Relaxed);
    Ok(())
}

/// Checks for essential faults. Replicas receive the same writes, so a write stall counts only if most members have
/// none. Otherwise a burst of writes would take all nodes out of service.
fn check_health(handles: &NodeHandles) -> Result<(), String> {
    let fault = handles.health.state().faults.into_iter().find(|fault| match fault.component {
        NodeComponent::Compactions => handles.findings.is_write_stall_local(&handles.cluster, fault.duration),
        component => component.is_essential(),
    });
    fault.map_or(Ok(()), |fault| Err(fault.to_string()))
}

/// Checks that all of the node's partitions count toward read quorums, as far as the running members allow.
fn check_data(handles: &NodeHandles, view: &View, peers: &[PeerStatus]) -> Result<(), &'static str> {
    if !handles.cluster.is_admitted() {
        return Err("this node has an empty or restored data directory and is waiting to learn the purge epoch \
             from other members");
    }
    match handles.cluster.verification() {
        Verification::Verified
            if handles.inboxes.cached_reports().all(|(_, report)| report.unverified_partitions.is_empty()) =>
        {
            Ok(())
        }
        Verification::Resumed | Verification::Fresh => {
            Err("waiting for the other members to confirm that this node's disk was not replaced or rolled back")
        }
        Verification::Verified | Verification::Unsynced | Verification::Lost
            if waits_only_for_down_members(handles, view, peers) =>
        {
            Ok(())
        }
        Verification::Verified | Verification::Unsynced | Verification::Lost => {
            Err("this node may have lost acknowledged writes; it does not count toward read quorums until it has been \
                 compared with all other owners; start any member that is down, and see `quorate status`")
        }
    }
}

/// Returns whether some of the node's partitions are verified, and each of the others has an owner that is down.
///
/// Otherwise a power loss that one member does not survive could keep all the others out of service.
fn waits_only_for_down_members(handles: &NodeHandles, view: &View, peers: &[PeerStatus]) -> bool {
    let unverified: Vec<_> =
        handles.inboxes.cached_reports().flat_map(|(_, report)| report.unverified_partitions.clone()).collect();
    let down: Vec<_> = peers.iter().filter(|peer| peer.liveness == state_name(MemberState::Unreachable)).collect();
    let has_down_owner = |partition| down.iter().any(|peer| view.layout.is_owner(partition, peer.node));
    // On a verified disk, only corrupt partitions are unverified.
    let is_disk_verified = handles.cluster.verification() == Verification::Verified;
    let is_usable = |partition| !has_down_owner(partition) || is_disk_verified && !unverified.contains(&partition);
    // Reports without unverified partitions may predate the discovery of the loss.
    !unverified.is_empty()
        && unverified.iter().copied().all(has_down_owner)
        && view.layout.owned_by(view.me).any(is_usable)
}

fn check_host(handles: &NodeHandles) -> Result<(), String> {
    if let Some(offset_ms) = handles.peers.clocks.excessive_offset_ms(handles.local.clock.now()) {
        let offset = offset_ms.unsigned_abs() / 1_000;
        let limit = HLC_AHEAD_MAX.as_secs();
        return Err(format!(
            "this node's clock differs from most members' by {offset} s (limit {limit} s); correct the system clock"
        ));
    }
    // A node that is merely below its reserve stays ready, since it still serves reads, deletes and replication.
    if handles.disks.data.last().level == DiskLevel::Emergency {
        return Err(handles.disks.data.warning().unwrap_or_default());
    }
    Ok(())
}

/// Checks that the shards would send requests to enough owners of some partition for the default quorums.
pub(crate) fn check_quorum(view: &View, peers: &[PeerStatus]) -> Result<(), String> {
    let is_down = |peer: &&PeerStatus| !peer.connected || peer.liveness == state_name(MemberState::Unreachable);
    let down: Vec<&PeerStatus> = peers.iter().filter(is_down).collect();
    let is_reachable = |owner: &NodeId| down.iter().all(|peer| peer.node != *owner);
    let quorum = QuorumSize::configured(view.read_quorum.max(view.write_quorum), view.replicas())
        .of(view.layout.replica_set_size());
    if view.layout.partitions().any(|partition| view.layout.owners(partition).filter(is_reachable).count() >= quorum) {
        return Ok(());
    }
    let names: Vec<&str> = down.iter().map(|peer| peer.name.as_str()).collect();
    Err(format!("too few reachable members: no partition has a quorum of {quorum}; cannot reach {}", names.join(", ")))
}

/// Returns whether a member appears to be running, but lacks a link to or from this node.
fn is_connecting(handles: &NodeHandles, member: &PeerStatus) -> bool {
    let inbound = handles.peers.reachability.inbound_sessions(member.node);
    match handles.peers.links().get(&member.node).and_then(Link::peer) {
        // A member opens one control link, in addition to those of its shards.
        Some(peer) => {
            !member.connected || inbound <= handles.peers.mesh_to(&peer).targets(0).count() * handles.inboxes.len()
        }
        None => inbound > 0 || member.liveness.is_empty() || member.liveness == state_name(MemberState::Alive),
    }
}
