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
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`settings`] | Parameters of a run: operations, keys, concurrency or rate, and duration |
//! | [`run`] | Execution of one run in this process |
//! | [`multi_process`], `worker_share` | Runs with several client processes, and each one's share of the load |
//! | [`store`] | The system under test, behind the native, HTTP, DynamoDB or S3 API |
//! | `key_scan` | Passes over all keys before and after a run |
//! | `worker` | Tasks that execute operations and record the results |
//! | `schedule`, `timer` | Send times of requests, and a high-resolution timer |
//! | `operations`, [`ycsb`] | Operation types, their proportions, and the six YCSB workloads |
//! | [`keys`], [`values`], `rng` | Seeded generation of keys and values |
//! | [`item_state`], [`contexts`] | Per-item state of the load generator, and a bounded store of contexts |
//! | [`verify`] | Verification of reads against acknowledged writes |
//! | `recorder`, `totals` | Per-second counters, and their aggregation into a run report |
//! | [`environment`] | Description of the machine, the cluster and the local server processes |
//! | `resource_usage`, `background_load` | CPU and memory usage of those processes, and unrelated load on the machine |
//! | [`observer`] | Observation of a run in progress, and attribution of its CPU time |
//! | [`cluster`] | A local cluster of server processes |
//! | [`fault_script`], [`recovery`] | Scheduled faults in a local cluster, and the time to recover from them |
//! | [`max_rate`] | Search for the highest request rate within a latency bound |
//! | `statistics`, [`compare`] | Significance tests, and comparison of two reports |
//! | [`compare_builds`] | Alternating runs of one workload against two builds of Quorate |
//! | [`report`], [`report_file`], [`html`] | Report types, their JSON files, and their HTML rendering |
//! | [`error`] | Errors that prevent or invalidate a run |
//! | `fixtures` | Sample runs and reports for tests |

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

#[cfg(test)]
mod fixtures;
