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
//! | Module | Contents |
//! |---|---|
//! | [`node`] | Startup, bootstrap, purge epochs, reload, shutdown and limits; `quorate server` and `quorate dev` |
//! | `shard` | Shard threads: the driver, its inbox, links to peers, status and logs |
//! | `cluster` | Control RPCs, authorization, gossip, disk epochs and clock skew |
//! | `access` | Enforcement of the access policy |
//! | `quota` | Enforcement of storage quotas and rate quotas, and measurement of their usage |
//! | `limits` | Overload protection: request admission, handshake and session limits, and rate limits |
//! | `api` | The backend of the front ends, and their thread |
//! | `requests` | Logs, traces and metrics of users' requests, and hot keys |
//! | [`audit`] | The audit log of administrative actions |
//! | [`log_queue`], [`panic_hook`] | Output that never blocks, and the exit after the loss of a thread or task |
//! | `backups` | The last verified backup of each repository |
//! | `findings` | The cluster's findings, for the metrics and the log |
//! | [`metrics`] | Prometheus metrics |
//! | `health` | The health check of disks, threads and file descriptors |
//! | `systemd` | `sd_notify` messages and the watchdog |
//! | `state` | State that the threads of a node share |
//! | `clock`, `entropy` | The monotonic and wall clocks, and operating system entropy |
//! | `error` | Errors that prevent a node from starting or make it stop |

mod access;
mod api;
pub mod audit;
mod backups;
mod blocking;
mod clock;
mod cluster;
mod entropy;
mod error;
mod findings;
mod health;
mod limits;
pub mod log_queue;
pub mod metrics;
pub mod node;
pub mod panic_hook;
mod quota;
mod readiness;
mod requests;
mod shard;
mod state;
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
