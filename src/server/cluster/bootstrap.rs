//! The stored state that makes a node a member: the cluster spec, the cluster metadata and the replica configurations.
//!
//! - In a new cluster, the initial layout takes effect immediately.
//! - A node that joins an existing cluster starts with unknown replica configurations and learns them from its peers.
//!   This also applies after a disk replacement, because partitions may have moved in the meantime.
//!
//! The stored spec is updated with the current members and layout, so that a node that joins later does not receive the
//! initial ones.

use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::ring::{ClusterMetadata, Layout, ReplicaConfig, ReplicaSet};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{ClusterSpec, CreateRequest, decode_control, encode_control};
use quorate_storage::{MetaError, Store};

use crate::error::NodeError;
use crate::state::quarantine::Sources;

/// The cluster definition, members and partition layout that a node needs to create or join a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Bootstrap {
    pub(crate) spec: ClusterSpec,
    pub(crate) metadata: ClusterMetadata,
    /// The sources of a rejoin that a majority has not confirmed.
    pub(crate) sources: Sources,
    is_new_cluster: bool,
}

impl Bootstrap {
    /// Creates the bootstrap state for a new cluster.
    pub(crate) fn new(
        CreateRequest { spec, level, layout }: CreateRequest,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let layout = Layout::resolve(spec.layout, &layout, &spec.roster, spec.parameters)?;
        let metadata = ClusterMetadata::initial(&spec.roster, layout)?.with_formats(ClusterFormats::at(level));
        Ok(Self { spec, metadata, sources: Sources::new(), is_new_cluster: true })
    }

    /// Creates the bootstrap state for joining an existing cluster.
    pub(crate) fn joining(spec: &ClusterSpec, metadata: ClusterMetadata) -> Self {
        Self { spec: current_spec(spec, &metadata), metadata, sources: Sources::new(), is_new_cluster: false }
    }

    /// Classifies this node's empty data directory. It is a fresh disk if the cluster is being created. If the node is
    /// joining an existing cluster, it is treated as a replacement for a lost disk.
    pub(crate) const fn disk_origin(&self) -> DiskOrigin {
        if self.is_new_cluster { DiskOrigin::Bootstrap } else { DiskOrigin::Replaced }
    }

    /// Returns whether this is a repeated request to join the cluster that `current` describes.
    pub(crate) fn is_rejoin(&self, current: &ClusterSpec) -> bool {
        !self.is_new_cluster
            && self.spec.cluster == current.cluster
            && self.spec.parameters.is_same_ring(current.parameters)
    }

    /// Reads the cluster metadata from the store of a member, whose highest format level is `supported`.
    pub(crate) fn load(store: &Store, spec: &ClusterSpec, supported: FormatLevel) -> Result<Self, NodeError> {
        let invalid = |error: &dyn std::fmt::Display| NodeError::InvalidMetadata(error.to_string());
        let record = store.meta().record(METADATA_RECORD)?.ok_or_else(|| invalid(&"the metadata record is missing"))?;
        let metadata = ClusterMetadata::from_record(&record).map_err(|error| invalid(&error))?;
        // A `FORMAT` file that was lost has been recreated at the lowest level.
        metadata.formats().prepared().check_supported(supported)?;
        store.meta_writer().raise_format(metadata.formats().prepared())?;
        let sources = store.meta().record(SOURCES_RECORD)?.map(|record| decode_control(&record, "rejoin sources"));
        let sources = sources.transpose().map_err(|error| invalid(&error))?.unwrap_or_default();
        Ok(Self { sources, ..Self::joining(spec, metadata) })
    }

    /// Stores each partition's replica sets, then the cluster's definition and metadata. If the order were reversed, a
    /// crash between the two steps would force the node to learn its partitions' owners from its peers.
    pub(crate) fn persist(&self, store: &Store, me: NodeId) -> Result<(), MetaError> {
        store.meta_writer().raise_format(self.metadata.formats().prepared())?;
        let layout = self.metadata.layout();
        store.put_replica_configs(layout.partitions().map(|partition| {
            let config = match self.is_new_cluster {
                true => ReplicaConfig::new(ReplicaSet::of(layout, partition)),
                false => ReplicaConfig::unknown(layout, partition, me),
            };
            (partition, config.to_record())
        }))?;
        let mut records = records(&self.spec, &self.metadata);
        records.push((SOURCES_RECORD, encode_control(&self.sources)));
        store.meta_writer().put_records(records)
    }
}

/// Returns the key-value entries that must be stored atomically when the cluster metadata changes. The caller must
/// first raise the `FORMAT` file to the prepared level, so that an older release never finds them.
pub(crate) fn records(spec: &ClusterSpec, metadata: &ClusterMetadata) -> Vec<(&'static str, bytes::Bytes)> {
    vec![(METADATA_RECORD, metadata.to_record().into()), (SPEC_RECORD, encode_control(spec))]
}

/// Returns the cluster definition `spec`, updated with the current member list and partition layout from `metadata`.
pub(crate) fn current_spec(spec: &ClusterSpec, metadata: &ClusterMetadata) -> ClusterSpec {
    let layout = metadata.layout();
    ClusterSpec { roster: metadata.roster(), parameters: layout.parameters(), layout: layout.id(), ..spec.clone() }
}

/// The key under which a node stores the cluster metadata. It is part of the disk format.
const METADATA_RECORD: &str = "cluster-metadata";
/// The key under which a node stores the sources of its quarantine. It is part of the disk format.
pub(crate) const SOURCES_RECORD: &str = "rejoin-sources";
/// The key under which a node stores the cluster's initial definition. It is part of the disk format.
pub(crate) const SPEC_RECORD: &str = "cluster-spec";

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use quorate_protocol::replica::Storage;
    use quorate_protocol::ring::{LayoutNode, MemberRegistry, RingParameters, Roster};
    use quorate_protocol::types::{ClusterId, Durability};
    use quorate_storage::{ShardCallbacks, StoreOptions};

    use super::*;

    const ME: NodeId = NodeId::new(1);

    fn options(path: &Path) -> StoreOptions {
        StoreOptions {
            path: path.to_owned(),
            chunk_dir: None,
            accept_lost_chunks: false,
            supported_level: FormatLevel::LATEST,
            block_cache_bytes: 1 << 20,
            item_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
            durability: Durability::Os,
            interval: Duration::from_millis(10),
            read_threads: 1,
            compaction_threads: 1,
            table_files_max: None,
        }
    }

    fn store(path: &Path) -> Store {
        Store::open(options(path)).unwrap()
    }

    fn spec() -> ClusterSpec {
        let roster = Roster::sample(1..4);
        let parameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 1 };
        ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap()
    }

    fn create(level: FormatLevel) -> Bootstrap {
        let spec = spec();
        let layout = Layout::initial(&spec.roster, spec.parameters).unwrap().to_record();
        Bootstrap::new(CreateRequest { spec, level, layout }).unwrap()
    }

    /// Loads the stored replica configurations, as a shard does at startup.
    fn replica_configs(store: &Store) -> Vec<ReplicaConfig> {
        let callbacks = ShardCallbacks {
            try_complete: std::sync::Arc::new(|_| false),
            completed: std::sync::Arc::new(|_| ()),
            durable: std::sync::Arc::new(|_| ()),
            failed: std::sync::Arc::new(|_| ()),
        };
        let handle = store.shard_handle(callbacks);
        let mut found = Vec::new();
        handle
            .storage()
            .load_replica_configs(&mut |_, record| found.push(ReplicaConfig::from_record(record).unwrap()))
            .unwrap();
        found
    }

    #[test]
    fn joining_node_starts_with_unknown_replica_configs() {
        let dir = tempfile::tempdir().unwrap();
        let spec = spec();
        let store = store(dir.path());
        let first = create(FormatLevel::LATEST);
        // Simulate the leftovers of an abandoned attempt to create a cluster.
        first.persist(&store, ME).unwrap();
        let nodes = (1..5).map(|id| LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 }).collect();
        let layout = first.metadata.layout().next(nodes, Vec::new(), "alice").unwrap();
        let registry = MemberRegistry::default().with_roster(layout.id(), &Roster::sample(1..5));
        let metadata = first.metadata.next(registry, layout).unwrap();
        let joining = Bootstrap::joining(&spec, metadata);
        assert_eq!((joining.spec.roster.members().len(), joining.spec.layout.major()), (4, 2));
        joining.persist(&store, ME).unwrap();
        assert!(replica_configs(&store).iter().all(|config| !config.is_known() && !config.owners().contains(&ME)));
        let record = store.meta().record(SPEC_RECORD).unwrap().unwrap();
        let stored = quorate_protocol::wire::decode_control(&record, "cluster spec").unwrap();
        assert_eq!(Bootstrap::load(&store, &stored, FormatLevel::LATEST).unwrap().metadata, joining.metadata);
    }

    #[test]
    fn metadata_of_a_later_level_is_refused_even_without_the_format_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let metadata = create(FormatLevel::NEXT).metadata;
        store.meta().put_record(METADATA_RECORD, &metadata.to_record()).unwrap();
        let error = Bootstrap::load(&store, &spec(), FormatLevel::LATEST).unwrap_err();
        assert_eq!(error.to_string(), "the node is too old for format level 6; upgrade it");
    }

    #[test]
    fn store_with_missing_or_malformed_metadata_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let spec = spec();
        let store = store(dir.path());
        assert!(Bootstrap::load(&store, &spec, FormatLevel::LATEST).unwrap_err().to_string().contains("missing"));
        store.meta().put_record(METADATA_RECORD, b"\x04bad").unwrap();
        assert!(Bootstrap::load(&store, &spec, FormatLevel::LATEST).unwrap_err().to_string().contains("malformed"));
    }
}
