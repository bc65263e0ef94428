//! Interleaved benchmark of Quorate and Redis on one machine.
//!
//! For each value size, both stores are loaded once and keep running. Each round has one short run, a *slice*, for each
//! [`StoreRequest`] in random order: Redis put, Quorate put with and without a context, Redis get and Quorate get. A
//! slice measures the CPU time of all three servers per completed request.
//!
//! On a shared machine, the CPU cost of the same build can double from one minute to the next. Ratios are therefore
//! computed only between slices of the same round, and reported as a median with quartiles.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_client::{Client, REQUEST_TIMEOUT};
use serde::Serialize;
use tokio::task::{JoinSet, LocalSet};

use crate::error::{LoadError, SettingsError};
use crate::observer::{MonitoredProcess, NoopObserver};
use crate::operations::OpMix;
use crate::redis::{RedisCluster, RedisConnection, RedisError};
use crate::report::{LATENCY_MAX_US, LatencyDistribution, RunReport};
use crate::resource_usage::UsageTracker;
use crate::rng::WorkloadRng;
use crate::run::{Preparation, prepare, run};
use crate::settings::{KeyDistribution, Pacing, RunSettings, ValueSize};
use crate::values::ValueGenerator;

/// The workload settings for an interleaved benchmark of two stores or two builds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComparisonConfig {
    /// Value size in bytes.
    pub value_bytes: usize,
    /// Number of concurrent requests.
    pub in_flight: usize,
    /// Number of distinct keys.
    pub keys: u64,
    /// Number of rounds. Each round measures every request type once.
    pub rounds: u32,
    /// Duration of each measurement within a round, in whole seconds.
    pub duration: Duration,
    /// Seed for the order of the measurements and the choice of keys.
    pub seed: u64,
}

/// A combination of store and request type in the Quorate-versus-Redis benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreRequest {
    /// A Redis `SET`, followed by a `WAIT` for one replica.
    RedisPut,
    /// A Quorate put that carries the causal context of the value it replaces.
    Put,
    /// A Quorate put without a causal context, for which the coordinator performs a quorum read first.
    PutWithoutContext,
    /// A Redis `GET` from the primary.
    RedisGet,
    /// A Quorate quorum read.
    Get,
}

impl StoreRequest {
    /// All combinations of store and request type, in display order.
    pub const ALL: [Self; 5] = [Self::RedisPut, Self::Put, Self::PutWithoutContext, Self::RedisGet, Self::Get];

    /// Returns the Redis request with which a Quorate request is compared, or `None` for a Redis request.
    #[must_use]
    pub const fn redis_counterpart(self) -> Option<Self> {
        match self {
            Self::RedisPut | Self::RedisGet => None,
            Self::Put | Self::PutWithoutContext => Some(Self::RedisPut),
            Self::Get => Some(Self::RedisGet),
        }
    }
}

/// The CPU cost, throughput and latency from one short measurement of one request type in the benchmark against Redis.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct SliceStats {
    /// CPU time of all three servers per request, in microseconds.
    pub cpu_us: f64,
    /// Completed requests per second.
    pub rate: f64,
    /// Median latency in microseconds.
    pub p50_us: u64,
    /// 99th percentile latency in microseconds.
    pub p99_us: u64,
}

/// The per-round results of the benchmark against Redis, by store and request type.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct VersusResults(pub BTreeMap<StoreRequest, Vec<SliceStats>>);

/// An error that aborted the benchmark against Redis.
///
/// Partial results are discarded, because an incomplete round cannot be compared.
#[derive(Debug, thiserror::Error)]
pub enum VersusError {
    /// Running the benchmark workload against the Quorate cluster failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Starting or benchmarking Redis failed.
    #[error(transparent)]
    Redis(#[from] RedisError),
    /// A measurement is invalid, for example because requests failed or none completed.
    #[error("the measurement of {store_request:?} is invalid: {reason}")]
    Slice {
        /// The store and request type whose measurement is invalid.
        store_request: StoreRequest,
        /// The errors or warnings that invalidated the measurement.
        reason: String,
    },
}

/// Unmeasured warmup before each short run, which lets caches fill and the CPU frequency settle.
const WARMUP: Duration = Duration::from_millis(250);

/// Benchmarks a Quorate cluster against Redis in interleaved rounds. The loaded data stays in both stores.
///
/// Must be awaited on the client's `current_thread` runtime. `on_progress` receives the number of completed
/// measurements.
///
/// # Errors
/// See [`VersusError`].
pub async fn compare(
    config: &ComparisonConfig,
    (client, servers): (&Client, &[MonitoredProcess]),
    redis: &RedisCluster,
    mut on_progress: impl FnMut(usize),
) -> Result<VersusResults, VersusError> {
    let mut items = prepare(client, &config.settings(StoreRequest::Put), Preparation::Load, &mut NoopObserver).await?;
    let target = RedisTarget::load(config, redis).await?;
    let (mut rng, mut results, mut done) = (WorkloadRng::new(config.seed, 0), VersusResults::default(), 0);
    for round in 0..config.rounds {
        let mut order = StoreRequest::ALL.to_vec();
        while !order.is_empty() {
            let store_request = order.swap_remove(rng.range_inclusive(0, order.len() - 1));
            let seed = config.seed.wrapping_add(u64::from(round));
            let slice = match store_request {
                StoreRequest::RedisPut | StoreRequest::RedisGet => target.run_slice(store_request, seed).await?,
                StoreRequest::Put | StoreRequest::PutWithoutContext | StoreRequest::Get => {
                    let settings = RunSettings { seed, ..config.settings(store_request) };
                    let run = run(client, &settings, &mut items, servers, &mut NoopObserver).await?;
                    SliceStats::from_run(&run).map_err(|reason| VersusError::Slice { store_request, reason })?
                }
            };
            results.0.entry(store_request).or_default().push(slice);
            done += 1;
            on_progress(done);
        }
    }
    Ok(results)
}

impl ComparisonConfig {
    /// Validates the workload settings for every request type.
    ///
    /// # Errors
    /// Returns the first invalid field, with its limit and a remedy.
    pub fn check(&self) -> Result<(), SettingsError> {
        StoreRequest::ALL.iter().try_for_each(|store_request| self.settings(*store_request).check())
    }

    /// Returns the run settings for measuring one request type.
    pub(crate) fn settings(&self, store_request: StoreRequest) -> RunSettings {
        let mix = match store_request {
            StoreRequest::Get | StoreRequest::RedisGet => OpMix { get: 1, ..OpMix::default() },
            StoreRequest::Put | StoreRequest::PutWithoutContext | StoreRequest::RedisPut => {
                OpMix { put: 1, ..OpMix::default() }
            }
        };
        RunSettings {
            mix,
            keys: KeyDistribution::Uniform,
            key_count: self.keys,
            items_per_key: 1,
            value: ValueSize::Fixed(self.value_bytes),
            pace: Pacing::Closed,
            in_flight: self.in_flight,
            duration: self.duration,
            warmup: WARMUP,
            blind: false,
            replace: store_request == StoreRequest::PutWithoutContext,
            verify: false,
            timeout: REQUEST_TIMEOUT,
            seed: self.seed,
            processes: 1,
            table: format!("bench{}", self.value_bytes),
        }
    }
}

impl SliceStats {
    /// Extracts the CPU cost, throughput and latency from a Quorate benchmark run, or returns the reason why the run
    /// cannot be compared with Redis.
    fn from_run(run: &RunReport) -> Result<Self, String> {
        let all = run.all()?;
        // Failed requests have a different cost than successful ones and would distort the result.
        let errors: Vec<&String> = all.errors.keys().chain(&run.invalid).collect();
        if !errors.is_empty() || all.count == 0 {
            return Err(format!("requests failed or none completed (completed: {}, errors: {errors:?})", all.count));
        }
        let (p50_us, p99_us) = (all.latency.quantile(0.5), all.latency.quantile(0.99));
        Ok(Self { cpu_us: run.cpu_us(true), rate: run.rate(), p50_us, p99_us })
    }
}

impl VersusResults {
    /// Returns the median over all rounds of the statistic selected by `of`, for one store and request type.
    #[must_use]
    pub fn median(&self, store_request: StoreRequest, of: impl Fn(&SliceStats) -> f64) -> f64 {
        quartiles(self.0.get(&store_request).into_iter().flatten().map(of).collect())[1]
    }

    /// Divides Quorate's CPU time per request by Redis's in each benchmark round, and returns the quartiles of the
    /// ratios.
    #[must_use]
    pub fn ratio(&self, store_request: StoreRequest) -> Option<[f64; 3]> {
        let (ours, theirs) = (self.0.get(&store_request)?, self.0.get(&store_request.redis_counterpart()?)?);
        Some(quartiles(ours.iter().zip(theirs).map(|(ours, theirs)| ours.cpu_us / theirs.cpu_us.max(0.001)).collect()))
    }
}

/// Returns the lower quartile, median and upper quartile by linear interpolation, or zeros if `values` is empty.
fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    let last = values.len().saturating_sub(1);
    [1, 2, 3].map(|quarter| {
        let (low, rest) = (last * quarter / 4, (last * quarter % 4) as f64 / 4.0);
        let at = |index: usize| values.get(index.min(last)).copied().unwrap_or_default();
        at(low) * (1.0 - rest) + at(low + 1) * rest
    })
}

/// A load generator for Redis. It uses one connection per concurrent request, because `WAIT` blocks its connection.
struct RedisTarget<'a> {
    config: &'a ComparisonConfig,
    servers: Vec<MonitoredProcess>,
    values: Rc<ValueGenerator>,
    idle: RefCell<Vec<RedisConnection>>,
}

/// A collector of request latencies during the time window of one Redis measurement, shared by all worker tasks.
struct SliceRecorder {
    latency: RefCell<Histogram<u64>>,
    measured_from: Instant,
    until: Instant,
}

impl<'a> RedisTarget<'a> {
    async fn load(config: &'a ComparisonConfig, redis: &'a RedisCluster) -> Result<Self, RedisError> {
        let mut idle = Vec::new();
        for _ in 0..config.in_flight {
            idle.push(redis.connect().await?);
        }
        let values = Rc::new(ValueGenerator::new(ValueSize::Fixed(config.value_bytes)));
        let servers = redis.monitored_processes();
        let target = Self { config, servers, values, idle: RefCell::new(idle) };
        let next = Rc::new(RefCell::new(0..config.keys));
        let work = |worker: u64, mut connection: RedisConnection| {
            let (next, values, size) = (next.clone(), target.values.clone(), config.value_bytes);
            let mut rng = WorkloadRng::new(config.seed, worker);
            async move {
                loop {
                    let Some(key) = next.borrow_mut().next() else { return Ok(connection) };
                    check_replicated(connection.set(&redis_key(size, key), &values.plain(size, &mut rng), 1).await?)?;
                }
            }
        };
        target.for_each_connection(work).await?;
        Ok(target)
    }

    async fn run_slice(&self, store_request: StoreRequest, seed: u64) -> Result<SliceStats, VersusError> {
        let started_at = Instant::now();
        let measured_from = started_at + WARMUP;
        let latency = Histogram::new_with_max(LATENCY_MAX_US, 3).expect("the histogram bounds are valid");
        let recorder = Rc::new(SliceRecorder {
            latency: RefCell::new(latency),
            measured_from,
            until: measured_from + self.config.duration,
        });
        let ComparisonConfig { keys, value_bytes: size, .. } = *self.config;
        let work = |worker: u64, mut connection: RedisConnection| {
            let (recorder, values) = (recorder.clone(), self.values.clone());
            let mut rng = WorkloadRng::new(seed, worker);
            async move {
                loop {
                    let sent = Instant::now();
                    if sent >= recorder.until {
                        return Ok(connection);
                    }
                    let key = redis_key(size, rng.below(keys));
                    match store_request {
                        StoreRequest::RedisGet if connection.get(&key).await? == Some(size) => {}
                        StoreRequest::RedisGet => {
                            return Err(std::io::Error::other("GET returned no value or a value of the wrong size"));
                        }
                        _ => check_replicated(connection.set(&key, &values.plain(size, &mut rng), 1).await?)?,
                    }
                    if sent >= recorder.measured_from {
                        let latency_us = u64::try_from(sent.elapsed().as_micros()).unwrap_or(LATENCY_MAX_US);
                        recorder.latency.borrow_mut().saturating_record(latency_us);
                    }
                }
            }
        };
        let measure = async {
            tokio::time::sleep_until(measured_from.into()).await;
            let servers = self.servers.clone();
            let usage = crate::run::blocking(move || UsageTracker::start(&servers)).await?;
            tokio::time::sleep_until(recorder.until.into()).await;
            crate::run::blocking(move || usage.finish()).await
        };
        let (work_result, measured) = tokio::join!(self.for_each_connection(work), measure);
        work_result?;
        let (processes, warnings) = measured?;
        let latency = LatencyDistribution::from_histogram(&recorder.latency.borrow());
        let count = latency.count();
        if count == 0 || !warnings.is_empty() {
            return Err(VersusError::Slice {
                store_request,
                reason: format!("completed requests: {count}; {}", warnings.join("; ")),
            });
        }
        let used: u64 = processes.iter().filter(|process| process.is_server).map(|process| process.cpu_us).sum();
        Ok(SliceStats {
            cpu_us: used as f64 / count as f64,
            rate: count as f64 / self.config.duration.as_secs_f64(),
            p50_us: latency.quantile(0.5),
            p99_us: latency.quantile(0.99),
        })
    }

    /// Runs `work` concurrently on every Redis connection, and keeps the connections for reuse.
    async fn for_each_connection<Work>(&self, work: impl Fn(u64, RedisConnection) -> Work) -> Result<(), RedisError>
    where
        Work: Future<Output = std::io::Result<RedisConnection>> + 'static,
    {
        let mut workers = JoinSet::new();
        let local = LocalSet::new();
        for (connection, worker) in self.idle.take().into_iter().zip(1..) {
            workers.spawn_local_on(work(worker, connection), &local);
        }
        local
            .run_until(async {
                while let Some(joined) = workers.join_next().await {
                    let connection = joined.map_err(std::io::Error::other)??;
                    self.idle.borrow_mut().push(connection);
                }
                Ok(())
            })
            .await
    }
}

/// Returns a Redis key with the same length as Quorate's table name and key together.
fn redis_key(size: usize, key: u64) -> Vec<u8> {
    format!("bench{size}key-{key:012}").into_bytes()
}

fn check_replicated(replicas: u64) -> std::io::Result<()> {
    match replicas {
        0 => Err(std::io::Error::other("no Redis replica acknowledged the write within 5 seconds")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_ratios_are_computed_within_each_round() {
        let slice = |cpu_us: f64| SliceStats { cpu_us, rate: 1.0, p50_us: 1, p99_us: 2 };
        // The machine's speed halves with each round.
        let slices = |first: f64| [first, first * 2.0, first * 4.0].map(slice).to_vec();
        let results = VersusResults([(StoreRequest::RedisPut, slices(10.0)), (StoreRequest::Put, slices(8.0))].into());
        let [low, median, high] = results.ratio(StoreRequest::Put).expect("both stores have results");
        assert!([low, median, high].iter().all(|ratio| (ratio - 0.8).abs() < 1e-9));
        assert!((results.median(StoreRequest::Put, |slice| slice.cpu_us) - 16.0).abs() < 1e-9);
        assert_eq!((results.ratio(StoreRequest::RedisPut), results.ratio(StoreRequest::Get)), (None, None));
    }

    #[test]
    fn quartiles_are_interpolated_linearly() {
        for (values, expected) in [
            (vec![4.0, 1.0, 3.0, 2.0, 5.0], "[2.0, 3.0, 4.0]"),
            (vec![2.0, 1.0], "[1.25, 1.5, 1.75]"),
            (vec![], "[0.0, 0.0, 0.0]"),
        ] {
            assert_eq!(format!("{:?}", quartiles(values)), expected);
        }
    }
}
