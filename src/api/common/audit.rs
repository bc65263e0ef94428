//! Administrative actions in progress, which become entries of the node's audit log.

use std::sync::Arc;

use quorate_pki::Role;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Failure, FailureCode};
use quorate_report::audit::AuditRole;
pub use quorate_report::audit::{AuditEvent, AuditOutcome};

use crate::Backend;

/// An administrative action, as the node derives it from a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Action {
    /// The name of the action, such as `table.drop`.
    pub name: &'static str,
    /// The object and the arguments of the action.
    pub target: String,
}

impl Action {
    /// Creates an action.
    pub fn new(name: &'static str, target: impl Into<String>) -> Self {
        Self { name, target: target.into() }
    }
}

/// The actions of a request in progress. They are recorded on drop, with an unknown outcome unless one was set, so a
/// client cannot avoid an entry by disconnecting.
#[derive(Debug)]
pub struct PendingActions {
    backend: Arc<dyn Backend>,
    role: AuditRole,
    principal: String,
    source: String,
    actions: Vec<Action>,
    time: WallTime,
    outcome: AuditOutcome,
    reason: Option<&'static str>,
}

impl PendingActions {
    /// Starts the actions that `role` requested from the address `source`.
    pub fn start(backend: Arc<dyn Backend>, role: &Role, source: String, actions: Vec<Action>) -> Self {
        let mut pending = Self::local(backend, actions);
        (pending.role, pending.principal) = match role {
            Role::Admin(name) => (AuditRole::Admin, name.to_string()),
            Role::Client(name) => (AuditRole::Client, name.to_string()),
            Role::Node(node) => (AuditRole::Node, node.to_string()),
        };
        pending.source = source;
        pending
    }

    /// Starts actions that an operator took on the node's machine.
    pub fn local(backend: Arc<dyn Backend>, actions: Vec<Action>) -> Self {
        Self {
            time: backend.now(),
            backend,
            role: AuditRole::Local,
            // The name is not valid in a certificate, so no client can have it.
            principal: "(local)".to_owned(),
            source: "-".to_owned(),
            actions,
            outcome: AuditOutcome::Unknown,
            reason: None,
        }
    }

    /// Records the actions with their outcome.
    pub fn finish(mut self, outcome: AuditOutcome, reason: Option<&'static str>) {
        self.outcome = outcome;
        self.reason = reason;
    }

    /// Records nothing, for a request that had nothing to do. Many tools create their bucket before every upload.
    pub fn discard(mut self) {
        self.actions.clear();
    }

    /// Records the actions of a request that ended with `failure`. Its message may quote the request, and is left out.
    pub fn fail(self, failure: &Failure) {
        match failure.code {
            FailureCode::NotAllowed => self.finish(AuditOutcome::Denied, None),
            code if code.may_have_applied() => self.finish(AuditOutcome::Unknown, Some(code.as_str())),
            code => self.finish(AuditOutcome::Failed, Some(code.as_str())),
        }
    }
}

impl Drop for PendingActions {
    fn drop(&mut self) {
        for Action { name, target } in self.actions.drain(..) {
            let event = AuditEvent {
                principal: self.principal.clone(),
                role: self.role,
                source: self.source.clone(),
                action: name.to_owned(),
                target,
                outcome: self.outcome,
                reason: self.reason.map(str::to_owned),
            };
            self.backend.audit(self.time, event);
        }
    }
}
