//! Tests that the reference configuration, environment overrides, effective configuration and parser agree.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use super::super::raw::SECTIONS;
use super::*;
use crate::field::{FieldSpec, ReferenceStyle};

const EXAMPLE: &str = include_str!("../../../../../deploy/quorate.toml");

fn fields() -> impl Iterator<Item = FieldSpec> {
    SECTIONS.iter().flat_map(|section| section.fields).copied()
}

/// Loads `text` from a temporary file with the given environment variables. Certificate paths are made absolute first,
/// so that the result is comparable with that of [`parse`].
fn load(text: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("quorate.toml");
    let absolute = ["n2.crt", "n2.key", "ca.crt", "ca.crl"]
        .into_iter()
        .fold(text.to_owned(), |text, file| text.replace(&format!("\"{file}\""), &format!("\"/etc/quorate/{file}\"")));
    fs::write(&path, absolute).unwrap();
    ServerConfig::load(Some(&path), variables.iter().map(|(name, value)| (name.into(), value.into())))
}

#[test]
fn example_in_deploy_matches_the_reference() {
    assert_eq!(EXAMPLE, ServerConfig::reference(), "regenerate it: quorate config reference > deploy/quorate.toml");
    assert!(EXAMPLE.lines().all(|line| line.len() <= 120 && line == line.trim_end()));
    let config = parse(EXAMPLE).unwrap();
    assert_eq!(config.durability, Durability::Sync);
    assert_eq!(config.http.data, HttpData::default(), "the data listeners must be off by default");
}

#[test]
fn commented_out_values_match_the_defaults() {
    let expected = parse(EXAMPLE).unwrap();
    for field in fields().filter(|field| field.style == ReferenceStyle::Default) {
        let line = format!("{} = {}", field.name, field.value);
        let on = EXAMPLE.replacen(&format!("\n# {line}\n"), &format!("\n{line}\n"), 1);
        assert_ne!(on, EXAMPLE, "{line}");
        assert_eq!(parse(&on).unwrap(), expected, "{line} is not the default");
    }
}

#[test]
fn every_field_has_help_text() {
    for field in fields() {
        let help = field.help.join("\n");
        assert!(help.trim().len() > 20 && help.ends_with('.'), "{}: {help:?}", field.path());
    }
}

#[test]
fn effective_config_covers_every_field_and_round_trips() {
    let mut seen = Vec::new();
    for text in [MINIMAL, FULL] {
        let config = parse(text).unwrap();
        let effective = config.effective();
        let lines: Vec<_> = effective.iter().map(|(field, value)| format!("{field} = {value}")).collect();
        assert_eq!(parse(&lines.join("\n")).unwrap(), config, "{lines:#?}");
        seen.extend(effective.into_iter().map(|(field, _)| field.to_owned()));
    }
    for field in fields() {
        assert!(seen.contains(&field.path()), "effective.rs omits {}", field.path());
    }
}

#[test]
fn changed_fields_lists_differences_in_both_directions() {
    let (minimal, full) = (parse(MINIMAL).unwrap(), parse(FULL).unwrap());
    assert_eq!(minimal.changed_fields(&minimal), [""; 0]);
    let interval = parse(&with_line("durability = \"interval\"")).unwrap();
    assert_eq!(minimal.changed_fields(&interval), ["durability", "interval"]);
    assert_eq!(interval.changed_fields(&minimal), ["durability", "interval"]);
    assert!(full.changed_fields(&minimal).len() > 20);
}

/// Setting every field through environment variables gives the same configuration as the full file.
#[test]
fn every_field_can_come_from_the_environment() {
    let full = parse(FULL).unwrap();
    let mut variables = Vec::new();
    for field in fields() {
        let path = field.path();
        let value = full.effective().into_iter().find(|(name, _)| *name == path).map(|(_, value)| value);
        let plain = value.map(|value| value.replace(['"', '[', ']'], ""));
        match plain {
            // IPv6 addresses need the brackets that were stripped above.
            Some(_) if path == "advertise" => variables.push((field.variable(), "[fd00::2]:7400".to_owned())),
            Some(_) if path == "http.hosts" => {
                variables.push((field.variable(), "KV2.example.org, [fd00::2]".to_owned()));
            }
            Some(plain) => variables.push((field.variable(), plain)),
            None => panic!("{path} is not set in FULL"),
        }
    }
    let given: Vec<_> = variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let without_file = ServerConfig::load(None, given.iter().map(|(name, value)| (name.into(), value.into())));
    assert_eq!(without_file.unwrap().config, full);
    for base in ["", MINIMAL, FULL] {
        let loaded = load(base, &given).unwrap();
        assert_eq!(loaded.config, full, "with file {base:?}");
        assert_eq!(loaded.overridden.len(), fields().count());
    }
}

#[test]
fn one_variable_changes_one_field_and_is_reported() {
    let loaded = load(FULL, &[("QUORATE_STORAGE_READ_THREADS", "3"), ("PATH", "/bin")]).unwrap();
    let expected = parse(&FULL.replace("read_threads = 8", "read_threads = 3")).unwrap();
    assert_eq!(loaded, LoadedConfig { config: expected, overridden: vec!["QUORATE_STORAGE_READ_THREADS".to_owned()] });
}

#[test]
fn environment_errors_name_the_variable() {
    for (name, value, expected) in [
        ("QUORATE_SHARDS", "100", "environment: QUORATE_SHARDS = 100: must be between 1 and 64"),
        (
            "QUORATE_SHARDS",
            "two",
            "environment: QUORATE_SHARDS = \"two\": invalid type: string \"two\", expected an integer",
        ),
        (
            "QUORATE_DURABILITY",
            "snyc",
            "environment: QUORATE_DURABILITY = \"snyc\": did you mean \"sync\"? expected one of \"sync\", \
             \"interval\", \"os\"",
        ),
        (
            "QUORATE_STORAGE_BLOCK_CACHE",
            "1 MiB",
            "environment: QUORATE_STORAGE_BLOCK_CACHE = \"1 MiB\": must be between 8 MiB and 1 TiB",
        ),
        (
            "QUORATE_HTTP_EXPOSE",
            "yes",
            "environment: QUORATE_HTTP_EXPOSE = \"yes\": invalid type: string \"yes\", expected true or false",
        ),
        ("QUORATE_SHARD", "1", "environment: unknown variable QUORATE_SHARD; did you mean QUORATE_SHARDS?"),
        (
            "QUORATE_HTTP_DATA_SOKET",
            "off",
            "environment: unknown variable QUORATE_HTTP_DATA_SOKET; did you mean QUORATE_HTTP_DATA_SOCKET?",
        ),
    ] {
        assert_eq!(load(MINIMAL, &[(name, value)]).unwrap_err().to_string(), expected);
    }
    // A value cannot inject TOML syntax.
    let error = load(MINIMAL, &[("QUORATE_NAME", "a\nlisten = 1")]).unwrap_err().to_string();
    assert!(error.starts_with("environment: QUORATE_NAME = "), "{error}");
    assert!(error.ends_with(": must be 1 to 32 characters from a-z, 0-9 and -"), "{error}");
    // An error in the file still names its line when overrides are present.
    let error = load(&with_line("shards = 0"), &[("QUORATE_LOG_LEVEL", "debug")]).unwrap_err().to_string();
    assert!(error.ends_with("quorate.toml:1: shards = 0: must be between 1 and 64"), "{error}");
    let non_utf8 = [(OsString::from("QUORATE_NAME"), OsString::from_vec(vec![0xff]))];
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("quorate.toml");
    fs::write(&path, MINIMAL).unwrap();
    let error = ServerConfig::load(Some(&path), non_utf8).unwrap_err().to_string();
    assert_eq!(error, "environment: QUORATE_NAME = ..: the value is not valid UTF-8");
}

#[test]
fn service_links_are_skipped_but_other_unknown_variables_are_rejected() {
    for service in ["QUORATE", "QUORATE_HTTP", "QUORATE_S3", "QUORATE_0"] {
        let with = |suffix: &str, value: &str| load(MINIMAL, &[(&format!("{service}_{suffix}"), value)]);
        for (suffix, value) in [
            ("SERVICE_HOST", "10.96.0.1"),
            ("SERVICE_PORT", "7443"),
            ("SERVICE_PORT_HTTP_DATA", "7443"),
            ("PORT", "tcp://10.96.0.1:7443"),
            ("PORT_7400_UDP", "udp://10.96.0.1:7400"),
            ("PORT_7400_UDP_PROTO", "udp"),
            ("PORT_7400_UDP_PORT", "7400"),
            ("PORT_7400_UDP_ADDR", "10.96.0.1"),
        ] {
            assert!(with(suffix, value).unwrap().overridden.is_empty());
        }
        for suffix in ["PORT", "SERVICE", "ZOOKEEPER"] {
            assert!(matches!(with(suffix, "7400"), Err(ConfigError::UnknownVariable { .. })), "{service}_{suffix}");
        }
    }
    assert!(load(MINIMAL, &[("QUORATE_PROFILE", "client.toml"), ("QUORATE_CACHE", "/tmp")]).is_ok());
}
