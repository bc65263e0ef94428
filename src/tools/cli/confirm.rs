//! Confirmation prompts for irreversible actions.

use std::io::{self, BufRead as _};

use anyhow::bail;

/// Prompts for confirmation on the terminal. Returns `true` without a prompt if `yes` (the `--yes` flag) is set.
///
/// # Errors
/// Fails if a prompt is needed and standard input or standard error is not a terminal.
pub(super) fn confirm(prompt: &str, yes: bool) -> anyhow::Result<bool> {
    if yes {
        return Ok(true);
    }
    if !super::output::is_terminal(&io::stdin()) || !super::output::is_terminal(&io::stderr()) {
        bail!(
            "{prompt}; cannot prompt for confirmation without a terminal, so nothing was changed; pass --yes to \
             proceed"
        );
    }
    super::output::write_stderr(&format!("{prompt}. Continue? [y/N] "))?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(is_yes(&answer))
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_y_and_yes_confirm() {
        assert!(["y\n", "Yes\r\n", " YES "].into_iter().all(is_yes));
        assert!(!["", "\n", "n\n", "yep\n", "yy\n"].into_iter().any(is_yes));
    }
}
