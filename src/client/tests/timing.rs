//! A microbenchmark of the combined CPU cost of a get in the client and a fake node.
//!
//! This is a best case, useful only for comparing versions of the client: one key and connection, both sides on one
//! busy thread, perfect batching, in-memory storage and no replication. It does not predict cluster throughput.
//!
//! `cargo test --release -p quorate-client -- --ignored --nocapture --test-threads 1 timing::`

use std::time::{Duration, Instant};

use quorate_protocol::wire::Kind;

use crate::test_util::*;

/// Returns the user and system CPU time of all threads of this process.
fn cpu_time() -> Duration {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat()).unwrap();
    Duration::from_millis((stat.utime + stat.stime) * 10)
}

#[tokio::test]
#[ignore = "manual: a benchmark"]
async fn cost_of_a_get() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put(address("item"), vec![7; 100]).send().await.unwrap();
    println!("in flight | gets/s | us CPU of both sides");
    for in_flight in [1, 16, 64, 256] {
        let (begun, cpu) = (Instant::now(), cpu_time());
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..in_flight {
            let client = client.clone();
            tasks.spawn(async move {
                let mut count = 0_u64;
                while begun.elapsed() < Duration::from_secs(2) {
                    let read = client.get(address("item")).send().await.unwrap();
                    assert_eq!(read.single().unwrap().bytes.len(), 100);
                    count += 1;
                }
                count
            });
        }
        let count = tasks.join_all().await.into_iter().sum::<u64>();
        // Verify that every counted get reached a node.
        let served = cluster.take_requests(Kind::Get).len() as u64;
        assert!(served >= count, "the nodes served {served} of {count} gets");
        let count = count as f64;
        let (elapsed, cpu) = (begun.elapsed().as_secs_f64(), cpu_time().as_secs_f64() - cpu.as_secs_f64());
        println!("{in_flight:9} | {:6.0} | {:6.2}", count / elapsed, cpu * 1e6 / count);
    }
}
