//! Crowds at the HTTP door: strangers who connect and say nothing, and clients who stop in the middle of a sentence.
//! They keep nobody out, and no node falls over them.

use std::io::ErrorKind::WouldBlock;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_bench::cluster::Ports;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{Cluster, Shape, TOKEN, text_of};
use crate::support::command::{Invocation, shell};
use crate::support::http::item;
use crate::support::process::{Process, Signal};
use crate::{until, until_within};

/// More than a listener serves at once, and more than the customary limit of open files.
const CROWD: usize = 1_100;
/// What a limit of open files is by custom.
const FILES: u32 = 1_024;
/// Far more than a put takes, and far less than it takes for idle connections to end by themselves.
const SOON: Duration = Duration::from_secs(10);

/// This process holds the other ends of thousands of connections.
fn open_many_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    raised.expect("a soft limit can be as high as the hard one");
}

/// Connections that say nothing, for as long as they are kept.
fn crowd_at(address: SocketAddr) -> Vec<TcpStream> {
    open_many_files();
    let connect = |_| TcpStream::connect_timeout(&address, SOON).expect("a stranger can connect");
    (0..CROWD).map(connect).collect()
}

/// Writes a value over HTTP on a connection of its own; an error when that takes longer than [`SOON`].
fn put_soon(address: SocketAddr, target: &str, value: &[u8]) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("PUT {target}: {error}");
    let mut stream = TcpStream::connect_timeout(&address, SOON).map_err(failed)?;
    stream.set_read_timeout(Some(SOON)).map_err(failed)?;
    stream.write_all(&put(target, value.len(), value)).map_err(failed)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map_err(failed)?;
    if answer.starts_with("HTTP/1.1 200") { Ok(answer) } else { Err(answer) }
}

/// A put that announces `length` bytes and brings `value`.
fn put(target: &str, length: usize, value: &[u8]) -> Vec<u8> {
    let head = format!(
        "PUT {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close\r\n\
         Content-Length: {length}\r\n\r\n"
    );
    [head.as_bytes(), value].concat()
}

/// Has every node flush a table file: 24 MB under one key, whose partition's memtable holds 16 MB.
fn make_table_files(process: &mut Process, address: SocketAddr) {
    let value = vec![7; 1_000_000];
    for part in 0..24 {
        let target = format!("{}/{part}?quorum=strict&w=3", item("crowd", "large"));
        let answer = until_within(SOON * 2, "a value is on all nodes", || {
            assert!(process.is_running(), "the process has ended:\n{}", process.log());
            put_soon(address, &target, &value)
        });
        drop(answer);
    }
}

#[test]
fn thousand_idle_strangers_end_no_node_that_may_open_a_thousand_files() {
    let mut cluster = Cluster::prepare(Shape::SMALL);
    cluster.nodes[0].limit_files(FILES);
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create().expect_code(0);
    cluster.all_connected();
    let crowd = crowd_at(cluster.ports.http(0));
    let elsewhere = cluster.ports.http(1);
    make_table_files(&mut cluster.nodes[0], elsewhere);
    put_soon(cluster.ports.http(0), &item("crowd", "after"), b"after").expect("a node that serves");
    cluster.run_still(&[0, 1, 2]);
    drop(crowd);
}

#[test]
fn thousand_idle_strangers_do_not_end_a_development_cluster() {
    let dir = tempfile::Builder::new().prefix("quorate-it-dev-").tempdir().expect("a temporary directory");
    let ports = Ports::take().expect("a free block of ports");
    let arguments = ["dev", "--ephemeral", "--base-port", &ports.first().to_string()];
    let mut process = Process::new(arguments, dir.path(), &dir.path().join("dev.log"));
    process.limit_files(FILES);
    process.start();
    process.says("Ctrl-C stops it");
    let crowd = crowd_at(ports.http(0));
    make_table_files(&mut process, ports.http(1));
    put_soon(ports.http(0), &item("crowd", "after"), b"after").expect("a node that serves");
    process.signal(Signal::INT);
    assert_eq!(process.ended().code(), Some(0), "{}", process.log());
    drop(crowd);
}

/// A node that can open fewer files than it needs would fail at its first large write, and look like a broken disk.
#[test]
fn node_that_may_open_too_few_files_does_not_start_and_says_how_many_it_needs() {
    let cluster = Cluster::prepare(Shape::SMALL);
    let line = format!("ulimit -n 100 && exec {} server --config n1.toml", crate::support::process::PROGRAM);
    shell(&line, &cluster.path("")).expect_code(1).complains(&["may open 100 files", "LimitNOFILE", "ulimit -n"]);
    assert!(!cluster.path("n1").exists(), "nothing was made");
}

#[test]
fn put_is_served_at_once_while_a_thousand_strangers_say_nothing() {
    let cluster = Cluster::start(Shape::SMALL);
    let crowd = crowd_at(cluster.ports.http(0));
    let began = Instant::now();
    put_soon(cluster.ports.http(0), &item("crowd", "key"), b"value").expect("the new connection is served");
    println!("a put beside {CROWD} idle connections took {:?}", began.elapsed());
    drop(crowd);
}

#[test]
fn put_with_a_certificate_is_served_at_once_while_a_thousand_strangers_shake_no_hands() {
    let mut cluster = Cluster::prepare(Shape::SMALL);
    let listen = cluster.ports.http(5);
    let config = cluster.config(0).replace("mode = \"loopback\"\ntoken_file = \"token\"", "mode = \"tls\"\nlisten = ");
    let config = config.replace("listen = \n", &format!("listen = \"{listen}\"\n"));
    std::fs::write(cluster.path("n1.toml"), config).expect("a configuration");
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create().expect_code(0);
    cluster.all_connected();
    let crowd = crowd_at(listen);
    let certs = text_of(&cluster.path("certs"));
    let line = format!(
        "curl --silent --show-error --fail-with-body --insecure --max-time {} --cert {certs}/app.crt --key \
         {certs}/app.key --upload-file - --header 'Host: localhost' https://{listen}{}",
        SOON.as_secs(),
        item("crowd", "key")
    );
    let began = Instant::now();
    let written = shell(&format!("echo value | {line}"), &cluster.path("")).expect_code(0);
    println!("a put with TLS beside {CROWD} idle connections took {:?}: {}", began.elapsed(), written.text());
    drop(crowd);
}

#[test]
fn uploads_that_stop_one_byte_short_do_not_refuse_the_writes_of_others() {
    const UPLOADS: usize = 66;
    const BYTES: usize = 1024 * 1024;
    let cluster = Cluster::start(Shape::SMALL);
    let address = cluster.ports.http(0);
    let value = vec![7; BYTES - 1];
    let stopped = (0..UPLOADS).map(|upload| {
        let mut stream = TcpStream::connect_timeout(&address, SOON).expect("a client can connect");
        stream.set_write_timeout(Some(SOON)).expect("a deadline");
        // Some are sent away before they have said all.
        stream.write_all(&put(&item("crowd", &upload.to_string()), BYTES, &value)).unwrap_or_default();
        stream
    });
    let stopped: Vec<TcpStream> = stopped.collect();
    // All memory for values is taken once one of them is told that there is none for it.
    stopped.iter().try_for_each(|stream| stream.set_nonblocking(true)).expect("sockets of our own");
    until("an upload is answered", || {
        let is_answered =
            |stream: &TcpStream| !matches!(stream.peek(&mut [0]), Err(error) if error.kind() == WouldBlock);
        if stopped.iter().any(is_answered) { Ok(()) } else { Err("none is".to_owned()) }
    });
    // A thousand bytes: more than what sixty-four times a byte short leaves free.
    for number in 0..20 {
        let target = item("crowd", &format!("other {number}"));
        put_soon(address, &target, &[7; 1_000]).expect("others are served");
    }
    drop(stopped);
    // And nothing of what stopped short was written.
    let absent =
        Invocation::new().inside(&cluster.path("")).args(["--profile", "client.toml", "get", "--table", "crowd"]);
    absent.arg("0").run().expect_code(4);
    until("the door has room for large values again", || put_soon(address, &item("crowd", "large"), &vec![7; BYTES]));
}

/// Connections that do the same again and again, on a thread of their own.
struct Crowd {
    stop: Arc<AtomicBool>,
    /// Answers that they were given.
    answers: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Crowd {
    /// `act` takes a connection one step further, and says whether that one was answered.
    fn start(
        size: usize,
        pause: Duration,
        mut act: impl FnMut(&mut Option<TcpStream>) -> bool + Send + 'static,
    ) -> Self {
        open_many_files();
        let (stop, answers) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (told, count) = (stop.clone(), answers.clone());
        let thread = std::thread::spawn(move || {
            let mut connections: Vec<Option<TcpStream>> = (0..size).map(|_| None).collect();
            while !told.load(Ordering::Relaxed) {
                let began = Instant::now();
                let answered = connections.iter_mut().map(|connection| usize::from(act(connection))).sum();
                count.fetch_add(answered, Ordering::Relaxed);
                // A pace, not a wait.
                std::thread::sleep(pause.saturating_sub(began.elapsed()));
            }
        });
        Self { stop, answers, thread: Some(thread) }
    }

    /// Waits until so many answers came.
    fn was_answered(&self, times: usize) {
        until("the crowd is answered", || {
            let answers = self.answers.load(Ordering::Relaxed);
            if answers >= times { Ok(()) } else { Err(format!("{answers} answers of {times}")) }
        });
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            eprintln!("the crowd has gone before the test");
        }
    }
}

/// A connection that waits for nothing, from an address of this machine's many.
fn connect_from(own: [u8; 4], address: SocketAddr) -> Option<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).ok()?;
    socket.bind(&SocketAddr::from((Ipv4Addr::from(own), 0)).into()).ok()?;
    socket.connect_timeout(&address.into(), SOON).ok()?;
    socket.set_nonblocking(true).ok()?;
    Some(socket.into())
}

/// Reads what is there. None: nothing yet.
fn heard(stream: &mut TcpStream) -> Option<usize> {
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

/// Whoever can reach the port of the numbers, without a token, took the node out of its cluster: one thread made the
/// pages and told the other members that it lives.
#[test]
fn node_stays_in_its_cluster_while_two_hundred_connections_ask_for_its_numbers() {
    const LASTS: Duration = Duration::from_secs(12);
    let mut cluster = Cluster::start(Shape::SMALL);
    let address = cluster.ports.http(0);
    let crowd = Crowd::start(200, Duration::from_millis(100), move |connection| {
        let stream = match connection {
            Some(stream) => stream,
            None => match connect_from([127, 0, 0, 1], address) {
                Some(mut stream) => {
                    let asked = stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
                    asked.expect("a new connection has room for a line");
                    connection.insert(stream)
                }
                None => return false,
            },
        };
        let answered = heard(stream).is_some();
        if answered && stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").is_err() {
            *connection = None;
        }
        answered
    });
    crowd.was_answered(200);
    let (began, mut slowest, mut written) = (Instant::now(), Duration::ZERO, 0);
    while began.elapsed() < LASTS {
        let asked = Instant::now();
        let target = format!("{}?w=3", item("crowd", &written.to_string()));
        put_soon(cluster.ports.http(1), &target, b"value").expect("the node takes part in writes");
        put_soon(address, &target, b"value").expect("and takes some itself");
        written += 2;
        slowest = slowest.max(asked.elapsed());
    }
    let answers = crowd.answers.load(Ordering::Relaxed);
    println!("{answers} times the numbers beside {written} writes, the slowest two of which took {slowest:?}");
    for other in [1, 2] {
        let log = cluster.nodes[other].log();
        assert!(!log.contains("member unreachable"), "n{} lost it:\n{log}", other + 1);
    }
    drop(crowd);
    cluster.run_still(&[0, 1, 2]);
}

/// A program whose line is just fast enough had all memory for values, and whoever wrote beside it was refused.
#[test]
fn four_hundred_slow_uploads_of_one_client_do_not_refuse_the_writes_of_others() {
    const BYTES: usize = 1024 * 1024;
    let cluster = Cluster::start(Shape::SMALL);
    let address = cluster.ports.http(0);
    let before = cluster.door(0).metric("quorate_requests_refused_total");
    // 16 KiB in 210 ms are 78 KiB a second.
    let crowd = Crowd::start(400, Duration::from_millis(210), move |connection| {
        let Some(stream) = connection else {
            *connection = connect_from([127, 0, 0, 2], address);
            if let Some(stream) = connection {
                let begun = stream.write_all(&put(&item("crowd", "slow"), BYTES, &[]));
                begun.expect("a new connection has room for a head");
            }
            return false;
        };
        let is_over =
            heard(stream).is_some() || matches!(stream.write(&[7; 16 * 1024]), Err(e) if e.kind() != WouldBlock);
        if is_over {
            *connection = None;
        }
        is_over
    });
    // There is no memory left once one of them is told so.
    crowd.was_answered(1);
    let (mut slowest, mut failures) = (Duration::ZERO, Vec::new());
    for number in 0..10 {
        let began = Instant::now();
        let target = item("crowd", &format!("other {number}"));
        failures.extend(put_soon(address, &target, &vec![7; 600_000]).err());
        slowest = slowest.max(began.elapsed());
    }
    let refused = cluster.door(0).metric("quorate_requests_refused_total") - before;
    println!(
        "{} of 10 writes failed, the slowest took {slowest:?}; the node counts {refused} refusals",
        failures.len()
    );
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(refused > 0.0, "an operator sees that requests are refused");
    drop(crowd);
}

/// A node of 89 MiB took 350: a hundred strangers with a few bytes a second each could have the system end it.
#[test]
fn headers_that_nine_hundred_strangers_leave_unfinished_pin_a_bounded_memory() {
    const STRANGERS: usize = 900;
    const BYTES: usize = 190_000;
    const GROWS_MAX: u64 = 120 * 1024 * 1024;
    let cluster = Cluster::start(Shape::SMALL);
    let address = cluster.ports.http(0);
    open_many_files();
    let before = cluster.nodes[0].resident_bytes();
    let head = [b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Filler: ".to_vec(), vec![b'x'; BYTES]].concat();
    let mut strangers: Vec<(TcpStream, usize)> =
        (0..STRANGERS).map(|_| (connect_from([127, 0, 0, 1], address).expect("a stranger can connect"), 0)).collect();
    let (mut refused, mut most) = (0, 0);
    until("each stranger has said all, or was refused", || {
        strangers.retain_mut(|(stream, said)| {
            if heard(stream).is_some() {
                refused += 1;
                return false;
            }
            *said += stream.write(&head[*said..]).unwrap_or_default();
            true
        });
        most = most.max(cluster.nodes[0].resident_bytes());
        let grown = most.saturating_sub(before);
        assert!(grown < GROWS_MAX, "{grown} bytes more than the {before} before, with {refused} refused");
        let waiting = strangers.iter().filter(|(_, said)| *said < head.len()).count();
        if waiting == 0 && refused > STRANGERS / 2 { Ok(()) } else { Err(format!("{waiting} wait, {refused} refused")) }
    });
    println!("{refused} of {STRANGERS} refused; {} MiB more than before", most.saturating_sub(before) >> 20);
    put_soon(address, &item("crowd", "key"), b"value").expect("others are served");
    drop(strangers);
}
