//! The validated server configuration and the limits of its fields.
//!
//! A field has the name of its setting, whose meaning, range and default are in `raw` and in `quorate config
//! reference`. A comment here adds only what differs after validation.

#![expect(missing_docs, reason = "`raw` documents each setting")]

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use quorate_pki::CredentialFiles;
use quorate_protocol::named_enum;
use quorate_protocol::types::{Durability, HostPort};

use crate::units::ByteSize;

/// Maximum length of a node name in bytes. Names are kept short because they appear in metrics and logs.
pub const NODE_NAME_BYTES_MAX: usize = 32;

/// Maximum number of shards per node. Each shard is a thread, so more shards than cores only add contention.
pub const SHARDS_MAX: u16 = 64;

/// Maximum number of shards that a new node derives. The shards share one commit lock, and the gain from more is
/// unmeasured. The ports of nodes that are ten apart never collide.
pub const DERIVED_SHARDS_MAX: u16 = 8;

/// Maximum time between fsyncs with `interval` durability. A longer interval is equivalent to `os` durability.
pub const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Minimum block cache size. With less, every read of a cold partition must load index blocks from the disk.
pub const BLOCK_CACHE_MIN: ByteSize = ByteSize::new(8 << 20);

/// Minimum total size of the write buffers. With less, 64 partitions flush files of only a few kilobytes.
pub const WRITE_BUFFERS_MIN: ByteSize = ByteSize::new(16 << 20);

/// Upper limit of the size settings in `[storage]`, 1 TiB. A larger value is probably a wrong unit.
pub const MEMORY_MAX: ByteSize = ByteSize::new(1 << 40);

/// The lowest allowed setting for the disk space that a node keeps free. That space must hold the write-ahead log and a
/// few SST files.
pub const DISK_RESERVE_MIN: ByteSize = ByteSize::new(16 << 20);

/// Maximum number of threads for reads that miss the cache.
pub const READ_THREADS_MAX: usize = 64;

/// The validated configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerConfig {
    pub name: String,
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    pub advertise: HostPort,
    pub seeds: Vec<HostPort>,
    /// If this is unset, an existing node keeps its count, and a new one has [`ServerConfig::shard_count`].
    pub shards: Option<u16>,
    pub durability: Durability,
    pub interval: Duration,
    pub request_timeout: Duration,
    pub drain_time: Duration,
    pub tls: CredentialFiles,
    pub http: HttpConfig,
    /// The S3 API, or `None` if it is disabled.
    pub s3: Option<S3Config>,
    /// The DynamoDB API, or `None` if it is disabled.
    pub dynamodb: Option<DynamoDbConfig>,
    pub storage: StorageConfig,
    pub feed: FeedLogConfig,
    pub log: LogConfig,
}

/// The `[http]` section, which configures the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    pub listen: SocketAddr,
    pub expose: bool,
    /// The names, in lower case. A web page could try to reach the API under any of them.
    pub hosts: Vec<String>,
    /// If this is unset, the memory plan decides.
    pub connections_max: Option<usize>,
    pub data: HttpData,
}

/// The `[http.data]` section: the listeners that serve items to clients that cannot reach `http.listen` over loopback.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpData {
    pub listen: Option<SocketAddr>,
    pub socket: Option<PathBuf>,
}

/// The `[s3]` section, which configures the S3 API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Config {
    pub listen: SocketAddr,
    /// The settings `tls`, `certificate` and `key`.
    pub tls: ListenerTls,
    /// The name, in lower case.
    pub domain: Option<String>,
    /// The networks. A single address is a network with the longest prefix.
    pub trusted_proxies: Vec<IpNet>,
    pub transfer_memory: ByteSize,
    /// The value of `storage.encrypted`.
    pub encrypted: bool,
}

impl S3Config {
    /// Returns whether `address` is in `trusted_proxies`.
    #[must_use]
    pub fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        // A listener on `::` sees its IPv4 clients at mapped addresses.
        let address = address.to_canonical();
        self.trusted_proxies.iter().any(|network| network.contains(&address))
    }
}

/// The `[dynamodb]` section, which configures the DynamoDB API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DynamoDbConfig {
    pub listen: SocketAddr,
    /// The settings `tls`, `certificate` and `key`.
    pub tls: ListenerTls,
    pub region: String,
    pub account: String,
    /// The origins as browsers send them, sorted and in lower case. `*` allows all.
    pub cors_origins: Vec<String>,
}

impl DynamoDbConfig {
    /// The default of `region`.
    pub const REGION_DEFAULT: &str = "us-east-1";
    /// The default of `account`.
    pub const ACCOUNT_DEFAULT: &str = "000000000000";
}

/// The TLS mode of a listener whose requests are signed. The default is to use the node's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenerTls {
    /// `"off"`: plain HTTP.
    Off,
    /// `"node"`: uses the node's certificate, so clients must trust the cluster CA.
    Node,
    /// `"files"`: uses a separate certificate, typically from a public CA.
    Files {
        /// `certificate`: the path of the certificate chain.
        certificate: PathBuf,
        /// `key`: the path of the private key.
        key: PathBuf,
    },
}

impl ListenerTls {
    /// Returns whether a listener on `listen` serves plain HTTP to other hosts.
    #[must_use]
    pub fn exposes_plain_http(&self, listen: SocketAddr) -> bool {
        *self == Self::Off && !listen.ip().to_canonical().is_loopback()
    }
}

/// The `[storage]` section: node-wide cache sizes, read threads and disk limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageConfig {
    pub memory: ByteSize,
    pub block_cache: ByteSize,
    /// The sum over all shards. Each item has about 300 bytes of overhead.
    pub item_cache: ByteSize,
    pub write_buffers: ByteSize,
    pub read_threads: usize,
    pub compaction_threads: u16,
    pub hint_bytes_max: ByteSize,
    pub chunk_dir: Option<PathBuf>,
    /// If this is unset, it follows from the size of the disk.
    pub disk_reserve: Option<ByteSize>,
    /// If this is unset, it follows from the size of the disk.
    pub stream_bytes_max: Option<ByteSize>,
    pub encrypted: bool,
}

/// The `[feed]` section, which limits the logs of the change feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedLogConfig {
    pub retention: Duration,
    pub bytes_max: ByteSize,
}

/// The `[log]` section, which configures logging to standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    pub level: LogLevel,
    pub format: LogFormat,
    /// The threshold, or `None` for `"off"`.
    pub slow_requests: Option<Duration>,
    pub access_file: Option<PathBuf>,
}

named_enum! {
    /// The severity of a log event.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum LogLevel {
        /// A failure that requires operator action.
        Error = "error",
        /// A condition that an operator should investigate.
        Warn = "warn",
        /// A normal operational event.
        Info = "info",
        /// Diagnostic detail for developers.
        Debug = "debug",
    }
}

named_enum! {
    /// Selects whether a node writes its log as text, as JSON or for the systemd journal.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum LogFormat {
        /// Text on a terminal, `"journal"` if standard error is the systemd journal, and JSON otherwise.
        Auto = "auto",
        /// Human-readable lines.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
        /// Text lines with a priority prefix for the systemd journal (see sd-daemon(3)).
        Journal = "journal",
    }
}

/// Returns a shard's port, which is `control + 1 + shard`, or `None` on overflow.
pub(super) fn shard_port(control: u16, shard: u16) -> Option<u16> {
    control.checked_add(1)?.checked_add(shard)
}
