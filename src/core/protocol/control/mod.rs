//! The decisions of a node as a whole: joining, verification, purging, healing, discarding its data, and leaving.
//!
//! [`Control`] is a state machine without I/O. The server and the simulator each have a *driver*, which passes it the
//! time, the messages of other members, administrators' commands and the reports of the shards, and which executes the
//! resulting [`ControlOutput`]s. Everything else on the node reads the latest [`ControlSnapshot`].
//!
//! # The driver's rules
//!
//! 1. After each input, it executes all outputs in order, before it passes another input.
//! 2. It executes nothing further until a write is fsynced. If a write fails, the process stops.
//! 3. If an input returns a reply, the driver sends that after the outputs.
//!
//! No shard, peer or administrator therefore learns of a state that a crash can undo.
//!
//! # From a node's death to its write-off
//!
//! 1. The failure detectors report the node as unreachable, and one member polls all others (`poller`).
//! 2. After `heal_after`, 15 minutes by default, that member commits a layout in which the node is *out* (`healer`,
//!    with the rules in [`HealingInput`](crate::ring::HealingInput)). The layout spreads by gossip (`metadata`), and
//!    the shards rebuild the node's copies.
//! 3. Once nothing moves, a further layout marks the node as *excused*, and purge epochs end without its report
//!    (`purging`, with the rules in [`PurgeTracker`]).
//! 4. After [`WRITE_OFF_EPOCHS`](crate::purge::WRITE_OFF_EPOCHS) such epochs, each of which lasts at least a twelfth of
//!    `purge_after`, it is *written off*. A third layout records that.
//!
//! A node that returns before its write-off keeps its data, and waits until the members have reinstated it. One that
//! returns later discards its data as soon as the others report complete copies (`purging`). Healing then gives either
//! a share of the partitions again.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `output`, `record`, `snapshot` | The outputs, the stored records and the published state |
//! | `bootstrap` | Creating and joining a cluster |
//! | `rejoin`, `quarantine` | Joining again with an empty disk, through seeds that may have been removed |
//! | `metadata` | Administrators' changes, and the merge of the cluster metadata |
//! | `policy_sync` | Catching up with the access policy after a start |
//! | `verification` | Disk epochs, and whether the node counts toward read quorums |
//! | `purging` | Purge epochs, and the discard of a written-off node's data |
//! | `poller`, `healer` | The choice of the member that heals, and its decisions |
//! | `departure` | Leaving the cluster |
//! | `hooks` | The simulator's shorter waits and injected bugs |

mod bootstrap;
mod departure;
mod healer;
mod hooks;
mod metadata;
mod output;
mod policy_sync;
mod poller;
mod purging;
mod quarantine;
mod record;
mod rejoin;
mod snapshot;
mod verification;

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

pub use self::bootstrap::Bootstrap;
use self::departure::Departure;
use self::healer::Healer;
pub use self::healer::{HealingDecision, HealingJob};
pub use self::hooks::{ControlBug, Hooks};
pub use self::output::{ControlEvent, ControlMessage, ControlOutput, ShardUpdate, StaleRemedy, StopReason};
pub use self::policy_sync::PolicyStatus;
use self::policy_sync::PolicySync;
pub use self::poller::{PollOutcome, PollPlan, PollRound, Poller};
pub use self::quarantine::{Quarantine, Source, Sources};
pub use self::record::{ControlRecord, ControlRecords, RecordError};
pub use self::rejoin::{SeedState, further_addresses};
pub use self::snapshot::ControlSnapshot;
use crate::epoch::{DiskStatus, EpochTracker, Verification};
use crate::formats::FormatLevel;
use crate::purge::{DiskOrigin, PurgeState, PurgeTracker};
use crate::ring::{AddressAnnouncer, ClusterMetadata};
use crate::types::{ClusterId, HostPort, Instant, NodeId, Now};
use crate::view::View;
use crate::wire::ClusterSpec;

/// The interval at which a verified node checks whether a majority loss has ended, which can take days.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The facts about a process that do not change while it runs.
#[derive(Debug, Clone)]
pub struct ControlConfig {
    /// This node.
    pub me: NodeId,
    /// The cluster to which the node's certificate belongs.
    pub cluster: ClusterId,
    /// The address at which the other members reach the node.
    pub advertise: HostPort,
    /// The highest format level that this release supports.
    pub supported_level: FormatLevel,
    /// The results of the checks of the data directory.
    pub disk: DiskStatus,
    /// The simulator's changes. The server uses the default.
    pub hooks: Hooks,
}

/// One shard's answer to [`ControlOutput::RequestReports`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ControlReport {
    /// Whether one of the shard's partitions may lack acknowledged writes.
    pub is_unverified: bool,
    /// Whether a majority of the owners of one of its partitions has lost data, and no administrator accepts that.
    pub has_majority_loss: bool,
    /// Whether the node is leaving the cluster, and the shard has handed over all its data.
    pub has_left: bool,
    /// Whether a watch is reading the shard's feed log, and has not been told that it is closed.
    pub has_feed_readers: bool,
}

/// The number of changes of the view or the verification that precede a request for [`ControlReport`]s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportRound(u64);

/// The state machine that makes the decisions of a node as a whole. See the [module documentation](self).
#[derive(Debug)]
pub struct Control {
    config: ControlConfig,
    /// The state of a member, or `None` while the node waits for a cluster.
    member: Option<MemberState>,
    /// The latest published snapshot.
    snapshot: Arc<ControlSnapshot>,
    epochs: EpochTracker,
    announcer: AddressAnnouncer,
    policy_sync: PolicySync,
    healer: Healer,
    departure: Departure,
    /// The members to which this node's control link is up.
    links: BTreeSet<NodeId>,
    report_round: ReportRound,
    reports_requested_at: Instant,
    /// Whether the latest requested reports show a majority loss.
    has_majority_loss: bool,
    outputs: VecDeque<ControlOutput>,
    has_stopped: bool,
}

/// The part of the state that a node has only once it belongs to a cluster.
#[derive(Debug)]
struct MemberState {
    spec: ClusterSpec,
    metadata: Arc<ClusterMetadata>,
    purge: PurgeTracker,
    /// The purge state that the shards have, or will get when they start.
    purge_state: Option<PurgeState>,
}

impl Control {
    /// Creates the state machine of a process that has read `records` from its data directory.
    ///
    /// The outputs record any loss that `config.disk` suggests, and complete a discard. The driver must keep the
    /// evidence of that loss until it has executed them, and then calls [`Self::start`].
    pub fn new(now: Now, config: ControlConfig, records: &ControlRecords) -> Result<Self, RecordError> {
        let stored = Bootstrap::load(records, config.supported_level)?;
        let epochs = EpochTracker::new(now.instant, &config.disk, &record::epoch_records(records))?;
        let mut control = Self {
            member: None,
            snapshot: Arc::default(),
            epochs,
            announcer: AddressAnnouncer::new(config.me, config.advertise.clone()),
            policy_sync: PolicySync::default(),
            healer: Healer::default(),
            departure: Departure::new(now.instant, records),
            links: BTreeSet::new(),
            report_round: ReportRound::default(),
            reports_requested_at: now.instant,
            has_majority_loss: false,
            outputs: VecDeque::new(),
            has_stopped: false,
            config,
        };
        control.resume_verification(now, records);
        if let Some(Bootstrap { spec, metadata, sources, .. }) = stored {
            // A `FORMAT` file that was lost has been recreated at the lowest level.
            control.emit(ControlOutput::RaiseFormat(metadata.formats().prepared()));
            control.publish(|snapshot| {
                snapshot.policy.is_suspended = true;
                snapshot.quarantine = Quarantine::new(sources);
            });
            let origin = if control.config.disk.moved { DiskOrigin::Replaced } else { DiskOrigin::Resumed };
            let purge_record = control.complete_discard(&metadata, records.get(&ControlRecord::Purge));
            let purge = control.purge_tracker(now, &metadata, origin, purge_record.as_deref())?;
            control.member = Some(MemberState { spec, metadata: Arc::new(metadata), purge, purge_state: None });
            control.flush_purge(now);
        }
        Ok(control)
    }

    /// Starts the shards if the data directory belongs to a cluster. Otherwise the node waits for [`Self::join`] or
    /// [`Self::rejoin`].
    pub fn start(&mut self, now: Now) {
        let Some(metadata) = self.metadata() else { return };
        self.epochs.join(now.instant, others(&metadata, self.config.me), false);
        self.flush_epochs(now);
        if self.config.disk.accept_loss {
            self.end_quarantine();
        }
        match metadata.registry().removal(self.config.me) {
            Some(removal) => self.stop_after_removal(removal.by.clone(), metadata),
            None => self.start_shards(now, false),
        }
    }

    /// Runs the timers. Call this about ten times per second.
    ///
    /// `written` must rise with every record that is written to the data directory.
    pub fn handle_tick(&mut self, now: Now, written: u64) {
        if self.member.is_none() {
            return;
        }
        // The shards can take long to start, so the waits that follow a start begin with the first tick.
        self.healer.record_tick(now.instant);
        self.policy_sync.record_tick(now.instant);
        self.announce_address(now);
        self.poll_links(now);
        self.epochs.handle_tick(now.instant, written);
        self.flush_epochs(now);
        self.publish_purge_summary(now);
        let is_departure_due = self.poll_departure(now);
        let is_loss_check_due =
            self.has_majority_loss && now.instant.since(self.reports_requested_at) >= LOSS_CHECK_INTERVAL;
        if is_departure_due || is_loss_check_due || self.snapshot.verification != Verification::Verified {
            self.reports_requested_at = now.instant;
            self.emit(ControlOutput::RequestReports(self.report_round));
        }
    }

    /// Sets the members to which this node's control link is up.
    pub fn set_links(&mut self, now: Now, links: BTreeSet<NodeId>) {
        if self.links != links {
            self.links = links;
            self.poll_links(now);
        }
    }

    /// Handles the answers of all shards to [`ControlOutput::RequestReports`].
    pub fn handle_reports(&mut self, now: Now, round: ReportRound, reports: &[ControlReport]) {
        // A shard that has not learned of a loss yet reports that it is verified.
        if round != self.report_round {
            return;
        }
        self.has_majority_loss = reports.iter().any(|report| report.has_majority_loss);
        if reports.iter().all(|report| !report.is_unverified) {
            self.epochs.handle_verified();
            self.flush_epochs(now);
        }
        self.continue_departure(now, reports);
    }

    /// Removes and returns the next output.
    pub fn next_output(&mut self) -> Option<ControlOutput> {
        self.outputs.pop_front()
    }

    /// Returns the definition of the node's cluster, if it has one.
    #[must_use]
    pub fn spec(&self) -> Option<&ClusterSpec> {
        self.member.as_ref().map(|member| &member.spec)
    }

    /// Returns the cluster metadata, if the node has a cluster. Unlike the snapshot, this has it before the start.
    #[must_use]
    pub fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.member.as_ref().map(|member| member.metadata.clone())
    }

    /// Publishes the first view, and starts the shards with it.
    fn start_shards(&mut self, now: Now, is_new_disk: bool) {
        let member = self.member.as_ref().expect("only a member starts its shards");
        let metadata = member.metadata.clone();
        let purge_state = member.purge_state;
        let view = Arc::new(View::new(self.config.me, &member.spec, &metadata));
        self.emit(ControlOutput::CreatePartitions(view.layout.owned_by(view.me).collect()));
        // Requests follow the view, and a shard without the purge state would refuse them.
        if purge_state.is_some() {
            self.emit(ControlOutput::TellShards(ShardUpdate::Purge(purge_state)));
        }
        self.publish(|snapshot| {
            snapshot.view = Some(view);
            snapshot.metadata = Some(metadata);
        });
        self.emit(ControlOutput::StartShards { is_new_disk });
        self.poll_links(now);
    }

    fn poll_links(&mut self, now: Now) {
        let Some(metadata) = self.snapshot.metadata.clone() else { return };
        for member in others(&metadata, self.config.me) {
            self.epochs.handle_link(now.instant, member, self.links.contains(&member));
        }
        self.poll_policy_sync(now.instant);
        self.flush_epochs(now);
    }

    fn emit(&mut self, output: ControlOutput) {
        if !self.has_stopped {
            self.outputs.push_back(output);
        }
    }

    /// Stores a record. Consecutive records share one atomic write.
    fn persist(&mut self, record: ControlRecord, bytes: Bytes) {
        match self.outputs.back_mut() {
            Some(ControlOutput::Persist(records)) => records.push((record, bytes)),
            _ => self.emit(ControlOutput::Persist(vec![(record, bytes)])),
        }
    }

    /// Publishes a change, whose records must already be among the outputs.
    fn publish(&mut self, change: impl FnOnce(&mut ControlSnapshot)) {
        change(Arc::make_mut(&mut self.snapshot));
        self.emit(ControlOutput::Publish(self.snapshot.clone()));
    }

    /// Passes an update to the shards, if they have started.
    fn tell_shards(&mut self, update: ShardUpdate) {
        if matches!(update, ShardUpdate::View(_) | ShardUpdate::Verification(_)) {
            self.report_round.0 += 1;
        }
        if self.snapshot.view.is_some() {
            self.emit(ControlOutput::TellShards(update));
        }
    }

    fn stop(&mut self, reason: StopReason) {
        self.emit(ControlOutput::Stop(reason));
        self.has_stopped = true;
    }
}

/// Returns the members other than `me` that have not been removed.
fn others(metadata: &ClusterMetadata, me: NodeId) -> impl Iterator<Item = NodeId> {
    metadata.registry().members().map(|member| member.id).filter(move |member| *member != me)
}

#[cfg(test)]
mod tests;
