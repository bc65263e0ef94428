//! The load-test harness: how a user decides whether to trust a cluster with their traffic, and how we know whether a
//! change made it faster. `quorate bench` is its command line.
//!
//! ```text
//!   Settings --> run: workers --> Client --> the cluster           floor: the same machine without a database
//!                 |  schedule, keys, mix, values, verification       |
//!                 v                                                  v
//!               Run (counts, distributions, seconds, processes) --> Report --> JSON, table, page; compare
//! ```
//!
//! | module | noun |
//! |---|---|
//! | `settings`, `report` | what is asked, and what was found |
//! | `run`, `processes`, `share` | one run: with this process alone, with several; the part of each |
//! | `sweep` | going over all keys, before and after |
//! | `worker` | whoever takes a turn, asks and counts |
//! | `schedule`, `alarm` | when requests are sent |
//! | `operations`, `mix`, `keys`, `values`, `chance` | what is drawn |
//! | `items`, `contexts`, `ledger` | what is remembered of the keys, and what reads are checked against |
//! | `recorder`, `tally` | counts while it runs, and the run that they become |
//! | `usage`, `place` | CPU and memory of processes; which processes, and on what machine |
//! | `watch` | who looks on |
//! | `cluster`, `script`, `recovery` | a local cluster; what is done to it, when, and how long that hurts |
//! | `search` | the highest rate under a bound |
//! | `floor`, `bystanders` | what the machine needs at least; what else used it |
//! | `statistics`, `compare` | noise, and differences beyond it |
//! | `versus`, `redis` | the same requests to another store, in turn |
//! | `builds` | the same requests to two builds of this one, in turn |
//! | `suite`, `file`, `page` | always the same runs; a report as a file, and as a page |
//!
//! What was measured with it, and which settings matter: `src/docs/benchmarks.md`.
//!
//! *Caveats.* Client and servers share the machine in a local run, so every figure stands beside the CPU that each
//! process used for it.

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

pub mod baseline;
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
pub mod redis;
pub mod report;
pub mod report_file;
pub mod run;
pub mod settings;
pub mod suite;
pub mod values;
pub mod verify;
pub mod versus;
pub mod ycsb;

#[cfg(test)]
mod fixtures;
