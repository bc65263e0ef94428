//! The rule by which a member keeps its own address current in the cluster metadata.
//!
//! A member whose metadata lists it at another address than the one it advertises announces its address with the next
//! *address generation*, and the highest generation wins every merge. A member that lost or restored its disk may
//! choose a generation that is too low. It then learns the higher one from a peer and announces again, as a SWIM member
//! refutes a suspicion. The order therefore depends on neither a clock nor a disk.

use core::time::Duration;

use super::ClusterMetadata;
use crate::types::{HostPort, Instant, NodeId, backoff};

/// The delay after a process's first announcement. It doubles with each further one.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay between announcements. Two processes with one node ID contradict each other indefinitely, and
/// each announcement costs every member an fsync.
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The state machine that decides when a member announces its address.
#[derive(Debug, Clone)]
pub struct AddressAnnouncer {
    me: NodeId,
    advertised: HostPort,
    announcements: u32,
    not_before: Instant,
}

impl AddressAnnouncer {
    /// Creates the announcer of a process that advertises the given address.
    #[must_use]
    pub fn new(me: NodeId, advertised: HostPort) -> Self {
        Self { me, advertised, announcements: 0, not_before: Instant::default() }
    }

    /// Returns the corrected metadata if an announcement is due. The caller stores it and sends it to the members.
    pub fn poll(&mut self, now: Instant, metadata: &ClusterMetadata) -> Option<ClusterMetadata> {
        if now < self.not_before || metadata.registry().member(self.me)?.address == self.advertised {
            return None;
        }
        self.not_before = now.after(backoff(DELAY_MIN, self.announcements, DELAY_MAX));
        self.announcements = self.announcements.saturating_add(1);
        Some(metadata.clone().with_address(self.me, self.advertised.clone()))
    }

    /// Returns the number of announcements that this process has made.
    #[must_use]
    pub const fn announcements(&self) -> u32 {
        self.announcements
    }
}
