//! Arguments for administrative commands: the administrator's credentials and the member to contact.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use quorate_client::{AdminClient, ClientOptions};
use quorate_pki::{Credentials, Role};
use quorate_protocol::types::HostPort;

use crate::connection::Connector;
use crate::request::parse_timeout;

/// The arguments that locate an administrator's credentials: three files, or a directory and a certificate name.
#[derive(Debug, Args)]
pub(super) struct AdminArgs {
    /// Certificate of the administrator.
    #[arg(long, value_name = "FILE", requires_all = ["key", "ca"])]
    certificate: Option<PathBuf>,
    /// Private key of the administrator.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// CA certificate of the cluster.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    ca: Option<PathBuf>,
    /// Directory with NAME.crt, NAME.key and ca.crt. Default: ./certs.
    #[arg(long, value_name = "DIR", conflicts_with = "certificate")]
    admin_dir: Option<PathBuf>,
    /// Name of the administrator's certificate in --admin-dir. Default: admin.
    #[arg(long, value_name = "NAME", conflicts_with = "certificate")]
    admin: Option<String>,
}

impl AdminArgs {
    /// Formats the administrator's credential flags for reuse in a suggested command line, each preceded by a space.
    pub(super) fn flags(&self) -> String {
        let paths =
            [("certificate", &self.certificate), ("key", &self.key), ("ca", &self.ca), ("admin-dir", &self.admin_dir)];
        let paths =
            paths.into_iter().filter_map(|(flag, path)| Some(format!(" --{flag} {}", path.as_ref()?.display())));
        paths.chain(self.admin.iter().map(|name| format!(" --admin {name}"))).collect()
    }

    /// Loads the administrator's certificate, key and CA.
    pub(super) fn credentials(&self) -> anyhow::Result<Credentials> {
        let dir = self.admin_dir.clone().unwrap_or_else(|| "./certs".into());
        let admin = self.admin.as_deref().unwrap_or("admin");
        let file = |name: &str, extension: &str| dir.join(format!("{name}.{extension}"));
        let certificate = self.certificate.clone().unwrap_or_else(|| file(admin, "crt"));
        let key = self.key.clone().unwrap_or_else(|| file(admin, "key"));
        let ca = self.ca.clone().unwrap_or_else(|| file("ca", "crt"));
        Credentials::load(&certificate, &key, &ca).context(
            "cannot load an administrator certificate; pass --admin-dir DIR --admin NAME, or --certificate, --key \
             and --ca; issue one with `quorate cert admin NAME`",
        )
    }
}

/// The arguments for connecting to a cluster member as an administrator.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Control address of any member. Default: the nodes in the profile.
    #[arg(long, value_name = "ADDR")]
    member: Option<HostPort>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Timeout for each request, such as 5s.
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

impl MemberArgs {
    /// Returns a `quorate cluster progress` command line to suggest to the user. It repeats the connection and
    /// credential flags of the current command.
    pub(super) fn progress_command(&self, connector: &Connector) -> String {
        let mut words = vec![progress_command(connector)];
        words.extend(self.member.as_ref().map(|member| format!("--member {member}")));
        words.join(" ") + &self.admin.flags()
    }

    /// Like [`Self::resolve`], but also uses a client certificate in the profile, for commands that grants can permit.
    pub(crate) fn resolve_any_role(&self, connector: &Connector) -> anyhow::Result<ClientOptions> {
        match connector.options(None) {
            Ok(profile) if self.admin.flags().is_empty() => Ok(self.options(profile.nodes, profile.credentials)),
            _ => self.resolve(connector),
        }
    }

    /// Returns the node addresses, credentials and timeout for connecting as an administrator. An administrator
    /// certificate in the client profile is used only if no certificate flag was given.
    pub(crate) fn resolve(&self, connector: &Connector) -> anyhow::Result<ClientOptions> {
        // `--member` may name a node of another cluster than the development cluster.
        let dev_admin = connector.dev_admin().filter(|_| self.member.is_none());
        let profile = dev_admin.as_ref().unwrap_or(connector).options(None);
        if let Ok(profile) = &profile
            && self.admin.flags().is_empty()
            && matches!(profile.credentials.identity().role, Role::Admin(_))
        {
            return Ok(self.options(profile.nodes.clone(), profile.credentials.clone()));
        }
        let nodes = match self.member {
            // The certificate in `./certs` must not replace a profile that was named but cannot be loaded.
            Some(_) if connector.is_default() || !self.admin.flags().is_empty() => Vec::new(),
            Some(_) => profile?.nodes,
            None => profile.context("no member to contact; pass --member ADDR or a --profile")?.nodes,
        };
        Ok(self.options(nodes, self.admin.credentials()?))
    }

    /// Returns the options for connecting to `--member`, or else to the nodes in the profile.
    fn options(&self, profile_nodes: Vec<HostPort>, credentials: Credentials) -> ClientOptions {
        let nodes = self.member.clone().map_or(profile_nodes, |member| vec![member]);
        let mut options = ClientOptions::new(nodes, credentials);
        options.timeouts.request = self.timeout;
        options
    }
}

/// Returns an administrative connection to the first node in `options` that is a working member.
pub(crate) async fn dial_any(options: &ClientOptions) -> anyhow::Result<AdminClient> {
    let control = AdminClient::connect_any(&options.credentials, &options.nodes, options.timeouts.request).await;
    control.context("cannot reach any member")
}

/// Returns the `cluster progress` command line that uses the connector's profile.
pub(super) fn progress_command(connector: &Connector) -> String {
    let mut words = vec!["quorate cluster progress".to_owned()];
    words.extend(connector.arguments().iter().map(|word| word.to_string_lossy().into_owned()));
    words.join(" ")
}
