//! Tests of the post-quantum handshake, whose `ClientHello` spans two datagrams, with older peers and on bad paths.

use std::sync::Arc;

use futures_util::future::join_all;
use quinn::Side;
use quorate_pki::tls::{ALPN_QUIC, SERVER_NAME, quic_server_config};
use quorate_pki::{CertTime, Credentials, Role};
use quorate_protocol::wire::Kind;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;

use super::fixture::*;
use super::relay::{Datagram, Relay};
use crate::*;

/// The key exchanges of release 0.5.0.
static CLASSICAL: &[&dyn SupportedKxGroup] = &[kx_group::SECP384R1, kx_group::X25519, kx_group::SECP256R1];
static HYBRID: &[&dyn SupportedKxGroup] = &[kx_group::X25519MLKEM768];
/// The UDP payload that fits in a path MTU of 1,280 bytes, after the headers of IPv6 and UDP.
const SMALL_PATH_PAYLOAD_BYTES: usize = 1_280 - 40 - 8;

/// The configurations of a client and a server. By default, they are those of this release.
#[derive(Clone)]
struct Peers {
    client: quinn::ClientConfig,
    server: quinn::ServerConfig,
    /// The server first validates the client's address with a QUIC Retry, as a node does in a surge of handshakes.
    sends_retry: bool,
}

impl Peers {
    fn new(fixture: &Fixture) -> Self {
        let client = fixture.client_config(client(), ConnectionPurpose::Data);
        let server = server_config(quic_server_config(&node(fixture)).unwrap(), ConnectionPurpose::Data);
        Self { client, server, sends_retry: false }
    }

    fn with_client_groups(fixture: &Fixture, groups: &[&'static dyn SupportedKxGroup]) -> Self {
        let credentials = fixture.credentials(client());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider(groups))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(credentials.roots().clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key().clone())));
        tls.alpn_protocols = vec![ALPN_QUIC.to_vec()];
        tls.resumption = rustls::client::Resumption::disabled();
        Self { client: client_config(tls.try_into().unwrap(), ConnectionPurpose::Data), ..Self::new(fixture) }
    }

    fn with_server_groups(fixture: &Fixture, groups: &[&'static dyn SupportedKxGroup]) -> Self {
        let credentials = node(fixture);
        let verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots().clone(), provider(groups));
        let mut tls = rustls::ServerConfig::builder_with_provider(provider(groups))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key().clone())));
        tls.alpn_protocols = vec![ALPN_QUIC.to_vec()];
        tls.send_tls13_tickets = 0;
        Self { server: server_config(tls.try_into().unwrap(), ConnectionPurpose::Data), ..Self::new(fixture) }
    }

    /// Returns a pair for each course of the handshake, with and without a Retry.
    fn all() -> Vec<Self> {
        let fixture = Fixture::new();
        let pairs = [
            Self::new(&fixture),
            Self::with_client_groups(&fixture, CLASSICAL),
            Self::with_server_groups(&fixture, CLASSICAL),
            // This server asks for another key share, so the client sends a second `ClientHello`.
            Self::with_server_groups(&fixture, &[kx_group::X25519]),
        ];
        pairs.into_iter().flat_map(|peers| [peers.clone(), Self { sends_retry: true, ..peers }]).collect()
    }

    /// Opens a session to a new echo server through a new relay.
    async fn connect(&self, is_lost: impl FnMut(Datagram) -> bool + Send + 'static) -> (Session, Relay) {
        let options = SessionOptions { handshake_timeout: DEADLINE, ..SessionOptions::new(ConnectionPurpose::Data) };
        let server = bind(loopback(), Some(self.server.clone()), None).unwrap();
        let relay = Relay::start(server.local_addr().unwrap(), is_lost).await;
        let sends_retry = self.sends_retry;
        tokio::spawn(async move {
            let mut incoming = server.accept().await.unwrap();
            while sends_retry && !incoming.remote_address_validated() {
                incoming.retry().unwrap();
                incoming = server.accept().await.unwrap();
            }
            let stats = Arc::new(TransportStats::default());
            let session = accept(incoming, &hello(Some(SERVER)), &allow_all, options, &stats).await.unwrap();
            session.serve(None, stats, echo).await
        });
        let endpoint = bind(loopback(), None, None).unwrap();
        let result = connect(&endpoint, self.client.clone(), relay.address, Some(SERVER), &hello(None), options).await;
        (result.unwrap_or_else(|error| panic!("{error}: {:?}", relay.datagrams())), relay)
    }
}

fn provider(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..aws_lc_rs::default_provider() })
}

/// Returns the credentials of a node whose certificate also passes the host name check of rustls.
fn node(fixture: &Fixture) -> Credentials {
    let hosts = [SERVER_NAME.to_owned()];
    let leaf = fixture.authority.issue_for_hosts("x", Role::Node(SERVER), &hosts, HOUR, CertTime::now()).unwrap();
    Credentials::from_leaf(&fixture.authority, &leaf, CertTime::now()).unwrap()
}

#[tokio::test]
async fn peers_with_only_the_hybrid_key_exchange_connect() {
    let fixture = Fixture::new();
    for peers in [Peers::with_client_groups(&fixture, HYBRID), Peers::with_server_groups(&fixture, HYBRID)] {
        let (session, relay) = peers.connect(|_| false).await;
        assert_eq!(session.peer().node(), Some(SERVER));
        let datagrams = relay.datagrams();
        assert!(datagrams[..2].iter().all(|datagram| datagram.sender == Side::Client), "{datagrams:?}");
    }
}

#[tokio::test]
async fn peers_with_only_one_classical_key_exchange_connect() {
    let fixture = Fixture::new();
    for group in CLASSICAL.chunks(1) {
        for peers in [Peers::with_client_groups(&fixture, group), Peers::with_server_groups(&fixture, group)] {
            let (session, _) = peers.connect(|_| false).await;
            assert_eq!(session.peer().node(), Some(SERVER));
        }
    }
}

#[tokio::test]
async fn session_works_over_a_path_mtu_of_1280_bytes() {
    let is_too_large = |datagram: Datagram| datagram.bytes > SMALL_PATH_PAYLOAD_BYTES;
    for peers in Peers::all() {
        let (session, relay) = peers.connect(is_too_large).await;
        wait_until("a lost MTU probe", || relay.datagrams().into_iter().any(is_too_large)).await;
        let client = TestClient::start(session).await;
        let body = vec![7; 20_000];
        client.send(StreamClass::Normal, frame(Kind::Get, 1, body.clone())).await;
        client.wait_for_replies(1).await;
        assert!(client.received.frames.lock().unwrap()[0].body == body);
    }
}

#[tokio::test]
async fn handshake_survives_the_loss_of_any_one_datagram() {
    for peers in Peers::all() {
        let (_, lossless) = peers.connect(|_| false).await;
        let attempts =
            (0..lossless.datagrams().len()).map(|lost| peers.connect(move |datagram| datagram.index == lost));
        for (session, _) in join_all(attempts).await {
            assert_eq!(session.peer().node(), Some(SERVER));
        }
    }
}

#[tokio::test]
async fn handshake_survives_the_loss_of_a_quarter_of_its_datagrams() {
    /// Each timeout doubles the next one, so unlimited losses could exceed any deadline.
    const LOSSES_MAX: usize = 4;
    let all = Peers::all();
    let attempts = (0..48).zip(all.iter().cycle()).map(|(seed, peers)| {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut losses = 0;
        peers.connect(move |_| {
            let is_lost = losses < LOSSES_MAX && rng.next_u32().is_multiple_of(4);
            losses += usize::from(is_lost);
            is_lost
        })
    });
    for (session, _) in join_all(attempts).await {
        assert_eq!(session.peer().node(), Some(SERVER));
    }
}
