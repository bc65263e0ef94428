//! Changes of table settings that arrive over HTTP. They take the same path as those from the control port.

use std::sync::Arc;
use std::time::Duration;

use quorate_pki::Role;
use quorate_protocol::ring::Tables;
use quorate_protocol::wire::{Failure, FailureCode, TableChange};
use tokio::sync::{mpsc, oneshot};

use crate::audit::{AuditOutcome, Auditor, PendingActions, table_action};
use crate::cluster::command::{COMMAND_QUEUE_MAX, ControlCommand};

/// The retry delay suggested when the control queue is busy. Most commands take an fsync.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Applies `change` on the control thread, and records it in the audit log. Returns the settings of all tables.
pub(super) async fn change(
    auditor: &Arc<Auditor>,
    commands: &mpsc::Sender<ControlCommand>,
    principal: &Role,
    source: String,
    change: TableChange,
) -> Result<Tables, Failure> {
    let audit =
        PendingActions::start(auditor.clone(), principal, source, vec![table_action(&change.name, change.settings)]);
    let result = submit(commands, principal, change).await;
    match &result {
        Ok(_) => audit.finish(AuditOutcome::Ok, None),
        Err(failure) => audit.fail(failure),
    }
    result
}

async fn submit(
    commands: &mpsc::Sender<ControlCommand>,
    principal: &Role,
    change: TableChange,
) -> Result<Tables, Failure> {
    // The other half of the queue stays free for members and administrators.
    if commands.capacity() < COMMAND_QUEUE_MAX / 2 {
        return Err(Failure::overloaded("the node's control queue is busy; retry later".to_owned(), RETRY_AFTER));
    }
    let stopping = || Failure::new(FailureCode::Stopping, "this node is shutting down");
    let (reply_tx, reply_rx) = oneshot::channel();
    let command = ControlCommand::ChangeTable(principal.clone(), change, reply_tx);
    commands.send(command).await.map_err(|_| stopping())?;
    reply_rx.await.map_err(|_| stopping())?
}
