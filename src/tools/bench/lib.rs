//! The load-testing harness behind `quorate bench`.
//!
//! Users run it to find out whether a cluster can handle their traffic. Developers run it to find out whether a change
//! made Quorate faster. Workers send requests through one of the APIs and record the results.
//!
//! ```text
//!   RunSettings --> run: workers --> Store --> cluster
//!                    |  schedule, keys, operations, values, verify
//!                    v
//!                RunReport (counts, latencies, timeline, processes) --> Report --> JSON, table, HTML, comparison
//! ```
//!
//! See `src/docs/reference/benchmarks.md` for results and for the settings that affect them.
//!
//! # Limitations
//!
//! In a local run, clients and servers share one machine. Every result is therefore reported together with the CPU time
//! that each process used.

mod background_load;
mod key_scan;
mod operations;
mod recorder;
mod resource_usage;
mod rng;
mod schedule;
mod statistics;
mod timer;
mod totals;
mod worker;
mod worker_share;

pub mod cluster;
pub mod compare;
pub mod compare_builds;
pub mod contexts;
pub mod environment;
pub mod error;
pub mod fault_script;
pub mod html;
pub mod item_state;
pub mod keys;
pub mod max_rate;
pub mod multi_process;
pub mod observer;
pub mod recovery;
pub mod report;
pub mod report_file;
pub mod run;
pub mod settings;
pub mod store;
pub mod values;
pub mod verify;
pub mod ycsb;

#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;
