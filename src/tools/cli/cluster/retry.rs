//! The retry loop of `quorate cluster create --wait`.

use std::time::{Duration, Instant};

use crate::exit_code::{CommandOutcome, is_broken_pipe};
use crate::output;

/// The pause between attempts. A node starts in about this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An error that waiting cannot fix.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct PermanentError(pub(super) anyhow::Error);

/// Repeats an idempotent command until it succeeds, fails with a [`PermanentError`], or fails after `wait` has passed.
pub(super) async fn retry_for(
    wait: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<CommandOutcome>,
) -> anyhow::Result<CommandOutcome> {
    let started = Instant::now();
    let mut reported = String::new();
    loop {
        match attempt().await {
            result if started.elapsed() >= wait => return result,
            // The command has printed the reason.
            Ok(CommandOutcome::Failed | CommandOutcome::Unconfirmed) => {}
            Err(error) if !error.is::<PermanentError>() && !is_broken_pipe(&error) => {
                let reason = output::error_text(&error);
                if reason != reported {
                    output::print_stderr(&format!("waiting: {reason}"));
                    reported = reason;
                }
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL.min(wait.saturating_sub(started.elapsed()))).await;
    }
}
