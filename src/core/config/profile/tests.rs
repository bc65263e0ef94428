//! Tests of client profile discovery, parsing and error messages.

use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use super::*;

const VALID: &str = r#"
nodes = ["127.0.0.1:7400", "[::1]:7410"]
certificate = "app.crt"
key = "/secret/app.key"
ca = "ca.crt"
"#;

/// Creates a temporary directory whose `.quorate/client.toml` contains `text`.
fn write_profile(text: &str) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(PROFILE_PATH);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    (dir, path)
}

#[track_caller]
fn assert_rejected(text: &str, expected: &str) {
    let (_dir, path) = write_profile(text);
    let error = Profile::load(&path).expect_err("the profile should be rejected").to_string();
    assert_eq!(error, format!("{}{expected}", path.display()));
}

#[test]
fn minimal_profile_loads_with_defaults() {
    let (dir, path) = write_profile(VALID);
    let profile = Profile::load(&path).unwrap();
    let expected = Profile {
        nodes: vec!["127.0.0.1:7400".parse().unwrap(), "[::1]:7410".parse().unwrap()],
        tls: CredentialFiles {
            certificate: dir.path().join(".quorate/app.crt"),
            key: "/secret/app.key".into(),
            ca: dir.path().join(".quorate/ca.crt"),
            crl: None,
        },
        read_quorum: None,
        write_quorum: None,
        timeout: Duration::from_secs(2),
        http: vec![],
    };
    assert_eq!(profile, expected);
}

#[test]
fn written_profile_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/client.toml");
    let profile = Profile {
        nodes: vec!["127.0.0.1:7400".parse().unwrap()],
        tls: CredentialFiles {
            certificate: dir.path().join("deep/app.crt"),
            key: dir.path().join("deep/app.key"),
            ca: "/etc/ca.crt".into(),
            crl: None,
        },
        read_quorum: Some(1),
        write_quorum: Some(3),
        timeout: Duration::from_millis(1500),
        http: vec!["http://127.0.0.1:7480".to_owned()],
    };
    profile.write(&path).unwrap();
    assert_eq!(Profile::load(&path).unwrap(), profile);
    assert!(fs::read_to_string(&path).unwrap().contains("certificate = \"app.crt\""));

    let shorter = Profile { http: vec![], ..profile };
    shorter.write(&path).unwrap();
    assert_eq!(Profile::load(&path).unwrap(), shorter);
    assert_eq!(fs::read_dir(dir.path().join("deep")).unwrap().count(), 1, "a temporary file was left");
}

#[test]
fn flag_overrides_variable_which_overrides_default_path() {
    let (dir, _) = write_profile(VALID);
    let other = dir.path().join("other.toml");
    fs::write(&other, VALID.replace("7400", "7500")).unwrap();
    let third = dir.path().join("third.toml");
    fs::write(&third, VALID.replace("7400", "7600")).unwrap();
    let port = |explicit: Option<&Path>, variable: Option<&Path>| {
        let variable = variable.map(|path| path.as_os_str().to_owned());
        Profile::discover_in(explicit, variable, dir.path()).unwrap().nodes[0].port()
    };
    assert_eq!(port(Some(&other), Some(&third)), 7500);
    assert_eq!(port(None, Some(&third)), 7600);
    assert_eq!(port(None, None), 7400);
}

#[test]
fn missing_profile_error_lists_all_three_sources() {
    let dir = tempfile::tempdir().unwrap();
    let error = Profile::discover_in(None, None, dir.path()).unwrap_err();
    assert!(matches!(error, ProfileError::None(_)), "{error}");
    let text = error.to_string();
    for way in ["--profile PATH", "QUORATE_PROFILE=PATH", ".quorate/client.toml", "quorate dev"] {
        assert!(text.contains(way), "{text}");
    }
}

/// A command that was meant for one cluster must not reach another one.
#[test]
fn missing_explicit_profile_does_not_fall_back_to_default_path() {
    let (dir, _) = write_profile(VALID);
    let missing = dir.path().join("gone.toml");
    let error = Profile::discover_in(Some(&missing), None, dir.path()).unwrap_err().to_string();
    assert_eq!(error, format!("client profile {} (from --profile) does not exist", missing.display()));
    let error = Profile::discover_in(None, Some(missing.clone().into()), dir.path()).unwrap_err().to_string();
    assert_eq!(error, format!("client profile {} (from QUORATE_PROFILE) does not exist", missing.display()));
    let error = Profile::discover_in(None, Some("".into()), dir.path()).unwrap_err().to_string();
    assert!(error.starts_with("QUORATE_PROFILE is empty; set it"), "{error}");
}

#[test]
fn profile_errors_name_line_field_and_value() {
    let with = |line: &str| format!("{line}{VALID}");
    assert_rejected(&with("node = []"), ":1: unknown field \"node\"; did you mean \"nodes\"?");
    assert_rejected(&with("read_quorum = 8"), ":1: read_quorum = 8: must be between 1 and 7");
    assert_rejected(&with("write_quorum = 0"), ":1: write_quorum = 0: must be between 1 and 7");
    assert_rejected(&with("timeout = \"2h\""), ":1: timeout = \"2h\": must be between \"1ms\" and \"1m\"");
    assert_rejected(
        &with("timeout = \"soon\""),
        ":1: timeout = \"soon\": expected number at 0; use a duration such as \"500ms\" or \"2s\"",
    );
    assert_rejected(
        &with("http = [\"127.0.0.1:7480\"]"),
        ":1: http = \"127.0.0.1:7480\": expected a base URL, such as \"http://127.0.0.1:7480\"",
    );
    assert_rejected(
        &VALID.replace("[::1]:7410", "kv"),
        &format!(":2: nodes = \"kv\": {}", quorate_protocol::types::HostPortError::Syntax),
    );
    assert_rejected(
        &VALID.replace("\"127.0.0.1:7400\", \"[::1]:7410\"", ""),
        ":2: nodes = []: expected 1 to 64 addresses, such as [\"127.0.0.1:7400\"], but found 0",
    );
    assert_rejected(
        &VALID.replace("ca = \"ca.crt\"", ""),
        ": the field \"ca\" is missing; add the line ca = \"ca.crt\"",
    );
    assert_rejected("", ": the field \"nodes\" is missing; add the line nodes = [\"127.0.0.1:7400\"]");
}

/// A profile planted in a shared directory could redirect a user's data to an attacker's cluster.
#[test]
fn profile_writable_by_others_is_rejected_unless_explicit() {
    let (dir, path) = write_profile(VALID);
    assert!(Profile::discover_in(None, None, dir.path()).is_ok());
    for (target, mode, usual) in [(path.as_path(), 0o646, 0o644), (path.parent().unwrap(), 0o775, 0o755)] {
        fs::set_permissions(target, fs::Permissions::from_mode(mode)).unwrap();
        let error = Profile::discover_in(None, None, dir.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("{mode:04o}")) && error.contains("--profile"), "{error}");
        assert!(Profile::discover_in(Some(&path), None, dir.path()).is_ok());
        fs::set_permissions(target, fs::Permissions::from_mode(usual)).unwrap();
    }
    assert_eq!(untrusted_reason(1000, 0o100_644, 1000), None);
    assert_eq!(untrusted_reason(0, 0o644, 1000), None);
    assert!(untrusted_reason(1001, 0o600, 1000).unwrap().contains("user 1001"));
    assert!(untrusted_reason(1001, 0o600, 0).is_some());
}

#[test]
fn profile_that_windows_saved_has_the_same_settings() {
    let (_dir, path) = write_profile(VALID);
    let expected = Profile::load(&path).unwrap();
    let text = format!("\u{feff}{}", VALID.replace('\n', "\r\n"));
    for bytes in [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        fs::write(&path, bytes).unwrap();
        assert_eq!(Profile::load(&path).unwrap(), expected);
    }
}

#[test]
fn errors_quote_only_the_ends_of_a_huge_field_or_value() {
    let huge = "x".repeat(100_000);
    for (line, cause) in [
        (format!("{huge} = 1"), "expected one of nodes"),
        (format!("read_quorum = \"{huge}\""), "expected an integer"),
        (format!("http = [\"{huge}\"]"), "expected a base URL"),
    ] {
        let text = format!("nodes = [\"n1:7400\"]\ncertificate = \"a\"\nkey = \"b\"\nca = \"c\"\n{line}");
        let (_dir, path) = write_profile(&text);
        let error = Profile::load(&path).unwrap_err().to_string();
        assert!(error.len() < 1000 && error.contains(cause), "{error:.2000}");
    }
}
