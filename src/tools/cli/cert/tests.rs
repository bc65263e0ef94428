//! Tests of the files, reports and errors of `quorate cert`.

use clap::Parser;
use quorate_pki::Credentials;

use super::*;

const CLUSTER: &str = "0123456789abcdef0123456789abcdef";
const NODE: &str = "fedcba9876543210fedcba9876543210";

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    cert: CertArgs,
}

/// Runs a `cert` command line in `dir` and returns its report.
fn cert(dir: &Path, line: &str) -> anyhow::Result<String> {
    let dir = dir.to_str().unwrap();
    let words = ["cert", "--dir", dir].into_iter().chain(line.split_whitespace());
    execute(TestCli::try_parse_from(words)?.cert, CertTime::now())
}

#[test]
fn issued_node_client_and_admin_certificates_load() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("certs");
    let report = cert(&dir, &format!("ca --cluster {CLUSTER}")).unwrap();
    assert!(report.contains(&format!("created the CA of cluster {CLUSTER}")), "{report}");
    assert!(report.contains(&format!("next: quorate cert node n1 --dir {}", dir.display())), "{report}");

    let table = [
        (format!("node n1 --id {NODE} --host 10.0.0.1 --host kv1"), "n1", format!("spiffe://{CLUSTER}/node/{NODE}")),
        ("client app --days 30".to_owned(), "app", format!("spiffe://{CLUSTER}/client/app")),
        ("admin ops".to_owned(), "ops", format!("spiffe://{CLUSTER}/admin/ops")),
    ];
    for (line, name, identity) in table {
        let report = cert(&dir, &line).unwrap();
        assert!(report.contains(&identity), "{report}");
        let path = |end: &str| dir.join(format!("{name}.{end}"));
        let credentials = Credentials::load(&path("crt"), &path("key"), &dir.join(CERTIFICATE_FILE)).unwrap();
        assert_eq!(credentials.identity().to_string(), identity);
        assert!(report.contains(&credentials.not_after().to_string()), "{report}");
        assert!(report.contains(&path("key").display().to_string()), "{report}");
        assert!(report.contains("next: "), "{report}");
    }
}

#[test]
fn days_flag_sets_the_expiry() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca --days 100").unwrap();
    cert(dir.path(), "client app --days 30").unwrap();
    let path = |name: &str| dir.path().join(name);
    let credentials = Credentials::load(&path("app.crt"), &path("app.key"), &path("ca.crt")).unwrap();
    let days = (credentials.not_after().as_unix() - CertTime::now().as_unix()).div_ceil(24 * 60 * 60);
    assert_eq!(days, 30);
    assert!(cert(dir.path(), "client other --days 0").is_err());
    assert!(cert(dir.path(), "client other --days 36501").is_err());
}

#[test]
fn node_gets_a_random_id() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca").unwrap();
    let identity = |name: &str| {
        let report = cert(dir.path(), &format!("node {name}")).unwrap();
        report.lines().find(|line| line.contains("identity")).unwrap().to_owned()
    };
    assert_ne!(identity("n1"), identity("n2"));
}

#[test]
fn errors_include_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let error = format!("{:#}", cert(dir.path(), "node n1").unwrap_err());
    assert!(error.contains("create one with `quorate cert ca`"), "{error}");
    assert!(error.contains("ca.crt"), "{error}");

    cert(dir.path(), "ca").unwrap();
    let error = cert(dir.path(), "ca").unwrap_err().to_string();
    assert!(error.contains("ca.crt already exists") && error.contains("--force"), "{error}");
    cert(dir.path(), "node n1").unwrap();
    let error = cert(dir.path(), "client n1").unwrap_err().to_string();
    assert!(error.contains("n1.crt already exists"), "{error}");
    let error = cert(dir.path(), "admin Ops").unwrap_err().to_string();
    assert!(error.contains("invalid name \"Ops\""), "{error}");
    assert!(cert(dir.path(), "node n2 --id 12").unwrap_err().to_string().contains("32 hexadecimal digits"));
}

#[test]
fn renew_keeps_identity_and_hosts_and_replaces_the_key() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca").unwrap();
    cert(dir.path(), "node n1 --host kv1 --host *.s3.test --host 10.0.0.1 --days 2").unwrap();
    let path = |name: &str| dir.path().join(name);
    let load = || Credentials::load(&path("n1.crt"), &path("n1.key"), &path("ca.crt")).unwrap();
    let (before, key) = (load(), std::fs::read(path("n1.key")).unwrap());
    let report = cert(dir.path(), "renew n1 --lifetime 700m").unwrap();
    assert!(report.contains("next: copy both files"), "{report}");
    let after = load();
    assert_eq!(after.identity(), before.identity());
    assert!(after.not_after() < before.not_after());
    assert_ne!(std::fs::read(path("n1.key")).unwrap(), key);
    let output = cert(dir.path(), "show").unwrap();
    assert!(output.contains("hosts        kv1, *.s3.test, 10.0.0.1"), "{output}");
    assert!(output.contains("usage        connect, serve"), "{output}");
    assert!(output.contains("11 h left"), "{output}");

    let error = cert(dir.path(), "renew n2").unwrap_err().to_string();
    assert!(error.contains("n2.crt"), "{error}");
    let error = cert(dir.path(), "renew n1 --lifetime 0s").unwrap_err().to_string();
    assert!(error.contains("from 1s to 36500d"), "{error}");
}

#[test]
fn renew_rejects_the_ca_of_another_cluster() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    cert(dir.path(), "ca").unwrap();
    cert(dir.path(), "client app").unwrap();
    cert(other.path(), "ca").unwrap();
    let from = dir.path().join("app.crt").display().to_string();
    let error = cert(other.path(), &format!("renew app --from {from}")).unwrap_err().to_string();
    assert!(error.contains("pass the directory of the matching CA"), "{error}");
}

#[test]
fn force_overwrites_files_and_keeps_the_node_id() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca").unwrap();
    cert(dir.path(), &format!("node n1 --id {NODE}")).unwrap();
    let report = cert(dir.path(), "node n1 --force").unwrap();
    assert!(report.contains(NODE), "{report}");
    cert(dir.path(), "ca --force").unwrap();
    let path = |name: &str| dir.path().join(name);
    assert!(Credentials::load(&path("n1.crt"), &path("n1.key"), &path("ca.crt")).is_err(), "the CA was replaced");
}

#[test]
fn show_within_fails_for_certificates_that_expire_soon() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca").unwrap();
    cert(dir.path(), "client app --days 10").unwrap();
    cert(dir.path(), "client old --days 100").unwrap();
    cert(dir.path(), "show --within 5d").unwrap();
    let error = cert(dir.path(), "show --within 30d").unwrap_err().to_string();
    assert!(error.contains("expiring within 30days: ") && error.contains("app.crt at"), "{error}");
    assert!(!error.contains("old.crt at"), "{error}");
    assert!(cert(&dir.path().join("nowhere"), "show").unwrap_err().to_string().contains("cannot list"));
}

#[test]
fn show_lists_a_revoked_certificate() {
    let dir = tempfile::tempdir().unwrap();
    cert(dir.path(), "ca").unwrap();
    cert(dir.path(), "client app").unwrap();
    let file = dir.path().join("app.crt").display().to_string();
    let report = cert(dir.path(), &format!("revoke {file}")).unwrap();
    assert!(report.contains("is revoked") && report.contains("ca.crl  (1 entry)"), "{report}");
    let output = cert(dir.path(), "show").unwrap();
    let serial = output.lines().skip_while(|line| !line.ends_with("app.crt")).find(|line| line.contains("serial"));
    let serial = serial.unwrap().split_whitespace().last().unwrap();
    assert!(output.contains(&format!("revoked      serial {serial} since")), "{output}");
}

#[test]
fn copy_hands_out_one_key_and_never_that_of_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("node");
    cert(dir.path(), "init n1 n2").unwrap();
    cert(dir.path(), &format!("copy n1 {}", target.display())).unwrap();
    cert(dir.path(), &format!("copy ca {}", target.display())).unwrap_err();
    let mut files: Vec<_> = std::fs::read_dir(&target).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    files.sort();
    assert_eq!(files, [".gitignore", "ca.crt", "n1.crt", "n1.key"]);
}
