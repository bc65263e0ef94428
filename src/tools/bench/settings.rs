//! Settings of a benchmark run: operations, keys, concurrency or rate, and duration.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::TableName;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, VALUE_BYTES_MAX};
use quorate_protocol::wire::RANGE_ITEMS_MAX;
use serde::{Deserialize, Serialize};

use crate::contexts::KeyBitmap;
use crate::error::SettingsError;
use crate::store::Api;

pub use crate::operations::OpMix;

/// Maximum number of benchmark requests in flight, which is the capacity of a client's connection to one shard.
pub const IN_FLIGHT_MAX: usize = 16_384;
/// Maximum target rate in requests per second, far more than one machine can send.
pub const RATE_MAX: f64 = 10_000_000.0;
/// Maximum duration of a benchmark's measurement or warmup.
pub const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of benchmark items that share a key. It equals the most items that one range read can return.
pub const ITEMS_PER_KEY_MAX: u16 = RANGE_ITEMS_MAX;
/// Maximum number of load generator processes.
pub const PROCESSES_MAX: u16 = 64;

/// Maximum size of a value in a DynamoDB item of 400 KiB, which also holds the key.
const DYNAMODB_VALUE_BYTES_MAX: usize = 400 * 1024 - 64;
/// The largest object. Each request in flight holds one in memory, and clients upload larger ones in parts.
const OBJECT_BYTES_MAX: usize = 64 << 20;

/// Maximum number of keys with `--verify`, which needs 12 bytes of memory per key.
pub const VERIFIED_KEYS_MAX: u64 = 50_000_000;

/// Size of the header that `--verify` embeds in each benchmark value to identify its write, and thus the minimum value
/// size with that flag.
pub const VALUE_TAG_BYTES: usize = 32;

/// The workload settings of one benchmark run. They are stored in the report so that the run can be reproduced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunSettings {
    /// The API that receives the requests.
    #[serde(default)]
    pub api: Api,
    /// Relative weights of the operation types.
    pub mix: OpMix,
    /// The distribution from which keys are sampled.
    pub keys: KeyDistribution,
    /// Number of distinct items. It equals the number of keys if `items_per_key` is 1.
    pub key_count: u64,
    /// Number of items that share a key and differ in their sort keys.
    pub items_per_key: u16,
    /// Size of the written values.
    pub value: ValueSize,
    /// The load model: a closed loop, or an open loop with a target rate.
    pub pace: Pacing,
    /// Number of concurrent requests: exact in a closed loop, and an upper limit in an open loop, which falls behind
    /// its schedule at the limit.
    pub in_flight: usize,
    /// Duration of the measurement, which follows the warmup.
    pub duration: Duration,
    /// Duration of the warmup, during which the workload runs but is not measured.
    pub warmup: Duration,
    /// Whether each put adds a sibling instead of replacing the existing versions.
    pub blind: bool,
    /// Whether puts omit the causal context, so that the coordinator first reads the versions to replace.
    pub replace: bool,
    /// Whether values embed their key and a sequence number, and reads are verified against acknowledged writes.
    pub verify: bool,
    /// Timeout of each request.
    pub timeout: Duration,
    /// Seed for all random choices of the workload.
    pub seed: u64,
    /// Number of client processes that share the load.
    pub processes: u16,
    /// Name of the table that the benchmark reads and writes.
    pub table: String,
}

/// The probability distribution from which a benchmark picks keys.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyDistribution {
    /// All keys are equally likely.
    Uniform,
    /// A Zipf distribution with the given exponent (YCSB uses 0.99). Popular keys are scattered over the key space.
    Zipfian(f64),
    /// The most recently inserted keys are the most popular.
    Latest,
    /// A fixed fraction of the operations targets a hot subset of the keys.
    Hotspot {
        /// Fraction of the keys that are hot, from 0 to 1.
        keys: f64,
        /// Fraction of the operations that target a hot key, from 0 to 1.
        operations: f64,
    },
}

/// The size in bytes of the values that a benchmark writes, either fixed or random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueSize {
    /// Every value has the given size in bytes.
    Fixed(usize),
    /// Value sizes are uniformly distributed over an inclusive range.
    Uniform {
        /// Minimum value size in bytes.
        min: usize,
        /// Maximum value size in bytes.
        max: usize,
    },
}

/// The timing of benchmark requests: a closed loop, or an open loop at a target rate.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pacing {
    /// Closed loop: each worker sends its next request when the previous one completes.
    Closed,
    /// Open loop: the given number of requests per second, evenly spaced and independent of the replies.
    Constant(f64),
    /// Open loop: the given mean number of requests per second, at random times (a Poisson process).
    Poisson(f64),
}

/// A short closed loop of small puts through the native API.
impl Default for RunSettings {
    fn default() -> Self {
        Self {
            api: Api::Native,
            mix: OpMix { put: 1, ..OpMix::default() },
            keys: KeyDistribution::Uniform,
            key_count: 1000,
            items_per_key: 1,
            value: ValueSize::Fixed(128),
            pace: Pacing::Closed,
            in_flight: 64,
            duration: Duration::from_secs(10),
            warmup: Duration::from_secs(1),
            blind: false,
            replace: false,
            verify: false,
            timeout: quorate_client::REQUEST_TIMEOUT,
            seed: 1,
            processes: 1,
            table: "bench".to_owned(),
        }
    }
}

impl RunSettings {
    /// Returns the name that identifies this workload when two benchmark reports are compared, such as
    /// `put 1024 B, 256 in flight`.
    #[must_use]
    pub fn name(&self) -> String {
        let size = match self.value {
            ValueSize::Fixed(bytes) => format!("{bytes} B"),
            ValueSize::Uniform { min, max } => format!("{min}-{max} B"),
        };
        let keys = match self.keys {
            KeyDistribution::Uniform => String::new(),
            KeyDistribution::Zipfian(exponent) => format!(" zipfian {exponent}"),
            KeyDistribution::Latest => " latest".to_owned(),
            KeyDistribution::Hotspot { keys, operations } => format!(" hotspot {keys} {operations}"),
        };
        let group = match self.items_per_key {
            1 => String::new(),
            items => format!(" {items} per key"),
        };
        let pace = match self.pace {
            Pacing::Closed => format!("{} in flight", self.in_flight),
            Pacing::Constant(rate) => format!("{rate}/s"),
            Pacing::Poisson(rate) => format!("{rate}/s poisson"),
        };
        let write_mode = match (self.blind, self.replace) {
            (true, _) => " blind",
            (_, true) => " replace",
            (false, false) => "",
        };
        let is_linearizable = TableName::new(self.table.clone().into()).is_ok_and(|table| table.is_linearizable());
        let table = if is_linearizable && self.api.has_contexts() { " linearizable" } else { "" };
        let api = if self.api == Api::Native { String::new() } else { format!("{}: ", self.api) };
        format!("{api}{} {size}{group}{keys}{write_mode}{table}, {pace}", self.mix)
    }

    /// Validates the benchmark settings.
    ///
    /// # Errors
    /// Returns the first invalid field, with its limit and a remedy.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.check_table()?;
        if self.mix.total_weight() == 0 {
            return Err(SettingsError::field("mix", "all operation weights are zero; use a mix such as get=95,put=5"));
        }
        KeyBitmap::check_key_count(self.key_count)?;
        if !(1..=ITEMS_PER_KEY_MAX).contains(&self.items_per_key) {
            let reason = format!("{} is out of range; use 1 to {ITEMS_PER_KEY_MAX} items per key", self.items_per_key);
            return Err(SettingsError::field("items-per-key", reason));
        }
        self.check_value()?;
        self.keys.check()?;
        self.pace.check()?;
        self.check_times()?;
        self.check_in_flight()?;
        self.check_verify()
    }

    fn check_table(&self) -> Result<(), SettingsError> {
        let table = TableName::new(Bytes::copy_from_slice(self.table.as_bytes()))?;
        if !self.api.has_contexts() {
            return self.check_aws();
        }
        if table.is_linearizable() && self.blind {
            return Err(SettingsError::field("blind", "a .cas table has no siblings; omit --blind or use --replace"));
        }
        if !table.is_linearizable() && self.mix.add > 0 {
            return Err(SettingsError::field(
                "mix",
                "add needs a table whose name ends in .cas; use --table bench.cas",
            ));
        }
        Ok(())
    }

    fn check_aws(&self) -> Result<(), SettingsError> {
        if self.blind {
            return Err(SettingsError::field("blind", format!("the {} API has no siblings; omit --blind", self.api)));
        }
        if self.api == Api::S3 && self.mix.add > 0 {
            return Err(SettingsError::field("mix", "the s3 API has no counters; remove add"));
        }
        Ok(())
    }

    fn check_value(&self) -> Result<(), SettingsError> {
        let min = self.value.min();
        let max = self.value.max();
        let limit = match self.api {
            Api::Native | Api::Http => VALUE_BYTES_MAX,
            Api::S3 => OBJECT_BYTES_MAX,
            Api::DynamoDb => DYNAMODB_VALUE_BYTES_MAX,
        };
        if max > limit {
            let reason = format!("a value of {max} bytes is too large; the limit is {limit}");
            return Err(SettingsError::field("value-size", reason));
        }
        if min > max {
            let reason = format!("invalid size range {min}-{max}; write the smaller size first");
            return Err(SettingsError::field("value-size", reason));
        }
        Ok(())
    }

    fn check_times(&self) -> Result<(), SettingsError> {
        let within = |time: Duration, min: Duration| (min..=DURATION_MAX).contains(&time);
        let longest = DURATION_MAX.as_secs();
        if !within(self.duration, Duration::from_secs(1)) || self.duration.subsec_nanos() > 0 {
            let reason = format!("use whole seconds from 1s to {longest}s, because the report has one row per second");
            return Err(SettingsError::field("duration", reason));
        }
        if !within(self.warmup, Duration::ZERO) {
            return Err(SettingsError::field("warmup", format!("the warmup is too long; use 0s to {longest}s")));
        }
        let max = Duration::from_millis(BUDGET_MS_MAX.into());
        if !(Duration::from_millis(1)..=max).contains(&self.timeout) {
            return Err(SettingsError::field(
                "timeout",
                format!("the timeout is out of range; use 1ms to {}s", max.as_secs()),
            ));
        }
        Ok(())
    }

    fn check_in_flight(&self) -> Result<(), SettingsError> {
        let in_flight = self.in_flight;
        let processes = usize::from(self.processes);
        if !(1..=PROCESSES_MAX).contains(&self.processes) {
            let reason = format!("{processes} is out of range; use 1 to {PROCESSES_MAX} processes");
            return Err(SettingsError::field("processes", reason));
        }
        if !(processes..=IN_FLIGHT_MAX).contains(&in_flight) {
            let reason = format!(
                "{in_flight} is out of range; use {processes} (one for each process) to {IN_FLIGHT_MAX} requests"
            );
            return Err(SettingsError::field("in-flight", reason));
        }
        // Each key has at most one write in flight, and each process writes its own keys.
        let needed = in_flight + processes;
        if !self.blind && self.mix.has_writes() && usize::try_from(self.key_count).is_ok_and(|keys| keys < needed) {
            let reason = format!(
                "too few keys ({}) for --in-flight {in_flight}, because concurrent writes need distinct keys; use \
                 at least {needed}, lower --in-flight, or add --blind",
                self.key_count
            );
            return Err(SettingsError::field("keys", reason));
        }
        Ok(())
    }

    fn check_verify(&self) -> Result<(), SettingsError> {
        if !self.verify {
            return Ok(());
        }
        if self.blind {
            let reason = "cannot verify blind writes because they are unordered; omit --blind";
            return Err(SettingsError::field("verify", reason));
        }
        if self.mix.add > 0 {
            return Err(SettingsError::field(
                "verify",
                "cannot verify the counter; omit --verify or remove add from --mix",
            ));
        }
        if self.value.min() < VALUE_TAG_BYTES {
            let reason = format!(
                "a value size of {} is too small; --verify needs at least {VALUE_TAG_BYTES} bytes for the key and \
                 sequence number",
                self.value.min()
            );
            return Err(SettingsError::field("value-size", reason));
        }
        if self.key_count > VERIFIED_KEYS_MAX {
            let reason = format!(
                "cannot track the writes of {} keys; with --verify use at most {VERIFIED_KEYS_MAX}",
                self.key_count
            );
            return Err(SettingsError::field("keys", reason));
        }
        Ok(())
    }
}

impl KeyDistribution {
    fn check(self) -> Result<(), SettingsError> {
        let invalid = |reason: String| Err(SettingsError::field("distribution", reason));
        match self {
            Self::Zipfian(exponent) if !(0.01..=10.0).contains(&exponent) => {
                invalid(format!("invalid Zipf exponent {exponent}; use 0.01 to 10, such as 0.99"))
            }
            Self::Hotspot { keys, operations }
                if !(0.0..=1.0).contains(&keys) || !(0.0..=1.0).contains(&operations) =>
            {
                invalid(format!(
                    "invalid hotspot fractions {keys} and {operations}; use 0 to 1, such as hotspot:0.2:0.8"
                ))
            }
            Self::Uniform | Self::Zipfian(_) | Self::Latest | Self::Hotspot { .. } => Ok(()),
        }
    }
}

impl Pacing {
    /// Returns the target rate in requests per second, or `None` for a closed loop.
    #[must_use]
    pub const fn rate(self) -> Option<f64> {
        match self {
            Self::Closed => None,
            Self::Constant(rate) | Self::Poisson(rate) => Some(rate),
        }
    }

    /// Returns the pacing for one of `count` processes that share the rate equally.
    #[must_use]
    pub(crate) fn split(self, count: u16) -> Self {
        let count = f64::from(count.max(1));
        match self {
            Self::Closed => Self::Closed,
            Self::Constant(rate) => Self::Constant(rate / count),
            Self::Poisson(rate) => Self::Poisson(rate / count),
        }
    }

    fn check(self) -> Result<(), SettingsError> {
        match self.rate() {
            Some(rate) if !(0.001..=RATE_MAX).contains(&rate) => Err(SettingsError::field(
                "rate",
                format!("{rate} is out of range; use 0.001 to {RATE_MAX} requests per second"),
            )),
            Some(_) | None => Ok(()),
        }
    }
}

impl ValueSize {
    /// Returns the smallest possible value size in bytes.
    #[must_use]
    pub const fn min(self) -> usize {
        match self {
            Self::Fixed(bytes) => bytes,
            Self::Uniform { min, .. } => min,
        }
    }

    /// Returns the largest possible value size in bytes.
    #[must_use]
    pub const fn max(self) -> usize {
        match self {
            Self::Fixed(bytes) => bytes,
            Self::Uniform { max, .. } => max,
        }
    }
}

#[cfg(test)]
mod tests;
