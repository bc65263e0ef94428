//! Administrative actions in progress, which become entries of the node's audit log.

use std::sync::Arc;

use quorate_pki::Role;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Failure, FailureCode};
use quorate_report::audit::AuditRole;
pub use quorate_report::audit::{AuditEvent, AuditOutcome};

use crate::AuditSink;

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
    sink: Arc<dyn AuditSink>,
    /// The fields that the entries of all actions share.
    event: AuditEvent,
    actions: Vec<Action>,
    time: WallTime,
}

impl PendingActions {
    /// Starts the actions that `role` requested from the address `source`.
    pub fn start(sink: Arc<dyn AuditSink>, role: &Role, source: String, actions: Vec<Action>) -> Self {
        let mut pending = Self::local(sink, actions);
        (pending.event.role, pending.event.principal) = match role {
            Role::Admin(name) => (AuditRole::Admin, name.to_string()),
            Role::Client(name) => (AuditRole::Client, name.to_string()),
            Role::Node(node) => (AuditRole::Node, node.to_string()),
        };
        pending.event.source = source;
        pending
    }

    /// Starts actions that an operator took on the node's machine.
    pub fn local(sink: Arc<dyn AuditSink>, actions: Vec<Action>) -> Self {
        let event = AuditEvent {
            role: AuditRole::Local,
            // The name is not valid in a certificate, so no client can have it.
            principal: "(local)".to_owned(),
            source: "-".to_owned(),
            action: String::new(),
            target: String::new(),
            outcome: AuditOutcome::Unknown,
            reason: None,
        };
        Self { time: sink.audit_time(), sink, event, actions }
    }

    /// Records the actions with their outcome.
    pub fn finish(mut self, outcome: AuditOutcome, reason: Option<&'static str>) {
        self.event.outcome = outcome;
        self.event.reason = reason.map(str::to_owned);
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
            self.sink.audit(self.time, AuditEvent { action: name.to_owned(), target, ..self.event.clone() });
        }
    }
}
