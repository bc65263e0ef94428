//! An isolated cluster of Quorate server processes on this machine.
//!
//! ```text
//!   DIR/quorate-bench-Xk3f../     mode 0700, created at startup and removed on drop
//!     ca n1 n2 n3 client admin    certificates and keys
//!     n1.toml  n1/  n1.log        configuration, data directory and log of each node
//!     client.toml                 client profile for worker processes
//! ```
//!
//! The nodes are real processes that use mutual TLS, QUIC over loopback and RocksDB under `DIR`, and they can be killed
//! with SIGKILL. Dropping the cluster kills the processes and removes the files.
//!
//! # Limitations
//!
//! There is no network latency or packet loss, and the servers share the CPUs with their clients. If the harness itself
//! receives SIGKILL, the servers keep running; they can be found by `quorate-bench-` in their command lines.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use error::LocalClusterError;
pub use ports::PortBlock;
use quorate_client::{AdminClient, Client, ClientError, ClientOptions, wall_clock_now};
use quorate_config::Profile;
use quorate_pki::authority::{AUTHORITY_LIFETIME, CERTIFICATE_FILE, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::files::{self, FileAccess};
use quorate_pki::secrets::{generate_access_key, generate_token, hash_token};
use quorate_pki::{Authority, CertTime, CredentialFiles, Credentials, Role};
use quorate_protocol::access::{AccessPolicy, Principal};
use quorate_protocol::ring::{DEFAULT_WEIGHT, Member, RingParameters, Roster};
use quorate_protocol::types::Address;
use quorate_protocol::wire::ClusterSpec;
pub use server::NodeAction;
pub(crate) use server::NodeState;
use server::ServerProcess;
use tempfile::TempDir;

use crate::observer::MonitoredProcess;
use crate::store::{AccessKey, Api, Authentication, Endpoints};

mod error;
mod ports;
mod server;

/// Options for starting a benchmark cluster on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalClusterOptions {
    /// Parent of the cluster's temporary directory, which selects the disk under test. Defaults to the system's
    /// temporary directory.
    pub dir: Option<PathBuf>,
    /// Path of the server binary. Defaults to the current executable.
    pub server: Option<PathBuf>,
    /// Durability mode of the nodes: `sync`, `interval` or `os`.
    pub durability: String,
    /// Number of nodes, each in its own process and with a replica of every item. The quorums are majorities.
    pub nodes: u8,
    /// Number of further nodes that run, but are not members of the cluster.
    pub spare_nodes: u8,
    /// Whether each node serves the S3 API, on the TCP port with the same number as its UDP control port.
    pub s3: bool,
    /// Whether each node serves the DynamoDB API, on the TCP port after that one.
    pub dynamodb: bool,
    /// The `storage.memory` setting of each node. Without it, the nodes get caches of a fixed size.
    pub memory: Option<&'static str>,
}

impl Default for LocalClusterOptions {
    fn default() -> Self {
        Self {
            dir: None,
            server: None,
            durability: "sync".to_owned(),
            nodes: 3,
            spare_nodes: 0,
            s3: false,
            dynamodb: false,
            memory: None,
        }
    }
}

/// Number of partitions in the cluster.
const PARTITIONS: u32 = 64;
/// Time allowed for the nodes to start and connect to each other: ten times what they need on two busy cores.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(40);
/// Delay between attempts to reach a server that is starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one administrative request to a local node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A running cluster of server processes on this machine.
///
/// The field order matters on drop: the processes are killed, then the files removed, then the ports released.
#[derive(Debug)]
pub struct LocalCluster {
    servers: Vec<ServerProcess>,
    dir: TempDir,
    addresses: Vec<SocketAddr>,
    client: Credentials,
    admin: Credentials,
    http_token: String,
    ports: PortBlock,
}

impl LocalCluster {
    /// Starts the nodes, bootstraps the cluster and waits until all N replicas have acknowledged a probe write.
    pub async fn start(options: &LocalClusterOptions) -> Result<Self, LocalClusterError> {
        let ports = PortBlock::reserve().ok_or(LocalClusterError::NoFreePorts)?;
        let mut cluster = Self::prepare(ports, options)?;
        for server in &mut cluster.servers {
            server.apply(NodeAction::Restart)?;
        }
        cluster.create(options).await?;
        let token = AccessPolicy::new_token(principal(), hash_token(&cluster.http_token), wall_clock_now(), None);
        cluster.change_access(&token.join(AccessPolicy::full_access(&principal()))).await?;
        cluster.wait_until_serving(options).await?;
        Ok(cluster)
    }

    /// Returns options for connecting a client to this cluster with the cluster's default quorums.
    #[must_use]
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions::new(self.addresses.clone(), self.client.clone())
    }

    /// Returns the path of the client profile with which other processes can connect to this cluster.
    #[must_use]
    pub fn profile(&self) -> PathBuf {
        self.dir.path().join(PROFILE_FILE)
    }

    /// Returns the control address of the node with this index.
    #[must_use]
    pub fn control_address(&self, node: usize) -> SocketAddr {
        self.ports.control(node)
    }

    /// Creates an access key and installs it on every node.
    async fn create_access_key(&self) -> Result<AccessKey, LocalClusterError> {
        let (id, secret) = generate_access_key()?;
        self.change_access(&AccessPolicy::new_access_key(principal(), id.clone(), secret.clone(), wall_clock_now()))
            .await?;
        Ok(AccessKey { id, secret: secret.expose().to_owned(), session_token: None, region: "us-east-1".to_owned() })
    }

    /// Returns the nodes' listeners for `api` with new credentials, or `None` for the native API.
    pub async fn endpoints(&self, api: Api) -> Result<Option<Endpoints>, LocalClusterError> {
        let (addresses, authentication) = match api {
            Api::Native => return Ok(None),
            Api::Http => (
                (0..self.addresses.len()).map(|node| self.ports.http(node)).collect(),
                Authentication::Http(Some(self.http_token.clone())),
            ),
            Api::DynamoDb => (
                self.addresses.iter().copied().map(dynamodb_address).collect(),
                Authentication::DynamoDb(self.create_access_key().await?),
            ),
            Api::S3 => (self.addresses.clone(), Authentication::S3(self.create_access_key().await?)),
        };
        let urls = addresses.iter().map(|address| format!("http://{address}")).collect();
        Ok(Some(Endpoints { urls, ca: None, client_certificate: None, authentication }))
    }

    /// Applies a change of the access policy on every node.
    async fn change_access(&self, change: &AccessPolicy) -> Result<(), LocalClusterError> {
        for address in &self.addresses {
            let control = AdminClient::connect(&self.admin, *address, STARTUP_TIMEOUT).await;
            let control = control.map_err(|error| self.not_serving(&error))?;
            control.change_access(change).await.map_err(|error| self.not_serving(&error))?;
        }
        Ok(())
    }

    /// Returns the names of the nodes.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        self.servers.iter().map(|server| server.name.as_str()).collect()
    }

    /// Returns the running server processes, for CPU and memory accounting.
    #[must_use]
    pub fn monitored_processes(&self) -> Vec<MonitoredProcess> {
        self.servers.iter().filter_map(monitored_process).collect()
    }

    /// Kills, restarts, pauses or resumes a node. Returns the new process after a restart.
    pub fn apply(&mut self, node: &str, action: NodeAction) -> Result<Option<MonitoredProcess>, LocalClusterError> {
        let known = self.names().join(", ");
        let server = self.servers.iter_mut().find(|server| server.name == node);
        let server = server.ok_or_else(|| LocalClusterError::UnknownNode { node: node.to_owned(), known })?;
        server.apply(action)?;
        Ok((action == NodeAction::Restart).then(|| monitored_process(server)).flatten())
    }

    /// Returns an error if a node has exited unexpectedly.
    pub fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        self.servers.iter_mut().try_for_each(ServerProcess::check_alive)
    }

    /// Writes certificates and configuration files, without starting any process.
    fn prepare(ports: PortBlock, options: &LocalClusterOptions) -> Result<Self, LocalClusterError> {
        let program = match &options.server {
            Some(path) => path.clone(),
            None => {
                std::env::current_exe().map_err(|source| LocalClusterError::file("the current executable", source))?
            }
        };
        let dir = create_private_dir(options.dir.as_deref())?;
        let now = CertTime::now();
        let ca = Authority::create(dir.path(), random_cluster()?, AUTHORITY_LIFETIME, now)?;
        let mut servers = Vec::new();
        let mut addresses = Vec::new();
        for number in 0..options.nodes + options.spare_nodes {
            let name = format!("n{}", number + 1);
            let role = Role::Node(random_node()?);
            ca.issue(&name, role, LEAF_LIFETIME, now)?.write(dir.path(), &name)?;
            let control = ports.control(number.into());
            let http = ports.http(number.into());
            let path = dir.path().join(format!("{name}.toml"));
            files::replace(&path, render_config(options, &name, control, http).as_bytes(), FileAccess::Private)
                .map_err(|source| LocalClusterError::file(&path, source))?;
            servers.push(ServerProcess::new(&name, &program, dir.path()));
            addresses.push(control);
        }
        addresses.truncate(options.nodes.into());
        let client = issue_credentials(&ca, dir.path(), "client", Role::Client((&principal()).into()))?;
        let admin = issue_credentials(&ca, dir.path(), "admin", Role::Admin("bench".into()))?;
        profile(dir.path(), &addresses).write(&dir.path().join(PROFILE_FILE))?;
        let http_token = generate_token()?.expose().to_owned();
        Ok(Self { servers, dir, addresses, client, admin, http_token, ports })
    }

    /// Creates the cluster by sending the same initial cluster definition to every node.
    async fn create(&mut self, options: &LocalClusterOptions) -> Result<(), LocalClusterError> {
        let started_at = Instant::now();
        let mut controls = Vec::new();
        for index in 0..self.addresses.len() {
            controls.push(self.dial(index, started_at).await?);
        }
        let mut members = Vec::new();
        for (server, control) in self.servers.iter().zip(&controls) {
            let id = control.node().ok_or_else(|| {
                LocalClusterError::Internal(format!("server {} did not report a node ID", server.name))
            })?;
            let name = server.name.clone();
            let address = control.address().clone();
            members.push(Member { id, name, zone: String::new(), weight: DEFAULT_WEIGHT, address });
        }
        let roster = Roster::new(members)?;
        let hash_seed = getrandom::u64().map_err(LocalClusterError::Entropy)?;
        let parameters = RingParameters { partitions: PARTITIONS, replicas: options.nodes, hash_seed };
        let mut key = [0; 16];
        getrandom::fill(&mut key).map_err(LocalClusterError::Entropy)?;
        let spec = ClusterSpec::initial(self.admin.cluster(), roster, parameters, key)?;
        for control in controls {
            // All servers run the same executable, which may be an earlier release.
            let level = control.hello().supported_level();
            // On a busy disk, creating the partitions can outlast the timeout. The request is idempotent, so retry.
            while let Err(error) = control.create(&spec, level).await {
                if !matches!(error, ClientError::Unconfirmed { .. }) || started_at.elapsed() > STARTUP_TIMEOUT {
                    return Err(self.not_serving(&error));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            control.close().await;
        }
        Ok(())
    }

    /// Connects to a node's control port, retrying while the node starts.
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

    /// Waits until a probe write succeeds with W = N.
    async fn wait_until_serving(&mut self, options: &LocalClusterOptions) -> Result<(), LocalClusterError> {
        let started_at = Instant::now();
        // Use a separate table, because a failed attempt may still take effect later.
        let probe = Address::new("probe".into(), "ready".into(), "".into())?;
        let connected = Client::connect(self.client_options()).await;
        let client = connected.map_err(|error| self.not_serving(&error))?;
        loop {
            self.check_alive()?;
            match client.put(probe.clone(), "first").w(options.nodes).send().await {
                Ok(_) => break,
                Err(error) if started_at.elapsed() > STARTUP_TIMEOUT => return Err(self.not_serving(&error)),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        client.close().await;
        Ok(())
    }

    fn not_serving(&self, last: &ClientError) -> LocalClusterError {
        let tails = self.servers.iter().map(|server| format!("log of {}: {:?}", server.name, server.log_tail()));
        let log = tails.collect::<Vec<_>>().join(", ");
        LocalClusterError::NotServing { within: STARTUP_TIMEOUT, last: last.to_string(), log }
    }
}

const PROFILE_FILE: &str = "client.toml";

/// Returns the principal of the client certificate, the token and the access keys.
fn principal() -> Principal {
    "bench".parse().expect("the name is valid")
}

const fn dynamodb_address(control: SocketAddr) -> SocketAddr {
    SocketAddr::new(control.ip(), control.port() + 1)
}

fn render_config(options: &LocalClusterOptions, name: &str, control: SocketAddr, http: SocketAddr) -> String {
    let LocalClusterOptions { durability, .. } = options;
    let s3 = if options.s3 { format!("[s3]\nlisten = \"{control}\"\ntls = \"off\"\n") } else { String::new() };
    let dynamodb = match options.dynamodb {
        true => format!("[dynamodb]\nlisten = \"{}\"\ntls = \"off\"\n", dynamodb_address(control)),
        false => String::new(),
    };
    let storage = match options.memory {
        Some(memory) => format!("memory = \"{memory}\"\n"),
        // The cache sizes are fixed, so that results do not depend on the memory of the machine.
        None => "block_cache = \"256 MiB\"\nitem_cache = \"64 MiB\"\nwrite_buffers = \"256 MiB\"\n".to_owned(),
    };
    format!(
        "name = \"{name}\"\ndata_dir = \"{name}\"\nlisten = \"{control}\"\nadvertise = \"{control}\"\n\
         shards = 1\ndurability = \"{durability}\"\n\
         [tls]\ncertificate = \"{name}.crt\"\nkey = \"{name}.key\"\nca = \"{CERTIFICATE_FILE}\"\n\
         [http]\nlisten = \"{http}\"\n[storage]\ndisk_reserve = \"64 MiB\"\n{storage}\
         [log]\nlevel = \"error\"\n{s3}{dynamodb}"
    )
}

/// Issues a certificate for `role` and writes it with its key to `dir`, where other processes can load them.
fn issue_credentials(ca: &Authority, dir: &Path, name: &str, role: Role) -> Result<Credentials, LocalClusterError> {
    let leaf = ca.issue(name, role, LEAF_LIFETIME, CertTime::now())?;
    leaf.write(dir, name)?;
    Ok(Credentials::from_leaf(ca, &leaf, CertTime::now())?)
}

fn profile(dir: &Path, addresses: &[SocketAddr]) -> Profile {
    Profile {
        nodes: addresses.iter().copied().map(Into::into).collect(),
        tls: CredentialFiles::named(dir, "client"),
        read_quorum: None,
        write_quorum: None,
        timeout: quorate_client::REQUEST_TIMEOUT,
        http: Vec::new(),
    }
}

fn monitored_process(server: &ServerProcess) -> Option<MonitoredProcess> {
    server.pid().map(|pid| MonitoredProcess { name: server.name.clone(), pid, is_server: true })
}

/// Creates a temporary directory that only this user can access, and its `parent` if needed.
fn create_private_dir(parent: Option<&Path>) -> Result<TempDir, LocalClusterError> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let failed = |source| LocalClusterError::file(&parent, source);
    files::create_directories(&parent, FileAccess::Private).map_err(failed)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("quorate-bench-").permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(fs::canonicalize(&parent).map_err(failed)?).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_directory_is_private_and_removed_on_drop() {
        let dir = create_private_dir(None).unwrap();
        let path = dir.path().to_owned();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        drop(dir);
        assert!(!path.exists());
    }
}
