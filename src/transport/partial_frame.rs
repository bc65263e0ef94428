//! The frame that a client has begun to send: paid for from a purse, and not waited for without end.
//!
//! ```text
//!   [ header .. half of a value ]      more comes, or the session ends: within 10 s some, within 60 s all of it
//!        \-- larger than 4 KiB: paid for as a whole, or refused and passed over
//! ```
//!
//! A frame that is refused is answered like any request that there is no room for, with when to ask again, and the
//! session goes on. Nothing of this concerns frames that arrive at one go, which are nearly all.

use std::time::Duration;

use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::wire::{Failure, FrameDecoder, Header, WireError};
use tokio::time::Instant;

use crate::memory_budget::ClientQuota;
use crate::session_error::SessionError;

/// Beginnings up to this size are free: a packet's share of a burst. 2,000 clients with four lanes could hold 32 MiB.
const UNCHARGED_BYTES: usize = 4 * 1024;
/// More of it has to come within this time. A peer that is gone is found out later, by
/// [`crate::settings::IDLE_TIMEOUT`].
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// All of it has to come within this time: nobody waits longer for an answer.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(BUDGET_MS_MAX as u64);
/// When to send it again: frames take some milliseconds each.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What one lane has begun to take in.
#[derive(Debug)]
pub(crate) struct PartialFrame {
    quota: ClientQuota,
    reservation: Option<FrameReservation>,
}

/// A frame that is paid for and not whole.
#[derive(Debug)]
struct FrameReservation {
    bytes: usize,
    started_at: Instant,
    progressed_at: Instant,
}

impl PartialFrame {
    /// Of a lane whose peer has this allowance.
    pub(crate) const fn new(quota: ClientQuota) -> Self {
        Self { quota, reservation: None }
    }

    /// After a batch was taken in and its frames were delivered: pays for the one that it left unfinished. Returns whom
    /// to tell, and what, if that was refused. `finished` says that the batch has brought the end of a frame.
    pub(crate) fn update(
        &mut self,
        decoder: &mut FrameDecoder,
        finished: bool,
    ) -> Result<Option<(Header, Failure)>, WireError> {
        if finished {
            self.release();
        }
        let now = Instant::now;
        let Some(bytes) = decoder.partial_frame_bytes().filter(|bytes| *bytes > UNCHARGED_BYTES) else {
            return Ok(None);
        };
        if let Some(reservation) = &mut self.reservation {
            reservation.progressed_at = now();
        } else if self.quota.try_reserve(bytes) {
            self.reservation = Some(FrameReservation { bytes, started_at: now(), progressed_at: now() });
        } else if let Some(header) = decoder.discard_partial()? {
            let state = self.quota.describe_usage();
            let text = format!("there is no room for a frame of {bytes} bytes: {state}; send it again, slower");
            return Ok(Some((header, Failure::overloaded(text, RETRY_AFTER))));
        }
        Ok(None)
    }

    /// Until when more has to come, if anything has to.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.reservation.as_ref().map(|reservation| {
            (reservation.progressed_at + PROGRESS_TIMEOUT).min(reservation.started_at + COMPLETION_TIMEOUT)
        })
    }

    /// This end has not read, so its peer could not send: the time begins anew.
    pub(crate) fn reset_deadline(&mut self) {
        if let Some(reservation) = &mut self.reservation {
            (reservation.started_at, reservation.progressed_at) = (Instant::now(), Instant::now());
        }
    }

    /// Why the session ends when that time is over.
    pub(crate) fn timeout_error(&self) -> SessionError {
        let (bytes, since) = self
            .reservation
            .as_ref()
            .map_or((0, Instant::now()), |reservation| (reservation.bytes, reservation.started_at));
        SessionError::FrameTimeout { bytes, after: since.elapsed() }
    }

    fn release(&mut self) {
        if let Some(reservation) = self.reservation.take() {
            self.quota.release(reservation.bytes);
        }
    }
}

impl Drop for PartialFrame {
    fn drop(&mut self) {
        self.release();
    }
}
