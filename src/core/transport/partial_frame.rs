//! Memory and time limits for partially received client frames.
//!
//! A partial frame larger than 4 KiB is charged to the client's quota at its full declared length. The session is
//! closed if no more of the frame arrives for 10 s, or if it is incomplete after 60 s.
//!
//! If the quota is exhausted, the frame is discarded, the client receives `Overloaded` with a retry delay, and the
//! session continues. Most frames arrive in a single read and are not affected.

use std::time::Duration;

use quorate_protocol::types::limits::BUDGET_MS_MAX;
use quorate_protocol::wire::{Failure, FrameDecoder, Header, WireError};
use tokio::time::Instant;

use crate::memory_budget::ClientQuota;
use crate::session_error::SessionError;

/// Maximum size of a partially received frame that is not charged to the client's memory quota, since bursts routinely
/// split small frames across packets. 2,000 clients with four streams each could hold 32 MiB this way.
const UNCHARGED_BYTES: usize = 4 * 1024;
/// Maximum time without progress on a partial frame. Shorter than [`crate::settings::IDLE_TIMEOUT`], which detects dead
/// peers.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to receive a complete frame. Equal to the longest timeout that a request can have.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(BUDGET_MS_MAX as u64);
/// Retry delay suggested to a client whose frame was rejected. Other frames normally complete within milliseconds.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The memory reservation and deadlines for the frame that one stream has partially received.
#[derive(Debug)]
pub(crate) struct PartialFrame {
    quota: ClientQuota,
    reservation: Option<FrameReservation>,
}

/// The quota reserved for a partially received frame, with its start and last progress times.
#[derive(Debug)]
struct FrameReservation {
    bytes: usize,
    started_at: Instant,
    progressed_at: Instant,
}

impl PartialFrame {
    /// Creates the state for a stream whose partial frames are charged to `quota`.
    pub(crate) const fn new(quota: ClientQuota) -> Self {
        Self { quota, reservation: None }
    }

    /// Updates the memory reserved for a partially received frame after a stream read. `finished` indicates that the
    /// read completed at least one frame.
    ///
    /// If a newly started frame exceeds the client's quota, discards it and returns its header with the failure to
    /// reply with.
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
            let text = format!("not enough buffer memory for a frame of {bytes} bytes: {state}; retry at a lower rate");
            return Ok(Some((header, Failure::overloaded(text, RETRY_AFTER))));
        }
        Ok(None)
    }

    /// Returns the time by which more of the partial frame must arrive, or `None` if nothing is reserved.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.reservation.as_ref().map(|reservation| {
            (reservation.progressed_at + PROGRESS_TIMEOUT).min(reservation.started_at + COMPLETION_TIMEOUT)
        })
    }

    /// Restarts the partial frame's deadlines after local backpressure prevented the peer from sending.
    pub(crate) fn reset_deadline(&mut self) {
        if let Some(reservation) = &mut self.reservation {
            (reservation.started_at, reservation.progressed_at) = (Instant::now(), Instant::now());
        }
    }

    /// Returns the error that closes the connection when the rest of a partially received frame does not arrive in
    /// time.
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
