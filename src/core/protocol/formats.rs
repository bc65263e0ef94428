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
//! Until a level is enabled, nodes behave like the previous release wherever a [`GatedFix`] applies.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::wire::{Failure, FailureCode};

/// The difference between the protocol version of a release and its format level.
const PROTOCOL_VERSION_OFFSET: u8 = 6;

/// The formats of one minor release, including those of all earlier ones.
///
/// The level of a later release can be decoded, so that an older process can report it and refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct FormatLevel(u8);

impl FormatLevel {
    /// The lowest level at which this release runs. Lower numbers are retired.
    pub const OLDEST: Self = Self(4);
    /// The highest level that this release supports.
    pub const LATEST: Self = Self(5);
    /// The level of the next release, which this one must refuse.
    pub const NEXT: Self = Self(Self::LATEST.0 + 1);

    /// Returns the level's number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns the protocol version of the release that introduced this level.
    #[must_use]
    pub const fn protocol_version(self) -> u8 {
        self.0.saturating_add(PROTOCOL_VERSION_OFFSET)
    }

    /// Returns the level of the release that introduced a protocol version, but at least [`Self::OLDEST`].
    #[must_use]
    pub fn of_protocol(version: u8) -> Self {
        Self(version.saturating_sub(PROTOCOL_VERSION_OFFSET)).max(Self::OLDEST)
    }

    /// Checks that a node whose highest level is `supported` can be a member of a cluster at this level.
    pub fn check_supported(self, supported: Self) -> Result<(), FormatMismatch> {
        if supported >= self { Ok(()) } else { Err(FormatMismatch::TooOld(self)) }
    }
}

impl Default for FormatLevel {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for FormatLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<FormatLevel> for u8 {
    fn from(level: FormatLevel) -> Self {
        level.0
    }
}

impl TryFrom<u8> for FormatLevel {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        if number >= Self::OLDEST.0 { Ok(Self(number)) } else { Err("the format level is no longer supported") }
    }
}

/// A change of behavior that needs new formats, and therefore waits until the cluster has enabled their level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatedFix {
    /// A quorum is sloppy only if a second node confirms that a majority of the owners is unusable.
    Witness,
    /// Touches are ordered by time, and reach the versions that keep an earlier expiry.
    LastTouch,
    /// The deadline of a forwarded `.cas` write includes its time on the network.
    ForwardedDeadline,
    /// A tombstone stores the latest timestamp that its delete has seen.
    DeleteTimestamp,
    /// The fingerprint of an update covers its changes.
    UpdateFingerprint,
    /// A grant can show all metrics and no data.
    MetricsGrant,
    /// A watch cursor lists the write-offs that it has counted as losses.
    WrittenOffLogs,
    /// One write of an object's head removes many versions.
    BatchedRemovals,
    /// A new object takes its extent from a shared upload, instead of writing an upload record of its own.
    ReservedExtents,
    /// A coordinator offers a put to the other owners, instead of reading from them first.
    OfferedPuts,
    /// A DynamoDB write bases its index entries on a guess. The readers of release 0.5 could delete those as dead.
    GuessedEntries,
    /// The access policy and the settings have entries for folders, bucket patterns, web identities and public access.
    /// All nodes also understand session tokens and TLS statements.
    SharedCluster,
}

impl GatedFix {
    const ALL: [Self; 12] = [
        Self::Witness,
        Self::LastTouch,
        Self::ForwardedDeadline,
        Self::DeleteTimestamp,
        Self::UpdateFingerprint,
        Self::MetricsGrant,
        Self::WrittenOffLogs,
        Self::BatchedRemovals,
        Self::ReservedExtents,
        Self::OfferedPuts,
        Self::GuessedEntries,
        Self::SharedCluster,
    ];

    /// Returns the level whose formats the fix needs.
    #[must_use]
    pub const fn level(self) -> FormatLevel {
        FormatLevel(5)
    }

    /// Returns the rule that holds once the fix is enabled, in words for an operator.
    #[must_use]
    pub const fn rule(self) -> &'static str {
        match self {
            Self::Witness => "one node that is cut off cannot make a quorum sloppy",
            Self::LastTouch => "an update does not undo a touch",
            Self::ForwardedDeadline => "a delayed write cannot miss a new index, a new stream or versioning",
            Self::DeleteTimestamp => "an update does not bring a deleted record back",
            Self::UpdateFingerprint => "an update that reuses a write ID is refused",
            Self::MetricsGrant => "metrics can be granted without any data",
            Self::WrittenOffLogs => "a watch does not wait for a node that is written off",
            Self::BatchedRemovals => "many versions of an object are deleted together",
            Self::ReservedExtents => "an object of up to 16 MiB is stored in fewer rounds",
            Self::OfferedPuts => "a put takes one round",
            Self::GuessedEntries => "a write to a table with an index takes one round less",
            Self::SharedCluster => "folder grants, limits for teams and temporary credentials can be used",
        }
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
    #[error("the node is too old for format level {0}; upgrade it")]
    TooOld(FormatLevel),
    /// One of the nodes may not be prepared. A retry succeeds once they have exchanged their metadata.
    #[error("one of the two nodes may not know the cluster's format level yet; reconnect")]
    Unprepared,
}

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

    /// Returns whether this member applies `fix`, and may write its formats.
    #[must_use]
    pub fn enables(self, fix: GatedFix) -> bool {
        self.enabled >= fix.level()
    }

    /// Returns the fixes that wait for a higher level.
    pub fn waiting_fixes(self) -> impl Iterator<Item = GatedFix> {
        GatedFix::ALL.into_iter().filter(move |fix| !self.enables(*fix))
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
        (self.prepared.0 as u64) << 8 | self.enabled.0 as u64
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
    use super::*;

    const OLDEST: FormatLevel = FormatLevel::OLDEST;
    const LATEST: FormatLevel = FormatLevel::LATEST;
    const OLD: ClusterFormats = ClusterFormats::at(OLDEST);
    const PREPARED: ClusterFormats = ClusterFormats { prepared: LATEST, enabled: OLDEST };
    const ENABLED: ClusterFormats = ClusterFormats::at(LATEST);

    #[test]
    fn phases_apply_in_order_and_never_lower_a_level() {
        assert_eq!(OLD.apply(FormatPhase::Enable(LATEST)).unwrap_err().code, FailureCode::Conflict);
        assert_eq!(OLD.apply(FormatPhase::Prepare(LATEST)), Ok(PREPARED));
        assert_eq!(PREPARED.apply(FormatPhase::Enable(LATEST)), Ok(ENABLED));
        for late in [FormatPhase::Prepare(OLDEST), FormatPhase::Enable(OLDEST), FormatPhase::Prepare(LATEST)] {
            assert_eq!(ENABLED.apply(late), Ok(ENABLED));
        }
    }

    #[test]
    fn i22_only_a_node_that_missed_the_first_phase_closes_its_data_sessions() {
        let data = SessionFormats { supported: LATEST, prepared: OLDEST, is_data: true };
        assert_eq!(PREPARED.check_open_session(OLD, data).and(ENABLED.check_open_session(PREPARED, data)), Ok(()));
        assert_eq!(ENABLED.check_open_session(OLD, data), Err(FormatMismatch::Unprepared));
        assert_eq!(ENABLED.check_open_session(OLD, SessionFormats { is_data: false, ..data }), Ok(()));
    }

    #[test]
    fn fixes_wait_until_their_level_is_enabled() {
        assert!(PREPARED.waiting_fixes().eq(GatedFix::ALL));
        assert_eq!(ENABLED.waiting_fixes().count(), 0);
    }

    #[test]
    fn retired_or_inconsistent_levels_are_rejected() {
        assert_eq!(postcard::from_bytes(&[5, 4]), Ok(PREPARED));
        for bytes in [[4, 5], [0, 0], [4, 3]] {
            assert!(postcard::from_bytes::<ClusterFormats>(&bytes).is_err(), "{bytes:?}");
        }
    }
}
