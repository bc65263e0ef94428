//! A connection's receive window, which also covers the bytes that its readers have buffered.
//!
//! quinn grants the peer new credit for every byte that is read. The window therefore shrinks by the bytes that a
//! [`StreamReader`](super::StreamReader) only buffers, and grows again when they are used. quinn settles a reduction
//! with the next bytes that are read, so the peer can exceed the window by one step and one chunk.

use parking_lot::Mutex;

/// The buffered bytes from which the window shrinks. Each change locks the connection and can cost a packet.
const STEP_BYTES: usize = 8 * 1024;

/// The limit on the bytes that a peer has sent on all streams, and that no decoder has received yet.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    connection: quinn::Connection,
    state: Mutex<WindowState>,
}

#[derive(Debug)]
struct WindowState {
    size: usize,
    buffered: usize,
    /// The part of `buffered` by which quinn's window is smaller than `size`.
    withheld: usize,
}

impl ReceiveWindow {
    /// Creates the window of a connection that was configured with `size`.
    pub(crate) const fn new(connection: quinn::Connection, size: u32) -> Self {
        Self { connection, state: Mutex::new(WindowState { size: size as usize, buffered: 0, withheld: 0 }) }
    }

    pub(crate) fn size(&self) -> usize {
        self.state.lock().size
    }

    pub(crate) fn resize(&self, size: u32) {
        let mut state = self.state.lock();
        state.size = size as usize;
        self.apply(&state);
    }

    /// Counts bytes that have just been read into a buffer.
    pub(super) fn withhold(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.buffered += bytes;
        if state.buffered - state.withheld >= STEP_BYTES {
            state.withheld = state.buffered;
            self.apply(&state);
        }
    }

    /// Lets the peer replace bytes that have left a buffer.
    pub(super) fn release(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.buffered -= bytes;
        if state.withheld > state.buffered {
            state.withheld = state.buffered;
            self.apply(&state);
        }
    }

    fn apply(&self, state: &WindowState) {
        let window = u32::try_from(state.size.saturating_sub(state.withheld)).expect("the size was a u32");
        self.connection.set_receive_window(window.into());
    }
}
