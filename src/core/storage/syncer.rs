//! The fsync thread, which implements group commit.
//!
//! A shard never waits for an fsync. It commits, requests durability for a sequence number and continues. One fsync
//! covers everything that any shard committed before it started. Groups grow naturally under load, because commits
//! accumulate while the disk is busy. Each shard then receives the durable sequence number and releases the replies
//! that waited for it.
//!
//! ```text
//!   sync       requested > synced                           -> fsync -> durable(n) to every shard
//!   interval   like os, and also once per interval if anything was committed
//!   os         like sync, but requested only for Paxos votes and rare events such as the delivery of a hint
//! ```
//!
//! A failed fsync or commit is reported to every shard once, and the thread exits. The fsync is never retried; see
//! `database`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::types::Durability;

use crate::database::Database;
use crate::sync_queue::SyncAction;
use crate::threads::StorageThread;

/// Starts the thread that fsyncs the write-ahead log for all shards. It stops after any fsync in progress.
pub(crate) fn spawn(database: Arc<Database>, durability: Durability, interval: Duration) -> io::Result<StorageThread> {
    let shared = Arc::clone(&database);
    let run = move || run(&shared, durability, interval.max(INTERVAL_MIN));
    StorageThread::spawn("fsync", run, move || database.sync_queue.stop())
}

fn run(database: &Database, durability: Durability, interval: Duration) {
    let sync_queue = &database.sync_queue;
    loop {
        match sync_queue.wait_for_action(|| database.committed(), durability, interval) {
            SyncAction::Stop => return,
            SyncAction::Fail => break,
            SyncAction::Sync => match database.sync() {
                Ok(covered) => {
                    sync_queue.set_synced(covered);
                    for shard in sync_queue.shards() {
                        (shard.durable)(covered);
                    }
                }
                Err(_) => break,
            },
        }
    }
    let message = database.check_failure().err().map_or_default(|failed| failed.0);
    tracing::error!(%message, "the disk failed; this node accepts no more writes");
    for shard in sync_queue.shards() {
        (shard.failed)(&message);
    }
}

/// Minimum fsync interval. A shorter one would be a busy loop; use `sync` durability instead.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
