//! An immutable snapshot of the roster, layout, token keys and defaults. A shard adopts a new view between turns.
//!
//! A view also gives every member a dense [`PeerIndex`], by which links, hints, exchanges and requests refer to the
//! member. The index is stable for the lifetime of the process, unlike a node's position in a layout.

use std::collections::BTreeMap;

use crate::formats::ClusterFormats;
use crate::replica::{overlapping_read_quorum, scan_quorum};
use crate::ring::{ClusterMetadata, Layout, LayoutError, MemberRegistry, ReservedNames, Roster, TableSettings, Tables};
use crate::settings::{EffectiveSettings, TableDefaults};
use crate::types::limits::VALUE_BYTES_MAX_DEFAULT;
use crate::types::{ClusterId, Expiry, NodeId, QuorumSize, Strictness, TableName, WallTime};
use crate::version::{ConflictPolicy, TokenKeys};
use crate::wire::{ClusterSpec, Failure, FailureCode, ViewReply};

/// A small number by which this node refers to a cluster member. It stays the same across layout changes
/// ([`View::with_new_layout`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIndex(u16);

impl PeerIndex {
    /// Wraps a raw peer index.
    #[must_use]
    pub const fn new(index: u16) -> Self {
        Self(index)
    }

    /// Returns the peer index as a `usize`, for indexing.
    #[must_use]
    pub fn as_index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns the raw peer index.
    #[must_use]
    pub const fn as_u16(self) -> u16 {
        self.0
    }
}

/// An immutable snapshot of what one node knows about the cluster: its members, the assignment of partitions to them,
/// and its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The ID of this node.
    pub me: NodeId,
    /// The ID of the cluster.
    pub cluster: ClusterId,
    /// The current members.
    pub roster: Roster,
    /// All nodes that have ever been members, including removed ones.
    pub registry: MemberRegistry,
    /// The assignment of partitions to nodes.
    pub layout: Layout,
    /// The secret keys that authenticate the causal context tokens given to clients.
    pub token_keys: TokenKeys,
    /// The default R: replies needed by a read that does not specify a quorum.
    pub read_quorum: u8,
    /// The default W: acknowledgments needed by a write that does not specify a quorum.
    pub write_quorum: u8,
    /// The maximum size of a value that an application may write, in bytes.
    pub value_bytes_max: usize,
    /// The cluster settings for the tables of applications.
    pub table_defaults: TableDefaults,
    /// Whether the cluster setting `public_access` is on.
    pub allows_public_access: bool,
    /// The format levels, which decide the fixes that this node applies.
    pub formats: ClusterFormats,
    /// The table settings at cluster creation. They are identical on all members and never change.
    initial_tables: Tables,
    /// The latest table settings known to this node.
    tables: Tables,
    /// The reservations in `tables`, so that checking a write takes one lookup.
    reserved_names: ReservedNames,
    /// The members in `PeerIndex` order. Entries are never removed.
    nodes: Vec<NodeId>,
    indexes: BTreeMap<NodeId, PeerIndex>,
}

impl View {
    /// Creates the first view of a process. The peer indexes follow the order of the node IDs.
    #[must_use]
    pub fn new(me: NodeId, spec: &ClusterSpec, metadata: &ClusterMetadata) -> Self {
        let settings = metadata.effective_settings();
        let quorums = (settings.read_quorum(), settings.write_quorum());
        let nodes: Vec<_> = metadata.registry().all_members().map(|member| member.id).collect();
        let indexes = (0..).zip(&nodes).map(|(index, node)| (*node, PeerIndex(index))).collect();
        let view = Self { nodes, indexes, ..Self::from_layout(me, spec, metadata.layout().clone(), quorums) };
        view.with_metadata(metadata).with_settings(&settings)
    }

    /// Creates a node's first snapshot of the cluster state, computing the partition layout from the cluster's initial
    /// definition.
    ///
    /// # Errors
    /// Fails if the computed layout does not have the ID given in `spec`.
    pub fn from_spec(me: NodeId, spec: &ClusterSpec, read_quorum: u8, write_quorum: u8) -> Result<Self, LayoutError> {
        let layout = Layout::verified(&spec.roster, spec.parameters, spec.layout)?;
        Ok(Self::from_layout(me, spec, layout, (read_quorum, write_quorum)))
    }

    /// Creates a node's snapshot of the cluster state from the cluster's initial definition and an existing partition
    /// layout. `quorums` holds the default R and W.
    #[must_use]
    pub fn from_layout(me: NodeId, spec: &ClusterSpec, layout: Layout, quorums: (u8, u8)) -> Self {
        let n = layout.parameters().replicas;
        let initial_tables = Tables::initial(spec.tables.iter().map(|table| (table.name.clone(), table.policy)));
        let view = Self {
            me,
            cluster: spec.cluster,
            roster: spec.roster.clone(),
            registry: MemberRegistry::default().with_roster(layout.id(), &spec.roster),
            layout: layout.clone(),
            token_keys: spec.token_keys,
            read_quorum: quorums.0.clamp(1, n),
            write_quorum: quorums.1.clamp(1, n),
            value_bytes_max: VALUE_BYTES_MAX_DEFAULT,
            table_defaults: TableDefaults::default(),
            allows_public_access: true,
            formats: ClusterFormats::default(),
            reserved_names: ReservedNames::default(),
            tables: initial_tables.clone(),
            initial_tables,
            nodes: Vec::new(),
            indexes: BTreeMap::new(),
        };
        view.with_new_layout(layout)
    }

    /// Replaces the partition layout in this snapshot of the cluster state. Known nodes keep their peer indexes, and
    /// new nodes get the next free ones.
    #[must_use]
    pub fn with_new_layout(mut self, layout: Layout) -> Self {
        // Members that own no partition need an index because they may store hints. Removed members need one because
        // they still own the partitions that have not moved since their removal.
        let members: Vec<NodeId> = self.registry.all_members().map(|member| member.id).collect();
        for node in layout.nodes().iter().copied().chain(members).chain([self.me]) {
            if !self.indexes.contains_key(&node) {
                let next = u16::try_from(self.nodes.len()).expect("the node count fits in a u16");
                self.indexes.insert(node, PeerIndex::new(next));
                self.nodes.push(node);
            }
        }
        self.layout = layout;
        self
    }

    /// Returns a copy of this snapshot of the cluster state, updated with new members, partition layout, format levels
    /// and table settings.
    #[must_use]
    pub fn with_metadata(&self, metadata: &ClusterMetadata) -> Self {
        let roster = metadata.roster();
        let registry = metadata.registry().clone();
        let tables = self.tables.clone().join(metadata.tables().clone());
        let reserved_names = ReservedNames::new(&tables, metadata.access());
        Self { roster, registry, formats: metadata.formats(), tables, reserved_names, ..self.clone() }
            .with_new_layout(metadata.layout().clone())
    }

    /// Replaces the default quorums, the value size limit, the defaults of tables and the switch for public access.
    #[must_use]
    pub fn with_settings(self, settings: &EffectiveSettings) -> Self {
        Self {
            read_quorum: settings.read_quorum(),
            write_quorum: settings.write_quorum(),
            value_bytes_max: settings.value_bytes_max(),
            table_defaults: settings.tables(),
            allows_public_access: settings.allows_public_access(),
            ..self
        }
    }

    /// Returns the replication factor N of the newest layout. A partition that is moving can have sets of other sizes.
    #[must_use]
    pub const fn replicas(&self) -> u8 {
        self.layout.parameters().replicas
    }

    /// Returns the [`scan_quorum`] of the default quorums.
    #[must_use]
    pub fn scan_quorum(&self) -> QuorumSize {
        QuorumSize::configured(scan_quorum(self.replicas(), self.read_quorum, self.write_quorum), self.replicas())
    }

    /// Returns the [`overlapping_read_quorum`] of the default quorums.
    #[must_use]
    pub fn overlapping_read_quorum(&self) -> QuorumSize {
        let n = self.replicas();
        QuorumSize::configured(overlapping_read_quorum(n, self.read_quorum, self.write_quorum), n)
    }

    /// Returns whether the layout requires this node to hand over its data and leave the cluster.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.layout.leaving().contains(&self.me)
    }

    /// Returns the peer indexes of all other members that have not been removed.
    pub fn others(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        let is_active_peer = |node: &&NodeId| **node != self.me && self.registry.removal(**node).is_none();
        self.nodes.iter().filter(is_active_peer).filter_map(|node| self.peer_of(*node))
    }

    /// Returns the [`MemberRegistry::counted_members`], which can include this node.
    pub fn counted_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.registry.counted_members(&self.layout).map(|member| member.id)
    }

    /// Returns those of [`Self::others`] that are not written off.
    pub fn counted_others(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        self.others().filter(|peer| self.node_of(*peer).is_some_and(|node| !self.layout.is_written_off(node)))
    }

    /// Returns a copy of this snapshot of the cluster state with different keys for authenticating causal context
    /// tokens.
    #[must_use]
    pub fn with_token_keys(&self, token_keys: TokenKeys) -> Self {
        Self { token_keys, ..self.clone() }
    }

    /// Returns the table's conflict policy for new writes.
    ///
    /// Existing versions keep the policy under which they were written, so merges must use [`View::initial_policy`].
    #[must_use]
    pub fn policy(&self, table: &TableName) -> ConflictPolicy {
        self.settings(table).conflicts
    }

    /// Returns the table's conflict policy at cluster creation. It is needed to interpret stored versions, which record
    /// only whether their policy differs from the initial one.
    #[must_use]
    pub fn initial_policy(&self, table: &TableName) -> ConflictPolicy {
        match self.initial_tables.is_empty() {
            true => ConflictPolicy::default(),
            false => self.initial_tables.settings(table.as_str()).conflicts,
        }
    }

    /// Returns the table's latest settings known to this node.
    #[must_use]
    pub fn settings(&self, table: &TableName) -> TableSettings {
        if self.tables.is_empty() { TableSettings::default() } else { self.tables.settings(table.as_str()) }
    }

    /// Returns whether the settings make every request for an ordinary table strict.
    #[must_use]
    pub fn is_strict(&self, table: &TableName) -> bool {
        self.table_defaults.quorum(&self.tables, table) == Some(Strictness::Strict)
    }

    /// Fails if the table has no settings, and either its name is reserved or implicit tables are off.
    pub fn check_writable(&self, table: &TableName) -> Result<(), Failure> {
        let holder = self.reserved_names.holder(table);
        let is_refused = holder.is_some() || self.table_defaults.requires_create && !self.tables.is_configured(table);
        if !is_refused || table.is_model_table() {
            return Ok(());
        }
        let message = match holder {
            Some(similar) => format!(
                "table {table:?} does not exist, but {similar:?} does; use the name {similar:?}, or run \
                 `quorate table create {table:?}` for a separate table"
            ),
            None => format!(
                "table {table:?} was not created, and implicit_tables is off; check the name, or run \
                 `quorate table create {table:?}`"
            ),
        };
        Err(Failure::new(FailureCode::BadInput, message))
    }

    /// Returns the latest settings of all tables known to this node.
    #[must_use]
    pub const fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Returns the expiry of a value written at `now` without a TTL, according to the table's default TTL.
    ///
    /// Internal tables, such as the object store's, ignore the default TTL, because an object is unusable once any of
    /// its chunks has expired.
    #[must_use]
    pub fn default_expiry(&self, table: &TableName, now: WallTime) -> Expiry {
        match self.settings(table).ttl() {
            Some(ttl) if !table.is_model_table() => Expiry::after(ttl, now).unwrap_or_default(),
            _ => Expiry::default(),
        }
    }

    /// Returns the display name of a peer, or `?` if the index is unknown.
    #[must_use]
    pub fn name_of(&self, peer: PeerIndex) -> String {
        self.node_of(peer).map_or_else(|| "?".to_owned(), |node| self.roster.name_of(node))
    }

    /// Returns all known nodes in [`PeerIndex`] order.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns the ID of the node with the given peer index.
    #[must_use]
    pub fn node_of(&self, peer: PeerIndex) -> Option<NodeId> {
        self.nodes.get(peer.as_index()).copied()
    }

    /// Returns the peer index of a node.
    #[must_use]
    pub fn peer_of(&self, node: NodeId) -> Option<PeerIndex> {
        self.indexes.get(&node).copied()
    }

    /// Returns this node's own peer index.
    #[must_use]
    pub fn my_index(&self) -> PeerIndex {
        self.peer_of(self.me).expect("a view contains its own node")
    }

    /// Returns the cluster information that clients need to route requests: the members, the partition layout and the
    /// default quorums.
    #[must_use]
    pub fn to_reply(&self) -> ViewReply {
        ViewReply {
            cluster: self.cluster,
            roster: self.roster.clone().without_removed_addresses(&self.registry),
            parameters: self.layout.parameters(),
            layout: self.layout.id(),
            read_quorum: self.read_quorum,
            write_quorum: self.write_quorum,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::{LayoutNode, Removal, RemovedBy, RingParameters};

    fn layout_node(id: u128) -> LayoutNode {
        LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 }
    }

    /// Returns node 30's view of a cluster of nodes 20, 30 and 40.
    fn view_of_three() -> View {
        let roster = Roster::sample([20, 30, 40]);
        let parameters = RingParameters { partitions: 16, replicas: 3, hash_seed: 1 };
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap();
        View::from_spec(NodeId::new(30), &spec, 2, 2).unwrap()
    }

    /// Regression test: a node that joined after a lost node was removed could not resolve the previous owners of
    /// partitions, so it never received any partition.
    #[test]
    fn new_member_has_index_for_previously_removed_node() {
        let view = view_of_three();
        let gone = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
        let next = view.layout.next([20, 40].map(layout_node).to_vec(), Vec::new(), "ann").unwrap();
        let metadata = ClusterMetadata::new(view.registry.with_removal(NodeId::new(30), gone), next).unwrap();
        assert!(metadata.roster().member(NodeId::new(30)).is_none());
        let spec = ClusterSpec {
            cluster: view.cluster,
            roster: metadata.roster(),
            parameters: metadata.layout().parameters(),
            layout: metadata.layout().id(),
            token_keys: view.token_keys,
            tables: Vec::new(),
        };
        let new = View::from_layout(NodeId::new(50), &spec, metadata.layout().clone(), (2, 2)).with_metadata(&metadata);
        assert!([20, 30, 40, 50].into_iter().all(|node| new.peer_of(NodeId::new(node)).is_some()));
    }

    /// An object would be unreadable if its chunks expired before its manifest.
    #[test]
    fn default_ttl_does_not_apply_to_data_model_tables() {
        let now = WallTime::from_millis(1_800_000_000_000);
        let hour = TableSettings { ttl_ms: Some(3_600_000), ..TableSettings::default() };
        let names = ["sessions", "quorate.object-chunks"].map(|name| TableName::new(name.into()).unwrap());
        let tables = names.iter().fold(Tables::default(), |tables, name| {
            let next = tables.change(name, Some(hour), "ann", now).unwrap();
            tables.join(next)
        });
        let view = View { tables, ..view_of_three() };
        let expiries = names.map(|name| view.default_expiry(&name, now).time());
        assert_eq!(expiries, [Some(WallTime::from_millis(now.as_millis() + 3_600_000)), None]);
    }

    #[test]
    fn peer_indexes_are_stable_across_layouts() {
        let view = view_of_three();
        assert_eq!(view.nodes(), [20, 30, 40].map(NodeId::new));

        // Add a node that sorts first and remove one in the middle, so that positions in the layout shift.
        let next = view.layout.next([10, 20, 40].map(layout_node).to_vec(), vec![NodeId::new(30)], "alice").unwrap();
        let view = view.with_new_layout(next);
        assert_eq!(view.nodes(), [20, 30, 40, 10].map(NodeId::new));
        assert_eq!((view.node_of(view.my_index()), view.my_index().as_u16()), (Some(NodeId::new(30)), 1));
    }
}
