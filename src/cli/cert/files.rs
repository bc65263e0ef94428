//! Loads the CA from the certificate directory and writes issued certificates to it.

use std::path::Path;

use anyhow::Context;
use quorate_pki::Leaf;
use quorate_pki::authority::Authority;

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
