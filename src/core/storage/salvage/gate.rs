//! Keeps writers out of a column family while it is replaced. A write to the dropped one would stop the node.

use std::time::Instant;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use crate::column_family::CfName;

/// A lock that lets one column family at a time be replaced, while writes to the others continue.
#[derive(Debug, Default)]
pub(crate) struct SwapGate {
    /// The column family that is being replaced. Writers hold the read lock.
    closed: RwLock<Option<CfName>>,
    /// A lock that is held throughout a swap.
    swap: Mutex<()>,
}

/// A swap in progress, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct SwapGuard<'a> {
    gate: &'a SwapGate,
    _swap: MutexGuard<'a, ()>,
}

impl SwapGate {
    /// Waits until no column family that the caller `writes_to` is being replaced. The guard names any other one.
    ///
    /// Look up the handles after this call, and hold the guard until the commit. Calls must not be nested.
    pub(crate) fn begin_write(&self, writes_to: impl Fn(CfName) -> bool) -> RwLockReadGuard<'_, Option<CfName>> {
        loop {
            let closed = self.closed.read();
            if !closed.is_some_and(&writes_to) {
                return closed;
            }
            drop(closed);
            let started = Instant::now();
            drop(self.swap.lock());
            tracing::info!(waited = ?started.elapsed(), "a write had to wait for the swap of a column family");
        }
    }

    /// Like [`Self::begin_write`], for a write to `meta` and `hints`, each of which has backups of the other's rows.
    pub(crate) fn begin_backed_up_write(&self) -> RwLockReadGuard<'_, Option<CfName>> {
        self.begin_write(|name| matches!(name, CfName::Meta | CfName::Hints))
    }

    /// Waits for the writes in progress, and makes later ones to `name` wait for the guard.
    pub(crate) fn begin_swap(&self, name: CfName) -> SwapGuard<'_> {
        let swap = self.swap.lock();
        *self.closed.write() = Some(name);
        SwapGuard { gate: self, _swap: swap }
    }
}

impl Drop for SwapGuard<'_> {
    fn drop(&mut self) {
        *self.gate.closed.write() = None;
    }
}
