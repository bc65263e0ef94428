//! Overload protection: admission of requests, limits on handshakes and sessions, and rate limits.
//!
//! | Module | Contents |
//! |---|---|
//! | `handshakes` | Limits on pending handshakes, whose peers are not yet authenticated |
//! | `sessions` | Limits on the sessions of a port and of each client |
//! | `admission` | Limits on the number and the bytes of requests in flight |
//! | `control_rate` | Rate limits on the control port, so that status requests cannot delay failure detection |
//! | `token_bucket` | A token bucket |
//! | `rejection_log` | Rate-limited logging of rejected and closed connections |

use std::sync::Arc;

use quorate_config::ServerConfig;
use quorate_frontend::{BufferKind, NodeMemory};
use quorate_transport::client_quota::ClientUsage;
use quorate_transport::{MemoryBudget, SessionBudgets};

use self::admission::Admission;

pub(crate) mod admission;
pub(crate) mod control_rate;
pub(crate) mod handshakes;
pub(crate) mod rejection_log;
pub(crate) mod sessions;
pub(crate) mod token_bucket;

/// The node-wide limits on requests and on their memory.
#[derive(Debug)]
pub(crate) struct NodeLimits {
    /// The node-wide limit on requests in flight.
    pub(crate) admission: Admission,
    /// The unanswered requests of each client on the control port.
    pub(crate) control_requests: ClientUsage<()>,
    /// The memory plan and its pools.
    pub(crate) memory: NodeMemory,
    /// The budget for large replies that front ends have yet to receive, by requester.
    pub(crate) shard_replies: MemoryBudget<usize>,
    /// Memory budgets for client streams, which cover unread replies and partially received frames.
    pub(crate) budgets: SessionBudgets,
}

impl NodeLimits {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        let memory = NodeMemory::new(config.memory_plan());
        if let Some(warning) = memory.plan().warning() {
            tracing::warn!("{warning}");
        }
        Self {
            admission: Admission::new(memory.plan().admission_bytes),
            control_requests: ClientUsage::default(),
            budgets: SessionBudgets {
                replies: memory.budget(BufferKind::QuicReplies, Arc::default()),
                member_replies: memory.budget(BufferKind::MemberReplies, Arc::default()),
                member_queues: memory.budget(BufferKind::MemberQueues, Arc::default()),
                partial_frames: memory.budget(BufferKind::PartialFrames, Arc::default()),
            },
            shard_replies: memory.budget(BufferKind::ShardReplies, Arc::default()),
            memory,
        }
    }
}
