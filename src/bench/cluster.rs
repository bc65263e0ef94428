//! A local cluster: server processes of this program on this machine, with which nothing else interferes.
//!
//! ```text
//!   DIR/quorate-bench-1f2e../     0700, made at the start, removed at the end
//!     ca n1 n2 n3 client admin    certificates and keys
//!     n1.toml  n1/  n1.log        configuration, data, what the node printed
//!     client.toml                 a profile, for other client processes
//! ```
//!
//! It is real in everything but distance: processes that are killed with `kill -9`, mutual TLS, QUIC over the loopback
//! device, RocksDB on the disk under `DIR`. What it cannot show is a network's latency and loss, and the servers share
//! the cores with whoever asks them.
//!
//! Dropped, it kills the processes and removes the files. *Caveat.* A harness that is itself killed with `kill -9` can
//! do neither: its servers go on, each with `quorate-bench-` in its command line.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use error::LocalClusterError;
pub use ports::PortBlock;
use quorate_client::{AdminClient, Client, ClientError, ClientOptions};
use quorate_config::Profile;
use quorate_pki::authority::{AUTHORITY_LIFETIME, CERTIFICATE_FILE, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::{Authority, CertTime, CredentialFiles, Credentials, Role};
use quorate_protocol::ring::{Member, RingParameters, Roster};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::wire::{AccessKey, AccessKeys, AccessSecret, ClusterSpec};
pub use server::NodeAction;
pub(super) use server::ServerProcess;

use crate::observer::MonitoredProcess;

mod error;
mod ports;
mod server;

/// What local clusters differ in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalClusterOptions {
    /// Where the cluster's own directory is made: the disk that is measured. Default: the system's temporary directory.
    pub dir: Option<PathBuf>,
    /// The program that serves. Default: this one.
    pub server: Option<PathBuf>,
    /// `sync`, `interval` or `os`.
    pub durability: String,
    /// Nodes, each a process.
    pub nodes: u16,
    /// Shards of each.
    pub shards: u16,
    /// Partitions of the cluster's keys.
    pub partitions: u32,
    /// Copies of an item.
    pub replicas: u8,
    /// Answers that a read waits for.
    pub read_quorum: u8,
    /// Copies that a write waits for.
    pub write_quorum: u8,
    /// Each node has an S3 door, at the TCP port beside its control port, which is UDP.
    pub s3: bool,
}

impl Default for LocalClusterOptions {
    fn default() -> Self {
        Self {
            dir: None,
            server: None,
            durability: "os".to_owned(),
            nodes: 3,
            shards: 1,
            partitions: 64,
            replicas: 3,
            read_quorum: 2,
            write_quorum: 2,
            s3: false,
        }
    }
}

/// How long the nodes may take to start and to find each other: ten times what two busy cores take.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(40);
/// Between two attempts.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// What one attempt may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A running local cluster. Fields are dropped in this order: processes, files, ports.
#[derive(Debug)]
pub struct LocalCluster {
    servers: Vec<ServerProcess>,
    dir: ScratchDir,
    addresses: Vec<SocketAddr>,
    client: Credentials,
    admin: Credentials,
    _ports: PortBlock,
}

impl LocalCluster {
    /// Starts the nodes, makes them a cluster, and returns when every node stores a copy of a write.
    pub async fn start(options: &LocalClusterOptions) -> Result<Self, LocalClusterError> {
        let mut cluster = Self::prepare(options)?;
        for server in &mut cluster.servers {
            server.start()?;
        }
        cluster.create(options).await?;
        cluster.wait_until_serving(options).await?;
        Ok(cluster)
    }

    /// For clients, with the cluster's own quorums.
    #[must_use]
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions::new(self.addresses.clone(), self.client.clone())
    }

    /// The profile of a client, for other processes.
    #[must_use]
    pub fn profile(&self) -> PathBuf {
        self.dir.0.join(PROFILE_FILE)
    }

    /// Where the S3 doors are, when there are any.
    pub fn s3_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.iter().copied()
    }

    /// Makes a key for the S3 doors, which every node knows when this returns: its id and its secret.
    pub async fn create_access_key(&self) -> Result<(String, String), LocalClusterError> {
        let (id, secret) =
            (format!("QBENCH{:016X}", random_u64()?), format!("{:016x}{:016x}", random_u64()?, random_u64()?));
        let key = AccessKey {
            name: "bench".to_owned(),
            secret: AccessSecret::new(secret.clone()),
            bucket: None,
            read_only: false,
            created: WallTime::from_millis(CertTime::now().as_unix() * 1000),
            revoked: false,
        };
        for address in &self.addresses {
            let request = async {
                let control = AdminClient::connect(&self.admin, *address, ATTEMPT_TIMEOUT).await?;
                control.access_keys(AccessKeys::single(id.clone(), key.clone())).await
            };
            request.await.map_err(|error| self.not_serving(&error))?;
        }
        Ok((id, secret))
    }

    /// The nodes' names.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        self.servers.iter().map(|server| server.name.as_str()).collect()
    }

    /// The processes that run.
    #[must_use]
    pub fn monitored_processes(&self) -> Vec<MonitoredProcess> {
        self.servers.iter().filter_map(monitored_process).collect()
    }

    /// Does something to a node; its process, when that is a new one.
    pub fn apply(&mut self, node: &str, action: NodeAction) -> Result<Option<MonitoredProcess>, LocalClusterError> {
        let known = self.names().join(", ");
        let server = self.servers.iter_mut().find(|server| server.name == node);
        let server = server.ok_or_else(|| LocalClusterError::UnknownNode { node: node.to_owned(), known })?;
        server.apply(action)?;
        Ok((action == NodeAction::Restart).then(|| monitored_process(server)).flatten())
    }

    /// An error, when a node has ended by itself.
    pub fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        self.servers.iter_mut().try_for_each(ServerProcess::check_alive)
    }

    /// Everything but processes.
    fn prepare(options: &LocalClusterOptions) -> Result<Self, LocalClusterError> {
        check_options(options)?;
        let program = match &options.server {
            Some(path) => path.clone(),
            None => std::env::current_exe().map_err(|source| LocalClusterError::file("this program", source))?,
        };
        let ports = PortBlock::reserve().ok_or(LocalClusterError::NoFreePorts)?;
        let dir = ScratchDir::create(options.dir.as_deref())?;
        let now = CertTime::now();
        let authority = Authority::create(&dir.0, random_cluster()?, AUTHORITY_LIFETIME, now)?;
        let (mut servers, mut addresses) = (Vec::new(), Vec::new());
        for number in 0..options.nodes {
            let name = format!("n{}", number + 1);
            let role = Role::Node(random_node()?);
            authority.issue(&name, role, LEAF_LIFETIME, now)?.write(&dir.0, &name)?;
            let (control, http) = (ports.control(number.into()), ports.http(number.into()));
            dir.write(&format!("{name}.toml"), &render_config(options, &name, control, http))?;
            servers.push(ServerProcess::new(&name, &program, &dir.0));
            addresses.push(control);
        }
        let client = issue_credentials(&authority, &dir, "client", Role::Client("bench".to_owned()))?;
        let admin = issue_credentials(&authority, &dir, "admin", Role::Admin("bench".to_owned()))?;
        profile(&dir, &addresses).write(&dir.0.join(PROFILE_FILE))?;
        Ok(Self { servers, dir, addresses, client, admin, _ports: ports })
    }

    /// Makes the nodes a cluster.
    async fn create(&mut self, options: &LocalClusterOptions) -> Result<(), LocalClusterError> {
        let started_at = Instant::now();
        let mut controls = Vec::new();
        for index in 0..self.addresses.len() {
            controls.push(self.dial(index, started_at).await?);
        }
        let mut members = Vec::new();
        for (server, control) in self.servers.iter().zip(&controls) {
            let id = control.node().ok_or_else(|| LocalClusterError::Options(format!("{} is no node", server.name)))?;
            let (name, address) = (server.name.clone(), control.address());
            members.push(Member { id, name, zone: String::new(), weight: 100, address });
        }
        let roster = Roster::new(members)?;
        let parameters =
            RingParameters { partitions: options.partitions, replicas: options.replicas, hash_seed: random_u64()? };
        let mut key = [0; 16];
        getrandom::fill(&mut key).map_err(|error| LocalClusterError::Entropy(error.to_string()))?;
        let spec = ClusterSpec::initial(self.admin.cluster(), roster, parameters, key)?;
        for control in controls {
            // Making the partitions takes a busy disk longer than one attempt; the same creation again succeeds.
            while let Err(error) = control.create(&spec).await {
                if !matches!(error, ClientError::NoResponse { .. }) || started_at.elapsed() > STARTUP_TIMEOUT {
                    return Err(self.not_serving(&error));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            control.close().await;
        }
        Ok(())
    }

    /// A control session with a node that may still be starting.
    async fn dial(&mut self, index: usize, started_at: Instant) -> Result<AdminClient, LocalClusterError> {
        loop {
            self.check_alive()?;
            let address = self.addresses.get(index).copied().ok_or(LocalClusterError::NoFreePorts)?;
            match AdminClient::connect(&self.admin, address, ATTEMPT_TIMEOUT).await {
                Ok(control) => return Ok(control),
                Err(error) if started_at.elapsed() > STARTUP_TIMEOUT => return Err(self.not_serving(&error)),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns when all nodes have stored one write.
    async fn wait_until_serving(&mut self, options: &LocalClusterOptions) -> Result<(), LocalClusterError> {
        let started_at = Instant::now();
        // Of a table of its own: an attempt that fails here may still surface, as its error says.
        let probe = Address::new("probe".into(), "ready".into(), "".into())?;
        let connected = Client::connect(self.client_options()).await;
        let client = connected.map_err(|error| self.not_serving(&error))?;
        loop {
            self.check_alive()?;
            match client.put(probe.clone(), "first").w(options.replicas).send().await {
                Ok(_) => break,
                Err(error) if started_at.elapsed() > STARTUP_TIMEOUT => return Err(self.not_serving(&error)),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        client.close().await;
        Ok(())
    }

    fn not_serving(&self, last: &ClientError) -> LocalClusterError {
        let tails = self.servers.iter().map(|server| format!("{} said {:?}", server.name, server.log_tail()));
        let log = tails.collect::<Vec<_>>().join(", ");
        LocalClusterError::NotServing { within: STARTUP_TIMEOUT, last: last.to_string(), log }
    }
}

const PROFILE_FILE: &str = "client.toml";

fn check_options(options: &LocalClusterOptions) -> Result<(), LocalClusterError> {
    let LocalClusterOptions { nodes, replicas, read_quorum, write_quorum, .. } = options;
    if !(1..=ports::NODES_MAX).contains(nodes) {
        return Err(LocalClusterError::Options(format!(
            "a local cluster has 1 to {} nodes, not {nodes}",
            ports::NODES_MAX
        )));
    }
    for (label, count, max) in [
        ("copies (N)", replicas, u64::from(*nodes)),
        ("answers of a read (R)", read_quorum, u64::from(*replicas)),
        ("copies of a write (W)", write_quorum, u64::from(*replicas)),
    ] {
        if !(1..=max).contains(&u64::from(*count)) {
            return Err(LocalClusterError::Options(format!("{label}: {count} is not between 1 and {max}")));
        }
    }
    Ok(())
}

fn render_config(options: &LocalClusterOptions, name: &str, control: SocketAddr, http: SocketAddr) -> String {
    let LocalClusterOptions { durability, shards, read_quorum, write_quorum, .. } = options;
    let s3 = if options.s3 { format!("[s3]\nlisten = \"{control}\"\ntls = \"off\"\n") } else { String::new() };
    format!(
        "name = \"{name}\"\ndata_dir = \"{name}\"\nlisten = \"{control}\"\nshards = {shards}\n\
         durability = \"{durability}\"\nread_quorum = {read_quorum}\nwrite_quorum = {write_quorum}\n\
         [tls]\ncertificate = \"{name}.crt\"\nkey = \"{name}.key\"\nca = \"{CERTIFICATE_FILE}\"\n\
         [http]\nlisten = \"{http}\"\n[storage]\ndisk_reserve = \"64 MiB\"\n[log]\nlevel = \"error\"\n{s3}"
    )
}

/// Somebody's credentials, whose files are left for other processes.
pub(crate) fn issue_credentials(
    authority: &Authority,
    dir: &ScratchDir,
    name: &str,
    role: Role,
) -> Result<Credentials, LocalClusterError> {
    let leaf = authority.issue(name, role, LEAF_LIFETIME, CertTime::now())?;
    leaf.write(&dir.0, name)?;
    Ok(Credentials::from_leaf(authority, &leaf, CertTime::now())?)
}

fn profile(dir: &ScratchDir, addresses: &[SocketAddr]) -> Profile {
    Profile {
        nodes: addresses.to_vec(),
        tls: CredentialFiles::named(&dir.0, "client"),
        read_quorum: None,
        write_quorum: None,
        timeout: quorate_client::REQUEST_TIMEOUT,
        http: Vec::new(),
    }
}

pub(crate) fn monitored_process(server: &ServerProcess) -> Option<MonitoredProcess> {
    server.pid().map(|pid| MonitoredProcess { name: server.name.clone(), pid, is_server: true })
}

fn random_u64() -> Result<u64, LocalClusterError> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| LocalClusterError::Entropy(error.to_string()))?;
    Ok(u64::from_be_bytes(bytes))
}

/// A directory that nobody had before and that goes when it is dropped.
#[derive(Debug)]
pub(crate) struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Makes one inside another, which is made when it is missing.
    pub(crate) fn create(parent: Option<&Path>) -> Result<Self, LocalClusterError> {
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        fs::create_dir_all(&parent).map_err(|source| LocalClusterError::file(&parent, source))?;
        let parent = fs::canonicalize(&parent).map_err(|source| LocalClusterError::file(&parent, source))?;
        let path = parent.join(format!("quorate-bench-{:016x}", random_u64()?));
        fs::DirBuilder::new().mode(0o700).create(&path).map_err(|source| LocalClusterError::file(&path, source))?;
        Ok(Self(path))
    }

    /// Where it is.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), LocalClusterError> {
        let path = self.0.join(name);
        fs::write(&path, text).map_err(|source| LocalClusterError::file(&path, source))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "a temporary directory was not removed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_out_of_bounds_name_the_bounds() {
        let rejected = |change: fn(&mut LocalClusterOptions)| {
            let mut options = LocalClusterOptions::default();
            change(&mut options);
            check_options(&options).map_err(|error| error.to_string())
        };
        assert_eq!(rejected(|_| ()), Ok(()));
        assert_eq!(rejected(|options| options.nodes = 9).unwrap_err(), "a local cluster has 1 to 7 nodes, not 9");
        assert_eq!(rejected(|options| options.replicas = 4).unwrap_err(), "copies (N): 4 is not between 1 and 3");
        let error = rejected(|options| options.write_quorum = 0).unwrap_err();
        assert_eq!(error, "copies of a write (W): 0 is not between 1 and 3");
    }

    #[test]
    fn directory_of_its_own_is_private_and_goes_with_it() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = ScratchDir::create(None).unwrap();
        let path = dir.0.clone();
        dir.write("a", "text").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        drop(dir);
        assert!(!path.exists());
    }
}
