//! A local Redis deployment configured to be comparable to Quorate.
//!
//! It has a primary and two replicas, mutual TLS on all connections and an append-only file. Each write waits for one
//! replica, which matches N = 3 and W = 2. Unlike in Quorate, one process accepts all writes and reads use one copy.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
pub(super) use connection::RedisConnection;
use quorate_pki::authority::{AUTHORITY_LIFETIME, CERTIFICATE_FILE, random_cluster, random_node};
use quorate_pki::tls::{TlsError, client_config};
use quorate_pki::{Authority, CertTime, ExpectedNode, Role};

use crate::cluster::{
    LocalClusterError, PortBlock, RETRY_INTERVAL, STARTUP_TIMEOUT, ScratchDir, ServerProcess, issue_credentials,
    monitored_process,
};
use crate::observer::MonitoredProcess;

mod connection;

/// Options for starting the local Redis servers of a benchmark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisOptions {
    /// Path of `redis-server`. It must be version 6.0 or later with TLS support, like Debian's build.
    pub program: PathBuf,
    /// Parent of the temporary directory for Redis. Defaults to the system's temporary directory.
    pub dir: Option<PathBuf>,
    /// The Redis `appendfsync` setting: `always`, `everysec` or `no`.
    pub fsync: &'static str,
}

/// An error while starting or benchmarking Redis. Any servers already started are stopped.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum RedisError {
    /// The Redis executable could not be started.
    #[error("cannot start {}: {source}; run `apt install redis-server` or pass --redis PATH", program.display())]
    Missing { program: PathBuf, source: io::Error },
    /// Setting up the processes, files or certificates for Redis failed.
    #[error(transparent)]
    Local(#[from] LocalClusterError),
    /// The TLS configuration of the Redis client could not be built.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Redis did not replicate a write to both replicas within the startup timeout.
    #[error("Redis and its two replicas were not ready within {} s: {last}; log: {log}", within.as_secs())]
    NotServing { within: Duration, last: String, log: String },
    /// A request to Redis failed.
    #[error("a Redis request failed during the benchmark: {0}")]
    Request(#[from] io::Error),
}

/// Number of Redis servers: one primary and two replicas.
const SERVERS: usize = 3;

/// A Redis primary and its replicas, running on this machine.
///
/// The field order matters on drop: the processes are killed, then the files removed, then the ports released.
#[derive(Debug)]
pub struct RedisCluster {
    servers: Vec<ServerProcess>,
    _dir: ScratchDir,
    primary: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    _ports: PortBlock,
}

impl RedisCluster {
    /// Starts the Redis servers and waits until a write has reached both replicas.
    ///
    /// # Errors
    /// See [`RedisError`].
    pub async fn start(options: &RedisOptions) -> Result<Self, RedisError> {
        let ports = PortBlock::reserve().ok_or(LocalClusterError::NoFreePorts)?;
        let dir = ScratchDir::create(options.dir.as_deref())?;
        let path = dir.path().to_owned();
        let now = CertTime::now();
        let ca = Authority::create(&path, random_cluster().map_err(LocalClusterError::from)?, AUTHORITY_LIFETIME, now)
            .map_err(LocalClusterError::from)?;
        let addresses: Vec<SocketAddr> = (0..SERVERS).map(|server| ports.http(server)).collect();
        let primary = addresses.first().copied().ok_or(LocalClusterError::NoFreePorts)?;
        let mut servers = Vec::new();
        for (address, number) in addresses.iter().zip(1..) {
            let name = format!("r{number}");
            issue_credentials(&ca, &dir, &name, Role::Node(random_node().map_err(LocalClusterError::from)?))?;
            let data_dir = path.join(format!("{name}.data"));
            std::fs::create_dir(&data_dir)
                .map_err(|source| LocalClusterError::File { path: data_dir.clone(), source })?;
            let primary = (*address != primary).then_some(primary);
            dir.write(&format!("{name}.conf"), &render_config(&path, &name, *address, primary, options.fsync))?;
            let config = path.join(format!("{name}.conf"));
            servers.push(ServerProcess::with_arguments(&name, &options.program, vec![config.into()], &path));
        }
        let client = issue_credentials(&ca, &dir, "client", Role::Client("bench".to_owned()))?;
        let tls = Arc::new(client_config(&client, b"redis", ExpectedNode::AnyNode)?);
        let mut redis = Self { servers, _dir: dir, primary, tls, _ports: ports };
        for server in &mut redis.servers {
            server.start().map_err(|error| match error {
                LocalClusterError::Start { program, source } => RedisError::Missing { program, source },
                error => error.into(),
            })?;
        }
        redis.wait_until_serving().await?;
        Ok(redis)
    }

    async fn wait_until_serving(&mut self) -> Result<(), RedisError> {
        let started_at = Instant::now();
        let replicas = u8::try_from(SERVERS - 1).unwrap_or(u8::MAX);
        loop {
            self.check_alive()?;
            let probe = async { self.connect().await?.set(b"ready", &Bytes::from_static(b"?"), replicas).await };
            let last = match probe.await {
                Ok(count) if count == u64::from(replicas) => return Ok(()),
                Ok(count) => format!("{count} of {replicas} replicas acknowledged the probe write"),
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() > STARTUP_TIMEOUT {
                let log = self.servers.iter().map(ServerProcess::log_tail).collect::<Vec<_>>().join("; ");
                return Err(RedisError::NotServing { within: STARTUP_TIMEOUT, last, log });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks that all Redis servers are still running.
    ///
    /// # Errors
    /// Returns the exit status and the end of the log of a server that has exited.
    pub fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        self.servers.iter_mut().try_for_each(ServerProcess::check_alive)
    }

    /// Returns the running Redis processes, for CPU and memory accounting.
    #[must_use]
    pub fn monitored_processes(&self) -> Vec<MonitoredProcess> {
        self.servers.iter().filter_map(monitored_process).collect()
    }

    /// Opens a connection to the Redis primary.
    pub(crate) async fn connect(&self) -> io::Result<RedisConnection> {
        RedisConnection::open(self.primary, self.tls.clone()).await
    }
}

/// Returns the configuration file of one Redis server. Snapshots are disabled because Quorate takes none.
fn render_config(dir: &Path, name: &str, address: SocketAddr, primary: Option<SocketAddr>, fsync: &str) -> String {
    let (dir, port, ip) = (dir.display(), address.port(), address.ip());
    let replica_of =
        primary.map(|primary| format!("replicaof {} {}\n", primary.ip(), primary.port())).unwrap_or_default();
    format!(
        "bind {ip}\nport 0\ntls-port {port}\ntls-cert-file {dir}/{name}.crt\ntls-key-file {dir}/{name}.key\n\
         tls-ca-cert-file {dir}/{CERTIFICATE_FILE}\ntls-auth-clients yes\ntls-replication yes\ndaemonize no\n\
         logfile /dev/stderr\nloglevel warning\ndir {dir}/{name}.data\nsave \"\"\nappendonly yes\n\
         appendfsync {fsync}\nrepl-diskless-sync-delay 0\n{replica_of}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_redis_error_explains_how_to_install_it() {
        let program = PathBuf::from("/nonexistent/redis-server");
        let result = RedisCluster::start(&RedisOptions { program, dir: None, fsync: "everysec" }).await;
        let text = result.expect_err("the executable does not exist").to_string();
        assert!(text.contains("/nonexistent/redis-server") && text.contains("apt install redis-server"), "{text}");
    }
}
