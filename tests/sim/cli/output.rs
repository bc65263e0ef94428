//! Results on standard output, progress on standard error.

use std::io::{self, Write as _};

/// Writes `bytes` to standard output in one piece and flushes it.
pub(crate) fn print(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    Ok(stdout.flush()?)
}

/// Writes a line to standard error. A failure is ignored because it cannot be reported anywhere.
pub(crate) fn note(message: &str) {
    writeln!(io::stderr(), "{message}").unwrap_or_default();
}
