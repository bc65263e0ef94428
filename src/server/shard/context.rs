//! The handles that a shard thread needs.

use std::sync::Arc;

use quorate_storage::SharedStats;

use crate::access::AccessControl;
use crate::audit::Auditor;
use crate::limits::NodeLimits;
use crate::metrics::measurements::Measurements;
use crate::peers::Peers;
use crate::quota::QuotaControl;
use crate::requests::RequestLog;
use crate::state::cluster::ClusterState;
use crate::state::inboxes::ShardInboxes;
use crate::state::local::LocalNode;

/// The parts of the node that a shard uses to admit, serve and report on requests.
#[derive(Debug, Clone)]
pub(crate) struct ShardHandles {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) inboxes: ShardInboxes,
    pub(crate) peers: Arc<Peers>,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) quotas: Arc<QuotaControl>,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) requests: Arc<RequestLog>,
    pub(crate) measurements: Arc<Measurements>,
    pub(crate) storage_stats: Arc<SharedStats>,
}
