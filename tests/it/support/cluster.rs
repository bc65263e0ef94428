//! A cluster of three processes, or five, in a directory of its own: certificates, configurations, profiles, data and
//! logs.
//!
//! ```text
//!   DIR/certs/    what `quorate cert` made: ca, n1 n2 .., app (a client), ops (an administrator)
//!   DIR/n1.toml   configuration      DIR/n1   data      DIR/n1.log   all that the node has printed
//!   DIR/client.toml, admin.toml      profiles
//! ```
//!
//! Everything goes when the cluster is dropped: first the processes, then the files, then the ports.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use quorate_bench::cluster::PortBlock;
use quorate_client::{Client, ClientOptions};
use quorate_pki::{CertTime, CredentialFiles, Credentials};
use serde_json::Value as Json;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::command::CliCommand;
use super::http::{HttpClient, item_path};
use super::process::Process;
use crate::wait_for;

/// What opens the HTTP doors.
pub(crate) const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// The names of the nodes of most clusters.
pub(crate) const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// The names of the nodes of the largest.
const ALL_NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

/// What clusters differ in.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterOptions {
    pub(crate) nodes: usize,
    pub(crate) shards: u16,
    pub(crate) durability: &'static str,
    /// What others are told of a node's ports lies so far above its own: a proxy listens there. 0 without one.
    pub(crate) proxy_port_offset: u16,
}

impl ClusterOptions {
    /// One shard, and nothing waits for the disk.
    pub(crate) const SMALL: Self = Self { nodes: 3, shards: 1, durability: "os", proxy_port_offset: 0 };
    /// One shard, and an acknowledged write is on the disk.
    pub(crate) const DURABLE: Self = Self { nodes: 3, shards: 1, durability: "sync", proxy_port_offset: 0 };
    /// Three shards, so that requests cross from one to another.
    pub(crate) const MULTI_SHARD: Self = Self { nodes: 3, shards: 3, durability: "os", proxy_port_offset: 0 };
    /// Five nodes, so that two can stand in for two others.
    pub(crate) const FIVE_NODES: Self = Self { nodes: 5, shards: 1, durability: "sync", proxy_port_offset: 0 };
}

/// The nodes. Fields are dropped in this order.
#[derive(Debug)]
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<Process>,
    dir: TempDir,
    pub(crate) ports: PortBlock,
    options: ClusterOptions,
}

impl TestCluster {
    /// Running nodes that are a cluster, all connected.
    pub(crate) fn start(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options);
        cluster.launch();
        cluster
    }

    /// Starts all nodes and makes them a cluster.
    pub(crate) fn launch(&mut self) {
        (0..self.options.nodes).for_each(|node| self.start_node(node));
        self.create().expect_code(0);
        self.wait_all_ready();
    }

    /// Certificates, configurations and profiles; no process yet.
    pub(crate) fn prepare(options: ClusterOptions) -> Self {
        let dir = tempfile::Builder::new().prefix("quorate-it-").tempdir().expect("a temporary directory");
        make_certificates_for(dir.path(), &ALL_NAMES[..options.nodes]);
        let ports = PortBlock::reserve().expect("a free block of ports");
        let mut token = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.path().join("token"));
        let token = token.as_mut().expect("a file in our own directory");
        token.write_all(TOKEN.as_bytes()).expect("a few bytes");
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
        let cluster = Self { nodes, dir, ports, options };
        for (node, name) in names.iter().enumerate() {
            fs::write(cluster.path(&format!("{name}.toml")), cluster.config(node)).expect("a configuration");
        }
        cluster.write_profile("client.toml", "app");
        cluster
    }

    /// A file of the cluster's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A node's configuration.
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
             [http]\nlisten = \"{http}\"\n[http.data]\nmode = \"loopback\"\ntoken_file = \"token\"\n\
             [storage]\nblock_cache = \"32 MiB\"\nwrite_buffers = \"64 MiB\"\n\
             disk_reserve = \"64 MiB\"\n"
        )
    }

    /// A node's S3 door, for tests that open one: the TCP port beside its control port, which is UDP.
    pub(crate) fn s3_address(&self, node: usize) -> SocketAddr {
        self.ports.control(node)
    }

    pub(crate) fn write_profile(&self, file: &str, identity: &str) {
        let nodes = (0..self.options.nodes).map(|node| format!("\"{}\"", self.address(node))).collect::<Vec<_>>();
        let text = format!(
            "nodes = [{}]\ncertificate = \"certs/{identity}.crt\"\nkey = \"certs/{identity}.key\"\n\
             ca = \"certs/ca.crt\"\n",
            nodes.join(", ")
        );
        fs::write(self.path(file), text).expect("a profile in our own directory");
    }

    /// Sets `purge_after` for all nodes, from their next start on.
    pub(crate) fn set_purge_after(&mut self, time: &str) {
        self.nodes.iter_mut().for_each(|node| node.set_env("QUORATE_PURGE_AFTER", time));
    }

    /// Starts a node and waits until it listens.
    pub(crate) fn start_node(&mut self, node: usize) {
        self.nodes[node].start();
        self.nodes[node].wait_for_log(" listens on ");
    }

    /// `quorate cluster create`, with the administrator's certificate.
    pub(crate) fn create(&self) -> super::command::CommandOutput {
        self.create_with(&[])
    }

    /// The same with arguments of the caller's.
    pub(crate) fn create_with(&self, extra_args: &[&str]) -> super::command::CommandOutput {
        self.create_with_nodes(self.options.nodes, extra_args)
    }

    /// The same with the first nodes only.
    pub(crate) fn create_with_nodes(&self, nodes: usize, extra_args: &[&str]) -> super::command::CommandOutput {
        let nodes = (0..nodes).map(|node| format!("{}={}", ALL_NAMES[node], self.address(node)));
        // A node makes a column family for each partition, which takes a busy disk longer than the usual 5 s.
        let admin = ["cluster", "create", "--admin-dir", "certs", "--admin", "ops", "--timeout", "30s"];
        CliCommand::new().current_dir(self.dir.path()).args(admin).args(extra_args).args(nodes).run()
    }

    /// A command of the client.
    pub(crate) fn quorate(&self) -> CliCommand {
        self.command("client.toml")
    }

    /// A command with a profile.
    pub(crate) fn command(&self, profile: &str) -> CliCommand {
        CliCommand::new().current_dir(self.dir.path()).args(["--profile", &path_string(&self.path(profile))])
    }

    /// A node's HTTP door.
    pub(crate) fn http(&self, node: usize) -> HttpClient {
        HttpClient::new(self.ports.http(node))
    }

    /// The doors of all nodes.
    pub(crate) fn http_clients(&self) -> Vec<HttpClient> {
        (0..self.options.nodes).map(|node| self.http(node)).collect()
    }

    /// How a node sees itself and the others.
    pub(crate) fn status(&self, node: usize) -> Json {
        self.http(node).get("/v1/cluster/status").expect(200).json()
    }

    /// Waits until these nodes are connected with each other, ready and trusted.
    pub(crate) fn wait_ready(&self, nodes: &[usize]) {
        self.wait_connected(nodes);
        for node in nodes {
            let http = self.http(*node);
            wait_for(&format!("{} is ready and trusted", ALL_NAMES[*node]), || {
                let status = http.try_request("GET", "/v1/cluster/status", &[], &[])?;
                let ready = http.try_request("GET", "/readyz", &[], &[])?;
                let verified = status.json()["node"]["unverified"] == false;
                if verified && ready.status == 200 { Ok(()) } else { Err(format!("{status}\n{ready}")) }
            });
        }
    }

    /// Waits until these nodes are connected with each other and have learned the purge epoch.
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

    /// Waits until all nodes are connected with each other and ready.
    pub(crate) fn wait_all_ready(&self) {
        let all: Vec<usize> = (0..self.options.nodes).collect();
        self.wait_ready(&all);
    }

    /// Waits until each node makes all three copies of an item. A node that was killed and started again may be
    /// taken for connected until somebody uses the old connection.
    pub(crate) fn wait_all_writable(&self) {
        for http in self.http_clients() {
            let target = format!("{}?quorum=strict&w=3", item_path("probe", &http.address.to_string()));
            wait_for("all three copies are made", || {
                let response = http.try_request("PUT", &target, &[], b"probe")?;
                if response.status == 200 { Ok(()) } else { Err(response.to_string()) }
            });
        }
    }

    /// Somebody's credentials, by the name of the files in `certs/`.
    pub(crate) fn credentials(&self, identity: &str) -> Credentials {
        Credentials::load_at(&self.credential_files(identity), CertTime::now())
            .expect("certificates that were just made")
    }

    /// The files of somebody's credentials.
    pub(crate) fn credential_files(&self, identity: &str) -> CredentialFiles {
        CredentialFiles::named(&self.path("certs"), identity)
    }

    /// Where a node's control port is, as others are told.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        let own = self.ports.control(node);
        (own.ip(), own.port() + self.options.proxy_port_offset).into()
    }

    /// The control addresses of all nodes.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        (0..self.options.nodes).map(|node| self.address(node)).collect()
    }

    /// A Rust client, driven by this runtime.
    pub(crate) fn client(&self, runtime: &Runtime) -> Client {
        let options = ClientOptions::new(self.addresses(), self.credentials("app"));
        runtime.block_on(Client::connect(options)).expect("a client of a running cluster")
    }

    /// Fails unless these nodes run.
    pub(crate) fn assert_running(&mut self, nodes: &[usize]) {
        for node in nodes {
            let running = self.nodes[*node].is_running();
            assert!(running, "{} has ended", ALL_NAMES[*node]);
        }
    }
}

/// A runtime for Rust clients: one thread beside the test's own.
pub(crate) fn runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime needs an epoll descriptor")
}

/// All that `quorate cert` makes for a cluster of three.
pub(crate) fn make_certificates(dir: &Path) {
    make_certificates_for(dir, &NAMES);
}

/// All that `quorate cert` makes for a cluster of these nodes.
pub(crate) fn make_certificates_for(dir: &Path, names: &[&str]) {
    let certs = path_string(&dir.join("certs"));
    let cert = |arguments: &[&str]| CliCommand::new().args(["cert", "--dir", &certs]).args(arguments).run();
    cert(&["ca"]).expect_code(0);
    for name in names {
        cert(&["node", name]).expect_code(0);
    }
    cert(&["client", "app"]).expect_code(0);
    cert(&["admin", "ops"]).expect_code(0);
}

/// Changes the permission bits of a file.
pub(crate) fn change_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("a file of our own");
}

/// A path as text; temporary directories have plain names.
pub(crate) fn path_string(path: &Path) -> String {
    path.to_str().expect("a plain name").to_owned()
}
