//! Certificate renewal and revocation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_pki::authority::{LEAF_LIFETIME, LeafFiles, hosts_of};
use quorate_pki::{CertTime, Identity, Leaf, Role, pem, revocation};
use quorate_protocol::types::{NodeId, plural};

use super::files::{load_ca, write_leaf};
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
    let leaf = reissue(dir, name, &from, &[], lifetime.duration_or(LEAF_LIFETIME), now)?;
    let identity = leaf.identity();
    let path = identity.to_string().replace(&format!("spiffe://{}/", identity.cluster), "");
    let next = format!(
        "copy both files over the old ones; a node reloads them within a few seconds, or immediately on `systemctl \
         reload` (SIGHUP)\n      then revoke the old certificate: quorate access cert revoke {path} --keep {}",
        LeafFiles::new(dir, name)?.certificate.display()
    );
    write_leaf(&leaf, dir, name, true, &next)
}

/// Replaces a certificate with a new one that has the same identity, and `hosts` in addition to its own.
pub(crate) fn add_hosts(dir: &Path, name: &str, hosts: &[String], now: CertTime) -> anyhow::Result<()> {
    let from = LeafFiles::new(dir, name)?.certificate;
    reissue(dir, name, &from, hosts, LEAF_LIFETIME, now)?.replace(dir, name)?;
    Ok(())
}

/// Issues a certificate that has the identity and the hosts of the one in the file `from`, and `added_hosts`.
fn reissue(
    dir: &Path,
    name: &str,
    from: &Path,
    added_hosts: &[String],
    lifetime: Duration,
    now: CertTime,
) -> anyhow::Result<Leaf> {
    let certificates = pem::read_certificates(from)?;
    let [certificate, ..] = certificates.as_slice() else { bail!("{} contains no certificate", from.display()) };
    let error_context = || format!("cannot renew {}", from.display());
    let identity = Identity::from_certificate(certificate).with_context(error_context)?;
    let mut hosts = hosts_of(certificate).with_context(error_context)?;
    hosts.extend_from_slice(added_hosts);
    let authority = load_ca(dir)?;
    if identity.cluster != authority.cluster() {
        let theirs = identity.cluster;
        let ours = authority.cluster();
        bail!(
            "{} belongs to cluster {theirs}, but the CA in {} belongs to cluster {ours}; pass the directory of the \
             matching CA with --dir",
            from.display(),
            dir.display()
        );
    }
    Ok(authority.issue_for_hosts(name, identity.role, &hosts, lifetime, now)?)
}

/// Adds a certificate to the CA's revocation list.
pub(super) fn revoke(dir: &Path, file: &Path, now: CertTime) -> anyhow::Result<String> {
    let certificates = pem::read_certificates(file)?;
    let [certificate, ..] = certificates.as_slice() else { bail!("{} contains no certificate", file.display()) };
    let revoked = revocation::revoke(&load_ca(dir)?, dir, certificate, now)?;
    let state = if revoked.already_revoked { "was already revoked" } else { "is revoked" };
    Ok(format!(
        "the certificate of {} {state}, with its earlier ones\n\x20 list         {}  ({})\nnext: copy the list to \
         every node and set tls.crl in its quorate.toml; nodes close the sessions of revoked certificates within a \
         few seconds\n",
        revoked.identity,
        revoked.crl_path.display(),
        plural(revoked.count, "entry")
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
