//! `quorate backup run`: the step that a timer executes once a minute.
//!
//! It keeps no state of its own. The cluster knows the interval, and the repository its last backup. The cluster's
//! record of that backup does not count, because any reader can write one.

use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use clap::Args;
use quorate_backup::Defects;
use quorate_client::Client;
use quorate_protocol::types::WallTime;

use super::{BackupArgs, DepthArgs, LimitArgs, PruneArgs, RetentionArgs};
use crate::{output, units};

/// The time by which a backup may be early. Without it, each period would be a tick of the timer too long.
const SLACK: Duration = Duration::from_secs(30);
const DAY_MS: u64 = 86_400_000;

/// Create a backup if one is due, and prune once a day.
///
/// Run this command every minute. A backup is due once the last one in the repository is as old as the cluster setting
/// `backup_interval`, or is corrupt. The command prunes after the first backup of a day (in UTC), and after a backup
/// that has failed, in case the repository is full. It prints the output of `create` and of `prune`.
#[derive(Debug, Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    depth: DepthArgs,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Time to wait before exiting if the backup has failed, so that the timer does not repeat it every minute.
    #[arg(long, default_value = "5m", value_name = "TIME", value_parser = quorate_config::parse_duration)]
    failure_delay: Duration,
}

impl RunArgs {
    pub(super) async fn run(&self, args: &BackupArgs, client: &Client) -> anyhow::Result<()> {
        let repository = args.open().await?;
        let cluster = client.view().cluster.to_string();
        let latest = async || {
            let latest = repository.latest(&mut Defects::default()).await?;
            anyhow::Ok(latest.filter(|backup| backup.cluster == cluster).map(|backup| (backup.id, backup.started)))
        };
        let last = latest().await?;
        let (record, interval) = client.backup_schedule(&repository.location().to_string()).await?;
        let is_corrupt =
            record.is_some_and(|record| record.quality.is_corrupt && record.id.parse().ok() == last.map(|(id, _)| id));
        if !is_corrupt && last.is_some_and(|(_, started)| !is_due(started, interval, client.now())) {
            // A line every minute would fill the log.
            if stdout().is_terminal() {
                output::print_stderr(&format!("no backup is due; the interval is {}", units::age(interval)));
            }
            return Ok(());
        }
        let created = args.create(client, &self.limits, self.depth.get()).await;
        // `create` also returns an error after it has committed a backup that is not a snapshot or lacks items.
        let is_committed = created.is_ok() || latest().await.is_ok_and(|current| current != last);
        let today = client.now().as_millis() / DAY_MS;
        if is_committed && last.is_some_and(|(_, started)| started.as_millis() / DAY_MS == today) {
            return created;
        }
        let pruned = args.prune(&PruneArgs { retention: self.retention, remove: Vec::new(), dry_run: false }).await;
        let Err(error) = created else { return pruned };
        if let Err(error) = pruned {
            output::print_stderr(&format!("warning: failed to prune: {error:#}"));
        }
        if !is_committed && !self.failure_delay.is_zero() {
            let delay = humantime::format_duration(self.failure_delay);
            output::print_stderr(&format!("warning: exiting in {delay}, because the backup has failed: {error:#}"));
            tokio::time::sleep(self.failure_delay).await;
        }
        Err(error)
    }
}

fn is_due(last: WallTime, interval: Duration, now: WallTime) -> bool {
    // A time in the future counts too, or one wrong clock would stop the schedule.
    Duration::from_millis(now.as_millis().abs_diff(last.as_millis())) >= interval.saturating_sub(SLACK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_near_the_interval_and_after_a_misdated_one() {
        let is_due_at =
            |now| is_due(WallTime::from_millis(DAY_MS), Duration::from_mins(15), WallTime::from_millis(now));
        assert_eq!([DAY_MS + 869_000, DAY_MS + 870_000, 0].map(is_due_at), [false, true, true]);
    }
}
