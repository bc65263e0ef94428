//! The slow-request log. The shard collects the timings and limits the rate of entries.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_protocol::view::View;
use quorate_shard::{PeerTiming, SlowRequest};

/// Logs the timing breakdown of a slow request. The key is logged only as a hash, which `quorate key inspect` shows for
/// a known key.
pub(crate) fn log(view: &View, slow: &SlowRequest) {
    let SlowRequest { verb, table, hash, partition, correlation: request, write_id, failure, suppressed, .. } = slow;
    let outcome = failure.map_or("ok", |code| code.as_str());
    let write_id = write_id.map(|id| id.to_string());
    let suppressed = Some(*suppressed).filter(|count| *count > 0);
    // HTTP requests have no correlation ID.
    let request = (*request != 0).then(|| format!("{request:016x}"));
    let peers = format_peers(view, &slow.peers);
    tracing::warn!(
        kind = verb.as_str(),
        outcome,
        elapsed_ms = millis(slow.elapsed),
        queued_ms = millis(slow.queued),
        local_read_ms = slow.local_read.map(millis),
        peers = peers.as_deref(),
        local_write_ms = slow.local_write.map(millis),
        table = table.as_str(),
        hash = %format_args!("{:016x}", hash.to_bits()),
        %partition,
        request,
        write_id,
        suppressed,
        "slow request"
    );
}

/// Formats each replica's timing in milliseconds since the request arrived, such as `n2 sent at 0.2 replied at 410.3,
/// n3 sent at 0.2 no reply, n4 not queried`.
fn format_peers(view: &View, peers: &[PeerTiming]) -> Option<String> {
    let mut text = String::new();
    for PeerTiming { peer, sent, replied } in peers {
        let comma = if text.is_empty() { "" } else { ", " };
        let name = view.name_of(*peer);
        match (sent, replied) {
            (None, _) => write!(text, "{comma}{name} not queried"),
            (Some(sent), None) => write!(text, "{comma}{name} sent at {} no reply", millis(*sent)),
            (Some(sent), Some(replied)) => {
                write!(text, "{comma}{name} sent at {} replied at {}", millis(*sent), millis(*replied))
            }
        }
        .expect("writing to a String cannot fail");
    }
    (!text.is_empty()).then_some(text)
}

/// Converts a duration to milliseconds, rounded to one decimal place.
fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn milliseconds_are_rounded_to_a_tenth() {
        assert_eq!(millis(Duration::from_micros(1_249)).to_string(), "1.2");
        assert_eq!(millis(Duration::from_secs(2)).to_string(), "2000");
        assert_eq!(millis(Duration::ZERO).to_string(), "0");
    }
}
