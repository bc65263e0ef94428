//! The ways in which a client of the HTTP API differs from a native one.
//!
//! It chooses its write IDs in one of several styles and by its own clock. When an attempt times out, the attempt keeps
//! running and the client calls another node. A late attempt does harm only if its item has changed since, so a retried
//! write is usually followed by an overwrite or a delete.

use quorate_model::item_store::Attempt;
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, RECEIPTS_MAX};
use quorate_protocol::types::{WallTime, WriteId};

use crate::rng::SimRng;

/// The probability that a client writes an item again after it has retried a write, in parts per million.
pub(super) const FOLLOW_UP_CHANCE: u32 = 700_000;
/// The number of overwrites in a burst, which would evict all earlier receipts if each of them left one.
pub(super) const BURST_WRITES: usize = RECEIPTS_MAX + 8;

/// The way in which an HTTP client identifies the attempts of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdStyle {
    /// The client sends no ID and never retries, like plain `curl`. The node generates the ID.
    None,
    /// The client generates a time-ordered ID and marks the first attempt, like the Python client.
    Marked,
    /// The client generates a random ID and marks no attempt, so every attempt is a repeat.
    Random,
}

/// The parameters of the HTTP clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpOptions {
    /// The styles from which each client draws its own.
    pub id_styles: Vec<IdStyle>,
    /// The most by which a client's clock is ahead or behind, in milliseconds.
    pub clock_error_ms_max: u64,
    /// The number of retried writes that are followed by more overwrites than an item has receipts.
    pub bursts: u32,
}

impl HttpOptions {
    pub(crate) fn generate(rng: &mut SimRng) -> Self {
        let mixed = [IdStyle::None, IdStyle::Marked, IdStyle::Marked, IdStyle::Random];
        Self {
            id_styles: if rng.chance(500_000) { vec![IdStyle::Marked] } else { mixed.to_vec() },
            // The largest error makes nodes disregard the time in some IDs.
            clock_error_ms_max: rng.pick(&[0, 0, 50, 5_000, 2_000 * HLC_AHEAD_MAX.as_secs()]),
            bursts: u32::from(rng.chance(100_000)),
        }
    }
}

/// The ID style and the clock of one HTTP client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HttpClient {
    pub(super) id_style: IdStyle,
    pub(super) clock_offset_ms: i64,
}

impl HttpClient {
    pub(super) fn new(options: &HttpOptions, rng: &mut SimRng) -> Self {
        let error = options.clock_error_ms_max;
        let clock_offset_ms = rng.between(0, 2 * error).cast_signed() - error.cast_signed();
        Self { id_style: rng.pick(&options.id_styles), clock_offset_ms }
    }

    /// Returns the ID of a new write at the true time `now`, or `None` if the client leaves that to the node.
    pub(super) fn new_write_id(self, now: WallTime, rng: &mut SimRng) -> Option<WriteId> {
        let time = WallTime::from_millis(now.as_millis().saturating_add_signed(self.clock_offset_ms));
        match self.id_style {
            IdStyle::None => None,
            IdStyle::Marked => Some(WriteId::generate(time, rng.next_u64())),
            IdStyle::Random => Some(WriteId::new(u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()))),
        }
    }

    /// Returns how a node treats the first attempt of a write.
    pub(super) fn first_attempt(self) -> Attempt {
        if self.id_style == IdStyle::Random { Attempt::Repeat } else { Attempt::First }
    }

    /// Returns the number of attempts of a write, given the number that a client with a write ID makes.
    pub(super) fn attempts(self, attempts_max: u32) -> u32 {
        if self.id_style == IdStyle::None { 1 } else { attempts_max }
    }
}
