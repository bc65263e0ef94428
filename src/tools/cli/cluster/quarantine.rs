//! The part of `quorate cluster accept-loss` that ends the quarantine of a node without a majority loss.

use std::collections::BTreeMap;

use anyhow::ensure;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientOptions};
use quorate_protocol::ring::{Member, MemberRegistry};
use quorate_protocol::types::NodeId;
use quorate_report::member_report::MemberReport;

use crate::confirm::confirm;
use crate::connection::block_on;
use crate::output;

/// Ends each quarantine that cannot end by itself, because all other members are its sources already.
pub(super) fn end_unconfirmable(
    options: &ClientOptions,
    registry: &MemberRegistry,
    reports: &BTreeMap<NodeId, MemberReport>,
    yes: bool,
) -> anyhow::Result<()> {
    for member in registry.members() {
        let status = reports.get(&member.id).and_then(|report| report.status.as_ref());
        // Accepting a majority loss ends the quarantine too. After lost items, the next run does.
        if status.is_none_or(super::accept_loss::has_loss) {
            continue;
        }
        if !block_on(async { Ok(is_unconfirmable(member, options, registry).await) })? {
            continue;
        }
        let name = &member.name;
        let others = registry.members().filter(|other| other.id != member.id);
        let others: Vec<_> = others.map(|other| format!("{} (node {})", other.name, other.id)).collect();
        let prompt = format!(
            "this ends the quarantine of {name}, which is safe only if these are all the other members: {}",
            others.join(", ")
        );
        ensure!(confirm(&prompt, yes)?, "{name} remains quarantined");
        block_on(async {
            let control = AdminClient::connect_member(&options.credentials, member, options.timeouts.request).await?;
            control.accept_loss().await?;
            control.close().await;
            Ok(())
        })?;
        output::print(format!("ended the quarantine of {name}\n").as_bytes())?;
    }
    Ok(())
}

/// Returns whether `member` is quarantined, and neither `registry` nor any contacted node knows a member but its
/// sources.
async fn is_unconfirmable(member: &Member, options: &ClientOptions, registry: &MemberRegistry) -> bool {
    let ClientOptions { nodes, credentials, timeouts, .. } = options;
    let timeout = timeouts.request;
    let Ok(control) = AdminClient::connect_member(credentials, member, timeout).await else { return false };
    let sources = control.hello().rejoin_sources.clone();
    control.close().await;
    let is_covered =
        |known: &MemberRegistry| known.members().all(|other| other.id == member.id || sources.contains(&other.id));
    if sources.is_empty() || !is_covered(registry) {
        return false;
    }
    // `registry` may have come from the quarantined node, and thus from a removed one.
    let fetch = |address| async move { AdminClient::connect(credentials, address, timeout).await?.metadata().await };
    join_all(nodes.iter().map(fetch)).await.iter().flatten().all(|metadata| is_covered(metadata.registry()))
}
