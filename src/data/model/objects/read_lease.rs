//! Read leases, which keep the chunks of a replaced or deleted object while a download still needs them.
//!
//! A grace period long enough for any download would hold the disk space of every deleted object for that long. The
//! period is short instead, and a download checks several times per period whether its object is still current. Only if
//! it is not does the download write a lease, so ordinary reads write nothing. Object GC waits until the lease ends.
//!
//! # Limitations
//!
//! `Object::read` checks only while its consumer takes bytes. If it pauses for most of the grace period, it can fail
//! with `ObjectError::Replaced`. It never returns wrong bytes.

use bytes::Bytes;
use quorate_protocol::types::{Address, OBJECT_GC_TABLE, WallTime};

use super::store::{ObjectStore, StoreError};
use crate::registers::RegisterStore;

/// The number of times per `GcGracePeriods::readers_ms` that a download checks its object.
pub(super) const CHECKS_PER_GRACE_PERIOD: u64 = 8;

/// Returns the address of the lease that all readers of `upload` share. No bucket name starts with a zero byte.
fn lease_address(upload: u128) -> Address {
    let key = [[0].as_slice(), &upload.to_be_bytes()].concat();
    Address::new(OBJECT_GC_TABLE.into(), key.into(), Bytes::new()).expect("a 17-byte key is within the limit")
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Takes or renews the read lease on the chunks of `upload`. The lease is an empty value with a TTL.
    pub(super) async fn renew_read_lease(&self, upload: u128) -> Result<(), StoreError<I>> {
        self.put_expiring(lease_address(upload), Bytes::new(), self.grace.read_lease_ms).await
    }

    /// Returns the time at which the read lease on the chunks of `upload` ends, if there is one.
    pub(super) async fn read_lease_end(&self, upload: u128) -> Result<Option<WallTime>, StoreError<I>> {
        let found = self.read(lease_address(upload)).await?;
        Ok(found.versions.iter().filter_map(|lease| lease.lifetime.expires_at.time()).max())
    }
}
