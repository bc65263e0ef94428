//! Creates a client from a profile, and the async runtime on which commands run.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use quorate_client::{Client, ClientError, ClientOptions};
use quorate_config::profile::PROFILE_PATH;
use quorate_config::{PROFILE_VARIABLE, Profile};
use quorate_pki::{CertTime, Credentials, Role};
use quorate_protocol::wire::{Failure, FailureCode};
use tracing_subscriber::EnvFilter;

/// The environment variable that sets the log filter of client commands, as in `QUORATE_LOG=debug`.
const LOG_VARIABLE: &str = "QUORATE_LOG";

/// The helper through which CLI commands connect to a cluster. It takes node addresses and credentials from the
/// `--profile` file or the default client profile.
#[derive(Debug)]
pub(crate) struct Connector {
    profile: Option<PathBuf>,
}

impl Connector {
    pub(super) const fn new(profile: Option<PathBuf>) -> Self {
        Self { profile }
    }

    /// Returns the arguments that make a child `quorate` process use the same client configuration file as this
    /// process.
    pub(super) fn arguments(&self) -> Vec<OsString> {
        let named = self.profile.iter().flat_map(|profile| ["--profile".into(), profile.clone().into_os_string()]);
        named.collect()
    }

    /// Returns true if neither `--profile` nor the environment names a profile.
    pub(super) fn is_default(&self) -> bool {
        self.profile.is_none() && std::env::var_os(PROFILE_VARIABLE).is_none()
    }

    /// Returns the administrator's connector if this one falls back to the profile of `quorate dev`.
    pub(super) fn dev_admin(&self) -> Option<Self> {
        let profile = Path::new(PROFILE_PATH).with_file_name("admin.toml");
        // The discovery refuses a directory that another user controls.
        (self.is_default() && profile.exists() && Profile::discover(None).is_ok()).then(|| Self::new(Some(profile)))
    }

    /// Loads the client configuration file.
    pub(super) fn profile(&self) -> anyhow::Result<Profile> {
        Ok(Profile::discover(self.profile.as_deref())?)
    }

    /// Loads the client configuration file and its certificate, and returns the connection options. `timeout` overrides
    /// the timeout in the file.
    pub(super) fn options(&self, timeout: Option<Duration>) -> anyhow::Result<ClientOptions> {
        let profile = self.profile()?;
        let credentials = Credentials::load_at(&profile.tls, CertTime::now())
            .context("cannot load the certificate of the client profile")?;
        let mut options = ClientOptions::new(profile.nodes, credentials);
        options.timeouts.request = timeout.unwrap_or(profile.timeout);
        options.quorums.read = profile.read_quorum;
        options.quorums.write = profile.write_quorum;
        Ok(options)
    }

    /// Like [`Self::with_client`], for a command that needs the profile of an administrator.
    pub(super) fn with_admin_client<T>(
        &self,
        work: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let dev_admin = self.dev_admin();
        let connector = dev_admin.as_ref().unwrap_or(self);
        if !matches!(connector.options(None)?.credentials.identity().role, Role::Admin(_)) {
            let text = "this command needs the profile of an administrator, such as --profile certs/admin.toml";
            return Err(ClientError::Local(Failure::new(FailureCode::NotAllowed, text)).into());
        }
        connector.with_client(None, work)
    }

    /// Runs [`with_client`] to completion, with the options of the client profile.
    pub(super) fn with_client<T>(
        &self,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        block_on(with_client(self.options(timeout)?, work))
    }

    /// Like [`Self::with_client`], for a command that reads all data, and must yield to other clients.
    pub(super) fn with_background_client<T>(
        &self,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        block_on(with_client(ClientOptions { background_reads: true, ..self.options(timeout)? }, work))
    }
}

/// Connects a client, runs `work` with it, and closes the connections.
pub(super) async fn with_client<T>(
    options: ClientOptions,
    work: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let client = Client::connect(options).await?;
    let result = work(&client).await;
    client.close().await;
    result
}

/// Initializes logging and runs a command's future on a single-threaded runtime.
pub(super) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut result = None;
    run_to_completion(Box::pin(async { result = Some(work.await) }))?;
    result.expect("the future has completed")
}

/// The part of [`block_on`] that is not generic, so that the scheduler is not compiled again for each command.
fn run_to_completion(work: LocalBoxFuture<'_, ()>) -> anyhow::Result<()> {
    let filter = EnvFilter::builder().with_env_var(LOG_VARIABLE).with_default_directive(tracing::Level::ERROR.into());
    super::log::init_client(filter.from_env_lossy());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the async runtime")?.block_on(work);
    Ok(())
}
