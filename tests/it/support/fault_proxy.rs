//! A UDP proxy that carries all packets between nodes and can drop or delay them.
//!
//! Each node listens on its real ports but advertises the proxy's *front* ports with `advertise = "<front>"`. The shard
//! ports in its `Hello` and in the roster derive from that address, so peers and clients know only front ports.
//!
//! ```text
//!   n1 (real a) --> front of n2 --> upstream (a to n2) --> n2 (real b)        faults of n1 -> n2 apply
//!   n1 (real a) <-- front of n2 <-- upstream (a to n2) <-- n2 (real b)        faults of n2 -> n1 apply
//! ```
//!
//! The proxy identifies a sender by its source port. An unknown port belongs to a client, which is assigned to the side
//! last set with [`FaultProxy::set_client_side`]. Each pair of source port and front has its own *upstream* socket, so
//! n2 sees a distinct address for each sender, and that address survives restarts of either node.
//!
//! Each socket has a thread that blocks in `recv_from`. At shutdown, it is woken by an empty packet, which QUIC never
//! sends. One more thread sends the delayed packets.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use socket2::SockRef;
use xxhash_rust::xxh3::xxh3_64;

/// The source or destination of a proxied packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProxyPeer {
    /// The node with this zero-based index.
    Node(usize),
    /// All clients on this side of a network partition.
    Clients(u8),
}

/// The packet loss and delay applied to one direction of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LinkFault {
    /// The number of packets dropped per thousand. 1,000 blocks the link.
    pub(crate) loss_per_mille: u16,
    /// The latency added to each packet.
    pub(crate) delay: Duration,
}

impl LinkFault {
    /// A fault that drops every packet.
    pub(crate) const CUT: Self = Self { loss_per_mille: 1000, delay: Duration::ZERO };
}

/// A node's real and advertised port ranges. Each has the control port first, followed by the shard ports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodePorts {
    /// The control address on which the node listens.
    pub(crate) real: SocketAddr,
    /// The control address that the node advertises, on which the proxy listens.
    pub(crate) advertised: SocketAddr,
    /// The number of ports, including the control port.
    pub(crate) ports: u16,
}

/// A UDP proxy that injects network faults into a test cluster. Dropping it stops its threads.
#[derive(Debug)]
pub(crate) struct FaultProxy {
    state: Arc<ProxyState>,
    fronts: Vec<SocketAddr>,
    threads: Vec<JoinHandle<()>>,
}

/// The size of the receive buffer, which fits any UDP datagram.
const PACKET_BYTES_MAX: usize = 64 * 1024;
/// The socket buffer size, equal to that of the nodes. The kernel's default of 208 KiB would drop packets in bursts
/// even without an injected fault.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug, Default)]
struct ProxyState {
    rules: Mutex<BTreeMap<(ProxyPeer, ProxyPeer), LinkFault>>,
    stats: Mutex<BTreeMap<(ProxyPeer, ProxyPeer), PacketStats>>,
    /// The node index for each real address.
    nodes: BTreeMap<SocketAddr, usize>,
    clients: Mutex<BTreeMap<SocketAddr, ProxyPeer>>,
    next_client: Mutex<Option<ProxyPeer>>,
    upstreams: Mutex<BTreeMap<(SocketAddr, SocketAddr), Upstream>>,
    /// The delayed packets by the time at which they are due.
    delayed: Mutex<BTreeMap<Instant, Vec<DelayedPacket>>>,
    changed: Condvar,
    draws: AtomicU64,
    stopping: AtomicBool,
}

#[derive(Debug, Default, Clone, Copy)]
struct PacketStats {
    passed: u64,
    lost: u64,
}

/// The socket and thread that relay packets between one sender and one real port of a node.
#[derive(Debug)]
struct Upstream {
    socket: Arc<UdpSocket>,
    thread: JoinHandle<()>,
}

/// A packet that is queued for later delivery.
#[derive(Debug)]
struct DelayedPacket {
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    packet: Vec<u8>,
}

impl FaultProxy {
    /// Opens the front ports of all nodes. Initially no link has a fault, and unknown senders are `Clients(0)`.
    pub(crate) fn start(nodes: &[NodePorts]) -> Self {
        let mut state = ProxyState::default();
        let (mut fronts, mut addresses) = (Vec::new(), Vec::new());
        for (node, ports) in nodes.iter().enumerate() {
            for slot in 0..ports.ports {
                let real = SocketAddr::new(ports.real.ip(), ports.real.port() + slot);
                let front = SocketAddr::new(ports.advertised.ip(), ports.advertised.port() + slot);
                state.nodes.insert(real, node);
                addresses.push(front);
                fronts.push((node, real, Arc::new(open(front).expect("the port is reserved"))));
            }
        }
        let state = Arc::new(state);
        let mut threads = Vec::new();
        for (node, real, front) in fronts {
            let state = state.clone();
            threads.push(spawn("front", move || serve_front(&state, node, real, &front)));
        }
        let delay_state = state.clone();
        threads.push(spawn("delay", move || serve_delayed(&delay_state)));
        Self { state, fronts: addresses, threads }
    }

    /// Assigns clients that send their first packet after this call to `side`. Clients must connect one at a time.
    pub(crate) fn set_client_side(&self, side: u8) {
        *self.state.next_client.lock() = Some(ProxyPeer::Clients(side));
    }

    /// Sets the fault of one direction of a link. The reverse direction is unaffected.
    pub(crate) fn set_fault(&self, from: ProxyPeer, to: ProxyPeer, fault: LinkFault) {
        self.state.rules.lock().insert((from, to), fault);
    }

    /// Drops all packets between two groups, in both directions.
    pub(crate) fn cut(&self, one: &[ProxyPeer], other: &[ProxyPeer]) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Drops all packets from the group `from` to the group `to`.
    pub(crate) fn cut_one_way(&self, from: &[ProxyPeer], to: &[ProxyPeer]) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
            self.set_fault(from, to, LinkFault::CUT);
        }
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        self.state.rules.lock().clear();
    }

    /// Formats the number of forwarded and dropped packets per link, for failure messages.
    pub(crate) fn report(&self) -> String {
        let mut text = String::new();
        for ((from, to), PacketStats { passed, lost }) in self.state.stats.lock().iter() {
            writeln!(text, "{from:?} -> {to:?}: {passed} passed, {lost} lost")
                .expect("writing to a String cannot fail");
        }
        text
    }

    /// Returns the number of packets dropped so far in one direction of a link.
    pub(crate) fn lost(&self, from: ProxyPeer, to: ProxyPeer) -> u64 {
        self.state.stats.lock().get(&(from, to)).map_or(0, |stats| stats.lost)
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.state.stopping.store(true, Ordering::SeqCst);
        // Notify under the lock so that the delay thread cannot miss the wakeup between checking the flag and waiting.
        let guard = self.state.delayed.lock();
        self.state.changed.notify_all();
        drop(guard);
        self.fronts.iter().copied().for_each(wake);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().expect("a thread of the proxy does not panic");
        }
        for Upstream { socket, thread } in std::mem::take(&mut *self.state.upstreams.lock()).into_values() {
            wake(socket.local_addr().expect("an open socket has an address"));
            thread.join().expect("a thread of the proxy does not panic");
        }
    }
}

/// Sends an empty packet to unblock the thread that receives on `address`.
fn wake(address: SocketAddr) {
    let waker = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to bind a UDP port");
    waker.send_to(&[], address).expect("failed to send the wakeup packet");
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    thread::Builder::new()
        .name(format!("proxy-{name}"))
        .stack_size(256 * 1024)
        .spawn(run)
        .expect("failed to spawn a thread")
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    Ok(socket)
}

/// Returns the next packet, or `None` at shutdown. Ignores socket errors, which only indicate that a node is down and
/// its port is closed.
fn receive<'a>(state: &ProxyState, socket: &UdpSocket, buffer: &'a mut [u8]) -> Option<(&'a [u8], SocketAddr)> {
    loop {
        let received = socket.recv_from(buffer);
        if state.stopping.load(Ordering::SeqCst) {
            return None;
        }
        if let Ok((length, from)) = received
            && length > 0
        {
            return Some((&buffer[..length], from));
        }
    }
}

/// Forwards the packets that arrive at a front port to the node, each through its sender's upstream socket.
fn serve_front(state: &Arc<ProxyState>, node: usize, real: SocketAddr, front: &Arc<UdpSocket>) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    // A local cache, so that each sender is resolved only once.
    let mut known: BTreeMap<SocketAddr, (ProxyPeer, Arc<UdpSocket>)> = BTreeMap::new();
    while let Some((packet, from)) = receive(state, front, &mut buffer) {
        let (peer, upstream) = known.entry(from).or_insert_with(|| {
            let peer = state.peer(from);
            (peer, state.open_upstream(from, peer, node, real, front))
        });
        state.forward((*peer, ProxyPeer::Node(node)), upstream, real, packet);
    }
}

/// Forwards a node's packets back to one sender, through the front port that the sender addressed.
fn serve_upstream(
    state: &ProxyState,
    (node, to): (ProxyPeer, ProxyPeer),
    sender: SocketAddr,
    upstream: &UdpSocket,
    front: &Arc<UdpSocket>,
) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    while let Some((packet, _)) = receive(state, upstream, &mut buffer) {
        state.forward((node, to), front, sender, packet);
    }
}

fn serve_delayed(state: &ProxyState) {
    let mut delayed = state.delayed.lock();
    while !state.stopping.load(Ordering::SeqCst) {
        let now = Instant::now();
        let wait = match delayed.first_entry() {
            Some(first) if *first.key() <= now => {
                first.remove().iter().for_each(|due| send(&due.socket, due.to, &due.packet));
                continue;
            }
            Some(first) => *first.key() - now,
            None => Duration::from_secs(60),
        };
        state.changed.wait_for(&mut delayed, wait);
    }
}

/// Sends a packet. A send error is treated as packet loss.
fn send(socket: &UdpSocket, to: SocketAddr, packet: &[u8]) {
    socket.send_to(packet, to).map_or_default(drop);
}

impl ProxyState {
    fn peer(&self, from: SocketAddr) -> ProxyPeer {
        if let Some(node) = self.nodes.get(&from) {
            return ProxyPeer::Node(*node);
        }
        let next = self.next_client.lock().unwrap_or(ProxyPeer::Clients(0));
        *self.clients.lock().entry(from).or_insert(next)
    }

    fn open_upstream(
        self: &Arc<Self>,
        from: SocketAddr,
        peer: ProxyPeer,
        node: usize,
        real: SocketAddr,
        front: &Arc<UdpSocket>,
    ) -> Arc<UdpSocket> {
        let socket = Arc::new(open((Ipv4Addr::LOCALHOST, 0).into()).expect("failed to bind a UDP port"));
        let (state, upstream, front) = (self.clone(), socket.clone(), front.clone());
        let link = (ProxyPeer::Node(node), peer);
        let thread = spawn("upstream", move || serve_upstream(&state, link, from, &upstream, &front));
        let old = self.upstreams.lock().insert((from, real), Upstream { socket: socket.clone(), thread });
        assert!(old.is_none(), "a front opens one upstream socket per sender");
        socket
    }

    /// Sends, delays or drops a packet according to the link's fault.
    fn forward(&self, link: (ProxyPeer, ProxyPeer), socket: &Arc<UdpSocket>, to: SocketAddr, packet: &[u8]) {
        let fault = self.rules.lock().get(&link).copied().unwrap_or_default();
        let is_lost = fault.loss_per_mille > 0 && self.random_per_mille() < u64::from(fault.loss_per_mille);
        let mut stats = self.stats.lock();
        let stats = stats.entry(link).or_default();
        if is_lost {
            stats.lost += 1;
            return;
        }
        stats.passed += 1;
        if fault.delay.is_zero() {
            send(socket, to, packet);
            return;
        }
        let due = Instant::now() + fault.delay;
        let packet = DelayedPacket { socket: socket.clone(), to, packet: packet.to_vec() };
        self.delayed.lock().entry(due).or_default().push(packet);
        self.changed.notify_one();
    }

    /// Returns a uniformly distributed number from 0 to 999.
    fn random_per_mille(&self) -> u64 {
        xxh3_64(&self.draws.fetch_add(1, Ordering::Relaxed).to_le_bytes()) % 1000
    }
}

#[test]
#[ignore = "system"]
fn proxy_identifies_senders_and_applies_faults_per_direction() {
    let ports = quorate_bench::cluster::PortBlock::reserve().expect("failed to reserve ports");
    let real = [0, 1].map(|node| UdpSocket::bind(ports.control(node)).expect("the port is reserved"));
    let nodes =
        [0, 1].map(|node| NodePorts { real: ports.control(node), advertised: ports.control(node + 2), ports: 1 });
    let proxy = FaultProxy::start(&nodes);
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to bind a UDP port");
    for socket in real.iter().chain([&client]) {
        socket.set_read_timeout(Some(Duration::from_secs(10))).expect("the timeout is nonzero");
    }
    let recv = |socket: &UdpSocket| {
        let mut buffer = [0; 64];
        let (length, from) = socket.recv_from(&mut buffer).expect("a packet arrives within ten seconds");
        (String::from_utf8_lossy(&buffer[..length]).into_owned(), from)
    };
    // The reply comes from the address to which the request was sent.
    real[0].send_to(b"request", nodes[1].advertised).expect("failed to send");
    let (request, upstream) = recv(&real[1]);
    assert_eq!(request, "request");
    real[1].send_to(b"reply", upstream).expect("failed to send");
    assert_eq!(recv(&real[0]), ("reply".to_owned(), nodes[1].advertised));

    // A one-way cut does not affect the reverse direction. A client gets the fault of its side.
    let (first, second) = (ProxyPeer::Node(0), ProxyPeer::Node(1));
    proxy.cut_one_way(&[first], &[second]);
    proxy.set_client_side(7);
    proxy.set_fault(ProxyPeer::Clients(7), second, LinkFault { loss_per_mille: 0, delay: Duration::from_millis(50) });
    real[0].send_to(b"lost", nodes[1].advertised).expect("failed to send");
    let started = Instant::now();
    client.send_to(b"from a client", nodes[1].advertised).expect("failed to send");
    assert_eq!(recv(&real[1]).0, "from a client", "the dropped packet must not arrive");
    assert!(started.elapsed() >= Duration::from_millis(50), "{:?}", started.elapsed());
    real[1].send_to(b"the other way", nodes[0].advertised).expect("failed to send");
    assert_eq!(recv(&real[0]).0, "the other way");
    crate::wait_for("the packet is counted as lost", || match proxy.lost(first, second) {
        1 => Ok(()),
        lost => Err(format!("{lost} lost\n{}", proxy.report())),
    });
    proxy.heal();
    real[0].send_to(b"again", nodes[1].advertised).expect("failed to send");
    assert_eq!(recv(&real[1]), ("again".to_owned(), upstream), "a sender keeps its upstream address");
}
