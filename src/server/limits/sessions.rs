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
use quorate_transport::client_quota::{Accounts, leaves_room};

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
const WIDE_MAX: usize = 64;

/// The sessions of a port. Clones are the same port's.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionPlaces {
    clients: Arc<AtomicUsize>,
    administrators: Arc<AtomicUsize>,
    names: Accounts<AtomicUsize>,
}

/// A session's place, until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionPlace {
    /// Sessions of its name.
    own: Arc<AtomicUsize>,
    /// Sessions of its kind, where those share.
    all: Option<Arc<AtomicUsize>>,
    /// Those that its name had before it.
    before: usize,
}

impl SessionPlaces {
    /// A place for somebody who was believed.
    ///
    /// # Errors
    /// Why there is none, in words for whoever is refused.
    pub(crate) fn take(&self, who: &Role) -> Result<SessionPlace, String> {
        let own = self.names.of(who);
        let has = own.load(Ordering::Relaxed);
        let (kind, limit) = match who {
            Role::Node(_) if has < MEMBER_MAX => return Ok(SessionPlace::taken(own, None)),
            Role::Node(_) => {
                return Err(format!("{who} has {has} connections to this port, as many as a member may; restart it"));
            }
            Role::Client(_) => (&self.clients, CLIENTS_MAX),
            Role::Admin(_) => (&self.administrators, ADMINISTRATORS_MAX),
        };
        let all = kind.load(Ordering::Relaxed);
        match leaves_room(has, all, limit) {
            true => Ok(SessionPlace::taken(own, Some(kind.clone()))),
            false => Err(format!(
                "{who} has {has} of the {limit} connections that this port keeps for {kind}s, {all} are taken, and \
                 nobody may have more than are left; use fewer, or certificates with other names",
                kind = who.kind()
            )),
        }
    }
}

impl SessionPlace {
    fn taken(own: Arc<AtomicUsize>, all: Option<Arc<AtomicUsize>>) -> Self {
        let before = own.load(Ordering::Relaxed);
        let place = Self { own, all, before };
        for count in place.counts() {
            count.fetch_add(1, Ordering::Relaxed);
        }
        place
    }

    /// Whether its name has so few that each may be given much room.
    pub(crate) const fn is_wide(&self) -> bool {
        self.before < WIDE_MAX
    }

    fn counts(&self) -> impl Iterator<Item = &AtomicUsize> {
        [Some(&*self.own), self.all.as_deref()].into_iter().flatten()
    }
}

impl Drop for SessionPlace {
    fn drop(&mut self) {
        for count in self.counts() {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::NodeId;

    use super::*;

    /// Takes places until there is none, and says why there is none.
    fn fill(places: &SessionPlaces, who: &Role) -> (Vec<SessionPlace>, String) {
        let mut taken = Vec::new();
        loop {
            match places.take(who) {
                Ok(place) => taken.push(place),
                Err(reason) => return (taken, reason),
            }
        }
    }

    #[test]
    fn client_that_takes_all_it_can_keeps_out_nobody_else() {
        let places = SessionPlaces::default();
        let (app, reason) = fill(&places, &Role::client("app").unwrap());
        assert_eq!(app.len(), CLIENTS_MAX / 2);
        assert_eq!(app.iter().filter(|place| place.is_wide()).count(), WIDE_MAX);
        assert!(reason.starts_with("client app has 1024 of the 2048 connections"), "{reason}");
        let (other, _) = fill(&places, &Role::client("other").unwrap());
        assert_eq!(other.len(), CLIENTS_MAX / 4);
        let (member, reason) = fill(&places, &Role::Node(NodeId::new(1)));
        assert_eq!(member.len(), MEMBER_MAX);
        assert!(reason.contains("256 connections"), "{reason}");
        assert!(places.take(&Role::Node(NodeId::new(2))).is_ok());
        assert!(places.take(&Role::admin("ops").unwrap()).is_ok());
        // Who leaves makes room.
        drop((app, other));
        assert_eq!(fill(&places, &Role::client("third").unwrap()).0.len(), CLIENTS_MAX / 2);
    }
}
