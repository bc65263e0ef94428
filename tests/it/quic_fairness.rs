//! One certificate, or none, against everybody else: what a client or a stranger takes, others do not lack.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_pki::Credentials;
use quorate_protocol::wire::Kind;

use crate::support::cluster::{Cluster, Shape};
use crate::support::raw_frames::{Wire, a_port, first_packets, frame};
use crate::until;

/// More connections than a port has ever taken from anybody.
const CROWD: usize = 2_100;
/// Greeted at the same time.
const TOGETHER: usize = 50;

/// As many connections to an address as one certificate gets, and why it got no more.
async fn crowd(who: &Credentials, address: SocketAddr) -> (Vec<Wire>, String) {
    let (port, mut inside, mut refused) = (a_port(), Vec::new(), String::new());
    while inside.len() < CROWD && refused.is_empty() {
        let greeted = (0..TOGETHER).map(|_| {
            let (port, who) = (port.clone(), who.clone());
            tokio::spawn(async move { Wire::greet_from(&port, &who, address).await })
        });
        for greeted in greeted.collect::<Vec<_>>() {
            match greeted.await.expect("a client") {
                Ok(wire) => inside.push(wire),
                Err(reason) => refused = reason,
            }
        }
    }
    (inside, refused)
}

#[test]
fn member_comes_back_from_a_restart_while_one_client_holds_all_the_connections_that_it_gets() {
    let mut cluster = Cluster::start(Shape::SMALL);
    let runtime = crate::support::cluster::runtime();
    let control = cluster.ports.control(0);
    let ports = [control, (control.ip(), control.port() + 1).into()];
    let app = cluster.credentials("app");
    let crowds = ports.map(|address| runtime.block_on(crowd(&app, address)));
    println!("{:?} connections of one client were taken", crowds.each_ref().map(|(inside, _)| inside.len()));
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.all_connected();
    for (_, refused) in &crowds {
        for word in ["client app has", "nobody may have more than are left", "other names"] {
            assert!(refused.contains(word), "no {word:?} in {refused:?}");
        }
    }
    // An administrator finds out what is going on, and other clients go on.
    let ops = cluster.credentials("ops");
    for address in ports {
        runtime.block_on(Wire::greet(&ops, address)).expect("an administrator is let in");
    }
    drop(crowds);
    cluster.run_still(&[0, 1, 2]);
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
        const TOGETHER: usize = 10;
        const EVERY: Duration = Duration::from_millis(4);
        let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (told, count) = (stop.clone(), sent.clone());
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let thread = std::thread::spawn(move || {
            let mut next = packets.iter().zip(ports.iter().cycle()).cycle();
            while !told.load(Ordering::Relaxed) {
                for (packet, port) in next.by_ref().take(TOGETHER) {
                    socket.send_to(packet, port).expect("a port of this machine");
                }
                count.fetch_add(TOGETHER, Ordering::Relaxed);
                // A pace, not a wait.
                std::thread::sleep(EVERY);
            }
        });
        Self { stop, sent, thread: Some(thread) }
    }

    /// Waits until so many have been sent.
    fn has_sent(&self, count: usize) {
        until("a flood of packets", || {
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
    let mut cluster = Cluster::start(Shape::SMALL);
    let runtime = crate::support::cluster::runtime();
    let control = cluster.ports.control(0);
    let ports = [control, (control.ip(), control.port() + 1).into()];
    let app = cluster.credentials("app");
    let packets = runtime.block_on(first_packets(&app, PACKETS));
    let lines_before = cluster.nodes[0].log().lines().count();
    let flood = Flood::start(packets, ports);
    flood.has_sent(PACKETS);
    for number in 0..8 {
        for address in ports {
            let mut wire =
                runtime.block_on(Wire::greet(&app, address)).unwrap_or_else(|error| panic!("{number}: {error}"));
            runtime.block_on(wire.send(&frame(Kind::Ping, 1, "")));
            runtime.block_on(wire.next()).expect("an answer");
        }
    }
    // A member that was restarted finds in as well.
    cluster.nodes[2].kill();
    cluster.start_node(2);
    cluster.all_connected();
    flood.has_sent(4 * PACKETS);
    let lines = cluster.nodes[0].log().lines().count() - lines_before;
    let sent = flood.sent.load(Ordering::Relaxed);
    println!("{sent} packets of strangers, {lines} lines in the log");
    assert!(lines < sent / 100, "{lines} lines in the log of {sent} packets:\n{}", cluster.nodes[0].log());
    assert!(cluster.door(0).metric("quorate_handshakes_challenged_total") > 0.0);
    drop(flood);
    cluster.run_still(&[0, 1, 2]);
}
