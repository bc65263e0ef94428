//! The cluster metadata that members replicate: membership, layout, settings, access policy and format levels.
//!
//! The [`MemberRegistry`] only grows, the greater of two layouts wins, and the later settings of a table win. Members
//! therefore converge without a leader, regardless of the order of updates. The metadata describes the *desired*
//! placement; a partition's actual owners are in its [`ReplicaConfig`](super::ReplicaConfig).

mod record;
#[cfg(test)]
mod removal_tests;

pub use record::MetadataError;

use super::{Layout, LayoutError, Member, MemberRegistry, Roster, Tables};
use crate::access::AccessPolicy;
use crate::formats::ClusterFormats;
use crate::settings::{ClusterSettings, EffectiveSettings};
use crate::types::{HostPort, NodeId};

/// The cluster-wide state that every node stores: members, the newest partition layout, changed table settings and
/// the access policy. It contains secrets, so only members and administrators receive it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterMetadata {
    registry: MemberRegistry,
    layout: Layout,
    /// The partition layout that `layout` replaced, used to report the progress of a change and to undo it.
    previous_layout: Option<Layout>,
    tables: Tables,
    access: AccessPolicy,
    formats: ClusterFormats,
    settings: ClusterSettings,
}

impl ClusterMetadata {
    /// Creates metadata at the oldest format level. Fails if `layout` refers to a node that is not in `registry`.
    pub fn new(registry: MemberRegistry, layout: Layout) -> Result<Self, LayoutError> {
        let mut named = layout.nodes().iter().chain(layout.leaving());
        match named.find(|node| registry.member(**node).is_none()) {
            Some(non_member) => Err(LayoutError::NotMember(*non_member)),
            None => Ok(Self {
                registry,
                layout,
                previous_layout: None,
                tables: Tables::default(),
                access: AccessPolicy::default(),
                formats: ClusterFormats::default(),
                settings: ClusterSettings::default(),
            }),
        }
    }

    /// Creates the metadata of a new cluster. Fails if `layout` refers to a node that is not in `roster`.
    pub fn initial(roster: &Roster, layout: Layout) -> Result<Self, LayoutError> {
        Self::new(MemberRegistry::default().with_roster(layout.id(), roster), layout)
    }

    /// Returns the metadata with a new `layout` and with `registry` merged in. Fails if `layout` refers to an unknown
    /// node.
    pub fn next(&self, registry: MemberRegistry, layout: Layout) -> Result<Self, LayoutError> {
        let previous = layout.is_child_of(self.layout.id()).then(|| self.layout.clone());
        let Self { registry, layout, .. } = Self::new(self.registry.clone().join(registry), layout)?;
        Ok(Self { registry, layout, previous_layout: previous, ..self.clone() })
    }

    /// Returns the metadata with the settings in `tables` merged in.
    #[must_use]
    pub fn with_tables(mut self, tables: Tables) -> Self {
        self.tables = self.tables.join(tables);
        self
    }

    /// Returns the metadata with a new address for `node`.
    pub(super) fn with_address(mut self, node: NodeId, address: HostPort) -> Self {
        self.registry = self.registry.with_address(node, address);
        self
    }

    /// Returns the metadata with `change` merged into its access policy.
    #[must_use]
    pub fn with_access(mut self, change: AccessPolicy) -> Self {
        self.access = self.access.join(change);
        self
    }

    /// Returns the metadata with `formats` merged in.
    #[must_use]
    pub fn with_formats(mut self, formats: ClusterFormats) -> Self {
        self.formats = self.formats.join(formats);
        self
    }

    /// Returns the metadata as a disk has it that predates every raise of the format level.
    #[cfg(feature = "fault-injection")]
    #[must_use]
    pub fn without_formats(self) -> Self {
        Self { formats: ClusterFormats::default(), ..self }
    }

    /// Returns the metadata with `settings` merged in.
    #[must_use]
    pub fn with_settings(mut self, settings: ClusterSettings) -> Self {
        self.settings = self.settings.join(settings);
        self
    }

    /// Returns the stored cluster settings.
    #[must_use]
    pub const fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Returns the value of every cluster setting.
    #[must_use]
    pub fn effective_settings(&self) -> EffectiveSettings {
        self.settings.effective(self.layout.parameters().replicas)
    }

    /// Returns the format levels.
    #[must_use]
    pub const fn formats(&self) -> ClusterFormats {
        self.formats
    }

    /// Returns a copy with an empty access policy, as a `Change` or a `Join` carries it.
    #[must_use]
    pub fn without_access(&self) -> Self {
        Self { access: AccessPolicy::default(), ..self.clone() }
    }

    /// Returns the grants, bearer tokens and S3 access keys.
    #[must_use]
    pub const fn access(&self) -> &AccessPolicy {
        &self.access
    }

    /// Returns the registry of all current and removed members.
    #[must_use]
    pub const fn registry(&self) -> &MemberRegistry {
        &self.registry
    }

    /// Returns the newest layout, which is the target of rebalancing.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the table settings that were changed since the cluster was created.
    #[must_use]
    pub const fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Returns the parent of the newest layout, if this node knows it.
    #[must_use]
    pub const fn previous_layout(&self) -> Option<&Layout> {
        self.previous_layout.as_ref()
    }

    /// Merges two copies of the cluster metadata, component by component.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let layout = self.layout.join(other.layout);
        let previous = self
            .previous_layout
            .into_iter()
            .chain(other.previous_layout)
            .filter(|previous| layout.is_child_of(previous.id()))
            .reduce(Layout::join);
        Self {
            registry: self.registry.join(other.registry),
            layout,
            previous_layout: previous,
            tables: self.tables.join(other.tables),
            access: self.access.join(other.access),
            formats: self.formats.join(other.formats),
            settings: self.settings.join(other.settings),
        }
    }

    /// Returns the current members. A removed node is included as long as the newest layout assigns partitions to it,
    /// which can happen after concurrent changes by two administrators. Only the [`MemberRegistry`] therefore says
    /// which nodes may be trusted.
    #[must_use]
    pub fn roster(&self) -> Roster {
        let is_named = |node: NodeId| self.layout.nodes().binary_search(&node).is_ok();
        let is_active = |member: &&Member| self.registry.removal(member.id).is_none() || is_named(member.id);
        Roster::with_unique_names(self.registry.all_members().filter(is_active).cloned().collect())
    }

    /// Returns the two digests that gossip compares: one of everything but the layout's ID, and one of that ID.
    #[must_use]
    pub fn digests(&self) -> (u64, u64) {
        (
            self.roster().digest()
                ^ self.registry.removals_digest()
                ^ self.registry.addresses_digest()
                ^ self.tables.digest()
                ^ self.access.digest()
                ^ self.access.quotas().digest()
                ^ self.settings.digest()
                ^ self.layout.healing().digest()
                ^ self.formats.digest(),
            self.layout.id().hash_prefix(),
        )
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::formats::{FormatLevel, FormatPhase};
    use crate::ring::{AddressAnnouncer, LayoutNode, Removal, RemovedBy, RingParameters, TableSettings};
    use crate::types::{ConflictPolicy, Instant, TableName, WallTime};

    pub(super) fn initial() -> ClusterMetadata {
        let roster = Roster::sample(1..=3);
        let parameters = RingParameters { partitions: 16, replicas: 3, hash_seed: 1 };
        let layout = Layout::initial(&roster, parameters).unwrap();
        ClusterMetadata::initial(&roster, layout).unwrap()
    }

    fn grown(from: &ClusterMetadata, id: u16) -> ClusterMetadata {
        let layout_node = |id: u16| LayoutNode { node: NodeId::new(id.into()), zone: String::new(), weight: 1 };
        let layout = from.layout().next([1, 2, 3, id].map(layout_node).to_vec(), Vec::new(), "alice").unwrap();
        let roster = Roster::sample([1, 2, 3, id]);
        from.next(MemberRegistry::default().with_roster(layout.id(), &roster), layout).unwrap()
    }

    #[test]
    fn concurrent_layout_changes_converge() {
        let a = grown(&initial(), 4);
        let b = grown(&initial(), 5);
        let joined = a.clone().join(b.clone());
        assert_eq!(joined, b.clone().join(a.clone()));
        assert_eq!(joined.clone().join(a.clone()), joined);
        assert_eq!(joined.roster().members().len(), 5, "both new nodes stay members");
        assert_eq!(joined.layout(), &a.layout().clone().join(b.layout().clone()));
        assert_ne!(joined.digests(), a.digests());
        assert_eq!(joined.previous_layout(), Some(initial().layout()), "the parent layout is kept for undo");
        assert_eq!(ClusterMetadata::from_record(&joined.to_record()).unwrap(), joined);
    }

    fn announcer(address: &str) -> AddressAnnouncer {
        AddressAnnouncer::new(NodeId::new(1), address.parse().unwrap())
    }

    fn announced(from: &ClusterMetadata, address: &str) -> ClusterMetadata {
        announcer(address).poll(Instant::default(), from).unwrap()
    }

    fn first_address(metadata: &ClusterMetadata) -> String {
        metadata.roster().members()[0].address.to_string()
    }

    #[test]
    fn announced_address_survives_a_layout_planned_with_the_old_one() {
        // The new address is also the last known address of n2.
        let moved = announced(&initial(), "127.0.0.1:7002");
        let planned = grown(&initial(), 4);
        let joined = moved.clone().join(planned.clone());
        assert_eq!(joined, planned.join(moved));
        assert_eq!(first_address(&joined), "127.0.0.1:7002");
        assert_eq!(Roster::new(joined.roster().into()), Ok(joined.roster()));
        assert_eq!(ClusterMetadata::from_record(&joined.to_record()), Ok(joined));
    }

    #[test]
    fn member_with_a_restored_disk_supersedes_its_forgotten_addresses() {
        let cluster = announced(&announced(&initial(), "z:1"), "y:1");
        let mut restored = announcer("a:1");
        let start = Instant::default();
        let merged = restored.poll(start, &initial()).unwrap().join(cluster.clone());
        assert_eq!(first_address(&merged), "y:1");
        assert_eq!(restored.poll(start, &merged), None, "announcements are spaced out");
        let merged = cluster.join(restored.poll(start.after(Duration::from_secs(1)), &merged).unwrap());
        assert_eq!(first_address(&merged), "a:1");
        assert_eq!(restored.poll(start.after(Duration::from_secs(99)), &merged), None);
    }

    #[test]
    fn removed_node_leaves_the_roster_unless_the_layout_lists_it() {
        let removal = Removal { by: RemovedBy::Itself, accept_loss: false };
        let grown = grown(&initial(), 4);
        let without = |node: u128| {
            let registry = grown.registry().clone().with_removal(NodeId::new(node), removal.clone());
            ClusterMetadata::new(registry, grown.layout().clone()).unwrap()
        };
        assert_eq!(without(4).roster().members().len(), 4);
        let later = ClusterMetadata::new(without(4).registry().clone(), initial().layout().clone()).unwrap();
        assert_eq!(later.roster().members().len(), 3);
        assert_ne!(later.digests().0, initial().digests().0);
    }

    #[test]
    fn table_settings_change_the_digest_and_survive_layout_changes() {
        let name = TableName::new("carts".into()).unwrap();
        let settings = TableSettings { conflicts: ConflictPolicy::LastWriterWins, ..TableSettings::default() };
        let change = initial().tables().change(&name, Some(settings), "ann", WallTime::from_millis(1)).unwrap();
        let changed = initial().with_tables(change);
        assert_ne!(changed.digests().0, initial().digests().0, "the digest must cover table settings");
        assert_eq!(ClusterMetadata::from_record(&changed.to_record()), Ok(changed.clone()));
        for joined in [changed.clone().join(grown(&initial(), 4)), grown(&initial(), 4).join(changed.clone())] {
            assert_eq!(joined.tables().settings("carts"), settings);
        }
        assert_eq!(grown(&changed, 4).tables(), changed.tables());
    }

    #[test]
    fn access_policy_changes_the_digest_and_survives_layout_changes() {
        let changed = initial().with_access(AccessPolicy::full_access(&"shop".parse().unwrap()));
        assert_ne!(changed.digests().0, initial().digests().0);
        assert_eq!(ClusterMetadata::from_record(&changed.to_record()), Ok(changed.clone()));
        for later in [grown(&changed, 4), grown(&initial(), 4).join(changed.clone())] {
            assert_eq!(later.access(), changed.access());
        }
    }

    #[test]
    fn each_format_phase_changes_the_digest_and_survives_concurrent_changes() {
        let mut before = initial();
        for phase in [FormatPhase::Prepare(FormatLevel::NEXT), FormatPhase::Enable(FormatLevel::NEXT)] {
            let raised = before.clone().with_formats(before.formats().apply(phase).unwrap());
            assert_ne!(raised.digests().0, before.digests().0);
            for later in [grown(&raised, 4), grown(&before, 4).join(raised.clone()), raised.clone().join(before)] {
                assert_eq!(later.formats(), raised.formats());
                assert_eq!(ClusterMetadata::from_record(&later.to_record()), Ok(later));
            }
            before = raised;
        }
    }

    #[test]
    fn truncated_padded_or_inconsistent_metadata_is_rejected() {
        let name = TableName::new("carts".into()).unwrap();
        let dropped = initial().tables().change(&name, None, "ann", WallTime::from_millis(1)).unwrap();
        let enabled = grown(&initial(), 4).with_formats(ClusterFormats::at(FormatLevel::NEXT));
        for record in [initial(), initial().with_tables(dropped), enabled].map(|metadata| metadata.to_record()) {
            for length in 0..record.len() {
                assert!(ClusterMetadata::from_record(&record[..length]).is_err(), "{length} of {} bytes", record.len());
            }
            assert!(ClusterMetadata::from_record(&[record, vec![0]].concat()).is_err());
        }
        let non_member = ClusterMetadata::new(MemberRegistry::default(), initial().layout().clone());
        assert!(matches!(non_member, Err(LayoutError::NotMember(_))));
    }
}
