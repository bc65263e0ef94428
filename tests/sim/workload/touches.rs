//! The options and requests of the clients that touch items, and of those that restore them.

use bytes::Bytes;
use quorate_protocol::types::{Expiry, WallTime, WriteId};
use quorate_protocol::wire::WriteMode;

use super::requests::{new_write, new_write_id};
use super::sessions::OperationKind;
use crate::cluster::SimCluster;
use crate::options::{CLOCK_SKEW_MS_MAX_WITH_TTL, Overrides, SimOptions};
use crate::rng::SimRng;

/// Adds clients that touch and restore items to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "touches");
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 47, 5 | 7 | 12 | 18 | 26 | 28 | 31 | 33 | 35 | 36 | 39 | 40 | 41 | 45);
    let has_ordinary_load = options.load.operations > 0 && !options.sites.is_scripted() && !options.load.checks_latency;
    if !(has_ordinary_load && (overrides.touches || is_selected && has_no_overrides)) {
        return;
    }
    options.load.restorers = rng.pick(&[1, 1, 2]);
    if overrides.touches {
        options.nemesis.clock_skew_ms_max = options.nemesis.clock_skew_ms_max.min(CLOCK_SKEW_MS_MAX_WITH_TTL);
    }
    if options.nemesis.clock_skew_ms_max <= CLOCK_SKEW_MS_MAX_WITH_TTL {
        options.load.touchers = rng.pick(&[1, 3, 8]);
        options.load.expiring = rng.pick(&[100_000, 500_000, 900_000]);
    }
}

/// Creates a touch that makes an item permanent, or gives it an expiry that may already have passed.
pub(super) fn new_touch(sim: &mut SimCluster, session_idx: usize, item: usize) -> OperationKind {
    let ttl_ms = sim.ttl_rng.between(1, sim.options.load.ttl_ms_max);
    let at = |millis| Expiry::from_millis(millis).expect("the expiry time is in range");
    let expires_at = match sim.ttl_rng.below(10) {
        0 => at(sim.wall_clock() - ttl_ms),
        1..=3 => Expiry::EXPLICIT_NEVER,
        _ => at(sim.wall_clock() + ttl_ms),
    };
    let write_id = new_write_id(sim, session_idx);
    new_write(sim, item, WriteMode::Touch, write_id, Bytes::new(), Bytes::new(), expires_at)
}

/// Returns the expiry that a version gets from a touch with the expiry `requested`.
pub(crate) fn stored_expiry(requested: Expiry) -> Expiry {
    if requested == Expiry::EXPLICIT_NEVER { Expiry::NEVER } else { requested }
}

/// Returns the ID of a put by a restore that began up to a second ago.
pub(super) fn new_restore_id(sim: &mut SimCluster) -> WriteId {
    let start = sim.clock_range().latest.as_millis() - sim.workload.rng.pick(&[0, 0, 1_000]);
    WriteId::for_restore(WallTime::from_millis(start), sim.workload.rng.next_u64())
}
