//! Reading and changing the access policy and the cluster settings on all members.
//!
//! A session starts from the merged policies of all reachable members, so its change supersedes every entry that any of
//! them has. It sends the change to one member, which passes it on, and then asks each member to confirm.

use std::time::{Duration, SystemTime};

use futures_util::future::{join_all, try_join_all};
use quorate_pki::Role;
use quorate_protocol::access::{AccessPolicy, QuotaStatus};
use quorate_protocol::ring::{ClusterMetadata, Member, MemberRegistry};
use quorate_protocol::settings::{ClusterSettings, SettingsChange};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Failure, FailureCode, NodeStatus};

use crate::admin::AdminClient;
use crate::client::Client;
use crate::clock::{ClockReading, ClusterClock};
use crate::error::ClientError;
use crate::out_nodes::OutNodes;

/// The interval at which a member is asked whether it has received a change. It stays below the control rate limit.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The number of polls after which a member is probably cut off from the others, and is sent the change directly.
const POLLS_MAX: u32 = 80;

/// An administrator's connections to the members, with the merge of their access policies and cluster settings.
pub struct PolicySession {
    policy: AccessPolicy,
    settings: ClusterSettings,
    /// The metadata of `first` when the session was opened.
    metadata: ClusterMetadata,
    /// The member that was reached first, and receives changes.
    first: AdminClient,
    others: Vec<(Member, AdminClient)>,
    failed: Vec<(Member, ClientError)>,
    out: OutNodes,
    clock: ClusterClock,
}

impl Client {
    /// Connects to all members to read or change the access policy. Dropping the session closes only its connections.
    ///
    /// # Errors
    /// Fails if no member responds. Without an administrator certificate, access is denied and nothing is sent.
    pub async fn policy_session(&self) -> Result<PolicySession, ClientError> {
        // A node would record the denial in the audit log.
        if !matches!(self.0.dialer.role(), Role::Admin(_)) {
            let message = "cannot read the access policy; use an administrator certificate";
            return Err(ClientError::Local(Failure::new(FailureCode::NotAllowed, message)));
        }
        PolicySession::open(self.0.fetch_any_view().await?.admin).await
    }
}

/// A member, with its metadata and the connection to it.
type MemberReply = (Member, Result<(ClusterMetadata, AdminClient), ClientError>);

impl PolicySession {
    /// Reads the policy from `first`, and from the other members through the same UDP socket.
    pub async fn open(first: AdminClient) -> Result<Self, ClientError> {
        let metadata = first.metadata().await?;
        let reading = ClockReading::fetch(&first).await?;
        let clock = ClusterClock::new(reading.cluster_time());
        let out = OutNodes::new(metadata.layout(), [&reading.status]);
        let others = metadata.registry().members().filter(|member| Some(member.id) != first.node());
        let replies = join_all(others.map(|member| async {
            let fetch = async {
                let admin = out.require_healthy(out.dial(member.id, first.connect_other(member)).await?).await?;
                Ok((admin.metadata().await?, admin))
            };
            (member.clone(), fetch.await)
        }))
        .await;
        let policy = metadata.access().clone();
        let settings = metadata.settings().clone();
        let mut session =
            Self { policy, settings, metadata, first, others: Vec::new(), failed: Vec::new(), out, clock };
        session.record(replies);
        Ok(session)
    }

    /// Returns the merged policies of the members that responded.
    #[must_use]
    pub const fn policy(&self) -> &AccessPolicy {
        &self.policy
    }

    /// Returns the cluster's time, with which changes are stamped and from which expiry times count.
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.clock.now()
    }

    /// Returns the current and the removed members.
    #[must_use]
    pub const fn registry(&self) -> &MemberRegistry {
        self.metadata.registry()
    }

    /// Returns the merged cluster settings of the members that responded.
    #[must_use]
    pub const fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Returns the replication factor.
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.metadata.layout().parameters().replicas
    }

    /// Returns the name and status of each member that responded, ordered by name.
    pub async fn statuses(&self) -> Result<Vec<(String, NodeStatus)>, ClientError> {
        let admins = self.others.iter().map(|(_, admin)| admin).chain([&self.first]);
        let statuses = try_join_all(admins.map(AdminClient::status)).await?;
        let roster = self.metadata.roster();
        let mut named: Vec<_> = statuses.into_iter().map(|status| (roster.name_of(status.node), status)).collect();
        named.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(named)
    }

    /// Returns the time on the clock of the member that receives changes.
    pub async fn member_time(&self) -> Result<SystemTime, ClientError> {
        self.first.system_time().await
    }

    /// Returns the quotas with their usage, as the first member knows them.
    pub async fn quota_usage(&self) -> Result<Vec<QuotaStatus>, ClientError> {
        self.first.quota_usage().await
    }

    /// Applies a change, and waits until every reachable member has persisted it.
    pub async fn apply(&mut self, change: &AccessPolicy) -> Result<(), ClientError> {
        let changed = self.first.change_access(change).await?;
        self.merge(changed);
        let out = &self.out;
        let confirmations = self.others.drain(..).map(|(member, admin)| async move {
            let send = async { admin.change_access(change).await.map(drop) };
            let confirmed = confirm(&admin, out, |metadata| metadata.access().includes(change), send).await;
            (member, confirmed.map(|metadata| (metadata, admin)))
        });
        let replies = join_all(confirmations).await;
        self.record(replies);
        Ok(())
    }

    /// Applies a change of the cluster settings, and waits until every reachable member has persisted it.
    pub async fn apply_settings(&mut self, change: &SettingsChange) -> Result<(), ClientError> {
        let changed = self.first.change_settings(change).await?;
        self.settings = changed.join(self.settings.clone());
        let out = &self.out;
        let confirmations = self.others.drain(..).map(|(member, admin)| async move {
            let send = async { admin.change_settings(change).await.map(drop) };
            let confirmed =
                confirm(&admin, out, |metadata| metadata.settings().missing(&change.settings).is_empty(), send).await;
            (member, confirmed.map(|metadata| (metadata, admin)))
        });
        let replies = join_all(confirmations).await;
        self.record(replies);
        Ok(())
    }

    /// Returns the members that failed to respond or to confirm a change, with the errors.
    #[must_use]
    pub fn failed(&self) -> &[(Member, ClientError)] {
        &self.failed
    }

    /// Returns whether no member has failed, except for out nodes. They merge the changes when they return.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.failed.iter().all(|(member, _)| self.out.contains(member.id))
    }

    /// Closes the UDP socket, like [`AdminClient::close`]. Do not call this on a session from
    /// [`Client::policy_session`], which shares the socket of that `Client`.
    pub async fn close(self) {
        self.first.close().await;
    }

    fn record(&mut self, replies: Vec<MemberReply>) {
        for (member, reply) in replies {
            match reply {
                Ok((metadata, admin)) => {
                    self.merge(metadata.access().clone());
                    self.settings = metadata.settings().clone().join(self.settings.clone());
                    self.others.push((member, admin));
                }
                Err(error) => self.failed.push((member, error)),
            }
        }
    }

    fn merge(&mut self, policy: AccessPolicy) {
        self.policy = std::mem::take(&mut self.policy).join(policy);
    }
}

/// Returns a member's metadata once it has a change. `send` sends the change to that member directly.
async fn confirm(
    admin: &AdminClient,
    out: &OutNodes,
    has_change: impl Fn(&ClusterMetadata) -> bool,
    send: impl Future<Output = Result<(), ClientError>>,
) -> Result<ClusterMetadata, ClientError> {
    let is_cut_off = admin.node().is_some_and(|node| out.absent().contains(&node));
    let polls = if is_cut_off { 0 } else { POLLS_MAX };
    for _ in 0..polls {
        let metadata = admin.metadata().await?;
        if has_change(&metadata) {
            return Ok(metadata);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    send.await?;
    admin.metadata().await
}
