//! Tests that an unresponsive node does not slow down the others. SIGSTOP suspends the node, but its sockets stay open.
//!
//! The latency of the other two nodes is measured in alternating rounds, with the third running and stopped, so that
//! background load on the machine affects both measurements equally.

use std::fmt::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{ClusterOptions, HttpClient, Signal, TestCluster, item_path};

/// The number of rounds with all nodes running, and of rounds with one node stopped.
const ROUNDS: usize = 4;
/// The number of put and get pairs that each client sends per round.
const OPERATIONS: usize = 250;
/// The factor by which p99 latency may rise. It is generous because the test machine has two cores and other load.
const SLOWDOWN_MAX: u32 = 4;
/// Additional latency allowed for scheduling noise.
const GRACE: Duration = Duration::from_millis(25);

/// Latency samples of puts and gets.
#[derive(Debug, Default)]
struct Latencies {
    puts: Vec<Duration>,
    gets: Vec<Duration>,
}

impl Latencies {
    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.gets.extend(other.gets);
    }
}

/// Returns the given percentile (0 to 100) of the samples.
fn percentile(times: &[Duration], percent: usize) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort();
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)]
}

/// Sends alternating puts and gets to one node and returns their latencies.
fn run_client(http: &HttpClient, round: usize) -> Latencies {
    let mut times = Latencies::default();
    for operation in 0..OPERATIONS {
        let target = item_path("slow", &format!("{} {round} {operation}", http.address));
        let started = Instant::now();
        http.put(&target, None, &[7; 200]).expect(200);
        let put = Instant::now();
        assert_eq!(http.get(&target).expect(200).body, [7; 200]);
        times.puts.push(put - started);
        times.gets.push(put.elapsed());
    }
    times
}

/// Runs one client against n1 and one against n2 concurrently.
fn run_both_clients(cluster: &TestCluster, round: usize) -> Latencies {
    let mut times = Latencies::default();
    thread::scope(|scope| {
        let clients = [0, 1].map(|node| (cluster.http(node), scope));
        let clients = clients.map(|(http, scope)| scope.spawn(move || run_client(&http, round)));
        for client in clients {
            times.add(client.join().expect("a client thread panicked"));
        }
    });
    times
}

fn format_percentiles(what: &str, times: &[Duration]) -> String {
    let mut line = format!("{what:<22}");
    for percent in [50, 90, 99, 100] {
        write!(line, "  p{percent} {:?}", percentile(times, percent)).expect("writing to a String cannot fail");
    }
    line
}

#[test]
#[ignore = "system"]
fn stopped_node_leaves_the_latency_of_the_others_unchanged() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    // Warm up caches, connections and storage files, and discard the result.
    run_both_clients(&cluster, 0);
    let (mut running, mut stopped) = (Latencies::default(), Latencies::default());
    for round in 0..ROUNDS {
        cluster.wait_all_ready();
        running.add(run_both_clients(&cluster, 1 + 2 * round));
        cluster.nodes[2].signal(Signal::STOP);
        stopped.add(run_both_clients(&cluster, 2 + 2 * round));
        cluster.nodes[2].signal(Signal::CONT);
    }
    let mut report = String::new();
    for (what, times) in [
        ("puts, all running", &running.puts),
        ("puts, one stopped", &stopped.puts),
        ("gets, all running", &running.gets),
        ("gets, one stopped", &stopped.gets),
    ] {
        writeln!(report, "{}", format_percentiles(what, times)).expect("writing to a String cannot fail");
    }
    println!("{report}");
    for (what, running, stopped) in [("puts", &running.puts, &stopped.puts), ("gets", &running.gets, &stopped.gets)] {
        let (with, without) = (percentile(running, 99), percentile(stopped, 99));
        assert!(
            without <= with * SLOWDOWN_MAX + GRACE,
            "p99 of {what}: {with:?} with all, {without:?} with one stopped\n{report}"
        );
    }
    // The resumed node serves requests normally.
    cluster.wait_all_ready();
    cluster.http(2).put(&format!("{}?quorum=strict&w=3", item_path("slow", "after")), None, b"all").expect(200);
}
