//! Tests of server configuration parsing, validation and error messages.

use std::fs;
use std::time::Duration;

use quorate_pki::CredentialFiles;
use quorate_protocol::types::Durability;

use super::*;
use crate::units::ByteSize;

mod source;

const MINIMAL: &str = r#"
name = "n1"
data_dir = "data"
listen = "10.0.0.1:7400"

[tls]
certificate = "n1.crt"
key = "/etc/quorate/n1.key"
ca = "ca.crt"
"#;

const FULL: &str = r#"
name = "n-2"
data_dir = "/var/lib/quorate"
listen = "0.0.0.0:7400"
advertise = "[fd00::2]:7400"
seeds = ["kv1.invalid:7400", "10.0.0.3:7400"]
shards = 4
durability = "interval"
interval = "10ms"
request_timeout = "1m"
drain_time = "5s"

[tls]
certificate = "n2.crt"
key = "n2.key"
ca = "ca.crt"
crl = "ca.crl"

[http]
listen = "10.0.0.2:7480"
expose = true
hosts = ["KV2.example.org", "[fd00::2]"]
connections_max = 2000

[http.data]
socket = "/run/q.sock"
listen = "10.0.0.2:7443"

[s3]
listen = "10.0.0.2:7490"
tls = "files"
certificate = "/etc/quorate/s3.crt"
key = "/etc/quorate/s3.key"
domain = "S3.Example.org"
transfer_memory = "1 GiB"

[dynamodb]
listen = "10.0.0.2:7491"
tls = "files"
certificate = "/etc/quorate/dynamodb.crt"
key = "/etc/quorate/dynamodb.key"
region = "eu-west-1"
account = "012345678901"
cors_origins = ["https://App.example:443", "http://localhost:3000"]

[storage]
encrypted = true
memory = "3 GiB"
block_cache = "1 GiB"
item_cache = "128 MiB"
write_buffers = 67108864
read_threads = 8
compaction_threads = 5
hint_bytes_max = "2 GiB"
chunk_dir = "/srv/chunks"
disk_reserve = "3 GiB"
stream_bytes_max = "4 GiB"

[feed]
retention = "2h"
bytes_max = 0

[log]
level = "debug"
format = "json"
slow_requests = "2s"
access_file = "/var/log/access.log"
"#;

const PATH: &str = "/etc/quorate/server.toml";

fn parse(text: &str) -> Result<ServerConfig, ConfigError> {
    ServerConfig::parse(Path::new(PATH), text)
}

/// Asserts that parsing `text` fails with the file path followed by `expected`.
#[track_caller]
fn assert_rejected(text: &str, expected: &str) {
    let error = parse(text).expect_err("the configuration should be rejected").to_string();
    assert_eq!(error, format!("{PATH}:{expected}"));
}

/// Asserts that a top-level `line` is rejected, and that the error quotes it.
#[track_caller]
fn assert_line_rejected(line: &str, reason: &str) {
    assert_rejected(&with_line(line), &format!("1: {line}: {reason}"));
}

/// Asserts that `line` is rejected in `section`, and that the error quotes both.
#[track_caller]
fn assert_field_rejected(section: &str, line: &str, reason: &str) {
    assert_rejected(&with_section(&format!("[{section}]\n{line}")), &format!("11: {section}.{line}: {reason}"));
}

/// Returns the minimal configuration with `line` as line 1, replacing any other line for the same field.
fn with_line(line: &str) -> String {
    let field = line.split(" =").next().unwrap_or_default();
    let kept: Vec<&str> = MINIMAL.lines().filter(|old| !old.starts_with(&format!("{field} ="))).collect();
    format!("{line}{}", kept.join("\n"))
}

/// Returns the minimal configuration with `section` appended. The section header is line 10.
fn with_section(section: &str) -> String {
    format!("{MINIMAL}{section}\n")
}

#[test]
fn minimal_file_uses_all_defaults() {
    let config = parse(MINIMAL).unwrap();
    let expected = ServerConfig {
        name: "n1".to_owned(),
        data_dir: "/etc/quorate/data".into(),
        listen: "10.0.0.1:7400".parse().unwrap(),
        advertise: "10.0.0.1:7400".parse().unwrap(),
        seeds: Vec::new(),
        shards: None,
        durability: Durability::Sync,
        interval: Duration::from_millis(100),
        request_timeout: Duration::from_secs(2),
        drain_time: Duration::ZERO,
        tls: CredentialFiles {
            certificate: "/etc/quorate/n1.crt".into(),
            key: "/etc/quorate/n1.key".into(),
            ca: "/etc/quorate/ca.crt".into(),
            crl: None,
        },
        http: HttpConfig {
            listen: "127.0.0.1:7480".parse().unwrap(),
            expose: false,
            hosts: vec![],
            connections_max: None,
            data: HttpData::default(),
        },
        s3: None,
        dynamodb: None,
        storage: StorageConfig {
            memory: crate::memory::detect().unwrap().min(MEMORY_MAX),
            chunk_dir: None,
            disk_reserve: None,
            encrypted: false,
            hint_bytes_max: ByteSize::new(1 << 30),
            ..config.storage
        },
        feed: FeedLogConfig { retention: Duration::from_hours(24), bytes_max: ByteSize::new(1 << 30) },
        log: LogConfig {
            level: LogLevel::Info,
            format: LogFormat::Auto,
            slow_requests: Some(Duration::from_millis(500)),
            access_file: None,
        },
    };
    assert_eq!(config, expected);
}

#[test]
fn full_file_sets_every_field() {
    let config = parse(FULL).unwrap();
    let expected = ServerConfig {
        name: "n-2".to_owned(),
        data_dir: "/var/lib/quorate".into(),
        listen: "0.0.0.0:7400".parse().unwrap(),
        advertise: "[fd00::2]:7400".parse().unwrap(),
        seeds: vec!["kv1.invalid:7400".parse().unwrap(), "10.0.0.3:7400".parse().unwrap()],
        shards: Some(4),
        durability: Durability::Interval,
        interval: Duration::from_millis(10),
        request_timeout: Duration::from_secs(60),
        drain_time: Duration::from_secs(5),
        tls: CredentialFiles {
            certificate: "/etc/quorate/n2.crt".into(),
            key: "/etc/quorate/n2.key".into(),
            ca: "/etc/quorate/ca.crt".into(),
            crl: Some("/etc/quorate/ca.crl".into()),
        },
        http: HttpConfig {
            listen: "10.0.0.2:7480".parse().unwrap(),
            expose: true,
            hosts: vec!["kv2.example.org".to_owned(), "[fd00::2]".to_owned()],
            connections_max: Some(2_000),
            data: HttpData { listen: "10.0.0.2:7443".parse().ok(), socket: Some("/run/q.sock".into()) },
        },
        s3: Some(S3Config {
            listen: "10.0.0.2:7490".parse().unwrap(),
            tls: ListenerTls::Files { certificate: "/etc/quorate/s3.crt".into(), key: "/etc/quorate/s3.key".into() },
            domain: Some("s3.example.org".to_owned()),
            trusted_proxies: Vec::new(),
            transfer_memory: ByteSize::new(1 << 30),
            encrypted: true,
        }),
        dynamodb: Some(DynamoDbConfig {
            listen: "10.0.0.2:7491".parse().unwrap(),
            tls: ListenerTls::Files {
                certificate: "/etc/quorate/dynamodb.crt".into(),
                key: "/etc/quorate/dynamodb.key".into(),
            },
            region: "eu-west-1".to_owned(),
            account: "012345678901".to_owned(),
            cors_origins: vec!["http://localhost:3000".to_owned(), "https://app.example".to_owned()],
        }),
        storage: StorageConfig {
            memory: ByteSize::new(3 << 30),
            block_cache: ByteSize::new(1 << 30),
            item_cache: ByteSize::new(128 << 20),
            write_buffers: ByteSize::new(64 << 20),
            read_threads: 8,
            compaction_threads: 5,
            chunk_dir: Some("/srv/chunks".into()),
            disk_reserve: Some(ByteSize::new(3 << 30)),
            stream_bytes_max: Some(ByteSize::new(4 << 30)),
            encrypted: true,
            hint_bytes_max: ByteSize::new(2 << 30),
        },
        feed: FeedLogConfig { retention: Duration::from_hours(2), bytes_max: ByteSize::new(0) },
        log: LogConfig {
            level: LogLevel::Debug,
            format: LogFormat::Json,
            slow_requests: Some(Duration::from_secs(2)),
            access_file: Some("/var/log/access.log".into()),
        },
    };
    assert_eq!(config, expected);
}

#[test]
fn shards_listen_on_the_ports_after_the_control_port() {
    let config = parse(FULL).unwrap();
    assert_eq!(config.shard_address(0), Some("0.0.0.0:7401".parse().unwrap()));
    assert_eq!(config.shard_advertise(3), Some("[fd00::2]:7404".parse().unwrap()));
    assert_eq!(config.shard_address(4), None);
}

#[test]
fn missing_unreadable_or_oversized_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("server.toml");
    let error = ServerConfig::load(Some(&path), []).unwrap_err().to_string();
    assert_eq!(
        error,
        format!("configuration file {} does not exist; check the path or create the file", path.display())
    );
    let error = ServerConfig::load(Some(dir.path()), []).unwrap_err();
    assert!(matches!(error, ConfigError::Unreadable { .. }), "{error}");
    fs::write(&path, [0xff, 0x41]).unwrap();
    assert!(ServerConfig::load(Some(&path), []).unwrap_err().to_string().contains("is not UTF-8 text"));
    fs::write(&path, " ".repeat((1 << 20) + 1)).unwrap();
    assert!(ServerConfig::load(Some(&path), []).unwrap_err().to_string().contains("is larger than 1 MiB"));
    fs::write(&path, MINIMAL).unwrap();
    assert_eq!(ServerConfig::load(Some(&path), []).unwrap().config.data_dir, dir.path().join("data"));
}

#[test]
fn missing_field_error_suggests_the_line_to_add() {
    let table = [
        ("name", "the field \"name\" is missing; add the line name = \"n1\""),
        ("data_dir", "the field \"data_dir\" is missing; add the line data_dir = \"data\""),
        ("listen", "the field \"listen\" is missing; add the line listen = \"127.0.0.1:7400\""),
        ("certificate", "the field \"tls.certificate\" is missing; add the line certificate = \"n1.crt\" under [tls]"),
        ("key", "the field \"tls.key\" is missing; add the line key = \"n1.key\" under [tls]"),
        ("ca", "the field \"tls.ca\" is missing; add the line ca = \"ca.crt\" under [tls]"),
    ];
    for (field, expected) in table {
        let kept: Vec<&str> = MINIMAL.lines().filter(|line| !line.starts_with(&format!("{field} ="))).collect();
        let error = parse(&kept.join("\n")).unwrap_err().to_string();
        assert_eq!(error, format!("{PATH}: {expected}"));
    }
    assert!(matches!(parse(""), Err(ConfigError::MissingField { .. })));
}

#[test]
fn unknown_field_error_suggests_a_similar_name() {
    assert_rejected(&with_line("durabilty = \"os\""), "1: unknown field \"durabilty\"; did you mean \"durability\"?");
    assert_rejected(
        &with_section("[http.data]\nsoket = \"s\""),
        "11: unknown field \"soket\" in [http.data]; did you mean \"socket\"?",
    );
    assert_rejected(
        &with_section("[log]\nzookeeper = 1"),
        "11: unknown field \"zookeeper\" in [log]; expected one of level, format, slow_requests, access_file",
    );
    assert_rejected(
        &with_section("[storag]\nread_threads = 1"),
        "10: unknown field \"storag\"; did you mean \"storage\"?",
    );
}

#[test]
fn cluster_setting_is_rejected_by_name_in_the_file_and_the_environment() {
    for key in ["read_quorum", "write_quorum", "value_bytes_max", "purge_after"] {
        let error = parse(&with_line(&format!("{key} = 2"))).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{PATH}:1: unknown field \"{key}\"")), "{error}");
        let variable = format!("QUORATE_{}", key.to_uppercase());
        let error = ServerConfig::load(None, [(variable.clone().into(), "2".into())]).unwrap_err();
        assert!(
            matches!(&error, ConfigError::UnknownVariable { variable: found, .. } if *found == variable),
            "{error}"
        );
    }
}

#[test]
fn syntax_errors_name_the_line() {
    let error = parse("name = \"n1\"\nlisten = 10.0.0.1:7400\n").unwrap_err();
    assert!(matches!(error, ConfigError::Syntax { line: 2, .. }), "{error}");
    let error = parse("name = \"n1\"\n\nname = \"n2\"\n").unwrap_err();
    assert!(matches!(error, ConfigError::Syntax { line: 3, .. }), "{error}");
}

#[test]
fn type_errors_quote_the_value() {
    assert_line_rejected("shards = \"two\"", "invalid type: string \"two\", expected an integer");
    assert_line_rejected("http = 1", "invalid type: integer `1`, expected a section");
    assert_line_rejected("name = 1", "invalid type: integer `1`, expected a string");
    assert_line_rejected(
        "request_timeout = 2",
        "invalid type: integer `2`, expected a quoted duration, such as \"500ms\" or \"2s\"",
    );
    assert_field_rejected(
        "feed",
        "bytes_max = \"4 MB\"",
        "invalid size; expected an integer with an optional unit (B, KiB, MiB, GiB or TiB), such as \"4 MiB\"",
    );
}

#[test]
fn out_of_range_errors_give_the_valid_range() {
    assert_line_rejected("shards = 0", "must be between 1 and 64");
    assert_line_rejected("shards = 65", "must be between 1 and 64");
    assert_line_rejected("shards = -1", "must be between 1 and 64");
    assert_line_rejected("drain_time = \"61s\"", "must be at most \"1m\"");
    assert_line_rejected("request_timeout = \"61s\"", "must be between \"1ms\" and \"1m\"");
    assert_line_rejected("request_timeout = \"0s\"", "must be between \"1ms\" and \"1m\"");
    assert_field_rejected(
        "feed",
        "bytes_max = 1000",
        "must be between 1 MiB and 1 TiB, or 0 to turn the change feed off",
    );
    assert_field_rejected("storage", "read_threads = 0", "must be between 1 and 64");
    assert_field_rejected("storage", "block_cache = \"1 MiB\"", "must be between 8 MiB and 1 TiB");
    assert_field_rejected("storage", "item_cache = 0", "must be between 1 MiB and 1 TiB");
    assert_field_rejected("storage", "write_buffers = 1", "must be between 16 MiB and 1 TiB");
}

#[test]
fn unknown_value_errors_list_the_valid_values() {
    assert_line_rejected(
        "durability = \"snyc\"",
        "did you mean \"sync\"? expected one of \"sync\", \"interval\", \"os\"",
    );
    assert_field_rejected("log", "level = \"loud\"", "expected one of \"error\", \"warn\", \"info\", \"debug\"");
    assert_field_rejected("log", "slow_requests = \"2h\"", "must be \"off\" or a duration between \"1ms\" and \"1m\"");
    assert_field_rejected(
        "log",
        "format = \"jsn\"",
        "did you mean \"json\"? expected one of \"auto\", \"text\", \"json\", \"journal\"",
    );
}

#[test]
fn invalid_names_and_empty_paths_are_rejected() {
    for name in ["", "N1", "n_1", &"n".repeat(33)] {
        assert_line_rejected(&format!("name = \"{name}\""), "must be 1 to 32 characters from a-z, 0-9 and -");
    }
    assert_line_rejected("data_dir = \"\"", "the path is empty; use an absolute path or one relative to this file");
}

#[test]
fn listen_name_is_resolved_but_advertised_as_a_name() {
    let config = parse(&with_line("listen = \"localhost:7400\"")).unwrap();
    assert_eq!([config.listen.to_string(), config.advertise.to_string()], ["127.0.0.1:7400", "localhost:7400"]);
}

#[test]
fn unusable_addresses_are_rejected() {
    let syntax = quorate_protocol::types::HostPortError::Syntax;
    assert_rejected(&with_line("listen = \"localhost\""), &format!("1: listen = \"localhost\": {syntax}"));
    assert_rejected(&with_line("seeds = [\"kv1\"]"), &format!("1: seeds = \"kv1\": {syntax}"));
    assert_line_rejected(
        "listen = \"10.0.0.1:0\"",
        "port 0 selects a different port on every start; use a fixed port, such as 7400",
    );
    assert_rejected(
        &with_line("listen = \"0.0.0.0:7400\""),
        "1: listen = \"0.0.0.0:7400\": peers cannot connect to a wildcard address; add advertise = \"HOST:PORT\" \
         with an address that they can reach",
    );
    for advertise in ["0.0.0.0:7400", "[::]:7400", "224.0.0.1:7400"] {
        let reason = "peers cannot connect to a wildcard or multicast address; use an address that they can reach";
        assert_line_rejected(&format!("advertise = \"{advertise}\""), reason);
    }
}

#[test]
fn derived_shard_count_is_bounded_by_cores_memory_and_ports() {
    for (cores, memory, port, shards) in [
        (1, "64 GiB", 7400, 1),
        (6, "64 GiB", 7400, 6),
        (128, "64 GiB", 7400, 8),
        (32, "1 GiB", 7400, 2),
        (32, "128 MiB", 7400, 1),
        (32, "64 GiB", 65_532, 3),
    ] {
        let text = with_section(&format!("[storage]\nmemory = \"{memory}\"")).replace("7400", &port.to_string());
        assert_eq!(parse(&text).unwrap().derive_shards(cores), shards, "{cores} cores, {memory}, port {port}");
    }
}

#[test]
fn shard_ports_above_65535_are_rejected() {
    let highest = with_line("listen = \"10.0.0.1:65531\"").replace("[tls]", "shards = 4\n[tls]");
    assert_eq!(parse(&highest).unwrap().shard_address(3).unwrap().port(), 65535);
    let reason = "with shards = 4, the shard ports would exceed 65535; use a port up to 65531";
    let above = with_line("listen = \"10.0.0.1:65532\"").replace("[tls]", "shards = 4\n[tls]");
    assert_rejected(&above, &format!("1: listen = \"10.0.0.1:65532\": {reason}"));
    let advertised = with_line("advertise = \"10.0.0.9:65535\"").replace("[tls]", "shards = 4\n[tls]");
    assert_rejected(&advertised, &format!("1: advertise = \"10.0.0.9:65535\": {reason}"));
}

#[test]
fn interval_requires_interval_durability() {
    let reason = "this field has no effect with durability = \"sync\"; remove it or set durability = \"interval\"";
    assert_rejected(&with_line("interval = \"10ms\""), &format!("1: interval = \"10ms\": {reason}"));
    let both = with_line("durability = \"interval\"");
    let config = parse(&both).unwrap();
    assert_eq!((config.durability, config.interval), (Durability::Interval, Duration::from_millis(100)));
    let long = both.replace("[tls]", "interval = \"11s\"\n[tls]");
    assert!(parse(&long).unwrap_err().to_string().ends_with("interval = \"11s\": must be between \"1ms\" and \"10s\""));
    assert_eq!(parse(&with_line("durability = \"os\"")).unwrap().durability, Durability::Os);
}

#[test]
fn non_loopback_http_address_requires_expose() {
    for address in ["0.0.0.0:7480", "10.0.0.1:7480", "[::]:7480"] {
        let with = |line: &str| parse(&with_section(&format!("[http]\nlisten = \"{address}\"\n{line}")));
        for line in ["", "expose = false"] {
            let error = with(line).unwrap_err().to_string();
            assert!(error.contains("11: http.listen") && error.contains("set expose = true"), "{error}");
        }
        assert!(with("expose = true").is_ok());
    }
    assert!(parse(&with_section("[http]\nlisten = \"[::1]:7480\"")).is_ok());
}

#[test]
fn hosts_with_scheme_port_or_path_are_rejected() {
    for host in ["http://kv", "kv:7480", "", "[kv]", "a/b"] {
        let error = parse(&with_section(&format!("[http]\nhosts = [\"{host}\"]"))).unwrap_err().to_string();
        assert!(error.contains(&format!("http.hosts = \"{host}\": expected a host name")), "{error}");
    }
}

#[test]
fn tls_listener_cannot_share_the_address_of_the_plain_one() {
    assert_field_rejected(
        "http.data",
        "listen = \"127.0.0.1:7480\"",
        "http.listen already uses this address; choose another port",
    );
}

#[test]
fn dynamodb_rejects_invalid_fields_and_ports_of_other_listeners() {
    let section = |text: &str| with_section(&format!("[s3]\nlisten = \"10.0.0.1:7490\"\n[dynamodb]\n{text}"));
    assert_eq!(parse(&section("region = \"us-east-1\"")).unwrap().dynamodb, None);
    assert!(parse(&section("listen = \"10.0.0.2:7490\"")).unwrap().dynamodb.is_some());
    for (text, expected) in [
        ("region = \"eu-west-1\"", "no effect without dynamodb.listen"),
        ("listen = \"10.0.0.1:7490\"", "s3.listen already uses this address"),
        ("listen = \"0.0.0.0:7480\"", "http.listen already uses this address"),
        ("listen = \"10.0.0.1:7491\"\ntls = \"files\"", "add certificate = \"dynamodb.crt\""),
        ("listen = \"10.0.0.1:7491\"\nregion = \"eu:west\"", "must be 1 to 32 characters"),
        ("listen = \"10.0.0.1:7491\"\naccount = \"123\"", "must be twelve digits"),
        ("listen = \"10.0.0.1:7491\"\ncors_origins = [\"https://a.example/\"]", "without path or wildcard"),
    ] {
        let error = parse(&section(text)).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn trusted_proxies_are_addresses_or_networks_of_a_plain_listener() {
    let section = |tls: &str, proxies: &str| {
        with_section(&format!("[s3]\nlisten = \"10.0.0.1:7490\"\ntls = \"{tls}\"\ntrusted_proxies = [{proxies}]"))
    };
    let s3 = parse(&section("off", r#""10.0.0.7", "10.1.0.0/16", "2001:db8::7""#)).unwrap().s3.unwrap();
    let is_trusted = |address: &str| s3.is_trusted_proxy(address.parse().unwrap());
    assert!(["10.0.0.7", "::ffff:10.0.0.7", "10.1.2.3", "2001:db8::7"].into_iter().all(is_trusted));
    assert!(!["10.0.0.8", "10.2.0.0", "2001:db8::8", "127.0.0.1"].into_iter().any(is_trusted));
    for (text, expected) in [
        (section("off", r#""proxy.example.org""#), "expected an IP address or a network"),
        (section("off", r#""10.0.0.0/33""#), "expected an IP address or a network"),
        (section("off", r#""10.0.0.7/8""#), "\"10.0.0.0/8\" for the network"),
        (section("off", &"\"10.0.0.7\",".repeat(257)), "at most 256"),
        (section("node", r#""10.0.0.7""#), "no effect on a listener with TLS"),
        (with_section("[s3]\ntrusted_proxies = [\"10.0.0.7\"]"), "no effect without s3.listen"),
    ] {
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn s3_rejects_invalid_and_unused_fields() {
    let section = |text: &str| with_section(&format!("[storage]\nmemory = \"1 GiB\"\n[s3]\n{text}"));
    let own = S3Config {
        listen: "10.0.0.1:7490".parse().unwrap(),
        tls: ListenerTls::Node,
        domain: None,
        trusted_proxies: Vec::new(),
        transfer_memory: ByteSize::new(256 << 20),
        encrypted: false,
    };
    assert_eq!(parse(&section("listen = \"10.0.0.1:7490\"")).unwrap().s3, Some(own));
    for (ip, tls, expected) in [("127.0.0.1", "off", false), ("0.0.0.0", "off", true), ("0.0.0.0", "node", false)] {
        let s3 = parse(&section(&format!("listen = \"{ip}:7490\"\ntls = \"{tls}\""))).unwrap().s3.unwrap();
        assert_eq!(s3.tls.exposes_plain_http(s3.listen), expected, "{s3:?}");
    }
    for domain in ["", ".s3", "s3.", "*.s3", "s3:7490", "http://s3", "10.0.0.1", "[::1]"] {
        let error = parse(&section(&format!("listen = \"10.0.0.1:7490\"\ndomain = \"{domain}\""))).unwrap_err();
        assert!(error.to_string().contains("expected a DNS name"), "{error}");
    }
    for (text, expected) in [
        ("listen = \"10.0.0.1:7490\"\ntransfer_memory = \"2 GiB\"", "between 32 MiB and 1 GiB"),
        ("domain = \"s3\"", "no effect without s3.listen"),
        ("transfer_memory = \"1 GiB\"", "no effect without s3.listen"),
        ("tls = \"off\"", "no effect without s3.listen"),
        ("listen = \"10.0.0.1:7490\"\nkey = \"s3.key\"", "set tls = \"files\""),
        ("listen = \"10.0.0.1:7490\"\ntls = \"files\"\nkey = \"s3.key\"", "requires a certificate and a key"),
        ("listen = \"10.0.0.1:7490\"\ntls = \"nod\"", "did you mean \"node\"?"),
    ] {
        let error = parse(&section(text)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn threads_and_connections_follow_the_machine() {
    for (cores, memory, reads, compactions, connections) in
        [(1, "128 MiB", 2, 1, 64), (32, "2 GiB", 32, 2, 500), (32, "256 GiB", 64, 16, 16_384)]
    {
        let config = parse(&with_section(&format!("[storage]\nmemory = \"{memory}\""))).unwrap();
        assert_eq!(config.storage.read_threads, reads, "{memory}");
        assert_eq!(super::check::default_compaction_threads(cores, config.storage.memory), compactions, "{memory}");
        assert!(config.memory_plan().connections >= connections, "{}", config.memory_plan());
    }
    assert_eq!(parse(FULL).unwrap().memory_plan().connections, 2_000);
}

#[test]
fn default_cache_sizes_follow_the_memory() {
    for (memory, mebibytes) in [("128 MiB", [32, 4, 16]), ("1000 MiB", [250, 31, 62]), ("64 GiB", [16_384, 2048, 512])]
    {
        let storage = parse(&with_section(&format!("[storage]\nmemory = \"{memory}\""))).unwrap().storage;
        let sizes = [storage.block_cache, storage.item_cache, storage.write_buffers];
        assert_eq!(sizes, mebibytes.map(|size| ByteSize::new(size << 20)), "{memory}");
    }
}
