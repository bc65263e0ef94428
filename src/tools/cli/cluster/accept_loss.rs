//! `quorate cluster accept-loss`: gives up the lost items and ends the majority losses that the members have detected.

use anyhow::Context as _;
use clap::Args;
use quorate_client::AdminClient;
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::NodeStatus;

use super::admin::{MemberArgs, dial_any};
use super::label::labels_of;
use super::losses::Losses;
use super::members::query_all;
use crate::confirm::confirm;
use crate::connection::{Connector, block_on};
use crate::exit_code::CommandOutcome;
use crate::output;

/// Give up the data that `cluster losses` lists.
///
/// Each lost item is replaced with the versions that survive, or removed. The linearizable items of partitions with a
/// majority loss become available again, with the newest state that any owner still has.
/// That may undo acknowledged writes, and cannot be reversed. Only the losses that `quorate status` reports are
/// accepted, not later ones.
///
/// It also ends the quarantine of a rejoined node that no further member could confirm, as in a cluster of two.
///
/// The exit code is 1 if a member is down or still unverified. Run the command again if it then reports a loss too.
#[derive(Debug, Args)]
pub(super) struct AcceptLossArgs {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate cluster accept-loss`.
pub(super) fn run(args: AcceptLossArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let (nodes, credentials, timeout) = args.member.resolve(connector)?;
    let (metadata, reports) = block_on(async {
        let control = dial_any(&nodes, &credentials, timeout).await?;
        let metadata = control.metadata().await?;
        let reports = query_all(&control, metadata.registry().members(), &credentials, timeout).await;
        control.close().await;
        Ok((metadata, reports))
    })?;
    super::quarantine::end_unconfirmable(&nodes, metadata.registry(), &reports, &credentials, timeout, args.yes)?;
    let select = |is_selected: fn(Option<&NodeStatus>) -> bool| -> Vec<NodeId> {
        reports.iter().filter(|(_, report)| is_selected(report.status.as_ref())).map(|(node, _)| *node).collect()
    };
    let affected = select(|status| status.is_some_and(has_loss));
    let unknown = select(|status| status.is_none_or(|status| status.unverified || status.cluster.is_none()));
    let registry = metadata.registry();
    if affected.is_empty() {
        output::print(b"no member reports a loss\n")?;
    } else {
        let names = labels_of(registry, affected.iter().copied());
        let losses = block_on(async {
            Ok(Losses::query(registry, &credentials, timeout).await.named(&nodes, &credentials, timeout).await)
        })?;
        output::print(losses.to_text().as_bytes())?;
        if !confirm(&format!("this gives up the acknowledged writes that only {names} had"), args.yes)? {
            return Ok(CommandOutcome::Failed);
        }
        for member in registry.members().filter(|member| affected.contains(&member.id)) {
            let accepted = block_on(async {
                let control = AdminClient::connect_member(&credentials, member, timeout).await?;
                losses.ensure_covers(&control).await?;
                control.accept_loss().await?;
                control.close().await;
                Ok(())
            });
            accepted.with_context(|| format!("{} has not confirmed that it accepts the loss", member.name))?;
        }
        output::print(format!("accepted the loss on {names}\n").as_bytes())?;
        if losses.has_unnamed_items() {
            output::print(
                b"a partition with unreadable keys may next report a majority loss, which keeps its linearizable \
                  items unavailable; watch `quorate status`, and then run this command again\n",
            )?;
        }
    }
    if unknown.is_empty() {
        return Ok(CommandOutcome::Success);
    }
    let names = labels_of(registry, unknown);
    output::print(format!("down or unverified, and may yet report a loss: {names}\n").as_bytes())?;
    Ok(CommandOutcome::Failed)
}

pub(super) fn has_loss(status: &NodeStatus) -> bool {
    status.majority_loss_partitions > 0 || status.health.replicas.has_lost_items()
}
