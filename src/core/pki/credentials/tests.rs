//! Tests of credential validation and its error messages.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use quorate_protocol::types::NodeId;
use tempfile::TempDir;

use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);
const OTHER: ClusterId = ClusterId::new(8);
const HOUR: Duration = Duration::from_secs(3600);

/// A temporary directory with a CA and one node's certificate and key.
struct CertDir {
    dir: TempDir,
    authority: Authority,
}

impl CertDir {
    fn new(cluster: ClusterId) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), cluster, 10 * HOUR, CertTime::now()).unwrap();
        let leaf = authority.issue("n1", Role::Node(NodeId::new(1)), HOUR, CertTime::now()).unwrap();
        leaf.write(dir.path(), "n1").unwrap();
        Self { dir, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn paths(&self) -> CredentialFiles {
        CredentialFiles::named(self.dir.path(), "n1")
    }
}

/// Asserts that loading fails with an error that contains `expected` and the path `named`.
#[track_caller]
fn assert_rejected(paths: &CredentialFiles, now: CertTime, named: &Path, expected: &str) {
    let error = Credentials::load_at(paths, now).expect_err("the credentials should be rejected").to_string();
    assert!(error.contains(expected), "{error}");
    assert!(error.contains(&named.display().to_string()), "{error}");
}

#[test]
fn valid_files_load() {
    let fixture = CertDir::new(CLUSTER);
    let paths = fixture.paths();
    let credentials = Credentials::load(&paths.certificate, &paths.key, &paths.ca).unwrap();
    assert_eq!(credentials.identity().role, Role::Node(NodeId::new(1)));
    assert_eq!(credentials.cluster(), CLUSTER);
    assert_eq!(credentials.roots().len(), 1);
    assert_eq!(credentials.chain().len(), 1);
    let left = credentials.not_after().as_unix() - CertTime::now().as_unix();
    assert!((3590..=3600).contains(&left), "{left}");
}

#[test]
fn errors_for_missing_and_invalid_files_include_the_path() {
    let fixture = CertDir::new(CLUSTER);
    let now = CertTime::now();
    let good = fixture.paths();
    let gone = fixture.path("gone");
    assert_rejected(&CredentialFiles { certificate: gone.clone(), ..good.clone() }, now, &gone, "cannot read");
    assert_rejected(&CredentialFiles { key: gone.clone(), ..good.clone() }, now, &gone, "cannot read");
    assert_rejected(&CredentialFiles { ca: gone.clone(), ..good.clone() }, now, &gone, "cannot read");

    let (certificate, key) = (good.certificate.clone(), good.key.clone());
    let swapped =
        CredentialFiles { certificate: key.clone(), key: certificate.clone(), ca: good.ca.clone(), crl: None };
    assert_rejected(&swapped, now, &key, "has no certificate in PEM format");
    let twice = CredentialFiles { key: certificate.clone(), ..good.clone() };
    assert_rejected(&twice, now, &certificate, "has no private key in PEM format");

    let corrupt = fixture.path("corrupt.crt");
    fs::write(&corrupt, "-----BEGIN CERTIFICATE-----\n!!!!\n-----END CERTIFICATE-----\n").unwrap();
    assert_rejected(&CredentialFiles { certificate: corrupt.clone(), ..good.clone() }, now, &corrupt, "is corrupt");
    fs::write(&corrupt, "x".repeat(1 << 21)).unwrap();
    assert_rejected(&CredentialFiles { certificate: corrupt.clone(), ..good }, now, &corrupt, "over 1048576 bytes");
}

#[test]
fn key_accessible_to_other_users_is_rejected() {
    let fixture = CertDir::new(CLUSTER);
    let paths = fixture.paths();
    for mode in [0o650, 0o604, 0o660, 0o644, 0o601] {
        fs::set_permissions(&paths.key, fs::Permissions::from_mode(mode)).unwrap();
        assert_rejected(&paths, CertTime::now(), &paths.key, &format!("has mode {mode:04o}"));
        assert_rejected(&paths, CertTime::now(), &paths.key, &format!("chmod 600 {}", paths.key.display()));
    }
    fs::set_permissions(&paths.key, fs::Permissions::from_mode(0o400)).unwrap();
    assert!(Credentials::load_at(&paths, CertTime::now()).is_ok());
}

#[test]
fn key_of_another_certificate_is_rejected() {
    let (fixture, other) = (CertDir::new(CLUSTER), CertDir::new(CLUSTER));
    let paths = CredentialFiles { key: other.path("n1.key"), ..fixture.paths() };
    assert_rejected(&paths, CertTime::now(), &paths.key, "does not match the certificate");
}

#[test]
fn certificate_outside_its_validity_period_is_rejected() {
    let fixture = CertDir::new(CLUSTER);
    let paths = fixture.paths();
    let validity = Credentials::load_at(&paths, CertTime::now()).unwrap().validity;
    assert!(Credentials::load_at(&paths, validity.not_after).is_ok());
    assert!(Credentials::load_at(&paths, validity.not_before).is_ok());

    let second = Duration::from_secs(1);
    let expected = format!("expired at {}", validity.not_after);
    assert_rejected(&paths, validity.not_after.after(second), &paths.certificate, &expected);
    let expected = format!("is not valid before {}", validity.not_before);
    assert_rejected(&paths, validity.not_before.before(second), &paths.certificate, &expected);
}

#[test]
fn different_ca_of_the_same_cluster_is_rejected() {
    let (fixture, other) = (CertDir::new(CLUSTER), CertDir::new(CLUSTER));
    let paths = CredentialFiles { ca: other.path("ca.crt"), ..fixture.paths() };
    assert_rejected(&paths, CertTime::now(), &paths.ca, "cannot verify the certificate");
}

#[test]
fn trust_domain_mismatch_error_names_both_clusters() {
    let (fixture, other) = (CertDir::new(CLUSTER), CertDir::new(OTHER));
    let paths = CredentialFiles { ca: other.path("ca.crt"), ..fixture.paths() };
    let expected = format!("belongs to cluster {CLUSTER}, but the CA");
    assert_rejected(&paths, CertTime::now(), &paths.certificate, &expected);
    assert_rejected(&paths, CertTime::now(), &paths.ca, &OTHER.to_string());
}

#[test]
fn ca_bundle_must_belong_to_one_cluster() {
    let (fixture, second, other_cluster) = (CertDir::new(CLUSTER), CertDir::new(CLUSTER), CertDir::new(OTHER));
    let bundle = |other: &CertDir| {
        let path = fixture.path("bundle.crt");
        let text = fixture.authority.certificate_pem().to_owned() + other.authority.certificate_pem();
        fs::write(&path, text).unwrap();
        CredentialFiles { ca: path, ..fixture.paths() }
    };
    assert_eq!(Credentials::load_at(&bundle(&second), CertTime::now()).unwrap().roots().len(), 2);
    let paths = bundle(&other_cluster);
    assert_rejected(&paths, CertTime::now(), &paths.ca, "contains the CAs of two clusters");
}

#[test]
fn certificate_without_identity_is_rejected() {
    let fixture = CertDir::new(CLUSTER);
    let leaf = fixture.authority.forge(&[], &[]);
    let error = Credentials::from_leaf(&fixture.authority, &leaf, CertTime::now()).unwrap_err().to_string();
    assert!(error.contains("has no SPIFFE identity"), "{error}");
}

#[test]
fn leaf_certificate_as_ca_is_rejected() {
    let fixture = CertDir::new(CLUSTER);
    let paths = CredentialFiles { ca: fixture.path("n1.crt"), ..fixture.paths() };
    assert_rejected(&paths, CertTime::now(), &paths.ca, "is not a Quorate CA certificate");
}

#[test]
fn node_certificate_without_server_auth_is_rejected() {
    let fixture = CertDir::new(CLUSTER);
    let identity = Identity { cluster: CLUSTER, role: Role::Node(NodeId::new(1)) };
    let purposes = [rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let leaf = fixture.authority.forge(&[&identity.to_string()], &purposes);
    let error = Credentials::from_leaf(&fixture.authority, &leaf, CertTime::now()).unwrap_err().to_string();
    assert!(error.contains("server authentication"), "{error}");
}

#[test]
fn in_memory_credentials_keep_the_identity_and_hide_the_key() {
    let now = CertTime::now();
    let authority = Authority::generate(CLUSTER, HOUR, now).unwrap();
    let leaf = authority.issue("app", Role::client("app").unwrap(), HOUR, now).unwrap();
    let credentials = Credentials::from_leaf(&authority, &leaf, now).unwrap();
    assert_eq!(credentials.identity(), leaf.identity());
    assert!(!format!("{credentials:?}").contains("key"));
}
