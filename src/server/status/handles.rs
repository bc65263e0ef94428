//! The bundle of all handles of a node.

use std::sync::Arc;

use quorate_frontend::access::SessionCache;
use quorate_pki::ReloadableCredentials;
use quorate_storage::{CompactionControl, SharedStats};

use super::findings::FindingsCache;
use super::readiness::Readiness;
use crate::access::AccessControl;
use crate::audit::Auditor;
use crate::backend::NodeBackend;
use crate::backups::BackupCache;
use crate::certificates::Certificates;
use crate::health::SharedHealth;
use crate::limits::NodeLimits;
use crate::metrics::measurements::Measurements;
use crate::peers::Peers;
use crate::quota::QuotaControl;
use crate::requests::RequestLog;
use crate::state::cluster::ClusterState;
use crate::state::disks::Disks;
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;

/// One handle for each part of a node.
///
/// Startup hands each part the handles that it needs. Only the parts that report on the whole node keep the bundle:
/// status reports, findings, the HTTP API's monitor and the control port.
#[derive(Debug)]
pub(crate) struct NodeHandles {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disks: Arc<Disks>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) quotas: Arc<QuotaControl>,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) requests: Arc<RequestLog>,
    pub(crate) measurements: Arc<Measurements>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) health: Arc<SharedHealth>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) findings: FindingsCache,
    pub(crate) backups: Arc<BackupCache>,
    pub(crate) backend: Arc<NodeBackend>,
}

impl NodeHandles {
    pub(crate) fn new(
        local: LocalNode,
        credentials: ReloadableCredentials,
        storage_stats: Arc<SharedStats>,
        compaction: Arc<CompactionControl>,
    ) -> Self {
        let local = Arc::new(local);
        let config = &local.config;
        let limits = Arc::new(NodeLimits::new(config));
        let cluster = Arc::new(ClusterState::default());
        let inboxes = ShardInboxes::new(config.shard_count(), limits.memory.plan().inbox_bytes);
        let peers = Arc::new(Peers::new(local.clone(), cluster.clone()));
        let disks = Arc::new(Disks::new(config, storage_stats, compaction, cluster.clone(), inboxes.clone()));
        let access = Arc::new(AccessControl::default());
        let quotas = Arc::new(QuotaControl::default());
        let auditor = Arc::new(Auditor::new(local.clone(), cluster.clone(), peers.clone()));
        let requests = Arc::new(RequestLog::new(&local, cluster.clone(), peers.clone()));
        let measurements = Arc::new(Measurements::new(&config.data_dir));
        let backend = Arc::new(NodeBackend {
            local: local.clone(),
            cluster: cluster.clone(),
            inboxes: inboxes.clone(),
            peers: peers.clone(),
            limits: limits.clone(),
            access: access.clone(),
            sessions: SessionCache::default(),
            quotas: quotas.clone(),
            auditor: auditor.clone(),
            requests: requests.clone(),
            measurements: measurements.clone(),
        });
        Self {
            local,
            cluster,
            inboxes,
            peers,
            disks,
            limits,
            access,
            quotas,
            auditor,
            requests,
            measurements,
            certificates: Arc::new(Certificates::new(credentials)),
            health: Arc::default(),
            readiness: Arc::default(),
            findings: FindingsCache::default(),
            backups: Arc::default(),
            backend,
        }
    }
}
