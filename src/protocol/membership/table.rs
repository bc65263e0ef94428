//! The table: what is believed of every member of the roster, and a digest of it.
//!
//! ```text
//!   roster (sorted)   n0   n1   n2   n3        place = position in the roster
//!   beliefs           A3   A1   U7   A2        standing and edition, 16 bytes each
//!   digest            sum of the hashes of all beliefs, so that one change costs two hashes
//! ```
//!
//! A suspicion counts as alive in the digest: it lasts seconds and ends in an edition or a verdict that does count.

use std::sync::Arc;

use bytes::BufMut;
use xxhash_rust::xxh3::xxh3_64;

use super::MEMBERS_MAX;
use crate::types::{BootGeneration, NodeId};

/// Who is a member: sorted, without repetitions, shared.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberIds(Arc<[NodeId]>);

impl MemberIds {
    /// The roster of these members; at most [`MEMBERS_MAX`].
    ///
    /// # Panics
    /// More members: the administrator's door has to refuse them before.
    #[must_use]
    pub fn new(ids: impl IntoIterator<Item = NodeId>) -> Self {
        let mut ids: Vec<_> = ids.into_iter().collect();
        ids.sort_unstable();
        ids.dedup();
        assert!(ids.len() <= MEMBERS_MAX, "a roster has at most {MEMBERS_MAX} members, not {}", ids.len());
        Self(ids.into())
    }

    /// The members, rising.
    #[must_use]
    pub fn ids(&self) -> &[NodeId] {
        &self.0
    }
}

/// What is believed of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MemberState {
    /// It answers, or nobody has complained.
    Alive,
    /// Somebody got no answer; it has time to refute.
    Suspect,
    /// It did not refute in time. It is still a member and is still tried.
    Unreachable,
}

/// Which of two pieces of a node's news about itself is newer: the boot generation decides, then the incarnation,
/// which the node raises to refute. A restarted node is therefore newer than all that was said of its former life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberVersion {
    generation: BootGeneration,
    incarnation: u32,
}

impl MemberVersion {
    /// The edition with these numbers.
    #[must_use]
    pub const fn new(generation: BootGeneration, incarnation: u32) -> Self {
        Self { generation, incarnation }
    }

    /// How many times the node's data directory was opened.
    #[must_use]
    pub const fn generation(self) -> BootGeneration {
        self.generation
    }

    /// How often the node refuted in this life.
    #[must_use]
    pub const fn incarnation(self) -> u32 {
        self.incarnation
    }

    /// The smallest edition that is newer.
    #[must_use]
    pub fn next(self) -> Self {
        match self.incarnation.checked_add(1) {
            Some(incarnation) => Self { incarnation, ..self },
            None => Self::new(BootGeneration::new(self.generation.as_u64().saturating_add(1)), 0),
        }
    }
}

/// A member's position in the roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberIndex(u32);

impl MemberIndex {
    pub(super) fn new(index: usize) -> Self {
        Self(u32::try_from(index).expect("a roster has at most MEMBERS_MAX members"))
    }

    pub(super) fn as_index(self) -> usize {
        usize::try_from(self.0).expect("an index of memory")
    }
}

/// What is believed of one member.
#[derive(Debug, Clone, Copy)]
struct MemberRecord {
    // Not an `MemberVersion`, whose padding would make it 24 bytes: thousands of tables of thousands fill memory.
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

/// What is believed of every member.
#[derive(Debug, Clone)]
pub(super) struct MemberTable {
    roster: MemberIds,
    records: Vec<MemberRecord>,
    digest: u64,
    unreachable: usize,
    suspect: usize,
}

/// Of a member that was never heard of. Its own first edition is at least this.
const INITIAL_RECORD: MemberRecord =
    MemberRecord::new(MemberVersion::new(BootGeneration::new(0), 0), MemberState::Alive);

impl MemberTable {
    /// Everybody alive and unheard.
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

    /// Believes something else of a member.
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

    /// Every member, in the order of ids.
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
