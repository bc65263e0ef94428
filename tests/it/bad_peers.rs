//! Tests with misbehaving peers over real QUIC: invalid certificates, and frames that no correct program sends. The
//! peer receives the reason for each rejection, and the node keeps running with its data intact.

use std::time::Duration;

use bytes::Bytes;
use quorate_pki::authority::random_node;
use quorate_pki::{Authority, CertTime, CredentialFiles, Credentials, Role};
use quorate_protocol::types::limits::{
    CLIENT_FRAME_BYTES_MAX, CONTROL_FRAME_BYTES_MAX, DATA_FRAME_BYTES_MAX, FRAME_BYTES_MAX,
};
use quorate_protocol::types::{ClusterId, Consistency};
use quorate_protocol::wire::{
    Body, FailureCode, Frame, GetReply, GetRequest, HEADER_BYTES, Hello, Kind, PROTOCOL_VERSION, encode_control,
};

use crate::assert_contains;
use crate::findings::{REJECTED_PEER, wait_for_agreement};
use crate::support::cluster::{NAMES, make_certificates};
use crate::support::{ClusterOptions, RawConnection, TestCluster, address, frame, hello_for, item_path, runtime};

const HOUR: Duration = Duration::from_secs(3600);

/// A cluster that holds test items, and its CA, which can issue any certificate.
struct TargetCluster {
    cluster: TestCluster,
    authority: Authority,
}

impl TargetCluster {
    fn new() -> Self {
        let cluster = TestCluster::start(ClusterOptions::SMALL);
        let authority = Authority::load(&cluster.path("certs")).expect("failed to load the cluster's CA");
        let target = Self { cluster, authority };
        for key in 0..20 {
            target.cluster.http(0).put(&item_path("kept", &key.to_string()), None, b"kept").expect(200);
        }
        target
    }

    /// Issues valid credentials for `role`.
    fn issue(&self, role: Role) -> Credentials {
        let leaf = self.authority.issue("peer", role, HOUR, CertTime::now()).expect("failed to issue a certificate");
        Credentials::from_leaf(&self.authority, &leaf, CertTime::now()).expect("a new certificate is valid")
    }

    /// Asserts that all nodes are running, that none has panicked and that the test items are unchanged.
    fn assert_healthy(&mut self) {
        self.cluster.assert_running(&[0, 1, 2]);
        for node in &self.cluster.nodes {
            assert!(!node.log().contains("panicked"), "{}", node.log());
        }
        for http in self.cluster.http_clients() {
            for key in 0..20 {
                let response = http.get(&item_path("kept", &key.to_string())).expect(200);
                assert_eq!((response.body.as_slice(), response.header("quorate-versions")), (&b"kept"[..], Some("1")));
            }
        }
    }
}

fn get_request(key: &str) -> Bytes {
    GetRequest { address: address("kept", key), consistency: Consistency::sloppy(0) }.to_body()
}

/// Connects with `hello`, waits for the connection to fail or close, and returns the reason.
async fn rejection_reason(credentials: &Credentials, address: std::net::SocketAddr, hello: &Hello) -> String {
    match RawConnection::connect_with_hello(credentials, address, hello).await {
        Ok(conn) => conn.closed().await,
        Err(reason) => reason,
    }
}

/// Regression test: rejected nodes were only logged. Every attempt here comes from another port.
#[test]
#[ignore = "system"]
fn rejected_nodes_are_findings_unless_they_wait_to_be_added() {
    let target = TargetCluster::new();
    let cluster = &target.cluster;
    let runtime = runtime();
    let ids = [(); 5].map(|()| random_node().expect("failed to generate a node ID"));
    let [waiting, revoked, foreign, newer, disguised] = ids.map(|node| target.issue(Role::Node(node)));
    cluster.access(&format!("cert revoke node/{}", ids[1])).expect_code(0);
    let clone = cluster.credentials("n2");
    let attempts = [
        (&clone, hello_for(&clone), "critical (peer_rejected): a second process has the certificate of n2, at 127."),
        (&waiting, hello_for(&waiting), ""),
        (&revoked, hello_for(&revoked), "(rejected by n1) has a revoked certificate"),
        (&foreign, Hello { hash_seed: Some(1), ..hello_for(&foreign) }, "ring parameters of another cluster"),
        (&newer, Hello { version_min: 200, version_max: 201, ..hello_for(&newer) }, "no protocol version in common"),
        (&disguised, Hello { node: None, ..hello_for(&disguised) }, "sends invalid handshakes"),
    ];
    crate::wait_for_slowly("all are reported", || {
        for (credentials, hello, _) in &attempts {
            runtime.block_on(rejection_reason(credentials, cluster.address(0), hello));
        }
        let status = cluster.as_app("status").text();
        let is_complete = attempts.iter().all(|(_, _, expected)| status.contains(expected));
        if is_complete { Ok(()) } else { Err(status) }
    });
    let status = wait_for_agreement(cluster, "client.toml", &[0, 1, 2], REJECTED_PEER);
    assert!(!status.contains(&ids[0].to_string()), "{status}");
}

#[test]
#[ignore = "system"]
fn invalid_certificates_and_hellos_are_rejected_with_a_reason() {
    let mut target = TargetCluster::new();
    let runtime = runtime();
    let past = CertTime::now().before(HOUR * 48);
    let role = Role::client("late").expect("the name is valid");
    let leaf = target.authority.issue("late", role, HOUR, past).expect("failed to issue a backdated certificate");
    let expired =
        Credentials::from_leaf(&target.authority, &leaf, past).expect("the certificate was valid when it was issued");
    // A CA with the same cluster ID but a different key.
    let forger =
        Authority::generate(target.authority.cluster(), HOUR, CertTime::now()).expect("failed to generate a CA");
    let leaf = forger
        .issue("app", Role::client("app").expect("the name is valid"), HOUR, CertTime::now())
        .expect("failed to issue a certificate");
    let unsigned = Credentials::from_leaf(&target.authority, &leaf, CertTime::now()).is_err();
    assert!(unsigned, "credentials signed by an untrusted CA must be rejected before use");
    let other = tempfile::tempdir().expect("failed to create a temporary directory");
    make_certificates(other.path());
    let foreign = |identity: &str| {
        let files = CredentialFiles::named(&other.path().join("certs"), identity);
        Credentials::load_at(&files, CertTime::now()).expect("failed to load the other cluster's credentials")
    };
    let non_member = target.issue(Role::Node(random_node().expect("failed to generate a node ID")));
    let itself = target.cluster.credentials("n1");
    let duplicate = target.cluster.credentials("n2");
    let app = target.cluster.credentials("app");
    let as_n2 = Hello { node: hello_for(&duplicate).node, ..hello_for(&app) };
    let elsewhere = Hello { cluster: Some(ClusterId::new(1)), ..hello_for(&app) };
    let newer = Hello { version_min: 200, version_max: 201, ..hello_for(&app) };
    for address in target.cluster.quic_ports(0) {
        let reject_reason =
            |identity: &Credentials, hello: &Hello| runtime.block_on(rejection_reason(identity, address, hello));
        let reason_for = |identity: &Credentials| reject_reason(identity, &hello_for(identity));
        assert_contains(&reason_for(&expired), &["expired"]);
        // The client rejects the connection first, because it does not trust the node's CA either.
        let reason = reject_reason(&foreign("app"), &hello_for(&app));
        assert!(reason.contains("CA") || reason.contains("certificate belongs to cluster"), "{reason}");
        assert_contains(&reason_for(&non_member), &["not a cluster member", "administrator"]);
        assert_contains(&reason_for(&itself), &["is using this node's certificate"]);
        assert_contains(&reason_for(&duplicate), &["another process of node", "its own certificate"]);
        assert_contains(&reject_reason(&app, &as_n2), &["certificate belongs to client app"]);
        assert_contains(&reject_reason(&app, &elsewhere), &["belongs to cluster", "check the address"]);
        assert_contains(&reject_reason(&app, &newer), &["no common protocol version", "upgrade"]);
    }
    assert!(target.cluster.http(0).metric("quorate_sessions_rejected_total") >= 10.0);
    target.cluster.wait_all_ready();
    target.assert_healthy();
}

#[test]
fn node_only_requests_from_a_client_are_rejected() {
    let mut target = TargetCluster::new();
    let [control, shard] = target.cluster.quic_ports(0);
    runtime().block_on(async {
        for role in [Role::client("app").expect("the name is valid"), Role::admin("ops").expect("the name is valid")] {
            let credentials = target.issue(role.clone());
            let mut conn = RawConnection::connect(&credentials, shard).await.expect("a valid certificate is accepted");
            for kind in [Kind::Read, Kind::Merge, Kind::EpochCheck] {
                let failure = conn.expect_failure(&frame(kind, 7, get_request("0"))).await;
                assert_eq!(failure.code, FailureCode::NotAllowed, "{kind:?} by {role}: {failure}");
                assert_contains(&failure.message, &["may not send", "not permitted for"]);
            }
            // No role may send a reply frame as a request.
            let failure = conn.expect_failure(&frame(Kind::MergeReply, 8, Bytes::new())).await;
            assert_eq!(failure.code, FailureCode::NotAllowed, "{failure}");
            // The session is still usable.
            let response = conn.call(&frame(Kind::Get, 9, get_request("0"))).await.expect("the node replies");
            assert_eq!(response.kind(), Some(Kind::GetReply), "{response:?}");
            assert_eq!(GetReply::decode(response.body).expect("invalid get reply").versions.len(), 1);
            let mut conn =
                RawConnection::connect(&credentials, control).await.expect("a valid certificate is accepted");
            assert_eq!(
                conn.expect_failure(&frame(Kind::EpochCheck, 1, Bytes::new())).await.code,
                FailureCode::NotAllowed
            );
        }
    });
    assert!(target.cluster.http(0).metric("quorate_frames_not_allowed_total") >= 8.0);
    target.assert_healthy();
}

/// Encodes the length prefix of a frame.
fn length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).expect("the length is below 4 GiB").to_be_bytes()
}

/// Sends each kind of malformed frame as an authenticated peer and checks the node's reaction. `limit` is the maximum
/// frame size in bytes for this peer at `address`.
async fn send_malformed_frames(credentials: &Credentials, address: std::net::SocketAddr, limit: usize) {
    let connect = async || {
        RawConnection::connect(credentials, address).await.unwrap_or_else(|error| panic!("{address}: {error}"))
    };
    // If the frame boundaries are intact, the node replies with an error and keeps the session open.
    let mut conn = connect().await;
    let mut unknown = frame(Kind::Ping, 1, Bytes::new());
    unknown.header.kind = 250;
    let failure = conn.expect_failure(&unknown).await;
    assert_eq!(failure.code, FailureCode::Unsupported, "{failure}");
    assert_contains(&failure.message, &["kind 250", &format!("version {PROTOCOL_VERSION}")]);
    let mut critical = frame(Kind::Ping, 2, Bytes::new());
    critical.header.flags = 0x8000;
    let failure = conn.expect_failure(&critical).await;
    assert_eq!(failure.code, FailureCode::Unsupported, "{failure}");
    assert_contains(&failure.message, &["0x8000"]);
    for (at, body) in [&b""[..], b"\xff", b"\x04kept\0\x010\0\0\x03\x09", &[0xff; 1000]].into_iter().enumerate() {
        for kind in [Kind::Get, Kind::Put, Kind::Scan] {
            let failure = conn.expect_failure(&frame(kind, 10 + at as u64, body)).await;
            let expected = [FailureCode::BadInput, FailureCode::Unsupported, FailureCode::TooLarge];
            assert!(expected.contains(&failure.code), "{kind:?} with {body:?}: {failure:?}");
        }
    }
    drop(conn);
    // An invalid length or a second hello closes the session with a reason.
    for (bytes, needles) in [
        (length(limit + 1).to_vec(), vec![(limit + 1).to_string(), limit.to_string()]),
        (length(u32::MAX as usize).to_vec(), vec![limit.to_string()]),
        (length(HEADER_BYTES - 5).to_vec(), vec!["length".to_owned(), (HEADER_BYTES - 5).to_string()]),
        (vec![0xff; 5000], vec![limit.to_string()]),
        (
            frame(Kind::Hello, 0, encode_control(&hello_for(credentials))).to_bytes().to_vec(),
            vec!["second hello".into()],
        ),
    ] {
        let mut conn = connect().await;
        conn.send_raw(&bytes).await;
        let reason = conn.closed().await;
        assert_contains(&reason, &needles.iter().map(String::as_str).collect::<Vec<_>>());
    }
    // Truncated frames: the stream ends inside the header, after the header and inside the body.
    let full_frame = frame(Kind::Get, 1, get_request("0")).to_bytes();
    for cut in [2, HEADER_BYTES, full_frame.len() - 1] {
        let mut conn = connect().await;
        conn.send_raw(&full_frame[..cut]).await;
        conn.finish();
        let reason = conn.closed().await;
        assert_contains(&reason, &["truncated"]);
    }
    // Invalid first frames: another kind, a malformed hello and an oversized frame.
    for (bytes, needles) in [
        (full_frame.to_vec(), ["first frame must be a hello"]),
        (frame(Kind::Hello, 0, vec![0xff; 40]).to_bytes().to_vec(), ["hello"]),
        (length(70_000).to_vec(), ["65536"]),
    ] {
        let mut conn = RawConnection::dial(credentials, address).await.expect("a valid certificate is accepted");
        conn.send_raw(&bytes).await;
        assert_contains(&conn.closed().await, &needles);
    }
}

#[test]
#[ignore = "system"]
fn malformed_frames_from_a_client_close_only_its_session() {
    let mut target = TargetCluster::new();
    let app = target.cluster.credentials("app");
    let [control, shard] = target.cluster.quic_ports(0);
    runtime().block_on(async {
        send_malformed_frames(&app, shard, CLIENT_FRAME_BYTES_MAX).await;
        send_malformed_frames(&app, control, CONTROL_FRAME_BYTES_MAX).await;
    });
    assert!(target.cluster.http(0).metric("quorate_frames_malformed_total") >= 10.0);
    target.assert_healthy();
}

#[test]
#[ignore = "system"]
fn malformed_frames_from_a_member_close_only_its_session() {
    let mut target = TargetCluster::new();
    // Stop n3 and impersonate it with its certificate.
    target.cluster.nodes[2].terminate();
    let member = target.cluster.credentials("n3");
    let [control, shard] = target.cluster.quic_ports(0);
    let runtime = runtime();
    crate::wait_for("n1 accepts a new process with the certificate of n3", || {
        runtime.block_on(async {
            let first = RawConnection::connect(&member, shard).await.map(drop);
            first.and(RawConnection::connect(&member, control).await.map(drop))
        })
    });
    runtime.block_on(async {
        send_malformed_frames(&member, shard, DATA_FRAME_BYTES_MAX).await;
        send_malformed_frames(&member, control, FRAME_BYTES_MAX).await;
        let mut conn = RawConnection::connect(&member, shard).await.expect("a member's certificate is accepted");
        for body in [&b""[..], b"\x04kept\0\x010\0\0", &[0; 64], &[0xff; 4096]] {
            for kind in [Kind::Merge, Kind::Read] {
                let request: Frame = frame(kind, 3, body);
                let response = conn.call(&request).await.expect("the node replies");
                // The request has no valid replica configuration ID, so the node may reply with its configuration.
                let is_rejected = matches!(response.kind(), Some(Kind::Error | Kind::ReplicaConfigReply));
                let is_read = kind == Kind::Read && response.kind() == Some(Kind::ReadReply);
                assert!(is_rejected || is_read, "{kind:?} {body:?}: {response:?}");
            }
        }
    });
    assert!(target.cluster.http(0).metric("quorate_frames_malformed_total") >= 10.0);
    target.cluster.start_node(2);
    target.cluster.wait_all_ready();
    target.assert_healthy();
    let names: Vec<_> = target.cluster.status(0)["nodes"].as_array().expect("nodes is an array").clone();
    assert_eq!(names.len(), NAMES.len());
}
