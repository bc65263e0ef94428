//! Fixtures of the process tests: clusters, processes, clients, workloads and a fault proxy.

pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod fault_proxy;
pub(crate) mod http;
pub(crate) mod process;
pub(crate) mod proxied_cluster;
pub(crate) mod pty;
pub(crate) mod raw_frames;
pub(crate) mod replica_audit;
pub(crate) mod workload;
