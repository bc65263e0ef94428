//! Offers in the simulator: the runs that have them, and the scenarios of their injected bugs.
//!
//! An offered version is first stored by a peer. The oracle therefore notes the sender of each offer, and holds that
//! node to the rules for a coordinator.

use quorate_protocol::types::Durability;
use quorate_protocol::version::ItemHeader;
use quorate_protocol::wire::{Frame, Kind, OfferRequest};
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::options::SimOptions;
use crate::scenarios::with_faults;
use crate::workload::models::options::{Model, add_clients};
use crate::workload::models::scripts::RecordScript;

/// The injected bugs of I54 (offers are checked).
pub(crate) const BUGS: [SimBug; 4] = [
    SimBug::Shard(InjectedBug::NoBasisCheck),
    SimBug::Shard(InjectedBug::StoreAtOnce),
    SimBug::Shard(InjectedBug::UpdateFromLocalCopy),
    SimBug::Shard(InjectedBug::KeepActorAfterOffer),
];

/// Returns whether the nodes of a run make offers. Those would bypass many bugs in pre-reads and merges, so a run with
/// any other injected bug has none.
pub(crate) fn are_enabled(options: &SimOptions) -> bool {
    options.bug.is_none_or(|bug| BUGS.contains(&bug))
}

/// Returns whether record updates start from guesses. In a third of the seeds, they read first.
pub(crate) fn are_updates_guessed(options: &SimOptions) -> bool {
    options.bug.map_or(!options.seed.is_multiple_of(3), |bug| BUGS.contains(&bug))
}

/// Tells the oracle that `node` has issued the dot in `frame`, if that is an offer.
pub(crate) fn record_sent(sim: &mut SimCluster, node: u16, frame: &Frame) {
    if frame.kind() == Some(Kind::Offer) {
        let offer = OfferRequest::decode(frame.body.clone()).expect("nodes send well-formed offers");
        let identity = sim.identity(node);
        sim.oracle.offerers.insert(offer.basis.dot, identity);
        if let Ok(basis) = ItemHeader::decode(&offer.basis.header) {
            sim.oracle.offer_bases.insert(offer.basis.dot, basis.item().clone());
        }
    }
}

/// Configures three owners that often miss a write, and few strict clients, so that most puts have no competitor.
pub(crate) fn expose(options: &mut SimOptions, bug: SimBug) {
    options.disable_faults();
    options.nodes = 3;
    options.initial_nodes = 3;
    options.shards = vec![1; 3];
    with_faults(options, &[], Durability::Os);
    options.files = None;
    options.nemesis.clock_skew_ms_max = 0;
    options.network.latency_us_min = 100;
    options.network.latency_us_max = 1_000;
    options.network.loss = if bug == SimBug::Shard(InjectedBug::KeepActorAfterOffer) { 400_000 } else { 150_000 };
    options.disk.read_us_max = 200;
    options.disk.async_read = 0;
    let load = &mut options.load;
    load.budget_ms_min = 1_000;
    load.budget_ms_max = 1_000;
    load.sloppy = 0;
    load.keys = 5;
    load.blind_writers = 4;
    load.overwrite = 700_000;
    load.late_retries = 0;
    load.batch_max = 1;
    load.http = None;
    if bug == SimBug::Shard(InjectedBug::UpdateFromLocalCopy) {
        add_clients(options);
        options.remove_ordinary_clients();
        options.load.budget_ms_min = 400;
        options.load.budget_ms_max = 400;
        let models = &mut options.load.models;
        models.models = vec![Model::Record];
        models.script = Some(RecordScript::RemovalAfterUpdate);
        models.clients = 4;
        models.duration_ms = 20_000;
        models.burst_interval_ms = 10;
        models.sloppy = 0;
        models.client_faults = 0;
    }
}
