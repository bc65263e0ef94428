//! Tests of CA creation, loading and certificate issuing.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);
const HOUR: Duration = Duration::from_secs(3600);

impl Authority {
    /// Issues a P-384 leaf with arbitrary URIs and key usages, bypassing the checks of [`Authority::issue`].
    pub(crate) fn forge(&self, uris: &[&str], purposes: &[ExtendedKeyUsagePurpose]) -> Leaf {
        let validity = Validity::starting(CertTime::now(), HOUR);
        let mut params = base_params("forged", "spiffe://".to_owned(), validity).unwrap();
        params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
        params.extended_key_usages = purposes.to_vec();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Leaf {
            identity: Identity { cluster: self.cluster, role: Role::Client("forged".into()) },
            validity,
            certificate: certificate.der().clone(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
            key: key.serialize_der(),
        }
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn ca_round_trips_through_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let made = Authority::create(dir.path(), CLUSTER, AUTHORITY_LIFETIME, CertTime::now()).unwrap();
    let loaded = Authority::load(dir.path()).unwrap();
    assert_eq!(loaded.cluster(), CLUSTER);
    assert_eq!(loaded.certificate(), made.certificate());
    assert_eq!(loaded.certificate_pem(), fs::read_to_string(dir.path().join("ca.crt")).unwrap().replace("\r\n", "\n"));
    assert_eq!(loaded.validity(), made.validity());
    assert_eq!(mode(&dir.path().join("ca.key")), 0o600);
}

/// Regression test: the keys had the default curve of rcgen, P-384.
#[test]
fn new_keys_are_p256() {
    let authority = Authority::generate(CLUSTER, HOUR, CertTime::now()).unwrap();
    let leaf = authority.issue("n1", Role::Node(NodeId::new(1)), HOUR, CertTime::now()).unwrap();
    assert_eq!(authority.issuer.key().algorithm(), &PKCS_ECDSA_P256_SHA256);
    assert_eq!(KeyPair::try_from(&leaf.key()).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
}

/// Release 0.5.0 created such CAs and leaves.
#[test]
fn p384_ca_loads_and_its_old_and_new_leaves_trust_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let now = CertTime::now();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    Authority::self_signed(key, CLUSTER, Validity::starting(now, HOUR)).unwrap().write(dir.path()).unwrap();
    let authority = Authority::load(dir.path()).unwrap();
    let new = authority.issue("n1", Role::Node(NodeId::new(1)), HOUR, now).unwrap();
    let old = authority.forge(&[&new.identity.to_string()], &purposes(&new.identity.role));
    assert_eq!(KeyPair::try_from(&old.key()).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P384_SHA384);
    for (verifier, peer) in [(&old, &new), (&new, &old)] {
        let credentials = crate::Credentials::from_leaf(&authority, verifier, now).unwrap();
        assert_eq!(credentials.verify_node(std::slice::from_ref(peer.certificate()), now).unwrap(), new.identity);
    }
}

#[test]
fn leaf_key_and_directory_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let inside = dir.path().join("a/b");
    let authority = Authority::create(&inside, CLUSTER, AUTHORITY_LIFETIME, CertTime::now()).unwrap();
    let leaf = authority.issue("n1", Role::Node(NodeId::new(1)), LEAF_LIFETIME, CertTime::now()).unwrap();
    let files = leaf.write(&inside, "n1").unwrap();
    assert_eq!(mode(&files.key), 0o600);
    assert_eq!(mode(&inside), 0o700);
    assert_eq!(files.certificate, inside.join("n1.crt"));
}

#[test]
fn existing_files_are_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(dir.path(), CLUSTER, AUTHORITY_LIFETIME, CertTime::now()).unwrap();
    let error = Authority::create(dir.path(), CLUSTER, AUTHORITY_LIFETIME, CertTime::now()).unwrap_err().to_string();
    assert!(error.contains("ca.crt already exists"), "{error}");

    let leaf = authority.issue("n1", Role::Node(NodeId::new(1)), LEAF_LIFETIME, CertTime::now()).unwrap();
    fs::write(dir.path().join("n1.key"), "precious").unwrap();
    let error = leaf.write(dir.path(), "n1").unwrap_err().to_string();
    assert!(error.contains("n1.key already exists"), "{error}");
    assert_eq!(fs::read_to_string(dir.path().join("n1.key")).unwrap(), "precious");
    assert!(!dir.path().join("n1.crt").exists(), "half of a pair was written");
    // A leaf named `ca` would overwrite the CA's files.
    assert!(leaf.write(dir.path(), "ca").is_err());
}

#[test]
fn leaf_never_outlives_its_ca() {
    let now = CertTime::now();
    let authority = Authority::generate(CLUSTER, HOUR, now).unwrap();
    let leaf = authority.issue("n1", Role::Node(NodeId::new(1)), LEAF_LIFETIME, now).unwrap();
    assert_eq!(leaf.validity().not_after, now.after(HOUR));
    assert_eq!(Validity::from_certificate(leaf.certificate()).unwrap(), leaf.validity());

    let late = now.after(HOUR).after(HOUR);
    let error = authority.issue("n1", Role::Node(NodeId::new(1)), LEAF_LIFETIME, late).unwrap_err();
    assert!(matches!(error, AuthorityError::Expired { .. }), "{error}");
}

#[test]
fn only_node_certificates_have_server_auth() {
    let now = CertTime::now();
    let authority = Authority::generate(CLUSTER, HOUR, now).unwrap();
    let roles =
        [(Role::Node(NodeId::new(1)), true), (Role::client("x").unwrap(), false), (Role::admin("x").unwrap(), false)];
    for (role, serves) in roles {
        let leaf = authority.issue("x", role.clone(), HOUR, now).unwrap();
        let parsed = parse_certificate(leaf.certificate()).unwrap();
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.client_auth, "{role}");
        assert_eq!(usage.server_auth, serves, "{role}");
        assert!(!parsed.is_ca(), "{role}");
        assert_eq!(leaf.identity().role, role);
    }
}

#[test]
fn invalid_name_is_rejected() {
    let now = CertTime::now();
    let authority = Authority::generate(CLUSTER, HOUR, now).unwrap();
    let wrong = Role::Client("../escape".into());
    assert!(matches!(authority.issue("x", wrong, HOUR, now), Err(AuthorityError::Name(_))));
    let fine = Role::client("x").unwrap();
    assert!(matches!(authority.issue("a/b", fine.clone(), HOUR, now), Err(AuthorityError::Name(_))));
    let leaf = authority.issue("x", fine, HOUR, now).unwrap();
    assert!(matches!(leaf.write(Path::new("/nowhere"), "a/b"), Err(AuthorityError::Name(_))));
}

#[test]
fn leaf_certificate_or_mismatched_key_does_not_load_as_ca() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let now = CertTime::now();
    let authority = Authority::create(dir.path(), CLUSTER, HOUR, now).unwrap();
    Authority::create(other.path(), CLUSTER, HOUR, now).unwrap();
    fs::copy(other.path().join("ca.key"), dir.path().join("ca.key")).unwrap();
    let error = Authority::load(dir.path()).unwrap_err();
    assert!(matches!(error, AuthorityError::KeyMismatch { .. }), "{error}");

    let leaf = authority.issue("ca", Role::Node(NodeId::new(1)), HOUR, now).unwrap();
    let third = tempfile::tempdir().unwrap();
    leaf.write(third.path(), "ca").unwrap();
    let error = Authority::load(third.path()).unwrap_err();
    assert!(matches!(error, AuthorityError::Identity { .. }), "{error}");

    // This certificate has the CA's URI but may not sign.
    let forged = authority.forge(&[&authority_uri(CLUSTER)], &[]);
    let fourth = tempfile::tempdir().unwrap();
    forged.write(fourth.path(), "ca").unwrap();
    let error = Authority::load(fourth.path()).unwrap_err();
    assert!(matches!(error, AuthorityError::NotCa { .. }), "{error}");
}

#[test]
fn ca_bundle_loads_the_certificate_matching_the_key() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    Authority::create(old.path(), CLUSTER, HOUR, CertTime::now()).unwrap();
    let made = Authority::create(new.path(), CLUSTER, HOUR, CertTime::now()).unwrap();
    let bundle = [old.path(), new.path()].map(|dir| fs::read_to_string(dir.join("ca.crt")).unwrap()).concat();
    fs::write(new.path().join("ca.crt"), bundle).unwrap();
    assert_eq!(Authority::load(new.path()).unwrap().certificate(), made.certificate());
}

#[test]
fn debug_form_shows_no_key() {
    let authority = Authority::generate(CLUSTER, HOUR, CertTime::now()).unwrap();
    let leaf = authority.issue("x", Role::client("x").unwrap(), HOUR, CertTime::now()).unwrap();
    assert!(format!("{authority:?} {leaf:?}").len() < 300);
}

#[test]
fn entered_hosts_get_one_spelling_and_mistyped_addresses_are_refused() {
    for (host, expected) in [("KV1.Example.org", "kv1.example.org"), ("*.S3.test", "*.s3.test"), ("0:0::1", "::1")] {
        assert_eq!(parse_host(host).unwrap(), expected);
    }
    for host in ["10.0.0.256", "10.0.1", "*.10.0.0.1", "[::1]", "a.org,b.org", ""] {
        assert!(matches!(parse_host(host), Err(AuthorityError::Host(_))), "{host}");
    }
}

#[test]
fn hosts_are_validated_and_added_as_alternative_names() {
    use x509_parser::extensions::GeneralName;
    let now = CertTime::now();
    let authority = Authority::generate(CLUSTER, HOUR, now).unwrap();
    let role = Role::Node(NodeId::new(1));
    let hosts = ["kv1.example.org".to_owned(), "10.0.0.1".to_owned()];
    let leaf = authority.issue_for_hosts("n1", role.clone(), &hosts, HOUR, now).unwrap();
    assert_eq!(Identity::from_certificate(leaf.certificate()).unwrap(), *leaf.identity());
    let parsed = parse_certificate(leaf.certificate()).unwrap();
    let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
    assert!(names.contains(&GeneralName::DNSName("kv1.example.org")), "{names:?}");
    assert!(names.contains(&GeneralName::IPAddress(&[10, 0, 0, 1])), "{names:?}");

    for host in ["", "kv1:7443", "http://kv1", "a..b", "*", "a.*.org", &"a".repeat(64), &"a.".repeat(200)] {
        let error = authority.issue_for_hosts("n1", role.clone(), &[host.to_owned()], HOUR, now).unwrap_err();
        assert!(matches!(error, AuthorityError::Host(_)), "{host}: {error}");
    }
}
