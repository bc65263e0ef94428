//! Fixtures of the process tests: clusters, processes, clients, workloads and a fault proxy.
//!
//! | Module | Contents |
//! |---|---|
//! | `cluster` | A cluster of three or five processes with its own certificates, configurations and profiles |
//! | `process` | One child process: start, signals, log capture and cleanup |
//! | `command` | Execution of a CLI command, with its captured output |
//! | `pty` | Execution on a pseudo terminal |
//! | `http` | An HTTP client that uses the bearer token |
//! | `s3` | An S3 client that uses presigned URLs |
//! | `objects` | Objects over QUIC, for clusters without S3 |
//! | `dynamodb` | A DynamoDB client that signs its requests, and clusters that serve it |
//! | `s3_proxy` | A command that is held at a chosen S3 request |
//! | `backup` | Backup repositories, and clusters whose contents can be compared |
//! | `raw_frames` | Handcrafted frames over QUIC, as a faulty or hostile peer would send them |
//! | `fault_proxy` | A UDP proxy that drops, delays or blocks packets |
//! | `proxied_cluster` | Five nodes whose QUIC traffic passes through the fault proxy |
//! | `replica_audit` | Direct reads of every replica's copy of every item |
//! | `acknowledged` | Sequential writes over HTTP, and the assertion that all are readable |
//! | `flood` | A background thread that repeats requests or packets at a fixed rate |
//! | `workload` | Writers that record each attempt and its result |
//! | `strict_workload` | Strict requests to shared keys, checked by the black-box checker |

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
