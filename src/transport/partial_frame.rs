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

use crate::memory_budget::Allowance;
use crate::session_error::SessionError;

/// Beginnings up to this size are free: a packet's share of a burst. 2,000 clients with four lanes could hold 32 MiB.
const FREE_BYTES: usize = 4 * 1024;
/// More of it has to come within this time. A peer that is gone is found out later, by
/// [`crate::settings::IDLE_TIMEOUT`].
const GROWS_WITHIN: Duration = Duration::from_secs(10);
/// All of it has to come within this time: nobody waits longer for an answer.
const WHOLE_WITHIN: Duration = Duration::from_millis(BUDGET_MS_MAX as u64);
/// When to send it again: frames take some milliseconds each.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What one lane has begun to take in.
#[derive(Debug)]
pub(crate) struct Intake {
    allowance: Allowance,
    begun: Option<Begun>,
}

/// A frame that is paid for and not whole.
#[derive(Debug)]
struct Begun {
    bytes: usize,
    since: Instant,
    grew: Instant,
}

impl Intake {
    /// Of a lane whose peer has this allowance.
    pub(crate) const fn new(allowance: Allowance) -> Self {
        Self { allowance, begun: None }
    }

    /// After a batch was taken in and its frames were delivered: pays for the one that it left unfinished. Returns whom
    /// to tell, and what, if that was refused. `finished` says that the batch has brought the end of a frame.
    pub(crate) fn settle(
        &mut self,
        decoder: &mut FrameDecoder,
        finished: bool,
    ) -> Result<Option<(Header, Failure)>, WireError> {
        if finished {
            self.pay_back();
        }
        let now = Instant::now;
        let Some(bytes) = decoder.begun().filter(|bytes| *bytes > FREE_BYTES) else { return Ok(None) };
        if let Some(begun) = &mut self.begun {
            begun.grew = now();
        } else if self.allowance.take(bytes) {
            self.begun = Some(Begun { bytes, since: now(), grew: now() });
        } else if let Some(header) = decoder.give_up()? {
            let state = self.allowance.explain();
            let text = format!("there is no room for a frame of {bytes} bytes: {state}; send it again, slower");
            return Ok(Some((header, Failure::overloaded(text, RETRY_AFTER))));
        }
        Ok(None)
    }

    /// Until when more has to come, if anything has to.
    pub(crate) fn until(&self) -> Option<Instant> {
        self.begun.as_ref().map(|begun| (begun.grew + GROWS_WITHIN).min(begun.since + WHOLE_WITHIN))
    }

    /// This end has not read, so its peer could not send: the time begins anew.
    pub(crate) fn excuse(&mut self) {
        if let Some(begun) = &mut self.begun {
            (begun.since, begun.grew) = (Instant::now(), Instant::now());
        }
    }

    /// Why the session ends when that time is over.
    pub(crate) fn overdue(&self) -> SessionError {
        let (bytes, since) = self.begun.as_ref().map_or((0, Instant::now()), |begun| (begun.bytes, begun.since));
        SessionError::Unfinished { bytes, after: since.elapsed() }
    }

    fn pay_back(&mut self) {
        if let Some(begun) = self.begun.take() {
            self.allowance.give(begun.bytes);
        }
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.pay_back();
    }
}
