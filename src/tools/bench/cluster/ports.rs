//! Port reservation for local clusters.
//!
//! A process reserves a block of 100 ports by listening on the last one. The operating system grants that port to only
//! one process and releases it however the process exits. The blocks are below the ephemeral port range. Integration
//! tests use the same mechanism, so concurrent tests and benchmarks do not collide.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// The lowest port that local clusters use.
const FIRST_PORT: u16 = 20_000;
/// Number of consecutive ports reserved per cluster.
const BLOCK_SIZE: u16 = 100;
/// Number of port ranges that local clusters can reserve. The last range ends at 32,000, below Linux's ephemeral range,
/// which starts at 32,768.
const BLOCK_COUNT: u16 = 120;
/// Offset of the first node's HTTP port from the first port reserved for a local cluster, as in `quorate dev`.
const HTTP_OFFSET: u16 = 80;
/// Distance between the control ports of consecutive nodes, which leaves ports for nine shards each.
const NODE_STRIDE: u16 = 10;
/// Maximum number of nodes that fit in the port range reserved for one local cluster.
const NODES_MAX: u16 = 7;
const _: () = assert!(NODES_MAX * NODE_STRIDE < HTTP_OFFSET);
const _: () = assert!(HTTP_OFFSET + NODES_MAX < BLOCK_SIZE);

/// A reservation of 100 consecutive ports that keeps local clusters from colliding with each other. It is released on
/// drop.
#[derive(Debug)]
pub struct PortBlock {
    first: u16,
    /// The listener that holds the port reservation until it is dropped.
    _guard: TcpListener,
}

impl PortBlock {
    /// Reserves a free block of ports, or returns `None` if there is none. The search starts at an offset derived from
    /// the process ID.
    #[must_use]
    pub fn reserve() -> Option<Self> {
        let start = u16::try_from(std::process::id() % u32::from(BLOCK_COUNT)).unwrap_or(0);
        let blocks = (0..BLOCK_COUNT).map(|block| FIRST_PORT + (start + block) % BLOCK_COUNT * BLOCK_SIZE);
        let mut free = blocks.filter_map(|first| {
            let guard = TcpListener::bind(address(first + BLOCK_SIZE - 1)).ok()?;
            let ports = Self { first, _guard: guard };
            ports.are_free().then_some(ports)
        });
        free.next()
    }

    fn are_free(&self) -> bool {
        let udp = (0..HTTP_OFFSET).all(|port| UdpSocket::bind(address(self.first + port)).is_ok());
        udp && (0..NODES_MAX).all(|port| TcpListener::bind(address(self.first + HTTP_OFFSET + port)).is_ok())
    }

    /// Returns the first reserved port, as expected by `quorate dev --base-port`.
    #[must_use]
    pub const fn first(&self) -> u16 {
        self.first
    }

    /// Returns the control address of the node with the given zero-based index. Its shards use the following ports.
    ///
    /// # Panics
    /// Panics if `node` is 7 or more.
    #[must_use]
    pub fn control(&self, node: usize) -> SocketAddr {
        address(self.first + node_index(node) * NODE_STRIDE)
    }

    /// Returns the HTTP address of the node with the given zero-based index.
    ///
    /// # Panics
    /// Panics if `node` is 7 or more.
    #[must_use]
    pub fn http(&self, node: usize) -> SocketAddr {
        address(self.first + HTTP_OFFSET + node_index(node))
    }
}

fn node_index(node: usize) -> u16 {
    let index = u16::try_from(node).ok().filter(|node| *node < NODES_MAX);
    index.expect("a port block fits at most seven nodes")
}

fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn blocks_do_not_overlap_and_are_released_on_drop() {
        let a = PortBlock::reserve().expect("a free block");
        let b = PortBlock::reserve().expect("another");
        assert_ne!(a.first, b.first);
        assert!(UdpSocket::bind(a.control(0)).is_ok(), "the ports of a reserved block can be bound");
        assert_eq!(b.http(1).port() - b.control(0).port(), HTTP_OFFSET + 1);
        let first = a.first;
        drop(a);
        // Another test can reserve the block, or start a process that inherits the listener for a moment.
        let deadline = Instant::now() + Duration::from_mins(1);
        while let Err(error) = TcpListener::bind(address(first + BLOCK_SIZE - 1)) {
            assert!(Instant::now() < deadline, "the block stays reserved: {error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
