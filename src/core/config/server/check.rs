//! Converts the raw configuration fields to a [`ServerConfig`]: applies defaults, and checks ranges and combinations.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use quorate_pki::CredentialFiles;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, REPLICAS_MAX};
use quorate_protocol::types::{Durability, HostPort, HostPortError};
use toml::Spanned;

use super::checked::{
    BLOCK_CACHE_MIN, DISK_RESERVE_MIN, DynamoDbConfig, FeedLogConfig, HttpConfig, HttpData, INTERVAL_MAX, ListenerTls,
    LogConfig, LogFormat, LogLevel, MEMORY_MAX, NODE_NAME_BYTES_MAX, READ_THREADS_MAX, S3Config, SHARDS_MAX,
    ServerConfig, StorageConfig, WRITE_BUFFERS_MIN, shard_port,
};
use super::raw::{self, Bytes, Text, Time};
use crate::document::ConfigDocument;
use crate::error::ConfigError;
use crate::memory_plan::{CONNECTIONS_MAX, CONNECTIONS_MIN};
use crate::profile::NODES_MAX;
use crate::units::ByteSize;
use crate::{memory, suggest};

const INTERVAL_DEFAULT: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);
/// Default threshold of the slow-request log: far above healthy latency, but below what users are willing to wait.
const SLOW_REQUESTS_DEFAULT: Duration = Duration::from_millis(500);
/// The lowest `storage.memory`. An idle node needs about this much.
const MEMORY_MIN: ByteSize = ByteSize::new(128 << 20);
/// The size from which the default of `write_buffers` grows more slowly with the memory, because it lengthens recovery.
const WRITE_BUFFERS_USUAL: ByteSize = ByteSize::new(256 << 20);
/// The highest default of `write_buffers`. More could exceed the disk reserve.
const WRITE_BUFFERS_DEFAULT_MAX: ByteSize = ByteSize::new(1 << 30);
const ITEM_CACHE_MIN: ByteSize = ByteSize::new(1 << 20);
/// The lowest `s3.transfer_memory`. One principal can still run ten uploads, as the AWS CLI does.
const TRANSFER_MEMORY_MIN: ByteSize = ByteSize::new(32 << 20);
/// The highest default of `s3.transfer_memory`. It lets one principal run hundreds of transfers.
const TRANSFER_MEMORY_DEFAULT_MAX: ByteSize = ByteSize::new(768 << 20);
const HTTP_PORT_DEFAULT: u16 = 7480;
const HINTS_DEFAULT: ByteSize = ByteSize::new(1 << 30);
const HINTS_MIN: ByteSize = ByteSize::new(0);
const FEED_RETENTION_DEFAULT: Duration = Duration::from_hours(24);
const FEED_RETENTION_MAX: Duration = Duration::from_hours(30 * 24);
const FEED_BYTES_DEFAULT: ByteSize = ByteSize::new(1 << 30);
/// The lowest `feed.bytes_max` other than 0. Smaller logs would be trimmed in nearly every turn.
const FEED_BYTES_MIN: ByteSize = ByteSize::new(1 << 20);
/// The memory for each read thread of the default, of which the memory plan gives the thread 1/32.
const MEMORY_PER_READ_THREAD: u64 = 64 << 20;
/// The memory for each compaction thread of the default.
const MEMORY_PER_COMPACTION_THREAD: u64 = 1 << 30;
const COMPACTION_THREADS_MAX: u16 = 64;
const MILLISECOND: Duration = Duration::from_millis(1);
/// Maximum length of `dynamodb.region`, in bytes. AWS's longest name has half as many.
const REGION_BYTES_MAX: usize = 32;
/// Maximum number of `dynamodb.cors_origins`. Every status report contains them.
const ORIGINS_MAX: usize = 32;
/// Maximum number of `s3.trusted_proxies`. Each forwarded request is compared with all of them.
const PROXIES_MAX: usize = 256;
/// Maximum length of a DNS host name, in bytes.
const HOST_BYTES_MAX: usize = 253;

pub(super) fn check(document: &ConfigDocument) -> Result<ServerConfig, ConfigError> {
    let file = document.parse::<raw::Server>()?.overlay(document.parse_environment()?);
    let listen = document.require(file.listen, "listen", "listen = \"127.0.0.1:7400\"")?;
    let shards = file.shards.as_ref().map(|count| document.int_in_range(Some(count), 1, 1..=SHARDS_MAX)).transpose()?;
    let (listen, advertise) = addresses(document, &listen, file.advertise.as_ref(), shards.unwrap_or(1))?;
    let name = node_name(document, &document.require(file.name, "name", "name = \"n1\"")?)?;
    let data_dir = path(document, &document.require(file.data_dir, "data_dir", "data_dir = \"data\"")?)?;
    let (durability, interval) = durability(document, file.durability.as_ref(), &file.interval)?;
    let storage = storage(document, &file.storage, &data_dir)?;
    let http = http(document, &file.http)?;
    let s3 = s3(document, &file.s3, &storage)?;
    let dynamodb = dynamodb(document, &file.dynamodb)?;
    let listeners = [
        ("http.listen", file.http.listen.as_ref(), Some(http.listen)),
        ("http.data.listen", file.http.data.listen.as_ref(), http.data.listen),
        ("s3.listen", file.s3.listen.as_ref(), s3.as_ref().map(|s3| s3.listen)),
        ("dynamodb.listen", file.dynamodb.listen.as_ref(), dynamodb.as_ref().map(|dynamodb| dynamodb.listen)),
    ];
    let mut taken: Vec<(&str, SocketAddr)> = Vec::new();
    for (field, text, address) in listeners {
        let Some(address) = address else { continue };
        if let (Some(text), Some((other, _))) = (text, taken.iter().find(|(_, other)| overlap(address, *other))) {
            return Err(document.reject(text.span(), format!("{other} already uses this address; choose another port")));
        }
        taken.push((field, address));
    }
    Ok(ServerConfig {
        name,
        data_dir,
        listen,
        advertise,
        seeds: seeds(document, file.seeds.as_deref().unwrap_or_default())?,
        shards,
        durability,
        interval,
        request_timeout: request_timeout(document, &file.request_timeout)?,
        drain_time: drain_time(document, &file.drain_time)?,
        tls: tls(document, file.tls)?,
        http,
        s3,
        dynamodb,
        storage,
        feed: feed(document, &file.feed)?,
        log: log(document, &file.log)?,
    })
}

/// Returns whether two TCP listeners cannot both be bound.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
    a.port() == b.port() && a.port() != 0 && (a.ip() == b.ip() || has_wildcard)
}

fn node_name(document: &ConfigDocument, name: &Spanned<String>) -> Result<String, ConfigError> {
    let text = name.get_ref();
    let allowed = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=NODE_NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(allowed) {
        return Ok(text.clone());
    }
    Err(document.reject(name.span(), format!("must be 1 to {NODE_NAME_BYTES_MAX} characters from a-z, 0-9 and -")))
}

pub(crate) fn path(document: &ConfigDocument, path: &Spanned<String>) -> Result<PathBuf, ConfigError> {
    if path.get_ref().is_empty() {
        return Err(
            document.reject(path.span(), "the path is empty; use an absolute path or one relative to this file")
        );
    }
    Ok(document.resolve(path.get_ref()))
}

/// Parses an address to connect to, without resolving it.
pub(crate) fn host_port(document: &ConfigDocument, text: &Spanned<String>) -> Result<HostPort, ConfigError> {
    text.get_ref().parse().map_err(|error: HostPortError| document.reject(text.span(), error.to_string()))
}

/// Parses an address to listen on. A host name is resolved now, preferring addresses of this machine and then IPv4.
fn address(document: &ConfigDocument, text: &Spanned<String>) -> Result<SocketAddr, ConfigError> {
    if let Ok(address) = text.get_ref().parse() {
        return Ok(address);
    }
    let name = host_port(document, text)?;
    let unresolved = |cause: String| {
        let reason = format!("cannot resolve {}: {cause}; correct the name, or listen on an IP address", name.host());
        ConfigError::Unresolved(Box::new(document.reject(text.span(), reason)))
    };
    let found = (name.host(), name.port()).to_socket_addrs().map_err(|error| unresolved(error.to_string()))?;
    let best = found.min_by_key(|address| (UdpSocket::bind((address.ip(), 0)).is_err(), address.is_ipv6()));
    best.ok_or_else(|| unresolved("it has no IP address".to_owned()))
}

fn seeds(document: &ConfigDocument, seeds: &[Spanned<String>]) -> Result<Vec<HostPort>, ConfigError> {
    if let Some(excess) = seeds.get(NODES_MAX) {
        return Err(document.reject(excess.span(), format!("too many seeds; list at most {NODES_MAX}")));
    }
    seeds.iter().map(|seed| host_port(document, seed)).collect()
}

/// Returns the listen and advertised addresses of the control port. Both must leave enough port numbers for the shards,
/// and the advertised address must be a unicast address.
fn addresses(
    document: &ConfigDocument,
    listen_text: &Spanned<String>,
    advertise_text: Option<&Spanned<String>>,
    shards: u16,
) -> Result<(SocketAddr, HostPort), ConfigError> {
    let listen = address(document, listen_text)?;
    check_ports(document, listen_text, listen.port(), shards)?;
    let Some(advertise_text) = advertise_text else {
        if listen.ip().is_unspecified() {
            let reason = "peers cannot connect to a wildcard address; add advertise = \"HOST:PORT\" with an address \
                 that they can reach";
            return Err(document.reject(listen_text.span(), reason));
        }
        return Ok((listen, host_port(document, listen_text)?));
    };
    let advertise = host_port(document, advertise_text)?;
    check_ports(document, advertise_text, advertise.port(), shards)?;
    Ok((listen, advertise))
}

fn check_ports(document: &ConfigDocument, text: &Spanned<String>, port: u16, shards: u16) -> Result<(), ConfigError> {
    if port == 0 {
        return Err(document.reject(text.span(), HostPortError::PortZero.to_string()));
    }
    if shard_port(port, shards - 1).is_none() {
        let highest = u16::MAX - shards;
        let reason = format!("with shards = {shards}, the shard ports would exceed 65535; use a port up to {highest}");
        return Err(document.reject(text.span(), reason));
    }
    Ok(())
}

fn durability(
    document: &ConfigDocument,
    durability: Option<&Spanned<String>>,
    interval: &Time,
) -> Result<(Durability, Duration), ConfigError> {
    let durability = one_of(document, durability, Durability::Sync, &Durability::ALL, Durability::as_str)?;
    if let Some(interval) = interval
        && durability != Durability::Interval
    {
        let word = durability.as_str();
        let reason = format!(
            "this field has no effect with durability = \"{word}\"; remove it or set durability = \"interval\""
        );
        return Err(document.reject(interval.span(), reason));
    }
    Ok((durability, duration_in_range(document, interval, INTERVAL_DEFAULT, INTERVAL_MAX)?))
}

/// Returns the value of a duration field, or `default` if it is unset. Fails unless it is between 1 ms and `max`.
pub(crate) fn duration_in_range(
    document: &ConfigDocument,
    value: &Time,
    default: Duration,
    max: Duration,
) -> Result<Duration, ConfigError> {
    let Some(value) = value else { return Ok(default) };
    let duration = value.get_ref().0;
    if (MILLISECOND..=max).contains(&duration) {
        return Ok(duration);
    }
    let max = humantime::format_duration(max);
    Err(document.reject(value.span(), format!("must be between \"1ms\" and \"{max}\"")))
}

/// Validates the request timeout of a server configuration or client profile.
pub(crate) fn request_timeout(document: &ConfigDocument, value: &Time) -> Result<Duration, ConfigError> {
    duration_in_range(document, value, REQUEST_TIMEOUT_DEFAULT, Duration::from_millis(u64::from(BUDGET_MS_MAX)))
}

fn drain_time(document: &ConfigDocument, value: &Time) -> Result<Duration, ConfigError> {
    /// Service managers kill a process that takes much longer to stop.
    const DRAIN_TIME_MAX: Duration = Duration::from_secs(60);
    match value {
        None => Ok(Duration::ZERO),
        Some(value) if value.get_ref().0 <= DRAIN_TIME_MAX => Ok(value.get_ref().0),
        Some(value) => Err(document.reject(value.span(), "must be at most \"1m\"")),
    }
}

pub(crate) fn replicas_max() -> u8 {
    u8::try_from(REPLICAS_MAX).unwrap_or(u8::MAX)
}

fn size_in_range(
    document: &ConfigDocument,
    value: &Bytes,
    default: ByteSize,
    min: ByteSize,
    max: ByteSize,
) -> Result<ByteSize, ConfigError> {
    let Some(value) = value else { return Ok(default) };
    if (min..=max).contains(value.get_ref()) {
        return Ok(*value.get_ref());
    }
    Err(document.reject(value.span(), format!("must be between {min} and {max}")))
}

fn tls(document: &ConfigDocument, tls: raw::Tls) -> Result<CredentialFiles, ConfigError> {
    let file = |value: Text, field, example| path(document, &document.require(value, field, example)?);
    Ok(CredentialFiles {
        certificate: file(tls.certificate, "tls.certificate", "certificate = \"n1.crt\"")?,
        key: file(tls.key, "tls.key", "key = \"n1.key\"")?,
        ca: file(tls.ca, "tls.ca", "ca = \"ca.crt\"")?,
        crl: tls.crl.map(|list| path(document, &list)).transpose()?,
    })
}

fn http(document: &ConfigDocument, http: &raw::Http) -> Result<HttpConfig, ConfigError> {
    let listen = match &http.listen {
        Some(text) => address(document, text)?,
        None => SocketAddr::from((Ipv4Addr::LOCALHOST, HTTP_PORT_DEFAULT)),
    };
    let data = http_data(document, &http.data)?;
    let expose = http.expose.as_ref().is_some_and(|expose| *expose.get_ref());
    if let Some(text) = &http.listen
        && !listen.ip().is_loopback()
        && !expose
    {
        let reason = "other hosts could read metrics and status without authentication; use a loopback address, such \
             as \"127.0.0.1:7480\", or set expose = true under [http] (QUORATE_HTTP_EXPOSE=true)";
        return Err(document.reject(text.span(), reason));
    }
    let hosts = http.hosts.iter().flatten().map(|host| host_name(document, host)).collect::<Result<_, _>>()?;
    let connections = |count| document.int_in_range(Some(count), 0, CONNECTIONS_MIN..=CONNECTIONS_MAX);
    let connections_max = http.connections_max.as_ref().map(connections).transpose()?;
    Ok(HttpConfig { listen, expose, hosts, connections_max, data })
}

fn host_name(document: &ConfigDocument, host: &Spanned<String>) -> Result<String, ConfigError> {
    let name = host.get_ref().to_ascii_lowercase();
    let literal = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    let is_valid = match literal {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => (1..=HOST_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed),
    };
    if is_valid {
        return Ok(name);
    }
    let reason = "expected a host name without scheme or port, such as \"kv1.example.org\" or \"[fd00::1]\"";
    Err(document.reject(host.span(), reason))
}

fn http_data(document: &ConfigDocument, data: &raw::Data) -> Result<HttpData, ConfigError> {
    let listen = data.listen.as_ref().map(|text| address(document, text));
    let socket = data.socket.as_ref().map(|socket| path(document, socket));
    Ok(HttpData { listen: listen.transpose()?, socket: socket.transpose()? })
}

/// The fields that the sections `[s3]` and `[dynamodb]` have in common.
struct ListenerFields<'a> {
    section: &'static str,
    listen: &'a Text,
    tls: &'a Text,
    certificate: &'a Text,
    key: &'a Text,
    /// The position of another field of the section that is set to something other than its default.
    other: Option<Range<usize>>,
}

impl ListenerFields<'_> {
    /// Returns the address and the TLS mode, or `None` if the listener is disabled.
    fn check(self, document: &ConfigDocument) -> Result<Option<(SocketAddr, ListenerTls)>, ConfigError> {
        let section = self.section;
        let file = self.certificate.as_ref().or(self.key.as_ref());
        let Some(text) = self.listen else {
            let reason =
                format!("this field has no effect without {section}.listen; remove it or set {section}.listen");
            let unused = unless_default(self.tls, "node").or(file).map(Spanned::span).or(self.other);
            return unused.map_or(Ok(None), |unused| Err(document.reject(unused, reason)));
        };
        let listen = address(document, text)?;
        let word = self.tls.as_ref().map_or("node", |tls| tls.get_ref().as_str());
        let origin = self.tls.as_ref().unwrap_or(text).span();
        if let ("node" | "off", Some(unused)) = (word, file) {
            let reason = format!("this field has no effect with tls = \"{word}\"; remove it or set tls = \"files\"");
            return Err(document.reject(unused.span(), reason));
        }
        let tls = match (word, self.certificate, self.key) {
            ("off", ..) => ListenerTls::Off,
            ("node", ..) => ListenerTls::Node,
            ("files", Some(certificate), Some(key)) => {
                ListenerTls::Files { certificate: path(document, certificate)?, key: path(document, key)? }
            }
            ("files", ..) => {
                let reason = format!(
                    "this mode requires a certificate and a key; add certificate = \"{section}.crt\" and key = \
                     \"{section}.key\""
                );
                return Err(document.reject(origin, reason));
            }
            _ => return Err(document.reject(origin, suggest::unknown_value_message(word, &["node", "files", "off"]))),
        };
        Ok(Some((listen, tls)))
    }
}

/// Returns `field` unless it only spells out its default, which is allowed even where the field has no effect.
fn unless_default<'a>(field: &'a Text, default: &str) -> Option<&'a Spanned<String>> {
    field.as_ref().filter(|text| text.get_ref() != default)
}

fn s3(document: &ConfigDocument, s3: &raw::S3, storage: &StorageConfig) -> Result<Option<S3Config>, ConfigError> {
    let StorageConfig { memory, encrypted, .. } = *storage;
    let raw::S3 { listen, tls, certificate, key, .. } = s3;
    let other = s3.domain.as_ref().map(Spanned::span).or(s3.transfer_memory.as_ref().map(Spanned::span));
    let proxies = s3.trusted_proxies.as_deref().unwrap_or_default();
    let other = other.or(proxies.first().map(Spanned::span));
    let fields = ListenerFields { section: "s3", listen, tls, certificate, key, other };
    let Some((listen, tls)) = fields.check(document)? else { return Ok(None) };
    let domain = s3.domain.as_ref().map(|domain| s3_domain(document, domain)).transpose()?;
    let default = memory::share(memory, 4).clamp(TRANSFER_MEMORY_MIN, TRANSFER_MEMORY_DEFAULT_MAX);
    let transfer_memory = size_in_range(document, &s3.transfer_memory, default, TRANSFER_MEMORY_MIN, memory)?;
    let trusted_proxies = trusted_proxies(document, proxies, &tls)?;
    Ok(Some(S3Config { listen, tls, domain, trusted_proxies, transfer_memory, encrypted }))
}

fn trusted_proxies(
    document: &ConfigDocument,
    proxies: &[Spanned<String>],
    tls: &ListenerTls,
) -> Result<Vec<IpNet>, ConfigError> {
    if let Some(unused) = proxies.first()
        && *tls != ListenerTls::Off
    {
        let reason = "this field has no effect on a listener with TLS; remove it or set tls = \"off\"";
        return Err(document.reject(unused.span(), reason));
    }
    if let Some(excess) = proxies.get(PROXIES_MAX) {
        let reason = format!("too many proxies; list at most {PROXIES_MAX} addresses or networks");
        return Err(document.reject(excess.span(), reason));
    }
    let parse = |proxy: &Spanned<String>| {
        let text = proxy.get_ref();
        let single = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
        let reason = match single.or_else(|_| text.parse::<IpNet>()) {
            Ok(network) if network == network.trunc() => return Ok(network),
            Ok(network) => format!(
                "the address has bits beyond its prefix; write \"{}\" for one proxy, or \"{}\" for the network",
                network.addr(),
                network.trunc()
            ),
            Err(_) => "expected an IP address or a network, such as \"10.0.0.7\" or \"10.0.0.0/24\"".to_owned(),
        };
        Err(document.reject(proxy.span(), reason))
    };
    proxies.iter().map(parse).collect()
}

fn s3_domain(document: &ConfigDocument, domain: &Spanned<String>) -> Result<String, ConfigError> {
    let name = domain.get_ref().to_ascii_lowercase();
    let is_label =
        |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    // A numeric last label would make IP addresses look like subdomains.
    let is_numeric = name.bytes().rev().take_while(|b| *b != b'.').all(|b| b.is_ascii_digit());
    if name.len() <= HOST_BYTES_MAX && name.split('.').all(is_label) && !is_numeric {
        return Ok(name);
    }
    let reason = "expected a DNS name without scheme, port or wildcard, such as \"s3.example.org\"";
    Err(document.reject(domain.span(), reason))
}

fn dynamodb(document: &ConfigDocument, dynamodb: &raw::DynamoDb) -> Result<Option<DynamoDbConfig>, ConfigError> {
    let raw::DynamoDb { listen, tls, certificate, key, region, account, cors_origins } = dynamodb;
    let cors_origins = cors_origins.as_deref().unwrap_or_default();
    let region = unless_default(region, DynamoDbConfig::REGION_DEFAULT);
    let account = unless_default(account, DynamoDbConfig::ACCOUNT_DEFAULT);
    let other = region.or(account).or(cors_origins.first()).map(Spanned::span);
    let fields = ListenerFields { section: "dynamodb", listen, tls, certificate, key, other };
    let Some((listen, tls)) = fields.check(document)? else { return Ok(None) };
    let is_region = |text: &str| {
        (1..=REGION_BYTES_MAX).contains(&text.len())
            && text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    if let Some(invalid) = region.filter(|region| !is_region(region.get_ref())) {
        let reason = format!("must be 1 to {REGION_BYTES_MAX} characters from a-z, 0-9 and -, such as \"eu-west-1\"");
        return Err(document.reject(invalid.span(), reason));
    }
    let is_account = |text: &str| text.len() == 12 && text.bytes().all(|b| b.is_ascii_digit());
    if let Some(invalid) = account.filter(|account| !is_account(account.get_ref())) {
        return Err(document.reject(invalid.span(), "must be twelve digits, such as \"123456789012\""));
    }
    let region = region.map_or(DynamoDbConfig::REGION_DEFAULT, |text| text.get_ref().as_str()).to_owned();
    let account = account.map_or(DynamoDbConfig::ACCOUNT_DEFAULT, |text| text.get_ref().as_str()).to_owned();
    Ok(Some(DynamoDbConfig { listen, tls, region, account, cors_origins: origins(document, cors_origins)? }))
}

/// Parses origins into the form in which browsers send them.
fn origins(document: &ConfigDocument, origins: &[Spanned<String>]) -> Result<Vec<String>, ConfigError> {
    if let Some(excess) = origins.get(ORIGINS_MAX) {
        return Err(document.reject(excess.span(), format!("too many origins; list at most {ORIGINS_MAX}")));
    }
    let is_part = |text: &str| {
        (1..=HOST_BYTES_MAX).contains(&text.len())
            && text.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_:[]".contains(&b))
    };
    let mut parsed = BTreeSet::new();
    for text in origins {
        let origin = text.get_ref().to_ascii_lowercase();
        let default_port = match origin.split_once("://") {
            Some(("http", host)) if is_part(host) => ":80",
            Some(("https", host)) if is_part(host) => ":443",
            // Mobile apps and browser extensions have schemes of their own.
            Some((scheme, host)) if is_part(scheme) && is_part(host) => "",
            None if origin == "*" => "",
            _ => {
                let reason = "expected \"*\", or an origin without path or wildcard, such as \"http://localhost:3000\"";
                return Err(document.reject(text.span(), reason));
            }
        };
        parsed.insert(origin.strip_suffix(default_port).unwrap_or(&origin).to_owned());
    }
    Ok(parsed.into_iter().collect())
}

fn chunk_dir(document: &ConfigDocument, text: &Spanned<String>, data_dir: &Path) -> Result<PathBuf, ConfigError> {
    let chunk_dir = path(document, text)?;
    if data_dir.starts_with(&chunk_dir) {
        return Err(document.reject(text.span(), "must not be or contain data_dir; use a directory of its own"));
    }
    Ok(chunk_dir)
}

/// The least `storage.stream_bytes_max`, which holds the largest record.
const STREAMS_MIN: ByteSize = ByteSize::new(1 << 20);

fn storage(document: &ConfigDocument, storage: &raw::Storage, data_dir: &Path) -> Result<StorageConfig, ConfigError> {
    let optional_size =
        |field: &Bytes, min| field.is_some().then(|| size_in_range(document, field, min, min, MEMORY_MAX)).transpose();
    let memory = match optional_size(&storage.memory, MEMORY_MIN)? {
        Some(memory) => memory,
        None => memory::detect()
            .map_err(|error| ConfigError::UnknownMemory(error.to_string()))?
            .clamp(MEMORY_MIN, MEMORY_MAX),
    };
    // The defaults leave two thirds of the memory for requests and for the page cache.
    let size = |field, divisor, min, default_max| {
        size_in_range(document, field, memory::share(memory, divisor).clamp(min, default_max), min, MEMORY_MAX)
    };
    let write_buffers_max = memory::share(memory, 128).clamp(WRITE_BUFFERS_USUAL, WRITE_BUFFERS_DEFAULT_MAX);
    let read_threads = usize::try_from(memory.as_bytes() / MEMORY_PER_READ_THREAD).unwrap_or(usize::MAX);
    Ok(StorageConfig {
        memory,
        block_cache: size(&storage.block_cache, 4, BLOCK_CACHE_MIN, MEMORY_MAX)?,
        item_cache: size(&storage.item_cache, 32, ITEM_CACHE_MIN, MEMORY_MAX)?,
        write_buffers: size(&storage.write_buffers, 16, WRITE_BUFFERS_MIN, write_buffers_max)?,
        read_threads: document.int_in_range(
            storage.read_threads.as_ref(),
            read_threads.min(READ_THREADS_MAX),
            1..=READ_THREADS_MAX,
        )?,
        compaction_threads: document.int_in_range(
            storage.compaction_threads.as_ref(),
            default_compaction_threads(super::cores(), memory),
            1..=COMPACTION_THREADS_MAX,
        )?,
        hint_bytes_max: size_in_range(document, &storage.hint_bytes_max, HINTS_DEFAULT, HINTS_MIN, MEMORY_MAX)?,
        chunk_dir: storage.chunk_dir.as_ref().map(|text| chunk_dir(document, text, data_dir)).transpose()?,
        disk_reserve: optional_size(&storage.disk_reserve, DISK_RESERVE_MIN)?,
        stream_bytes_max: optional_size(&storage.stream_bytes_max, STREAMS_MIN)?,
        encrypted: storage.encrypted.as_ref().is_some_and(|encrypted| *encrypted.get_ref()),
    })
}

pub(super) fn default_compaction_threads(cores: usize, memory: ByteSize) -> u16 {
    let threads = (cores as u64 / 2).min(memory.as_bytes() / MEMORY_PER_COMPACTION_THREAD);
    u16::try_from(threads).unwrap_or(u16::MAX).clamp(1, COMPACTION_THREADS_MAX)
}

fn feed(document: &ConfigDocument, feed: &raw::Feed) -> Result<FeedLogConfig, ConfigError> {
    let is_valid = |bytes: &ByteSize| bytes.as_bytes() == 0 || (FEED_BYTES_MIN..=MEMORY_MAX).contains(bytes);
    if let Some(invalid) = feed.bytes_max.as_ref().filter(|bytes| !is_valid(bytes.get_ref())) {
        let reason = format!("must be between {FEED_BYTES_MIN} and {MEMORY_MAX}, or 0 to turn the change feed off");
        return Err(document.reject(invalid.span(), reason));
    }
    Ok(FeedLogConfig {
        retention: duration_in_range(document, &feed.retention, FEED_RETENTION_DEFAULT, FEED_RETENTION_MAX)?,
        bytes_max: feed.bytes_max.as_ref().map_or(FEED_BYTES_DEFAULT, |bytes| *bytes.get_ref()),
    })
}

fn log(document: &ConfigDocument, log: &raw::Log) -> Result<LogConfig, ConfigError> {
    Ok(LogConfig {
        level: one_of(document, log.level.as_ref(), LogLevel::Info, &LogLevel::ALL, LogLevel::as_str)?,
        format: one_of(document, log.format.as_ref(), LogFormat::Auto, &LogFormat::ALL, LogFormat::as_str)?,
        slow_requests: slow_requests(document, log.slow_requests.as_ref())?,
        access_file: log.access_file.as_ref().map(|text| path(document, text)).transpose()?,
    })
}

/// Parses the threshold of the slow-request log. Returns `None` for `"off"` or zero.
fn slow_requests(document: &ConfigDocument, value: Option<&Spanned<String>>) -> Result<Option<Duration>, ConfigError> {
    let Some(value) = value else { return Ok(Some(SLOW_REQUESTS_DEFAULT)) };
    if matches!(value.get_ref().as_str(), "off" | "0") {
        return Ok(None);
    }
    let max = Duration::from_millis(u64::from(BUDGET_MS_MAX));
    match crate::parse_duration(value.get_ref()) {
        Ok(duration) if (MILLISECOND..=max).contains(&duration) => Ok(Some(duration)),
        Ok(duration) if duration.is_zero() => Ok(None),
        _ => Err(document.reject(value.span(), "must be \"off\" or a duration between \"1ms\" and \"1m\"")),
    }
}

fn one_of<T: Copy>(
    document: &ConfigDocument,
    value: Option<&Spanned<String>>,
    default: T,
    known: &[T],
    name: fn(T) -> &'static str,
) -> Result<T, ConfigError> {
    let Some(value) = value else { return Ok(default) };
    let word = value.get_ref();
    let names: Vec<&str> = known.iter().copied().map(name).collect();
    let found = known.iter().copied().find(|choice| name(*choice) == word);
    found.ok_or_else(|| document.reject(value.span(), suggest::unknown_value_message(word, &names)))
}
