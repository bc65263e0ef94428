//! Loads the CA from the certificate directory, writes issued certificates to it, and copies them from it.

use std::fs;
use std::path::Path;

use anyhow::Context;
use quorate_pki::authority::{Authority, CERTIFICATE_FILE, LeafFiles};
use quorate_pki::revocation::CRL_FILE;
use quorate_pki::{CertTime, CredentialFiles, Credentials, Leaf, pem, text};

pub(super) fn load_ca(dir: &Path) -> anyhow::Result<Authority> {
    Authority::load(dir)
        .with_context(|| format!("cannot load a CA from {}; create one with `quorate cert ca`", dir.display()))
}

pub(super) fn write_leaf(leaf: &Leaf, dir: &Path, name: &str, force: bool, next_step: &str) -> anyhow::Result<String> {
    let files = match force {
        true => leaf.replace(dir, name)?,
        false => leaf.write(dir, name)?,
    };
    Ok(format!(
        "issued a certificate for {}\n\x20 identity     {}\n\x20 certificate  {}\n\x20 key          {}  (mode \
         0600)\n\x20 valid until  {}\nnext: {next_step}\n",
        leaf.identity().role,
        leaf.identity(),
        files.certificate.display(),
        files.key.display(),
        leaf.validity().not_after,
    ))
}

/// Copies the files that the holder of the certificate `name` needs from `dir` to `target`. The copies of the
/// certificate and the key get the base name `copy_name`.
pub(crate) fn copy(dir: &Path, name: &str, target: &Path, copy_name: &str, now: CertTime) -> anyhow::Result<String> {
    let copies = LeafFiles::new(target, copy_name)?;
    let files = CredentialFiles::named(dir, name);
    // This also refuses the CA's own key, because its certificate has no role.
    Credentials::load_at(&files, now)?;
    let read = |path: &Path| {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        anyhow::Ok(text::decode_lossy(&bytes).into_owned())
    };
    pem::replace_pair((&copies.certificate, &read(&files.certificate)?), (&copies.key, &read(&files.key)?))?;
    pem::replace(&target.join(CERTIFICATE_FILE), &read(&files.ca)?)?;
    if fs::exists(dir.join(CRL_FILE))? {
        pem::replace(&target.join(CRL_FILE), &read(&dir.join(CRL_FILE))?)?;
    }
    Ok(format!("copied the files of {name} to {}\n", target.display()))
}
