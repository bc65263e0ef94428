//! Creating and joining a cluster: the spec, the metadata and the replica configurations that make a node a member.
//!
//! - In a new cluster, the initial layout takes effect immediately.
//! - A node that joins an existing cluster starts with unknown replica configurations and learns them from its peers.
//!   This also applies after a disk replacement, because partitions may have moved in the meantime.
//!
//! The stored spec is updated with the current members and layout, so that a node that joins later does not receive the
//! initial ones.

use std::sync::Arc;

use super::{Control, ControlOutput, ControlRecord, ControlRecords, MemberState, Quarantine, RecordError, Sources};
use crate::formats::{ClusterFormats, FormatLevel};
use crate::purge::DiskOrigin;
use crate::ring::{ClusterMetadata, Layout, LayoutError, ReplicaConfig, ReplicaSet};
use crate::types::Now;
use crate::wire::{ClusterSpec, CreateRequest, Failure, FailureCode, decode_control, encode_control};

/// The cluster definition, members and partition layout that a node needs to create or join a cluster.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    pub(super) spec: ClusterSpec,
    pub(super) metadata: ClusterMetadata,
    /// The sources of a rejoin that a majority has not confirmed.
    pub(super) sources: Sources,
    is_new_cluster: bool,
}

impl Bootstrap {
    /// Creates the bootstrap state for an administrator's request to create a cluster.
    pub fn new(CreateRequest { spec, level, layout }: CreateRequest) -> Result<Self, LayoutError> {
        let layout = Layout::resolve(spec.layout, &layout, &spec.roster, spec.parameters)?;
        let metadata = ClusterMetadata::initial(&spec.roster, layout)?.with_formats(ClusterFormats::at(level));
        Ok(Self::creating(spec, metadata))
    }

    /// Creates the bootstrap state for a new cluster with this metadata.
    #[must_use]
    pub const fn creating(spec: ClusterSpec, metadata: ClusterMetadata) -> Self {
        Self { spec, metadata, sources: Sources::new(), is_new_cluster: true }
    }

    /// Creates the bootstrap state for joining an existing cluster.
    #[must_use]
    pub fn joining(spec: &ClusterSpec, metadata: ClusterMetadata) -> Self {
        Self { spec: current_spec(spec, &metadata), metadata, sources: Sources::new(), is_new_cluster: false }
    }

    /// Decodes the records of a member whose highest format level is `supported`. Returns `None` for any other node.
    pub(super) fn load(records: &ControlRecords, supported: FormatLevel) -> Result<Option<Self>, RecordError> {
        let Some(spec) = records.get(&ControlRecord::Spec) else { return Ok(None) };
        let spec: ClusterSpec = decode_control(spec, "cluster spec")?;
        let record = records.get(&ControlRecord::Metadata);
        let record = record.ok_or_else(|| RecordError::Malformed("the metadata record is missing".to_owned()))?;
        let metadata =
            ClusterMetadata::from_record(record).map_err(|error| RecordError::Malformed(error.to_string()))?;
        metadata.formats().prepared().check_supported(supported)?;
        let sources = records.get(&ControlRecord::Sources).map(|record| decode_control(record, "rejoin sources"));
        Ok(Some(Self { spec, metadata, sources: sources.transpose()?.unwrap_or_default(), is_new_cluster: false }))
    }

    /// Returns whether this is a repeated request to join the cluster that `current` describes.
    fn is_repeated_join(&self, current: &ClusterSpec) -> bool {
        !self.is_new_cluster
            && self.spec.cluster == current.cluster
            && self.spec.parameters.is_same_ring(current.parameters)
    }
}

/// Returns the cluster definition `spec`, updated with the current member list and partition layout from `metadata`.
pub(super) fn current_spec(spec: &ClusterSpec, metadata: &ClusterMetadata) -> ClusterSpec {
    let layout = metadata.layout();
    ClusterSpec { roster: metadata.roster(), parameters: layout.parameters(), layout: layout.id(), ..spec.clone() }
}

impl Control {
    /// Makes this node a cluster member. Repeating the request succeeds, but a request for a different cluster spec
    /// fails with `Conflict`.
    pub fn join(&mut self, now: Now, bootstrap: Bootstrap) -> Result<(), Failure> {
        if let Some(current) = self.spec() {
            if *current == bootstrap.spec {
                return Ok(());
            }
            if bootstrap.is_repeated_join(current) {
                self.merge(now, &bootstrap.metadata);
                return Ok(());
            }
            let text = format!(
                "this node already belongs to cluster {} with layout {}; it cannot join cluster {} with layout {}",
                current.cluster, current.layout, bootstrap.spec.cluster, bootstrap.spec.layout
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        self.validate(&bootstrap)?;
        let Bootstrap { spec, metadata, sources, is_new_cluster } = bootstrap;
        // The verification precedes the membership. Otherwise, a crash in between could let a node with a replaced disk
        // count toward read quorums.
        self.epochs.join(now.instant, super::others(&metadata, self.config.me), true);
        self.flush_epochs(now);

        // So do the replica configurations, which the node would otherwise have to learn from its peers.
        self.emit(ControlOutput::RaiseFormat(metadata.formats().prepared()));
        let layout = metadata.layout();
        let config = |partition| match is_new_cluster {
            true => (partition, ReplicaConfig::new(ReplicaSet::of(layout, partition))),
            false => (partition, ReplicaConfig::unknown(layout, partition, self.config.me)),
        };
        self.emit(ControlOutput::StoreReplicaConfigs(layout.partitions().map(config).collect()));
        self.persist_metadata(&spec, &metadata);
        self.persist(ControlRecord::Sources, encode_control(&sources));

        // A node that joins an existing cluster may be replacing a lost disk.
        let origin = if is_new_cluster { DiskOrigin::Bootstrap } else { DiskOrigin::Replaced };
        let purge = self.purge_tracker(now, &metadata, origin, None).expect("only a stored record can be malformed");
        self.member = Some(MemberState { spec, metadata: Arc::new(metadata), purge, purge_state: None });
        self.flush_purge(now);
        let verification = self.epochs.verification();
        self.publish(|snapshot| {
            snapshot.verification = verification;
            snapshot.quarantine = Quarantine::new(sources);
        });
        self.start_shards(now, true);
        Ok(())
    }

    fn validate(&self, Bootstrap { spec, metadata, is_new_cluster, .. }: &Bootstrap) -> Result<(), Failure> {
        let conflict = |text: String| Failure::new(FailureCode::Conflict, text);
        let me = self.config.me;
        if spec.cluster != self.config.cluster {
            let ours = self.config.cluster;
            return Err(conflict(format!("this node's certificate belongs to cluster {ours}, not {}", spec.cluster)));
        }
        let Some(member) = spec.roster.member(me) else {
            return Err(conflict(format!("this node ({me}) is not in the cluster's member list")));
        };
        // A node that joins an existing cluster may have moved, and announces its address afterward.
        if *is_new_cluster {
            member.address.check_advertised(&self.config.advertise).map_err(conflict)?;
        }
        self.check_supported(metadata.formats())?;
        match metadata.registry().removal(me) {
            None => Ok(()),
            Some(removal) => Err(conflict(format!(
                "this node is no longer a member: {}; its data is obsolete; to use this machine again, give it a \
                 new certificate and an empty data directory",
                removal.by
            ))),
        }
    }
}
