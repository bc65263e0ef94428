//! `quorate config init`: writes the files that each server and application of a cluster needs.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_client::REQUEST_TIMEOUT;
use quorate_config::Profile;
use quorate_config::profile::NODES_MAX;
use quorate_pki::authority::{hosts_of, random_node};
use quorate_pki::{CertTime, CredentialFiles, Identity, Role, pem};
use quorate_protocol::ring::{DEFAULT_WEIGHT, Member, Roster};
use quorate_protocol::types::HostPort;

use crate::cert::{WantedCertificate, copy, create_missing};
use crate::cluster::NameValue;
use crate::exit_code::UsageError;

/// The TCP port of each node's HTTPS listener.
const HTTPS_PORT: u16 = 7443;
/// The variable and the TCP port of the S3 API, and those of the DynamoDB API.
const AWS_APIS: [(&str, u16); 2] = [("QUORATE_S3_LISTEN", 7490), ("QUORATE_DYNAMODB_LISTEN", 7491)];

/// Write the certificates and settings for the servers and applications of a cluster.
///
/// The directory hosts/NAME receives the files for one server's /etc/quorate, or an application's certificate and
/// profile. Each server serves the HTTP API over TLS on port 7443. The CA and the administrator's profile are in certs.
///
/// To add a server or an application, repeat the command with all nodes. It keeps existing certificates and enabled
/// APIs, and replaces the other files, including the profiles of earlier applications. It contacts no node. Delete
/// hosts/NAME after you have removed a node from the cluster.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Name and control address of each node, as for `quorate cluster create`. A node with a host name listens on all
    /// of its IPv4 addresses.
    #[arg(required = true, value_name = "NAME=ADDR")]
    nodes: Vec<NameValue<HostPort>>,
    /// Name of the administrator. Default: the one that certs already has, or admin.
    #[arg(long, value_name = "NAME")]
    admin: Option<String>,
    /// Name of an application. May be repeated.
    #[arg(long = "client", value_name = "NAME")]
    clients: Vec<String>,
    /// Also serve the S3 API, over TLS on port 7490.
    #[arg(long)]
    s3: bool,
    /// Also serve the DynamoDB API, over TLS on port 7491.
    #[arg(long)]
    dynamodb: bool,
}

impl InitArgs {
    /// Writes the directories `certs` and `hosts` under `base`, and returns a report.
    pub(super) fn run(&self, base: &Path, now: CertTime) -> anyhow::Result<String> {
        let certs = base.join("certs");
        let admin = self.admin.clone().map_or_else(|| default_admin(&certs), Ok)?;
        let wanted = self.validate(&admin).map_err(|error| UsageError(error.to_string()))?;
        self.require_known_nodes(&base.join("hosts"))?;
        let mut report = create_missing(&certs, wanted, now)?;
        self.nodes.iter().try_for_each(|node| require_host(&certs, node))?;
        let hosts = entries(&base.join("hosts"))?;
        let earlier: String =
            hosts.iter().filter_map(|host| fs::read_to_string(host.join("quorate.env")).ok()).collect();
        let apis = AWS_APIS.into_iter().zip([self.s3, self.dynamodb]);
        let apis: Vec<_> =
            apis.filter(|((name, _), is_set)| *is_set || earlier.contains(name)).map(|entry| entry.0).collect();
        for NameValue { name, value: address } in &self.nodes {
            let target = base.join("hosts").join(name);
            copy(&certs, name, &target, "node", now)?;
            pem::replace(&target.join("quorate.env"), &self.environment(name, address, &apis))?;
            writeln!(report, "wrote {}, for /etc/quorate on {}", target.display(), address.host())?;
        }
        for name in &self.clients {
            let target = base.join("hosts").join(name);
            copy(&certs, name, &target, name, now)?;
            self.profile(&target, name).write(&target.join("client.toml"))?;
            writeln!(report, "wrote {}, for the application; it has no access until you grant it", target.display())?;
        }
        for path in hosts.iter().map(|host| host.join("client.toml")).filter(|path| path.exists()) {
            let earlier = Profile::load(&path)?;
            let Profile { nodes, http, .. } = self.profile(&certs, &admin);
            if earlier.nodes != nodes {
                Profile { nodes, http, ..earlier }.write(&path)?;
                writeln!(report, "updated the nodes in {}; copy it to the application", path.display())?;
            }
        }
        let profile = certs.join(format!("{admin}.toml"));
        self.profile(&certs, &admin).write(&profile)?;
        writeln!(report, "wrote {}, the administrator's --profile", profile.display())?;
        Ok(report)
    }

    /// Fails if `hosts` has a node that is not listed, because the seeds and profiles would lose it.
    fn require_known_nodes(&self, hosts: &Path) -> anyhow::Result<()> {
        let paths = entries(hosts)?;
        let known = paths.iter().filter(|path| path.join("quorate.env").exists());
        let known = known.filter_map(|path| path.file_name()?.to_str());
        let missing: Vec<_> = known.filter(|name| self.nodes.iter().all(|node| node.name != *name)).collect();
        let message = format!(
            "{} also has {}; list all nodes, or delete the directory of one that has left the cluster",
            hosts.display(),
            missing.join(", ")
        );
        if missing.is_empty() { Ok(()) } else { Err(UsageError(message).into()) }
    }

    /// Returns the certificates that the arguments ask for.
    fn validate<'a>(&'a self, admin: &'a str) -> anyhow::Result<Vec<WantedCertificate<'a>>> {
        let mut wanted = vec![WantedCertificate { name: admin, role: Role::admin(admin)?, hosts: vec![] }];
        let mut members = Vec::new();
        let mut hosts = BTreeSet::new();
        for NameValue { name, value: address } in &self.nodes {
            let host = address.host();
            ensure!(hosts.insert(host.clone()), "{host} is listed twice; each node needs a host of its own");
            let id = random_node()?;
            let address = address.clone();
            members.push(Member { id, name: name.clone(), zone: String::new(), weight: DEFAULT_WEIGHT, address });
            wanted.push(WantedCertificate { name, role: Role::Node(id), hosts: vec![host] });
        }
        // This rejects the nodes that `cluster create` would reject.
        Roster::new(members)?;
        for name in &self.clients {
            wanted.push(WantedCertificate { name, role: Role::client(name)?, hosts: vec![] });
        }
        let mut names = BTreeSet::from(["ca"]);
        for WantedCertificate { name, .. } in &wanted {
            ensure!(names.insert(*name), "two certificates would be named {name}; choose another name");
        }
        Ok(wanted)
    }

    fn seeds(&self) -> impl Iterator<Item = &HostPort> {
        self.nodes.iter().map(|node| &node.value).take(NODES_MAX)
    }

    /// Returns the variables with which a node overrides the packaged configuration file.
    fn environment(&self, name: &str, address: &HostPort, apis: &[(&str, u16)]) -> String {
        // On its own machine, a host name often resolves to a loopback address.
        let ip = address.ip().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let seeds: Vec<_> = self.seeds().map(HostPort::to_string).collect();
        let mut lines = vec![
            format!("QUORATE_NAME={name}"),
            format!("QUORATE_LISTEN={}", SocketAddr::new(ip, address.port())),
            format!("QUORATE_SEEDS={}", seeds.join(",")),
            format!("QUORATE_HTTP_DATA_LISTEN={}", SocketAddr::new(ip, HTTPS_PORT)),
        ];
        lines.extend(apis.iter().map(|(variable, port)| format!("{variable}={}", SocketAddr::new(ip, *port))));
        if address.ip().is_none() {
            lines.extend([format!("QUORATE_ADVERTISE={address}"), format!("QUORATE_HTTP_HOSTS={}", address.host())]);
        }
        lines.join("\n") + "\n"
    }

    /// Returns a profile for the certificate `name` in `directory`.
    fn profile(&self, directory: &Path, name: &str) -> Profile {
        Profile {
            nodes: self.seeds().cloned().collect(),
            tls: CredentialFiles::named(directory, name),
            read_quorum: None,
            write_quorum: None,
            timeout: REQUEST_TIMEOUT,
            http: self.seeds().map(|seed| format!("https://{}", seed.with_port(HTTPS_PORT))).collect(),
        }
    }
}

/// Returns the sorted paths in a directory, which need not exist.
fn entries(directory: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    match fs::read_dir(directory).and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        paths => paths.with_context(|| format!("cannot read {}", directory.display())),
    }
}

/// Returns the name of the only administrator in `certs`, or `admin` if there is none.
fn default_admin(certs: &Path) -> anyhow::Result<String> {
    let mut names = Vec::new();
    for path in entries(certs)?.iter().filter(|path| path.extension().is_some_and(|extension| extension == "crt")) {
        // The certificate of a CA has no identity.
        let identity =
            pem::read_certificates(path)?.first().and_then(|certificate| Identity::from_certificate(certificate).ok());
        if identity.is_some_and(|identity| matches!(identity.role, Role::Admin(_))) {
            names.extend(path.file_stem().map(|stem| stem.to_string_lossy().into_owned()));
        }
    }
    if names.len() > 1 {
        let names = names.join(", ");
        return Err(UsageError(format!("{} has the administrators {names}; pass --admin", certs.display())).into());
    }
    Ok(names.pop().unwrap_or_else(|| "admin".to_owned()))
}

/// Fails if the certificate of `node` does not name its host, because HTTPS clients would reject it.
fn require_host(certs: &Path, NameValue { name, value: address }: &NameValue<HostPort>) -> anyhow::Result<()> {
    let path = CredentialFiles::named(certs, name).certificate;
    let hosts = pem::read_certificates(&path)?.first().map(hosts_of).transpose()?.unwrap_or_default();
    let host = address.host();
    let others = hosts.iter().flat_map(|other| [" --host '", other, "'"]).collect::<String>();
    ensure!(
        hosts.iter().any(|other| other.eq_ignore_ascii_case(&host)),
        "{} is not valid for {host}; reissue it with `quorate cert node {name} --force --host {host}{others}`, and \
         repeat this command",
        path.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_config::ServerConfig;
    use quorate_pki::Credentials;

    use super::*;

    fn init(base: &Path, nodes: &str) -> anyhow::Result<String> {
        let nodes = nodes.split(' ').map(|node| node.parse().unwrap()).collect();
        InitArgs { nodes, admin: Some("alice".to_owned()), clients: vec!["app".to_owned()], s3: true, dynamodb: false }
            .run(base, CertTime::now())
    }

    #[test]
    fn files_load_for_each_kind_of_address_and_hold_only_their_own_key() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), "n1=10.0.0.1:7400 n2=[2001:db8::2]:7400 n3=kv3.example.org:7500").unwrap();
        let packaged = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/quorate.toml"));
        for (name, listen) in [("n1", "10.0.0.1:7400"), ("n2", "[2001:db8::2]:7400"), ("n3", "0.0.0.0:7500")] {
            let host = dir.path().join("hosts").join(name);
            let text = fs::read_to_string(host.join("quorate.env")).unwrap();
            let loaded = ServerConfig::load(Some(packaged), crate::config::parse_env_file(&text).unwrap());
            assert_eq!(loaded.unwrap().config.listen.to_string(), listen);
            Credentials::load_at(&CredentialFiles::named(&host, "node"), CertTime::now()).unwrap();
            assert_eq!(fs::read_dir(&host).unwrap().count(), 5);
            assert_eq!(fs::read_to_string(host.join(".gitignore")).unwrap(), "*\n");
        }
        fs::rename(dir.path().join("hosts/app"), dir.path().join("moved")).unwrap();
        let profile = Profile::load(&dir.path().join("moved/client.toml")).unwrap();
        Credentials::load_at(&profile.tls, CertTime::now()).unwrap();
        assert_eq!(profile.http[1], "https://[2001:db8::2]:7443");
    }

    #[test]
    fn repeated_init_keeps_keys_and_refuses_conflicts() {
        let dir = tempfile::tempdir().unwrap();
        for nodes in ["N1=a:1", "app=a:1", "ca=a:1", "n1=a:1 n1=b:1", "n1=a:1 n2=a:2", "../n1=a:1"] {
            assert!(init(dir.path(), nodes).unwrap_err().is::<UsageError>(), "{nodes}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let key = || fs::read(dir.path().join("hosts/n1/node.key")).unwrap();
        init(dir.path(), "n1=a:1").unwrap();
        let before = key();
        init(dir.path(), "n1=a:1 n2=b:1").unwrap();
        assert_eq!(key(), before);
        assert!(init(dir.path(), "n3=c:1").unwrap_err().to_string().contains("also has n1, n2"));
        let nodes = ["n2=b:1", "n1=a:1"].map(|node| node.parse().unwrap()).to_vec();
        let args = InitArgs { nodes, admin: None, clients: Vec::new(), s3: false, dynamodb: true };
        let report = args.run(dir.path(), CertTime::now()).unwrap();
        assert!(report.contains("alice.toml") && !report.contains("created"), "{report}");
        assert_eq!(Profile::load(&dir.path().join("hosts/app/client.toml")).unwrap().http[0], "https://b:7443");
        let variables = fs::read_to_string(dir.path().join("hosts/n1/quorate.env")).unwrap();
        assert!(AWS_APIS.iter().all(|(name, port)| variables.contains(&format!("{name}=0.0.0.0:{port}"))));
        assert!(init(dir.path(), "n1=c:1 n2=b:1").unwrap_err().to_string().contains("cert node n1 --force --host c"));
    }
}
