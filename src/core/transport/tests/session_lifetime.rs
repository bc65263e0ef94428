//! Tests of session expiry, revocation and renewal.

use std::sync::Arc;
use std::time::Duration;

use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::{CertTime, Credentials, ExpectedNode, ReloadableCredentials, Role, revocation};
use quorate_protocol::wire::{Frame, Kind};

use super::fixture::*;
use crate::*;

/// Starts a server with reloadable credentials that reports each session's close reason.
fn serve_reloadable(
    credentials: ReloadableCredentials,
    close_reasons: std::sync::mpsc::Sender<String>,
) -> std::net::SocketAddr {
    let crypto = quic_server_config(&credentials.current()).unwrap();
    let endpoint = bind(loopback(), Some(server_config(crypto, ConnectionPurpose::Data)), None).unwrap();
    let address = endpoint.local_addr().unwrap();
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let (reloads, close_reasons) = (credentials.subscribe(), close_reasons.clone());
            tokio::spawn(async move {
                let (ours, options, stats) =
                    (hello(Some(SERVER)), SessionOptions::new(ConnectionPurpose::Data), Arc::default());
                let session = accept(incoming, &ours, &allow_all, options, &stats).await.unwrap();
                let error = session.reverify_on(reloads).serve(None, stats, echo).await;
                close_reasons.send(error.to_string()).ok();
            });
        }
    });
    address
}

async fn connect_with(credentials: &Credentials, address: std::net::SocketAddr) -> TestClient {
    let crypto = quic_client_config(credentials, ExpectedNode::AnyNode).unwrap();
    let config = client_config(crypto, ConnectionPurpose::Data);
    let endpoint = bind(loopback(), None, None).unwrap();
    let options = SessionOptions::new(ConnectionPurpose::Data);
    let session = connect(&endpoint, config, address, Some(SERVER), &hello(None), options).await.unwrap();
    TestClient::start(session).await
}

#[tokio::test]
async fn session_closes_when_either_certificate_expires() {
    let fixture = Fixture::new();
    let (close_reasons, ended) = std::sync::mpsc::channel();
    let node = ReloadableCredentials::new(fixture.credentials(Role::Node(SERVER)));
    let address = serve_reloadable(node, close_reasons.clone());
    let conn = connect_with(&fixture.credentials_valid_for(client(), Duration::from_secs(2)), address).await;
    conn.senders.send(StreamClass::Normal, frame(Kind::Get, 1, "a")).unwrap();
    conn.wait_for_replies(1).await;
    conn.assert_closed_with("certificate expired at").await;
    let end = ended.recv_timeout(DEADLINE).unwrap();
    assert!(end.contains("certificate expired at"), "{end}");

    let node = ReloadableCredentials::new(fixture.credentials_valid_for(Role::Node(SERVER), Duration::from_secs(2)));
    let address = serve_reloadable(node, close_reasons);
    let conn = connect_with(&fixture.credentials(client()), address).await;
    conn.assert_closed_with("certificate expired at").await;
}

#[tokio::test]
async fn session_of_a_revoked_client_closes_on_reload() {
    let (fixture, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    fixture.authority.write(dir.path()).unwrap();
    let node = fixture.authority.issue("n1", Role::Node(SERVER), HOUR, CertTime::now()).unwrap();
    node.write(dir.path(), "n1").unwrap();
    let files = quorate_pki::CredentialFiles::named(dir.path(), "n1");
    let current = ReloadableCredentials::new(Credentials::load_at(&files, CertTime::now()).unwrap());
    let (close_reasons, ended) = std::sync::mpsc::channel();
    let address = serve_reloadable(current.clone(), close_reasons);

    let stolen = fixture.authority.issue("app", client(), HOUR, CertTime::now()).unwrap();
    let thief =
        connect_with(&Credentials::from_leaf(&fixture.authority, &stolen, CertTime::now()).unwrap(), address).await;
    let honest = connect_with(&fixture.credentials(client()), address).await;
    let list =
        revocation::revoke(&fixture.authority, dir.path(), stolen.certificate(), CertTime::now()).unwrap().crl_path;
    let files = quorate_pki::CredentialFiles { crl: Some(list), ..files };
    current.reload(Credentials::load_at(&files, CertTime::now()).unwrap()).unwrap();

    thief.assert_closed_with("was revoked").await;
    assert!(ended.recv_timeout(DEADLINE).unwrap().contains("was revoked"));
    honest.senders.send(StreamClass::Normal, frame(Kind::Get, 1, "a")).unwrap();
    honest.wait_for_replies(1).await;
    assert_eq!(honest.received.close_reason(), None);
}

/// A link owner with reloadable credentials that records its callbacks.
#[derive(Clone)]
struct ReloadingOwner {
    endpoint: quinn::Endpoint,
    credentials: ReloadableCredentials,
    events: Arc<std::sync::Mutex<Vec<String>>>,
}

impl LinkOwner for ReloadingOwner {
    fn connect_options(&self) -> ConnectOptions {
        let crypto = quic_client_config(&self.credentials.current(), ExpectedNode::Node(SERVER)).unwrap();
        let config = client_config(crypto, ConnectionPurpose::Data);
        ConnectOptions { endpoint: self.endpoint.clone(), config, hello: hello(Some(PEER)) }
    }
    fn on_up(&self, _: &Peer) {
        self.events.lock().unwrap().push("up".to_owned());
    }
    fn on_frame(&self, frame: Frame) {
        self.events.lock().unwrap().push(format!("reply {}", frame.header.correlation));
    }
    fn on_down(&self, reason: &str) {
        self.events.lock().unwrap().push(format!("down: {reason}"));
    }
    fn reloads(&self) -> Option<quorate_pki::CredentialsWatch> {
        Some(self.credentials.subscribe())
    }
}

/// A short-lived certificate is renewed before it expires. The link switches sessions without losing a reply or calling
/// `on_down`.
#[tokio::test]
async fn link_renews_its_session_without_losing_replies() {
    let fixture = Fixture::new();
    let (close_reasons, ended) = std::sync::mpsc::channel();
    let short = Duration::from_secs(4);
    let server = ReloadableCredentials::new(fixture.credentials(Role::Node(SERVER)));
    let address = serve_reloadable(server, close_reasons);
    let mine = ReloadableCredentials::new(fixture.credentials_valid_for(Role::Node(PEER), short));
    let owner = ReloadingOwner {
        endpoint: bind(loopback(), None, None).unwrap(),
        credentials: mine.clone(),
        events: Arc::default(),
    };
    let events = owner.events.clone();
    let (link, driver) = Link::new(link_options(address, ConnectionPurpose::Data, DEADLINE), owner);
    tokio::spawn(driver);
    wait_until("the link is up", || link.is_up()).await;
    // Reload well before the old certificate expires. The link renews its session within 5 s, so it has left the old
    // session by the time that one closes.
    mine.reload(fixture.credentials(Role::Node(PEER))).unwrap();
    let started = std::time::Instant::now();
    let mut sent = 0;
    while started.elapsed() < short + Duration::from_secs(3) {
        sent += 1;
        link.send(StreamClass::Normal, frame(Kind::Get, sent, "a")).unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_until("all replies", || {
        events.lock().unwrap().iter().filter(|events| events.starts_with("reply")).count() as u64 >= sent
    })
    .await;
    let events = events.lock().unwrap();
    assert_eq!(events.iter().filter(|events| !events.starts_with("reply")).collect::<Vec<_>>(), ["up"]);
    assert!(ended.try_recv().is_ok(), "the first session has ended");
}
