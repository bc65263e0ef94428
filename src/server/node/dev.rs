//! `quorate dev`: a cluster in one process, with real QUIC and real certificates between its nodes.
//!
//! ```text
//!   DIR/certs/   ca, n1 n2 n3 .., client, admin   created once
//!   DIR/n1 n2 .. data directories                 kept between runs
//!   DIR/client.toml, admin.toml                   profiles for the command line
//!   DIR/.gitignore                                keeps all of this out of Git
//!   DIR/aws.env                                   the endpoints and the access key, as variables for AWS clients
//! ```
//!
//! The node certificates define the set of nodes. When `quorate dev add` creates one, the running cluster starts that
//! node. The files of a node that has left the cluster are deleted, and its number is never reused. The cleanup begins
//! by renaming the certificate to `NAME.removed`, so any later start can finish it.
//!
//! The first eight nodes serve S3 and DynamoDB on the TCP ports that have the numbers of their first two UDP ports. The
//! first node also serves them on the ports that are usual in production, which clients are told to use.
//!
//! No node is ready, and no profile is written, before the access keys and the buckets exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use quorate_config::{ConfigError, Profile, ServerConfig};
use quorate_frontend::{NodeItemStore, RetryPolicy, ShardClient};
use quorate_model::objects::{BucketConfig, BucketName, ObjectError, ObjectStore, PublicReadPolicy};
use quorate_pki::authority::{AUTHORITY_LIFETIME, CERTIFICATE_FILE, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::files::{self, FileAccess};
use quorate_pki::secrets::generate_access_key;
use quorate_pki::{Authority, AuthorityError, CertTime, CredentialFiles, Role};
use quorate_protocol::access::{AccessKey, AccessKeyError, AccessPolicy, Principal};
use quorate_protocol::ring::{
    ClusterMetadata, DEFAULT_WEIGHT, LayoutError, Member, RingParameters, Roster, RosterError,
};
use quorate_protocol::settings::{Setting, SettingError};
use quorate_protocol::types::{ClusterId, TableOwner};
use quorate_protocol::wire::{ClusterSpec, Failure};

use super::{Node, NodeError, NodeMode, NodeOptions};
use crate::BuildInfo;
use crate::clock::Clock;
use crate::startup_phase::PhaseReporter;

/// Maximum number of nodes in a development cluster.
pub const NODES_MAX: u16 = 16;
/// The file in the certificate directory that stores the next unused node number.
const NEXT_NODE_FILE: &str = "next-node";
/// The file extension given to the certificate of a removed development node, to mark that its files are being deleted.
const REMOVED_EXTENSION: &str = "removed";
/// The distance between the control ports of consecutive nodes. Shard ports follow each control port.
const PORT_STEP: u16 = 10;
/// The offset of the first node's HTTP port from the base port. The other nodes use the following ports.
const HTTP_OFFSET: u16 = 80;
/// The offset of the cluster's S3 port from the base port. The DynamoDB port is the next one.
const S3_OFFSET: u16 = 90;
/// The principal of the client certificate, of the S3 access key, and of HTTP requests without a token.
pub(super) const PRINCIPAL: &str = "dev";
/// Maximum time to wait at startup for the nodes to connect to each other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Options for running a single-process development cluster.
#[derive(Debug, Clone)]
pub struct DevOptions {
    /// The directory for certificates, data and client profiles.
    pub dir: PathBuf,
    /// The number of nodes in a new cluster, 1 to [`NODES_MAX`]. Ignored if the directory already has a cluster.
    pub nodes: u16,
    /// The IP address on which all nodes listen.
    pub listen: IpAddr,
    /// The `http.hosts` setting of each node.
    pub hosts: Vec<String>,
    /// The control port of the first node, from which all other ports are derived.
    pub base_port: u16,
    /// The number of shards per node.
    pub shards: u16,
    /// The durability mode of each node: `sync`, `interval` or `os`.
    pub durability: String,
    /// The `purge_after` setting to store in the cluster, in milliseconds.
    pub purge_after_ms: Option<u64>,
    /// The access keys to add, instead of a random one.
    pub keys: Vec<AccessKey>,
    /// The buckets to create unless they exist.
    pub buckets: Vec<DevBucket>,
    /// Whether the S3 API accepts and reports `AES256`, although nothing is encrypted.
    pub accepts_aes256: bool,
    /// The version and commit of the binary.
    pub build: BuildInfo,
}

/// A bucket that a development cluster has from its start.
#[derive(Debug, Clone)]
pub struct DevBucket {
    /// The name of the bucket.
    pub name: BucketName,
    /// Whether to set the policy that lets anyone list and download its objects. Otherwise, its policy is unchanged.
    pub is_public: bool,
}

/// The addresses and credentials for connecting to a running development cluster.
#[derive(Debug, Clone)]
pub struct DevCluster {
    /// The path of the client profile.
    pub profile: PathBuf,
    /// The HTTP address of each node, ordered by node number.
    pub http: Vec<SocketAddr>,
    /// The address of the S3 API.
    pub s3: SocketAddr,
    /// The address of the DynamoDB API.
    pub dynamodb: SocketAddr,
    /// The access key in `aws.env`.
    pub key: AccessKey,
    /// Whether the directory already contained a cluster from an earlier run.
    pub reused: bool,
}

/// An error that prevents a development cluster from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum DevError {
    /// The value for `purge_after` is out of range, and was not stored.
    #[error("invalid --purge-after: {0}")]
    PurgeAfter(#[from] SettingError),
    /// The base port is outside the supported range.
    #[error("invalid base port {0}: must be between 1024 and 65000")]
    Port(u16),
    /// The ports that are derived from a node's number are out of range. The node was not started.
    #[error("cannot start n{0}: its ports would exceed 65535; use a lower --base-port or a new directory")]
    NodePorts(u16),
    /// The development cluster already has the maximum number of nodes.
    #[error("cannot add n{0}: a development cluster is limited to {NODES_MAX} nodes")]
    Full(u16),
    /// A file or directory operation failed.
    #[error("cannot access {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    /// Certificates cannot be created or loaded.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// A chosen access key conflicts with another one, or with a key of an earlier run.
    #[error("cannot add the access key {id}: {error}; a new --dir has no keys of earlier runs")]
    AccessKey { id: String, error: AccessKeyError },
    /// A bucket may lack its policy, or may not exist. The next start tries again.
    #[error("failed to set up the bucket {name}: {error}")]
    Bucket { name: BucketName, error: Box<ObjectError<Failure>> },
    /// A bucket of an earlier run must not become public. It is unchanged.
    #[error("cannot make the bucket {0} public; start without :public, and delete its public access block")]
    PublicAccessBlocked(BucketName),
    /// The cluster of an earlier run forbids public buckets. No bucket was changed.
    #[error("cannot make the bucket {0} public; start without :public, and run `quorate cluster set public_access=on`")]
    PublicAccessOff(BucketName),
    /// A client profile cannot be written, or a node's configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A node failed to start or stopped with an error.
    #[error("failed to run node {name}: {source}")]
    Node { name: String, source: Box<NodeError> },
    /// The nodes do not form a valid member list.
    #[error(transparent)]
    Roster(#[from] RosterError),
    /// No partition layout can be computed for the nodes.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// A node rejected the request to create or join the cluster.
    #[error("failed to create the cluster: {0}")]
    Create(Failure),
    /// The nodes did not connect to each other in time.
    #[error(
        "the nodes did not connect to each other within {} s; `quorate status` shows the state of their connections",
        .0.as_secs()
    )]
    NotConnected(Duration),
}

impl DevError {
    fn node(name: String, source: NodeError) -> Self {
        Self::Node { name, source: Box::new(source) }
    }

    fn file(path: &Path, source: std::io::Error) -> Self {
        Self::File { path: path.to_owned(), source }
    }
}

/// Runs a development cluster until Ctrl-C or SIGTERM. Calls `ready` once the cluster accepts requests.
pub fn run(options: &DevOptions, ready: impl FnOnce(&DevCluster)) -> Result<(), DevError> {
    if options.base_port < 1024 || options.base_port > 65_000 {
        return Err(DevError::Port(options.base_port));
    }
    let certs = options.dir.join("certs");
    prepare_directory(&options.dir).map_err(|source| DevError::file(&options.dir, source))?;
    files::create_key_directory(&certs).map_err(|source| DevError::file(&certs, source))?;
    delete_removed_nodes(&options.dir, &certs)?;
    let reused = !node_numbers(&certs)?.is_empty();
    make_certificates(&certs, if reused { 0 } else { options.nodes })?;
    let mut runner = DevRunner { options, certs, nodes: BTreeMap::new(), first_node: 0, key: None };
    let started = runner.start().and_then(|()| runner.bootstrap()).and_then(|()| {
        runner.wait_until_connected()?;
        runner.store_purge_after()?;
        let key = runner.ensure_access()?;
        runner.create_buckets()?;
        let cluster = runner.publish(key, reused)?;
        runner.wait(|| ready(&cluster))
    });
    runner.nodes.values().for_each(Node::stop);
    let mut result = started;
    for (number, node) in runner.nodes {
        result = result.and(node.join().map_err(|source| DevError::node(node_name(number), source)));
    }
    result
}

/// Creates the cluster's directory, and excludes it from Git, except for any other files of the user.
fn prepare_directory(dir: &Path) -> std::io::Result<()> {
    files::create_directories(dir, FileAccess::Private)?;
    let is_default = dir.ends_with(".quorate");
    if is_default {
        // Profile discovery rejects a directory that other users can write, which a permissive umask may have created.
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
    }
    let is_own = |entry: fs::DirEntry| {
        entry.file_name().to_str().is_some_and(|name| {
            ["certs", "client.toml", "admin.toml", "aws.env"].contains(&name)
                || name.strip_prefix('n').is_some_and(|number| number.parse::<u16>().is_ok())
        })
    };
    if is_default || fs::read_dir(dir)?.all(|entry| entry.is_ok_and(is_own)) {
        return files::exclude_from_git(dir, &["*"]);
    }
    files::exclude_from_git(
        dir,
        &["/aws.env", "/admin.toml", "/client.toml", "/certs/*.key", "/n[0-9]/", "/n[0-9][0-9]/"],
    )
}

/// Creates the certificate of a new node and returns the node's name. The `quorate dev` process that runs in `dir`
/// notices the certificate and starts the node.
pub fn add_node(dir: &Path) -> Result<String, DevError> {
    let certs = dir.join("certs");
    let number = next_number(&certs)?;
    issue_nodes(&Authority::load(&certs)?, &certs, number..number + 1)?;
    Ok(node_name(number))
}

/// The supervisor of the nodes in a `quorate dev` process.
struct DevRunner<'a> {
    options: &'a DevOptions,
    certs: PathBuf,
    /// The running nodes by node number, starting at 1.
    nodes: BTreeMap<u16, Node>,
    /// The number of the node that started first, and has the cluster's S3 and DynamoDB ports.
    first_node: u16,
    /// The access key in `aws.env`, or `None` until the cluster is set up.
    key: Option<AccessKey>,
}

impl DevRunner<'_> {
    /// Starts each development node that has a certificate but is not running. If a node reports at startup that it was
    /// removed from the cluster, its files are deleted once another member has stored the removal.
    fn start(&mut self) -> Result<(), DevError> {
        let numbers = node_numbers(&self.certs)?;
        let nodes = u16::try_from(numbers.len()).unwrap_or(u16::MAX);
        let mut removed = Vec::new();
        for number in numbers {
            if self.nodes.contains_key(&number) {
                continue;
            }
            if self.nodes.is_empty() {
                self.first_node = number;
            }
            let mut addresses = self.s3_addresses(number);
            let options = NodeOptions {
                config: node_config(self.options, &self.certs, number, addresses.next())?,
                mode: NodeMode::Development { second_s3_port: addresses.next().map(|address| address.port()) },
                accept_loss: false,
                phase_reporter: PhaseReporter::default(),
                nodes,
                build: self.options.build,
            };
            match Node::start(options) {
                Ok(node) => drop(self.nodes.insert(number, node)),
                Err(NodeError::Removed { metadata, .. }) => removed.push((number, *metadata)),
                Err(source) => return Err(DevError::node(node_name(number), source)),
            }
        }
        for (number, metadata) in removed {
            // The previous process may have stopped before any other node learned of the removal.
            if self.nodes.values().any(|node| node.merge_metadata(metadata.clone())) {
                self.remove_node_files(number)?;
            }
        }
        Ok(())
    }

    /// Returns the S3 addresses of a node, beginning with the one that clients should use.
    fn s3_addresses(&self, number: u16) -> impl Iterator<Item = SocketAddr> + use<> {
        let usual = (number == self.first_node).then(|| cluster_s3_address(self.options));
        // The control ports of later nodes have the numbers of HTTP ports.
        let own = control_address(self.options, number).ok().filter(|_| number <= HTTP_OFFSET / PORT_STEP);
        usual.into_iter().chain(own)
    }

    /// Creates the development cluster if none exists. Otherwise, makes members that lost their data directory join
    /// again. Nodes that were never members keep waiting for an administrator to add them.
    fn bootstrap(&self) -> Result<(), DevError> {
        let member = self.nodes.values().find(|node| node.is_member());
        let existing = member.and_then(|node| Some((node.state()?.spec?, node.metadata()?)));
        let Some((spec, metadata)) = existing else {
            let spec = new_spec(self.options, Authority::load(&self.certs)?.cluster(), &self.nodes)?;
            return self
                .nodes
                .values()
                .try_for_each(|node| node.create(spec.clone()).map(drop).map_err(DevError::Create));
        };
        let was_member = |node: &&Node| !node.is_member() && metadata.roster().member(node.id()).is_some();
        self.nodes
            .values()
            .filter(was_member)
            .try_for_each(|node| node.join_cluster(&spec, metadata.clone()).map(drop).map_err(DevError::Create))
    }

    fn wait_until_connected(&mut self) -> Result<(), DevError> {
        let start = Instant::now();
        while !self.nodes.values().all(|node| node.is_connected() && (node.is_admitted() || !node.is_member())) {
            // A node may stop meanwhile, because it was leaving or because its directory is stale.
            self.poll_nodes()?;
            if start.elapsed() > CONNECT_TIMEOUT {
                return Err(DevError::NotConnected(CONNECT_TIMEOUT));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Supervises the nodes until a stop signal arrives or a node fails.
    fn wait(&mut self, ready: impl FnOnce()) -> Result<(), DevError> {
        let mut result = Ok(());
        let waited = super::run::wait_for_stop(ready, || {
            result = self.poll_nodes();
            result.is_err()
        });
        result.and(waited.map_err(|source| DevError::node("dev".to_owned(), source)))
    }

    /// Starts newly added nodes and deletes the files of nodes that have left.
    fn poll_nodes(&mut self) -> Result<(), DevError> {
        let finished: Vec<u16> =
            self.nodes.iter().filter(|(_, node)| node.is_finished()).map(|(number, _)| *number).collect();
        for number in &finished {
            let Some(node) = self.nodes.remove(number) else { continue };
            node.join().map_err(|source| DevError::node(node_name(*number), source))?;
            self.remove_node_files(*number)?;
        }
        let added = node_numbers(&self.certs)?.iter().any(|number| !self.nodes.contains_key(number));
        if added {
            self.start()?;
        }
        if (added || !finished.is_empty())
            && let Some(key) = self.key.clone()
        {
            self.publish(key, true)?;
        }
        Ok(())
    }

    /// Deletes the certificate, key and data of a node that has left, since a removed node can never rejoin.
    fn remove_node_files(&self, number: u16) -> Result<(), DevError> {
        let certificate = self.certs.join(format!("{}.crt", node_name(number)));
        let marked = fs::rename(&certificate, certificate.with_extension(REMOVED_EXTENSION));
        marked.map_err(|source| DevError::file(&certificate, source))?;
        delete_removed_nodes(&self.options.dir, &self.certs)
    }

    /// Lets the nodes become ready, and writes the files for clients. Scripts wait for `client.toml`, so it comes last.
    fn publish(&mut self, key: AccessKey, reused: bool) -> Result<DevCluster, DevError> {
        self.key = Some(key.clone());
        self.nodes.values().for_each(|node| node.handles.readiness.finish_setup());
        let numbers = || self.nodes.keys().copied();
        let nodes: Vec<SocketAddr> =
            numbers().map(|number| control_address(self.options, number)).collect::<Result<_, _>>()?;
        let http: Vec<SocketAddr> =
            numbers().map(|number| http_address(self.options, number)).collect::<Result<_, _>>()?;
        let write = |file: &str, identity: &str| {
            let path = self.options.dir.join(file);
            let profile = Profile {
                nodes: nodes.iter().copied().map(Into::into).collect(),
                tls: CredentialFiles::named(&self.certs, identity),
                read_quorum: None,
                write_quorum: None,
                timeout: Duration::from_secs(2),
                http: http.iter().map(|address| format!("http://{address}")).collect(),
            };
            profile.write(&path).map(|()| path)
        };
        // If the first node was removed, the cluster's ports are closed until the next start.
        let s3 = numbers().find_map(|number| self.s3_addresses(number).next());
        let s3 = s3.unwrap_or_else(|| cluster_s3_address(self.options));
        self.write_aws_variables(&key, s3)?;
        write("admin.toml", "admin")?;
        let profile = write("client.toml", "client")?;
        Ok(DevCluster { profile, http, s3, dynamodb: dynamodb_address(s3), key, reused })
    }

    /// Writes a shell script that makes AWS clients use the cluster. A session token would belong to another key.
    fn write_aws_variables(&self, key: &AccessKey, s3: SocketAddr) -> Result<(), DevError> {
        let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let dynamodb = dynamodb_address(s3);
        let text = format!(
            "export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}\n\
             export AWS_REGION=us-east-1 AWS_DEFAULT_REGION=us-east-1\n\
             export AWS_ENDPOINT_URL=http://{s3} AWS_ENDPOINT_URL_S3=http://{s3} AWS_ALLOW_HTTP=true\n\
             export AWS_ENDPOINT_URL_DYNAMODB=http://{dynamodb} AWS_ENDPOINT_URL_DYNAMODB_STREAMS=http://{dynamodb}\n\
             unset AWS_SESSION_TOKEN AWS_PROFILE\n",
            quote(key.id()),
            quote(key.secret().expose())
        );
        let path = self.options.dir.join("aws.env");
        files::replace(&path, text.as_bytes(), FileAccess::Private).map_err(|source| DevError::file(&path, source))
    }

    fn merged_metadata(&self) -> Result<ClusterMetadata, DevError> {
        let all = self.nodes.values().filter_map(Node::metadata);
        all.reduce(ClusterMetadata::join).ok_or_else(|| DevError::Create(Failure::uninitialized()))
    }

    fn store_purge_after(&self) -> Result<(), DevError> {
        let Some(millis) = self.options.purge_after_ms else { return Ok(()) };
        let metadata = self.merged_metadata()?;
        let now = Clock::start().now().wall_time;
        let change = metadata.settings().change(&[(Setting::PurgeAfter, millis)].into(), now)?;
        for node in self.nodes.values() {
            node.merge_metadata(metadata.clone().with_settings(change.clone()));
        }
        Ok(())
    }

    /// Gives every client full access, unless an administrator has changed those grants, and adds the chosen access
    /// keys. Returns the first of them. Without any, returns a key that `dev` already has, or a new random one.
    fn ensure_access(&self) -> Result<AccessKey, DevError> {
        let metadata = self.merged_metadata()?;
        let mut policy = metadata.access().clone().join(AccessPolicy::full_access(&Principal::wildcard()));
        let now = Clock::start().now().wall_time;
        let principal: Principal = PRINCIPAL.parse().expect("the name is valid");
        let existing = policy
            .credentials()
            .filter(|(_, credential)| credential.principal == principal)
            .find_map(|(id, _)| AccessKey::new(id.to_owned(), policy.access_key(id, now)?.secret).ok());
        let first = if let Some(key) = self.options.keys.first().cloned().or(existing) {
            key
        } else {
            let (id, secret) = generate_access_key()?;
            AccessKey::new(id, secret).expect("a generated key is valid")
        };
        for key in self.options.keys.iter().chain([&first]) {
            let id = key.id().to_owned();
            match policy.find_key(&principal, key, now) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    policy =
                        policy.join(AccessPolicy::new_access_key(principal.clone(), id, key.secret().clone(), now));
                }
                Err(error) => return Err(DevError::AccessKey { id, error }),
            }
        }
        for node in self.nodes.values() {
            // A node that is not a member yet receives the policy when it joins. `poll_nodes` reports one that failed.
            node.merge_metadata(metadata.clone().with_access(policy.clone()));
        }
        Ok(first)
    }

    fn create_buckets(&self) -> Result<(), DevError> {
        if let Some(bucket) = self.options.buckets.iter().find(|bucket| bucket.is_public)
            && !self.merged_metadata()?.effective_settings().allows_public_access()
        {
            return Err(DevError::PublicAccessOff(bucket.name.clone()));
        }
        let member = self.nodes.values().find(|node| node.is_member());
        let node = member.ok_or_else(|| DevError::Create(Failure::uninitialized()))?;
        let runtime = super::run::runtime().map_err(|source| DevError::node("dev".to_owned(), source.into()))?;
        let shards = ShardClient::new(node.handles.backend.clone(), RetryPolicy::Persistent, TableOwner::ObjectStore);
        let objects = ObjectStore::new(NodeItemStore::for_node(shards));
        let creations = self.options.buckets.iter().map(|bucket| create_bucket(&objects, bucket));
        runtime.block_on(try_join_all(creations)).map(drop)
    }
}

async fn create_bucket(objects: &ObjectStore<NodeItemStore>, bucket: &DevBucket) -> Result<(), DevError> {
    let name = &bucket.name;
    let failed = |error| DevError::Bucket { name: name.clone(), error: Box::new(error) };
    match objects.create_bucket(name).await {
        Err(ObjectError::BucketExists(_)) => {}
        result => result.map_err(failed)?,
    }
    if !bucket.is_public {
        return Ok(());
    }
    let set_policy = |config: &mut BucketConfig| {
        if config.public_access_block.is_some_and(|block| block.block_public_policy || block.restrict_public_buckets) {
            return Err(DevError::PublicAccessBlocked(name.clone()));
        }
        config.policy = Some(PublicReadPolicy::download(name));
        Ok(())
    };
    objects.try_configure_bucket(name, set_policy).await.map_err(failed)?
}

/// Deletes the files of all nodes that are marked as removed. The marker is deleted last, so this is safe to repeat.
fn delete_removed_nodes(dir: &Path, certs: &Path) -> Result<(), DevError> {
    let check = |path: &Path, deleted: std::io::Result<()>| match deleted {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(DevError::file(path, source)),
        _ => Ok(()),
    };
    for name in numbered_files(certs, REMOVED_EXTENSION)?.into_iter().map(node_name) {
        let data = dir.join(&name);
        check(&data, fs::remove_dir_all(&data))?;
        for file in ["key", REMOVED_EXTENSION].map(|extension| certs.join(&name).with_extension(extension)) {
            check(&file, fs::remove_file(&file))?;
        }
    }
    Ok(())
}

fn node_name(number: u16) -> String {
    format!("n{number}")
}

fn control_address(options: &DevOptions, number: u16) -> Result<SocketAddr, DevError> {
    node_address(options.listen, options.base_port, PORT_STEP, number)
}

fn http_address(options: &DevOptions, number: u16) -> Result<SocketAddr, DevError> {
    // The HTTP ports skip the cluster's S3 and DynamoDB ports.
    let skipped = if number > S3_OFFSET - HTTP_OFFSET { 2 } else { 0 };
    node_address(options.listen, options.base_port + HTTP_OFFSET + skipped, 1, number)
}

/// Returns the address of node `number`, where the ports of the nodes start at `first_port` and are `step` apart.
fn node_address(listen: IpAddr, first_port: u16, step: u16, number: u16) -> Result<SocketAddr, DevError> {
    let port = (number - 1).checked_mul(step).and_then(|offset| first_port.checked_add(offset));
    Ok((reachable_ip(listen), port.ok_or(DevError::NodePorts(number))?).into())
}

/// Returns the address at which clients reach a node. That is loopback if it listens on a wildcard address.
fn reachable_ip(listen: IpAddr) -> IpAddr {
    match listen {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

fn cluster_s3_address(options: &DevOptions) -> SocketAddr {
    (reachable_ip(options.listen), options.base_port + S3_OFFSET).into()
}

/// Returns the DynamoDB address of the development node with this S3 address: the next TCP port.
fn dynamodb_address(s3: SocketAddr) -> SocketAddr {
    (s3.ip(), s3.port() + 1).into()
}

/// Returns the numbers of the nodes that have a certificate.
fn node_numbers(certs: &Path) -> Result<BTreeSet<u16>, DevError> {
    numbered_files(certs, "crt")
}

/// Returns the numbers of the nodes that have a file with this extension.
fn numbered_files(certs: &Path, extension: &str) -> Result<BTreeSet<u16>, DevError> {
    let file_error = |source| DevError::file(certs, source);
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(certs).map_err(file_error)? {
        let file = entry.map_err(file_error)?.file_name();
        let name = file.to_str().and_then(|file| file.strip_suffix(extension)?.strip_suffix('.')?.strip_prefix('n'));
        // Node numbers start at 1.
        numbers.extend(name.and_then(|number| number.parse::<u16>().ok()).filter(|number| *number > 0));
    }
    Ok(numbers)
}

/// Returns a node number that was never used before, or an error if the cluster is full.
fn next_number(certs: &Path) -> Result<u16, DevError> {
    let after = |numbers: &BTreeSet<u16>| numbers.last().map_or(1, |last| last.saturating_add(1));
    let recorded = fs::read_to_string(certs.join(NEXT_NODE_FILE)).ok().and_then(|text| text.trim().parse().ok());
    let number = after(&node_numbers(certs)?).max(recorded.unwrap_or(1));
    if node_numbers(certs)?.len() >= usize::from(NODES_MAX) || number >= u16::MAX / PORT_STEP {
        return Err(DevError::Full(number));
    }
    Ok(number)
}

/// Creates the CA, client and administrator certificates if they are missing, and issues `nodes` node certificates.
fn make_certificates(certs: &Path, nodes: u16) -> Result<(), DevError> {
    let now = CertTime::now();
    // `replace` renames the certificate into place last, and overwrites a key that an interrupted start left behind.
    if !certs.join(CERTIFICATE_FILE).exists() {
        Authority::generate(random_cluster()?, AUTHORITY_LIFETIME, now)?
            .replace(certs)
            .map_err(AuthorityError::from)?;
    }
    let ca = Authority::load(certs)?;
    for (name, role) in [("client", Role::Client(PRINCIPAL.into())), ("admin", Role::Admin("dev".into()))] {
        if !certs.join(format!("{name}.crt")).exists() {
            ca.issue(name, role, LEAF_LIFETIME, now)?.replace(certs, name)?;
        }
    }
    issue_nodes(&ca, certs, 1..nodes + 1)
}

fn issue_nodes(ca: &Authority, certs: &Path, numbers: std::ops::Range<u16>) -> Result<(), DevError> {
    for number in numbers {
        let name = node_name(number);
        let next = certs.join(NEXT_NODE_FILE);
        files::replace(&next, format!("{}\n", number + 1).as_bytes(), FileAccess::Private)
            .map_err(|source| DevError::file(&next, source))?;
        ca.issue(&name, Role::Node(random_node()?), LEAF_LIFETIME, CertTime::now())?.replace(certs, &name)?;
    }
    Ok(())
}

/// Builds the server configuration of a development node.
fn node_config(
    options: &DevOptions,
    certs: &Path,
    number: u16,
    s3: Option<SocketAddr>,
) -> Result<ServerConfig, DevError> {
    let dir = fs::canonicalize(&options.dir).map_err(|source| DevError::file(&options.dir, source))?;
    let name = node_name(number);
    let apis = s3.map_or_else(String::new, |address| {
        let listen = SocketAddr::new(options.listen, address.port());
        format!(
            "[s3]\nlisten = \"{listen}\"\ntls = \"off\"\ndomain = \"localhost\"\n\
             [dynamodb]\nlisten = \"{}\"\ntls = \"off\"\ncors_origins = [\"*\"]\n",
            dynamodb_address(listen)
        )
    });
    // Use the real parser, so that development nodes get the same defaults and validation as production nodes.
    // The caches are small and fixed, because the nodes share a workstation. The paths are relative, because TOML
    // cannot hold the name of a directory that is not UTF-8.
    let text = format!(
        "name = \"{name}\"\ndata_dir = \"{name}\"\nlisten = \"{}\"\nshards = {}\ndurability = \"{}\"\n\
         [tls]\ncertificate = \"certs/{name}.crt\"\nkey = \"certs/{name}.key\"\nca = \"certs/{CERTIFICATE_FILE}\"\n\
         [http]\nlisten = \"{}\"\nexpose = true\nhosts = {}\n\
         [storage]\nblock_cache = \"64 MiB\"\nitem_cache = \"64 MiB\"\nwrite_buffers = \"128 MiB\"\n\
         encrypted = {}\n{apis}",
        control_address(options, number)?,
        options.shards,
        options.durability,
        http_address(options, number)?,
        toml::Value::from(options.hosts.clone()),
        options.accepts_aes256,
    );
    let mut config = ServerConfig::parse(&dir.join(format!("{name}.toml")), &text)?;
    config.listen.set_ip(options.listen);
    config.http.listen.set_ip(options.listen);
    // With another `--listen` or `--base-port` than in the previous run, all stored addresses are wrong.
    for seed in node_numbers(certs)? {
        config.seeds.extend(control_address(options, seed).ok().map(Into::into));
    }
    Ok(config)
}

fn new_spec(options: &DevOptions, cluster: ClusterId, nodes: &BTreeMap<u16, Node>) -> Result<ClusterSpec, DevError> {
    let member = |(number, node): (&u16, &Node)| {
        Ok(Member {
            id: node.id(),
            name: node_name(*number),
            zone: String::new(),
            weight: DEFAULT_WEIGHT,
            address: control_address(options, *number)?.into(),
        })
    };
    let roster = Roster::new(nodes.iter().map(member).collect::<Result<_, DevError>>()?)?;
    let parameters = RingParameters { partitions: 64, replicas: 3, hash_seed: crate::entropy::seed_u64() };
    Ok(ClusterSpec::initial(cluster, roster, parameters, crate::entropy::random())?)
}
