//! Ports that nobody else uses, for the nodes of one local cluster.
//!
//! A block of a hundred is taken by listening on the last of them: the operating system gives it to one process, and
//! takes it back however that process ends. The blocks lie below the range from which it chooses ports by itself. The
//! tests of real processes take theirs here too, so that runs beside each other do not meet.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// First port of the first block.
const FIRST_PORT: u16 = 20_000;
/// Ports of a block.
const BLOCK_SIZE: u16 = 100;
/// Blocks: up to port 32,000, below Linux's 32,768.
const BLOCK_COUNT: u16 = 120;
/// HTTP port of node i is this far above the block's first, plus i: as `quorate dev` has it.
const HTTP_OFFSET: u16 = 80;
/// Between the control ports of two nodes: up to nine shards.
const NODE_STRIDE: u16 = 10;
/// The most nodes for which a block has room.
pub(super) const NODES_MAX: u16 = 7;
const _: () = assert!(NODES_MAX * NODE_STRIDE < HTTP_OFFSET);
const _: () = assert!(HTTP_OFFSET + NODES_MAX < BLOCK_SIZE);

/// A hundred ports in a row; given back when dropped.
#[derive(Debug)]
pub struct PortBlock {
    first: u16,
    /// Dropping it frees the block; a field for that only.
    _guard: TcpListener,
}

impl PortBlock {
    /// Takes a block, beginning the search somewhere else in each process; `None` when none is free.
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

    /// The first port, for `quorate dev --base-port`.
    #[must_use]
    pub const fn first(&self) -> u16 {
        self.first
    }

    /// The control address of a node, from 0; its shards' ports follow.
    ///
    /// # Panics
    /// When a block has no room for so many nodes.
    #[must_use]
    pub fn control(&self, node: usize) -> SocketAddr {
        address(self.first + node_index(node) * NODE_STRIDE)
    }

    /// The HTTP address of a node.
    ///
    /// # Panics
    /// When a block has no room for so many nodes.
    #[must_use]
    pub fn http(&self, node: usize) -> SocketAddr {
        address(self.first + HTTP_OFFSET + node_index(node))
    }
}

fn node_index(node: usize) -> u16 {
    let index = u16::try_from(node).ok().filter(|node| *node < NODES_MAX);
    index.expect("a block has room for seven nodes")
}

fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_do_not_overlap_and_are_given_back() {
        let (a, b) = (PortBlock::reserve().expect("a free block"), PortBlock::reserve().expect("another"));
        assert_ne!(a.first, b.first);
        assert!(UdpSocket::bind(a.control(0)).is_ok(), "a block is taken, its ports are free");
        assert_eq!(b.http(1).port() - b.control(0).port(), HTTP_OFFSET + 1);
        let first = a.first;
        drop(a);
        assert!(TcpListener::bind(address(first + BLOCK_SIZE - 1)).is_ok());
    }
}
