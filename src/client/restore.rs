//! The rules by which a restore or an import writes into a cluster that is in use.

use std::time::{Duration, Instant};

use quorate_model::registers::{RecentDeletes, is_held_lock};
use quorate_protocol::register::Revision;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Address, Hlc, WallTime, WriteId};
use quorate_protocol::wire::{Failure, FailureCode};

use crate::client::Client;
use crate::clock::ClockReading;
use crate::error::ClientError;
use crate::request::Put;
use crate::versions::Versions;

/// Maximum number of attempts to write a linearizable item that other clients keep changing.
const CAS_ATTEMPTS_MAX: usize = 256;
/// The pause before the purge horizon is read again. It keeps the requests below the control rate limit.
const HORIZON_INTERVAL: Duration = Duration::from_millis(50);

/// One run of a restore or an import. Its start separates the deletes that it undoes from those that it must keep.
#[derive(Debug, Clone, Copy)]
pub struct RestoreRun {
    /// The cluster's time when the run was created.
    now: WallTime,
    deletes: RecentDeletes,
}

/// The result of restoring a linearizable item.
#[derive(Debug)]
pub enum RegisterOutcome {
    /// The write was applied.
    Written,
    /// The item has this value, which was kept.
    Exists(Versions),
    /// The item was deleted during the run, and stays absent.
    Deleted,
    /// The item is a lock that may be held. Replacing or deleting it would admit a second holder.
    Locked,
}

impl Client {
    /// Starts a restore or an import, after comparing the clocks of the members.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn start_restore(&self) -> Result<RestoreRun, ClientError> {
        let readings = self.read_member_clocks().await?;
        let purges = || readings.iter().filter_map(|reading| reading.status.purge.as_ref());
        // No earlier delete may count as a later one, whichever node has stamped it.
        let cuts = purges().map(|purge| purge.status.state.cut.wall_time());
        let latest = readings.iter().map(stamping_time).chain(cuts).max().unwrap_or_default();
        let since = WallTime::from_millis(latest.as_millis().saturating_add(1));
        let purge_after = purges().map(|purge| purge.purge_after).min().unwrap_or_default();
        Ok(RestoreRun { now: self.now(), deletes: RecentDeletes { since, purge_after } })
    }

    /// Returns whether the purge horizon of any member has reached `revision`, which the caller has just read.
    ///
    /// Concurrent callers share one reading.
    pub async fn is_purged(&self, revision: Revision) -> Result<bool, ClientError> {
        let revision = Hlc::from_bits(revision.as_u64());
        let called = Instant::now();
        let mut latest = self.0.purge_horizon.lock().await;
        if let Some((read_at, horizon)) = *latest {
            if revision <= horizon || read_at > called {
                return Ok(revision <= horizon);
            }
            tokio::time::sleep(HORIZON_INTERVAL.saturating_sub(read_at.elapsed())).await;
        }
        let read_at = Instant::now();
        let readings = self.read_member_clocks().await?;
        let purges = readings.iter().filter_map(|reading| reading.status.purge.as_ref());
        let horizon = purges.map(|purge| purge.status.state.horizon).fold(Hlc::ZERO, Hlc::max);
        *latest = Some((read_at, horizon));
        Ok(revision <= horizon)
    }
}

/// Returns the time with which a node stamps writes. It corrects its clock only beyond the tolerated skew.
fn stamping_time(reading: &ClockReading) -> WallTime {
    let is_wrong = u128::from(reading.status.clock_skew_ms.unsigned_abs()) > HLC_AHEAD_MAX.as_millis();
    if is_wrong { reading.cluster_time() } else { reading.node_time() }
}

impl RestoreRun {
    /// Returns the deletes that the run must not undo.
    #[must_use]
    pub const fn deletes(self) -> RecentDeletes {
        self.deletes
    }

    /// Makes this run continue one that started at `since`.
    #[must_use]
    pub const fn resume(mut self, since: WallTime) -> Self {
        self.deletes.since = since;
        self
    }

    /// Derives the ID of a put that loses to live versions from a unique one. The put needs the context of a read, or
    /// [`Put::sibling`]. It fails with [`FailureCode::Conflict`] if the item was written or deleted during the run.
    #[must_use]
    pub const fn write_id(self, unique: WriteId) -> WriteId {
        WriteId::for_restore(self.deletes.since, unique.caller())
    }

    /// Returns whether a saved write time is from a wrong clock, so that nodes may refuse it. Half of their tolerance
    /// is left for the skew between them.
    #[must_use]
    pub fn is_future(self, saved: Hlc) -> bool {
        saved.ahead_of(self.now) > HLC_AHEAD_MAX / 2
    }

    /// Returns the write time with which a value is restored. One in the future is replaced by the start of the run,
    /// but stays above `previous`, the time of the next older sibling.
    #[must_use]
    pub fn write_time(self, saved: Hlc, previous: Hlc) -> Hlc {
        if self.is_future(saved) { previous.tick(self.now) } else { saved }
    }

    /// Sends `write` if a linearizable item is absent and was not deleted during the run.
    pub async fn create_register<'a>(
        self,
        client: &Client,
        address: &Address,
        write: impl Fn() -> Put<'a>,
    ) -> Result<RegisterOutcome, ClientError> {
        let refusal = |current: &Versions| match current.revision() {
            _ if !current.is_absent() => Some(RegisterOutcome::Exists(current.clone())),
            Some(revision) if self.deletes.contains(revision, client.now()) => Some(RegisterOutcome::Deleted),
            _ => None,
        };
        write_unless(client, address, refusal, write).await
    }

    /// Sends `write`, a put or a delete, unless a linearizable item is a lock.
    pub async fn replace_register<'a>(
        client: &Client,
        address: &Address,
        write: impl Fn() -> Put<'a>,
    ) -> Result<RegisterOutcome, ClientError> {
        let is_locked = |current: &Versions| current.single().is_some_and(|value| is_held_lock(&value.bytes));
        write_unless(client, address, |current| is_locked(current).then_some(RegisterOutcome::Locked), write).await
    }
}

/// Applies `write` to a state of the item for which `refusal` returns `None`.
async fn write_unless<'a>(
    client: &Client,
    address: &Address,
    refusal: impl Fn(&Versions) -> Option<RegisterOutcome>,
    write: impl Fn() -> Put<'a>,
) -> Result<RegisterOutcome, ClientError> {
    let mut current = client.get(address.clone()).send().await?;
    for _ in 0..CAS_ATTEMPTS_MAX {
        if let Some(outcome) = refusal(&current) {
            // An item that was never written has the purge horizon as its revision. If `purge_after` is lowered during
            // the run, that can look like a recent delete.
            let deleted = current.revision().filter(|_| matches!(outcome, RegisterOutcome::Deleted));
            match deleted {
                Some(revision) if client.is_purged(revision).await? => {}
                _ => return Ok(outcome),
            }
        }
        match write().context(&current.context).send().await {
            Err(ClientError::ConditionFailed(failure)) => current = failure.current,
            result => return result.map(|_| RegisterOutcome::Written),
        }
    }
    let message = format!("other clients changed the item in each of {CAS_ATTEMPTS_MAX} attempts; stop them and retry");
    Err(ClientError::Local(Failure::new(FailureCode::TimedOut, message)))
}
