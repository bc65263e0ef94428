//! Fixtures of the process tests: clusters, processes, clients, workloads and a fault proxy.

pub(crate) mod acknowledged;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod dynamodb;
pub(crate) mod fault_proxy;
pub(crate) mod flood;
pub(crate) mod http;
pub(crate) mod objects;
pub(crate) mod process;
pub(crate) mod proxied_cluster;
pub(crate) mod pty;
pub(crate) mod raw_frames;
pub(crate) mod replica_audit;
pub(crate) mod s3;
pub(crate) mod s3_proxy;
pub(crate) mod strict_workload;
pub(crate) mod workload;

pub(crate) use self::cluster::{ClusterOptions, TOKEN, TestCluster, path_string, runtime};
pub(crate) use self::command::{CliCommand, CommandOutput, shell, shell_with_timeout};
pub(crate) use self::fault_proxy::{LinkFault, ProxyPeer};
pub(crate) use self::http::{HttpClient, HttpResponse, item_path};
pub(crate) use self::process::{PROGRAM, Process, Signal, tested_program};
pub(crate) use self::proxied_cluster::ProxiedCluster;
pub(crate) use self::raw_frames::{RawConnection, failure_of, frame, hello_for, hello_to_peers};
pub(crate) use self::strict_workload::StrictWorkload;
pub(crate) use self::workload::address;
