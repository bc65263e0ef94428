//! The table that matches replies to the calls in flight on one session or link.
//!
//! ```text
//!   correlation u64 = serial u32 | slot index u32
//!   slot: waiting (holds the caller's waker) -> replied (holds the frame) -> taken by the caller
//! ```
//!
//! A call needs only a slot, with no channel or task. The serial number prevents a late reply to a canceled call from
//! being delivered to the next call in the same slot.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::wire::{Failure, Frame, Kind, WireError, decode_control};
use slab::Slab;

use crate::frame_stream::SendError;

/// Maximum number of remote calls in flight on one connection. More would only increase latency.
const CALLS_MAX: usize = 16_384;

/// An error from a remote call to a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node rejected the request or could not complete it. The failure code indicates whether to retry.
    #[error(transparent)]
    Rejected(Failure),
    /// No reply arrived in time. The request may have been executed.
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The connection closed before the reply arrived. The request may have been executed.
    #[error("the connection was lost before the response arrived: {0}")]
    ConnectionLost(Arc<str>),
    /// The connection is down, for the given reason. Nothing was sent.
    #[error("not connected: {0}")]
    NotConnected(String),
    /// The stream's send queue cannot take the frame. Nothing was sent.
    #[error(transparent)]
    QueueFull(SendError),
    /// The connection has reached its limit of calls in flight. Nothing was sent.
    #[error(
        "too many requests in flight on one connection (limit {CALLS_MAX}); wait for responses before sending more"
    )]
    TooManyInFlight,
    /// The node's reply cannot be decoded.
    #[error("malformed response: {0}")]
    Malformed(#[from] WireError),
}

impl CallError {
    /// Converts an error from queuing a request. `reason` supplies the cause if the connection is down.
    pub fn from_send_error(error: SendError, reason: impl FnOnce() -> String) -> Self {
        match error {
            SendError::Closed => Self::NotConnected(reason()),
            SendError::Full { .. } | SendError::TooLarge { .. } => Self::QueueFull(error),
        }
    }
}

/// A table that matches the replies on one connection to the remote calls that are waiting for them.
#[derive(Debug, Default)]
pub struct PendingCalls(Mutex<CallTable>);

/// The state of all remote calls in flight on one connection, with the counter used to generate their correlation IDs.
#[derive(Debug, Default)]
struct CallTable {
    slots: Slab<CallSlot>,
    serial: u32,
}

/// A table entry that tracks one remote call in flight, with the correlation ID that identifies its reply.
#[derive(Debug)]
struct CallSlot {
    correlation: u64,
    state: CallState,
}

/// The state of a remote call: waiting, replied to, or failed by a lost connection.
#[derive(Debug)]
enum CallState {
    Waiting(Option<Waker>),
    Replied(Frame),
    Lost(Arc<str>),
}

/// A future for the reply to a remote call. Dropping it abandons the call, and a late reply is ignored.
pub struct PendingCall {
    calls: Arc<PendingCalls>,
    correlation: u64,
}

impl PendingCalls {
    fn lock(&self) -> MutexGuard<'_, CallTable> {
        // The table is consistent after every statement, so a poisoned lock is harmless.
        self.0.lock()
    }

    /// Registers a new call. Fails if 16,384 calls are already in flight.
    pub fn register(self: &Arc<Self>) -> Result<PendingCall, CallError> {
        let mut table = self.lock();
        if table.slots.len() >= CALLS_MAX {
            return Err(CallError::TooManyInFlight);
        }
        table.serial = table.serial.wrapping_add(1);
        let serial = u64::from(table.serial) << 32;
        let slot = table.slots.vacant_entry();
        let correlation = serial | u64::try_from(slot.key()).expect("a slot index is below CALLS_MAX");
        slot.insert(CallSlot { correlation, state: CallState::Waiting(None) });
        drop(table);
        Ok(PendingCall { calls: self.clone(), correlation })
    }

    /// Delivers a reply to the call with the same correlation ID, if that call is still waiting.
    pub fn complete(&self, frame: Frame) {
        let mut table = self.lock();
        let Some(slot) = table.slot_mut(frame.header.correlation) else {
            tracing::trace!(correlation = frame.header.correlation, "ignoring a late reply");
            return;
        };
        if let CallState::Waiting(Some(waker)) = std::mem::replace(&mut slot.state, CallState::Replied(frame)) {
            drop(table);
            waker.wake();
        }
    }

    /// Fails every call in flight.
    pub fn fail_all(&self, reason: &str) {
        let reason: Arc<str> = reason.into();
        let mut wakers = Vec::new();
        for (_, slot) in &mut self.lock().slots {
            if let CallState::Waiting(waker) = &mut slot.state {
                wakers.extend(waker.take());
                slot.state = CallState::Lost(reason.clone());
            }
        }
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns the number of registered calls.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.lock().slots.len()
    }
}

impl CallTable {
    fn slot_mut(&mut self, correlation: u64) -> Option<&mut CallSlot> {
        let slot = self.slots.get_mut(slot_index(correlation)?)?;
        (slot.correlation == correlation).then_some(slot)
    }
}

impl PendingCall {
    /// Returns the correlation ID that matches the request to its reply.
    #[must_use]
    pub const fn correlation(&self) -> u64 {
        self.correlation
    }
}

impl Future for PendingCall {
    type Output = Result<Frame, CallError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut table = self.calls.lock();
        let slot = table.slot_mut(self.correlation).expect("a call keeps its slot until it is dropped");
        match std::mem::replace(&mut slot.state, CallState::Waiting(None)) {
            CallState::Replied(frame) => {
                drop(table);
                Poll::Ready(match frame.kind() {
                    Some(Kind::Error) => {
                        Err(decode_control(&frame.body, "error").map_or_else(Into::into, CallError::Rejected))
                    }
                    _ => Ok(frame),
                })
            }
            CallState::Lost(reason) => Poll::Ready(Err(CallError::ConnectionLost(reason))),
            CallState::Waiting(waker) => {
                let waker = match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => waker,
                    _ => cx.waker().clone(),
                };
                slot.state = CallState::Waiting(Some(waker));
                Poll::Pending
            }
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        let canceled = slot_index(self.correlation).and_then(|slot| self.calls.lock().slots.try_remove(slot));
        // Free any unclaimed reply outside the lock.
        drop(canceled);
    }
}

fn slot_index(correlation: u64) -> Option<usize> {
    usize::try_from(correlation & u64::from(u32::MAX)).ok()
}

#[cfg(test)]
mod tests;
