//! systemd's side of `Type=notify`, played: a socket, and what the real program says to it.

use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::DEADLINE;
use crate::support::cluster::{ClusterOptions, TestCluster};
use crate::support::process::Signal;

/// In this time the program has to ping: it does so four times as often.
const WATCHDOG: Duration = Duration::from_secs(2);

/// Who supervises.
struct FakeSystemd {
    socket: UnixDatagram,
    /// What was said so far, a datagram each.
    messages: Vec<String>,
}

impl FakeSystemd {
    /// Listens on a path of this cluster, and has a node told of it.
    fn attach(cluster: &mut TestCluster, node: usize) -> Self {
        let path = cluster.path("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket in our own directory");
        Self::with_socket(cluster, node, socket, path.into_os_string())
    }

    fn with_socket(
        cluster: &mut TestCluster,
        node: usize,
        socket: UnixDatagram,
        address: impl Into<std::ffi::OsString>,
    ) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout for a socket");
        cluster.nodes[node].set_env("NOTIFY_SOCKET", address);
        cluster.nodes[node].set_env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string());
        Self { socket, messages: Vec::new() }
    }

    /// The next datagram, if one comes soon.
    fn recv(&mut self) -> Option<String> {
        let mut buffer = [0; 4096];
        let length = self.socket.recv(&mut buffer).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        self.messages.push(text.clone());
        Some(text)
    }

    /// Hears until a datagram has this line, or a line that begins so; all of that datagram.
    fn recv_until(&mut self, line: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(text) = self.recv().filter(|text| text.lines().any(|message| message.starts_with(line))) {
                return text;
            }
            assert!(started.elapsed() < DEADLINE, "{line:?} was not said; but {:#?}", self.messages);
        }
    }

    /// Where in what was said so far a line stands.
    fn position(&self, line: &str) -> Option<usize> {
        self.messages.iter().position(|text| text.lines().any(|message| message == line))
    }

    /// Forgets what was said, also what nobody has heard yet.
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
fn systemd_hears_of_the_start_the_cluster_the_pings_and_the_end() {
    let mut cluster = TestCluster::prepare(ClusterOptions::MULTI_SHARD);
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    (0..3).for_each(|node| cluster.start_node(node));
    let ready = systemd.recv_until("READY=1");
    assert_eq!(ready, "READY=1\nSTATUS=waits for `quorate cluster create` with an admin certificate");
    let order = [
        "STATUS=reading the certificates",
        "STATUS=recovering the storage",
        "STATUS=opening the ports",
        "STATUS=waits for `quorate cluster create` with an admin certificate",
        "READY=1",
    ];
    let positions: Vec<_> = order.iter().map(|line| systemd.position(line)).collect();
    assert!(positions.iter().all(Option::is_some) && positions.is_sorted(), "{positions:?} of {:#?}", systemd.messages);
    (0..3).for_each(|_| drop(systemd.recv_until("WATCHDOG=1")));

    cluster.create().expect_code(0);
    systemd.recv_until("STATUS=member, serves 64 partitions");
    cluster.wait_all_ready();
    // The shards are asked too by now, and answer.
    (0..3).for_each(|_| drop(systemd.recv_until("WATCHDOG=1")));

    // A member is ready when its shards serve, also after an unclean end.
    cluster.nodes[0].kill();
    systemd.clear();
    cluster.start_node(0);
    assert_eq!(systemd.recv_until("READY=1"), "READY=1\nSTATUS=member, serves 64 partitions");
    assert!(systemd.position("STATUS=starting the shards") < systemd.position("READY=1"), "{:#?}", systemd.messages);

    cluster.nodes[0].signal(Signal::TERM);
    let stopping = systemd.recv_until("STOPPING=1");
    assert_eq!(stopping, "STOPPING=1\nSTATUS=stopping: finishing requests and flushing");
    assert!(cluster.nodes[0].wait().success());
}

#[test]
fn reload_takes_the_level_of_the_log_and_refuses_a_bad_file() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    cluster.start_node(0);
    systemd.recv_until("READY=1");
    let (file, good) = (cluster.path("n1.toml"), cluster.config(0));
    let mut reload = |cluster: &mut TestCluster, text: &str| {
        fs::write(&file, text).expect("a file of our own");
        systemd.clear();
        let before = monotonic_usec();
        cluster.nodes[0].signal(Signal::HUP);
        let reloading = systemd.recv_until("RELOADING=1");
        let time = reloading.lines().find_map(|line| line.strip_prefix("MONOTONIC_USEC=")?.parse().ok());
        assert!(
            time.is_some_and(|time| (before..=monotonic_usec()).contains(&time)),
            "{reloading}, not since {before}"
        );
        let ready = systemd.recv_until("READY=1");
        ready.strip_prefix("READY=1\nSTATUS=").map(str::to_owned).expect("a status beside READY")
    };
    assert_eq!(reload(&mut cluster, &good), "reloaded: nothing has changed");

    let louder = format!("{good}[log]\nlevel = \"debug\"\n").replace("shards = 1", "shards = 2");
    let expected = "reloaded: log level: debug instead of info; changed and waiting for a restart: shards";
    assert_eq!(reload(&mut cluster, &louder), expected);
    let log = cluster.nodes[0].wait_for_log("these fields have changed and wait for a restart");
    assert!(log.contains("reloaded: log level: debug instead of info"), "{log}");

    let bad = louder.replace("shards = 2", "shards = 200");
    let rejected = reload(&mut cluster, &bad);
    assert!(rejected.starts_with("reload refused, everything stays as it is: "), "{rejected}");
    assert!(rejected.ends_with("n1.toml:4: shards = 200: use 1 to 64"), "{rejected}");
    assert!(cluster.nodes[0].is_running());
    assert_eq!(reload(&mut cluster, &good), "reloaded: log level: info instead of debug");
    systemd.recv_until("WATCHDOG=1");
}

/// A disk that hangs is made of a pipe: whoever opens it to write waits until somebody reads.
#[test]
fn disk_that_does_not_answer_stops_the_pings_until_it_does() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let mut systemd = FakeSystemd::attach(&mut cluster, 0);
    let (data, health_file) = (cluster.path("n1"), cluster.path("n1/pulse"));
    // The node makes its directory as it needs it.
    cluster.start_node(0);
    systemd.recv_until("WATCHDOG=1");
    cluster.nodes[0].signal(Signal::TERM);
    assert!(cluster.nodes[0].wait().success());
    assert!(data.is_dir());
    fs::remove_file(&health_file).expect("the disk was felt by this file");
    let made = Command::new("mkfifo").arg(&health_file).status().expect("coreutils");
    assert!(made.success());

    systemd.clear();
    cluster.start_node(0);
    systemd.recv_until("READY=1");
    // More rounds than fit into the time in which systemd wants a ping.
    for _ in 0..5 {
        let status = systemd.recv_until("STATUS=no answer from ");
        assert!(status.contains("the disk for "), "{status}");
    }
    assert_eq!(systemd.position("WATCHDOG=1"), None, "pings with a disk that hangs: {:#?}", systemd.messages);
    cluster.nodes[0].wait_for_log("no ping for the watchdog");

    let reader = fs::OpenOptions::new().read(true).open(&health_file).expect("the node waits for a reader");
    let ping = systemd.recv_until("WATCHDOG=1");
    assert_eq!(ping, "WATCHDOG=1\nSTATUS=waits for `quorate cluster create` with an admin certificate");
    // A pipe cannot be fsynced: the disk has answered, with an error that is told.
    cluster.nodes[0].wait_for_log("the disk answers with an error");
    drop(reader);
}

#[test]
fn abstract_socket_is_told_too_and_a_failed_start_says_why() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let name = format!("quorate-it-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a name that nobody else has");
    let mut systemd = FakeSystemd::with_socket(&mut cluster, 0, socket, format!("@{name}"));
    cluster.start_node(0);
    systemd.recv_until("READY=1");
    cluster.nodes[0].kill();

    systemd.clear();
    fs::remove_file(cluster.path("certs/n1.key")).expect("a file of our own");
    cluster.nodes[0].start();
    let status = systemd.recv_until("STATUS=cannot read ");
    assert!(status.contains("n1.key"), "{status}");
    assert!(!cluster.nodes[0].wait().success());
    assert_eq!(systemd.position("READY=1"), None, "{:#?}", systemd.messages);
}

#[test]
fn address_of_no_known_kind_is_told_and_the_node_runs() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.nodes[0].set_env("NOTIFY_SOCKET", "vsock:2:1234");
    cluster.start_node(0);
    cluster.nodes[0].wait_for_log("NOTIFY_SOCKET=vsock:2:1234 is neither a path from / nor an abstract name");
    assert!(cluster.path("n1").is_dir());
}
