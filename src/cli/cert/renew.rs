//! Certificate renewal and revocation.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use quorate_pki::authority::{LEAF_LIFETIME, LeafFiles, hosts_of};
use quorate_pki::{CertTime, Identity, Role, pem, revocation};
use quorate_protocol::types::NodeId;

use super::files::{load_authority, write_leaf};
use super::lifetime::ValidityArgs;

/// Replaces a certificate with a new one that has the same identity and hosts.
pub(super) fn renew(
    dir: &Path,
    name: &str,
    from: Option<PathBuf>,
    lifetime: &ValidityArgs,
    now: CertTime,
) -> anyhow::Result<String> {
    let from = match from {
        Some(from) => from,
        None => LeafFiles::new(dir, name)?.certificate,
    };
    let certificates = pem::read_certificates(&from)?;
    let [certificate, ..] = certificates.as_slice() else { bail!("{} has no certificate", from.display()) };
    let error_context = || format!("{} cannot be renewed", from.display());
    let identity = Identity::from_certificate(certificate).with_context(error_context)?;
    let hosts = hosts_of(certificate).with_context(error_context)?;
    let authority = load_authority(dir)?;
    if identity.cluster != authority.cluster() {
        let (theirs, ours) = (identity.cluster, authority.cluster());
        bail!(
            "{} is of cluster {theirs}, but the authority in {} of {ours}; use the directory of its authority",
            from.display(),
            dir.display()
        );
    }
    let leaf = authority.issue_for_hosts(name, identity.role, &hosts, lifetime.duration_or(LEAF_LIFETIME), now)?;
    let next = "bring both files to where the old ones are in use; a node takes them within a few seconds, or at once \
                on `systemctl reload` (SIGHUP)";
    write_leaf(&leaf, dir, name, true, next)
}

/// Adds a certificate to the CA's revocation list.
pub(super) fn revoke(dir: &Path, file: &Path, now: CertTime) -> anyhow::Result<String> {
    let certificates = pem::read_certificates(file)?;
    let [certificate, ..] = certificates.as_slice() else { bail!("{} has no certificate", file.display()) };
    let revoked = revocation::revoke(&load_authority(dir)?, dir, certificate, now)?;
    let state = if revoked.already_revoked { "was revoked already" } else { "is revoked" };
    Ok(format!(
        "the certificate of {} {state}\n\
         \x20 list         {}  ({} on it)\n\
         next: bring the list to every node, as crl under [tls] in its quorate.toml; nodes end the sessions of whoever \
         is on it within a few seconds\n",
        revoked.identity,
        revoked.crl_path.display(),
        revoked.count,
    ))
}

/// Returns the node ID in the existing certificate `name`, so that overwriting the file keeps the node's identity.
pub(super) fn existing_node_id(dir: &Path, name: &str) -> anyhow::Result<Option<NodeId>> {
    let path = LeafFiles::new(dir, name)?.certificate;
    if !path.exists() {
        return Ok(None);
    }
    let certificates = pem::read_certificates(&path)?;
    let identity = certificates.first().map(Identity::from_certificate).transpose()?;
    Ok(identity.and_then(|identity| match identity.role {
        Role::Node(node) => Some(node),
        Role::Client(_) | Role::Admin(_) => None,
    }))
}
