//! Tests of certificate revocation lists.

use quorate_protocol::types::{ClusterId, NodeId};

use super::*;
use crate::{CredentialFiles, Credentials, Leaf, PeerError, ReloadableCredentials, Role};

const CLUSTER: ClusterId = ClusterId::new(7);
const HOUR: Duration = Duration::from_secs(3600);

/// A temporary directory with a CA, the node `n1` and the other certificates that the CA issues.
struct CertDir {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl CertDir {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), CLUSTER, HOUR, CertTime::now()).unwrap();
        let fixture = Self { dir, authority };
        fixture.issue("n1", Role::Node(NodeId::new(1)));
        fixture
    }

    fn issue(&self, name: &str, role: Role) -> Leaf {
        let leaf = self.authority.issue(name, role, HOUR, CertTime::now()).unwrap();
        leaf.write(self.dir.path(), name).unwrap();
        leaf
    }

    fn files(&self, name: &str, list: bool) -> CredentialFiles {
        let crl = list.then(|| self.dir.path().join(CRL_FILE));
        CredentialFiles { crl, ..CredentialFiles::named(self.dir.path(), name) }
    }

    fn revoke(&self, leaf: &Leaf) -> RevokeOutcome {
        revoke(&self.authority, self.dir.path(), leaf.certificate(), CertTime::now()).unwrap()
    }
}

#[test]
fn only_revoked_clients_and_nodes_are_rejected() {
    let fixture = CertDir::new();
    let n2 = fixture.issue("n2", Role::Node(NodeId::new(2)));
    let app = fixture.issue("app", Role::Client("app".into()));
    let other = fixture.issue("other", Role::Client("other".into()));
    fixture.revoke(&app);
    assert_eq!(fixture.revoke(&n2).count, 2);

    let n1 = Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
    let chain = |leaf: &Leaf| [leaf.certificate().clone()];
    let revoked = |leaf: &Leaf| PeerError::Revoked(leaf.identity().clone());
    assert_eq!(n1.verify_client(&chain(&app), CertTime::now()), Err(revoked(&app)));
    assert_eq!(n1.verify_client(&chain(&n2), CertTime::now()), Err(revoked(&n2)));
    assert_eq!(n1.verify_node(&chain(&n2), CertTime::now()), Err(revoked(&n2)));
    assert_eq!(n1.verify_client(&chain(&other), CertTime::now()).as_ref(), Ok(other.identity()));
    // Without the CRL, revoked certificates are accepted.
    let trusting = Credentials::load_at(&fixture.files("n1", false), CertTime::now()).unwrap();
    assert!(trusting.verify_node(&chain(&n2), CertTime::now()).is_ok());
}

#[test]
fn reissued_certificate_with_the_same_name_is_accepted() {
    let fixture = CertDir::new();
    let stolen = fixture.issue("app", Role::Client("app".into()));
    fixture.revoke(&stolen);
    let again = fixture.authority.issue("app", Role::Client("app".into()), HOUR, CertTime::now()).unwrap();
    let n1 = Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
    assert!(n1.verify_client(&[again.certificate().clone()], CertTime::now()).is_ok());
}

#[test]
fn revoking_twice_changes_nothing() {
    let fixture = CertDir::new();
    let app = fixture.issue("app", Role::Client("app".into()));
    let first = fixture.revoke(&app);
    assert!(!first.already_revoked);
    let before = fs::read(&first.crl_path).unwrap();
    let second = fixture.revoke(&app);
    assert!(second.already_revoked);
    assert_eq!((second.count, fs::read(&second.crl_path).unwrap()), (1, before));
}

#[test]
fn every_crl_in_a_file_applies() {
    let fixture = CertDir::new();
    let [gone, stolen, third] =
        ["gone", "stolen", "third"].map(|name| fixture.issue(name, Role::client(name).unwrap()));
    let path = fixture.revoke(&gone).crl_path;
    let older = fs::read(&path).unwrap();
    fixture.revoke(&stolen);
    let newer = fs::read(&path).unwrap();
    for lists in [[&older, &newer], [&newer, &older]] {
        fs::write(&path, lists.map(Vec::as_slice).concat()).unwrap();
        let n1 = Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
        for revoked in [&gone, &stolen] {
            let result = n1.verify_client(&[revoked.certificate().clone()], CertTime::now());
            assert_eq!(result, Err(PeerError::Revoked(revoked.identity().clone())));
        }
        assert!(n1.verify_client(&[third.certificate().clone()], CertTime::now()).is_ok());
    }
    // A further revocation keeps the entries of both CRLs.
    fs::write(&path, [older, newer].concat()).unwrap();
    assert_eq!(fixture.revoke(&third).count, 3);
}

#[test]
fn shorter_crl_undoes_no_revocation() {
    let fixture = CertDir::new();
    let leaves = ["one", "other"].map(|name| fixture.issue(name, Role::client(name).unwrap()));
    let load = || Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
    let path = fixture.revoke(&leaves[0]).crl_path;
    let n1 = ReloadableCredentials::new(load());
    fs::remove_file(&path).unwrap();
    fixture.revoke(&leaves[1]);
    n1.reload(load()).unwrap();
    for leaf in leaves {
        let result = n1.current().verify_client(&[leaf.certificate().clone()], CertTime::now());
        assert_eq!(result, Err(PeerError::Revoked(leaf.identity().clone())));
    }
}

/// Issues a certificate for `admin ops` as another tool does, with a serial number that carries nothing.
fn issue_with_random_serial(fixture: &CertDir, minutes_ago: u64) -> CertificateDer<'static> {
    let mut params = rcgen::CertificateParams::default();
    let uri = Identity { cluster: CLUSTER, role: Role::admin("ops").unwrap() }.to_string();
    params.subject_alt_names = vec![rcgen::SanType::URI(uri.try_into().unwrap())];
    params.not_before =
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(CertTime::now().as_unix() - 60 * minutes_ago);
    params.signed_by(&rcgen::KeyPair::generate().unwrap(), fixture.authority.issuer()).unwrap().der().clone()
}

#[test]
fn revocation_covers_exactly_the_earlier_certificates_of_the_identity() {
    let fixture = CertDir::new();
    let issue = |role| fixture.authority.issue("ops", role, HOUR, CertTime::now()).unwrap().certificate().clone();
    let client = issue(Role::client("ops").unwrap());
    let mut history = [20, 10].map(|minutes_ago| issue_with_random_serial(&fixture, minutes_ago)).to_vec();
    history.extend((0..3).map(|_| issue(Role::admin("ops").unwrap())));
    for revoked in [1, 3] {
        revoke(&fixture.authority, fixture.dir.path(), &history[revoked], CertTime::now()).unwrap();
        let n1 = Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
        let is_valid = |certificate: &CertificateDer<'_>| {
            n1.verify_client(std::slice::from_ref(certificate), CertTime::now()).is_ok()
        };
        for (position, certificate) in history.iter().enumerate() {
            assert_eq!(is_valid(certificate), position > revoked, "{position} after revoking {revoked}");
        }
        assert!(is_valid(&client));
    }
}

#[test]
fn expired_crl_still_applies() {
    let fixture = CertDir::new();
    let app = fixture.issue("app", Role::Client("app".into()));
    let long_ago = CertTime::now().before(NEXT_UPDATE * 2);
    revoke(&fixture.authority, fixture.dir.path(), app.certificate(), long_ago).unwrap();
    let n1 = Credentials::load_at(&fixture.files("n1", true), CertTime::now()).unwrap();
    let result = n1.verify_client(&[app.certificate().clone()], CertTime::now());
    assert_eq!(result, Err(PeerError::Revoked(app.identity().clone())));
}

#[test]
fn foreign_and_corrupt_crls_are_rejected() {
    let (fixture, other) = (CertDir::new(), CertDir::new());
    let app = other.issue("app", Role::Client("app".into()));
    let foreign = revoke(&fixture.authority, fixture.dir.path(), app.certificate(), CertTime::now()).unwrap_err();
    assert!(foreign.to_string().contains("was not issued by this CA"), "{foreign}");

    let list = other.revoke(&app).crl_path;
    let files = CredentialFiles { crl: Some(list.clone()), ..fixture.files("n1", false) };
    let error = Credentials::load_at(&files, CertTime::now()).unwrap_err().to_string();
    assert!(error.contains(&list.display().to_string()) && error.contains("was not issued by a CA in"), "{error}");

    fs::write(&list, "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n").unwrap();
    let error = Credentials::load_at(&files, CertTime::now()).unwrap_err().to_string();
    assert!(error.contains("is corrupt"), "{error}");
    let error = revoke(&other.authority, other.dir.path(), app.certificate(), CertTime::now()).unwrap_err().to_string();
    assert!(error.contains("cannot use the revocation list"), "{error}");
}

#[test]
fn crl_of_one_ca_does_not_affect_the_other_ca() {
    let (old, new) = (CertDir::new(), CertDir::new());
    let stolen = old.issue("app", Role::Client("app".into()));
    let kept = new.issue("app2", Role::Client("app2".into()));
    let list = old.revoke(&stolen).crl_path;
    let bundle = new.dir.path().join("both.crt");
    fs::write(&bundle, format!("{}{}", new.authority.certificate_pem(), old.authority.certificate_pem())).unwrap();
    let files = CredentialFiles { ca: bundle, crl: Some(list), ..new.files("n1", false) };
    let n1 = Credentials::load_at(&files, CertTime::now()).unwrap();
    assert!(n1.verify_client(&[kept.certificate().clone()], CertTime::now()).is_ok());
    let result = n1.verify_client(&[stolen.certificate().clone()], CertTime::now());
    assert_eq!(result, Err(PeerError::Revoked(stolen.identity().clone())));
}
