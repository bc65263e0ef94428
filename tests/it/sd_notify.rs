//! Tests of the `Type=notify` protocol, with a real server process and a fake systemd socket.

use std::fs;
use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use rustix::time::{ClockId, clock_gettime};

use crate::DEADLINE;
use crate::process_faults::open_fifo;
use crate::readiness::wait_for_readyz;
use crate::resource_faults::{load_shim, set_rule};
use crate::support::{ClusterOptions, Signal, TestCluster, shell};

/// The watchdog timeout. The server pings four times per timeout.
const WATCHDOG: Duration = Duration::from_secs(2);

/// A notification socket that records the messages that a node sends to systemd.
struct FakeSystemd {
    socket: UnixDatagram,
    /// The datagrams received so far.
    messages: Vec<String>,
}

impl FakeSystemd {
    /// Binds a socket in the cluster's directory and sets it as the node's `NOTIFY_SOCKET`.
    fn attach(cluster: &mut TestCluster, node: usize) -> Self {
        let path = cluster.path("notify");
        let socket = UnixDatagram::bind(&path).expect("failed to bind the notification socket");
        Self::with_socket(cluster, node, socket, path.into_os_string())
    }

    fn with_socket(
        cluster: &mut TestCluster,
        node: usize,
        socket: UnixDatagram,
        address: impl Into<std::ffi::OsString>,
    ) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(100))).expect("the timeout is nonzero");
        cluster.nodes[node].set_env("NOTIFY_SOCKET", address);
        cluster.nodes[node].set_env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string());
        Self { socket, messages: Vec::new() }
    }

    /// Returns the next datagram, or `None` if none arrives within 100 ms.
    fn recv(&mut self) -> Option<String> {
        let mut buffer = [0; 4096];
        let length = self.socket.recv(&mut buffer).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        self.messages.push(text.clone());
        Some(text)
    }

    /// Returns the next datagram that has a line starting with `line`.
    fn recv_until(&mut self, line: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(text) = self.recv().filter(|text| text.lines().any(|message| message.starts_with(line))) {
                return text;
            }
            assert!(started.elapsed() < DEADLINE, "timed out waiting for {line:?}; received {:#?}", self.messages);
        }
    }

    /// Returns the index of the first received datagram that contains exactly this line.
    fn position(&self, line: &str) -> Option<usize> {
        self.messages.iter().position(|text| text.lines().any(|message| message == line))
    }

    /// Discards all datagrams, including those still queued in the socket.
    fn clear(&mut self) {
        while self.recv().is_some() {}
        self.messages.clear();
    }
}

fn monotonic_usec() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000 + now.tv_nsec / 1_000
}

#[test]
fn node_sends_startup_membership_watchdog_and_shutdown_notifications() {
    let mut cluster = TestCluster::prepare(ClusterOptions { shards: 3, ..ClusterOptions::DEFAULT_RING });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    (0..3).for_each(|node| cluster.start_node(node));
    let ready = systemd.recv_until("READY=1");
    assert_eq!(ready, "READY=1\nSTATUS=waiting for `quorate cluster create` or `cluster change --add`");
    let order = [
        "STATUS=reading the certificates",
        "STATUS=recovering the storage",
        "STATUS=opening the ports",
        "STATUS=waiting for `quorate cluster create` or `cluster change --add`",
        "READY=1",
    ];
    let positions: Vec<_> = order.iter().map(|line| systemd.position(line)).collect();
    assert!(positions.iter().all(Option::is_some) && positions.is_sorted(), "{positions:?} of {:#?}", systemd.messages);
    (0..3).for_each(|_| drop(systemd.recv_until("WATCHDOG=1")));

    // The socket queues only ten datagrams, so it must be read while the command runs.
    std::thread::scope(|scope| {
        scope.spawn(|| systemd.recv_until("STATUS=member, serving 64 partitions"));
        cluster.create().expect_code(0);
    });
    cluster.wait_all_ready();
    // The health check now includes the shards.
    (0..3).for_each(|_| drop(systemd.recv_until("WATCHDOG=1")));

    // A member reports readiness once its shards are serving, even after a crash.
    cluster.nodes[0].kill();
    systemd.clear();
    cluster.start_node(0);
    assert_eq!(systemd.recv_until("READY=1"), "READY=1\nSTATUS=member, serving 64 partitions");
    assert!(systemd.position("STATUS=starting the shards") < systemd.position("READY=1"), "{:#?}", systemd.messages);

    cluster.nodes[0].signal(Signal::TERM);
    let stopping = systemd.recv_until("STOPPING=1");
    assert_eq!(stopping, "STOPPING=1\nSTATUS=stopping: finishing requests and flushing");
    assert!(cluster.nodes[0].wait().success());
}

#[test]
#[ignore = "system"]
fn reload_applies_the_log_level_and_rejects_an_invalid_file() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    cluster.start_node(0);
    systemd.recv_until("READY=1");
    let (file, good) = (cluster.path("n1.toml"), cluster.config(0));
    let mut reload = |cluster: &mut TestCluster, text: &str| {
        fs::write(&file, text).expect("failed to write the config");
        systemd.clear();
        let before = monotonic_usec();
        cluster.nodes[0].signal(Signal::HUP);
        let reloading = systemd.recv_until("RELOADING=1");
        let time = reloading.lines().find_map(|line| line.strip_prefix("MONOTONIC_USEC=")?.parse().ok());
        assert!(
            time.is_some_and(|time| (before..=monotonic_usec()).contains(&time)),
            "expected a timestamp between {before} and now in {reloading}"
        );
        let ready = systemd.recv_until("READY=1");
        ready.strip_prefix("READY=1\nSTATUS=").map(str::to_owned).expect("READY=1 is followed by a status")
    };
    assert_eq!(reload(&mut cluster, &good), "reloaded: nothing has changed");

    let verbose = format!("{good}[log]\nlevel = \"debug\"\n").replace("shards = 1", "shards = 2");
    let expected = "reloaded: log level: debug instead of info; restart required for: shards";
    assert_eq!(reload(&mut cluster, &verbose), expected);
    let log = cluster.nodes[0].wait_for_log("changes to these fields require a restart");
    assert!(log.contains("reloaded: log level: debug instead of info"), "{log}");

    let bad = verbose.replace("shards = 2", "shards = 200");
    let rejected = reload(&mut cluster, &bad);
    assert!(rejected.starts_with("reload failed, keeping the current configuration: "), "{rejected}");
    assert!(rejected.ends_with("n1.toml:4: shards = 200: must be between 1 and 64"), "{rejected}");
    assert!(cluster.nodes[0].is_running());
    assert_eq!(reload(&mut cluster, &good), "reloaded: log level: info instead of debug");
    systemd.recv_until("WATCHDOG=1");
}

#[test]
#[ignore = "system"]
fn stalled_shard_stops_the_watchdog_pings_and_fails_healthz() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    load_shim(&mut cluster);
    cluster.launch();
    set_rule(&cluster, 0, Some("hang poll shard-0"));
    // The node is unready at first, and asks for a restart only later.
    let status = "STATUS=unhealthy: shard 0 has not responded";
    assert!(systemd.recv_until(status).contains("WATCHDOG=1"));
    cluster.http(0).get("/readyz").expect_error(503, "not_ready", &["shard 0"]);
    crate::wait_for("the pings stop", || match systemd.recv_until(status) {
        message if message.contains("WATCHDOG=1") => Err(message),
        _ => Ok(()),
    });
    cluster.http(0).get("/healthz").expect_error(503, "not_ready", &["needs a restart", "shard 0"]);

    set_rule(&cluster, 0, None);
    assert_eq!(systemd.recv_until("WATCHDOG=1"), "WATCHDOG=1\nSTATUS=member, serving 4 partitions");
    cluster.http(0).get("/healthz").expect(200);
}

/// Regression test: systemd had no timeout for a shutdown that it had not requested, so one that hung lasted forever.
#[test]
fn node_that_stops_after_a_disk_fault_notifies_systemd() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| systemd.recv_until("STATUS=member, serving"));
        cluster.launch();
    });
    fs::remove_file(cluster.path("n1/rocksdb/CURRENT")).expect("failed to remove the file");
    systemd.recv_until("STOPPING=1");
    assert_eq!(cluster.nodes[0].wait().code(), Some(1));
}

/// Regression test: the node passed all checks while its APIs answered nothing.
#[test]
#[ignore = "system"]
fn stalled_http_threads_are_reported_and_stop_the_watchdog_pings() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::SMALL });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    load_shim(&mut cluster);
    cluster.launch();
    set_rule(&cluster, 0, Some("hang poll http-0"));
    wait_for_readyz(&cluster.http(0), "HTTP worker 0 has not responded");
    set_rule(&cluster, 0, None);
    set_rule(&cluster, 0, Some("hang poll http"));
    crate::wait_for("the pings stop", || match systemd.recv_until("STATUS=unhealthy: the HTTP thread") {
        message if message.contains("WATCHDOG=1") => Err(message),
        _ => Ok(()),
    });
    cluster.as_app("status --check").expect_code(1).expect_stdout(&["the HTTP thread has not responded"]);

    set_rule(&cluster, 0, None);
    cluster.wait_all_ready();
}

/// Regression test: systemd reported the result `protocol` for a clean exit, and started the node again.
#[test]
#[ignore = "system"]
fn node_that_is_stopped_during_startup_still_completes_the_protocol() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    shell("rm n1.toml && mkfifo n1.toml", &cluster.path("")).expect_code(0);
    cluster.nodes[0].start();
    let mut pipe = open_fifo(&cluster, "n1.toml", OFlags::WRONLY);
    cluster.nodes[0].signal(Signal::TERM);
    pipe.write_all(cluster.config(0).as_bytes()).unwrap();
    drop(pipe);
    systemd.recv_until("STOPPING=1");
    assert!(systemd.position("READY=1").is_some(), "{:#?}", systemd.messages);
    assert!(cluster.nodes[0].wait().success());
}

#[test]
#[ignore = "system"]
fn node_that_is_stopped_before_its_name_resolves_completes_the_protocol() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    cluster.nodes[0].set_env("QUORATE_LISTEN", "absent.invalid:7000");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("waiting: ");
    cluster.nodes[0].signal(Signal::TERM);
    systemd.recv_until("STOPPING=1");
    assert!(systemd.position("READY=1").is_some(), "{:#?}", systemd.messages);
    assert!(cluster.nodes[0].wait().success());
}

#[test]
#[ignore = "system"]
fn abstract_socket_receives_readiness_and_startup_errors() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let name = format!("quorate-it-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("the name fits in a socket address");
    let socket = UnixDatagram::bind_addr(&address).expect("the name is unique to this process");
    let mut systemd = FakeSystemd::with_socket(&mut cluster, 0, socket, format!("@{name}"));
    cluster.start_node(0);
    systemd.recv_until("READY=1");
    cluster.nodes[0].kill();

    systemd.clear();
    fs::remove_file(cluster.path("certs/n1.key")).expect("failed to remove the key file");
    cluster.nodes[0].start();
    let status = systemd.recv_until("STATUS=cannot read ");
    assert!(status.contains("n1.key"), "{status}");
    assert!(!cluster.nodes[0].wait().success());
    assert_eq!(systemd.position("READY=1"), None, "{:#?}", systemd.messages);
}

#[test]
#[ignore = "system"]
fn invalid_notify_socket_is_logged_and_the_node_starts() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.nodes[0].set_env("NOTIFY_SOCKET", "vsock:2:1234");
    cluster.start_node(0);
    cluster.nodes[0]
        .wait_for_log("invalid NOTIFY_SOCKET=vsock:2:1234: expected an absolute path or an abstract socket name");
    assert!(cluster.path("n1").is_dir());
}
