//! The further names and addresses at which HTTPS clients reach the nodes, such as those of a load balancer.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorate_pki::authority::parse_host;
use quorate_pki::{AuthorityError, pem, text};

use crate::cert::hosts_for_node;
use crate::exit_code::UsageError;

/// The file next to the certificates that lists the values of `--host` of all runs, one per line.
const FILE: &str = "hosts.txt";
/// The maximum number of values. Every handshake carries the certificate, which stays below 10 KiB even if all names
/// have the greatest length.
const HOSTS_MAX: usize = 32;
/// The variable of the setting `s3.domain`.
pub(super) const S3_DOMAIN_VARIABLE: &str = "QUORATE_S3_DOMAIN";

/// The hosts that every node gets, from this run and from earlier ones.
#[derive(Debug)]
pub(super) struct ExtraHosts {
    path: PathBuf,
    /// The values of `--host`, in which `{name}` stands for the name of a node.
    templates: BTreeSet<String>,
    s3_domain: Option<String>,
}

impl ExtraHosts {
    /// Combines the arguments with the hosts that are saved in the directory `certs`.
    pub(super) fn load(certs: &Path, hosts: &[String], s3_domain: Option<&str>) -> anyhow::Result<Self> {
        let path = certs.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let saved: Vec<_> = text::decode_lossy(&bytes).split_whitespace().map(String::from).collect();
        hosts_for_node(&saved, "n1").with_context(|| format!("invalid {}", path.display()))?;
        let templates: BTreeSet<_> = saved.iter().chain(hosts).map(|host| host.to_ascii_lowercase()).collect();
        if templates.len() > HOSTS_MAX {
            let reason = format!(
                "there would be {} hosts, but the limit is {HOSTS_MAX}; use a wildcard, or remove some from {}",
                templates.len(),
                path.display()
            );
            return Err(UsageError::for_argument("--host", &reason).into());
        }
        Ok(Self { path, templates, s3_domain: s3_domain.map(parse_s3_domain).transpose()? })
    }

    /// Saves the values of `--host` for later runs.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        if !self.templates.is_empty() {
            let lines: String = self.templates.iter().flat_map(|host| [host.as_str(), "\n"]).collect();
            pem::replace(&self.path, &lines)?;
        }
        Ok(())
    }

    pub(super) fn s3_domain(&self) -> Option<&str> {
        self.s3_domain.as_deref()
    }

    /// Returns the hosts that the certificate of `node` needs.
    pub(super) fn for_certificate(&self, node: &str) -> Result<BTreeSet<String>, AuthorityError> {
        let domain = self.s3_domain.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]);
        Ok(hosts_for_node(&self.templates, node)?.into_iter().chain(domain).collect())
    }

    /// Returns the names for the setting `http.hosts` of `node`, which takes no wildcard and needs no IP address.
    pub(super) fn for_http(&self, node: &str) -> Result<BTreeSet<String>, AuthorityError> {
        let is_name = |host: &String| !host.starts_with('*') && host.parse::<IpAddr>().is_err();
        Ok(hosts_for_node(&self.templates, node)?.into_iter().filter(is_name).collect())
    }
}

fn parse_s3_domain(domain: &str) -> Result<String, UsageError> {
    // Only a DNS name without a wildcard is valid below another wildcard.
    match parse_host(&format!("*.{domain}")) {
        Ok(_) => Ok(domain.to_ascii_lowercase()),
        Err(_) => Err(UsageError(format!(
            "invalid S3 domain {domain:?}; pass --s3-domain with a DNS name such as s3.example.org, without a port or \
             a wildcard"
        ))),
    }
}
