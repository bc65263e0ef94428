//! The driver of [`PurgeTracker`]: stores its record, sends its gossip and passes its state to the shards.

use std::collections::BTreeSet;

use quorate_protocol::epoch::Verification;
use quorate_protocol::purge::{DiskOrigin, PurgeConfig, PurgeOutput, PurgeTracker, StaleDisk};
use quorate_protocol::ring::{ClusterMetadata, ReplicaConfig};
use quorate_protocol::types::{Instant, NodeId, plural};
use quorate_protocol::wire::{Kind, PurgeSummary, encode_control};

use super::ControlPlane;
use super::epoch::persist_records;
use crate::audit::{Action, AuditOutcome};
use crate::cluster::context::ControlContext;
use crate::error::{NodeError, StaleRemedy};
use crate::state::inbox::ShardInput;

/// The key under which the node's purge state is stored in the `meta` column family.
const PURGE_RECORD: &str = "purge-epoch";

impl ControlPlane {
    /// Creates the `PurgeTracker`. Must precede the start of the shards, which need its state for their first request.
    pub(crate) async fn start_purge(
        &mut self,
        origin: DiskOrigin,
        metadata: &ClusterMetadata,
    ) -> Result<(), NodeError> {
        let store = self.store.as_ref().expect("the store is open before the shards start");
        let me = self.local.id;
        let mut stored = store.meta().record(PURGE_RECORD)?;
        if let Some(record) = stored.as_deref().and_then(PurgeTracker::record_after_discard) {
            let partitions = store.partitions().len();
            store.drop_items()?;
            // The feed logs stay. They only name keys, and their loss could expire the cursors of watches.
            let layout = metadata.layout();
            let unknown = |partition| (partition, ReplicaConfig::unknown(layout, partition, me).to_record());
            store.put_replica_configs(layout.partitions().map(unknown))?;
            store.meta().put_record(PURGE_RECORD, &record)?;
            stored = Some(record);
            tracing::warn!(
                partitions,
                "discarded the outdated partitions and hints, because this node was written off"
            );
            let change = format!("{} discarded {}", self.local.config.name, plural(partitions, "outdated partition"));
            self.auditor.record_local(Action::new("cluster.heal", change), AuditOutcome::Ok);
        }
        let purge_after = metadata.effective_settings().purge_after();
        let config = PurgeConfig { me, purge_after, accept_loss: self.accept_loss };
        if self.accept_loss {
            tracing::warn!(
                "--accept-loss: this data directory is admitted however old it is, which can undo deletes; remove the \
                 flag before the next start"
            );
        }
        let peers = metadata.registry().members().map(|member| member.id).filter(|id| *id != me);
        let tracker = PurgeTracker::new(self.local.clock.instant(), config, (origin, stored.as_deref()), peers);
        self.purge = Some(tracker.map_err(|error| NodeError::InvalidMetadata(error.to_string()))?);
        self.update_purge(|_, _| {}).await
    }

    /// Passes the time and the shards' progress to the `PurgeTracker`.
    pub(super) async fn tick_purge(&mut self) -> Result<(), NodeError> {
        let verification = self.cluster.verification();
        if verification.has_lost_writes() {
            self.update_purge(|tracker, _| tracker.handle_lost_disk()).await?;
        }
        let shards = self.inboxes.iter().map(|inbox| inbox.status_cache().purge_progress());
        let Some(shards) = shards.collect::<Option<Vec<_>>>() else { return Ok(()) };
        let wall_time = self.local.clock.now().wall_time;
        // After a majority loss, an outdated directory can hold the last copy of items.
        let is_complete = self.inboxes.cached_reports().all(|(_, report)| report.replicas.majority_losses.is_empty());
        let verified = verification == Verification::Verified && is_complete;
        self.update_purge(|tracker, now| tracker.handle_tick(now, wall_time, &shards, verified)).await
    }

    /// Applies `input` to the `PurgeTracker` and executes the actions that it requests, in order. Does nothing before
    /// the node is a member.
    pub(super) async fn update_purge(
        &mut self,
        input: impl FnOnce(&mut PurgeTracker, Instant),
    ) -> Result<(), NodeError> {
        let (Some(tracker), Some(store)) = (&mut self.purge, &self.store) else { return Ok(()) };
        let cx = &self.cx;
        if let Some(view) = cx.cluster.view() {
            tracker.set_excusable(view.layout.excused());
        }
        input(tracker, cx.local.clock.instant());
        for output in tracker.drain() {
            match output {
                PurgeOutput::Persist(record) => persist_records(store, vec![(PURGE_RECORD, record)]).await?,
                PurgeOutput::Apply(state) => {
                    tracing::debug!(?state, "purge state changed");
                    cx.inboxes.notify(|| ShardInput::PurgeState(state));
                }
                PurgeOutput::Send(member, gossip) => {
                    cx.peers.send_request(member, (Kind::PurgeGossip, 0), encode_control(&gossip));
                }
                PurgeOutput::Stop(stale) => return Err(stale_directory_error(cx, &stale)),
                PurgeOutput::Discard => return Err(NodeError::WrittenOff),
            }
        }
        cx.cluster.set_purge_summary(summarize(tracker, cx));
        Ok(())
    }
}

fn summarize(tracker: &PurgeTracker, cx: &ControlContext) -> PurgeSummary {
    let now = cx.local.clock.now();
    let status = tracker.status(now.instant);
    PurgeSummary {
        admitted: tracker.is_admitted(),
        purge_after: tracker.purge_after(),
        horizon_age: tracker.horizon_age(now.instant, now.wall_time),
        status,
    }
}

fn stale_directory_error(cx: &ControlContext, stale: &StaleDisk) -> NodeError {
    let view = cx.cluster.view().expect("only a member learns that its directory is stale");
    // The directory's layout is as old as its data, so any member may own one of its partitions by now.
    let others = view.registry.counted_members(&view.layout).filter(|member| member.id != view.me);
    let others: Vec<_> = others.map(|member| (member.id, member.name.as_str())).collect();
    NodeError::StaleDirectory {
        path: cx.local.config.data_dir.clone(),
        epoch: stale.epoch,
        cluster_epoch: stale.cluster_epoch,
        remedy: choose_remedy(view.layout.replica_set_size(), &others, &stale.verified),
    }
}

/// Chooses the recovery advice for a data directory that is too old to rejoin the cluster. Emptying it is advised only
/// if it cannot hold the last copy of an item.
fn choose_remedy(copies: usize, others: &[(NodeId, &str)], verified: &BTreeSet<NodeId>) -> StaleRemedy {
    let unverified: Vec<_> = others.iter().filter(|(id, _)| !verified.contains(id)).map(|(_, name)| *name).collect();
    if copies < 2 {
        StaleRemedy::OnlyCopy
    } else if unverified.is_empty() {
        StaleRemedy::Refill
    } else {
        StaleRemedy::UnverifiedMembers(unverified.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refill_is_advised_only_if_other_copies_are_verified() {
        let n2 = NodeId::new(2);
        let n3 = NodeId::new(3);
        let others = [(n2, "n2"), (n3, "n3")];
        assert_eq!(choose_remedy(3, &others, &[n2, n3].into()), StaleRemedy::Refill);
        assert_eq!(choose_remedy(3, &others, &[n2].into()), StaleRemedy::UnverifiedMembers("n3".to_owned()));
        assert_eq!(choose_remedy(1, &others, &[n2, n3].into()), StaleRemedy::OnlyCopy);
    }
}
