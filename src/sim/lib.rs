//! A simulated world that breaks the cluster and checks what users were promised.
//!
//! One thread, virtual time, one heap of events. The nodes in it run the same `protocol::shard` and
//! `protocol::membership` as the server, turned in the same way, and talk in real encoded frames and datagrams;
//! network, disks, processes and clocks are models that fail as the seed says. A seed and a commit replay a run
//! exactly, on any machine: draws are integers, and order never comes from a hash table.
//!
//! ```text
//!   options --drawn from the seed--> world
//!   crowd   --requests--> node (shards, turns) --frames----> network --> node ..
//!                           |  (detector)      --datagrams-->
//!                           |  commits, fsyncs, boot generation
//!                         disk                    nemesis breaks all of them, and mends them before the check
//!   oracle  <--what clients sent and heard, what disks committed-- finds a promise that was not kept
//! ```
//!
//! Each part knows those below it only:
//!
//! ```text
//!   run                               gives each event to its part; the phases
//!   nemesis, twin, changes            what is done to the cluster
//!   answers, ranging, objects, talk   what clients do and hear
//!   process, gossip, lives, links     the counterpart of the server
//!   convergence, stores, deletes      checkers
//!   world                             time, and all state: node, disk, network, crowd, oracle
//! ```
//!
//! Of the data models, objects are there (`objects`): what collects their chunks must know what may surface late.
//!
//! The idea of the swarm and of two phases (break anything, then heal and check) is `FoundationDB`'s and
//! `TigerBeetle`'s; that the nodes are pure machines on one heap is sled's. `capabilities` says which promises are
//! checked today, and `bug` breaks the rules on purpose, to prove that the checkers see it.
//!
//! *Caveats.* QUIC and RocksDB are models here; the real ones are tested in `tests/it`.

mod boot_record;
pub mod checkers;
mod cloned_node;
mod cluster;
pub mod detector;
mod disk;
mod epoch;
mod event;
mod event_queue;
mod gossip;
mod input;
mod links;
mod mutation;
mod nemesis;
mod network;
mod node;
mod options;
mod process;
mod report;
mod rng;
mod run;
pub mod scale;
mod scenarios;
mod trace;
mod workload;

pub use checkers::violation::{Checker, Violation};
pub use mutation::SimBug;
pub use options::{
    DiskOptions, Fault, FaultSet, GossipOptions, LoadOptions, NemesisOptions, NetworkOptions, Overrides, SimOptions,
};
pub use report::{RunReport, SimStats};

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::run::Simulation;
use self::scenarios::apply_scenario;

/// Runs the world of a seed.
#[must_use]
pub fn run(seed: u64, overrides: &Overrides) -> RunReport {
    let mut options = SimOptions::generate(seed, overrides);
    apply_scenario(&mut options);
    options.bug.take_if(|_| overrides.control);
    let mut run = Simulation::new(options);
    run.sim.trace_enabled = overrides.trace;
    // Checker 9: an assertion in the rules is a finding like any other.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.run())) {
        run.sim.violation =
            Some(Violation::new(Checker::Bounds, format!("a node panicked: {}", panic_message(panic.as_ref()))));
    }
    let Simulation { sim, hash, .. } = run;
    RunReport {
        overrides: *overrides,
        options: sim.options,
        stats: sim.stats,
        hash,
        violation: sim.violation,
        recent_events: sim.recent_events.into(),
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().cloned();
    message.or_else(|| panic.downcast_ref::<&str>().map(|message| (*message).to_owned())).unwrap_or_default()
}
