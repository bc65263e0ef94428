//! What the cluster has become since this node joined it: other members, another layout, other settings of tables.
//!
//! ```text
//!   an administrator's Change, at any member --+
//!   another member's charter, by gossip -------+-> joined with this node's -> on the disk -> shards, links, gossip
//! ```
//!
//! Nobody leads: whoever knows more tells it, and all end with the same charter (`ring::Charter`). The shards then move
//! their partitions by themselves (`shard::moving`).

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::{Charter, Gone, LayoutId, Word};
use quorate_protocol::types::TableName;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::wire::{Failure, FailureCode, Hello, TableChange};
use quorate_storage::MetaError;
use tokio::sync::oneshot;

use super::bootstrap;
use super::control_thread::Control;
use crate::cluster::epoch;
use crate::cluster::gossip::tell_charter;
use crate::cluster::rpc::link_members;
use crate::error::NodeError;

/// How often a node that is to leave looks whether it has anything left, and tells the others when it has not.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Control {
    /// An administrator wants another layout in place of the one that is expected, or other members. One that is in
    /// force already is success.
    pub(super) async fn change(&mut self, expected: LayoutId, next: Charter) -> Result<Bytes, Failure> {
        let Some(ours) = self.shared.charter() else {
            let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
            return Err(Failure::new(FailureCode::Uninitialised, text));
        };
        let (present, wanted) = (ours.layout(), next.layout());
        if present.id() != wanted.id() {
            if present.id() != expected || wanted.parent() != expected {
                let by = if present.author().is_empty() { "its creation" } else { present.author() };
                let text = format!(
                    "the plan changes layout {expected}, but the cluster has layout {} by now, by {by}; plan again",
                    present.id()
                );
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            if present.parameters() != wanted.parameters() {
                let text = "the number of partitions, of copies and the hash seed are those of the cluster's first day";
                return Err(Failure::new(FailureCode::BadInput, text));
            }
            self.check_programs(&next, Hello::can_move, "cannot move partitions")?;
        }
        let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        self.hear(next).await.map_err(unreadable)?;
        Ok(self.shared.charter().map(|charter| charter.to_record().into()).unwrap_or_default())
    }

    /// An administrator gives a table other settings, in place of those that are expected.
    pub(super) async fn change_table(&mut self, author: &str, change: &TableChange) -> Result<Bytes, Failure> {
        let bad = |error: &dyn std::fmt::Display| Failure::new(FailureCode::BadInput, error.to_string());
        let (Some(charter), Some(view)) = (self.shared.charter(), self.shared.view()) else {
            let text = "this node does not belong to a cluster yet; run `quorate cluster create`";
            return Err(Failure::new(FailureCode::Uninitialised, text));
        };
        let name = TableName::new(change.name.clone().into()).map_err(|error| bad(&error))?;
        if name.is_of_model() && change.settings.is_some() {
            let text = format!(
                "the table {name:?} belongs to the buckets of objects, which would lose some by other settings; \
                 nothing was changed: give them to another table"
            );
            return Err(Failure::new(FailureCode::BadInput, text));
        }
        let present = view.tables().entry(name.as_str());
        if present.map(|entry| entry.stamp) != change.expected {
            let by = present.map_or("nobody", |entry| entry.author.as_str());
            let text = format!(
                "the settings of {} were changed meanwhile, by {}; nothing was changed: look at them, and ask again",
                change.name,
                if by.is_empty() { "the cluster's creation" } else { by }
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        if present.and_then(|entry| entry.settings) == change.settings && present.is_some() {
            return Ok(view.tables().to_record());
        }
        self.check_programs(&charter, Hello::reads_tables, "does not know of tables that change")?;
        let now = self.shared.clock.now();
        let error = self.shared.walls.error(now);
        if error.unsigned_abs() > u64::try_from(HLC_AHEAD_MAX.as_millis()).unwrap_or(u64::MAX) {
            let text = format!(
                "the clock of this node is {} s off from those of most members, and of two changes the later one \
                 holds; nothing was changed: ask another member, or correct the clock",
                error.unsigned_abs() / 1_000
            );
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        let next = view.tables().change(&name, change.settings, author, now.wall).map_err(|error| bad(&error))?;
        tracing::info!(table = name.as_str(), settings = ?change.settings, author, "the settings of a table change");
        let unreadable = |error: MetaError| Failure::new(FailureCode::Unreadable, error.to_string());
        self.hear(Charter::clone(&charter).with_tables(next)).await.map_err(unreadable)?;
        // Gossip would find the difference, a little later.
        self.shared.links().keys().for_each(|member| tell_charter(&self.shared, *member));
        Ok(self.shared.view().map(|view| view.tables().to_record()).unwrap_or_default())
    }

    /// A member of an earlier version would not understand what the others do: also one that is restarting, unless it
    /// is given up. Of one that this process has never reached nothing is known.
    fn check_programs(&self, next: &Charter, can: fn(&Hello) -> bool, what: &str) -> Result<(), Failure> {
        let (links, view) = (self.shared.links(), self.shared.view());
        let peers = links.iter().filter_map(|(node, link)| Some((*node, link.last_hello()?)));
        let old =
            peers.filter(|(node, hello)| !can(hello) && next.register().gone(*node).is_none()).map(|(node, _)| node);
        let names: Vec<String> =
            old.map(|node| view.as_ref().map_or_else(|| node.to_string(), |view| view.roster.name_of(node))).collect();
        if names.is_empty() {
            return Ok(());
        }
        let text = format!(
            "nothing was changed: {} runs a program that {what}; upgrade every member first",
            names.join(" and ")
        );
        Err(Failure::new(FailureCode::Conflict, text))
    }

    /// Somebody's charter: what it has more than this node's own is followed once it is on the disk.
    pub(super) async fn hear(&mut self, theirs: Charter) -> Result<(), MetaError> {
        let Some(ours) = self.shared.charter() else { return Ok(()) };
        let next = Charter::clone(&ours).join(theirs);
        let (Some(creation), Some(store)) = (&self.creation, &self.store) else { return Ok(()) };
        if next == *ours {
            return Ok(());
        }
        let creation = bootstrap::creation_by(creation, &next);
        epoch::keep(store, bootstrap::records(&creation, &next)).await?;
        self.creation = Some(creation);
        if next.layout() != ours.layout() || next.register() != ours.register() {
            tracing::info!(layout = %next.layout().id(), author = next.layout().author(), "the cluster changes");
        }
        if next.tables() != ours.tables() {
            tracing::info!(tables = next.tables().iter().count(), "the settings of tables have changed");
        }
        self.shared.set_charter(next.clone());
        self.shared.change_view(|view| view.following(&next));
        if let Some(gossip) = self.shared.gossip() {
            gossip.follow(&next);
        }
        let Some(view) = self.shared.view() else { return Ok(()) };
        self.kit.rules.policy.adopt(view.roster.clone(), view.register.clone());
        link_members(&self.kit, &view);
        let others = view.roster.members().iter().map(|member| member.id).filter(|id| *id != view.me);
        self.lives.set_others(self.shared.clock.instant(), others);
        Ok(())
    }

    /// A member told its charter, and may want to know this node's.
    pub(super) async fn hear_member(
        &mut self,
        theirs: Charter,
        tell: Option<oneshot::Sender<Bytes>>,
    ) -> Result<(), MetaError> {
        self.is_known_to_have_left |= theirs.register().gone(self.shared.node).is_some();
        self.hear(theirs).await?;
        if let (Some(tell), Some(charter)) = (tell, self.shared.charter()) {
            // Whoever asked may be gone by now.
            drop(tell.send(charter.to_record().into()));
        }
        Ok(())
    }

    /// Whether this node, which an administrator wants to leave, has given away all that it held, and others know that
    /// it is gone. It says so itself, and for ever: what may surface on its disk later is of the past.
    pub(super) async fn has_left(&mut self) -> Result<bool, NodeError> {
        let (me, now) = (self.shared.node, self.shared.clock.instant());
        let Some(charter) = self.shared.charter() else { return Ok(false) };
        if !charter.layout().leaving().contains(&me) || now.since(self.looked_at) < LOOK_EVERY {
            return Ok(false);
        }
        self.looked_at = now;
        if charter.register().gone(me).is_some() {
            if self.is_known_to_have_left {
                tracing::info!("this node holds nothing any more and has left the cluster; it ends");
            }
            self.shared.links().keys().for_each(|member| tell_charter(&self.shared, *member));
            return Ok(self.is_known_to_have_left);
        }
        let reports = self.shared.reports().await;
        if reports.len() == self.shared.inboxes.len() && reports.iter().all(|report| report.has_left) {
            let register = charter.register().clone().without(me, Gone { word: Word::Itself, accept_loss: false });
            let gone = charter.next(register, charter.layout().clone());
            self.hear(gone.map_err(|error| NodeError::Creation(error.to_string()))?).await?;
        }
        Ok(false)
    }
}
