//! A local etcd cluster with three members, mutual TLS for clients and peers, and otherwise default settings.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quorate_bench::cluster::PortBlock;
use quorate_pki::authority::{AUTHORITY_LIFETIME, CERTIFICATE_FILE, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::tls::client_config;
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode, Role};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use crate::cluster::{Servers, wait_for};
use crate::grpc::{Channel, Message};

pub(crate) const MEMBERS: usize = 3;
/// Time allowed for the members to start and elect a leader, which takes about two seconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Field numbers of etcd's version 3 API, named after message and field.
mod field {
    pub(super) const RESPONSE_HEADER: u64 = 1;
    pub(super) const HEADER_MEMBER_ID: u64 = 2;
    pub(super) const HEADER_REVISION: u64 = 3;
    pub(super) const STATUS_VERSION: u64 = 2;
    pub(super) const STATUS_LEADER: u64 = 4;
    pub(super) const RANGE_KEY: u64 = 1;
    pub(super) const RANGE_RESPONSE_KVS: u64 = 2;
    pub(super) const KV_MOD_REVISION: u64 = 3;
    pub(super) const KV_VALUE: u64 = 5;
    pub(super) const PUT_KEY: u64 = 1;
    pub(super) const PUT_VALUE: u64 = 2;
    pub(super) const COMPARE_TARGET: u64 = 2;
    pub(super) const COMPARE_KEY: u64 = 3;
    pub(super) const COMPARE_MOD_REVISION: u64 = 6;
    pub(super) const OP_RANGE: u64 = 1;
    pub(super) const OP_PUT: u64 = 2;
    pub(super) const TXN_COMPARE: u64 = 1;
    pub(super) const TXN_SUCCESS: u64 = 2;
    pub(super) const TXN_FAILURE: u64 = 3;
    pub(super) const TXN_RESPONSE_SUCCEEDED: u64 = 2;
    pub(super) const TXN_RESPONSE_RESPONSES: u64 = 3;
}

/// The `CompareTarget` for the revision of a key's last modification.
const TARGET_MOD: u64 = 2;

/// Running etcd members. Dropping the cluster kills them and removes their files.
pub(crate) struct EtcdCluster {
    /// One client per member, starting with the leader.
    clients: Vec<EtcdClient>,
    /// The number of members over which requests are spread. With 1, all go to the leader.
    pub spread: Cell<usize>,
    pub version: String,
    members: Vec<Child>,
    dir: TempDir,
    ports: PortBlock,
}

impl EtcdCluster {
    pub(crate) async fn start(parent: &Path) -> Result<Self> {
        let (dir, ports) = (TempDir::new_in(parent)?, PortBlock::reserve().context("no ports are free")?);
        let (now, hosts) = (CertTime::now(), [ports.http(0).ip().to_string()]);
        let ca = Authority::create(dir.path(), random_cluster()?, AUTHORITY_LIFETIME, now)?;
        let leaf = ca.issue_for_hosts("etcd", Role::Node(random_node()?), &hosts, LEAF_LIFETIME, now)?;
        leaf.write(dir.path(), "etcd")?;
        let tls =
            Arc::new(client_config(&Credentials::from_leaf(&ca, &leaf, now)?, b"h2", ExpectedNode::AnyNode)?).into();
        let log_path = dir.path().join("log");
        let log = File::create(&log_path)?;
        let spread = Cell::new(1);
        let mut etcd = Self { clients: Vec::new(), spread, version: String::new(), members: Vec::new(), dir, ports };
        for member in 0..MEMBERS {
            let child = etcd.command(member).stderr(log.try_clone()?).spawn();
            etcd.members.push(child.context("cannot start etcd; run `make deps-etcd`")?);
        }
        let connected =
            tokio::time::timeout(STARTUP_TIMEOUT, wait_for("etcd", async || etcd.connect(&tls).await)).await;
        connected.with_context(|| format!("etcd is not ready; log: {:?}", fs::read_to_string(log_path)))??;
        Ok(etcd)
    }

    /// Returns the client for the request with this number.
    pub(crate) fn client(&self, number: u64) -> Result<&EtcdClient> {
        Ok(&self.clients[usize::try_from(number)? % self.spread.get()])
    }

    fn command(&self, member: usize) -> Command {
        let url = |port| format!("https://{}", self.ports.http(port));
        let (client, peer) = (url(member), url(MEMBERS + member));
        let peers: Vec<_> = (0..MEMBERS).map(|member| format!("e{member}={}", url(MEMBERS + member))).collect();
        let mut command = Command::new("etcd");
        command.current_dir(&self.dir).args(["--logger=zap", "--log-level=error"]);
        command.args(["--name", &format!("e{member}"), "--initial-cluster", &peers.join(",")]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        let ca = format!("trusted-ca-file={CERTIFICATE_FILE}");
        for flag in ["cert-file=etcd.crt", "key-file=etcd.key", "client-cert-auth", &ca] {
            command.args([format!("--{flag}"), format!("--peer-{flag}")]);
        }
        command
    }

    async fn connect(&mut self, tls: &TlsConnector) -> Result<()> {
        self.clients.clear();
        for member in 0..MEMBERS {
            let channel = Channel::open(self.ports.http(member), tls).await?;
            let status = channel.call("etcdserverpb.Maintenance/Status", &Message::default()).await?;
            let leader = status.integer(field::STATUS_LEADER)?;
            ensure!(leader != 0, "there is no leader");
            let is_leader = status.message(field::RESPONSE_HEADER)?.integer(field::HEADER_MEMBER_ID)? == leader;
            self.clients.insert(if is_leader { 0 } else { member }, EtcdClient(channel));
            self.version = String::from_utf8(status.bytes(field::STATUS_VERSION)?.to_vec())?;
        }
        Ok(())
    }
}

impl Servers for EtcdCluster {
    fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // The process may already have exited.
            member.kill().and_then(|()| member.wait()).map_or_default(drop);
        }
    }
}

/// A value in etcd and the revision of its last modification. An absent key has revision 0.
#[derive(Clone, Default)]
pub(crate) struct EtcdItem {
    pub value: Vec<u8>,
    pub revision: u64,
}

impl EtcdItem {
    fn from_range_response(response: &Message) -> Result<Self> {
        let item = response.message(field::RANGE_RESPONSE_KVS)?;
        Ok(Self { value: item.bytes(field::KV_VALUE)?.to_vec(), revision: item.integer(field::KV_MOD_REVISION)? })
    }
}

/// A connection to one etcd member.
pub(crate) struct EtcdClient(Channel);

impl EtcdClient {
    /// Sends a linearizable read.
    pub(crate) async fn get(&self, key: &[u8]) -> Result<EtcdItem> {
        EtcdItem::from_range_response(&self.0.call("etcdserverpb.KV/Range", &range_request(key)).await?)
    }

    /// Writes `value` and returns its revision. Fails unless the key is at `revision`.
    pub(crate) async fn compare_and_set(&self, key: &[u8], revision: u64, value: &[u8]) -> Result<u64> {
        let response = self.0.call("etcdserverpb.KV/Txn", &conditional_put(key, revision, value)).await?;
        ensure!(response.integer(field::TXN_RESPONSE_SUCCEEDED)? == 1, "the key is not at revision {revision}");
        response.message(field::RESPONSE_HEADER)?.integer(field::HEADER_REVISION)
    }

    /// Writes `value` if `known` is current, and returns whether it did. The same transaction updates `known`.
    pub(crate) async fn compare_exchange(&self, key: &[u8], known: &mut EtcdItem, value: Vec<u8>) -> Result<bool> {
        let request = conditional_put(key, known.revision, &value)
            .with_message(field::TXN_FAILURE, &range_request(key).nested_in(field::OP_RANGE));
        let response = self.0.call("etcdserverpb.KV/Txn", &request).await?;
        let succeeded = response.integer(field::TXN_RESPONSE_SUCCEEDED)? == 1;
        *known = if succeeded {
            EtcdItem { value, revision: response.message(field::RESPONSE_HEADER)?.integer(field::HEADER_REVISION)? }
        } else {
            EtcdItem::from_range_response(&response.message(field::TXN_RESPONSE_RESPONSES)?.message(field::OP_RANGE)?)?
        };
        Ok(succeeded)
    }
}

fn range_request(key: &[u8]) -> Message {
    Message::default().with_bytes(field::RANGE_KEY, key)
}

fn conditional_put(key: &[u8], revision: u64, value: &[u8]) -> Message {
    let compare = Message::default()
        .with_integer(field::COMPARE_TARGET, TARGET_MOD)
        .with_bytes(field::COMPARE_KEY, key)
        .with_integer(field::COMPARE_MOD_REVISION, revision);
    let put = Message::default().with_bytes(field::PUT_KEY, key).with_bytes(field::PUT_VALUE, value);
    compare.nested_in(field::TXN_COMPARE).with_message(field::TXN_SUCCESS, &put.nested_in(field::OP_PUT))
}
