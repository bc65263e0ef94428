//! A time limit for calls that cannot be canceled, such as a host name lookup or a read from a file server.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

/// Runs `call` on a new thread, and abandons that thread after `timeout`. Only for rare calls.
pub(crate) fn with_timeout<T: Send + 'static>(
    timeout: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (result_tx, result_rx) = mpsc::channel();
    std::thread::Builder::new().name("blocking".to_owned()).spawn(move || drop(result_tx.send(call())))?;
    result_rx.recv_timeout(timeout).map_err(|_| io::Error::other(format!("no answer within {} s", timeout.as_secs())))
}
