//! The transport part of the baseline: an echo of frames over one QUIC connection.
//!
//! The client is a node's link, and the server is a session like a shard's. Each has its own thread, runtime and node
//! certificate. The costs therefore match those between two nodes: TLS, endpoint, flow control, segmentation offload,
//! streams and batching. Each reply triggers the next request, which keeps the number of frames in flight constant.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_pki::authority::{AUTHORITY_LIFETIME, LEAF_LIFETIME, random_cluster, random_node};
use quorate_pki::tls::{quic_client_config, quic_server_config};
use quorate_pki::{Authority, CertTime, Credentials, ExpectedNode, Identity, Role};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{BootGeneration, ClusterId, DiskId, NodeId};
use quorate_protocol::wire::{Frame, Header, Hello, Kind, PROTOCOL_VERSION};
use quorate_transport::{
    ConnectOptions, ConnectionPurpose, FrameSender, Link, LinkOptions, LinkOwner, Peer, SegmentationOffload,
    SessionOptions, StreamClass, TransportStats, accept, bind, client_config, server_config,
};
use tokio::sync::oneshot;

use super::error::BaselineError;
use super::frames::RoundTrip;
use crate::resource_usage::process_cpu_time;

/// The measured CPU cost and throughput of QUIC round trips.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct EchoCost {
    /// CPU time per round trip, summed over both ends, in microseconds.
    pub(super) cpu_us: f64,
    /// Round trips per second.
    pub(super) rate: f64,
}

/// The node ID and TLS credentials of one end of the QUIC echo benchmark.
struct EchoPeer {
    node: NodeId,
    credentials: Credentials,
}

/// Number of task polls between two I/O polls of the tokio runtime, as on a shard thread.
const EVENT_INTERVAL: u32 = 31;
/// Timeout for establishing the echo connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout that each request of the QUIC echo benchmark carries in its header, in milliseconds.
const BUDGET_MS: u32 = 2000;

/// Measures the CPU cost and throughput of QUIC by replaying the messages in `round_trips` with `frames` requests in
/// flight.
pub(super) fn measure(round_trips: &[RoundTrip], frames: usize, time: Duration) -> Result<EchoCost, BaselineError> {
    let ca = Authority::generate(random_cluster()?, AUTHORITY_LIFETIME, CertTime::now())?;
    let (accepting, connecting) = (new_peer(&ca, "accepting")?, new_peer(&ca, "connecting")?);
    let (node, cluster) = (accepting.node, ca.cluster());
    let responses: Vec<_> =
        round_trips.iter().map(|round_trip| (round_trip.request.0, round_trip.response.clone())).collect();
    let (address_tx, address_rx) = std::sync::mpsc::sync_channel(1);
    let (finish, finished) = oneshot::channel();
    let server_thread = thread::Builder::new()
        .name("echo".to_owned())
        .spawn(move || runtime()?.block_on(serve(&accepting, cluster, responses, &address_tx, finished)))
        .map_err(BaselineError::Thread)?;
    let measured = match address_rx.recv_timeout(CONNECT_TIMEOUT) {
        Ok(address) => {
            let run = run(&connecting, cluster, (node, address), round_trips, frames, time);
            runtime().and_then(|runtime| runtime.block_on(run))
        }
        Err(_) => Err(BaselineError::Echo("the echo server did not bind a port".to_owned())),
    };
    // Stop the server, unless it has already failed.
    drop(finish);
    let served = server_thread.join().map_err(|_| BaselineError::Echo("the echo server panicked".to_owned()))?;
    // If both ends failed, the server's error is the cause.
    served.and(measured)
}

fn new_peer(ca: &Authority, label: &str) -> Result<EchoPeer, BaselineError> {
    let node = random_node()?;
    let leaf = ca.issue(label, Role::Node(node), LEAF_LIFETIME, CertTime::now())?;
    Ok(EchoPeer { node, credentials: Credentials::from_leaf(ca, &leaf, CertTime::now())? })
}

fn runtime() -> Result<tokio::runtime::Runtime, BaselineError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .event_interval(EVENT_INTERVAL)
        .build()
        .map_err(BaselineError::Runtime)
}

fn hello(peer: &EchoPeer, cluster: ClusterId) -> Hello {
    Hello {
        version_min: PROTOCOL_VERSION,
        version_max: PROTOCOL_VERSION,
        cluster: Some(cluster),
        node: Some(peer.node),
        generation: BootGeneration::new(1),
        disk: DiskId::new(1),
        process: 1,
        shard_ports: Vec::new(),
        hash_seed: None,
    }
}

/// Runs the echo server until the client has finished.
async fn serve(
    peer: &EchoPeer,
    cluster: ClusterId,
    responses: Vec<(Kind, (Kind, Bytes))>,
    address_tx: &std::sync::mpsc::SyncSender<SocketAddr>,
    finished: oneshot::Receiver<()>,
) -> Result<(), BaselineError> {
    let config =
        server_config(quic_server_config(&peer.credentials)?, ConnectionPurpose::Data, SegmentationOffload::On);
    let endpoint = bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Some(config), None)?;
    let address = endpoint
        .local_addr()
        .map_err(|error| BaselineError::Echo(format!("cannot get the server's address: {error}")))?;
    address_tx.send(address).map_err(|_| BaselineError::Echo("the echo client exited before connecting".to_owned()))?;
    let incoming = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.accept()).await;
    let incoming = incoming
        .ok()
        .flatten()
        .ok_or_else(|| BaselineError::Echo("the echo client did not connect in time".to_owned()))?;
    let stats = Arc::new(TransportStats::default());
    let allow_all = |_: &Identity| Ok(());
    let session =
        accept(incoming, &hello(peer, cluster), &allow_all, SessionOptions::new(ConnectionPurpose::Data), &stats)
            .await?;
    let respond = move |_: &Peer, sender: &FrameSender, frame: Frame| {
        let found = responses.iter().find(|(request_kind, _)| frame.kind() == Some(*request_kind));
        let Some((_, (kind, body))) = found else { return };
        let header = Header::new(*kind, frame.header.correlation, 0, LayoutId::default());
        // A full or closed stream drops the reply, which the client sees as a stall.
        sender.try_send(Frame::new(header, body.clone()).to_bytes()).unwrap_or_default();
    };
    let serving = session.serve(None, stats, respond);
    tokio::select! {
        // The client reports why the session ended.
        _ = serving => {}
        _ = finished => {}
    }
    endpoint.close(0_u32.into(), b"done");
    Ok(())
}

/// Runs the echo client: connects, warms up, measures and disconnects.
async fn run(
    peer: &EchoPeer,
    cluster: ClusterId,
    (node, address): (NodeId, SocketAddr),
    round_trips: &[RoundTrip],
    frames: usize,
    time: Duration,
) -> Result<EchoCost, BaselineError> {
    let crypto = quic_client_config(&peer.credentials, ExpectedNode::Node(node))?;
    let connect_options = ConnectOptions {
        endpoint: bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), None, None)?,
        config: client_config(crypto, ConnectionPurpose::Data, SegmentationOffload::On),
        hello: hello(peer, cluster),
    };
    let client = Arc::new(EchoClient { round_trips: round_trips.to_vec(), ..EchoClient::default() });
    let link_options = LinkOptions {
        address: address.into(),
        node,
        session: SessionOptions::new(ConnectionPurpose::Data),
        seed: 1,
        gate: None,
        stats: Arc::new(TransportStats::default()),
    };
    let (link, link_task) = Link::new(
        link_options,
        EchoLink { connect_options: connect_options.clone(), client: Arc::clone(&client), frames },
    );
    if client.link.set(link.clone()).is_err() {
        return Err(BaselineError::Echo(
            "the echo client's connection was initialized twice in the QUIC benchmark; please report this bug"
                .to_owned(),
        ));
    }
    let link_task = tokio::spawn(link_task);
    let measured = measure_when_connected(&client, &link, time).await;
    link.stop();
    connect_options.endpoint.close(0_u32.into(), b"done");
    link_task.await.map_err(|error| BaselineError::Echo(error.to_string()))?;
    measured
}

async fn measure_when_connected(client: &EchoClient, link: &Link, time: Duration) -> Result<EchoCost, BaselineError> {
    let started_at = Instant::now();
    while !link.is_up() {
        if started_at.elapsed() > CONNECT_TIMEOUT {
            let reason = link.status().last_error.unwrap_or_else(|| "the first attempt timed out".to_owned());
            return Err(BaselineError::Echo(format!("cannot connect to the echo server: {reason}")));
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    tokio::time::sleep(time / 2).await;
    let (first, started_at, used) = (client.completed(), Instant::now(), process_cpu_time());
    tokio::time::sleep(time).await;
    let (count, elapsed, used) =
        (client.completed() - first, started_at.elapsed(), process_cpu_time().saturating_sub(used));
    if let Some(reason) = client.failure.lock().unwrap_or_else(PoisonError::into_inner).take() {
        return Err(BaselineError::Echo(reason));
    }
    if count == 0 {
        return Err(BaselineError::Echo("the echo server sent no replies".to_owned()));
    }
    let count = count as f64;
    Ok(EchoCost { cpu_us: used.as_secs_f64() * 1e6 / count, rate: count / elapsed.as_secs_f64() })
}

/// The client state of the QUIC echo benchmark: requests to send, counters and the first failure.
#[derive(Debug, Default)]
struct EchoClient {
    round_trips: Vec<RoundTrip>,
    link: OnceLock<Link>,
    sent: AtomicU64,
    completed: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl EchoClient {
    fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// Sends the next echo request, with its sequence number as the correlation ID.
    fn send_next(&self) {
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        let (Some(link), Some(round_trip)) = (self.link.get(), self.round_trip(number)) else { return };
        let (kind, body) = &round_trip.request;
        let class = if body.len() > BULK_FRAME_BYTES { StreamClass::Bulk } else { StreamClass::Normal };
        let header = Header::new(*kind, number, BUDGET_MS, LayoutId::default());
        if let Err(error) = link.send(class, Frame::new(header, body.clone()).to_bytes()) {
            self.fail(error.to_string());
        }
    }

    fn round_trip(&self, number: u64) -> Option<&RoundTrip> {
        let at = number.checked_rem(self.round_trips.len() as u64)?;
        self.round_trips.get(usize::try_from(at).ok()?)
    }

    fn handle_response(&self, frame: &Frame) {
        let expected = self
            .round_trip(frame.header.correlation)
            .map(|round_trip| (round_trip.response.0, round_trip.response.1.len()));
        if frame.kind().map(|kind| (kind, frame.body.len())) != expected {
            self.fail(format!("unexpected reply of kind {} and length {}", frame.header.kind, frame.body.len()));
        }
        self.completed.fetch_add(1, Ordering::Relaxed);
    }

    fn fail(&self, reason: String) {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(reason);
    }
}

/// The connection callbacks of the echo benchmark's client, which send a new request for each reply.
struct EchoLink {
    connect_options: ConnectOptions,
    client: Arc<EchoClient>,
    frames: usize,
}

impl LinkOwner for EchoLink {
    fn connect_options(&self) -> ConnectOptions {
        self.connect_options.clone()
    }

    fn on_up(&self, _: &Peer) {
        (0..self.frames).for_each(|_| self.client.send_next());
    }

    fn on_frame(&self, frame: Frame) {
        self.client.handle_response(&frame);
        self.client.send_next();
    }

    fn on_down(&self, reason: &str) {
        self.client.fail(format!("the connection was lost: {reason}"));
    }
}
