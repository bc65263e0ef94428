//! The memory pools of a node, from which the front ends and the QUIC ports take their budgets.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_config::memory_plan::{BufferKind, MemoryPlan, PoolPlan};
use quorate_transport::memory_budget::{MemoryBudget, MemoryPool};

use crate::identity::ClientIdentity;

/// A memory budget with a quota for each HTTP client.
pub type HttpMemoryBudget = MemoryBudget<ClientIdentity>;

/// A node's memory plan and its pools. Clones share the pools.
#[derive(Debug, Clone)]
pub struct NodeMemory {
    plan: MemoryPlan,
    pools: Vec<MemoryPool>,
}

impl NodeMemory {
    /// Creates the pools of `plan`.
    #[must_use]
    pub fn new(plan: MemoryPlan) -> Self {
        let create = |pool: &PoolPlan| {
            MemoryPool::new(pool.bytes, pool.budgets.iter().map(|(_, max)| pool.reserved_bytes.min(*max)))
        };
        Self { pools: plan.pools.iter().map(create).collect(), plan }
    }

    /// Returns the plan.
    #[must_use]
    pub const fn plan(&self) -> &MemoryPlan {
        &self.plan
    }

    /// Creates the budget for `kind`, which counts its rejections in `rejected`. Create it once, because only its
    /// clones share the quotas of clients.
    #[must_use]
    pub fn budget<N>(&self, kind: BufferKind, rejected: Arc<AtomicU64>) -> MemoryBudget<N> {
        let found = self.plan.pools.iter().zip(&self.pools).find_map(|(plan, pool)| {
            let index = plan.budgets.iter().position(|(other, _)| *other == kind)?;
            Some((pool, index, plan.budgets[index].1))
        });
        let (pool, index, bytes_max) = found.expect("a plan has a budget of every kind");
        pool.budget(index, bytes_max, rejected)
    }
}
