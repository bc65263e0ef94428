//! Enforcement of the access policy on the node that receives a request. Members trust each other's checks.
//!
//! Every request on every protocol passes through [`AccessControl::allows`], so a change of the policy applies to open
//! connections. A session policy can only [narrow](quorate_frontend::access) that decision. Each thread caches the
//! current [`GrantIndex`]. A check costs one atomic load and a lookup, without a lock, an allocation or a write to
//! shared memory.
//!
//! The policy on the disk of a restarted node may lack recent changes. Until the node has merged the policies of a
//! majority of the members, its denials are retryable, so that clients try another node. For the first few seconds of
//! that time, it also suspends all grants and credentials, because they may have been revoked. The denials of a
//! node that is cut off from a majority are retryable too.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;
use quorate_frontend::RateLimitedLog;
use quorate_pki::Role;
use quorate_pki::secrets::hash_token;
use quorate_protocol::access::{AccessKey, AccessLevel, AccessPolicy, GrantIndex, Resource, SigningCredential};
use quorate_protocol::control::PolicyStatus;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::state::local::NodeMode;

mod frames;

/// The source of policy versions. They are unique in the process, because `quorate dev` runs several nodes in one.
static NEXT_VERSION: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The index that this thread used last, and its version. Version 0 is the empty policy.
    static CACHED_INDEX: RefCell<(u64, Arc<GrantIndex>)> = RefCell::default();
}

/// The access policy in effect on a node, with the count and the log of its denials.
#[derive(Debug, Default)]
pub(crate) struct AccessControl {
    current: RwLock<(Arc<AccessPolicy>, Arc<GrantIndex>)>,
    /// A number that changes after each change of `current`.
    version: AtomicU64,
    synchronized: AtomicBool,
    /// Whether the node is connected to less than a majority of the members, and may therefore miss changes.
    cut_off: AtomicBool,
    suspended: AtomicBool,
    denials: AtomicU64,
    denial_log: RateLimitedLog,
}

impl AccessControl {
    /// Returns the policy in effect.
    pub(crate) fn policy(&self) -> Arc<AccessPolicy> {
        self.current.read().0.clone()
    }

    /// Merges `policy` into the policy in effect on all threads. This node or another member must have persisted it.
    /// Only the control thread calls this.
    pub(crate) fn merge_policy(&self, policy: &AccessPolicy) {
        let current = self.policy();
        let merged = AccessPolicy::clone(&current).join(policy.clone());
        if merged == *current {
            return;
        }
        let index = Arc::new(GrantIndex::new(&merged));
        *self.current.write() = (Arc::new(merged), index);
        self.version.store(NEXT_VERSION.fetch_add(1, Ordering::Relaxed), Ordering::Release);
    }

    /// Returns whether the node has caught up with the policy changes that were made before it started.
    pub(crate) fn is_synchronized(&self) -> bool {
        self.synchronized.load(Ordering::Acquire)
    }

    /// Adopts the control thread's knowledge of whether the policy is current. The policy must be merged first.
    pub(crate) fn set_status(&self, status: PolicyStatus) {
        self.cut_off.store(status.is_cut_off, Ordering::Release);
        self.synchronized.store(status.is_synchronized, Ordering::Release);
        self.suspended.store(status.is_suspended, Ordering::Release);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.load(Ordering::Acquire)
    }

    /// Returns the number of requests that were denied.
    pub(crate) fn denials(&self) -> u64 {
        self.denials.load(Ordering::Relaxed)
    }

    /// Returns whether `role` has at least `level` on `resource`, without counting a denial.
    pub(crate) fn allows(&self, role: &Role, resource: Resource<'_>, level: AccessLevel) -> bool {
        match role {
            Role::Node(_) => true,
            Role::Admin(_) => level == AccessLevel::Read || !resource.is_node_table(),
            Role::Client(principal) => CACHED_INDEX.with_borrow_mut(|(cached_version, index)| {
                let version = self.version.load(Ordering::Acquire);
                if *cached_version != version {
                    *index = self.current.read().1.clone();
                    *cached_version = version;
                }
                index.allowed(principal, resource, level)
            }),
        }
    }

    /// Checks that `role` has at least `level` on `resource`. A denial is counted and logged.
    pub(crate) fn authorize(&self, role: &Role, resource: Resource<'_>, level: AccessLevel) -> Result<(), Failure> {
        let (Role::Client(name) | Role::Admin(name)) = role else { return Ok(()) };
        // An administrator's rights do not depend on the policy.
        if matches!(role, Role::Admin(_)) {
            let allowed = self.allows(role, resource, level).then_some(());
            return allowed.ok_or_else(|| self.deny(resource.describe_denial(name, level)));
        }
        self.check(|| match self.allows(role, resource, level) {
            true => Ok(()),
            false => Err(self.current.read().1.describe_denial(name, resource, level)),
        })
    }

    /// Returns the principal of a bearer token.
    pub(crate) fn authenticate_token(&self, token: &str, now: WallTime) -> Result<Role, Failure> {
        self.check(|| match self.policy().token(&hash_token(token), now) {
            Some(principal) => Ok(Role::Client(principal.into())),
            None => Err("the token is unknown, expired or revoked; create one with `quorate access token add`".into()),
        })
    }

    /// Returns an S3 access key.
    pub(crate) fn access_key(&self, id: &str, now: WallTime, mode: NodeMode) -> Result<SigningCredential, Failure> {
        self.check(|| {
            let missing = "the access key does not exist, has expired or was revoked; see `quorate access key list`";
            require_strength(self.current.read().0.access_key(id, now).ok_or(missing)?, mode)
        })
    }

    /// Returns an access key or a trust rule that can have sessions.
    pub(crate) fn session_parent(&self, id: &str, now: WallTime, mode: NodeMode) -> Result<SigningCredential, Failure> {
        self.check(|| {
            let missing = "the access key or trust rule of the session does not exist, has expired or was revoked";
            require_strength(self.current.read().0.session_parent(id, now).ok_or(missing)?, mode)
        })
    }

    /// Fails with a retryable error while the policy is suspended.
    pub(crate) fn require_policy(&self) -> Result<(), Failure> {
        self.check(|| Ok(()))
    }

    /// Runs a lookup in the policy, and turns its error message into a denial.
    pub(crate) fn check<T>(&self, lookup: impl FnOnce() -> Result<T, String>) -> Result<T, Failure> {
        // Read this first, so that a final denial is never based on the policy from before the synchronization.
        let is_synchronized = self.is_synchronized();
        if !is_synchronized && self.is_suspended() {
            let text = "this node has just started, so its access policy may be outdated; retry or use another node";
            return Err(Failure::new(FailureCode::Unreadable, text));
        }
        lookup().map_err(|reason| {
            if is_synchronized && !self.cut_off.load(Ordering::Acquire) {
                return self.deny(reason);
            }
            let text = format!(
                "this node is not in contact with a majority of the members, so its access policy may be outdated; \
                 retry or use another node; by that policy, {reason}"
            );
            Failure { code: FailureCode::Unreadable, ..self.deny(text) }
        })
    }

    /// Counts and logs a denial.
    #[cold]
    pub(crate) fn deny(&self, reason: String) -> Failure {
        self.denials.fetch_add(1, Ordering::Relaxed);
        if let Some(count) = self.denial_log.record() {
            tracing::warn!(count, latest = reason, "denied requests");
        }
        Failure::new(FailureCode::NotAllowed, reason)
    }
}

/// Refuses a weak key on a production node, which has one if its data directory is from a development cluster.
fn require_strength(credential: SigningCredential, mode: NodeMode) -> Result<SigningCredential, String> {
    if !mode.is_development() && AccessKey::check_strength(&credential.id, &credential.secret).is_err() {
        return Err("the access key is valid only in `quorate dev`; create one with `quorate access key add`".into());
    }
    Ok(credential)
}
