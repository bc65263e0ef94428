//! Checker 39: I46 (versions are kept). The calls on one object must be linearizable for a list of versions.
//!
//! The checker sees only requests and responses, with times in virtual nanoseconds. It uses the search of Wing and Gong
//! (1993), with Lowe's cache of visited states. Three things keep that search small:
//!
//! - Versions must be added in the order of their IDs, except those whose IDs a slow copy has reserved.
//! - A read that changes nothing takes effect as soon as it can.
//! - A lifecycle rule deletes no version by itself. A version becomes *due*, and later calls show if it exists.
//!
//! A listing is not atomic, so it counts as one read of each version, and as a read of the current one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use quorate_model::objects::{BucketName, ObjectName, VersionId};

use super::violation::Checker;
use crate::cluster::SimCluster;
use crate::counters::counters;

/// The number of states after which the search fails. A correct history takes a few thousand at most.
const STATES_MAX: usize = 100_000;
/// The number of newer noncurrent versions without which no lifecycle rule deletes a version.
pub(crate) const RETAINED_VERSIONS: u16 = 1;

/// The histories of all objects in versioned buckets.
pub(crate) type VersionHistories = Rc<RefCell<BTreeMap<OwnedObjectPath, VersionHistory>>>;
/// The versions of each object in a backup, from the newest to the oldest.
pub(crate) type SavedVersions = BTreeMap<OwnedObjectPath, Vec<SeenVersion>>;
pub(crate) type OwnedObjectPath = (BucketName, ObjectName);

/// The lifecycle rule that the tags of a version select, if its bucket has rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TagClass {
    Keep,
    /// A rule adds a marker while the version is current.
    ExpireCurrent,
    /// A rule deletes the version once it has [`RETAINED_VERSIONS`].
    ExpireNoncurrent,
}

/// The tags that one call has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tags {
    pub(crate) serial: u64,
    pub(crate) class: TagClass,
}

/// A version that is not a marker. No two puts have the same ETag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Content {
    pub(crate) etag: u64,
    pub(crate) tags: Tags,
}

/// A version or a marker that a client has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SeenVersion {
    pub(crate) id: VersionId,
    pub(crate) content: Option<Content>,
}

/// The arguments and the result of a call. An ID of `None` addresses the current version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// A put, or else a delete. It has its `id` once that is acknowledged, which is `null` for an unversioned write.
    Add {
        content: Option<Content>,
        id: Option<VersionId>,
    },
    Remove(VersionId),
    Tag(Option<VersionId>, Tags),
    /// A write whose condition did not hold.
    Refused,
    Read(Option<VersionId>, Option<SeenVersion>),
    /// A call that has found a marker or nothing.
    NoContent(Option<VersionId>),
    /// A listing during which nothing else ran, from the newest version to the oldest.
    ReadAll(Vec<SeenVersion>),
}

/// The state that the current version must have for a write to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    None,
    Absent,
    ETag(u64),
}

/// One call, with all of its attempts.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) action: Action,
    pub(crate) condition: Condition,
    pub(crate) began: u64,
    /// The time of the response. A call without one may take effect at any later time, or never.
    pub(crate) ended: Option<u64>,
    /// Whether the call began before the enabling was acknowledged, so that it may replace the `null` version.
    pub(crate) may_be_unversioned: bool,
}

/// The calls on one object.
#[derive(Debug, Default)]
pub(crate) struct VersionHistory {
    pub(crate) calls: Vec<Call>,
    /// Whether the bucket has the rules of [`TagClass`], and one that removes markers without older versions.
    pub(crate) has_rules: bool,
    /// The IDs that the attempts of slow copies have reserved, each with the ETag of its copy.
    pub(crate) reserved: BTreeMap<VersionId, u64>,
    /// The time at which versioning was enabled, if that has waited for the earlier writes.
    pub(crate) enabled_at: Option<u64>,
}

/// A version in the list that the calls are compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListEntry {
    /// `None` if no client ever learns the ID.
    id: Option<VersionId>,
    content: Option<Content>,
    /// Whether a lifecycle rule may have deleted the version since a call last found it.
    is_due: bool,
}

/// A prefix of a linearization.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Prefix {
    /// The versions, from the oldest to the newest.
    list: Vec<ListEntry>,
    /// The number of known IDs that have been added.
    added: usize,
    /// Whether each call has taken effect.
    applied: Vec<bool>,
}

/// An ID that clients have learned.
#[derive(Debug, Clone, Copy)]
struct KnownId {
    id: VersionId,
    etag: Option<u64>,
    /// Whether it was the response to the write that added it.
    is_acknowledged: bool,
}

impl Call {
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self.action, Action::Add { .. } | Action::Remove(_) | Action::Tag(..))
    }

    fn depends_on_current(&self) -> bool {
        self.condition != Condition::None
            || matches!(self.action, Action::Tag(None, _) | Action::Read(None, _) | Action::NoContent(None))
    }

    /// Returns the versions whose IDs the response has shown.
    fn shown(&self) -> Vec<SeenVersion> {
        match &self.action {
            &Action::Add { content, id: Some(id) } => vec![SeenVersion { id, content }],
            Action::Read(_, Some(version)) => vec![*version],
            Action::ReadAll(versions) => versions.clone(),
            _ => Vec::new(),
        }
    }
}

impl ListEntry {
    fn has_class(&self, class: TagClass) -> bool {
        self.content.is_some_and(|content| content.tags.class == class)
    }

    fn is(&self, seen: SeenVersion) -> bool {
        self.id == Some(seen.id) && self.content == seen.content
    }
}

impl Prefix {
    /// Returns one state for each version that may be the current one, and one without versions if all are due.
    fn with_each_current(&self) -> Vec<Self> {
        let due = self.list.iter().rev().take_while(|entry| entry.is_due).count();
        let without = |deleted| {
            let mut next = self.clone();
            next.list.truncate(self.list.len() - deleted);
            next.list.last_mut().into_iter().for_each(|current| current.is_due = false);
            next
        };
        (0..=due).map(without).collect()
    }

    fn position(&self, id: Option<VersionId>) -> Option<usize> {
        match id {
            Some(_) => self.list.iter().position(|entry| entry.id == id),
            None => self.list.len().checked_sub(1),
        }
    }

    fn satisfies(&self, condition: Condition) -> bool {
        let etag = self.list.last().and_then(|current| Some(current.content?.etag));
        match condition {
            Condition::None => true,
            Condition::Absent => etag.is_none(),
            Condition::ETag(expected) => etag == Some(expected),
        }
    }

    /// Applies a call that does not add a version. Returns `None` if its result contradicts the list.
    fn then(mut self, action: &Action) -> Option<Self> {
        match *action {
            Action::Remove(id) => drop(self.list.remove(self.position(Some(id))?)),
            Action::Tag(id, tags) => {
                let at = self.position(id)?;
                self.list[at].content.as_mut()?.tags = tags;
                self.list[at].is_due = false;
            }
            Action::Read(id, Some(seen)) => {
                let at = self.position(id).filter(|at| self.list[*at].is(seen))?;
                self.list[at].is_due = false;
            }
            Action::Read(id, None) | Action::NoContent(id) => {
                let Some(at) = self.position(id) else { return Some(self) };
                if self.list[at].content.is_none() && matches!(action, Action::NoContent(_)) {
                    return Some(self);
                }
                return self.list.remove(at).is_due.then_some(self);
            }
            Action::ReadAll(ref seen) => {
                self.list.retain(|entry| !entry.is_due || seen.iter().any(|seen| entry.id == Some(seen.id)));
                let is_equal = self.list.len() == seen.len()
                    && self.list.iter().rev().zip(seen).all(|(entry, seen)| entry.is(*seen));
                return is_equal.then_some(self);
            }
            Action::Refused | Action::Add { .. } => {}
        }
        Some(self)
    }

    /// Returns the states after a versioned write whose response had `id`, if that is given.
    fn add(&self, known: &[KnownId], content: Option<Content>, id: Option<VersionId>) -> Vec<Self> {
        let with = |id: Option<VersionId>| {
            let mut next = self.clone();
            next.list.push(ListEntry { id, content, is_due: false });
            next.added += usize::from(id.is_some());
            next
        };
        let etag = content.map(|content| content.etag);
        let fits = |next: &&KnownId| {
            next.etag == etag
                && id.map_or(!next.is_acknowledged, |id| id == next.id)
                && self.list.iter().all(|entry| entry.id < Some(next.id))
        };
        let mut states = Vec::from_iter(known.get(self.added).filter(fits).map(|next| with(Some(next.id))));
        let was_seen = etag.is_some() && known.iter().any(|other| other.etag == etag);
        if id.is_none() && !was_seen {
            states.push(with(None));
        }
        states
    }

    /// Applies an unversioned write. Returns `None` if that would destroy any version but `null`.
    fn replace_null(&self, content: Option<Content>) -> Option<Self> {
        let id = Some(VersionId::NULL);
        let list = Vec::from_iter(content.map(|_| ListEntry { id, content, is_due: false }));
        self.list.iter().all(|entry| entry.id == id || entry.is_due).then(|| Self { list, ..self.clone() })
    }

    fn mark_due(&mut self) {
        let retained_from = self.list.len().saturating_sub(1 + usize::from(RETAINED_VERSIONS));
        let mut are_older_due = true;
        for (at, entry) in self.list.iter_mut().enumerate() {
            entry.is_due |= at < retained_from && entry.has_class(TagClass::ExpireNoncurrent);
            entry.is_due |= are_older_due && entry.content.is_none();
            are_older_due &= entry.is_due;
        }
    }

    fn unseen_versions(&self) -> usize {
        self.list.iter().filter(|entry| entry.id.is_none()).count()
    }
}

impl VersionHistory {
    /// Returns the IDs other than `null` that clients have learned, in ascending order.
    pub(crate) fn ids(&self) -> Vec<VersionId> {
        self.known_ids().iter().map(|known| known.id).collect()
    }

    fn known_ids(&self) -> Vec<KnownId> {
        let mut known = BTreeMap::new();
        for call in &self.calls {
            for SeenVersion { id, content } in call.shown() {
                let first = KnownId { id, etag: content.map(|content| content.etag), is_acknowledged: false };
                known.entry(id).or_insert(first).is_acknowledged |= call.is_write();
            }
        }
        known.remove(&VersionId::NULL);
        known.into_values().collect()
    }

    /// Records a call without a condition that has changed nothing.
    pub(crate) fn record_read(&mut self, period: Range<u64>, action: Action) {
        let Range { start: began, end } = period;
        self.calls.push(Call {
            action,
            condition: Condition::None,
            began,
            ended: Some(end),
            may_be_unversioned: false,
        });
    }

    /// Returns the states after a copy has stored its version under a reserved ID. It may do so below newer versions
    /// only if neither it nor the put of the current version has a condition.
    fn add_reserved(&self, prefix: &Prefix, call: &Call, content: Content, id: VersionId) -> Vec<Prefix> {
        let earlier = self.calls.iter().filter(|other| other.ended.is_some_and(|ended| ended < call.began));
        if earlier.flat_map(Call::shown).any(|version| version.id >= id) {
            return Vec::new();
        }
        let is_unconditional_put = |entry: &ListEntry| {
            let is_its_put = |other: &Call| match (&other.action, entry.content) {
                (Action::Add { content: Some(put), .. }, Some(current)) => put.etag == current.etag,
                _ => false,
            };
            self.calls.iter().any(|other| is_its_put(other) && other.condition == Condition::None)
        };
        let mut states = Vec::new();
        for state in prefix.with_each_current() {
            let list = &state.list;
            let first = list.iter().rposition(|entry| entry.id.is_some_and(|other| other < id)).map_or(0, |at| at + 1);
            let end = list.iter().position(|entry| entry.id > Some(id)).unwrap_or(list.len());
            let may_be_below = call.condition == Condition::None && list.last().is_some_and(is_unconditional_put);
            for at in (first..=end).filter(|at| *at == list.len() || may_be_below) {
                let mut next = state.clone();
                next.list.insert(at, ListEntry { id: Some(id), content: Some(content), is_due: false });
                states.push(next);
            }
        }
        states
    }

    /// Returns whether a read has found `entry` after versioning was enabled. No unversioned write may replace it then:
    /// I51 (late writes are not proposed).
    fn is_kept(&self, entry: &ListEntry) -> bool {
        let Some(enabled_at) = self.enabled_at else { return false };
        let etag = |content: Option<Content>| content.map(|content| content.etag);
        self.calls.iter().filter(|call| call.began >= enabled_at).any(|call| match call.action {
            Action::Read(_, Some(seen)) => entry.id == Some(seen.id) && etag(entry.content) == etag(seen.content),
            _ => false,
        })
    }

    /// Returns the states in which the call with this index can leave the object.
    fn apply(&self, known: &[KnownId], prefix: &Prefix, index: usize) -> Vec<Prefix> {
        let call = &self.calls[index];
        let mut before = if call.depends_on_current() { prefix.with_each_current() } else { vec![prefix.clone()] };
        before.retain(|state| state.satisfies(call.condition) != (call.action == Action::Refused));
        let mut after = Vec::new();
        for state in before {
            let Action::Add { content, id } = call.action else {
                after.extend(state.then(&call.action));
                continue;
            };
            let may_replace = call.may_be_unversioned && !state.list.iter().any(|entry| self.is_kept(entry));
            if may_replace && id.is_none_or(|id| id == VersionId::NULL) {
                after.extend(state.replace_null(content));
            }
            after.extend(state.add(known, content, id));
            let Some(content) = content else { continue };
            for (&reserved, &etag) in &self.reserved {
                if etag == content.etag && id.is_none_or(|id| id == reserved) {
                    after.extend(self.add_reserved(&state, call, content, reserved));
                }
            }
        }
        for state in &mut after {
            state.applied[index] = true;
            if self.has_rules {
                state.mark_due();
            }
        }
        after
    }

    /// Returns the states after a lifecycle rule has added a marker.
    fn expire_current(&self, known: &[KnownId], prefix: &Prefix) -> Vec<Prefix> {
        let mut before = prefix.with_each_current();
        before.retain(|state| state.list.last().is_some_and(|current| current.has_class(TagClass::ExpireCurrent)));
        let mut after: Vec<_> = before.iter().flat_map(|state| state.add(known, None, None)).collect();
        after.iter_mut().for_each(Prefix::mark_due);
        if self.has_rules { after } else { Vec::new() }
    }

    /// Returns the states that can follow `prefix`, in which the first call without an effect ends at `deadline`. The
    /// most likely one comes last.
    fn successors(&self, known: &[KnownId], prefix: &Prefix, deadline: u64) -> Vec<Prefix> {
        let is_ready = |index: &usize| !prefix.applied[*index] && self.calls[*index].began < deadline;
        let mut ready: Vec<usize> = (0..self.calls.len()).filter(is_ready).collect();
        ready.sort_by_key(|index| self.calls[*index].ended.unwrap_or(u64::MAX));
        let mut states = Vec::new();
        for index in ready {
            let after = self.apply(known, prefix, index);
            if !self.calls[index].is_write()
                && let Some(unchanged) = after.iter().find(|state| state.list == prefix.list)
            {
                return vec![unchanged.clone()];
            }
            states.extend(after);
        }
        states.extend(self.expire_current(known, prefix));
        states.reverse();
        states
    }

    /// Checks that every call takes effect at one instant between its start and its end.
    fn check(&self) -> Result<(), String> {
        let mut known = self.known_ids();
        known.retain(|known| !self.reserved.contains_key(&known.id));
        let mut visited = BTreeSet::new();
        let mut queue = VecDeque::from([Prefix { list: Vec::new(), added: 0, applied: vec![false; self.calls.len()] }]);
        let mut furthest = (0, 0);
        while let Some(prefix) = queue.pop_back().filter(|_| visited.len() < STATES_MAX) {
            let remaining = self.calls.iter().enumerate().filter(|(index, _)| !prefix.applied[*index]);
            let Some(next) = remaining.filter_map(|(index, call)| Some((call.ended?, index))).min() else {
                return Ok(());
            };
            furthest = furthest.max(next);
            for state in self.successors(&known, &prefix, next.0) {
                if !visited.insert(state.clone()) {
                    continue;
                }
                // A version that no client has seen can be anywhere, and is rarely needed.
                if state.unseen_versions() > prefix.unseen_versions() {
                    queue.push_front(state);
                } else {
                    queue.push_back(state);
                }
            }
        }
        let (_, index) = furthest;
        Err(format!("none of {} states explains call {index}: {:?}", visited.len(), self.calls[index]))
    }

    /// Checks the versions, from the newest to the oldest, in a snapshot that was taken during `period`.
    ///
    /// A snapshot can show a write that later fails, so it is no call of the linearization.
    fn check_snapshot(&self, period: &Range<u64>, saved: &[SeenVersion]) -> Result<(), String> {
        if !saved.is_sorted_by(|newer, older| newer.id > older.id) {
            return Err(format!("has the versions {saved:?}"));
        }
        let began = || self.calls.iter().filter(|call| call.began < period.end);
        let may_be_deleted = |version: &SeenVersion| {
            let may_expire = |tags: Tags| self.has_rules && tags.class == TagClass::ExpireNoncurrent;
            version.content.map_or(self.has_rules, |content| may_expire(content.tags))
                || began().any(|call| match call.action {
                    Action::Remove(id) => id == version.id,
                    Action::Tag(id, tags) => id.is_none_or(|id| id == version.id) && may_expire(tags),
                    _ => false,
                })
        };
        let etag = |version: &SeenVersion| (version.id, version.content.map(|content| content.etag));
        for call in began().filter(|call| call.ended.is_some_and(|ended| ended <= period.start)) {
            let mut required = call.shown();
            required.retain(|version| version.id != VersionId::NULL && !may_be_deleted(version));
            if let Some(lost) = required.iter().find(|version| saved.iter().all(|other| etag(other) != etag(version))) {
                return Err(format!("lacks {lost:?}"));
            }
            let is_removed = |id| id != VersionId::NULL && call.action == Action::Remove(id);
            if let Some(deleted) = saved.iter().find(|version| is_removed(version.id)) {
                return Err(format!("has the deleted {deleted:?}"));
            }
        }
        Ok(())
    }
}

/// Checks the history of each object, and logs the first one with a violation.
pub(crate) fn check_histories(sim: &mut SimCluster) {
    for ((bucket, name), history) in sim.version_histories.clone().borrow().iter() {
        sim.stats.versions.count(history);
        if sim.violation.is_none()
            && let Err(message) = history.check()
        {
            for (index, call) in history.calls.iter().enumerate() {
                sim.log(|| format!("call {index}: {call:?}"));
            }
            sim.report_violation(Checker::Versions, format!("{bucket}/{:.20}: {message}", name.as_str()));
        }
    }
}

/// Checks the versions that a backup has read from a snapshot that was taken during `period`.
pub(crate) fn check_backup(sim: &mut SimCluster, period: &Range<u64>, saved: &SavedVersions) {
    for (object @ (bucket, name), history) in sim.version_histories.clone().borrow().iter() {
        let versions = saved.get(object).map_or(&[][..], Vec::as_slice);
        sim.stats.versions.saved += versions.len() as u64;
        if let Err(message) = history.check_snapshot(period, versions) {
            let message = format!("in the snapshot of {period:?}, {bucket}/{:.20} {message}", name.as_str());
            sim.report_violation(Checker::Versions, message);
        }
    }
}

counters! {
    /// The calls on versioned buckets that were checked.
    pub struct VersionStats {
        /// The number of acknowledged puts and markers with an ID.
        pub added: u64,
        /// The number of acknowledged puts and deletes that replaced the `null` version.
        pub unversioned: u64,
        /// The number of acknowledged deletes by ID.
        pub removed: u64,
        /// The number of acknowledged changes of tags.
        pub tagged: u64,
        /// The number of writes whose condition did not hold.
        pub refused: u64,
        /// The number of writes whose outcome stayed unknown.
        pub unknown: u64,
        /// The number of reads, of which a listing has one for each version.
        pub reads: u64,
        /// The number of writes that were answered on a retry.
        pub retried: u64,
        /// The number of deletes by lifecycle rules.
        pub expired: u64,
        /// The number of versions that backups have read.
        pub saved: u64,
    }
}

impl VersionStats {
    fn count(&mut self, history: &VersionHistory) {
        for call in &history.calls {
            *match call.action {
                _ if call.ended.is_none() => &mut self.unknown,
                Action::Add { id: Some(VersionId::NULL), .. } => &mut self.unversioned,
                Action::Add { .. } => &mut self.added,
                Action::Remove(_) => &mut self.removed,
                Action::Tag(..) => &mut self.tagged,
                Action::Refused => &mut self.refused,
                Action::Read(..) | Action::NoContent(_) | Action::ReadAll(_) => &mut self.reads,
            } += 1;
        }
    }
}
