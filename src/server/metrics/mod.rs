//! A node's Prometheus metrics.
//!
//! ```text
//!   shard threads   plain integers, copied a few times per second --+
//!   fsync thread    a histogram behind its own lock ----------------+
//!   flusher         RocksDB and disk stats, sampled every 2 s ------+--> NodeStats --catalog--> exposition
//!   control thread  gossip and link stats --------------------------+
//!   HTTP thread     HTTP request and process stats -----------------+
//! ```
//!
//! `catalog` is the single table of all metrics, with the name, type, labels, help text and source of each. To add a
//! metric, add a row there. A test fails if no panel, alert, page or test uses a metric.
//!
//! # Invariants
//!
//! - Metrics add no atomic operation, lock, allocation or label lookup to the request path.
//! - A scrape formats copies of the stats. It does not wait for another thread or read the disk.
//! - The values of every label are bounded by the roster, the partitions, a list in the code, or `TABLES_MAX`.
//!
//! # Limitations
//!
//! Shard stats are up to 250 ms old, and RocksDB stats are up to 2 s old.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `catalog` | The table of all metrics |
//! | `families` | Catalog rows that have several samples or aggregate all shards |
//! | `samples` | The samples of one row, in the types of the `prometheus` crate |
//! | `snapshot` | `NodeStats`, the copy of all stats that a scrape reads |
//! | `exposition` | Rendering in the Prometheus text format |
//! | `measurements` | `Measurements`, the handle to the counters and samples that no other part owns |
//! | `process` | Process stats from `/proc` |
//! | `activity` | The recent request counts that the web console charts |

pub(crate) mod activity;
mod catalog;
mod exposition;
mod families;
pub(crate) mod measurements;
pub(crate) mod performance;
pub(crate) mod process;
mod samples;
mod snapshot;

pub use catalog::{Metric, catalog};
pub(crate) use exposition::render;
pub use samples::MetricKind;
pub(crate) use snapshot::{NodeStats, ProcessStats};

#[cfg(test)]
mod tests;
