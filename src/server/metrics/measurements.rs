//! The measurements that belong to no other part of the node.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_frontend::HttpCounters;
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_protocol::wire::NodePerformance;

use super::activity::ActivityLog;
use super::process::ProcessSampler;

/// The counters and samples that the front ends and the background tasks publish.
#[derive(Debug)]
pub(crate) struct Measurements {
    /// Request counters of the front ends.
    pub(crate) http: HttpCounters,
    /// The recent client requests, for the web console.
    pub(crate) activity: ActivityLog,
    /// The recent speed of the disk and the links.
    pub(crate) performance: Mutex<NodePerformance>,
    /// The sampler of the process's resource usage.
    pub(crate) process: ProcessSampler,
    /// The latest usage of the buckets that this node measures.
    pub(crate) bucket_usage: Mutex<BTreeMap<BucketName, BucketUsage>>,
    /// The age of the latest success of each kind of background job.
    pub(crate) job_ages: Mutex<BTreeMap<&'static str, Duration>>,
}

impl Measurements {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            http: HttpCounters::default(),
            activity: ActivityLog::new(data_dir),
            performance: Mutex::default(),
            process: ProcessSampler::default(),
            bucket_usage: Mutex::default(),
            job_ages: Mutex::default(),
        }
    }
}
