//! Options under which an attempt of a write often arrives after another one was acknowledged and replaced.
//!
//! This needs several conditions that independent draws rarely combine: few keys, a short recent-writes log, and faults
//! that delay or strand an attempt while another one succeeds.

use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::http::HttpOptions;

/// The share of simulation seeds that are tuned to deliver write attempts very late, in parts per million.
const SHARE: u32 = 200_000;
/// The share of all seeds that have HTTP clients, in parts per million.
const HTTP_SHARE: u32 = 200_000;

/// The faults after which a node executes requests that their clients have long since retried elsewhere.
pub(crate) const HTTP_FAULTS: [Fault; 3] = [Fault::Freeze, Fault::Isolate, Fault::Disconnect];

/// Tunes the options of some seeds for late attempts. The nodes, quorums and network are unchanged.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "delayed attempts");
    let is_plain = options.bug.is_none();
    if overrides.retries || is_plain && SimRng::new(options.seed, "HTTP seeds").chance(HTTP_SHARE) {
        add_http_clients(options);
    } else if is_plain && rng.chance(SHARE) {
        delay_strict_overwrites(options, &mut rng);
    }
}

/// Makes the clients use HTTP, and adds faults that outlast their timeouts.
pub(crate) fn add_http_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "HTTP options");
    options.log_bytes_max = rng.pick(&[2_000, options.log_bytes_max]);
    options.partitions = 8;
    let load = &mut options.load;
    load.http = Some(HttpOptions::generate(&mut rng));
    (load.blind_writers, load.deleters) = (load.blind_writers.max(2), load.deleters.max(1));
    load.overwrite = rng.pick(&[500_000, 1_000_000]);
    load.sloppy = rng.pick(&[0, 500_000, 1_000_000, 1_000_000]);
    load.keys = load.keys.clamp(10, 40);
    (load.think_us_max, load.batch_max) = (30_000, load.batch_max.min(8));
    (load.budget_ms_min, load.budget_ms_max) = rng.pick(&[(50, 200), (200, 400)]);
    load.attempts_max = 4;
    let nemesis = &mut options.nemesis;
    (nemesis.interval_ms, nemesis.duration_ms_max) = rng.pick(&[(300, 1_500), (1_000, 3_000)]);
    nemesis.clock_skew_ms_max = rng.pick(&[0, nemesis.clock_skew_ms_max]);
    if rng.chance(500_000) {
        nemesis.kinds.clear();
    }
    nemesis.kinds.extend([rng.pick(&HTTP_FAULTS), rng.pick(&HTTP_FAULTS)]);
    nemesis.kinds.sort_unstable();
    nemesis.kinds.dedup();
}

/// Makes attempts of strict overwrites arrive after the replicas have dropped those writes from their logs.
fn delay_strict_overwrites(options: &mut SimOptions, rng: &mut SimRng) {
    // Enough for a few entries per partition. A server's log is overrun in the same way by a second of heavy load.
    options.log_bytes_max = rng.pick(&[2_000, 6_000]);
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
