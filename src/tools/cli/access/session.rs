//! Runs an access or settings command in a [`PolicySession`].

use quorate_client::PolicySession;
use quorate_protocol::ring::Member;
use quorate_protocol::types::ClusterId;

use crate::cluster::{MemberArgs, dial_any};
use crate::connection::{Connector, block_on};
use crate::exit_code::CommandOutcome;
use crate::output;

/// Connects to all members, runs `work`, and then warns of each member that failed to respond.
pub(crate) fn run<T>(
    member: &MemberArgs,
    connector: &Connector,
    work: impl AsyncFnOnce(&mut PolicySession) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    run_in_cluster(member, connector, async |session, _| work(session).await)
}

/// Like [`run`], but also passes the cluster's ID to `work`.
pub(super) fn run_in_cluster<T>(
    member: &MemberArgs,
    connector: &Connector,
    work: impl AsyncFnOnce(&mut PolicySession, ClusterId) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let options = member.resolve(connector)?;
    block_on(async {
        let mut session = PolicySession::open(dial_any(&options).await?).await?;
        let result = work(&mut session, options.credentials.cluster()).await;
        for (Member { name, .. }, error) in session.failed() {
            output::print_stderr(&format!(
                "warning: {name} has not confirmed ({error}); it enforces the access policy and settings that it last \
                 knew until it is healthy and reaches another member"
            ));
        }
        session.close().await;
        result
    })
}

/// Returns the outcome of a revocation or a change of settings, which every member must confirm unless it is out.
pub(crate) fn confirmed_outcome(session: &PolicySession) -> CommandOutcome {
    if session.is_confirmed() { CommandOutcome::Success } else { CommandOutcome::Unconfirmed }
}
