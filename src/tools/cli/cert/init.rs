//! `quorate cert init`: creates all certificates of a cluster in one repeatable command, which needs no shell.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_pki::authority::{
    AUTHORITY_LIFETIME, CERTIFICATE_FILE, LEAF_LIFETIME, parse_host, random_cluster, random_node,
};
use quorate_pki::{Authority, AuthorityError, CertTime, CredentialFiles, Credentials, Role};

use super::files::load_ca;

/// The name of the administrator's certificate, which `quorate cluster` uses by default.
const ADMIN: &str = "admin";

/// Create a CA, an administrator named admin and node certificates, unless they exist.
///
/// The command is safe to repeat: existing certificates are validated and never changed.
#[derive(Debug, Args)]
pub(super) struct InitArgs {
    /// Names of the nodes, such as n1 n2 n3.
    #[arg(required = true, value_name = "NAME")]
    nodes: Vec<String>,
    /// DNS name or IP address at which HTTPS clients reach each new node; may be repeated. {name} is replaced by the
    /// node's name.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
}

impl InitArgs {
    /// Creates the missing certificates in `dir`, and returns a report with one line per certificate.
    pub(super) fn run(&self, dir: &Path, now: CertTime) -> anyhow::Result<String> {
        let mut wanted = vec![WantedCertificate { name: ADMIN, role: Role::admin(ADMIN)?, hosts: Vec::new() }];
        for name in &self.nodes {
            let hosts = hosts_for_node(&self.hosts, name)?;
            wanted.push(WantedCertificate { name, role: Role::Node(random_node()?), hosts });
        }
        create_missing(dir, wanted, now)
    }
}

/// Validates the values of `--host`, and replaces `{name}` in them by the name of a node.
pub(crate) fn hosts_for_node<'a>(
    templates: impl IntoIterator<Item = &'a String>,
    node: &str,
) -> Result<Vec<String>, AuthorityError> {
    templates.into_iter().map(|host| parse_host(&host.replace("{name}", node))).collect()
}

/// A certificate to issue unless its file exists.
pub(crate) struct WantedCertificate<'a> {
    pub(crate) name: &'a str,
    pub(crate) role: Role,
    pub(crate) hosts: Vec<String>,
}

/// Creates the CA and the certificates that `dir` lacks, and returns a report with one line per certificate.
pub(crate) fn create_missing(dir: &Path, wanted: Vec<WantedCertificate<'_>>, now: CertTime) -> anyhow::Result<String> {
    let exists = |name: &str| CredentialFiles::named(dir, name).certificate.exists();
    let ca = dir.join(CERTIFICATE_FILE);
    let mut report = String::new();
    // A new CA would not match existing certificates. Validating those reports the missing file.
    if !ca.exists() && !wanted.iter().any(|certificate| exists(certificate.name)) {
        Authority::generate(random_cluster()?, AUTHORITY_LIFETIME, now)?.write(dir)?;
        writeln!(report, "created {}", ca.display())?;
    }
    for WantedCertificate { name, role, hosts } in wanted {
        let files = CredentialFiles::named(dir, name);
        let path = files.certificate.display();
        if exists(name) {
            let credentials = Credentials::load_at(&files, now).with_context(|| format!("cannot keep {path}"))?;
            let found = &credentials.identity().role;
            let same_kind = std::mem::discriminant(found) == std::mem::discriminant(&role);
            ensure!(same_kind, "{path} is the certificate of {found}; choose another name or directory");
            writeln!(report, "kept {path}")?;
        } else {
            load_ca(dir)?.issue_for_hosts(name, role, &hosts, LEAF_LIFETIME, now)?.write(dir, name)?;
            writeln!(report, "created {path}")?;
        }
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn repeated_init_adds_nodes_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let init = |names: &str| {
            let nodes = names.split(' ').map(String::from).collect();
            InitArgs { nodes, hosts: vec!["{name}.example.org".to_owned()] }.run(dir.path(), CertTime::now())
        };
        let keys = || ["ca.key", "admin.key", "n1.key"].map(|file| fs::read(dir.path().join(file)).unwrap());
        assert_eq!(init("n1").unwrap().matches("created ").count(), 3);
        let before = keys();
        assert_eq!(init("n1 n2").unwrap().matches("created ").count(), 1);
        for name in ["admin", "ca", "../n3"] {
            assert!(init(name).is_err(), "{name}");
        }
        assert_eq!(keys(), before);
        fs::remove_file(dir.path().join("ca.key")).unwrap();
        init("n1 n2").unwrap();
        fs::remove_file(dir.path().join("ca.crt")).unwrap();
        assert!(init("n1").is_err() && !dir.path().join("ca.crt").exists());
    }
}
