//! `quorate cert show`: describes certificates and revocation lists.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_pki::summary::{CertificateSummary, summarize_certificate, summarize_crl};
use quorate_pki::{CertTime, pem};

use super::lifetime::DAY;

/// Describes the given certificate files, or all in `dir` if there are none. Fails if one expires within `within`.
pub(super) fn show(dir: &Path, files: Vec<PathBuf>, within: Option<Duration>, now: CertTime) -> anyhow::Result<String> {
    let files = if files.is_empty() { list_files(dir)? } else { files };
    let mut report = String::new();
    let mut expiring = Vec::new();
    for file in &files {
        if file.extension().is_some_and(|extension| extension == "crl") {
            for list in pem::read_revocation_lists(file)? {
                let list = summarize_crl(&list)
                    .with_context(|| format!("cannot parse the revocation list {}", file.display()))?;
                writeln!(report, "{}", file.display())?;
                writeln!(report, "  issued by    {}", list.issuer)?;
                writeln!(report, "  issued at    {}, number {}", list.issued_at, list.number)?;
                for (serial, since) in &list.revoked {
                    writeln!(report, "  revoked      serial {serial} since {since}")?;
                }
            }
            continue;
        }
        for certificate in pem::read_certificates(file)? {
            let summary = summarize_certificate(&certificate)
                .with_context(|| format!("cannot parse the certificate {}", file.display()))?;
            write_certificate(&mut report, file, &summary, now)?;
            let not_after = summary.validity.not_after;
            if within.is_some_and(|within| not_after < now.after(within)) {
                expiring.push(format!("{} at {not_after}", file.display()));
            }
        }
    }
    match (expiring.is_empty(), within) {
        (false, Some(within)) => {
            bail!(
                "{report}certificates expiring within {}: {}",
                humantime::format_duration(within),
                expiring.join(", ")
            )
        }
        _ => Ok(report),
    }
}

fn write_certificate(
    report: &mut String,
    file: &Path,
    summary: &CertificateSummary,
    now: CertTime,
) -> std::fmt::Result {
    let validity = summary.validity;
    writeln!(report, "{}", file.display())?;
    writeln!(report, "  identity     {}", summary.uri)?;
    writeln!(report, "  usage        {}", summary.purposes.join(", "))?;
    writeln!(report, "  issued by    {}", summary.issuer)?;
    writeln!(report, "  serial       {}", summary.serial)?;
    if !summary.hosts.is_empty() {
        writeln!(report, "  hosts        {}", summary.hosts.join(", "))?;
    }
    let remaining = validity.not_after.as_unix().checked_sub(now.as_unix());
    let remaining = match remaining {
        None => "EXPIRED".to_owned(),
        Some(_) if now < validity.not_before => "not valid yet".to_owned(),
        Some(seconds) if seconds < 2 * DAY.as_secs() => format!("{} h left", seconds / 3600),
        Some(seconds) => format!("{} days left", seconds / DAY.as_secs()),
    };
    writeln!(report, "  valid        {} to {}  ({remaining})", validity.not_before, validity.not_after)
}

/// Returns the certificates and revocation lists in a directory, with the CA's files first.
fn list_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let read = std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let mut files = Vec::new();
    for entry in read {
        let path = entry.with_context(|| format!("cannot list {}", dir.display()))?.path();
        let is_relevant = path.extension().is_some_and(|extension| extension == "crt" || extension == "crl");
        if is_relevant {
            files.push(path);
        }
    }
    if files.is_empty() {
        bail!("no certificates found in {}; create a CA with `quorate cert ca`", dir.display());
    }
    let is_leaf = |path: &PathBuf| path.file_stem().is_none_or(|stem| stem != "ca");
    files.sort_by_key(|path| (is_leaf(path), path.clone()));
    Ok(files)
}
