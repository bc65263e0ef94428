//! Host name lookups, and connection attempts to a host with several IP addresses.
//!
//! The system resolver blocks and cannot be canceled. Each lookup therefore runs on a detached thread, and not in
//! tokio's blocking pool, which a runtime waits for when it shuts down. Concurrent lookups of one name share a thread,
//! so a resolver that hangs costs one thread per name. Results are not cached.
//!
//! The resolver need not be trusted, because the peer's certificate decides its identity.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorate_protocol::types::HostPort;
use quorate_protocol::types::limits::NODES_MAX;
use tokio::sync::watch;

use crate::session_error::SessionError;

/// Time limit of a background lookup. It leaves time for a second name server after the usual 5 s wait for the first.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for which one IP address is tried alone before the next one is tried too (RFC 8305).
pub const ATTEMPT_STAGGER: Duration = Duration::from_millis(250);
/// Maximum number of IP addresses used per name, which bounds the duration of a connection attempt.
const ADDRESSES_MAX: usize = 16;

/// The result of a lookup, which is `None` while the lookup runs.
type Lookup = watch::Receiver<Option<Result<Vec<IpAddr>, String>>>;

/// The lookups in progress, by host name.
static LOOKUPS: Mutex<BTreeMap<String, Lookup>> = Mutex::new(BTreeMap::new());

/// Returns the current socket addresses of `address`, in the resolver's order of preference.
pub async fn resolve(address: &HostPort, timeout: Duration) -> Result<Vec<SocketAddr>, SessionError> {
    let with_port = |ip| SocketAddr::new(ip, address.port());
    if let Some(ip) = address.ip() {
        return Ok(vec![with_port(ip)]);
    }
    let failed = |reason| SessionError::Resolve { host: address.host(), reason };
    let mut lookup = start_lookup(address.host()).map_err(failed)?;
    drop(tokio::time::timeout(timeout, lookup.wait_for(Option::is_some)).await);
    let result = lookup.borrow().clone().unwrap_or_else(|| Err(format!("no answer within {} ms", timeout.as_millis())));
    Ok(result.map_err(failed)?.into_iter().map(with_port).collect())
}

fn start_lookup(host: String) -> Result<Lookup, String> {
    let lock = || LOOKUPS.lock();
    let mut lookups = lock();
    if let Some(lookup) = lookups.get(&host) {
        return Ok(lookup.clone());
    }
    if lookups.len() >= NODES_MAX {
        return Err(format!("{NODES_MAX} other lookups are in progress"));
    }
    let (result_tx, lookup) = watch::channel(None);
    let name = host.clone();
    let thread = std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        let result = (name.as_str(), 0).to_socket_addrs().map_err(|error| error.to_string());
        lock().remove(&name);
        result_tx
            .send_replace(Some(result.map(|found| found.map(|address| address.ip()).take(ADDRESSES_MAX).collect())));
    });
    thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    lookups.insert(host, lookup.clone());
    Ok(lookup)
}

/// Runs `attempt` on the targets in order, and returns the first success or all errors.
///
/// The next attempt starts when one fails, or after `stagger`. Each attempt must have its own timeout.
pub async fn first_success<A: Clone, T, E, F: Future<Output = Result<T, E>>>(
    targets: Vec<A>,
    stagger: Duration,
    attempt: impl Fn(A) -> F,
) -> Result<T, Vec<(A, E)>> {
    let mut remaining = targets.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some(target) = remaining.next() {
            let attempt = attempt(target.clone());
            running.push(async move { (target, attempt.await) });
        }
        match tokio::time::timeout(stagger, running.next()).await {
            Ok(Some((_, Ok(output)))) => return Ok(output),
            Ok(Some((target, Err(error)))) => errors.push((target, error)),
            Ok(None) => return Err(errors),
            Err(_) => {}
        }
    }
}

/// Opens a connection at the first of a host's addresses at which `attempt` succeeds.
pub async fn try_each<T, F: Future<Output = Result<T, SessionError>>>(
    addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, SessionError> {
    let errors = match first_success(addresses, ATTEMPT_STAGGER, attempt).await {
        Ok(connected) => return Ok(connected),
        Err(errors) => errors,
    };
    if let [(_, error)] = errors.as_slice() {
        return Err(error.clone());
    }
    let errors: Vec<_> = errors.iter().map(|(address, error)| format!("at {address}: {error}")).collect();
    Err(SessionError::ConnectionLost(errors.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_and_failing_addresses_do_not_hide_a_working_one() {
        let addresses = |ports: &[u16]| ports.iter().map(|port| ([10, 0, 0, 1], *port).into()).collect();
        let attempt = |address: SocketAddr| async move {
            match address.port() {
                1 => std::future::pending().await,
                2 => Ok(2),
                _ => Err(SessionError::ConnectionLost("refused".to_owned())),
            }
        };
        assert_eq!(try_each(addresses(&[1, 3, 2]), attempt).await, Ok(2));
        let error = try_each(addresses(&[3, 4]), attempt).await.unwrap_err();
        assert_eq!(error.to_string(), "at 10.0.0.1:3: refused; at 10.0.0.1:4: refused");
    }
}
