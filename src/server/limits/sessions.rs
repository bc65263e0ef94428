//! Limits on the number of sessions per port.
//!
//! ```text
//!   each member: 256     all administrators: 128     all clients: 2,048
//! ```
//!
//! The limits are separate, so that clients cannot lock out a restarted member or an administrator. Clients and
//! administrators also have a quota per certificate name: see [`client_quota`](quorate_transport::client_quota).
//!
//! The memory plan also limits the sessions of clients on all ports together, because each can pin its windows.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_config::memory_plan::MemoryPlan;
use quorate_pki::Role;
use quorate_transport::client_quota::{ClientUsage, within_fair_share};
use quorate_transport::memory_budget::{MemoryBudget, MemoryCharge, Priority};

/// Maximum number of client connections per QUIC port.
const CLIENTS_MAX: usize = 2_048;
/// Maximum number of administrator connections per QUIC port, enough for operators and a few monitoring tools.
const ADMINISTRATORS_MAX: usize = 128;
/// Maximum number of connections from one cluster member per QUIC port. It allows one connection for each of 64 shards.
/// That is doubled for certificate renewal, and doubled again because connections from before a restart may not have
/// timed out yet.
const MEMBER_MAX: usize = 256;

/// The number of QUIC connections per certificate name that get 1 MiB flow control windows. Further connections get 128
/// KiB.
const LARGE_WINDOW_SESSIONS_MAX: usize = 64;

/// The limits on the sessions of all ports, as budgets in which each session counts as one byte.
#[derive(Debug, Clone)]
pub(crate) struct NodeSessions {
    clients: MemoryBudget,
    large_windows: MemoryBudget,
}

impl NodeSessions {
    pub(crate) fn new(plan: &MemoryPlan) -> Self {
        let budget = |sessions| MemoryBudget::new(sessions, Arc::default());
        Self { clients: budget(plan.sessions), large_windows: budget(plan.large_window_sessions) }
    }

    fn admit_client(&self, role: &Role) -> Result<MemoryCharge, String> {
        self.clients.try_charge_at(role, 1, Priority::Normal).ok_or_else(|| {
            format!(
                "{role} has {} of the {} connections that this node's storage.memory allows ({} in use), and may hold \
                 at most as many as remain free; open fewer connections, use certificates with different names or add \
                 memory",
                self.clients.quota(role).used(),
                self.clients.limit(),
                self.clients.used()
            )
        })
    }
}

/// A limiter of the number of authenticated QUIC connections that are open on one port. Clones share the same counters.
#[derive(Debug, Clone)]
pub(crate) struct SessionLimit {
    node: NodeSessions,
    clients: Arc<AtomicUsize>,
    administrators: Arc<AtomicUsize>,
    by_role: ClientUsage<AtomicUsize>,
}

/// A permit that counts one open QUIC session toward its port's connection limit, released on drop.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    /// The number of open connections with the same certificate name.
    own: Arc<AtomicUsize>,
    /// The open connection count shared by all clients or by all administrators, depending on the peer's role. `None`
    /// for cluster members, which have no combined limit.
    total: Option<Arc<AtomicUsize>>,
    /// The charges in [`NodeSessions`].
    _client: Option<MemoryCharge>,
    large_window: Option<MemoryCharge>,
}

impl SessionLimit {
    pub(crate) fn new(node: NodeSessions) -> Self {
        Self { node, clients: Arc::default(), administrators: Arc::default(), by_role: ClientUsage::default() }
    }

    /// Acquires a permit for an authenticated peer to keep one more connection open on this port.
    ///
    /// # Errors
    ///
    /// Returns a message for the peer if it has reached its connection limit.
    pub(crate) fn try_acquire(&self, role: &Role) -> Result<SessionPermit, String> {
        let own = self.by_role.get_or_create(role);
        let open = own.load(Ordering::Relaxed);
        let (kind, limit) = match role {
            Role::Node(_) if open < MEMBER_MAX => return Ok(SessionPermit::new(own, None, None)),
            Role::Node(_) => {
                return Err(format!(
                    "{role} has reached the member limit of {open} connections to this port; restart that node if \
                     `quorate cluster can-stop` allows it"
                ));
            }
            Role::Client(_) => (&self.clients, CLIENTS_MAX),
            Role::Admin(_) => (&self.administrators, ADMINISTRATORS_MAX),
        };
        let total = kind.load(Ordering::Relaxed);
        match within_fair_share(open, total, limit) {
            true => {
                let client = matches!(role, Role::Client(_)).then(|| self.node.admit_client(role)).transpose()?;
                let mut permit = SessionPermit::new(own, Some(kind.clone()), client);
                if open < LARGE_WINDOW_SESSIONS_MAX {
                    permit.large_window = self.node.large_windows.try_charge_at(role, 1, Priority::Normal);
                }
                Ok(permit)
            }
            false => Err(format!(
                "{role} has {open} of the {limit} connections that this port allows for {kind}s ({total} in use), \
                 and may hold at most as many as remain free; open fewer connections or use certificates with \
                 different names",
                kind = role.kind()
            )),
        }
    }
}

impl SessionPermit {
    fn new(own: Arc<AtomicUsize>, total: Option<Arc<AtomicUsize>>, client: Option<MemoryCharge>) -> Self {
        let permit = Self { own, total, _client: client, large_window: None };
        for count in permit.counters() {
            count.fetch_add(1, Ordering::Relaxed);
        }
        permit
    }

    /// Returns whether the QUIC connection gets large flow control windows. Only the first few connections with each
    /// certificate name get them.
    pub(crate) const fn has_large_window(&self) -> bool {
        self.large_window.is_some()
    }

    fn counters(&self) -> impl Iterator<Item = &AtomicUsize> {
        [Some(&*self.own), self.total.as_deref()].into_iter().flatten()
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        for count in self.counters() {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::NodeId;

    use super::*;

    /// Acquires session permits until one is denied. Returns the permits and the error.
    fn fill(limit: &SessionLimit, role: &Role) -> (Vec<SessionPermit>, String) {
        let mut permits = Vec::new();
        loop {
            match limit.try_acquire(role) {
                Ok(permit) => permits.push(permit),
                Err(reason) => return (permits, reason),
            }
        }
    }

    #[test]
    fn ports_share_the_sessions_of_the_memory_plan() {
        let mut plan = MemoryPlan::largest();
        plan.sessions = 100;
        plan.large_window_sessions = 10;
        let node = NodeSessions::new(&plan);
        let ports = [node.clone(), node].map(SessionLimit::new);
        let [(first, _), (second, reason)] = ports.each_ref().map(|port| fill(port, &Role::client("app").unwrap()));
        assert_eq!((first.len(), second.len()), (50, 0));
        assert_eq!(first.iter().filter(|permit| permit.has_large_window()).count(), 5);
        assert!(reason.contains("storage.memory"), "{reason}");
        assert_eq!(fill(&ports[0], &Role::admin("ops").unwrap()).0.len(), ADMINISTRATORS_MAX / 2);
    }

    #[test]
    fn greedy_client_does_not_lock_out_other_peers() {
        let limit = SessionLimit::new(NodeSessions::new(&MemoryPlan::largest()));
        let (app, reason) = fill(&limit, &Role::client("app").unwrap());
        assert_eq!(app.len(), CLIENTS_MAX / 2);
        assert_eq!(app.iter().filter(|permit| permit.has_large_window()).count(), LARGE_WINDOW_SESSIONS_MAX);
        assert!(reason.starts_with("client app has 1024 of the 2048 connections"), "{reason}");
        let (other, _) = fill(&limit, &Role::client("other").unwrap());
        assert_eq!(other.len(), CLIENTS_MAX / 4);
        let (member, reason) = fill(&limit, &Role::Node(NodeId::new(1)));
        assert_eq!(member.len(), MEMBER_MAX);
        assert!(reason.contains("256 connections"), "{reason}");
        assert!(limit.try_acquire(&Role::Node(NodeId::new(2))).is_ok());
        assert!(limit.try_acquire(&Role::admin("ops").unwrap()).is_ok());
        // Closing sessions releases their slots.
        drop((app, other));
        assert_eq!(fill(&limit, &Role::client("third").unwrap()).0.len(), CLIENTS_MAX / 2);
    }
}
