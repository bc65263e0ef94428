//! The linearizable items for which coordinators in several sites compete.
//!
//! An item is normally coordinated in the caller's site, where the holder of its ballot writes in one round trip. If
//! several sites write it at once, their coordinators outbid each other in every round. Each site then forwards new
//! requests to the item's first owner for a while, which costs one more round trip but no lost rounds.

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::Instant;

/// The number of times that a coordinator is outbid before it gives an item up. Once is normal when callers move.
const OUTBIDS_MAX: u8 = 2;
/// Time for which an outbid round is remembered. Trying again costs a few requests some round trips.
const OUTBID_MEMORY: Duration = Duration::from_secs(10);
/// Maximum number of keys. Further ones stay in their callers' sites, where they are slower but still make progress.
const KEYS_MAX: usize = 1_024;

/// The keys in whose rounds this site was recently outbid.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    keys: BTreeMap<KeyHash, Outbids>,
}

#[derive(Debug, Clone, Copy)]
struct Outbids {
    count: u8,
    expires_at: Instant,
}

impl Contention {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns whether requests for `key` go to its first owner, however far that is.
    pub(crate) fn is_contended(&self, key: KeyHash, now: Instant) -> bool {
        self.keys.get(&key).is_some_and(|outbids| outbids.count >= OUTBIDS_MAX && now < outbids.expires_at)
    }

    /// Records that a round for `key` was outbid, either on this node or on the owner to which it forwards.
    pub(crate) fn record_outbid(&mut self, key: KeyHash, now: Instant) {
        self.keys.retain(|_, outbids| now < outbids.expires_at);
        let count = self.keys.get(&key).map_or(0, |outbids| outbids.count);
        if count > 0 || self.keys.len() < KEYS_MAX {
            self.keys.insert(key, Outbids { count: count.saturating_add(1), expires_at: now.after(OUTBID_MEMORY) });
        }
    }
}
