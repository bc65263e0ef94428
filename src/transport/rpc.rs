//! Calls in flight on one session or link: a dense table whose places are half of the correlation id.
//!
//! ```text
//!   correlation u64 = serial u32 | place u32
//!   place: waiting (with the waker of whoever waits) -> answered (the frame) -> taken by the waiter
//! ```
//!
//! A place is the whole cost of a call: no channel, no task. The serial number keeps a late answer to a call that was
//! given up from being taken for the answer to the next call in the same place.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_protocol::wire::{Failure, Frame, Kind, WireError, decode_control};
use slab::Slab;

use crate::frame_stream::SendError;

/// Calls in flight on one session or link: more only make the answers late.
const CALLS_MAX: usize = 16_384;

/// Why a call has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node answered that it did not do it, or not as far as asked. Its code tells whether to retry.
    #[error(transparent)]
    Rejected(Failure),
    /// Nothing came in time. It may have been carried out.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The connection ended before the answer. It may have been carried out.
    #[error("the connection was lost before the answer: {0}")]
    ConnectionLost(Arc<str>),
    /// There is no connection, for this reason. Nothing was sent.
    #[error("there is no connection: {0}")]
    NotConnected(String),
    /// The lane does not take it. Nothing was sent.
    #[error(transparent)]
    QueueFull(SendError),
    /// Nothing was sent.
    #[error("{CALLS_MAX} requests are in flight on one connection; wait for answers")]
    TooManyInFlight,
    /// An answer that cannot be understood. Whose fault: the node's.
    #[error("the answer cannot be understood: {0}")]
    Malformed(#[from] WireError),
}

impl CallError {
    /// A lane did not take the request. `reason` says why the connection is down, if it is.
    pub fn from_send_error(error: SendError, reason: impl FnOnce() -> String) -> Self {
        match error {
            SendError::Closed => Self::NotConnected(reason()),
            SendError::Full { .. } => Self::QueueFull(error),
        }
    }
}

/// The calls in flight on one session or link.
#[derive(Debug, Default)]
pub struct PendingCalls(Mutex<CallTable>);

#[derive(Debug, Default)]
struct CallTable {
    slots: Slab<CallSlot>,
    serial: u32,
}

#[derive(Debug)]
struct CallSlot {
    correlation: u64,
    state: CallState,
}

#[derive(Debug)]
enum CallState {
    Waiting(Option<Waker>),
    Replied(Frame),
    Lost(Arc<str>),
}

/// A call in flight. Await it for the answer; dropped, the call is given up and a late answer is ignored.
pub struct PendingCall {
    calls: Arc<PendingCalls>,
    correlation: u64,
}

impl PendingCalls {
    fn lock(&self) -> MutexGuard<'_, CallTable> {
        // The table is whole between any two statements that hold the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place, if one of `CALLS_MAX` is free.
    pub fn register(self: &Arc<Self>) -> Result<PendingCall, CallError> {
        let mut table = self.lock();
        if table.slots.len() >= CALLS_MAX {
            return Err(CallError::TooManyInFlight);
        }
        table.serial = table.serial.wrapping_add(1);
        let serial = u64::from(table.serial) << 32;
        let slot = table.slots.vacant_entry();
        let correlation = serial | u64::try_from(slot.key()).expect("a place is below CALLS_MAX");
        slot.insert(CallSlot { correlation, state: CallState::Waiting(None) });
        drop(table);
        Ok(PendingCall { calls: self.clone(), correlation })
    }

    /// Hands an answer to its call.
    pub fn complete(&self, frame: Frame) {
        let mut table = self.lock();
        let Some(slot) = table.slot_mut(frame.header.correlation) else {
            tracing::trace!(correlation = frame.header.correlation, "an answer came late");
            return;
        };
        if let CallState::Waiting(waker) = std::mem::replace(&mut slot.state, CallState::Replied(frame)) {
            drop(table);
            wake(waker);
        }
    }

    /// Fails every call in flight.
    pub fn fail_all(&self, reason: &str) {
        let reason: Arc<str> = reason.into();
        let mut wakers = Vec::new();
        for (_, slot) in &mut self.lock().slots {
            if let CallState::Waiting(waker) = &mut slot.state {
                wakers.push(waker.take());
                slot.state = CallState::Lost(reason.clone());
            }
        }
        wakers.into_iter().for_each(wake);
    }

    /// Calls that wait for their answers.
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
    /// What the request carries and the answer brings back.
    #[must_use]
    pub const fn correlation(&self) -> u64 {
        self.correlation
    }
}

impl Future for PendingCall {
    type Output = Result<Frame, CallError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut table = self.calls.lock();
        let slot = table.slot_mut(self.correlation).expect("a call keeps its place until it is dropped");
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
        let mut table = self.calls.lock();
        if table.slot_mut(self.correlation).is_some()
            && let Some(slot) = slot_index(self.correlation)
        {
            let cancelled = table.slots.try_remove(slot);
            drop(table);
            // A frame that nobody took is freed outside of the lock.
            drop(cancelled);
        }
    }
}

fn slot_index(correlation: u64) -> Option<usize> {
    usize::try_from(correlation & u64::from(u32::MAX)).ok()
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests;
