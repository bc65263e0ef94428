//! Measures the traffic and metadata size of adding nodes to a large cluster that holds no data.
//!
//! ```text
//! nodes       copies  metadata  configs  frames/s  gossip/s   time
//!  10 -> 11     1117      24 K    103 K  39,074 B     260 B   31 s
//! 100 -> 101     121      28 K    103 K   3,209 B      72 B    5 s
//! 100 -> 200    6100      36 K    104 K  38,128 B      74 B    6 s
//! ```
//!
//! Measured on 2026-12-25 with 4,096 partitions and N = 3, using `cargo test --release -p quorate-sim -- --ignored
//! --nocapture large_clusters`.
//!
//! The traffic and state per node barely depend on the cluster size, because only a partition's owners coordinate its
//! move, and everything else is in one cluster metadata record. With a tenth of the nodes, each has ten times the
//! partitions and sends ten times as much. Traffic is similarly high when half of all replicas move.

use quorate_protocol::ring::{Layout, LayoutNode, MemberRegistry};
use quorate_protocol::types::NodeId;

use crate::checkers::convergence;
use crate::event::SimEvent;
use crate::options::{Fault, Overrides, SimOptions};
use crate::run::Simulation;
use crate::{healing, process};

const SECOND: u64 = 1_000_000_000;
/// The time for all nodes to connect to each other and complete one round of anti-entropy.
const WARMUP: u64 = 60 * SECOND;
/// The time after which a rebalance is considered stuck.
const GROWTH_TIMEOUT: u64 = 7_200 * SECOND;

/// The measured cost of adding nodes to a simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrowthCost {
    /// The number of nodes before and after the layout change.
    pub nodes: (u16, u16),
    /// The number of partition replicas that moved.
    pub copies: usize,
    /// The size of the encoded cluster metadata, in bytes.
    pub metadata_bytes: usize,
    /// The total size of the replica configurations that each node stores, in bytes.
    pub replica_config_bytes: usize,
    /// The average data frame traffic per node during the rebalance, in bytes per second.
    pub frame_bytes: u64,
    /// The average gossip traffic per node during the rebalance, in bytes per second.
    pub gossip_bytes: u64,
    /// The duration of the rebalance, in virtual seconds.
    pub seconds: u64,
}

/// Grows a fault-free cluster from `from` to `to` nodes and returns the cost.
///
/// # Panics
/// Panics if the rebalance takes more than two virtual hours or a checker reports a violation.
#[must_use]
pub fn measure_growth(from: u16, to: u16, partitions: u32) -> GrowthCost {
    let mut run = start_cluster(from, to, partitions, Fault::ChangeLayout);
    let before = run.sim.nodes[0].metadata.clone();
    let layout_nodes = before.registry().members().map(|member| LayoutNode {
        node: member.id,
        zone: member.zone.clone(),
        weight: member.weight,
    });
    let layout =
        before.layout().next(layout_nodes.collect(), Vec::new(), "ann").expect("the members form a valid layout");
    let is_new =
        |partition| layout.owners(partition).filter(|owner| !before.layout().is_owner(partition, *owner)).count();
    let copies = layout.partitions().map(is_new).sum();
    let metadata = before.next(MemberRegistry::default(), layout).expect("the layout contains only members");
    let (start_time, stats_before) = (run.sim.now, run.sim.stats);
    let metadata_bytes = metadata.to_record().len();
    run.admins.broadcast_metadata(&mut run.sim, 0, &std::sync::Arc::new(metadata));
    let mut next_check = run.sim.now;
    loop {
        assert!(run.sim.violation.is_none(), "{:?}", run.sim.violation);
        assert!(
            run.sim.now < start_time + GROWTH_TIMEOUT,
            "the rebalance is stuck: {:?}",
            convergence::pending_rebalance(&run.sim)
        );
        if run.sim.now >= next_check {
            if convergence::pending_rebalance(&run.sim).is_none() {
                break;
            }
            next_check = run.sim.now + SECOND;
        }
        assert!(run.step(), "a running cluster always has pending events");
    }
    let seconds = (run.sim.now - start_time).div_ceil(SECOND);
    let per_node_rate = |bytes: u64| bytes / u64::from(to) / seconds;
    let first_shard = run.sim.nodes[0].shards[0].shard.as_ref().expect("nodes keep running without faults");
    GrowthCost {
        nodes: (from, to),
        copies,
        metadata_bytes,
        replica_config_bytes: run.sim.nodes[0]
            .view
            .layout
            .partitions()
            .map(|at| first_shard.replica_config(at).to_record().len())
            .sum(),
        frame_bytes: per_node_rate(run.sim.stats.bytes - stats_before.bytes),
        gossip_bytes: per_node_rate(run.sim.stats.datagram_bytes - stats_before.datagram_bytes),
        seconds,
    }
}

/// The measured cost of healing one dead node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealingCost {
    /// The number of copies that the node had.
    pub missing: usize,
    /// The number of copies that moved.
    pub moved: usize,
    /// The number of nodes that sent them.
    pub senders: usize,
    /// The number of automatic layouts.
    pub layouts: u64,
}

/// Kills `deaths` nodes of a fault-free cluster, each once the previous one is healed, and returns the costs.
///
/// # Panics
/// Panics if a checker reports a violation.
#[must_use]
pub fn measure_healing(nodes: u16, partitions: u32, deaths: usize) -> Vec<HealingCost> {
    let mut run = start_cluster(nodes, nodes, partitions, Fault::Outage);
    run.sim.events.push(run.sim.now, SimEvent::HealingTick);
    let measure = |_| {
        let before = run.sim.layout().clone();
        let layouts = run.sim.stats.automatic_layouts;
        healing::kill_owner(&mut run.sim);
        while !healing::is_settled(&mut run.sim) {
            let until = run.sim.now + 4 * SECOND;
            while run.sim.now < until && run.step() {}
            assert!(run.sim.violation.is_none(), "{:?}", run.sim.violation);
        }
        let after = run.sim.layout();
        let only_in = |a: &Layout, b: &Layout, node: &NodeId| {
            a.owned_by(*node).filter(|partition| !b.is_owner(*partition, *node)).count()
        };
        HealingCost {
            missing: after.healing().out.keys().map(|node| only_in(&before, after, node)).sum(),
            moved: after.nodes().iter().map(|node| only_in(after, &before, node)).sum(),
            senders: run.sim.healing.senders.len(),
            layouts: run.sim.stats.automatic_layouts - layouts,
        }
    };
    (0..deaths).map(measure).collect()
}

/// Starts `to` nodes, of which `from` own partitions.
fn start_cluster(from: u16, to: u16, partitions: u32, fault: Fault) -> Simulation {
    let overrides = Overrides { nodes: Some(to), operations: Some(0), no_faults: true, ..Overrides::default() };
    let mut options = SimOptions::generate(1, &overrides);
    (options.initial_nodes, options.partitions, options.shards) = (from, partitions, vec![1; usize::from(to)]);
    (options.n, options.r, options.w) = (3, 2, 2);
    // This only enables rebalancing. The nemesis is never scheduled.
    options.nemesis.kinds = vec![fault];
    let mut run = Simulation::new(options);
    (0..to).for_each(|node_idx| process::start(&mut run.sim, node_idx));
    while run.sim.now < WARMUP && run.step() {}
    run
}
