//! The rule for how long a request to all members waits for an out node.
//!
//! An out node can stay down for weeks, but it can also be running again. It is *absent* unless a member that has
//! responded considers it alive. An absent node is still dialed, because it may have just started or be cut off from
//! the members only, but it gets no more than [`OutNodes::ABSENT_TIMEOUT`] for the handshake.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::ring::Layout;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::NodeStatus;

use crate::admin::AdminClient;
use crate::error::ClientError;

/// The out nodes of a layout, and those of them that are absent.
#[derive(Debug, Clone)]
pub struct OutNodes {
    all: BTreeSet<NodeId>,
    absent: BTreeSet<NodeId>,
}

impl OutNodes {
    /// The time to wait for an absent node. It is enough for a handshake within a continent.
    pub const ABSENT_TIMEOUT: Duration = Duration::from_millis(200);

    /// Classifies the out nodes of `layout` by the `statuses` of the members that have responded.
    pub fn new<'a>(layout: &Layout, statuses: impl IntoIterator<Item = &'a NodeStatus>) -> Self {
        let all: BTreeSet<_> = layout.healing().out.keys().copied().collect();
        let mut absent = all.clone();
        for status in statuses {
            absent.retain(|node| *node != status.node && !status.reaches(*node));
        }
        Self { all, absent }
    }

    /// Returns whether `node` is out.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.all.contains(&node)
    }

    /// Returns the out nodes that no member has reported as alive.
    #[must_use]
    pub const fn absent(&self) -> &BTreeSet<NodeId> {
        &self.absent
    }

    /// Runs `connect`, which opens a session with `node`, but gives up early if the node is absent.
    pub async fn dial(
        &self,
        node: NodeId,
        connect: impl Future<Output = Result<AdminClient, ClientError>>,
    ) -> Result<AdminClient, ClientError> {
        if !self.absent.contains(&node) {
            return connect.await;
        }
        let connected = tokio::time::timeout(Self::ABSENT_TIMEOUT, connect).await;
        connected.map_err(|_| ClientError::Out("neither the members nor this client can reach it".to_owned()))?
    }

    /// Passes `admin` on, unless its node is out and unhealthy. Such a node reports its status, but a change could
    /// wait for its disk forever.
    pub async fn require_healthy(&self, admin: AdminClient) -> Result<AdminClient, ClientError> {
        if admin.node().is_some_and(|node| self.contains(node))
            && let Some(fault) = admin.status().await?.health.essential_fault()
        {
            return Err(ClientError::Out(fault.to_string()));
        }
        Ok(admin)
    }
}
