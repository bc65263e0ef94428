//! Redis as it would be set up where ours would do: a primary with two replicas, mutual TLS on all connections, an
//! append-only file, and a write that waits for one replica.
//!
//! Three copies and two confirmations, as N = 3 and W = 2 have. What stays different is what Redis is: one process
//! takes all writes, and reads ask one copy.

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

/// How its servers are started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisOptions {
    /// The program, 6.0 or later and built with TLS, as Debian's is.
    pub program: PathBuf,
    /// Where its files are made, and removed afterwards. Default: the system's temporary directory.
    pub dir: Option<PathBuf>,
    /// `always`, `everysec` or `no`: when its log is fsynced.
    pub fsync: &'static str,
}

/// Why there is no Redis to compare with. What was started is ended.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum RedisError {
    /// The program is not there.
    #[error("{} cannot be started: {source}; `apt install redis-server`, or say where it is", program.display())]
    Missing { program: PathBuf, source: io::Error },
    /// Processes, files and certificates.
    #[error(transparent)]
    Local(#[from] LocalClusterError),
    /// The client's side of TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// It did not serve in time.
    #[error("Redis did not serve with two replicas within {} s: {last}; it said: {log}", within.as_secs())]
    NotServing { within: Duration, last: String, log: String },
    /// A request failed.
    #[error("Redis, in the middle of a run: {0}")]
    Request(#[from] io::Error),
}

/// Servers, the primary first.
const SERVERS: usize = 3;

/// A primary and its replicas. Fields are dropped in this order: processes, files, ports.
#[derive(Debug)]
pub struct RedisCluster {
    servers: Vec<ServerProcess>,
    _dir: ScratchDir,
    primary: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    _ports: PortBlock,
}

impl RedisCluster {
    /// Starts the servers, and returns when a write has reached both replicas.
    ///
    /// # Errors
    /// See [`RedisError`].
    pub async fn start(options: &RedisOptions) -> Result<Self, RedisError> {
        let ports = PortBlock::reserve().ok_or(LocalClusterError::NoFreePorts)?;
        let dir = ScratchDir::create(options.dir.as_deref())?;
        let path = dir.path().to_owned();
        let now = CertTime::now();
        let authority =
            Authority::create(&path, random_cluster().map_err(LocalClusterError::from)?, AUTHORITY_LIFETIME, now)
                .map_err(LocalClusterError::from)?;
        let addresses: Vec<SocketAddr> = (0..SERVERS).map(|server| ports.http(server)).collect();
        let primary = addresses.first().copied().ok_or(LocalClusterError::NoFreePorts)?;
        let mut servers = Vec::new();
        for (address, number) in addresses.iter().zip(1..) {
            let name = format!("r{number}");
            issue_credentials(&authority, &dir, &name, Role::Node(random_node().map_err(LocalClusterError::from)?))?;
            let data_dir = path.join(format!("{name}.data"));
            std::fs::create_dir(&data_dir)
                .map_err(|source| LocalClusterError::File { path: data_dir.clone(), source })?;
            let primary = (*address != primary).then_some(primary);
            dir.write(&format!("{name}.conf"), &render_config(&path, &name, *address, primary, options.fsync))?;
            let config = path.join(format!("{name}.conf"));
            servers.push(ServerProcess::with_arguments(&name, &options.program, vec![config.into()], &path));
        }
        let client = issue_credentials(&authority, &dir, "client", Role::Client("bench".to_owned()))?;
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
                Ok(count) => format!("{count} of {replicas} replicas had a write"),
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() > STARTUP_TIMEOUT {
                let log = self.servers.iter().map(ServerProcess::log_tail).collect::<Vec<_>>().join("; ");
                return Err(RedisError::NotServing { within: STARTUP_TIMEOUT, last, log });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// An error, when a server has ended by itself.
    ///
    /// # Errors
    /// What it said last.
    pub fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        self.servers.iter_mut().try_for_each(ServerProcess::check_alive)
    }

    /// The processes that run.
    #[must_use]
    pub fn monitored_processes(&self) -> Vec<MonitoredProcess> {
        self.servers.iter().filter_map(monitored_process).collect()
    }

    /// A connection to the primary.
    pub(crate) async fn connect(&self) -> io::Result<RedisConnection> {
        RedisConnection::open(self.primary, self.tls.clone()).await
    }
}

/// No snapshots beside the log: ours makes none either.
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
    async fn missing_redis_says_how_to_get_it() {
        let program = PathBuf::from("/nonexistent/redis-server");
        let result = RedisCluster::start(&RedisOptions { program, dir: None, fsync: "everysec" }).await;
        let text = result.expect_err("there is none").to_string();
        assert!(text.contains("/nonexistent/redis-server") && text.contains("apt install redis-server"), "{text}");
    }
}
