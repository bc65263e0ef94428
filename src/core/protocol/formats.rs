//! Format levels, which decide when a cluster may write encodings that an earlier release cannot read.
//!
//! Each minor release with new formats adds one [`FormatLevel`]. `quorate cluster enable-formats` raises the cluster's
//! level in two [phases](FormatPhase), because members learn of a change at different times:
//!
//! ```text
//!   prepare   a member raises its FORMAT file and disconnects older nodes; it can now store the new formats
//!   enable    sent once every member is prepared; a member may now write the new formats
//! ```
//!
//! Both levels are part of the cluster metadata and only rise. A process that missed the first phase, for example on a
//! restored disk, gets no data session until gossip has prepared it. Together, these rules uphold I22 (new formats
//! reach only prepared nodes).
//!
//! A node runs only at the levels of its own release and of the previous one, but decodes the stored data of all.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::replica::overlapping_read_quorum;
use crate::types::Consistency;
use crate::wire::{Failure, FailureCode};

/// The formats of one minor release, including those of all earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub enum FormatLevel {
    /// The formats of release 0.2. A cluster at this level is only recognized, in order to refuse it.
    V1 = 1,
    /// The formats of release 0.3.
    #[default]
    V2 = 2,
    /// The formats of release 0.4.
    V3 = 3,
}

impl FormatLevel {
    /// The lowest level at which this build runs.
    pub const OLDEST: Self = Self::V2;
    /// The highest level that this build supports.
    pub const LATEST: Self = Self::V3;

    /// Returns the release that introduced this level.
    #[must_use]
    pub const fn release(self) -> &'static str {
        match self {
            Self::V1 => "0.2",
            Self::V2 => "0.3",
            Self::V3 => "0.4",
        }
    }

    /// Returns the protocol version of the release that introduced this level.
    #[must_use]
    pub const fn protocol_version(self) -> u8 {
        match self {
            Self::V1 => 7,
            Self::V2 => 8,
            Self::V3 => 9,
        }
    }

    /// Returns the highest level that both this build and a peer with this protocol version support.
    #[must_use]
    pub const fn of_protocol(version: u8) -> Self {
        if version >= Self::LATEST.protocol_version() { Self::LATEST } else { Self::OLDEST }
    }

    /// Returns the quorum of a request that needs a majority of `n` replicas. Only a level at which N can change leaves
    /// that to the coordinator.
    #[must_use]
    pub fn majority(self, n: u8) -> u8 {
        if self >= Self::V3 { Consistency::MAJORITY } else { n / 2 + 1 }
    }

    /// Returns the quorum of a request that needs the [`overlapping_read_quorum`], like [`Self::majority`].
    #[must_use]
    pub fn overlapping_read_quorum(self, n: u8, r: u8, w: u8) -> u8 {
        if self >= Self::V3 { Consistency::OVERLAPPING } else { overlapping_read_quorum(n, r, w) }
    }

    /// Checks that a node whose highest level is `supported` can be a member of a cluster at this level.
    pub fn check_supported(self, supported: Self) -> Result<(), FormatMismatch> {
        if supported >= self { Ok(()) } else { Err(FormatMismatch::TooOld(self)) }
    }
}

impl fmt::Display for FormatLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        u8::from(*self).fmt(f)
    }
}

impl From<FormatLevel> for u8 {
    fn from(level: FormatLevel) -> Self {
        level as Self
    }
}

impl TryFrom<u8> for FormatLevel {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        [Self::V1, Self::V2, Self::V3]
            .into_iter()
            .find(|level| u8::from(*level) == number)
            .ok_or("unknown format level")
    }
}

/// One of the two phases of raising the format level, and the body of an `EnableFormats` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FormatPhase {
    /// The member must be able to store the level's formats from now on.
    Prepare(FormatLevel),
    /// The member may write the level's formats. The sender has confirmed that every member is prepared.
    Enable(FormatLevel),
}

/// The format levels of a cluster, as far as one member knows. The enabled level never exceeds the prepared one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "[FormatLevel; 2]")]
pub struct ClusterFormats {
    prepared: FormatLevel,
    enabled: FormatLevel,
}

/// The properties of a session with another node that decide whether the format levels permit it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionFormats {
    /// The highest level that the other node supports.
    pub supported: FormatLevel,
    /// The other node's prepared level at the time of the handshake.
    pub prepared: FormatLevel,
    /// Whether the session connects shards. A control session carries no items.
    pub is_data: bool,
}

/// The reason why the format levels rule out a session between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatMismatch {
    /// The node does not support this level. A retry cannot succeed until it is upgraded.
    #[error(
        "the node is too old for format level {0}; upgrade it to quorate {release} or later",
        release = .0.release()
    )]
    TooOld(FormatLevel),
    /// One of the nodes may not be prepared. A retry succeeds once they have exchanged their metadata.
    #[error("one of the two nodes may not know the cluster's format level yet; reconnect")]
    Unprepared,
}

/// The enabled level of a cluster that is too old for this build. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has format level {0}, but this version needs at least level {oldest}; run quorate {release} on all \
     nodes, and `quorate cluster enable-formats` of that release, before you upgrade",
    oldest = FormatLevel::OLDEST,
    release = FormatLevel::OLDEST.release()
)]
pub struct OutdatedLevel(FormatLevel);

impl ClusterFormats {
    /// Returns the state of a cluster that has enabled `level`.
    #[must_use]
    pub const fn at(level: FormatLevel) -> Self {
        Self { prepared: level, enabled: level }
    }

    /// Returns the level that members must support, and whose formats other members may already write.
    #[must_use]
    pub const fn prepared(self) -> FormatLevel {
        self.prepared
    }

    /// Returns the level whose formats this member may write.
    #[must_use]
    pub const fn enabled(self) -> FormatLevel {
        self.enabled
    }

    /// Checks that this build can run in the cluster. A level that is only prepared does not count.
    pub fn check_runnable(self) -> Result<(), OutdatedLevel> {
        if self.enabled >= FormatLevel::OLDEST { Ok(()) } else { Err(OutdatedLevel(self.enabled)) }
    }

    /// Returns the levels for a peer that cannot decode any level above `supported`.
    #[must_use]
    pub fn capped(self, supported: FormatLevel) -> Self {
        Self { prepared: self.prepared.min(supported), enabled: self.enabled.min(supported) }
    }

    /// Merges the knowledge of two members.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self { prepared: self.prepared.max(other.prepared), enabled: self.enabled.max(other.enabled) }
    }

    /// Returns the levels after `phase`. A repeated or late phase changes nothing.
    pub fn apply(self, phase: FormatPhase) -> Result<Self, Failure> {
        match phase {
            FormatPhase::Prepare(prepared) => Ok(self.join(Self { prepared, ..self })),
            FormatPhase::Enable(level) if level <= self.prepared => Ok(self.join(Self::at(level))),
            FormatPhase::Enable(level) => Err(Failure::new(
                FailureCode::Conflict,
                format!("this node is not prepared for format level {level}; run `quorate cluster enable-formats`"),
            )),
        }
    }

    /// Fails unless `level` is enabled. Every `feature` with a new encoding must call this before it changes anything.
    pub fn require(self, level: FormatLevel, feature: &str) -> Result<(), Failure> {
        if level <= self.enabled {
            return Ok(());
        }
        let message = format!(
            "{feature} needs format level {level}, but the cluster has level {}; upgrade all nodes to quorate {} or \
             later, and run `quorate cluster enable-formats`",
            self.enabled,
            level.release()
        );
        Err(Failure::new(FailureCode::Unsupported, message))
    }

    /// Checks a session that has just completed its handshake.
    pub fn check_new_session(self, session: SessionFormats) -> Result<(), FormatMismatch> {
        self.prepared.check_supported(session.supported)?;
        if session.is_data && session.prepared != self.prepared { Err(FormatMismatch::Unprepared) } else { Ok(()) }
    }

    /// Checks a session that was open when the levels rose from `before`.
    ///
    /// Data sessions normally stay open, because both of their ends are prepared before either is enabled. A node that
    /// learns of both phases at once took no part in the first, and its peers may not have either.
    pub fn check_open_session(self, before: Self, session: SessionFormats) -> Result<(), FormatMismatch> {
        self.prepared.check_supported(session.supported)?;
        if session.is_data && before.prepared < self.enabled { Err(FormatMismatch::Unprepared) } else { Ok(()) }
    }

    /// Returns the contribution to the metadata digest.
    pub(crate) const fn digest(self) -> u64 {
        (self.prepared as u64 - 1) << 8 | (self.enabled as u64 - 1)
    }
}

impl TryFrom<[FormatLevel; 2]> for ClusterFormats {
    type Error = &'static str;

    fn try_from([prepared, enabled]: [FormatLevel; 2]) -> Result<Self, Self::Error> {
        if enabled <= prepared { Ok(Self { prepared, enabled }) } else { Err("the enabled level is not prepared") }
    }
}

#[cfg(test)]
mod tests {
    use super::FormatLevel::{V1, V2, V3};
    use super::*;

    const OLD: ClusterFormats = ClusterFormats::at(V2);
    const PREPARED: ClusterFormats = ClusterFormats { prepared: V3, enabled: V2 };
    const ENABLED: ClusterFormats = ClusterFormats::at(V3);

    #[test]
    fn phases_apply_in_order_and_never_lower_a_level() {
        assert_eq!(OLD.apply(FormatPhase::Enable(V3)).unwrap_err().code, FailureCode::Conflict);
        assert_eq!(OLD.apply(FormatPhase::Prepare(V3)), Ok(PREPARED));
        assert_eq!(PREPARED.apply(FormatPhase::Enable(V3)), Ok(ENABLED));
        for late in [FormatPhase::Prepare(V2), FormatPhase::Enable(V2), FormatPhase::Prepare(V3)] {
            assert_eq!(ENABLED.apply(late), Ok(ENABLED));
        }
    }

    #[test]
    fn feature_above_the_enabled_level_fails_with_the_command() {
        for formats in [OLD, PREPARED] {
            let message = formats.require(V3, "a feature").unwrap_err().message;
            assert!(message.starts_with("a feature needs format level 3, but the cluster has level 2"), "{message}");
            assert!(message.ends_with("run `quorate cluster enable-formats`"), "{message}");
        }
        assert_eq!(OLD.require(V2, "a feature").and(ENABLED.require(V3, "a feature")), Ok(()));
    }

    #[test]
    fn i22_only_a_node_that_missed_the_first_phase_closes_its_data_sessions() {
        let data = SessionFormats { supported: V3, prepared: V2, is_data: true };
        assert_eq!(PREPARED.check_open_session(OLD, data).and(ENABLED.check_open_session(PREPARED, data)), Ok(()));
        assert_eq!(ENABLED.check_open_session(OLD, data), Err(FormatMismatch::Unprepared));
        assert_eq!(ENABLED.check_open_session(OLD, SessionFormats { is_data: false, ..data }), Ok(()));
    }

    #[test]
    fn cluster_is_refused_until_level_2_is_enabled() {
        for prepared in [V1, V2] {
            let message = ClusterFormats { prepared, enabled: V1 }.check_runnable().unwrap_err().to_string();
            assert!(
                message.contains("run quorate 0.3 on all nodes, and `quorate cluster enable-formats`"),
                "{message}"
            );
        }
        assert_eq!(ClusterFormats::at(V2).check_runnable(), Ok(()));
    }

    #[test]
    fn unknown_or_inconsistent_levels_are_rejected() {
        assert_eq!(postcard::from_bytes(&[3, 2]), Ok(PREPARED));
        for bytes in [[1, 2], [0, 0], [4, 3]] {
            assert!(postcard::from_bytes::<ClusterFormats>(&bytes).is_err(), "{bytes:?}");
        }
    }
}
