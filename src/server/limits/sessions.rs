//! Places at a port: how many sessions it has, and whose they are.
//!
//! ```text
//!   a member: 256     administrators: 128     clients: 2,048
//! ```
//!
//! Each kind has places of its own, so that no client's certificate keeps a member out that comes back from a restart,
//! nor the administrator who is to find out why. Clients and administrators are counted by name: see
//! [`transport::accounts`](quorate_transport::client_quota).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_pki::Role;
use quorate_transport::client_quota::{ClientUsage, within_fair_share};

/// Sessions of clients. Each may pin unread bytes, so this bounds what strangers with a certificate can make a port
/// hold.
const CLIENTS_MAX: usize = 2_048;
/// Sessions of administrators: people, and a few programs that watch.
const ADMINISTRATORS_MAX: usize = 128;
/// Sessions of one member: one for each of its up to 64 shards, their successors while certificates are renewed, and
/// as many of the process before it, which nobody has found dead yet.
const MEMBER_MAX: usize = 256;

/// So many sessions of a name have windows for much that is on its way, 1 MiB each; those that come later get along
/// with an eighth of that.
const LARGE_WINDOW_SESSIONS_MAX: usize = 64;

/// The sessions of a port. Clones are the same port's.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionLimit {
    clients: Arc<AtomicUsize>,
    administrators: Arc<AtomicUsize>,
    by_role: ClientUsage<AtomicUsize>,
}

/// A session's place, until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    /// Sessions of its name.
    own: Arc<AtomicUsize>,
    /// Sessions of its kind, where those share.
    total: Option<Arc<AtomicUsize>>,
    /// Those that its name had before it.
    index: usize,
}

impl SessionLimit {
    /// A place for somebody who was believed.
    ///
    /// # Errors
    /// Why there is none, in words for whoever is refused.
    pub(crate) fn try_acquire(&self, role: &Role) -> Result<SessionPermit, String> {
        let own = self.by_role.get_or_create(role);
        let open = own.load(Ordering::Relaxed);
        let (kind, limit) = match role {
            Role::Node(_) if open < MEMBER_MAX => return Ok(SessionPermit::new(own, None)),
            Role::Node(_) => {
                return Err(format!("{role} has {open} connections to this port, as many as a member may; restart it"));
            }
            Role::Client(_) => (&self.clients, CLIENTS_MAX),
            Role::Admin(_) => (&self.administrators, ADMINISTRATORS_MAX),
        };
        let total = kind.load(Ordering::Relaxed);
        match within_fair_share(open, total, limit) {
            true => Ok(SessionPermit::new(own, Some(kind.clone()))),
            false => Err(format!(
                "{role} has {open} of the {limit} connections that this port keeps for {kind}s, {total} are taken, and \
                 nobody may have more than are left; use fewer, or certificates with other names",
                kind = role.kind()
            )),
        }
    }
}

impl SessionPermit {
    fn new(own: Arc<AtomicUsize>, total: Option<Arc<AtomicUsize>>) -> Self {
        let index = own.load(Ordering::Relaxed);
        let permit = Self { own, total, index };
        for count in permit.counters() {
            count.fetch_add(1, Ordering::Relaxed);
        }
        permit
    }

    /// Whether its name has so few that each may be given much room.
    pub(crate) const fn has_large_window(&self) -> bool {
        self.index < LARGE_WINDOW_SESSIONS_MAX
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

    /// Takes places until there is none, and says why there is none.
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
    fn client_that_takes_all_it_can_keeps_out_nobody_else() {
        let limit = SessionLimit::default();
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
        // Who leaves makes room.
        drop((app, other));
        assert_eq!(fill(&limit, &Role::client("third").unwrap()).0.len(), CLIENTS_MAX / 2);
    }
}
