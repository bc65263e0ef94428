//! The validated server configuration and the limits of its fields.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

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

/// The validated configuration of a node. Loading enforces the limits documented on each field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerConfig {
    /// `name`: the node's name in logs, metrics and status, 1 to 32 characters from `a-z 0-9 -`. Required. The name is
    /// only for display and does not identify the node.
    pub name: String,
    /// `data_dir`: the directory for all of the node's data and metadata. Required. It must never be shared with or
    /// copied to another node. A slow disk adds latency to every `sync` write.
    pub data_dir: PathBuf,
    /// `listen`: the UDP address of the control port, which cannot be 0. Required. Shard `i` listens on `port + 1 + i`,
    /// so a node uses `1 + shards` consecutive ports.
    pub listen: SocketAddr,
    /// `advertise`: the address at which peers reach the control port. Defaults to `listen`. Required if `listen` is
    /// `0.0.0.0` or `[::]`, or behind NAT, which must keep the ports consecutive.
    pub advertise: HostPort,
    /// `seeds`: the control addresses through which this node finds members that it cannot reach. Empty by default.
    pub seeds: Vec<HostPort>,
    /// `shards`: the number of threads that serve partitions, 1 to 64. If unset, an existing node keeps its count, and
    /// a new one has [`ServerConfig::shard_count`].
    pub shards: Option<u16>,
    /// `durability`: whether a write is fsynced before it is acknowledged. Default `"sync"`.
    pub durability: Durability,
    /// `interval`: the time between fsyncs with `"interval"` durability, which bounds the writes lost if all replicas
    /// lose power. Default `"100ms"`.
    pub interval: Duration,
    /// `request_timeout`: the timeout of requests that do not specify one, `"1ms"` to `"60s"`. Default `"2s"`. When a
    /// node is slow, a shorter timeout fails sooner and a longer one keeps more requests in memory.
    pub request_timeout: Duration,
    /// `drain_time`: the time for which the node keeps serving after SIGTERM, up to `"1m"`. Default `"0s"`.
    pub drain_time: Duration,
    /// `[tls]`: the node's TLS credentials.
    pub tls: CredentialFiles,
    /// `[http]`: the HTTP API for metrics, health, status and, optionally, data.
    pub http: HttpConfig,
    /// `[s3]`: the S3 API, or `None` if it is disabled.
    pub s3: Option<S3Config>,
    /// `[dynamodb]`: the DynamoDB API, or `None` if it is disabled.
    pub dynamodb: Option<DynamoDbConfig>,
    /// `[storage]`: the caches, threads and disk limits of the storage engine.
    pub storage: StorageConfig,
    /// `[feed]`: the limits of the feed logs.
    pub feed: FeedLogConfig,
    /// `[log]`: logging to standard error.
    pub log: LogConfig,
}

/// The `[http]` section, which configures the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// `listen`: the TCP address for `/metrics`, `/healthz`, `/readyz` and the read-only status. Default
    /// `127.0.0.1:7480`. These endpoints are unauthenticated, so the address must be loopback unless `expose` is set.
    pub listen: SocketAddr,
    /// `expose`: whether `listen` may be an address that other hosts can reach. Default `false`.
    pub expose: bool,
    /// `hosts`: names, without a port, accepted in the `Host` header like `localhost` and IP addresses. Empty by
    /// default. Keep the list short, because a web page could try to reach the API under any listed name.
    pub hosts: Vec<String>,
    /// `connections_max`: the connections of each listener of any API. By default, the memory plan decides.
    pub connections_max: Option<usize>,
    /// `[http.data]`: further listeners, which require credentials.
    pub data: HttpData,
}

/// The `[http.data]` section: the listeners that serve items to clients that cannot reach `http.listen` over loopback.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpData {
    /// `listen`: the TCP address of a TLS listener, which must differ from `http.listen`. Unset by default.
    pub listen: Option<SocketAddr>,
    /// `socket`: the path of a Unix socket that its owner and group can open (mode 0660). Unset by default.
    pub socket: Option<PathBuf>,
}

/// The `[s3]` section, which configures the S3 API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Config {
    /// `listen`: the TCP address of the S3 API. Setting it enables the API.
    pub listen: SocketAddr,
    /// `tls`, `certificate` and `key`: the certificate that the S3 listener presents.
    pub tls: ListenerTls,
    /// `domain`: the lower-case DNS name whose subdomains address buckets. Unset by default.
    pub domain: Option<String>,
    /// `transfer_memory`: the memory for the buffers of uploads and downloads, from 32 MiB to `storage.memory`.
    /// Default 1/4 of `storage.memory`, at most 768 MiB.
    pub transfer_memory: ByteSize,
    /// The value of `storage.encrypted`.
    pub encrypted: bool,
}

/// The `[dynamodb]` section, which configures the DynamoDB API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DynamoDbConfig {
    /// `listen`: the TCP address of the DynamoDB API. Setting it enables the API.
    pub listen: SocketAddr,
    /// `tls`, `certificate` and `key`: the certificate that the listener presents.
    pub tls: ListenerTls,
    /// `region`: the region in the ARNs of tables.
    pub region: String,
    /// `account`: the account ID in the ARNs of tables, twelve digits.
    pub account: String,
    /// `cors_origins`: the origins that may call the API from a browser, sorted and in lower case. `*` allows all.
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
    /// `memory`: the memory for all caches, buffers and connections, 128 MiB to 1 TiB. The default is the
    /// machine's memory or the cgroup's limit, whichever is lower.
    pub memory: ByteSize,
    /// `block_cache`: the size of the `RocksDB` block cache, 8 MiB to 1 TiB. Default 1/4 of `memory`. A larger cache
    /// avoids disk reads but leaves less memory for the page cache.
    pub block_cache: ByteSize,
    /// `item_cache`: the memory for recently used items, summed over all shards, 1 MiB to 1 TiB. Default 1/32 of
    /// `memory`. A hit avoids the `RocksDB` lookup, which is most of the cost of a read. Each item has about 300 bytes
    /// of overhead.
    pub item_cache: ByteSize,
    /// `write_buffers`: the total size of the memtables, 16 MiB to 1 TiB. The default grows with `memory`.
    /// Larger buffers mean fewer SST files and less compaction, but a longer log replay after an unclean shutdown.
    pub write_buffers: ByteSize,
    /// `read_threads`: the most concurrent reads that miss the cache, 1 to 64. Default one per 64 MiB of `memory`.
    pub read_threads: usize,
    /// `compaction_threads`: the most concurrent compactions, 1 to 64. Default half of the cores, but at most one per
    /// GiB of `memory`.
    pub compaction_threads: u16,
    /// `hint_bytes_max`: the disk space for hints per unreachable node, 0 to 1 TiB. Default 1 GiB. Hints beyond the
    /// limit are rejected and do not count toward W. A higher limit covers a longer outage without anti-entropy.
    pub hint_bytes_max: ByteSize,
    /// `chunk_dir`: the directory for chunk files, which must exist. The default is `chunks` in `data_dir`.
    pub chunk_dir: Option<PathBuf>,
    /// `disk_reserve`: the free disk space below which new values and hints are rejected, 16 MiB to 1 TiB. Below half
    /// of the reserve, replication that would enlarge an item is rejected too. The default is 2% of the disk, at least
    /// 1 GiB and at most an eighth of the disk. Compaction needs the reserve to free the space of deleted data.
    pub disk_reserve: Option<ByteSize>,
    /// `stream_bytes_max`: the size of the streams of one DynamoDB table, 1 MiB to 1 TiB. The default is a tenth of the
    /// disk.
    pub stream_bytes_max: Option<ByteSize>,
    /// `encrypted`: the operator's statement that the node's volumes are encrypted. Default `false`.
    pub encrypted: bool,
}

/// The `[feed]` section, which limits the logs of the change feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedLogConfig {
    /// `retention`: the time for which entries are kept, up to 30 days. Default 24 hours.
    pub retention: Duration,
    /// `bytes_max`: the size of the logs of all shards, 1 MiB to 1 TiB, or 0 to keep none. Default 1 GiB.
    pub bytes_max: ByteSize,
}

/// The `[log]` section, which configures logging to standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// `level`: the minimum severity to log. Default `"info"`. `"debug"` costs CPU time on every request.
    pub level: LogLevel,
    /// `format`: the log output format. Default `"auto"`.
    pub format: LogFormat,
    /// `slow_requests`: client requests that take at least this long are logged with a timing breakdown, at a sustained
    /// rate of up to one line per second per principal. `"1ms"` to `"60s"`, or `None` for `"off"`. Default `"500ms"`.
    pub slow_requests: Option<Duration>,
    /// `access_file`: the file of the access log. By default there is none.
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
