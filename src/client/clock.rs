//! The cluster's time, which a client uses for everything that concerns data.
//!
//! A node reports its wall clock in a `Pong`, and its offset from most members' clocks in its status. The client reads
//! both when it connects, and counts on from there with its monotonic clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::NodeStatus;
use tokio::time::timeout;

use crate::admin::AdminClient;
use crate::client::Client;
use crate::error::ClientError;

/// The difference from the cluster's time up to which the local clock is used. A synchronized clock is more precise
/// than a reading over the network.
const TOLERANCE_MS: u64 = 500;
/// The time to wait for the other members once one has reported its clock, so that a member that is down delays little.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the time of this machine's clock, or the Unix epoch if that is set before 1970. Decisions about data use
/// [`Client::now`] instead.
#[must_use]
pub fn wall_clock_now() -> WallTime {
    WallTime::from_millis(millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The clock of one node, with the status that says how wrong it is.
pub(crate) struct ClockReading {
    wall_time: WallTime,
    received_at: Instant,
    pub(crate) status: NodeStatus,
}

impl ClockReading {
    pub(crate) async fn fetch(admin: &AdminClient) -> Result<Self, ClientError> {
        let read_clock = async { Ok((admin.wall_time().await?, Instant::now())) };
        let ((wall_time, received_at), status) = tokio::try_join!(read_clock, admin.status())?;
        Ok(Self { wall_time, received_at, status })
    }

    /// Returns the current time by the node's own clock.
    pub(crate) fn node_time(&self) -> WallTime {
        WallTime::from_millis(self.wall_time.as_millis().saturating_add(millis(self.received_at.elapsed())))
    }

    /// Returns the current time by the clocks of most members, as far as the node knows them.
    pub(crate) fn cluster_time(&self) -> WallTime {
        WallTime::from_millis(self.node_time().as_millis().saturating_sub_signed(self.status.clock_skew_ms))
    }
}

/// A clock that shows the cluster's time, whatever the local wall clock does.
pub(crate) struct ClusterClock {
    origin: Instant,
    /// The cluster's time at `origin`, in Unix milliseconds.
    origin_ms: AtomicU64,
}

impl ClusterClock {
    pub(crate) fn new(now: WallTime) -> Self {
        Self { origin: Instant::now(), origin_ms: AtomicU64::new(now.as_millis()) }
    }

    pub(crate) fn set(&self, now: WallTime) {
        self.origin_ms.store(now.as_millis().saturating_sub(millis(self.origin.elapsed())), Ordering::Relaxed);
    }

    pub(crate) fn now(&self) -> WallTime {
        self.confirmed_local_time().unwrap_or_else(|| self.estimate())
    }

    /// Returns the time of the local wall clock if it agrees with the cluster's.
    pub(crate) fn confirmed_local_time(&self) -> Option<WallTime> {
        Some(wall_clock_now()).filter(|local| local.as_millis().abs_diff(self.estimate().as_millis()) <= TOLERANCE_MS)
    }

    fn estimate(&self) -> WallTime {
        WallTime::from_millis(self.origin_ms.load(Ordering::Relaxed).saturating_add(millis(self.origin.elapsed())))
    }
}

impl Client {
    /// Returns the time by the clocks of most members. Write IDs and the data models use it too, so the clock of this
    /// machine does not matter.
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.0.clock.now()
    }

    /// Reads the clocks of all members that respond, and adopts their median. A single node may have started too
    /// recently to know that its clock is wrong.
    pub(crate) async fn read_member_clocks(&self) -> Result<Vec<ClockReading>, ClientError> {
        let map = self.0.map();
        let read = async |node| ClockReading::fetch(&self.admin(node).await?).await;
        let mut replies: FuturesUnordered<_> = map.counted_nodes().map(|node| read(node.id)).collect();
        let mut readings = loop {
            match replies.next().await.ok_or(ClientError::NoNodes)? {
                Ok(first) => break vec![first],
                Err(error) if replies.is_empty() => return Err(error),
                Err(_) => {}
            }
        };
        let read_others = async {
            while let Some(reply) = replies.next().await {
                readings.extend(reply);
            }
        };
        timeout(MEMBERS_TIMEOUT, read_others).await.unwrap_or_default();
        // Of two medians, the earlier one lets no value expire early.
        readings.sort_by_cached_key(ClockReading::cluster_time);
        self.0.clock.set(readings[(readings.len() - 1) / 2].cluster_time());
        Ok(readings)
    }
}
