//! Detection of unresponsive nodes, based on received packets instead of replies.
//!
//! A coordinator can be slow because other replicas are, but a stopped or partitioned node sends nothing, not even
//! acknowledgments. QUIC detects that only after its idle timeout of 12 s, which is too late for a request. A
//! connection that has received no packet since a request was sent is therefore *unresponsive* until one arrives.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum age of a connection's cached count of received packets. A packet that arrives after the count was cached
/// delays the detection of an unresponsive node by one check.
const SAMPLE_INTERVAL_MS: u64 = 5;

/// The received-packet counts of one connection, used to detect an unresponsive node.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The cached packet count, packed as `milliseconds u32 | packets u32`. Avoids locking the QUIC connection for
    /// every request.
    sample: AtomicU64,
    /// The connection's received-packet count when the node was marked unresponsive, plus one. Zero means that the node
    /// is not marked.
    unresponsive_at: AtomicU64,
}

impl Liveness {
    /// Returns a recent sample of the received-packet count. `now_ms` can come from any monotonic clock.
    pub(crate) fn packets(&self, now_ms: u64, packet_count: impl FnOnce() -> Option<u32>) -> u32 {
        let sample = self.sample.load(Ordering::Relaxed);
        let at = sample >> 32;
        let packets = u32::try_from(sample & LOW_32_BITS).expect("the value is masked to 32 bits");
        // The truncated clock wraps every 49 days, so an old sample can appear fresh. That affects only one request.
        if sample != 0 && (now_ms & LOW_32_BITS).wrapping_sub(at) < SAMPLE_INTERVAL_MS {
            return packets;
        }
        let packets = packet_count().unwrap_or_default();
        self.sample.store((now_ms & LOW_32_BITS) << 32 | u64::from(packets), Ordering::Relaxed);
        packets
    }

    /// Marks the node as unresponsive until the received-packet count differs from `packets`.
    pub(crate) fn mark_unresponsive(&self, packets: u32) {
        self.unresponsive_at.store(u64::from(packets) + 1, Ordering::Relaxed);
    }

    /// Returns whether the node was marked unresponsive and no packet has arrived since.
    pub(crate) fn is_unresponsive(&self, packet_count: impl FnOnce() -> Option<u32>) -> bool {
        let unresponsive_at = self.unresponsive_at.load(Ordering::Relaxed);
        if unresponsive_at == 0 {
            return false;
        }
        let unresponsive = packet_count().is_some_and(|packets| u64::from(packets) + 1 == unresponsive_at);
        if !unresponsive {
            self.unresponsive_at.store(0, Ordering::Relaxed);
        }
        unresponsive
    }
}

const LOW_32_BITS: u64 = u32::MAX as u64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_unresponsive_until_a_packet_arrives() {
        let liveness = Liveness::default();
        assert!(!liveness.is_unresponsive(|| Some(7)));
        liveness.mark_unresponsive(7);
        assert!(liveness.is_unresponsive(|| Some(7)));
        assert!(liveness.is_unresponsive(|| Some(7)));
        assert!(!liveness.is_unresponsive(|| Some(8)), "a packet arrived");
        assert!(!liveness.is_unresponsive(|| Some(7)), "the unresponsive mark stays cleared");
        liveness.mark_unresponsive(0);
        assert!(!liveness.is_unresponsive(|| None), "a closed connection does not count as unresponsive");
    }

    #[test]
    fn packet_count_is_cached_for_the_sample_interval() {
        let liveness = Liveness::default();
        assert_eq!(liveness.packets(100, || Some(1)), 1);
        assert_eq!(liveness.packets(100 + SAMPLE_INTERVAL_MS - 1, || panic!("sampled too early")), 1);
        assert_eq!(liveness.packets(100 + SAMPLE_INTERVAL_MS, || Some(2)), 2);
        assert_eq!(liveness.packets(LOW_32_BITS + 200, || Some(3)), 3);
    }
}
