//! A deterministic simulator that injects faults into a cluster and checks the invariants.
//!
//! The simulator uses one thread, virtual time and one event queue. Its nodes run the same `Shard`, `Control` and
//! `Membership` state machines as the server, drive them in the same way, and exchange real encoded frames and
//! datagrams. The network, disks, processes and clocks are models whose failures are derived from the seed. A seed and
//! a commit reproduce a run exactly on any machine, because random draws are integers and no ordering depends on a
//! hash table.
//!
//! ```text
//!   seed --> options --> cluster
//!   workload --requests--> node (shards)   --frames-----> network --> other nodes
//!                           |   (detector) --datagrams-->
//!                           |  commits, fsyncs, boot generation
//!                          disk          the nemesis injects faults into all of these and heals them before the check
//!   oracle <-- client requests and responses, committed records; reports violations
//! ```
//!
//! The workload includes the production code of the data models. [`Checker`] lists the invariants that are checked.
//! [`SimBug`] injects bugs on purpose, to prove that the checkers detect them.
//!
//! Swarm testing and the two phases (inject faults, then heal and check) follow `FoundationDB` and `TigerBeetle`.
//! Running the nodes as pure state machines on one event queue follows sled.
//!
//! # Limitations
//!
//! QUIC and RocksDB are replaced by models. The process tests in `tests/it` cover the real ones.
//!
//! # Modules
//!
//! `run` is the top layer. `cluster` holds all state, and the nemesis, the workload, the process model and the checkers
//! act on it. `cluster` does not call them.
//!
//! | Module | Contents |
//! |---|---|
//! | `run` | The phases of a run, and event dispatch |
//! | `nemesis`, `cloned_node` | Fault injection, including two processes that run on copies of one disk |
//! | `one_impaired_node` | Runs with one bad node, in which default requests must be as right as strict ones |
//! | `addresses` | Nodes that restart on other addresses, and their discovery |
//! | `upgrades` | Nodes of two releases, rollbacks, and the enabling of a format level |
//! | `sites` | Links between sites with distance, rate and queues, and the scenarios that measure their cost |
//! | `degraded` | The limit on faults that destroy data, and the detection of their repair |
//! | `lost_votes`, `lost_proposal` | Faults that take votes from linearizable items |
//! | `bad_blocks`, `remedies` | Unreadable records, and an operator who obeys the stop check |
//! | `healing`, `long_outages`, `write_offs` | Out nodes, their return at every stage, and their write-off |
//! | `crash_points`, `removed_seed`, `restore_loop` | Crashes between writes, forged rejoins, repeated restores |
//! | `offers` | The runs in which puts are offered, and the scenarios of the bugs in offers |
//! | `workload` | Simulated clients and administrators |
//! | `process`, `control`, `gossip`, `links` | The drivers of the shards, `Control` and the detector; connections |
//! | [`checkers`] | The oracle and the other invariant checkers |
//! | `cluster` | Virtual time and all simulated state |
//! | `node`, `network` | Models of a node and of the network |
//! | `disk`, `boot_record` | The disk model, and the record from which a restarted process detects data loss |
//! | `event`, `event_queue`, `input` | Events, their queue, and the inputs of a shard |
//! | `options`, `delayed_attempts`, `strict_tables`, `rng` | Options derived from the seed, and random streams |
//! | `bugs`, `bug_seeds`, `scenarios`, `recheck_script` | Injected bugs, and the seeds and settings that expose them |
//! | `report`, `counters`, `trace` | The result of a run, and its event trace |
//! | [`detector`] | A separate simulation of failure detectors only, with thousands of nodes |
//! | [`scale`] | Measurement of the cost of a layout change in a large cluster |

mod addresses;
mod bad_blocks;
mod boot_record;
mod bug_seeds;
mod bugs;
pub mod checkers;
mod chunk_files;
mod cloned_node;
mod cluster;
mod control;
mod counters;
mod crash_points;
mod degraded;
mod delayed_attempts;
pub mod detector;
mod disk;
mod event;
mod event_queue;
mod gossip;
mod healing;
mod input;
mod links;
mod long_outages;
mod lost_proposal;
mod lost_votes;
mod nemesis;
mod network;
mod node;
mod offers;
mod one_impaired_node;
mod options;
mod pauses;
mod process;
mod recheck_script;
mod remedies;
mod removed_seed;
mod report;
mod restore_loop;
mod rng;
mod run;
pub mod scale;
mod scenarios;
mod sites;
mod strict_tables;
mod trace;
mod upgrades;
mod workload;
mod write_offs;

pub use bug_seeds::{INJECTED_BUGS, UNDETECTED_BUGS};
pub use bugs::SimBug;
pub use checkers::excuses::Excuse;
pub use checkers::versions::VersionStats;
pub use checkers::violation::{Checker, Violation};
pub use chunk_files::FileOptions;
pub use crash_points::WRITE_KINDS;
pub use long_outages::OutageStage;
pub use options::{
    DiskOptions, Fault, FaultSet, GossipOptions, LoadOptions, NemesisOptions, NetworkOptions, Overrides, SimOptions,
};
pub use report::{BackupStats, DynamoDbStats, FeedStats, RunReport, SimStats};
pub use sites::options::{SiteOptions, SiteScenario};
pub use sites::script::SiteStats;
pub use workload::backups::options::BackupOptions;
pub use workload::coverage::RequestCoverage;
pub use workload::dynamodb::changes::options::{ChangeOptions, Lifetime};
pub use workload::dynamodb::options::{DynamoDbOptions, DynamoDbScenario};
pub use workload::feed::options::{FeedOptions, FeedScript};
pub use workload::http::{HttpOptions, IdStyle};
pub use workload::models::options::{Model, ModelOptions};
pub use workload::models::scripts::RecordScript;
pub use workload::registers::options::RegisterOptions;
pub use workload::versions::options::VersionOptions;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::run::Simulation;
use self::scenarios::apply_scenario;

/// Runs the simulation for `seed` and returns its report.
#[must_use]
pub fn run(seed: u64, overrides: &Overrides) -> RunReport {
    let mut options = SimOptions::generate(seed, overrides);
    apply_scenario(&mut options, overrides);
    options.bug.take_if(|_| overrides.control);
    let mut run = Simulation::new(options);
    run.sim.trace_enabled = overrides.trace;
    // A failed assertion in the code under test is a violation of `Checker::Bounds`.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.run())) {
        run.sim.violation =
            Some(Violation::new(Checker::Bounds, format!("a node panicked: {}", panic_message(panic.as_ref()))));
    }
    let Simulation { sim, hash, .. } = run;
    RunReport {
        overrides: *overrides,
        options: sim.options,
        stats: sim.stats,
        coverage: sim.workload.coverage,
        hash,
        violation: sim.violation,
        recent_events: sim.recent_events.into(),
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().cloned();
    message.or_else(|| panic.downcast_ref::<&str>().map(|message| (*message).to_owned())).unwrap_or_default()
}
