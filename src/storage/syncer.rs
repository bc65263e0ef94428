//! The syncer: one fsync for everything that was committed since the last.
//!
//! A shard does not wait for the disk. It commits, asks for a sequence number to become durable and goes on; the
//! syncer's fsync covers whatever all shards committed before it began (group commit: under load the groups grow by
//! themselves, because the next one gathers while the disk is busy). Then each shard is told the number up to which
//! its commits are safe, and releases the replies that waited for it.
//!
//! ```text
//!   sync       asked > synced  -> fsync -> durable(n) to every shard
//!   interval   every interval, when something was committed -> fsync -> durable(n)
//!   os         only for the little that has to be safe all the same: hints that are to be removed elsewhere
//! ```
//!
//! A failure of an fsync, or of a commit anywhere, is told to every shard once, and the syncer ends. It is never
//! retried: see `database`.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate_protocol::types::Durability;

use crate::database::Database;
use crate::sync_queue::SyncAction;

/// The syncer's thread.
#[derive(Debug)]
pub(crate) struct Syncer {
    database: Arc<Database>,
    thread: Option<JoinHandle<()>>,
}

impl Syncer {
    pub(crate) fn spawn(
        database: Arc<Database>,
        durability: Durability,
        interval: Duration,
    ) -> Result<Self, std::io::Error> {
        let thread_database = Arc::clone(&database);
        let interval = interval.max(INTERVAL_MIN);
        let run = move || run(&thread_database, durability, interval);
        let thread = thread::Builder::new().name("fsync".to_owned()).spawn(run)?;
        Ok(Self { database, thread: Some(thread) })
    }

    /// Ends the thread, after the fsync that is under way.
    pub(crate) fn stop(&mut self) {
        self.database.sync_queue().stop();
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the syncer does not panic");
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(database: &Database, durability: Durability, interval: Duration) {
    let sync_queue = database.sync_queue();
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
    let message = database.check_failure().err().map(|failed| failed.0).unwrap_or_default();
    tracing::error!(%message, "the disk failed; this node commits nothing more");
    for shard in sync_queue.shards() {
        (shard.failed)(&message);
    }
}

/// A shorter interval is a busy loop; who wants less loss wants `sync`.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
