//! `quorate cluster accept-loss`: gives up the lost items and ends the majority losses that the members have detected.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_client::ClientOptions;
use quorate_protocol::ring::{Member, ReplicaState};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{NodeStatus, ReplicaHealth};
use quorate_report::member_report::MemberReport;
use quorate_report::progress::rebuilt_nodes;
use tokio::time::{Instant, sleep};

use super::admin::{MemberArgs, dial_any};
use super::label::labels_of;
use super::losses::Losses;
use super::members::Members;
use crate::confirm::confirm;
use crate::connection::{Connector, block_on};
use crate::exit_code::CommandOutcome;
use crate::output;

/// The pause between two queries of the members, which is longer than the age of the status that they report.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for partitions with unnamed losses. Each owner rewrites its copy and compares it with the others.
const RESTORE_TIMEOUT: Duration = Duration::from_mins(30);

type Reports = BTreeMap<NodeId, MemberReport>;

/// Give up the data that `cluster losses` lists.
///
/// Each lost item is replaced with the versions that survive, or removed. The linearizable items of partitions with a
/// majority loss become available again, with the newest state that any owner still has.
/// That may undo acknowledged writes, and cannot be reversed. Only the losses that `quorate status` reports are
/// accepted, not later ones. If the keys of lost items are unreadable, the command waits until their partitions serve
/// requests again.
///
/// It also ends the quarantine of a rejoined node that no further member could confirm, as in a cluster of two.
///
/// The exit code is 1 if a member is down or still unverified. Run the command again if it then reports a loss too. An
/// out node need not respond once its copies are rebuilt.
#[derive(Debug, Args)]
pub(crate) struct AcceptLossArgs {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate cluster accept-loss`.
pub(super) fn run(args: &AcceptLossArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    let (members, mut reports) = block_on(async {
        let (members, control) = Members::discover(&options).await?;
        let reports = members.query_all(&control).await;
        control.close().await;
        Ok((members, reports))
    })?;
    let registry = members.metadata.registry();
    super::quarantine::end_unconfirmable(&options, registry, &reports, args.yes)?;
    let affected = select(&reports, |status| status.is_some_and(has_loss));
    if affected.is_empty() {
        output::print(b"no member reports a loss\n")?;
    } else {
        let names = labels_of(registry, affected.iter().copied());
        let losses = block_on(async { Ok(Losses::query(&members).await.named(&options).await) })?;
        output::print(losses.to_text().as_bytes())?;
        if !confirm(&format!("this gives up the acknowledged writes that only {names} had"), args.yes)? {
            return Ok(CommandOutcome::Failed);
        }
        let consent = Consent { losses, members: &members, options: &options };
        for member in registry.members().filter(|member| affected.contains(&member.id)) {
            block_on(consent.send_to(member))?;
        }
        output::print(format!("accepted the loss on {names}\n").as_bytes())?;
        if !consent.losses.unnamed_partitions().is_empty() {
            output::print_stderr("waiting for the owners to restore what remains of the partitions");
            reports = block_on(consent.follow_unnamed_losses(reports))?;
        }
    }
    let rebuilt = rebuilt_nodes(members.metadata.layout(), &reports);
    reports.retain(|node, _| !rebuilt.contains(node));
    let unknown = select(&reports, |status| status.is_none_or(|status| status.unverified || status.cluster.is_none()));
    if unknown.is_empty() {
        return Ok(CommandOutcome::Success);
    }
    let names = labels_of(registry, unknown);
    output::print(format!("down or unverified, and may yet report a loss: {names}\n").as_bytes())?;
    Ok(CommandOutcome::Failed)
}

/// The losses that the administrator has agreed to give up.
struct Consent<'a> {
    losses: Losses,
    members: &'a Members,
    options: &'a ClientOptions,
}

impl Consent<'_> {
    /// Makes `member` accept its losses, unless it has lost items that were not listed.
    async fn send_to(&self, member: &Member) -> anyhow::Result<()> {
        let accepted = async {
            let control = self.members.connect_for_change(member).await?;
            self.losses.ensure_covers(&control, self.members.metadata.layout()).await?;
            control.accept_loss().await?;
            control.close().await;
            anyhow::Ok(())
        };
        accepted.await.with_context(|| format!("{} has not confirmed that it accepts the loss", member.name))
    }

    /// Accepts the later reports of the same unnamed losses, until their partitions are restored or a member is down.
    ///
    /// The owners notice such a loss at different times. Each also gives up its votes together with the items, and
    /// reports a majority loss once it has compared its copy with the others.
    async fn follow_unnamed_losses(&self, mut reports: Reports) -> anyhow::Result<Reports> {
        let partitions = self.losses.unnamed_partitions();
        let registry = self.members.metadata.registry();
        let started = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let control = dial_any(self.options).await?;
            let current = self.members.query_all(&control).await;
            control.close().await;
            let previous = std::mem::replace(&mut reports, current);
            let mut is_restored = true;
            let rebuilt = rebuilt_nodes(self.members.metadata.layout(), &reports);
            for member in registry.members().filter(|member| !rebuilt.contains(&member.id)) {
                let Some((now, before)) = replicas_of(&reports, member).zip(replicas_of(&previous, member)) else {
                    return Ok(reports);
                };
                is_restored &= partitions.iter().all(|partition| now.state_of(*partition) == ReplicaState::Healthy);
                let mut added = now.lost_partitions.difference(&before.lost_partitions).peekable();
                if added.peek().is_none() && now.majority_losses.is_disjoint(&partitions) {
                    continue;
                }
                ensure!(
                    self.losses.covers_partitions(&now.majority_losses),
                    "{} has found a further majority loss; run the command again",
                    member.name
                );
                self.send_to(member).await?;
            }
            if is_restored {
                return Ok(reports);
            }
            ensure!(
                started.elapsed() < RESTORE_TIMEOUT,
                "the partitions are still being restored; watch `quorate status`, and run the command again if it \
                 reports a loss"
            );
        }
    }
}

fn select(reports: &Reports, is_selected: fn(Option<&NodeStatus>) -> bool) -> Vec<NodeId> {
    reports.iter().filter(|(_, report)| is_selected(report.status.as_ref())).map(|(node, _)| *node).collect()
}

fn replicas_of<'a>(reports: &'a Reports, member: &Member) -> Option<&'a ReplicaHealth> {
    Some(&reports.get(&member.id)?.status.as_ref()?.health.replicas)
}

pub(super) fn has_loss(status: &NodeStatus) -> bool {
    status.majority_loss_partitions > 0 || status.health.replicas.has_lost_items()
}
