//! The name of a backup on the command line, and the meaning of `latest`.

use std::str::FromStr;

use anyhow::bail;
use quorate_backup::{BackupId, BackupManifest, Defect, Defects, Repository};
use quorate_protocol::types::plural;

use super::{no_backup, require_intact};
use crate::output;

/// A backup as it is named on the command line.
#[derive(Debug, Clone, Copy)]
pub(super) enum BackupName {
    Latest,
    Id(BackupId),
}

impl FromStr for BackupName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "latest" { Ok(Self::Latest) } else { text.parse().map(Self::Id) }
    }
}

impl BackupName {
    /// Returns the ID. `latest` is refused if the newest backup is unusable, or is empty although another has data.
    pub(super) async fn resolve(self, repository: &Repository) -> anyhow::Result<BackupId> {
        if let Self::Id(id) = self {
            return Ok(id);
        }
        let mut defects = Defects::default();
        let latest = repository.latest(&mut defects).await?;
        require_certain("`latest`", &defects, |_| true)?;
        let latest = latest.ok_or_else(|| no_backup(repository))?;
        if latest.total().items == 0 {
            require_no_data(repository, &latest).await?;
        }
        Ok(latest.id)
    }
}

/// Fails if a backup that `selector` could have chosen is unusable. Only warns about the other such manifests.
pub(super) fn require_certain(
    selector: &str,
    defects: &Defects,
    is_candidate: impl Fn(BackupId) -> bool,
) -> anyhow::Result<()> {
    // The manifest of another repository is authentic, so it is certainly not a candidate.
    if defects.files().any(|(_, defect, ids)| defect != Defect::Foreign && ids.iter().copied().any(&is_candidate)) {
        let remedy = "try again, pass an ID that `quorate backup list` shows, or give up the backup with `quorate \
                      backup prune --remove`";
        return require_intact(defects, &format!("{selector} may mean a backup that is unusable"), remedy);
    }
    if !defects.is_empty() {
        output::print_stderr(format!("warning: {selector} ignores these files:\n{defects}").trim_end());
    }
    Ok(())
}

/// Fails if any backup has data. The schedule backs up a new cluster before its operator has restored the lost one.
async fn require_no_data(repository: &Repository, empty: &BackupManifest) -> anyhow::Result<()> {
    let mut defects = Defects::default();
    let backups = repository.backups(&mut defects).await?;
    let Some(other) = backups.iter().rfind(|backup| backup.total().items > 0) else {
        return require_certain("`latest`", &defects, |_| true);
    };
    bail!(
        "the latest backup, {} of cluster {:.8}, has no items or objects, but backup {} of cluster {:.8} has {}; \
         nothing was changed; pass the ID of the one that you mean",
        empty.id,
        empty.cluster,
        other.id,
        other.cluster,
        plural(other.total().items, "item"),
    )
}
