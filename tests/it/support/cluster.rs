//! A cluster of three or five server processes, with all its files in a temporary directory.
//!
//! ```text
//!   DIR/certs/    certificates and keys: ca, n1 n2 .., app (a client), ops (an administrator)
//!   DIR/n1.toml   configuration      DIR/n1   data      DIR/n1.log   standard output and standard error
//!   DIR/client.toml, admin.toml      client profiles
//! ```
//!
//! Dropping the cluster kills the processes, deletes the files and releases the ports, in that order.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread;

use quorate_bench::cluster::PortBlock;
use quorate_client::{AdminClient, Client, ClientOptions, wall_clock_now};
use quorate_pki::authority::{AUTHORITY_LIFETIME, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::secrets::hash_token;
use quorate_pki::{Authority, CertTime, CredentialFiles, Credentials, Role};
use quorate_protocol::access::{AccessLevel, AccessPolicy};
use quorate_protocol::types::WallTime;
use serde_json::Value as Json;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::command::{CliCommand, CommandOutput};
use super::fault_proxy::{FaultProxy, NodePorts};
use super::http::{HttpClient, item_path};
use super::process::{Process, Signal};
use crate::{DEADLINE, poll, wait_for};

/// The bearer token of the principal `app`.
pub(crate) const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// The node names of a three-node cluster.
pub(crate) const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// The node names of the largest supported test cluster.
pub(crate) const ALL_NAMES: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];

/// The size and settings of a test cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterOptions {
    pub(crate) nodes: usize,
    pub(crate) shards: u16,
    /// The number of partitions, unless the test passes `--partitions`. Their column families account for most of the
    /// CPU time of a short test.
    pub(crate) partitions: u32,
    pub(crate) durability: &'static str,
    /// The offset from a node's real ports to its advertised ports, on which a proxy listens. Zero without a proxy.
    pub(crate) proxy_port_offset: u16,
}

impl ClusterOptions {
    /// Three nodes with one shard each, which acknowledge writes without an fsync.
    pub(crate) const SMALL: Self = Self { nodes: 3, shards: 1, partitions: 16, durability: "os", proxy_port_offset: 0 };
    /// Three nodes with as many partitions as `quorate cluster create` uses by default.
    pub(crate) const DEFAULT_RING: Self = Self { partitions: 64, ..Self::SMALL };
    /// Three nodes with one shard each, which fsync writes before acknowledging them.
    pub(crate) const DURABLE: Self = Self { durability: "sync", ..Self::SMALL };
    /// Three nodes with three shards each, so that requests cross between shards.
    pub(crate) const MULTI_SHARD: Self = Self { shards: 3, ..Self::SMALL };
    /// Five nodes, so that every partition has two fallbacks.
    pub(crate) const FIVE_NODES: Self = Self { nodes: 5, durability: "sync", ..Self::DEFAULT_RING };
}

/// A cluster of server processes for one test. The field order determines the order of cleanup.
#[derive(Debug)]
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<Process>,
    dir: TempDir,
    pub(crate) ports: PortBlock,
    options: ClusterOptions,
    /// The `--set` flags of `quorate cluster create`.
    settings: Vec<String>,
}

impl TestCluster {
    /// Starts a new cluster and waits until all nodes are connected and ready.
    pub(crate) fn start(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options);
        cluster.launch();
        cluster
    }

    /// Starts all nodes, creates the cluster and waits until it is ready.
    pub(crate) fn launch(&mut self) {
        self.launch_with(&[]);
        // Otherwise these writes would race with a test that stops a node and counts hints or requests.
        (0..self.options.nodes).for_each(|node| self.wait_audit_stored(node));
    }

    /// Starts all nodes, creates the cluster with additional arguments and waits until it is ready.
    pub(crate) fn launch_with(&mut self, extra_args: &[&str]) {
        self.launch_first(self.options.nodes, extra_args);
    }

    /// Like [`Self::launch_with`], but only the first `nodes` nodes are started and become members.
    pub(crate) fn launch_first(&mut self, nodes: usize, extra_args: &[&str]) {
        (0..nodes).for_each(|node| self.start_node(node));
        self.create_with_nodes(nodes, extra_args).expect_code(0);
        self.wait_ready(&(0..nodes).collect::<Vec<_>>());
    }

    /// Waits until a node's metrics, which may be 250 ms old, show no audit entries waiting for their table.
    fn wait_audit_stored(&self, node: usize) {
        let http = self.http(node);
        wait_for("the audit entries are stored", || {
            let is_empty =
                http.get("/metrics").to_string().lines().any(|line| line == "quorate_audit_entries_queued 0");
            is_empty.then_some(()).ok_or_else(|| "some are queued".to_owned())
        });
    }

    /// Writes the certificates, configurations and client profiles without starting any process.
    pub(crate) fn prepare(options: ClusterOptions) -> Self {
        let dir =
            tempfile::Builder::new().prefix("quorate-it-").tempdir().expect("failed to create a temporary directory");
        make_certificates_for(dir.path(), &ALL_NAMES[..options.nodes]);
        let ports = PortBlock::reserve().expect("failed to reserve ports");
        let names = &ALL_NAMES[..options.nodes];
        let node = |name: &&str| {
            let config = dir.path().join(format!("{name}.toml"));
            Process::new(
                ["server", "--config", &path_string(&config)],
                dir.path(),
                &dir.path().join(format!("{name}.log")),
            )
        };
        let nodes = names.iter().map(node).collect();
        let cluster = Self { nodes, dir, ports, options, settings: Vec::new() };
        (0..options.nodes).for_each(|node| cluster.write_config(node, cluster.config(node)));
        cluster.write_profile("client.toml", "app");
        cluster.write_profile("admin.toml", "ops");
        cluster
    }

    /// Returns the path of a file in the cluster's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file in the cluster's directory.
    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.path(name), contents).unwrap_or_else(|error| panic!("failed to write {name}: {error}"));
    }

    /// Replaces a node's configuration file.
    pub(crate) fn write_config(&self, node: usize, config: impl AsRef<[u8]>) {
        self.write(&format!("{}.toml", ALL_NAMES[node]), config);
    }

    /// Returns the contents of a node's configuration file.
    pub(crate) fn config(&self, node: usize) -> String {
        let (name, ClusterOptions { shards, durability, .. }) = (ALL_NAMES[node], self.options);
        let (control, http) = (self.ports.control(node), self.ports.http(node));
        let advertise = match self.address(node) {
            address if address == control => String::new(),
            advertised => format!("advertise = \"{advertised}\"\n"),
        };
        format!(
            "name = \"{name}\"\ndata_dir = \"{name}\"\nlisten = \"{control}\"\n{advertise}shards = {shards}\n\
             durability = \"{durability}\"\n\
             [tls]\ncertificate = \"certs/{name}.crt\"\nkey = \"certs/{name}.key\"\n\
             ca = \"certs/ca.crt\"\n\
             [http]\nlisten = \"{http}\"\n\
             [storage]\nblock_cache = \"32 MiB\"\nitem_cache = \"64 MiB\"\nwrite_buffers = \"64 MiB\"\n\
             disk_reserve = \"64 MiB\"\n"
        )
    }

    /// Returns the address for a node's S3 listener: the TCP port with the same number as its UDP control port.
    pub(crate) fn s3_address(&self, node: usize) -> SocketAddr {
        self.ports.control(node)
    }

    /// Returns the section of a node's configuration that enables its S3 API without TLS.
    pub(crate) fn s3_section(&self, node: usize) -> String {
        format!("[s3]\nlisten = \"{}\"\ntls = \"off\"\n", self.s3_address(node))
    }

    /// Returns the address for a node's DynamoDB listener: the TCP port after that for S3.
    pub(crate) fn dynamodb_address(&self, node: usize) -> SocketAddr {
        let s3 = self.s3_address(node);
        (s3.ip(), s3.port() + 1).into()
    }

    /// Enables the S3 API of a node without TLS, from its next start.
    pub(crate) fn enable_s3(&mut self, node: usize) {
        let address = self.s3_address(node).to_string();
        self.nodes[node].set_env("QUORATE_S3_LISTEN", address);
        self.nodes[node].set_env("QUORATE_S3_TLS", "off");
    }

    /// Enables the S3 and DynamoDB APIs of all nodes, from their next start.
    pub(crate) fn enable_all_apis(&mut self) {
        self.enable_dynamodb();
        (0..self.options.nodes).for_each(|node| self.enable_s3(node));
    }

    pub(crate) fn write_profile(&self, file: &str, identity: &str) {
        let nodes = (0..self.options.nodes).map(|node| format!("\"{}\"", self.address(node))).collect::<Vec<_>>();
        let text = format!(
            "nodes = [{}]\ncertificate = \"certs/{identity}.crt\"\nkey = \"certs/{identity}.key\"\n\
             ca = \"certs/ca.crt\"\n",
            nodes.join(", ")
        );
        self.write(file, text);
    }

    /// Sets `purge_after` for a cluster that is yet to be created.
    pub(crate) fn set_purge_after(&mut self, time: &str) {
        self.settings.push(format!("--set=purge_after={time}"));
    }

    /// Starts a node and waits until it listens.
    pub(crate) fn start_node(&mut self, node: usize) {
        self.nodes[node].start();
        self.nodes[node].wait_for_log(" listening on ");
    }

    /// Kills a node, starts it again and waits until it listens.
    pub(crate) fn kill_and_restart(&mut self, node: usize) {
        self.nodes[node].kill();
        self.start_node(node);
    }

    /// Sends SIGKILL to all nodes at once, and waits until they have exited.
    pub(crate) fn crash_all(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.signal(Signal::KILL));
        for node in &mut self.nodes {
            node.wait();
        }
    }

    /// Kills a node and removes its data directory.
    pub(crate) fn kill_and_wipe(&mut self, node: usize) {
        self.nodes[node].kill();
        fs::remove_dir_all(self.path(ALL_NAMES[node])).expect("failed to remove the data directory");
    }

    /// Gives all nodes the first `count` nodes as their seeds, from their next start.
    pub(crate) fn set_seeds(&mut self, count: usize) {
        let seeds: Vec<_> = (0..count).map(|node| self.address(node).to_string()).collect();
        self.nodes.iter_mut().for_each(|node| node.set_env("QUORATE_SEEDS", seeds.join(",")));
    }

    /// Runs `quorate cluster create` with the administrator's certificate.
    pub(crate) fn create(&self) -> CommandOutput {
        self.create_with(&[])
    }

    /// Runs `quorate cluster create` with additional arguments.
    pub(crate) fn create_with(&self, extra_args: &[&str]) -> CommandOutput {
        self.create_with_nodes(self.options.nodes, extra_args)
    }

    /// Runs `quorate cluster create` with only the first `nodes` nodes as members. If it succeeds, gives `app` full
    /// access to tables and buckets, and [`TOKEN`].
    pub(crate) fn create_with_nodes(&self, nodes: usize, extra_args: &[&str]) -> CommandOutput {
        let output = self.create_without_grants(nodes, extra_args);
        if output.code == Some(0) {
            self.grant_app(nodes);
        }
        output
    }

    /// Gives `app` its grants and its token on the first `nodes` nodes.
    pub(crate) fn grant_app(&self, nodes: usize) {
        let app = "app".parse().expect("the name is valid");
        let patterns = ["table:*", "bucket:*"].map(|pattern| pattern.parse().expect("the pattern is valid"));
        let grants =
            AccessPolicy::default().grant_change(&app, &patterns, Some(AccessLevel::Admin), WallTime::default());
        let change = grants.join(AccessPolicy::new_token(app, hash_token(TOKEN), wall_clock_now(), None));
        (0..nodes).for_each(|node| self.change_access(node, &change));
    }

    /// Sends a change of the access policy to one node.
    pub(crate) fn change_access(&self, node: usize, change: &AccessPolicy) {
        runtime().block_on(async {
            let admin = AdminClient::connect(&self.credentials("ops"), self.ports.control(node), DEADLINE).await;
            admin.expect("failed to connect").change_access(change).await.expect("failed to change the access policy");
        });
    }

    /// Runs `quorate access` as the administrator. `arguments` are separated by spaces.
    pub(crate) fn access(&self, arguments: &str) -> CommandOutput {
        self.quorate().arg("access").args(arguments.split(' ')).args(["--admin", "ops"]).run()
    }

    /// Runs only `quorate cluster create`, with the first `nodes` nodes as members.
    pub(crate) fn create_without_grants(&self, nodes: usize, extra_args: &[&str]) -> CommandOutput {
        let nodes = (0..nodes).map(|node| format!("{}={}", ALL_NAMES[node], self.address(node)));
        // Without `--timeout`, each request gets only 5 s, which a busy machine can exceed.
        let admin = ["cluster", "create", "--admin-dir", "certs", "--admin", "ops", "--timeout", "60s"];
        let partitions =
            (!extra_args.contains(&"--partitions")).then(|| format!("--partitions={}", self.options.partitions));
        let command = self.without_profile().args(admin).args(partitions);
        command.args(&self.settings).args(extra_args).args(nodes).run()
    }

    /// Returns a CLI command that uses the default client profile.
    pub(crate) fn quorate(&self) -> CliCommand {
        self.command("client.toml")
    }

    /// Returns a CLI command that uses the given profile file.
    pub(crate) fn command(&self, profile: &str) -> CliCommand {
        self.without_profile().args(["--profile", &path_string(&self.path(profile))])
    }

    /// Returns a CLI command that runs in the cluster's directory.
    pub(crate) fn without_profile(&self) -> CliCommand {
        CliCommand::new().current_dir(self.dir.path())
    }

    /// Returns a command of the administrator. The arguments in `line` are separated by spaces.
    pub(crate) fn admin(&self, line: &str) -> CliCommand {
        self.command("admin.toml").args(line.split(' '))
    }

    /// Runs a command as the administrator.
    pub(crate) fn as_admin(&self, line: &str) -> CommandOutput {
        self.admin(line).run()
    }

    /// Runs a command as the client `app`.
    pub(crate) fn as_app(&self, line: &str) -> CommandOutput {
        self.quorate().args(line.split(' ')).run()
    }

    /// Returns a client for a node's HTTP API.
    pub(crate) fn http(&self, node: usize) -> HttpClient {
        HttpClient::new(self.ports.http(node)).with_token(Some(TOKEN))
    }

    /// Returns one HTTP client per node.
    pub(crate) fn http_clients(&self) -> Vec<HttpClient> {
        (0..self.options.nodes).map(|node| self.http(node)).collect()
    }

    /// Returns the sum of a [metric](HttpClient::metric) over all nodes.
    pub(crate) fn total(&self, metric: &str) -> f64 {
        // Each node is read in its own thread, because a read waits for a fresh page.
        thread::scope(|scope| {
            let clients = self.http_clients().into_iter();
            let readers: Vec<_> = clients.map(|http| scope.spawn(move || http.metric(metric))).collect();
            readers.into_iter().map(|reader| reader.join().expect("failed to read the metric")).sum()
        })
    }

    /// Returns a node's response to `GET /v1/cluster/status`.
    pub(crate) fn status(&self, node: usize) -> Json {
        self.http(node).get("/v1/cluster/status").expect(200).json()
    }

    /// Waits until the [status](Self::status) of a node satisfies `is_expected`.
    pub(crate) fn wait_for_status(&self, node: usize, what: &str, is_expected: impl Fn(&Json) -> bool) {
        poll(what, || self.status(node)).until(is_expected);
    }

    /// Waits until the given nodes are connected to each other, ready and verified.
    pub(crate) fn wait_ready(&self, nodes: &[usize]) {
        self.wait_connected(nodes);
        for node in nodes {
            let http = self.http(*node);
            wait_for(&format!("{} is ready and verified", ALL_NAMES[*node]), || {
                let status = http.try_request("GET", "/v1/cluster/status", &[], &[])?;
                let ready = http.try_request("GET", "/readyz", &[], &[])?;
                let verified = status.json()["node"]["unverified"] == false;
                if verified && ready.status == 200 { Ok(()) } else { Err(format!("{status}\n{ready}")) }
            });
        }
    }

    /// Waits until the given nodes are connected to each other and have learned the purge epoch.
    pub(crate) fn wait_connected(&self, nodes: &[usize]) {
        for node in nodes {
            let http = self.http(*node);
            wait_for(&format!("{} reaches {nodes:?} of {ALL_NAMES:?}", ALL_NAMES[*node]), || {
                let status = http.try_request("GET", "/v1/cluster/status", &[], &[])?;
                let members = status.json()["nodes"].as_array().cloned().unwrap_or_default();
                let is_reached = |other: &usize| {
                    members.iter().any(|member| member["name"] == ALL_NAMES[*other] && member["connected"] == true)
                };
                let is_waiting = status.json()["node"]["purge"]["admitted"] == false;
                if nodes.iter().all(is_reached) && !is_waiting { Ok(()) } else { Err(status.to_string()) }
            });
        }
    }

    /// Waits until all nodes are connected to each other, ready and verified.
    pub(crate) fn wait_all_ready(&self) {
        let all: Vec<usize> = (0..self.options.nodes).collect();
        self.wait_ready(&all);
    }

    /// Waits until a strict write with W = 3 succeeds through every node. The connection status is not enough, because
    /// a stale connection to a restarted node can appear healthy until it is used.
    pub(crate) fn wait_all_writable(&self) {
        for http in self.http_clients() {
            let target = format!("{}?quorum=strict&w=3", item_path("probe", &http.address.to_string()));
            wait_for("a strict write with W = 3 succeeds", || {
                http.try_request("PUT", &target, &[], b"probe")?.check_status(200)
            });
        }
    }

    /// Repeats a strict overwrite or record update through n1 until the cluster offers it. Without an offer, each of
    /// them makes a peer serve a read.
    pub(crate) fn wait_for_offers(&self, method: &str, path: &str, body: &[u8]) {
        /// The number of writes in one sample, which far exceeds the reads of background jobs.
        const WRITES: u32 = 100;

        let http = self.http(0);
        let target = format!("{path}?quorum=strict");
        let count_reads = || self.total(r#"quorate_replica_requests_total{operation="read"}"#);
        wait_for(&format!("{method} {path} is offered"), || {
            let before = count_reads();
            (0..WRITES).try_for_each(|_| http.try_request(method, &target, &[], body)?.check_status(200))?;
            let reads = count_reads() - before;
            if reads < f64::from(WRITES) { Ok(()) } else { Err(format!("{reads} reads for {WRITES} writes")) }
        });
    }

    /// Loads the credentials named `identity` from `certs/`.
    pub(crate) fn credentials(&self, identity: &str) -> Credentials {
        Credentials::load_at(&self.credential_files(identity), CertTime::now())
            .expect("the certificates were just issued")
    }

    /// Returns the paths of the credentials named `identity`.
    pub(crate) fn credential_files(&self, identity: &str) -> CredentialFiles {
        CredentialFiles::named(&self.path("certs"), identity)
    }

    /// Returns a node's advertised control address.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        let own = self.ports.control(node);
        (own.ip(), own.port() + self.options.proxy_port_offset).into()
    }

    /// Returns the addresses of a node's control port and of its first shard port. They bypass any proxy.
    pub(crate) fn quic_ports(&self, node: usize) -> [SocketAddr; 2] {
        [self.ports.control(node), self.shard_address(node)]
    }

    /// Returns the address of a node's first shard port, which bypasses any proxy.
    pub(crate) fn shard_address(&self, node: usize) -> SocketAddr {
        let control = self.ports.control(node);
        (control.ip(), control.port() + 1).into()
    }

    /// Starts a proxy that forwards the advertised control and shard ports of all nodes to their real ones.
    pub(crate) fn start_proxy(&self) -> FaultProxy {
        let ports = 1 + self.options.shards;
        let node_ports = |node| NodePorts { real: self.ports.control(node), advertised: self.address(node), ports };
        FaultProxy::start(&(0..self.options.nodes).map(node_ports).collect::<Vec<_>>())
    }

    /// Returns the advertised control addresses of all nodes.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        (0..self.options.nodes).map(|node| self.address(node)).collect()
    }

    /// Connects a Rust client that runs on `runtime`.
    pub(crate) fn client(&self, runtime: &Runtime) -> Client {
        let options = ClientOptions::new(self.addresses(), self.credentials("app"));
        runtime.block_on(Client::connect(options)).expect("failed to connect to the cluster")
    }

    /// Asserts that the given nodes are running.
    pub(crate) fn assert_running(&mut self, nodes: &[usize]) {
        for node in nodes {
            let running = self.nodes[*node].is_running();
            assert!(running, "{} has exited", ALL_NAMES[*node]);
        }
    }
}

/// Creates a runtime with one worker thread for Rust clients.
pub(crate) fn runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("failed to create the Tokio runtime")
}

/// Creates the CA and all certificates of a three-node cluster in `dir/certs`.
pub(crate) fn make_certificates(dir: &Path) {
    make_certificates_for(dir, &NAMES);
}

/// Creates a CA and certificates for the given nodes, the client `app` and the administrator `ops` in `dir/certs`.
pub(crate) fn make_certificates_for(dir: &Path, names: &[&str]) {
    // Running `quorate cert` for each file would take a tenth of the CPU time of a short test.
    let certs = dir.join("certs");
    let now = CertTime::now();
    let cluster = random_cluster().expect("generate a cluster ID");
    let ca = Authority::create(&certs, cluster, AUTHORITY_LIFETIME, now).expect("create the CA");
    let nodes = names.iter().map(|name| (*name, Role::Node(random_node().expect("generate a node ID"))));
    for (name, role) in nodes.chain([("app", Role::Client("app".into())), ("ops", Role::Admin("ops".into()))]) {
        let leaf = ca.issue(name, role, LEAF_LIFETIME, now).expect("issue a certificate");
        leaf.write(&certs, name).expect("write a certificate");
    }
}

/// Changes the permission bits of a file.
pub(crate) fn change_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("failed to set the permissions");
}

/// Converts a path to a string. Panics if the path is not valid UTF-8.
pub(crate) fn path_string(path: &Path) -> String {
    path.to_str().expect("test paths are valid UTF-8").to_owned()
}
