//! A microbenchmark of the round trip of a 100-byte frame.
//!
//! `cargo test --release -p quorate-transport -- --ignored --nocapture --test-threads 1 timing::`

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::wire::{Frame, Kind};

use super::fixture::*;
use crate::client_session::ReplyHandler;
use crate::*;

/// A handler that sends a new request for each reply.
struct Pump {
    senders: SessionSenders,
    request: Bytes,
    replies: AtomicU64,
}

impl ReplyHandler for Pump {
    fn on_frame(&self, _: Frame) {
        self.replies.fetch_add(1, Ordering::Relaxed);
        self.senders.send(StreamClass::Normal, self.request.clone()).unwrap();
    }
    fn on_datagram(&self, _: Bytes) {}
}

/// Returns the user and system CPU time of all threads of this process.
fn cpu_time() -> Duration {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat()).unwrap();
    Duration::from_millis((stat.utime + stat.stime) * 10)
}

#[test]
#[ignore = "manual: a benchmark"]
fn cost_of_a_round_trip() {
    let fixture = Arc::new(Fixture::new());
    let (address_tx, address) = mpsc::channel();
    let serving = fixture.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let server = serving.serve(echo);
            address_tx.send(server.clone()).unwrap();
            std::future::pending::<()>().await;
        });
    });
    let server = address.recv().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!("in flight | round trips/s | us CPU | us wall | frames/packet | packets/datagram-io | mtu");
    for in_flight in [1, 16, 64, 256, 1024] {
        runtime.block_on(measure(&fixture, &server, in_flight));
    }
}

async fn measure(fixture: &Fixture, server: &TestServer, in_flight: u64) {
    let session = fixture.connect(Role::Node(PEER), server).await.unwrap();
    let (senders, client_session) = session.into_client().await.unwrap();
    let connection = client_session.peer().connection().clone();
    let request = frame(Kind::Get, 1, vec![0; 100 - 32]);
    let pump = Arc::new(Pump { senders, request, replies: AtomicU64::new(0) });
    let handler = pump.clone();
    let task = tokio::spawn(async move { client_session.run(None, Arc::default(), &*handler).await });
    for _ in 0..in_flight {
        pump.senders.send(StreamClass::Normal, pump.request.clone()).unwrap();
    }
    // Allow time for MTU discovery.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (started, cpu, before, stats) =
        (Instant::now(), cpu_time(), pump.replies.load(Ordering::Relaxed), connection.stats());
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (elapsed, cpu) = (started.elapsed(), cpu_time().saturating_sub(cpu));
    let now = connection.stats();
    let count = (pump.replies.load(Ordering::Relaxed) - before) as f64;
    println!(
        "{in_flight:9} | {:13.0} | {:6.2} | {:7.2} | {:13.2} | {:19.2} | {}",
        count / elapsed.as_secs_f64(),
        cpu.as_secs_f64() * 1e6 / count,
        elapsed.as_secs_f64() * 1e6 / count,
        count / (now.udp_tx.datagrams - stats.udp_tx.datagrams) as f64,
        (now.udp_tx.datagrams - stats.udp_tx.datagrams) as f64 / (now.udp_tx.ios - stats.udp_tx.ios) as f64,
        now.path.current_mtu,
    );
    task.abort();
}
