//! The Quorate server: runs the deterministic state machines with real clocks, threads, sockets and disks.
//!
//! The state machines are in `quorate-protocol` and `quorate-shard`. A node runs them on one thread per shard and on a
//! control thread for membership and administration. Another thread serves the APIs over HTTP. All shards share one
//! store.
//!
//! A request stays on one thread from its QUIC stream to the memtable, unless it arrived over HTTP or at the wrong
//! shard.
//!
//! # Modules
//!
//! A module imports only from those after it in this table, which `tests/tidy.rs` checks. Startup comes first, then the
//! drivers, and then the handles through which they publish their state. A part holds the handles that it needs.
//!
//! | Module | Contents |
//! |---|---|
//! | [`node`] | Startup, background tasks, reload and shutdown; `quorate server` and `quorate dev` |
//! | `systemd` | `sd_notify` messages and the watchdog |
//! | `control` | The driver of `Control`, which decides on membership, verification, purging and healing |
//! | `api` | The threads of the front ends |
//! | `cluster` | The control port, the control links, gossip and discovery |
//! | `shard` | The driver of a shard, with its thread, port and links |
//! | `status` | Status reports, readiness and findings, and the bundle of all handles |
//! | `backend` | `NodeBackend`: the node as the front ends and the background tasks see it |
//! | `health` | `SharedHealth`: the health check of disks, threads and file descriptors |
//! | [`metrics`] | Prometheus metrics, and `Measurements` |
//! | `backups` | `BackupCache`: the last verified backup of each repository |
//! | `certificates` | `Certificates`: their state and their reload |
//! | [`audit`] | `Auditor`: the audit log of administrative actions |
//! | `requests` | `RequestLog`: logs, traces and metrics of users' requests, and hot keys |
//! | `quota` | `QuotaControl`: storage quotas and rate quotas, and the measurement of their usage |
//! | `access` | `AccessControl`: enforcement of the access policy |
//! | `peers` | `Peers`: the links to other members, their liveness and clocks, and incoming connections |
//! | `state` | `LocalNode`, `ClusterState`, `ShardInboxes` and `Disks`: what the drivers publish |
//! | `limits` | `NodeLimits`: request admission, handshake and session limits, and rate limits |
//! | `reply` | Replies on QUIC streams |
//! | [`panic_hook`], [`log_queue`] | The exit after the loss of a thread or task, and output that never blocks |
//! | [`startup_phase`], `error` | The phases of a node's lifecycle, and the errors that end it |
//! | `blocking`, `clock`, `entropy` | Blocking calls with a timeout, the clocks, and operating system entropy |

mod access;
mod api;
pub mod audit;
mod backend;
mod backups;
mod blocking;
mod certificates;
mod clock;
mod cluster;
mod control;
mod entropy;
mod error;
mod health;
mod limits;
pub mod log_queue;
pub mod metrics;
pub mod node;
pub mod panic_hook;
mod peers;
mod quota;
mod reply;
mod requests;
mod shard;
pub mod startup_phase;
mod state;
mod status;
mod systemd;

/// The identity of a binary, for the node's status and the metric `quorate_build_info`.
#[derive(Debug, Clone, Copy, Default)]
pub struct BuildInfo {
    /// The release number, followed by `+debug` unless this is the optimized build.
    pub version: &'static str,
    /// The commit that the binary was built from.
    pub commit: &'static str,
    /// The highest format level that the node supports.
    pub format_level: quorate_protocol::formats::FormatLevel,
}
