//! Fairness of the QUIC listeners: neither a greedy client nor unauthenticated peers can lock out other clients or
//! members.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use quorate_pki::Credentials;
use quorate_protocol::wire::Kind;

use crate::assert_contains;
use crate::support::flood::Flood;
use crate::support::raw_frames::{client_endpoint, initial_packets};
use crate::support::{ClusterOptions, RawConnection, TestCluster, frame};

/// Maximum number of connection attempts, which exceeds a port's connection limit.
const CONNECTION_ATTEMPTS: usize = 2_100;
/// Number of concurrent handshakes.
const BATCH_SIZE: usize = 50;

/// Connects with one certificate until the node rejects a connection. Returns the open connections and the reason for
/// the rejection.
async fn connect_until_rejected(credentials: &Credentials, address: SocketAddr) -> (Vec<RawConnection>, String) {
    let (port, mut accepted, mut rejected) = (client_endpoint(), Vec::new(), String::new());
    while accepted.len() < CONNECTION_ATTEMPTS && rejected.is_empty() {
        let attempts = (0..BATCH_SIZE).map(|_| {
            let (port, credentials) = (port.clone(), credentials.clone());
            tokio::spawn(async move { RawConnection::connect_from(&port, &credentials, address).await })
        });
        for attempts in attempts.collect::<Vec<_>>() {
            match attempts.await.expect("join the task") {
                Ok(conn) => accepted.push(conn),
                Err(reason) => rejected = reason,
            }
        }
    }
    (accepted, rejected)
}

#[test]
#[ignore = "system"]
fn member_reconnects_while_a_client_exhausts_its_connection_quota() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = crate::support::cluster::runtime();
    let ports = cluster.quic_ports(0);
    let app = cluster.credentials("app");
    let groups = ports.map(|address| runtime.block_on(connect_until_rejected(&app, address)));
    println!("accepted {:?} connections from one client", groups.each_ref().map(|(accepted, _)| accepted.len()));
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();
    for (_, rejected) in &groups {
        assert_contains(rejected, &["client app has", "at most as many as remain free", "different names"]);
    }
    // An administrator can still connect to both ports.
    let ops = cluster.credentials("ops");
    for address in ports {
        runtime.block_on(RawConnection::connect(&ops, address)).expect("connect as an admin");
    }
    drop(groups);
    cluster.assert_running(&[0, 1, 2]);
}

/// Replays the Initial packets of 2,500 unauthenticated peers per second, alternating between `ports`.
fn replay_packets(hellos: Vec<Vec<Vec<u8>>>, ports: [SocketAddr; 2]) -> Flood {
    const BATCH_SIZE: usize = 10;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind a UDP socket");
    let mut numbers = 0..;
    Flood::start(Duration::from_millis(4), move || {
        for number in numbers.by_ref().take(BATCH_SIZE) {
            for packet in &hellos[number % hellos.len()] {
                socket.send_to(packet, ports[number % 2]).expect("send a packet");
            }
        }
        BATCH_SIZE
    })
}

#[test]
#[ignore = "system"]
fn initial_packet_flood_neither_blocks_peers_nor_fills_the_log() {
    /// Number of distinct attempts. It exceeds a port's handshake permits, each of which is held for seconds.
    const ATTEMPTS: usize = 5_000;
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = crate::support::cluster::runtime();
    let ports = cluster.quic_ports(0);
    let app = cluster.credentials("app");
    let packets = runtime.block_on(initial_packets(&app, ATTEMPTS));
    let lines_before = cluster.nodes[0].log().lines().count();
    let flood = replay_packets(packets, ports);
    flood.wait_for_count(ATTEMPTS);
    for number in 0..8 {
        for address in ports {
            let mut conn = runtime
                .block_on(RawConnection::connect(&app, address))
                .unwrap_or_else(|error| panic!("{number}: {error}"));
            runtime.block_on(conn.call(&frame(Kind::Ping, 1, ""))).expect("receive a reply");
        }
    }
    // A restarted member can also connect.
    cluster.kill_and_restart(2);
    cluster.wait_all_ready();
    flood.wait_for_count(4 * ATTEMPTS);
    let lines = cluster.nodes[0].log().lines().count() - lines_before;
    let sent = flood.count();
    println!("{sent} unauthenticated attempts, {lines} log lines");
    assert!(lines < sent / 100, "{lines} log lines for {sent} attempts:\n{}", cluster.nodes[0].log());
    assert!(cluster.http(0).metric("quorate_handshakes_challenged_total") > 0.0);
    drop(flood);
    cluster.assert_running(&[0, 1, 2]);
}
