//! Fairness of the HTTP listener: idle unauthenticated connections, request floods and stalled uploads neither lock out
//! other clients nor crash the node.

use std::io::ErrorKind::WouldBlock;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use quorate_bench::cluster::PortBlock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::flood::Flood;
use crate::support::s3::S3Client;
use crate::support::{
    ClusterOptions, HttpClient, HttpResponse, Process, Signal, TOKEN, TestCluster, item_path, path_string, shell,
};
use crate::{wait_for, wait_for_within};

/// The connection limit of the listeners, which would otherwise depend on the machine's memory.
pub(crate) const CONNECTIONS_MAX: usize = 1_024;
/// Number of idle connections. It exceeds both [`CONNECTIONS_MAX`] and [`OPEN_FILES_LIMIT`].
const IDLE_CONNECTIONS: usize = 1_100;
/// The usual default limit on open files.
const OPEN_FILES_LIMIT: u32 = 1_024;
/// Timeout of a put: much longer than its normal latency, and much shorter than the server's idle timeout.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Raises this process's open file limit, so that it can hold thousands of connections.
pub(crate) fn raise_open_files_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    raised.expect("raise the soft limit to the hard limit");
}

/// Prepares a cluster whose listeners keep [`CONNECTIONS_MAX`] connections.
pub(crate) fn prepare(options: ClusterOptions) -> TestCluster {
    let mut cluster = TestCluster::prepare(options);
    for node in &mut cluster.nodes {
        node.set_env("QUORATE_HTTP_CONNECTIONS_MAX", CONNECTIONS_MAX.to_string());
    }
    cluster
}

fn start(options: ClusterOptions) -> TestCluster {
    let mut cluster = prepare(options);
    cluster.launch();
    cluster
}

/// Opens [`IDLE_CONNECTIONS`] connections that send nothing.
fn open_idle_connections(address: SocketAddr) -> Vec<TcpStream> {
    raise_open_files_limit();
    let connect = |_| TcpStream::connect_timeout(&address, PUT_TIMEOUT).expect("connect as a client");
    (0..IDLE_CONNECTIONS).map(connect).collect()
}

/// Writes a value over a new HTTP connection. Fails unless status 200 arrives within [`PUT_TIMEOUT`].
fn put_with_timeout(address: SocketAddr, target: &str, value: &[u8]) -> Result<String, String> {
    put_with_token(Some(TOKEN), address, target, value)
}

fn put_with_token(token: Option<&str>, address: SocketAddr, target: &str, value: &[u8]) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("PUT {target}: {error}");
    let mut stream = TcpStream::connect_timeout(&address, PUT_TIMEOUT).map_err(failed)?;
    stream.set_read_timeout(Some(PUT_TIMEOUT)).map_err(failed)?;
    stream.write_all(&put_request(token, target, value.len(), value)).map_err(failed)?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map_err(failed)?;
    if response.starts_with("HTTP/1.1 200") { Ok(response) } else { Err(response) }
}

/// Encodes a PUT request with a `Content-Length` of `length`. The body `value` may be shorter.
fn put_request(token: Option<&str>, target: &str, length: usize, value: &[u8]) -> Vec<u8> {
    let authorization = token.map_or_default(|token| format!("Authorization: Bearer {token}\r\n"));
    let header = format!(
        "PUT {target} HTTP/1.1\r\nHost: localhost\r\n{authorization}Connection: close\r\n\
         Content-Length: {length}\r\n\r\n"
    );
    [header.as_bytes(), value].concat()
}

/// Forces every node to flush a table file, by writing 24 MB to one partition whose memtable holds 16 MB.
fn make_table_files(process: &mut Process, token: Option<&str>, address: SocketAddr) {
    let value = vec![7; 1_000_000];
    for part in 0..24 {
        let target = format!("{}/{part}?quorum=strict&w=3", item_path("flood", "large"));
        let response = wait_for_within(PUT_TIMEOUT * 2, "all nodes store the value", || {
            assert!(process.is_running(), "the process exited:\n{}", process.log());
            put_with_token(token, address, &target, &value)
        });
        drop(response);
    }
}

#[test]
#[ignore = "system"]
fn idle_connections_do_not_exhaust_the_open_file_limit() {
    let mut cluster = TestCluster::prepare(ClusterOptions::DEFAULT_RING);
    cluster.nodes[0].limit_files(OPEN_FILES_LIMIT);
    cluster.launch_with(&[]);
    let connections = open_idle_connections(cluster.ports.http(0));
    let elsewhere = cluster.ports.http(1);
    make_table_files(&mut cluster.nodes[0], Some(TOKEN), elsewhere);
    put_with_timeout(cluster.ports.http(0), &item_path("flood", "after"), b"after").expect("the node still serves");
    cluster.assert_running(&[0, 1, 2]);
    drop(connections);
}

#[test]
#[ignore = "system"]
fn idle_connections_do_not_crash_a_dev_cluster() {
    let dir = tempfile::Builder::new().prefix("quorate-it-dev-").tempdir().expect("create a temporary directory");
    let ports = PortBlock::reserve().expect("reserve a block of ports");
    let arguments = ["dev", "--ephemeral", "--base-port", &ports.first().to_string()];
    let mut process = Process::new(arguments, dir.path(), &dir.path().join("dev.log"));
    process.limit_files(OPEN_FILES_LIMIT);
    process.start();
    process.wait_for_log("press Ctrl-C to stop");
    let connections = open_idle_connections(ports.http(0));
    make_table_files(&mut process, None, ports.http(1));
    put_with_token(None, ports.http(0), &item_path("flood", "after"), b"after").expect("the node still serves");
    process.signal(Signal::INT);
    assert_eq!(process.wait().code(), Some(0), "{}", process.log());
    drop(connections);
}

/// Without the startup check, the node would fail at its first large write, as if its disk were broken.
#[test]
#[ignore = "system"]
fn startup_fails_if_the_open_file_limit_is_too_low() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let line = format!("ulimit -n 100 && exec {} server --config n1.toml", crate::support::process::PROGRAM);
    shell(&line, &cluster.path("")).expect_code(1).expect_stderr(&[
        "the open file limit is 100,",
        "LimitNOFILE",
        "ulimit -n",
    ]);
    assert!(!cluster.path("n1").exists(), "the data directory must not be created");
}

#[test]
#[ignore = "system"]
fn put_succeeds_despite_a_thousand_idle_connections() {
    let cluster = start(ClusterOptions::SMALL);
    let connections = open_idle_connections(cluster.ports.http(0));
    let started = Instant::now();
    put_with_timeout(cluster.ports.http(0), &item_path("flood", "key"), b"value")
        .expect("the new connection is served");
    println!("a put with {IDLE_CONNECTIONS} idle connections open took {:?}", started.elapsed());
    drop(connections);
}

#[test]
#[ignore = "system"]
fn tls_put_succeeds_despite_a_thousand_stalled_handshakes() {
    let mut cluster = prepare(ClusterOptions::SMALL);
    let listen = cluster.ports.http(5);
    let config = format!("{}[http.data]\nlisten = \"{listen}\"\n", cluster.config(0));
    cluster.write_config(0, config);
    cluster.launch_with(&[]);
    let connections = open_idle_connections(listen);
    let certs = path_string(&cluster.path("certs"));
    let line = format!(
        "curl --silent --show-error --fail-with-body --insecure --max-time {} --cert {certs}/app.crt --key \
         {certs}/app.key --upload-file - --header 'Host: localhost' https://{listen}{}",
        PUT_TIMEOUT.as_secs(),
        item_path("flood", "key")
    );
    let started = Instant::now();
    let written = shell(&format!("echo value | {line}"), &cluster.path("")).expect_code(0);
    println!(
        "a TLS put with {IDLE_CONNECTIONS} idle connections open took {:?}: {}",
        started.elapsed(),
        written.text()
    );
    drop(connections);
}

#[test]
#[ignore = "system"]
fn stalled_uploads_do_not_block_other_writes() {
    const UPLOADS: usize = 66;
    const BYTES: usize = 1024 * 1024;
    let cluster = start(ClusterOptions::SMALL);
    let address = cluster.ports.http(0);
    let value = vec![7; BYTES - 1];
    let stopped = (0..UPLOADS).map(|upload| {
        let mut stream = TcpStream::connect_timeout(&address, PUT_TIMEOUT).expect("connect as a client");
        stream.set_write_timeout(Some(PUT_TIMEOUT)).expect("set the write timeout");
        // The server rejects some uploads and closes their connections before the write completes.
        stream
            .write_all(&put_request(Some(TOKEN), &item_path("flood", &upload.to_string()), BYTES, &value))
            .unwrap_or_default();
        stream
    });
    let stopped: Vec<TcpStream> = stopped.collect();
    // The first rejection shows that the memory budget for values is exhausted.
    stopped.iter().try_for_each(|stream| stream.set_nonblocking(true)).expect("set nonblocking mode");
    wait_for("an upload is rejected", || {
        let has_response =
            |stream: &TcpStream| !matches!(stream.peek(&mut [0]), Err(error) if error.kind() == WouldBlock);
        if stopped.iter().any(has_response) { Ok(()) } else { Err("no response yet".to_owned()) }
    });
    // 64 uploads that each lack one byte leave less than these 1,000 bytes free.
    for number in 0..20 {
        let target = item_path("flood", &format!("other {number}"));
        put_with_timeout(address, &target, &[7; 1_000]).expect("other clients are served");
    }
    drop(stopped);
    // An incomplete upload is not stored.
    cluster.as_app("get 0 --table flood").expect_code(4);
    wait_for("the HTTP API accepts large values again", || {
        put_with_timeout(address, &item_path("flood", "large"), &vec![7; BYTES])
    });
}

/// Regression test: each connection beyond the limit evicted a busy one, whose request was then lost.
#[test]
#[ignore = "system"]
fn every_api_refuses_a_connection_beyond_those_in_use() {
    /// Seven eighths of the lowest limit.
    const QUOTA: usize = 56;

    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.enable_dynamodb();
    let s3_address = cluster.s3_address(0);
    cluster.enable_s3(0);
    cluster.nodes[0].set_env("QUORATE_HTTP_CONNECTIONS_MAX", "64");
    cluster.launch();
    let dynamodb = cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let s3 = S3Client {
        http: HttpClient::new(s3_address),
        key_id: dynamodb.key_id.clone(),
        secret: dynamodb.secret.clone(),
    };

    let check = |address: SocketAddr, refusal: u16, request: &(dyn Fn(&HttpClient) -> HttpResponse + Sync)| {
        let busy: Vec<_> = (0..QUOTA).map(|_| HttpClient::new(address)).collect();
        let refused = wait_for("a further connection is refused", || {
            // The requests are concurrent, so that a slow machine finishes them before the first connection is idle.
            thread::scope(|scope| {
                let requests: Vec<_> = busy.iter().map(|client| scope.spawn(|| request(client))).collect();
                requests.into_iter().try_for_each(|sent| sent.join().expect("no request is lost").check_status(200))
            })?;
            let response = request(&HttpClient::new(address));
            response.check_status(refusal).map(|()| response)
        });
        assert_eq!(refused.headers["connection"], "close");
        assert!(refused.text().contains("http.connections_max"), "{refused}");
        for client in &busy {
            request(client).expect(200);
        }
    };
    check(cluster.ports.http(0), 429, &|client| client.clone().with_token(Some(TOKEN)).get("/v1/range/t/k"));
    check(s3_address, 503, &|client| client.get(&s3.presign("GET", "/", None)));
    let address = dynamodb.http.address;
    let headers = dynamodb.sign("DescribeLimits", b"{}", SystemTime::now());
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    check(address, 400, &|client| client.request("POST", "/", &headers, b"{}"));
}

/// Calls `action` on each of `size` connections once per `pause`. `action` returns whether it received a response.
fn flood_connections(
    size: usize,
    pause: Duration,
    mut action: impl FnMut(&mut Option<TcpStream>) -> bool + Send + 'static,
) -> Flood {
    raise_open_files_limit();
    let mut connections: Vec<Option<TcpStream>> = (0..size).map(|_| None).collect();
    Flood::start(pause, move || connections.iter_mut().map(|connection| usize::from(action(connection))).sum())
}

fn connect_nonblocking(address: SocketAddr) -> Option<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, PUT_TIMEOUT).ok()?;
    stream.set_nonblocking(true).ok()?;
    Some(stream)
}

/// Discards all available bytes and returns their count, or `None` if the connection is open and has no data.
fn try_read(stream: &mut TcpStream) -> Option<usize> {
    let (mut buffer, mut bytes) = (vec![0; 64 * 1024], 0);
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return Some(bytes),
            Ok(read) => bytes += read,
            Err(error) if error.kind() == WouldBlock => return (bytes > 0).then_some(bytes),
            Err(_) => return Some(bytes),
        }
    }
}

/// Regression test: one thread rendered `/metrics` and ran gossip, so unauthenticated scrapes could make the node
/// appear unreachable.
#[test]
#[ignore = "system"]
fn node_stays_reachable_during_a_flood_of_metrics_requests() {
    const FLOOD_DURATION: Duration = Duration::from_secs(12);
    let mut cluster = start(ClusterOptions::DEFAULT_RING);
    let address = cluster.ports.http(0);
    let connections = flood_connections(200, Duration::from_millis(100), move |connection| {
        let stream = match connection {
            Some(stream) => stream,
            None => match connect_nonblocking(address) {
                Some(mut stream) => {
                    let sent = stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
                    sent.expect("the request fits the send buffer");
                    connection.insert(stream)
                }
                None => return false,
            },
        };
        let responded = try_read(stream).is_some();
        if responded && stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").is_err() {
            *connection = None;
        }
        responded
    });
    connections.wait_for_count(200);
    let (started, mut slowest, mut written) = (Instant::now(), Duration::ZERO, 0);
    while started.elapsed() < FLOOD_DURATION {
        let sent = Instant::now();
        let target = format!("{}?w=3", item_path("flood", &written.to_string()));
        put_with_timeout(cluster.ports.http(1), &target, b"value").expect("the node replicates writes");
        put_with_timeout(address, &target, b"value").expect("the node coordinates writes");
        written += 2;
        slowest = slowest.max(sent.elapsed());
    }
    let responses = connections.count();
    println!("{responses} scrapes during {written} writes; the slowest pair of writes took {slowest:?}");
    for other in [1, 2] {
        let log = cluster.nodes[other].log();
        assert!(!log.contains("member unreachable"), "n{} reported a member as unreachable:\n{log}", other + 1);
    }
    drop(connections);
    cluster.assert_running(&[0, 1, 2]);
}

/// Regression test: a client that uploaded just above the minimum rate held the entire memory budget for values, so
/// other clients' writes were rejected.
#[test]
#[ignore = "system"]
fn slow_uploads_of_one_client_do_not_block_other_writes() {
    const BYTES: usize = 1024 * 1024;
    let cluster = start(ClusterOptions::SMALL);
    let address = cluster.ports.http(0);
    let before = cluster.http(0).metric("quorate_requests_rejected_total");
    // Both clients have the same address, so only their principals distinguish them.
    cluster.access("grant slow write table:flood").expect_code(0);
    let added = cluster.access("token add slow --json").expect_code(0).json();
    let token = added["token"].as_str().expect("expected a string").to_owned();
    // 16 KiB every 210 ms is 78 kB/s.
    let connections = flood_connections(400, Duration::from_millis(210), move |connection| {
        let Some(stream) = connection else {
            *connection = connect_nonblocking(address);
            if let Some(stream) = connection {
                let start = stream.write_all(&put_request(Some(&token), &item_path("flood", "slow"), BYTES, &[]));
                start.expect("the headers fit the send buffer");
            }
            return false;
        };
        let is_finished =
            try_read(stream).is_some() || matches!(stream.write(&[7; 16 * 1024]), Err(e) if e.kind() != WouldBlock);
        if is_finished {
            *connection = None;
        }
        is_finished
    });
    // The first rejection shows that the client has exhausted its quota.
    connections.wait_for_count(1);
    let (mut slowest, mut failures) = (Duration::ZERO, Vec::new());
    for number in 0..10 {
        let started = Instant::now();
        let target = item_path("flood", &format!("other {number}"));
        failures.extend(put_with_timeout(address, &target, &vec![7; 600_000]).err());
        slowest = slowest.max(started.elapsed());
    }
    let rejected = cluster.http(0).metric("quorate_requests_rejected_total") - before;
    println!(
        "{} of 10 writes failed, the slowest took {slowest:?}; the node counted {rejected} rejections",
        failures.len()
    );
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(rejected > 0.0, "the metrics must show the rejected requests");
    drop(connections);
}

/// Regression test: incomplete headers grew a node from 89 MiB to 350 MiB, so slow unauthenticated clients could get it
/// killed for lack of memory.
#[test]
#[ignore = "system"]
fn incomplete_headers_on_many_connections_use_bounded_memory() {
    const UNAUTHENTICATED_CLIENTS: usize = 900;
    const BYTES: usize = 190_000;
    const MEMORY_GROWTH_MAX: u64 = 120 * 1024 * 1024;
    let cluster = start(ClusterOptions::SMALL);
    let address = cluster.ports.http(0);
    raise_open_files_limit();
    let before = cluster.nodes[0].resident_bytes();
    let header = [b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Filler: ".to_vec(), vec![b'x'; BYTES]].concat();
    let mut unauthenticated: Vec<(TcpStream, usize)> =
        (0..UNAUTHENTICATED_CLIENTS).map(|_| (connect_nonblocking(address).expect("connect as a client"), 0)).collect();
    let (mut rejected, mut peak) = (0, 0);
    wait_for("every client has sent its headers or was rejected", || {
        unauthenticated.retain_mut(|(stream, received)| {
            if try_read(stream).is_some() {
                rejected += 1;
                return false;
            }
            *received += stream.write(&header[*received..]).unwrap_or_default();
            true
        });
        peak = peak.max(cluster.nodes[0].resident_bytes());
        let grown = peak.saturating_sub(before);
        assert!(grown < MEMORY_GROWTH_MAX, "memory grew by {grown} bytes from {before}, with {rejected} rejected");
        let waiting = unauthenticated.iter().filter(|(_, received)| *received < header.len()).count();
        if waiting == 0 && rejected > UNAUTHENTICATED_CLIENTS / 2 {
            Ok(())
        } else {
            Err(format!("{waiting} waiting, {rejected} rejected"))
        }
    });
    println!(
        "{rejected} of {UNAUTHENTICATED_CLIENTS} rejected; memory grew by {} MiB",
        peak.saturating_sub(before) >> 20
    );
    put_with_timeout(address, &item_path("flood", "key"), b"value").expect("other clients are served");
    drop(unauthenticated);
}
