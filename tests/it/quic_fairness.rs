//! One certificate, or none, against everybody else: what a client or a stranger takes, others do not lack.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_pki::Credentials;
use quorate_protocol::wire::Kind;

use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::raw_frames::{RawConnection, client_endpoint, frame, initial_packets};
use crate::wait_for;

/// More connections than a port has ever taken from anybody.
const CONNECTION_ATTEMPTS: usize = 2_100;
/// Greeted at the same time.
const BATCH_SIZE: usize = 50;

/// As many connections to an address as one certificate gets, and why it got no more.
async fn connect_until_rejected(credentials: &Credentials, address: SocketAddr) -> (Vec<RawConnection>, String) {
    let (port, mut accepted, mut rejected) = (client_endpoint(), Vec::new(), String::new());
    while accepted.len() < CONNECTION_ATTEMPTS && rejected.is_empty() {
        let attempts = (0..BATCH_SIZE).map(|_| {
            let (port, credentials) = (port.clone(), credentials.clone());
            tokio::spawn(async move { RawConnection::connect_from(&port, &credentials, address).await })
        });
        for attempts in attempts.collect::<Vec<_>>() {
            match attempts.await.expect("a client") {
                Ok(conn) => accepted.push(conn),
                Err(reason) => rejected = reason,
            }
        }
    }
    (accepted, rejected)
}

#[test]
fn member_comes_back_from_a_restart_while_one_client_holds_all_the_connections_that_it_gets() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = crate::support::cluster::runtime();
    let control = cluster.ports.control(0);
    let ports = [control, (control.ip(), control.port() + 1).into()];
    let app = cluster.credentials("app");
    let groups = ports.map(|address| runtime.block_on(connect_until_rejected(&app, address)));
    println!("{:?} connections of one client were taken", groups.each_ref().map(|(accepted, _)| accepted.len()));
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.wait_all_ready();
    for (_, rejected) in &groups {
        for needle in ["client app has", "nobody may have more than are left", "other names"] {
            assert!(rejected.contains(needle), "no {needle:?} in {rejected:?}");
        }
    }
    // An administrator finds out what is going on, and other clients go on.
    let ops = cluster.credentials("ops");
    for address in ports {
        runtime.block_on(RawConnection::connect(&ops, address)).expect("an administrator is let in");
    }
    drop(groups);
    cluster.assert_running(&[0, 1, 2]);
}

/// Packets of strangers, again and again.
struct Flood {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Flood {
    /// 2,500 a second, in turns to each of these ports.
    fn start(packets: Vec<Vec<u8>>, ports: [SocketAddr; 2]) -> Self {
        const BATCH_SIZE: usize = 10;
        const SEND_INTERVAL: Duration = Duration::from_millis(4);
        let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (shared, count) = (stop.clone(), sent.clone());
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let thread = std::thread::spawn(move || {
            let mut next = packets.iter().zip(ports.iter().cycle()).cycle();
            while !shared.load(Ordering::Relaxed) {
                for (packet, port) in next.by_ref().take(BATCH_SIZE) {
                    socket.send_to(packet, port).expect("a port of this machine");
                }
                count.fetch_add(BATCH_SIZE, Ordering::Relaxed);
                // A pace, not a wait.
                std::thread::sleep(SEND_INTERVAL);
            }
        });
        Self { stop, sent, thread: Some(thread) }
    }

    /// Waits until so many have been sent.
    fn wait_for_sent(&self, count: usize) {
        wait_for("a flood of packets", || {
            let sent = self.sent.load(Ordering::Relaxed);
            if sent >= count { Ok(()) } else { Err(format!("{sent} of {count}")) }
        });
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            eprintln!("the flood has ended before the test");
        }
    }
}

#[test]
fn first_packets_of_strangers_keep_nobody_out_and_fill_no_log() {
    /// More than all places of a port, of which each is held for seconds.
    const PACKETS: usize = 5_000;
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = crate::support::cluster::runtime();
    let control = cluster.ports.control(0);
    let ports = [control, (control.ip(), control.port() + 1).into()];
    let app = cluster.credentials("app");
    let packets = runtime.block_on(initial_packets(&app, PACKETS));
    let lines_before = cluster.nodes[0].log().lines().count();
    let flood = Flood::start(packets, ports);
    flood.wait_for_sent(PACKETS);
    for number in 0..8 {
        for address in ports {
            let mut conn = runtime
                .block_on(RawConnection::connect(&app, address))
                .unwrap_or_else(|error| panic!("{number}: {error}"));
            runtime.block_on(conn.send(&frame(Kind::Ping, 1, "")));
            runtime.block_on(conn.next()).expect("an answer");
        }
    }
    // A member that was restarted finds in as well.
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.wait_all_ready();
    flood.wait_for_sent(4 * PACKETS);
    let lines = cluster.nodes[0].log().lines().count() - lines_before;
    let sent = flood.sent.load(Ordering::Relaxed);
    println!("{sent} packets of strangers, {lines} lines in the log");
    assert!(lines < sent / 100, "{lines} lines in the log of {sent} packets:\n{}", cluster.nodes[0].log());
    assert!(cluster.http(0).metric("quorate_handshakes_challenged_total") > 0.0);
    drop(flood);
    cluster.assert_running(&[0, 1, 2]);
}
