//! The monotonic clock of updates and locks. Unit tests replace it with a virtual one.

use std::time::Duration;

#[cfg(not(test))]
pub(super) use tokio::time::sleep_until;

#[cfg(test)]
pub(super) use super::tests::virtual_time::{now, sleep_until};
use crate::item_store::ItemStore;

#[cfg(not(test))]
pub(super) fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// Returns a random duration below `limit`.
pub(super) fn jitter(store: &impl ItemStore, limit: Duration) -> Duration {
    limit / 256 * u32::from(store.random_id().to_le_bytes()[0])
}
