//! Ours beside Redis, on one machine in one sitting.
//!
//! ```text
//!   for each size:  both are loaded, and stay up
//!   a round:        each line once, in an order that is drawn
//!                     redis put    quorate put    quorate put without a context    redis get    quorate get
//!   a figure:       CPU of the three servers, divided by the requests that they answered
//!   a ratio:        of two slices of the same round
//! ```
//!
//! Machines that are shared change under a measurement: what one build cost in one minute, it cost twice in another. So
//! only slices of one round are divided by each other, and what is told is the median of these ratios and how far they
//! lie apart.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_client::{Client, REQUEST_TIMEOUT};
use serde::Serialize;
use tokio::task::{JoinSet, LocalSet};

use crate::error::{LoadError, SettingsError};
use crate::observer::{Nobody, Watched};
use crate::operations::Mix;
use crate::redis::{Connection, Redis, RedisError};
use crate::report::{Distribution, LATENCY_MAX_US, Run};
use crate::resource_usage::Usage;
use crate::rng::Chance;
use crate::run::{Preparation, prepare, run};
use crate::settings::{Keys, Pace, Settings, ValueSize};
use crate::values::Values;

/// What is asked of both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contest {
    /// Size of values, bytes.
    pub value_bytes: usize,
    /// Requests in flight.
    pub in_flight: usize,
    /// Different keys.
    pub keys: u64,
    /// Slices of each line.
    pub rounds: u32,
    /// How long each is, in whole seconds.
    pub duration: Duration,
    /// What the orders and the keys come from.
    pub seed: u64,
}

/// One line of the comparison: a request, and who is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Entrant {
    /// SET, and WAIT for one replica.
    RedisPut,
    /// With the context of what it replaces.
    Put,
    /// Without one: its coordinator reads a quorum first.
    PutUnread,
    /// GET of the primary.
    RedisGet,
    /// Of a read quorum.
    Get,
}

impl Entrant {
    /// All of them, as they are shown.
    pub const ALL: [Self; 5] = [Self::RedisPut, Self::Put, Self::PutUnread, Self::RedisGet, Self::Get];

    /// What it is held against.
    #[must_use]
    pub const fn rival(self) -> Option<Self> {
        match self {
            Self::RedisPut | Self::RedisGet => None,
            Self::Put | Self::PutUnread => Some(Self::RedisPut),
            Self::Get => Some(Self::RedisGet),
        }
    }
}

/// What one slice showed.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Slice {
    /// CPU of all three servers for one request, microseconds.
    pub cpu_us: f64,
    /// Answers a second.
    pub rate: f64,
    /// Median latency, microseconds.
    pub p50_us: u64,
    /// 99th percentile.
    pub p99_us: u64,
}

/// The slices of each line, round by round.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Standing(pub BTreeMap<Entrant, Vec<Slice>>);

/// Why there is no comparison. What was measured before is not told: half of a round compares nothing.
#[derive(Debug, thiserror::Error)]
pub enum VersusError {
    /// The load on the Quorate cluster failed.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The other one.
    #[error(transparent)]
    Redis(#[from] RedisError),
    /// A slice that says nothing.
    #[error("a slice of {entrant:?} says nothing: {reason}")]
    Slice {
        /// The store that failed.
        entrant: Entrant,
        /// What its server or its connection said.
        reason: String,
    },
}

/// Time before each slice in which the same is done and nothing counted: caches and the clock of the processor.
const WARMUP: Duration = Duration::from_millis(250);

/// Holds one cluster against one Redis. Both keep what was loaded.
///
/// Must be awaited on a `current_thread` runtime, the client's own. `tell` hears how many slices are done.
///
/// # Errors
/// See [`VersusError`].
pub async fn compare(
    contest: &Contest,
    (client, servers): (&Client, &[Watched]),
    redis: &Redis,
    mut tell: impl FnMut(usize),
) -> Result<Standing, VersusError> {
    let mut items = prepare(client, &contest.settings(Entrant::Put), Preparation::Load, &mut Nobody).await?;
    let rival = Rival::load(contest, redis).await?;
    let (mut chance, mut standing, mut done) = (Chance::new(contest.seed, 0), Standing::default(), 0);
    for round in 0..contest.rounds {
        let mut order = Entrant::ALL.to_vec();
        while !order.is_empty() {
            let entrant = order.swap_remove(chance.size(0, order.len() - 1));
            let seed = contest.seed.wrapping_add(u64::from(round));
            let slice = match entrant {
                Entrant::RedisPut | Entrant::RedisGet => rival.slice(entrant, seed).await?,
                Entrant::Put | Entrant::PutUnread | Entrant::Get => {
                    let settings = Settings { seed, ..contest.settings(entrant) };
                    let run = run(client, &settings, &mut items, servers, &mut Nobody).await?;
                    Slice::of(&run).map_err(|reason| VersusError::Slice { entrant, reason })?
                }
            };
            standing.0.entry(entrant).or_default().push(slice);
            done += 1;
            tell(done);
        }
    }
    Ok(standing)
}

impl Contest {
    /// Whether it can be held.
    ///
    /// # Errors
    /// Names the first field that is wrong, its limit, and the way out.
    pub fn check(&self) -> Result<(), SettingsError> {
        Entrant::ALL.iter().try_for_each(|entrant| self.settings(*entrant).check())
    }

    /// As the harness says it.
    pub(crate) fn settings(&self, entrant: Entrant) -> Settings {
        let mix = match entrant {
            Entrant::Get | Entrant::RedisGet => Mix { get: 1, ..Mix::default() },
            Entrant::Put | Entrant::PutUnread | Entrant::RedisPut => Mix { put: 1, ..Mix::default() },
        };
        Settings {
            mix,
            keys: Keys::Uniform,
            key_count: self.keys,
            items_per_key: 1,
            value: ValueSize::Fixed(self.value_bytes),
            pace: Pace::Closed,
            in_flight: self.in_flight,
            duration: self.duration,
            warmup: WARMUP,
            blind: false,
            replace: entrant == Entrant::PutUnread,
            verify: false,
            timeout: REQUEST_TIMEOUT,
            seed: self.seed,
            processes: 1,
            table: format!("bench{}", self.value_bytes),
        }
    }
}

impl Slice {
    /// Of one of our runs, or why it says nothing.
    fn of(run: &Run) -> Result<Self, String> {
        let all = run.all()?;
        // A request that failed costs another than one that was answered.
        let errors: Vec<&String> = all.errors.keys().chain(&run.invalid).collect();
        if !errors.is_empty() || all.count == 0 {
            return Err(format!("{} answers, errors: {errors:?}", all.count));
        }
        let (p50_us, p99_us) = (all.latency.quantile(0.5), all.latency.quantile(0.99));
        Ok(Self { cpu_us: run.cpu_us(true), rate: run.rate(), p50_us, p99_us })
    }
}

impl Standing {
    /// The median of what a line's slices show.
    #[must_use]
    pub fn median(&self, entrant: Entrant, of: impl Fn(&Slice) -> f64) -> f64 {
        quartiles(self.0.get(&entrant).into_iter().flatten().map(of).collect())[1]
    }

    /// CPU of a line's requests, divided by that of its rival's in the same round: quartiles.
    #[must_use]
    pub fn ratio(&self, entrant: Entrant) -> Option<[f64; 3]> {
        let (ours, theirs) = (self.0.get(&entrant)?, self.0.get(&entrant.rival()?)?);
        Some(quartiles(ours.iter().zip(theirs).map(|(ours, theirs)| ours.cpu_us / theirs.cpu_us.max(0.001)).collect()))
    }
}

/// The lower quartile, the median and the upper quartile, between the neighbours that they lie between; 0 of nothing.
fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    let last = values.len().saturating_sub(1);
    [1, 2, 3].map(|quarter| {
        let (low, rest) = (last * quarter / 4, (last * quarter % 4) as f64 / 4.0);
        let at = |index: usize| values.get(index.min(last)).copied().unwrap_or_default();
        at(low) * (1.0 - rest) + at(low + 1) * rest
    })
}

/// Redis with what is asked of it: a connection for each request in flight, for WAIT holds up its connection.
struct Rival<'a> {
    contest: &'a Contest,
    servers: Vec<Watched>,
    values: Rc<Values>,
    idle: RefCell<Vec<Connection>>,
}

/// What the workers of one slice count.
struct Counts {
    latency: RefCell<Histogram<u64>>,
    measured_from: Instant,
    until: Instant,
}

impl<'a> Rival<'a> {
    async fn load(contest: &'a Contest, redis: &'a Redis) -> Result<Self, RedisError> {
        let mut idle = Vec::new();
        for _ in 0..contest.in_flight {
            idle.push(redis.connect().await?);
        }
        let values = Rc::new(Values::new(ValueSize::Fixed(contest.value_bytes)));
        let servers = redis.watched();
        let rival = Self { contest, servers, values, idle: RefCell::new(idle) };
        let next = Rc::new(RefCell::new(0..contest.keys));
        let work = |worker: u64, mut connection: Connection| {
            let (next, values, size) = (next.clone(), rival.values.clone(), contest.value_bytes);
            let mut chance = Chance::new(contest.seed, worker);
            async move {
                loop {
                    let Some(key) = next.borrow_mut().next() else { return Ok(connection) };
                    stored(connection.set(&name(size, key), &values.plain(size, &mut chance), 1).await?)?;
                }
            }
        };
        rival.all(work).await?;
        Ok(rival)
    }

    async fn slice(&self, entrant: Entrant, seed: u64) -> Result<Slice, VersusError> {
        let began = Instant::now();
        let measured_from = began + WARMUP;
        let latency = Histogram::new_with_max(LATENCY_MAX_US, 3).expect("a minute, to three digits");
        let counts = Rc::new(Counts {
            latency: RefCell::new(latency),
            measured_from,
            until: measured_from + self.contest.duration,
        });
        let Contest { keys, value_bytes: size, .. } = *self.contest;
        let work = |worker: u64, mut connection: Connection| {
            let (counts, values) = (counts.clone(), self.values.clone());
            let mut chance = Chance::new(seed, worker);
            async move {
                loop {
                    let sent = Instant::now();
                    if sent >= counts.until {
                        return Ok(connection);
                    }
                    let key = name(size, chance.below(keys));
                    match entrant {
                        Entrant::RedisGet if connection.get(&key).await? == Some(size) => {}
                        Entrant::RedisGet => {
                            return Err(std::io::Error::other("a key has not the value that it was given"));
                        }
                        _ => stored(connection.set(&key, &values.plain(size, &mut chance), 1).await?)?,
                    }
                    if sent >= counts.measured_from {
                        let took = u64::try_from(sent.elapsed().as_micros()).unwrap_or(LATENCY_MAX_US);
                        counts.latency.borrow_mut().saturating_record(took);
                    }
                }
            }
        };
        let measure = async {
            tokio::time::sleep_until(measured_from.into()).await;
            let servers = self.servers.clone();
            let usage = crate::run::blocking(move || Usage::begin(&servers)).await?;
            tokio::time::sleep_until(counts.until.into()).await;
            crate::run::blocking(move || usage.finish()).await
        };
        let (worked, measured) = tokio::join!(self.all(work), measure);
        worked?;
        let (processes, missed) = measured?;
        let latency = Distribution::of(&counts.latency.borrow());
        let count = latency.count();
        if count == 0 || !missed.is_empty() {
            return Err(VersusError::Slice { entrant, reason: format!("{count} answers; {}", missed.join("; ")) });
        }
        let used: u64 = processes.iter().filter(|process| process.is_server).map(|process| process.cpu_us).sum();
        Ok(Slice {
            cpu_us: used as f64 / count as f64,
            rate: count as f64 / self.contest.duration.as_secs_f64(),
            p50_us: latency.quantile(0.5),
            p99_us: latency.quantile(0.99),
        })
    }

    /// Has each connection do something, and keeps it for the next slice.
    async fn all<Work>(&self, work: impl Fn(u64, Connection) -> Work) -> Result<(), RedisError>
    where
        Work: Future<Output = std::io::Result<Connection>> + 'static,
    {
        let mut workers = JoinSet::new();
        let local = LocalSet::new();
        for (connection, worker) in self.idle.take().into_iter().zip(1..) {
            workers.spawn_local_on(work(worker, connection), &local);
        }
        local
            .run_until(async {
                while let Some(ended) = workers.join_next().await {
                    let connection = ended.map_err(std::io::Error::other)??;
                    self.idle.borrow_mut().push(connection);
                }
                Ok(())
            })
            .await
    }
}

/// As long as table and key of ours.
fn name(size: usize, key: u64) -> Vec<u8> {
    format!("bench{size}key-{key:012}").into_bytes()
}

fn stored(replicas: u64) -> std::io::Result<()> {
    match replicas {
        0 => Err(std::io::Error::other("no replica had a write within five seconds")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_of_one_round_are_divided_by_each_other() {
        let slice = |cpu_us: f64| Slice { cpu_us, rate: 1.0, p50_us: 1, p99_us: 2 };
        // The machine was twice as slow in the second round, and again in the third.
        let slices = |first: f64| [first, first * 2.0, first * 4.0].map(slice).to_vec();
        let standing = Standing([(Entrant::RedisPut, slices(10.0)), (Entrant::Put, slices(8.0))].into());
        let [low, median, high] = standing.ratio(Entrant::Put).expect("both are there");
        assert!([low, median, high].iter().all(|ratio| (ratio - 0.8).abs() < 1e-9));
        assert!((standing.median(Entrant::Put, |slice| slice.cpu_us) - 16.0).abs() < 1e-9);
        assert_eq!((standing.ratio(Entrant::RedisPut), standing.ratio(Entrant::Get)), (None, None));
    }

    #[test]
    fn quartiles_lie_between_their_neighbours() {
        for (values, expected) in [
            (vec![4.0, 1.0, 3.0, 2.0, 5.0], "[2.0, 3.0, 4.0]"),
            (vec![2.0, 1.0], "[1.25, 1.5, 1.75]"),
            (vec![], "[0.0, 0.0, 0.0]"),
        ] {
            assert_eq!(format!("{:?}", quartiles(values)), expected);
        }
    }
}
