//! The unvalidated configuration fields with their source spans. All server settings are declared here.
//!
//! Each entry in a `section!` defines the field that serde reads, its help in `quorate config reference` (checked in as
//! `deploy/quorate.toml`), and its environment variable. Every field is an `Option`, so that validation can report a
//! missing field with a better message than serde's.

use serde::Deserialize;
use toml::Spanned;

use crate::field::{FieldKind, FieldSpec, ReferenceStyle, SectionSpec};
use crate::units::{ByteSize, ConfigDuration};

/// An optional string field of the configuration, with its source position.
pub(super) type Text = Option<Spanned<String>>;
/// An optional boolean field of the configuration, with its source position.
pub(super) type Flag = Option<Spanned<bool>>;
/// An optional integer field of the configuration, with its source position.
pub(super) type Number = Option<Spanned<i64>>;
/// An optional size field of the configuration, with its source position.
pub(super) type Bytes = Option<Spanned<ByteSize>>;
/// An optional duration field of the configuration, with its source position.
pub(super) type Time = Option<Spanned<ConfigDuration>>;
/// An optional string list field of the configuration, with its source position.
pub(super) type List = Option<Vec<Spanned<String>>>;

/// Declares a configuration section. Each field is written as `name: FieldKind = ReferenceStyle "TOML value"`, with its
/// help as the doc comment. Nested sections follow as `+ name: Type`.
macro_rules! section {
    (
        $(#[doc = $head:literal])*
        $section:ident $path:literal {
            $($(#[doc = $help:literal])* $field:ident: $kind:ident = $style:ident $value:literal,)*
            $(+ $inner:ident: $Inner:ident,)*
        }
    ) => {
        #[derive(Deserialize, Default)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $section {
            $(pub(super) $field: $kind,)*
            $(#[serde(default)] pub(super) $inner: $Inner,)*
        }

        impl $section {
            pub(super) const SECTION: SectionSpec = SectionSpec {
                path: $path,
                help: &[$($head),*],
                fields: &[$(FieldSpec {
                    section: $path,
                    name: stringify!($field),
                    kind: FieldKind::$kind,
                    help: &[$($help),*],
                    style: ReferenceStyle::$style,
                    value: $value,
                }),*],
            };

            /// Merges two configuration sections, preferring the fields that are set in `over`.
            pub(super) fn overlay(self, over: Self) -> Self {
                Self {
                    $($field: over.$field.or(self.$field),)*
                    $($inner: self.$inner.overlay(over.$inner),)*
                }
            }
        }
    };
}

section! {
    /// Configuration of one Quorate node, usually /etc/quorate/quorate.toml. Validate it with
    /// `quorate config check FILE` and start the node with `quorate server --config FILE`. `quorate config reference`
    /// prints this example.
    ///
    /// Commented-out settings show the default, or an example if there is no fixed default. Unknown fields are an
    /// error. Relative paths are resolved against the directory of this file. Environment variables override the file:
    /// for example, QUORATE_SHARDS sets shards, and QUORATE_HTTP_DATA_LISTEN sets listen under [http.data].
    ///
    /// Without --config, a node reads only the environment. Unknown QUORATE_* variables are an error.
    ///
    /// Cluster-wide settings (replication factor, quorums, value size limit, tables) are not in this file. See
    /// `quorate cluster settings`, `quorate table` and src/docs/operate/settings.md.
    Server "" {
        /// The node's name in logs, metrics and status: 1 to 32 characters from a-z, 0-9 and "-".
        name: Text = Required "\"n1\"",

        /// Directory for the node's data and metadata. Never share it with another node or copy it to one.
        data_dir: Text = Required "\"/var/lib/quorate\"",

        /// UDP address of the control port. Shard i listens on port + 1 + i, so a node uses 1 + shards consecutive
        /// ports (at most 7400 to 7408 by default). Other nodes and clients must be able to reach all of these ports.
        listen: Text = Required "\"10.0.0.1:7400\"",

        /// Address at which other nodes reach the control port. Defaults to `listen`. Required if `listen` is 0.0.0.0
        /// or [::], or if the node is behind NAT. A host name is resolved whenever a node or client connects. If the
        /// address changes, the node announces it to the other members when it starts.
        advertise: Text = Example "\"kv1.example.org:7400\"",

        /// Control addresses of some members, up to 64. A node that cannot reach the members at their last known
        /// addresses finds them through these. Use names or addresses that do not change. The list may include this
        /// node, and a name may resolve to several nodes. A member that lost its disk also rejoins through them.
        seeds: List = Example "[\"kv1.example.org:7400\", \"kv2.example.org:7400\"]",

        /// Number of threads that serve partitions, 1 to 64. More shards than CPU cores increase latency. If unset, an
        /// existing node keeps its count. A new node has one per core that it may use, but at most 8, and at most one
        /// per 512 MiB of memory under [storage]. Set it if the node shares its cores with other nodes or services.
        shards: Number = Example "4",

        /// Controls when writes are fsynced. Acknowledged writes survive a process crash in every mode.
        /// - "sync": before the acknowledgment, so writes also survive a power loss. Concurrent writes share an fsync.
        /// - "interval": periodically. A power loss can lose the writes of the last interval.
        /// - "os": left to the operating system. A power loss can lose any write that it has not flushed.
        durability: Text = Default "\"sync\"",

        /// Time between fsyncs, "1ms" to "10s". Only valid with durability = "interval". Defaults to "100ms".
        interval: Time = Example "\"100ms\"",

        /// Timeout for requests that do not specify one, "1ms" to "60s".
        request_timeout: Time = Default "\"2s\"",

        /// Time for which the node keeps serving after SIGTERM while /readyz fails, up to "1m". Behind an HTTP load
        /// balancer, set it to more than the balancer needs to notice. The Rust client and the CLI need no drain.
        drain_time: Time = Default "\"0s\"",

        + tls: Tls,
        + http: Http,
        + s3: S3,
        + dynamodb: DynamoDb,
        + storage: Storage,
        + feed: Feed,
        + log: Log,
    }
}

section! {
    /// The node's TLS credentials. Create them with `quorate cert node n1`. TLS cannot be disabled. Changed files are
    /// reloaded within seconds, or immediately on SIGHUP.
    Tls "tls" {
        /// The node's certificate.
        certificate: Text = Required "\"/etc/quorate/node.crt\"",

        /// The node's private key. It must have mode 0600 and belong to the user that runs the node (quorate), or have
        /// mode 0640 or 0440 and belong to root and a group of that user.
        key: Text = Required "\"/etc/quorate/node.key\"",

        /// The certificate of the cluster CA. During a CA rotation, the file holds the old and the new certificate.
        ca: Text = Required "\"/etc/quorate/ca.crt\"",

        /// Certificate revocation list, written by `quorate cert revoke`. `quorate access cert revoke` needs none.
        crl: Text = Example "\"/etc/quorate/ca.crl\"",
    }
}

section! {
    /// HTTP endpoints for metrics (/metrics), health (/healthz, /readyz) and read-only status (/v1/cluster/status).
    Http "http" {
        /// TCP address of the HTTP listener. An address other than loopback requires expose = true.
        listen: Text = Default "\"127.0.0.1:7480\"",

        /// Allows `listen` to be any address. Every host that can reach it can then read health, metrics and status,
        /// including the names of nodes and tables, without authentication or encryption. It cannot access items.
        expose: Flag = Default "false",

        /// Host names, without a port, to accept in the Host header in addition to localhost and IP addresses.
        hosts: List = Default "[]",

        /// Maximum number of connections of each listener, including those of S3 and DynamoDB, 64 to 16384. The default
        /// follows from storage.memory, of which each connection takes 128 KiB. The open file limit can lower it.
        connections_max: Number = Example "4096",

        + data: Data,
    }
}

section! {
    /// HTTP API for reading and writing items (/v1/kv/...). Local clients can use listen under [http] with a bearer
    /// token from `quorate access token add`. This section adds listeners for other clients.
    Data "http.data" {
        /// TCP address of a TLS listener for clients with a bearer token or a client certificate. It must differ from
        /// listen under [http].
        listen: Text = Example "\"10.0.0.1:7443\"",

        /// Path of a Unix socket to create, with mode 0660, for clients with a bearer token.
        socket: Text = Example "\"/run/quorate/http.sock\"",
    }
}

section! {
    /// S3-compatible object storage API. Create access keys with `quorate access key add`.
    S3 "s3" {
        /// TCP address of the S3 listener. If unset, the S3 API is disabled.
        listen: Text = Example "\"10.0.0.1:7490\"",

        /// DNS name under which BUCKET.DOMAIN addresses a bucket, as the JavaScript SDK and DuckDB expect by default.
        /// DNS and the certificate must cover DOMAIN and *.DOMAIN. If unset, clients must use path-style addressing.
        domain: Text = Example "\"s3.example.org\"",

        /// TLS mode: "node" (the node's certificate), "files" (`certificate` and `key` in this section) or "off" (plain
        /// HTTP, for a trusted network or behind a proxy that terminates TLS).
        tls: Text = Default "\"node\"",

        /// Required with tls = "files": a certificate chain that S3 clients trust. It is reloaded when it changes.
        certificate: Text = Example "\"/etc/quorate/s3.crt\"",

        /// Required with tls = "files": the certificate's private key, protected like key under [tls].
        key: Text = Example "\"/etc/quorate/s3.key\"",

        /// With tls = "off": the addresses or networks of the proxies that terminate TLS, such as "10.0.0.0/24". Their
        /// requests with the header X-Forwarded-Proto: https satisfy a bucket policy that demands TLS.
        trusted_proxies: List = Default "[]",

        /// Memory for the buffers of uploads and downloads, from 32 MiB to memory under [storage]. Defaults to 1/4 of
        /// that memory, but at most 768 MiB. One principal can use half of it. Transfers get less if the pool for
        /// bodies is smaller; `quorate config check --show` prints its size.
        transfer_memory: Bytes = Example "\"768 MiB\"",
    }
}

section! {
    /// DynamoDB-compatible API. Create access keys with `quorate access key add`.
    DynamoDb "dynamodb" {
        /// TCP address of the DynamoDB listener. If unset, the DynamoDB API is disabled.
        listen: Text = Example "\"10.0.0.1:7491\"",

        /// TLS mode: "node", "files" or "off", as under [s3].
        tls: Text = Default "\"node\"",

        /// Required with tls = "files": a certificate chain that the clients trust. It is reloaded when it changes.
        certificate: Text = Example "\"/etc/quorate/dynamodb.crt\"",

        /// Required with tls = "files": the certificate's private key, protected like key under [tls].
        key: Text = Example "\"/etc/quorate/dynamodb.key\"",

        /// Region in the ARNs of tables, the same on all nodes. Clients may sign their requests for any region.
        region: Text = Default "\"us-east-1\"",

        /// Account ID in the ARNs of tables, twelve digits, the same on all nodes.
        account: Text = Default "\"000000000000\"",

        /// Origins of the web pages that may call the API from a browser (CORS), such as "https://app.example.org", or
        /// "*" for all. Their requests still need a signature.
        cors_origins: List = Default "[]",
    }
}

section! {
    /// Caches, threads and disk limits of the storage engine. Sizes apply to the node, not to each shard.
    Storage "storage" {
        /// Memory that the node divides among its caches, buffers and connections. Defaults to the machine's memory
        /// or the cgroup's limit (MemoryMax=), whichever is lower. Set it if the node shares that memory with other
        /// nodes or services. See src/docs/operate/sizing.md.
        memory: Bytes = Example "\"4 GiB\"",

        /// Size of the RocksDB block cache, at least 8 MiB. Defaults to 1/4 of memory. A larger cache avoids more disk
        /// reads. Beyond about 100 partitions, the memory of partitions and table files is taken from it.
        block_cache: Bytes = Example "\"1 GiB\"",

        /// Size of the cache of recently used items, at least 1 MiB. Defaults to 1/32 of memory. A hit cuts the cost of
        /// a read to about a third.
        item_cache: Bytes = Example "\"128 MiB\"",

        /// Total size of the RocksDB memtables, at least 16 MiB. Defaults to 1/16 of memory up to 256 MiB, and to 1/128
        /// of memory from there up to 1 GiB.
        /// Larger buffers make compactions write less, but recovery after a crash or power loss takes longer.
        write_buffers: Bytes = Example "\"256 MiB\"",

        /// Maximum number of threads for reads that miss the cache, 1 to 64. They are started while reads wait.
        /// Defaults to one per 64 MiB of memory.
        read_threads: Number = Example "64",

        /// Maximum number of concurrent compactions, 1 to 64. Defaults to half of the cores, but at most one per GiB of
        /// memory. A node runs at most one per 768 MiB of disk_reserve, because each needs free space.
        compaction_threads: Number = Example "4",

        /// Disk space for hinted handoff, per unreachable node. Further hints for that node are rejected.
        /// The same limit applies separately to key hints. With "0 B", only anti-entropy repairs missed writes.
        hint_bytes_max: Bytes = Default "\"1 GiB\"",

        /// Directory for the files that hold the chunks of objects, for example on hard disks. It must exist, and be
        /// empty at first. Defaults to "chunks" in data_dir. To move it, stop the node and move its contents.
        chunk_dir: Text = Example "\"/srv/quorate-chunks\"",

        /// Free space to keep on the file system of data_dir, at least 16 MiB. Defaults to 2% of the disk, but at least
        /// 1 GiB and at most an eighth of the disk. Below the reserve, new values and hints are rejected (HTTP 507,
        /// disk_full). Below half of it, replication that would enlarge an item is rejected too. Reads and deletes
        /// still work. Compaction needs the reserve to free the space of deleted data. Keep it above write_buffers, or
        /// the node may be unable to flush its write-ahead log and restart on a full disk.
        /// The file system of chunk_dir has such a reserve too, below which only chunks are rejected.
        disk_reserve: Bytes = Example "\"1 GiB\"",

        /// Size at which the streams of one DynamoDB table lose their oldest records before 24 hours, at least 1 MiB.
        /// Defaults to a tenth of the disk. A lower storage quota of the table takes its place.
        /// Use the same value on all nodes.
        stream_bytes_max: Bytes = Example "\"100 GiB\"",
        /// States that the volumes of data_dir and chunk_dir are encrypted, which the node cannot check. The S3 API
        /// then accepts and reports server-side encryption (AES256). Quorate itself encrypts nothing at rest. See
        /// src/docs/operate/encryption.md.
        encrypted: Flag = Default "false",
    }
}

section! {
    /// The logs of changed keys that `quorate watch` and the clients read. See src/docs/guide/change-feed.md.
    Feed "feed" {
        /// Time for which a watch can pause and then resume from its cursor, up to "30days".
        retention: Time = Default "\"24h\"",

        /// Size of this node's logs, at least 1 MiB. The oldest entries are dropped first, even within the retention.
        /// "0 B" turns the logs off. A cluster can be watched only while at most one node has them off.
        bytes_max: Bytes = Default "\"1 GiB\"",
    }
}

section! {
    /// Logging to standard error. The RUST_LOG environment variable overrides the level.
    Log "log" {
        /// Log level: "error", "warn", "info" or "debug". Reloaded on SIGHUP.
        level: Text = Default "\"info\"",

        /// Log format: "text", "json", "journal" (text with systemd priority prefixes) or "auto". "auto" selects text
        /// on a terminal, journal if standard error is the systemd journal, and json otherwise.
        format: Text = Default "\"auto\"",

        /// Requests that take at least this long are logged with what they waited for: "1ms" to "60s", or "off". Each
        /// principal has a burst of ten lines, then at most one per second. Reloaded on SIGHUP.
        slow_requests: Text = Default "\"500ms\"",

        /// File that gets one line of JSON per request, without keys or values. It can be rotated at any time.
        access_file: Text = Example "\"/var/log/quorate/access.log\"",
    }
}

/// All configuration sections, in the order of the reference configuration.
pub(super) const SECTIONS: [SectionSpec; 9] = [
    Server::SECTION,
    Tls::SECTION,
    Http::SECTION,
    Data::SECTION,
    S3::SECTION,
    DynamoDb::SECTION,
    Storage::SECTION,
    Feed::SECTION,
    Log::SECTION,
];
