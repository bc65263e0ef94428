//! `quorate config init`: writes the files that each server and application of a cluster needs.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::iter;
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

use super::extra_hosts::{ExtraHosts, S3_DOMAIN_VARIABLE};
use crate::cert::{WantedCertificate, add_hosts, copy, create_missing};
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
/// To add a server, an application or a host name, repeat the command with all nodes. It keeps the enabled APIs, the
/// host names and the certificates, but renews a node's certificate that lacks one of the names. It replaces the other
/// files, including the profiles of earlier applications. It contacts no node. Delete hosts/NAME after you have removed
/// a node from the cluster.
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
    /// Further DNS name or IP address at which HTTPS clients reach every node, such as that of a load balancer; may be
    /// repeated. {name} is replaced by the node's name. Later runs read the earlier values from certs/hosts.txt.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Also serve the S3 API, over TLS on port 7490.
    #[arg(long)]
    s3: bool,
    /// DNS name of the S3 endpoint, for virtual-hosted requests. Sets s3.domain, and adds DOMAIN and '*.DOMAIN' to the
    /// certificates. Implies --s3. Default: that of the previous run.
    #[arg(long, value_name = "DOMAIN")]
    s3_domain: Option<String>,
    /// Also serve the DynamoDB API, over TLS on port 7491.
    #[arg(long)]
    dynamodb: bool,
}

impl InitArgs {
    /// Writes the directories `certs` and `hosts` under `base`, and returns a report.
    pub(super) fn run(&self, base: &Path, now: CertTime) -> anyhow::Result<String> {
        let certs = base.join("certs");
        let admin = self.admin.clone().map_or_else(|| default_admin(&certs), Ok)?;
        let hosts = entries(&base.join("hosts"))?;
        let earlier: String =
            hosts.iter().filter_map(|host| fs::read_to_string(host.join("quorate.env")).ok()).collect();
        let earlier_domain = earlier.lines().find_map(|line| line.strip_prefix(S3_DOMAIN_VARIABLE)?.strip_prefix('='));
        let extra = ExtraHosts::load(&certs, &self.hosts, self.s3_domain.as_deref().or(earlier_domain))?;
        let wanted = self.validate(&admin, &extra).map_err(|error| UsageError(error.to_string()))?;
        self.require_known_nodes(&base.join("hosts"))?;
        let mut report = create_missing(&certs, wanted, now)?;
        self.nodes.iter().try_for_each(|node| require_host(&certs, node))?;
        for node in &self.nodes {
            report += &add_missing_hosts(&certs, &node.name, &extra, now)?;
        }
        extra.save()?;
        let apis = AWS_APIS.into_iter().zip([self.s3 || extra.s3_domain().is_some(), self.dynamodb]);
        let apis: Vec<_> =
            apis.filter(|((name, _), is_set)| *is_set || earlier.contains(name)).map(|entry| entry.0).collect();
        for NameValue { name, value: address } in &self.nodes {
            let target = base.join("hosts").join(name);
            copy(&certs, name, &target, "node", now)?;
            pem::replace(&target.join("quorate.env"), &self.environment(name, address, &apis, &extra)?)?;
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
    fn validate<'a>(&'a self, admin: &'a str, extra: &ExtraHosts) -> anyhow::Result<Vec<WantedCertificate<'a>>> {
        let mut wanted = vec![WantedCertificate { name: admin, role: Role::admin(admin)?, hosts: vec![] }];
        let mut members = Vec::new();
        let mut hosts = BTreeSet::new();
        for NameValue { name, value: address } in &self.nodes {
            let host = address.host();
            ensure!(hosts.insert(host.clone()), "{host} is listed twice; each node needs a host of its own");
            let id = random_node()?;
            let address = address.clone();
            members.push(Member { id, name: name.clone(), zone: String::new(), weight: DEFAULT_WEIGHT, address });
            let all_hosts = iter::once(host).chain(extra.for_certificate(name)?).collect();
            wanted.push(WantedCertificate { name, role: Role::Node(id), hosts: all_hosts });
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
    fn environment(
        &self,
        name: &str,
        address: &HostPort,
        apis: &[(&str, u16)],
        extra: &ExtraHosts,
    ) -> anyhow::Result<String> {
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
        lines.extend(extra.s3_domain().map(|domain| format!("{S3_DOMAIN_VARIABLE}={domain}")));
        let mut http_hosts = extra.for_http(name)?;
        if address.ip().is_none() {
            lines.push(format!("QUORATE_ADVERTISE={address}"));
            http_hosts.insert(address.host());
        }
        if !http_hosts.is_empty() {
            lines.push(format!("QUORATE_HTTP_HOSTS={}", http_hosts.into_iter().collect::<Vec<_>>().join(",")));
        }
        Ok(lines.join("\n") + "\n")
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

fn read_hosts(certificate: &Path) -> anyhow::Result<Vec<String>> {
    Ok(pem::read_certificates(certificate)?.first().map(hosts_of).transpose()?.unwrap_or_default())
}

/// Renews the certificate of `node` if it lacks one of the extra hosts, and returns a line for the report.
fn add_missing_hosts(certs: &Path, node: &str, extra: &ExtraHosts, now: CertTime) -> anyhow::Result<String> {
    let path = CredentialFiles::named(certs, node).certificate;
    let present = read_hosts(&path)?;
    let is_missing = |host: &String| !present.iter().any(|other| other.eq_ignore_ascii_case(host));
    let missing: Vec<_> = extra.for_certificate(node)?.into_iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(String::new());
    }
    let change = format!("{} to {}", missing.join(", "), path.display());
    add_hosts(certs, node, &missing, now).with_context(|| format!("cannot add {change}"))?;
    Ok(format!("added {change}, with a new key; install the files of {node}, and restart it\n"))
}

/// Fails if the certificate of `node` does not name its host, because HTTPS clients would reject it.
fn require_host(certs: &Path, NameValue { name, value: address }: &NameValue<HostPort>) -> anyhow::Result<()> {
    let path = CredentialFiles::named(certs, name).certificate;
    let hosts = read_hosts(&path)?;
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
    use clap::Parser;
    use quorate_config::ServerConfig;
    use quorate_pki::Credentials;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        init: InitArgs,
    }

    fn run(base: &Path, line: &str) -> anyhow::Result<String> {
        TestCli::try_parse_from(iter::once("init").chain(line.split(' ')))?.init.run(base, CertTime::now())
    }

    fn init(base: &Path, nodes: &str) -> anyhow::Result<String> {
        run(base, &format!("{nodes} --admin alice --client app --s3"))
    }

    /// Loads the configuration that `node` has once its files are installed.
    fn installed_config(base: &Path, node: &str) -> ServerConfig {
        let packaged = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/quorate.toml"));
        let text = fs::read_to_string(base.join(format!("hosts/{node}/quorate.env"))).unwrap();
        ServerConfig::load(Some(packaged), crate::config::parse_env_file(&text).unwrap()).unwrap().config
    }

    fn installed_hosts(base: &Path, node: &str) -> String {
        read_hosts(&base.join(format!("hosts/{node}/node.crt"))).unwrap().join(" ")
    }

    #[test]
    fn extra_hosts_reach_certificates_settings_and_later_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let hosts = "--host LB.test --host lb.test --host {name}.test --host 2001:db8:0::1 --host *.kv.test";
        run(dir.path(), &format!("n1=n1.test:1 {hosts} --s3-domain S3.test --client app")).unwrap();
        let report = run(dir.path(), "n1=n1.test:1 n2=10.0.0.2:1").unwrap();
        assert!(!report.contains("added"), "{report}");
        assert_eq!(installed_hosts(dir.path(), "n1"), "n1.test *.kv.test *.s3.test 2001:db8::1 lb.test s3.test");
        let expected = "10.0.0.2 *.kv.test *.s3.test 2001:db8::1 lb.test n2.test s3.test";
        assert_eq!(installed_hosts(dir.path(), "n2"), expected);
        assert!(read_hosts(&dir.path().join("certs/app.crt")).unwrap().is_empty());
        for node in ["n1", "n2"] {
            let config = installed_config(dir.path(), node);
            assert_eq!(config.http.hosts.join(" "), format!("lb.test {node}.test"));
            assert_eq!(config.s3.unwrap().domain.as_deref(), Some("s3.test"));
        }
    }

    #[test]
    fn later_host_renews_a_certificate_once_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let identity = || {
            let files = CredentialFiles::named(&dir.path().join("hosts/n1"), "node");
            Credentials::load_at(&files, CertTime::now()).unwrap().identity().clone()
        };
        let key = || fs::read(dir.path().join("certs/n1.key")).unwrap();
        run(dir.path(), "n1=a:1 --host old.test").unwrap();
        let before = identity();
        let report = run(dir.path(), "n1=a:1 --host new.test").unwrap();
        assert!(report.contains("added new.test to "), "{report}");
        assert_eq!(installed_hosts(dir.path(), "n1"), "a old.test new.test");
        assert_eq!(identity(), before);
        let renewed = key();
        run(dir.path(), "n1=a:1 --host NEW.test").unwrap();
        // A wrong address of a node is found before any certificate changes.
        run(dir.path(), "n1=b:1 --host other.test").unwrap_err();
        assert_eq!(key(), renewed);
        assert_eq!(fs::read_to_string(dir.path().join("certs/hosts.txt")).unwrap(), "new.test\nold.test\n");
    }

    #[test]
    fn invalid_extra_hosts_are_refused_before_any_file_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let too_many: Vec<_> = (0..33).map(|number| format!("--host h{number}")).collect();
        let too_many = too_many.join(" ");
        for (flags, expected) in [
            ("--host lb.test:443", "invalid host"),
            ("--host https://lb.test", "invalid host"),
            ("--host a.test,b.test", "invalid host"),
            ("--host 10.0.0.256", "invalid host"),
            ("--host {node}.test", "invalid host"),
            ("--host=", "invalid host"),
            ("--s3-domain *.s3.test", "invalid S3 domain"),
            ("--s3-domain 10.0.0.9", "invalid S3 domain"),
            (too_many.as_str(), "the limit is 32"),
        ] {
            let error = run(dir.path(), &format!("n1=a:1 {flags}")).unwrap_err();
            assert!(error.is::<UsageError>() && error.to_string().contains(expected), "{flags}: {error}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        run(dir.path(), "n1=a:1").unwrap();
        fs::write(dir.path().join("certs/hosts.txt"), "lb.test:443\n").unwrap();
        assert!(run(dir.path(), "n1=a:1").unwrap_err().to_string().ends_with("hosts.txt"));
    }

    #[test]
    fn files_load_for_each_kind_of_address_and_hold_only_their_own_key() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), "n1=10.0.0.1:7400 n2=[2001:db8::2]:7400 n3=kv3.example.org:7500").unwrap();
        for (name, listen) in [("n1", "10.0.0.1:7400"), ("n2", "[2001:db8::2]:7400"), ("n3", "0.0.0.0:7500")] {
            let host = dir.path().join("hosts").join(name);
            assert_eq!(installed_config(dir.path(), name).listen.to_string(), listen);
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
        let report = run(dir.path(), "n2=b:1 n1=a:1 --dynamodb").unwrap();
        assert!(report.contains("alice.toml") && !report.contains("created"), "{report}");
        assert_eq!(Profile::load(&dir.path().join("hosts/app/client.toml")).unwrap().http[0], "https://b:7443");
        let variables = fs::read_to_string(dir.path().join("hosts/n1/quorate.env")).unwrap();
        assert!(AWS_APIS.iter().all(|(name, port)| variables.contains(&format!("{name}=0.0.0.0:{port}"))));
        assert!(init(dir.path(), "n1=c:1 n2=b:1").unwrap_err().to_string().contains("cert node n1 --force --host c"));
    }
}
