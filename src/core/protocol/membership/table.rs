//! The member table: the state and version of every member, with an incrementally updated digest.
//!
//! ```text
//!   roster (sorted)   n0   n1   n2   n3        member index = position in the roster
//!   records           A3   A1   U7   A2        state and version, 16 bytes each
//!   digest            sum of the hashes of all records, so that one change costs two hashes
//! ```
//!
//! The digest treats a suspect as alive. A suspicion lasts only seconds and ends in a new version or in `Unreachable`,
//! both of which change the digest.

use std::sync::Arc;

use bytes::BufMut;
use xxhash_rust::xxh3::xxh3_64;

use super::MEMBERS_MAX;
use crate::types::{BootGeneration, NodeId};

/// The sorted, deduplicated IDs of all cluster members. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberIds(Arc<[NodeId]>);

impl MemberIds {
    /// Creates the set of member IDs by sorting and deduplicating `ids`.
    ///
    /// # Panics
    /// Panics if there are more than [`MEMBERS_MAX`] members. The admin API must reject such a member list first.
    #[must_use]
    pub fn new(ids: impl IntoIterator<Item = NodeId>) -> Self {
        let mut ids: Vec<_> = ids.into_iter().collect();
        ids.sort_unstable();
        ids.dedup();
        assert!(ids.len() <= MEMBERS_MAX, "a roster has at most {MEMBERS_MAX} members, not {}", ids.len());
        Self(ids.into())
    }

    /// Returns the member IDs in ascending order.
    #[must_use]
    pub fn ids(&self) -> &[NodeId] {
        &self.0
    }
}

/// The failure detector's verdict on a member: alive, suspect or unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MemberState {
    /// The member responds, or no failed probe has been reported.
    Alive,
    /// A probe of the member failed, and the member still has time to refute.
    Suspect,
    /// The member did not refute a suspicion in time. It remains a member and is still pinged.
    Unreachable,
}

/// A version that orders gossip updates about one member, by boot generation and then by SWIM incarnation.
///
/// A node increments its incarnation to refute an accusation. A restart increments the boot generation, which
/// supersedes all updates about the previous process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberVersion {
    generation: BootGeneration,
    incarnation: u32,
}

impl MemberVersion {
    /// Creates a version from a boot generation and an incarnation.
    #[must_use]
    pub const fn new(generation: BootGeneration, incarnation: u32) -> Self {
        Self { generation, incarnation }
    }

    /// Returns the number of times that the member's data directory was opened.
    #[must_use]
    pub const fn generation(self) -> BootGeneration {
        self.generation
    }

    /// Returns the SWIM incarnation, which counts the member's refutations in this boot generation.
    #[must_use]
    pub const fn incarnation(self) -> u32 {
        self.incarnation
    }

    /// Returns the smallest version that is newer than this one.
    #[must_use]
    pub fn next(self) -> Self {
        match self.incarnation.checked_add(1) {
            Some(incarnation) => Self { incarnation, ..self },
            None => Self::new(BootGeneration::new(self.generation.as_u64().saturating_add(1)), 0),
        }
    }
}

/// A member's position in the sorted list of member IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberIndex(u32);

impl MemberIndex {
    pub(super) fn new(index: usize) -> Self {
        Self(u32::try_from(index).expect("a roster has at most MEMBERS_MAX members"))
    }

    pub(super) fn as_index(self) -> usize {
        usize::try_from(self.0).expect("u32 fits in usize")
    }
}

/// The failure detector's state and version of one member, packed into 16 bytes.
#[derive(Debug, Clone, Copy)]
struct MemberRecord {
    // A nested `MemberVersion` would pad the record to 24 bytes, which matters with thousands of tables of thousands of
    // members.
    generation: BootGeneration,
    incarnation: u32,
    state: MemberState,
}

const _: () = assert!(size_of::<MemberRecord>() == 16);

impl MemberRecord {
    const fn new(version: MemberVersion, state: MemberState) -> Self {
        Self { generation: version.generation, incarnation: version.incarnation, state }
    }

    const fn version(self) -> MemberVersion {
        MemberVersion::new(self.generation, self.incarnation)
    }
}

/// The failure detector's table of the state and version of every member.
#[derive(Debug, Clone)]
pub(super) struct MemberTable {
    roster: MemberIds,
    records: Vec<MemberRecord>,
    digest: u64,
    unreachable: usize,
    suspect: usize,
}

/// The failure detector's entry for a member about which no gossip has arrived. No real update has an older version.
const INITIAL_RECORD: MemberRecord =
    MemberRecord::new(MemberVersion::new(BootGeneration::new(0), 0), MemberState::Alive);

impl MemberTable {
    /// Creates a table in which every member is alive at the initial version.
    pub(super) fn new(roster: MemberIds) -> Self {
        let records = vec![INITIAL_RECORD; roster.ids().len()];
        let hash = |id: &NodeId| hash(*id, INITIAL_RECORD);
        let digest = roster.ids().iter().map(hash).fold(0, u64::wrapping_add);
        Self { roster, records, digest, unreachable: 0, suspect: 0 }
    }

    pub(super) fn roster(&self) -> &MemberIds {
        &self.roster
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn find(&self, id: NodeId) -> Option<MemberIndex> {
        self.roster.ids().binary_search(&id).ok().map(MemberIndex::new)
    }

    pub(super) fn id(&self, member: MemberIndex) -> NodeId {
        self.roster.ids()[member.as_index()]
    }

    pub(super) fn state(&self, member: MemberIndex) -> MemberState {
        self.records[member.as_index()].state
    }

    pub(super) fn version(&self, member: MemberIndex) -> MemberVersion {
        self.records[member.as_index()].version()
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn unreachable(&self) -> usize {
        self.unreachable
    }

    pub(super) fn suspect(&self) -> usize {
        self.suspect
    }

    /// Replaces the failure detector's state and version of `member`, and updates the member table's digest and counts.
    pub(super) fn set(&mut self, member: MemberIndex, version: MemberVersion, state: MemberState) {
        let id = self.id(member);
        let record = &mut self.records[member.as_index()];
        let before = std::mem::replace(record, MemberRecord::new(version, state));
        self.digest = self.digest.wrapping_sub(hash(id, before)).wrapping_add(hash(id, *record));
        self.unreachable += usize::from(state == MemberState::Unreachable);
        self.unreachable -= usize::from(before.state == MemberState::Unreachable);
        self.suspect += usize::from(state == MemberState::Suspect);
        self.suspect -= usize::from(before.state == MemberState::Suspect);
    }

    /// Returns the ID, version and state of every member, in ID order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, MemberVersion, MemberState)> {
        let pairs = self.roster.ids().iter().zip(&self.records);
        pairs.map(|(id, record)| (*id, record.version(), record.state))
    }
}

fn hash(id: NodeId, record: MemberRecord) -> u64 {
    let mut bytes = [0; 29];
    let mut out = &mut bytes[..];
    out.put_u128(id.as_u128());
    out.put_u64(record.generation.as_u64());
    out.put_u32(record.incarnation);
    out.put_u8(u8::from(record.state == MemberState::Unreachable));
    xxh3_64(&bytes)
}
