//! Reading and changing the access policy on all members.
//!
//! A command starts from the merged policies of all reachable members, so its change supersedes every entry that any of
//! them has. It sends the change to one member, which passes it on, and then asks each member to confirm.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use quorate_client::{AdminClient, ClientError};
use quorate_protocol::access::AccessPolicy;

use crate::cli::cluster::{MemberArgs, dial_any};
use crate::cli::connection::{Connector, block_on};
use crate::cli::exit_code::CommandOutcome;
use crate::cli::output;

/// The interval at which a member is asked whether it has received a change. It stays below the control rate limit.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The number of polls after which a member is probably cut off from the others, and is sent the change directly.
const POLLS_MAX: u32 = 80;

/// An administrator's connections to the members, with the merge of their access policies.
pub(super) struct PolicySession {
    policy: AccessPolicy,
    /// The member that was reached first, and receives changes.
    first: AdminClient,
    others: Vec<(String, AdminClient)>,
    /// The members that failed to respond, by name.
    failed: Vec<(String, ClientError)>,
}

/// Connects to all members, runs `work`, and then warns of each member that failed to respond.
pub(super) fn run<T>(
    member: MemberArgs,
    connector: &Connector,
    work: impl AsyncFnOnce(&mut PolicySession) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (nodes, credentials, timeout) = member.resolve(connector)?;
    block_on(async {
        let first = dial_any(&nodes, &credentials, timeout).await?;
        let metadata = first.metadata().await?;
        let roster = metadata.roster();
        let others = roster.members().iter().filter(|member| Some(member.id) != first.node());
        let replies = join_all(others.map(async |member| {
            let fetch = async {
                let admin = AdminClient::connect_member(&credentials, member, timeout).await?;
                Ok((admin.access_policy().await?, admin))
            };
            (member.name.clone(), fetch.await)
        }))
        .await;
        let policy = metadata.access().clone();
        let mut session = PolicySession { policy, first, others: Vec::new(), failed: Vec::new() };
        session.record(replies);
        let result = work(&mut session).await;
        for (name, error) in &session.failed {
            output::print_stderr(&format!(
                "warning: {name} has not confirmed ({error}); it enforces the access policy that it last knew until \
                 it reaches another member"
            ));
        }
        let admins = session.others.into_iter().map(|(_, admin)| admin).chain([session.first]);
        join_all(admins.map(AdminClient::close)).await;
        result
    })
}

/// A member's name, with its policy and the connection to it.
type MemberReply = (String, Result<(AccessPolicy, AdminClient), ClientError>);

impl PolicySession {
    pub(super) const fn policy(&self) -> &AccessPolicy {
        &self.policy
    }

    /// Applies a change, and waits until every reachable member has persisted it.
    pub(super) async fn apply(&mut self, change: &AccessPolicy) -> anyhow::Result<()> {
        let changed = self.first.change_access(change).await.context("failed to change the access policy")?;
        self.merge(changed);
        let confirmations = self.others.drain(..).map(async |(name, admin)| {
            let confirmed = confirm(&admin, change).await;
            (name, confirmed.map(|policy| (policy, admin)))
        });
        let replies = join_all(confirmations).await;
        self.record(replies);
        Ok(())
    }

    /// Returns the outcome of a change that reduces access, which is complete only if every member has confirmed it.
    pub(super) const fn revocation_outcome(&self) -> CommandOutcome {
        if self.failed.is_empty() { CommandOutcome::Success } else { CommandOutcome::Unconfirmed }
    }

    fn record(&mut self, replies: Vec<MemberReply>) {
        for (name, reply) in replies {
            match reply {
                Ok((policy, admin)) => {
                    self.merge(policy);
                    self.others.push((name, admin));
                }
                Err(error) => self.failed.push((name, error)),
            }
        }
    }

    fn merge(&mut self, policy: AccessPolicy) {
        self.policy = std::mem::take(&mut self.policy).join(policy);
    }
}

/// Returns a member's policy once it includes `change`.
async fn confirm(admin: &AdminClient, change: &AccessPolicy) -> Result<AccessPolicy, ClientError> {
    for _ in 0..POLLS_MAX {
        let policy = admin.access_policy().await?;
        if policy.includes(change) {
            return Ok(policy);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    admin.change_access(change).await
}
