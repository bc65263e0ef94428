//! Options under which an attempt of a write often arrives after the recent-writes log has dropped that write.
//!
//! This needs several conditions that independent draws rarely combine: strict context-free writes to few keys, a short
//! recent-writes log, and faults that delay or strand an attempt while another one succeeds.

use crate::options::{Fault, SimOptions};
use crate::rng::SimRng;

/// The share of simulation seeds that are tuned to deliver write attempts very late, in parts per million.
const SHARE: u32 = 200_000;

/// Tunes the simulation options of some seeds so that an attempt of a write often arrives after replicas have dropped
/// that write from their deduplication log. The nodes, quorums and network are unchanged.
pub(crate) fn adjust_options(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "delayed attempts");
    if options.bug.is_some() || !rng.chance(SHARE) {
        return;
    }
    // Enough for a few entries. A server's log is overrun in the same way by a second of heavy load.
    options.log_bytes_max = rng.pick(&[200, 600]);
    options.partitions = 8;
    let load = &mut options.load;
    (load.sloppy, load.reused_ids, load.overwrite) = (0, 0, 1_000_000);
    (load.blind_writers, load.deleters) = (load.blind_writers.max(2), load.deleters.max(1));
    load.keys = load.keys.min(10);
    // The load has to outlast several faults, and a forwarding node needs the time to try a second owner.
    (load.think_us_max, load.batch_max) = (30_000, 1);
    (load.budget_ms_min, load.budget_ms_max) = (300, 1_000);
    load.late_retries = rng.pick(&[0, 0, load.late_retries]);
    // With one attempt, only forwarding nodes repeat a write.
    load.attempts_max = rng.pick(&[1, 4, 4]);
    let nemesis = &mut options.nemesis;
    (nemesis.interval_ms, nemesis.duration_ms_max) = rng.pick(&[(100, 500), (300, 1_500)]);
    nemesis.clock_skew_ms_max = rng.pick(&[0, nemesis.clock_skew_ms_max]);
    nemesis.pause_delays_arrival = true;
    if rng.chance(500_000) {
        nemesis.kinds.clear();
    }
    // A pause delays an attempt before it is executed. A network partition strands it on its coordinator afterward.
    nemesis.kinds.push(rng.pick(&[Fault::Pause, Fault::Partition]));
    nemesis.kinds.sort_unstable();
    nemesis.kinds.dedup();
}
