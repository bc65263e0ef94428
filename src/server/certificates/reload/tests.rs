//! Tests that valid certificate changes are loaded and invalid ones are ignored.

use std::fs;

use quorate_pki::{Authority, Role};
use quorate_protocol::types::{ClusterId, NodeId};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

struct Fixture {
    dir: tempfile::TempDir,
    ca: Authority,
    reloader: CertReloader,
    current: ReloadableCredentials,
    handle: Arc<CertReloadHandle>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create(dir.path(), ClusterId::new(7), HOUR * 9, CertTime::now()).unwrap();
        issue(&ca, dir.path(), 1, HOUR);
        let files = CredentialFiles::named(dir.path(), "n1");
        let (reloader, credentials) = CertReloader::load(files, CertTime::now()).unwrap();
        let current = ReloadableCredentials::new(credentials);
        Self { dir, ca, reloader, current, handle: Arc::default() }
    }

    /// Polls twice, because a change must be stable before it is loaded.
    fn poll(&mut self) {
        for _ in 0..2 {
            let result = self.reloader.poll(false, CertTime::now());
            self.reloader.apply(result, false, &self.current, &self.handle);
        }
    }

    fn state(&self) -> (u64, bool) {
        (self.handle.reloads(), self.handle.is_failing())
    }
}

fn issue(ca: &Authority, dir: &Path, node: u128, lifetime: Duration) {
    let leaf = ca.issue("n1", Role::Node(NodeId::new(node)), lifetime, CertTime::now()).unwrap();
    leaf.replace(dir, "n1").unwrap();
}

#[test]
fn renewed_files_are_loaded_and_subscribers_notified() {
    let mut fixture = Fixture::new();
    let renewals = fixture.current.subscribe();
    fixture.poll();
    assert_eq!(fixture.state(), (0, false));
    assert!(!renewals.has_changed().unwrap());
    issue(&fixture.ca, fixture.dir.path(), 1, HOUR * 5);
    fixture.poll();
    assert_eq!(fixture.state(), (1, false));
    assert!(renewals.has_changed().unwrap());
    assert!(fixture.current.current().not_after() > CertTime::now().after(HOUR * 4));
}

#[test]
fn change_is_loaded_on_second_poll_or_when_forced() {
    let mut fixture = Fixture::new();
    issue(&fixture.ca, fixture.dir.path(), 1, HOUR * 5);
    assert!(matches!(fixture.reloader.poll(false, CertTime::now()), CertPollResult::Changing));
    assert!(matches!(fixture.reloader.poll(false, CertTime::now()), CertPollResult::New(_)));
    issue(&fixture.ca, fixture.dir.path(), 1, HOUR * 6);
    assert!(matches!(fixture.reloader.poll(true, CertTime::now()), CertPollResult::New(_)));
}

#[test]
fn invalid_files_keep_current_credentials_until_fixed() {
    let mut fixture = Fixture::new();
    let before = fixture.current.current().not_after();
    let certificate = fixture.dir.path().join("n1.crt");
    let good = fs::read(&certificate).unwrap();

    fs::write(&certificate, "rubbish").unwrap();
    fixture.poll();
    assert_eq!((fixture.state(), fixture.current.current().not_after()), ((0, true), before));
    assert!(fixture.reloader.last_error.as_ref().unwrap().contains("n1.crt"), "{:?}", fixture.reloader.last_error);
    fs::remove_file(&certificate).unwrap();
    fixture.poll();
    assert_eq!(fixture.state(), (0, true));
    fs::write(&certificate, good).unwrap();
    fixture.poll();
    assert_eq!(fixture.state(), (0, false));
}

#[test]
fn certificate_of_another_node_is_rejected() {
    let mut fixture = Fixture::new();
    issue(&fixture.ca, fixture.dir.path(), 2, HOUR * 5);
    fixture.poll();
    assert_eq!(fixture.state(), (0, true));
    assert!(
        fixture.reloader.last_error.as_ref().unwrap().contains("but this process runs as"),
        "{:?}",
        fixture.reloader.last_error
    );
}
