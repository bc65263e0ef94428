//! Changes to the cluster metadata: members, layout, table settings and format levels.
//!
//! ```text
//!   an administrator's Change, at any member --+
//!   another member's metadata, by gossip ------+-> merged with the local copy -> persisted -> shards, links, gossip
//! ```
//!
//! There is no leader. Members exchange and merge their [`ClusterMetadata`] until all converge. Each shard then
//! rebalances its own partitions (see `shard::rebalance`).

use std::time::Duration;

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::formats::{ClusterFormats, FormatPhase};
use quorate_protocol::ring::{ClusterMetadata, LayoutId, Removal, RemovedBy, TableSettings, Tables};
use quorate_protocol::types::{NodeId, TableName};
use quorate_protocol::wire::{Failure, FailureCode, TableChange};
use quorate_storage::MetaError;
use quorate_transport::client_quota::within_fair_share;
use tokio::sync::oneshot;

use super::ControlPlane;
use crate::cluster::bootstrap;
use crate::cluster::links::sync_member_links;
use crate::control::epoch;
use crate::error::NodeError;
use crate::state::inbox::ShardInput;

/// The interval at which a leaving node checks whether it still holds data and, if not, announces its departure.
const LEAVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a leaving node lets watches read its closed feed logs before it announces its departure.
const FEED_DRAIN_TIME_MAX: Duration = Duration::from_secs(60);
/// The key of the empty record that commits a leaving node to its removal. It is part of the disk format.
pub(crate) const FEED_CLOSED_RECORD: &str = "feed-closed";

impl ControlPlane {
    /// Applies an administrator's change of the members or layout, provided that the current layout is `expected`.
    /// Repeating an applied change succeeds.
    pub(super) async fn change_layout(&mut self, expected: LayoutId, next: ClusterMetadata) -> Result<(), Failure> {
        let Some(ours) = self.cluster.metadata() else {
            return Err(Failure::uninitialized());
        };
        self.check_supported(next.formats())?;
        check_level(&ours, &next)?;
        let current = ours.layout();
        let wanted = next.layout();
        if current.id() != wanted.id() {
            if current.id() != expected || !wanted.is_child_of(expected) {
                let last_author = if current.author().is_empty() { "cluster creation" } else { current.author() };
                let text = format!(
                    "the plan is based on layout {expected}, but the current layout is {} (set by {last_author}); \
                     create a new plan",
                    current.id()
                );
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            check_parameters(&ours, &next)?;
        }
        let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        self.merge_metadata(next).await.map_err(unreadable)
    }

    /// Applies one phase of raising the format level. The administrator sends it to every member.
    pub(super) async fn enable_formats(&mut self, phase: FormatPhase) -> Result<(), Failure> {
        let metadata = self.cluster.metadata().ok_or_else(Failure::uninitialized)?;
        let next = ClusterMetadata::clone(&metadata).with_formats(metadata.formats().apply(phase)?);
        self.check_supported(next.formats())?;
        self.merge_metadata(next).await.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))
    }

    /// Fails if this build is too old for a cluster with these levels.
    pub(super) fn check_supported(&self, formats: ClusterFormats) -> Result<(), Failure> {
        let checked = formats.prepared().check_supported(self.local.build.format_level);
        checked.map_err(|mismatch| Failure::new(FailureCode::Unsupported, mismatch.to_string()))
    }

    /// Applies a change of a table's settings, unless they were modified concurrently.
    pub(super) async fn change_table(&mut self, role: &Role, change: TableChange) -> Result<(), Failure> {
        let (Role::Admin(author) | Role::Client(author)) = role else {
            return Err(Failure::new(FailureCode::NotAllowed, "nodes cannot change tables"));
        };
        let bad_input = |error: &dyn std::fmt::Display| Failure::new(FailureCode::BadInput, error.to_string());
        let (Some(metadata), Some(view)) = (self.cluster.metadata(), self.cluster.view()) else {
            return Err(Failure::uninitialized());
        };
        let name = TableName::new(change.name.clone().into()).map_err(|error| bad_input(&error))?;
        if name.is_model_table() && change.settings.is_some() {
            let text = format!(
                "cannot change the settings of table {name:?}: it is reserved for object storage, and other \
                 settings could lose objects; nothing was changed; use another table"
            );
            return Err(Failure::new(FailureCode::BadInput, text));
        }
        let current = view.tables().entry(name.as_str());
        if current.map(|entry| entry.stamp) != change.expected {
            let last_author = current.map_or("an unknown user", |entry| entry.author.as_str());
            let text = format!(
                "the settings of table {} were changed concurrently by {}; review them and retry",
                change.name,
                if last_author.is_empty() { "cluster creation" } else { last_author }
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        if change.settings.is_some_and(|settings| settings.quorum.is_some()) {
            name.require_ordinary("a choice of quorum")?;
        }
        let reserved = if change.settings.is_none() { view.tables().reserve_dropped(&name) } else { Tables::default() };
        if current.and_then(|entry| entry.settings) == change.settings {
            return self.publish_tables(&metadata, reserved).await;
        }
        let now = self.local.clock.now();
        if let Some(error) = self.peers.clocks.excessive_offset_ms(now) {
            let text = format!(
                "cannot change table settings: changes are ordered by time, and this node's clock differs from \
                 most members' by {} s; correct the clock or use another member",
                error.unsigned_abs() / 1_000
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        if change
            .settings
            .is_some_and(|settings| settings != TableSettings { ttl_ms: settings.ttl_ms, ..TableSettings::default() })
        {
            name.require_ordinary("conflict policies or cell versions").map_err(|error| bad_input(&error))?;
        }
        if matches!(role, Role::Client(_)) && change.settings.is_some() {
            check_table_quota(view.tables(), &name, author)?;
        }
        let mut next =
            view.tables().change(&name, change.settings, author, now.wall_time).map_err(|error| bad_input(&error))?;
        // A reservation stops writes, so it needs the same grant as a change of the reserved table.
        if !name.similar_names().all(|other| self.access.allows(role, Resource::table(&other), AccessLevel::Admin)) {
            next = next.reserve(|_| false).join(next);
        }
        self.publish_tables(&metadata, next.join(reserved)).await
    }

    async fn publish_tables(&mut self, metadata: &ClusterMetadata, change: Tables) -> Result<(), Failure> {
        if change.entries().all(|(name, entry)| metadata.tables().entry(name) == Some(entry)) {
            return Ok(());
        }
        let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        self.merge_metadata(metadata.clone().with_tables(change)).await.map_err(unreadable)?;
        // Push the change now instead of waiting for gossip to detect it.
        self.peers.links().keys().for_each(|member| self.peers.send_metadata(*member));
        Ok(())
    }

    /// Merges cluster metadata into the local copy, persists the result, and then applies it to the shards, the peer
    /// connections and the failure detector.
    pub(super) async fn merge_metadata(&mut self, theirs: ClusterMetadata) -> Result<(), MetaError> {
        let Some(ours) = self.cluster.metadata() else { return Ok(()) };
        // The handshake rejects another cluster's members, but it may have begun before this node joined.
        if !theirs.layout().parameters().is_same_ring(ours.layout().parameters()) {
            tracing::warn!("rejected the metadata of a cluster that was created separately");
            return Ok(());
        }
        if let Err(error) = self.check_supported(theirs.formats()) {
            tracing::warn!(%error, "rejected the cluster metadata");
            return Ok(());
        }
        let mut next = ClusterMetadata::clone(&ours).join(theirs);
        // Watches have been told that this node acknowledges nothing more, so it is too late to cancel its departure.
        if self.feed_closed_at.is_some() && !next.layout().leaving().contains(&self.local.id) {
            next = with_own_removal(&next, self.local.id);
        }
        let (Some(spec), Some(store)) = (&self.spec, &self.store) else { return Ok(()) };
        if next == *ours {
            return Ok(());
        }
        let spec = bootstrap::current_spec(spec, &next);
        let formats = next.formats();
        if formats.prepared() > ours.formats().prepared() {
            let writer = store.meta_writer();
            let raised = tokio::task::spawn_blocking(move || writer.raise_format(formats.prepared())).await;
            raised.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))?;
        }
        epoch::persist_records(store, bootstrap::records(&spec, &next)).await?;
        self.spec = Some(spec);
        if next.layout() != ours.layout() || next.registry() != ours.registry() {
            tracing::info!(
                layout = %next.layout().id(),
                author = next.layout().author(),
                "cluster membership or layout changed"
            );
        }
        if next.tables() != ours.tables() {
            tracing::info!(tables = next.tables().iter().count(), "table settings changed");
        }
        if next.access() != ours.access() {
            tracing::info!(grants = next.access().grants().count(), "access policy changed");
            crate::cluster::revocation::enforce(next.access(), &self.cx.credentials);
        }
        if formats != ours.formats() {
            tracing::info!(prepared = %formats.prepared(), enabled = %formats.enabled(), "format level raised");
        }
        let settings = next.effective_settings();
        if next.settings() != ours.settings() {
            self.adopt_settings(&settings);
        }
        self.set_metadata(next.clone());
        self.update_view(|view| view.with_metadata(&next).with_settings(&settings));
        if let Some(gossip) = self.peers.gossip() {
            gossip.update_metadata(&next);
        }
        let Some(view) = self.cluster.view() else { return Ok(()) };
        self.cx.accept_policy.authorizer.set_members(view.registry.clone());
        sync_member_links(&self.cx, &view);
        let others = || view.registry.members().map(|member| member.id).filter(|id| *id != view.me);
        if let Some(tracker) = &mut self.purge {
            // The next tick executes the outputs.
            tracker.set_peers(self.local.clock.instant(), others());
        }
        self.epochs.set_peers(self.local.clock.instant(), others());
        Ok(())
    }

    /// Announces this node's address if the cluster metadata lists another one.
    pub(super) async fn announce_address(&mut self) -> Result<(), MetaError> {
        let now = self.local.clock.instant();
        let Some(next) = self.cluster.metadata().and_then(|ours| self.announcer.poll(now, &ours)) else {
            return Ok(());
        };
        let address = &self.local.config.advertise;
        // A node with a restored disk needs two announcements.
        if self.announcer.announcements() <= 2 {
            tracing::info!(%address, "announcing this node's new address");
        } else {
            tracing::warn!(
                %address,
                "this node's address was replaced again; check whether another process uses its certificate"
            );
        }
        self.merge_metadata(next).await?;
        self.peers.links().keys().for_each(|member| self.peers.send_metadata(*member));
        Ok(())
    }

    /// Merges a member's cluster metadata, and replies with the result if the member requested it.
    pub(super) async fn handle_peer_metadata(
        &mut self,
        theirs: ClusterMetadata,
        reply_tx: Option<oneshot::Sender<Bytes>>,
    ) -> Result<(), MetaError> {
        self.leave_acknowledged |= theirs.registry().removal(self.local.id).is_some();
        self.merge_metadata(theirs).await?;
        if let (Some(reply_tx), Some(metadata)) = (reply_tx, self.cluster.metadata()) {
            // The requester may have disconnected.
            drop(reply_tx.send(metadata.to_record().into()));
        }
        Ok(())
    }

    /// Advances this node's graceful departure from the cluster. Once it has handed over all data, the node records its
    /// own permanent removal. Returns `true` when another member has confirmed the removal and the node can stop.
    ///
    /// While watches are reading its feed logs, the node first closes the logs and delays its removal. The other
    /// members would disconnect it, and the watches would count the logs as lost.
    pub(super) async fn poll_leave(&mut self) -> Result<bool, NodeError> {
        let me = self.local.id;
        let now = self.local.clock.instant();
        let Some(metadata) = self.cluster.metadata() else { return Ok(false) };
        let is_leaving = metadata.layout().leaving().contains(&me) || self.feed_closed_at.is_some();
        if !is_leaving || now.since(self.leave_checked_at) < LEAVE_CHECK_INTERVAL {
            return Ok(false);
        }
        self.leave_checked_at = now;
        if metadata.registry().removal(me).is_some() {
            if self.leave_acknowledged {
                tracing::info!("this node has handed over all data and left the cluster; shutting down");
            }
            self.peers.links().keys().for_each(|member| self.peers.send_metadata(*member));
            return Ok(self.leave_acknowledged);
        }
        let reports = self.inboxes.reports().await;
        let has_left = reports.len() == self.inboxes.len() && reports.iter().all(|report| report.has_left);
        if !has_left && self.feed_closed_at.is_none() {
            return Ok(false);
        }
        let has_readers = reports.iter().any(|report| report.has_feed_readers);
        match (self.feed_closed_at, &self.store) {
            (None, Some(store)) if has_readers => {
                epoch::persist_records(store, vec![(FEED_CLOSED_RECORD, Bytes::new())]).await?;
                self.feed_closed_at = Some(now);
                tracing::info!("this node has handed over all data; waiting for watches to read its feed logs");
            }
            (Some(closed_at), _) if has_readers && now.since(closed_at) < FEED_DRAIN_TIME_MAX => {}
            _ => self.merge_metadata(with_own_removal(&metadata, me)).await?,
        }
        // This is repeated, because the shards of a restarted node do not know it.
        if self.feed_closed_at.is_some() {
            self.inboxes.notify(|| ShardInput::CloseFeed);
        }
        Ok(false)
    }
}

/// Returns `metadata` with the record that the node `me` has left the cluster.
fn with_own_removal(metadata: &ClusterMetadata, me: NodeId) -> ClusterMetadata {
    let registry = metadata.registry().clone().with_removal(me, Removal { by: RemovedBy::Itself, accept_loss: false });
    metadata.clone().join(metadata.next(registry, metadata.layout().clone()).expect("the layout is unchanged"))
}

/// Refuses to give a table settings if the client `author` has used up its quota of tables or of table names.
/// Administrators have no quota, because they must be able to restore any backup.
fn check_table_quota(tables: &Tables, name: &TableName, author: &str) -> Result<(), Failure> {
    let check = |authors: Vec<&str>, limit: usize, what: &str, remedy: &str| {
        let own = authors.iter().filter(|other| **other == author).count();
        if within_fair_share(own, authors.len(), limit) {
            return Ok(());
        }
        let text = format!(
            "cannot configure another table: client {author} has {own} of the {} {what}; the limit is {limit}, and a \
             client may use at most as many as remain free; {remedy}",
            authors.len()
        );
        Err(Failure::new(FailureCode::BadInput, text))
    };
    let entry = tables.entry(name.as_str());
    if entry.is_none_or(|entry| entry.settings.is_none()) {
        let authors = tables.iter().map(|(_, entry, _)| entry.author.as_str()).collect();
        check(authors, Tables::CONFIGURED_MAX, "tables with settings", "drop a table")?;
    }
    if entry.is_none() {
        let authors = tables.entries().map(|(_, entry)| entry.author.as_str()).collect();
        check(authors, Tables::NAMES_MAX, "names that ever had settings", "reuse the name of a dropped table")?;
    }
    Ok(())
}

/// Checks that a new layout changes no ring parameter but the replication factor, and that the quorums follow it.
fn check_parameters(ours: &ClusterMetadata, plan: &ClusterMetadata) -> Result<(), Failure> {
    let current = ours.layout().parameters();
    let wanted = plan.layout().parameters();
    if !current.is_same_ring(wanted) {
        let text = "the partition count and hash seed cannot be changed after the cluster is created";
        return Err(Failure::new(FailureCode::BadInput, text));
    }
    if current.replicas == wanted.replicas {
        return Ok(());
    }
    let missing = ours.settings().clone().join(plan.settings().clone()).majority_quorums(current.replicas);
    if missing.is_ok_and(|missing| missing.is_empty()) {
        return Ok(());
    }
    Err(Failure::new(FailureCode::Conflict, "the default quorums were changed concurrently; create a new plan"))
}

/// Refuses a plan that is older than the current format level. Its author has not checked that new members support
/// the level.
fn check_level(ours: &ClusterMetadata, plan: &ClusterMetadata) -> Result<(), Failure> {
    let level = ours.formats().prepared();
    if plan.formats().prepared() < level {
        let text =
            format!("cannot apply a plan that predates format level {level}; nothing was changed; create a new plan");
        return Err(Failure::new(FailureCode::Conflict, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn client_gets_half_of_the_table_settings_and_regains_dropped_ones() {
        let name = |number: usize| TableName::new(format!("t{number}").into()).unwrap();
        let change = |tables: Tables, number, settings| {
            let change = tables.change(&name(number), settings, "greedy", WallTime::from_millis(1)).unwrap();
            tables.join(change)
        };
        let share = Tables::CONFIGURED_MAX / 2;
        let tables =
            (0..share).fold(Tables::default(), |tables, number| change(tables, number, Some(TableSettings::default())));
        let failure = check_table_quota(&tables, &name(share), "greedy").unwrap_err();
        assert!(failure.message.contains("client greedy has 2048"), "{failure}");
        assert_eq!(check_table_quota(&tables, &name(share), "other"), Ok(()));
        assert_eq!(check_table_quota(&tables, &name(0), "greedy"), Ok(()), "existing settings can change");
        let tables = change(tables, 0, None);
        assert_eq!(check_table_quota(&tables, &name(share), "greedy"), Ok(()));

        let tables = (0..Tables::NAMES_MAX / 2).fold(tables, |tables, number| change(tables, number, None));
        assert!(check_table_quota(&tables, &name(Tables::NAMES_MAX), "greedy").is_err());
        assert_eq!(check_table_quota(&tables, &name(Tables::NAMES_MAX), "other"), Ok(()));
        assert_eq!(check_table_quota(&tables, &name(0), "greedy"), Ok(()));
    }
}
