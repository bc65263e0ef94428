//! `quorate cluster settings` and `quorate cluster set`, and the settings that `create` and `enable-formats` store.

use std::str::FromStr;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use quorate_client::AdminClient;
use quorate_config::ByteSize;
use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::settings::{ClusterSettings, Consequence, Setting, SettingValues, SettingsChange};
use quorate_protocol::types::WallTime;
use quorate_report::cell::{TableCell, TableColumn};
use quorate_report::findings::Placement;
use quorate_report::member_status::MemberStatus;
use quorate_report::settings::{ComparedSetting, compare};
use serde_json::{Value as Json, json};

use super::CreatePlan;
use super::admin::MemberArgs;
use super::retry::PermanentError;
use crate::cli::access::session;
use crate::cli::connection::Connector;
use crate::cli::exit_code::{CommandOutcome, UsageError};
use crate::cli::output::{self, Colors};
use crate::cli::text_table::TextTable;

/// Show the cluster settings, and the node settings that should agree.
///
/// The source of a value is cluster if `quorate cluster set` has stored it, node if it comes from the configuration of
/// nodes, and otherwise default. If the members differ, each value is listed with its members.
#[derive(Debug, Args)]
pub(super) struct SettingsArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Change cluster settings, without a restart.
///
/// A change that weakens a guarantee is refused without the flag that names its consequence. A stored value overrides
/// the configuration of every node. This needs format level 2.
#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// Setting and its value, or default: `read_quorum=3`, `write_quorum=3`, `value_bytes_max=4MiB` or
    /// `purge_after=6h`.
    #[arg(required = true, value_name = "NAME=VALUE")]
    settings: Vec<Assignment>,
    #[command(flatten)]
    consequences: ConsequenceArgs,
    #[command(flatten)]
    member: MemberArgs,
}

/// The flags that accept the consequences of a change.
#[derive(Debug, Args)]
pub(super) struct ConsequenceArgs {
    /// Allow a quorum below a majority. Strict reads can then miss acknowledged writes and return deleted values.
    #[arg(long)]
    allow_stale_reads: bool,
    /// Allow a lower value size limit. Larger stored values stay readable, but cannot be updated or restored.
    #[arg(long)]
    allow_oversized_values: bool,
    /// Allow a shorter time for tombstones. A retry after that time can write its value again, even after a delete.
    #[arg(long)]
    allow_repeated_writes: bool,
}

impl ConsequenceArgs {
    pub(super) fn allowed(&self) -> Vec<Consequence> {
        let flags = [
            (self.allow_stale_reads, Consequence::StaleReads),
            (self.allow_oversized_values, Consequence::OversizedValues),
            (self.allow_repeated_writes, Consequence::RepeatedWrites),
        ];
        flags.into_iter().filter_map(|(is_set, it)| is_set.then_some(it)).collect()
    }
}

/// A `NAME=VALUE` argument that names a cluster setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Assignment {
    setting: Setting,
    /// `None` selects the default.
    value: Option<u64>,
}

impl FromStr for Assignment {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (name, value) = text.split_once('=').context("expected NAME=VALUE")?;
        let setting: Setting = name.parse()?;
        let value = (value != "default").then(|| parse_value(setting, value)).transpose()?;
        Ok(Self { setting, value })
    }
}

/// Parses a value of `setting`, and checks its range.
pub(in crate::cli) fn parse_value(setting: Setting, text: &str) -> anyhow::Result<u64> {
    let value = match setting {
        Setting::ReadQuorum | Setting::WriteQuorum => text.parse().context("expected a number of replicas")?,
        Setting::ValueBytesMax => text.parse::<ByteSize>()?.as_bytes(),
        Setting::PurgeAfter => humantime::parse_duration(text)?.as_millis().try_into().unwrap_or(u64::MAX),
    };
    Ok(setting.validate(value)?)
}

/// Returns the values that `assignments` give in a cluster with this replication factor.
pub(super) fn resolve(assignments: &[Assignment], replicas: u8) -> Result<SettingValues, UsageError> {
    let mut values = SettingValues::new();
    for &Assignment { setting, value } in assignments {
        if values.insert(setting, value.unwrap_or_else(|| setting.default_value(replicas))).is_some() {
            return Err(UsageError(format!("{setting} is given twice")));
        }
    }
    Ok(values)
}

fn describe(values: &SettingValues) -> String {
    values.iter().map(|(setting, value)| format!("{setting}={}", setting.format(*value))).collect::<Vec<_>>().join(" ")
}

impl SettingsArgs {
    pub(super) fn run(self, connector: &Connector) -> anyhow::Result<CommandOutcome> {
        let (stored, members) = session::run(self.member, connector, async |session| {
            Ok((session.settings().values(), session.statuses().await?))
        })?;
        for (name, _) in members.iter().filter(|(_, status)| status.settings.is_none()) {
            output::print_stderr(&format!(
                "warning: {name} runs quorate 0.2, which reports only durability and purge_after"
            ));
        }
        let reported = || members.iter().filter_map(|(_, status)| status.settings.as_ref());
        let is_configured = |setting: Setting| reported().any(|it| it.configured.contains_key(&setting));
        let source = |compared: &ComparedSetting| match compared.name.parse::<Setting>() {
            Ok(setting) if stored.contains_key(&setting) => "cluster",
            Ok(setting) if !is_configured(setting) => "default",
            _ => "node",
        };
        let settings = compare(members.iter().map(|(name, status)| (name.as_str(), status)));
        if self.json {
            let entries = settings.iter().map(|setting| {
                let value = setting.nodes.keys().next().filter(|_| !setting.differs());
                (setting.name.clone(), json!({ "value": value, "source": source(setting), "nodes": setting.nodes }))
            });
            output::print_json(&Json::Object(entries.collect()))?;
        } else {
            let columns = ["SETTING", "SOURCE", "VALUE"].map(|header| TableColumn::text(header, 0));
            let row = |it: &ComparedSetting| [it.name.clone(), source(it).to_owned(), it.to_string()];
            let rows = settings.iter().map(|setting| row(setting).map(TableCell::new).to_vec()).collect();
            let (lines, _) = TextTable::new(&columns, rows).render(None, Colors::for_stdout());
            output::print((lines.join("\n") + "\n").as_bytes())?;
        }
        Ok(CommandOutcome::Success)
    }
}

impl SetArgs {
    pub(super) fn run(self, connector: &Connector) -> anyhow::Result<CommandOutcome> {
        let allowed = self.consequences.allowed();
        session::run(self.member, connector, async |session| {
            let values = resolve(&self.settings, session.replicas())?;
            // The member that receives the change knows only its own configuration.
            for (name, status) in session.statuses().await? {
                let Some(reported) = status.settings else { continue };
                let effective = session.settings().effective(session.replicas(), &reported.configured);
                let checked = effective.check_change(&values, &allowed);
                checked.with_context(|| format!("cannot change the settings of {name}; nothing was changed"))?;
            }
            let settings = session.settings().change(&values, session.now())?;
            session.apply_settings(&SettingsChange { settings, allowed }).await?;
            let stored = session.settings().values();
            ensure!(
                values.iter().all(|(setting, value)| stored.get(setting) == Some(value)),
                "the settings were changed concurrently; check `quorate cluster settings` and retry"
            );
            output::print(format!("set {}\n", describe(&values)).as_bytes())?;
            Ok(session::confirmed_outcome(session))
        })
    }
}

/// The settings that a cluster stores when it reaches format level 2: those that the administrator has given, and
/// those that the members have in their configurations.
#[derive(Debug)]
pub(super) struct InitialSettings {
    values: SettingValues,
}

impl InitialSettings {
    /// Checks the `given` settings, and those that the `members` of `cluster` have only in their configurations.
    pub(super) async fn for_upgrade(
        members: &[AdminClient],
        cluster: &ClusterMetadata,
        given: &[Assignment],
        allowed: &[Consequence],
    ) -> anyhow::Result<Self> {
        let replicas = cluster.layout().parameters().replicas;
        let given = resolve(given, replicas)?;
        Self::check(cluster.settings(), replicas, &configurations(members).await?, given, allowed)
    }

    /// Checks the settings of a new cluster at `level`, or those of a repeated command against the `existing` cluster.
    pub(super) async fn for_create(
        plan: &CreatePlan,
        members: &[AdminClient],
        level: FormatLevel,
        existing: Option<&ClusterMetadata>,
    ) -> anyhow::Result<Self> {
        let configurations = configurations(members).await?;
        let checked = Self::check_create(plan, &configurations, level, existing);
        Ok(checked.context("invalid cluster settings; nothing was changed").map_err(PermanentError)?)
    }

    fn check_create(
        plan: &CreatePlan,
        configurations: &[SettingValues],
        level: FormatLevel,
        existing: Option<&ClusterMetadata>,
    ) -> anyhow::Result<Self> {
        let stored = existing.map(|cluster| cluster.settings().clone()).unwrap_or_default();
        let formats = existing.map_or(ClusterFormats::at(level), ClusterMetadata::formats);
        if let Err(failure) = formats.require(FormatLevel::V2, "--set") {
            ensure!(plan.settings.is_empty(), "{}", failure.message);
            return Ok(Self { values: SettingValues::new() });
        }
        // No data is stored yet, so only quorums can have a consequence.
        let mut allowed = vec![Consequence::OversizedValues, Consequence::RepeatedWrites];
        allowed.extend(plan.allow_stale_reads.then_some(Consequence::StaleReads));
        Self::check(&stored, plan.replicas, configurations, plan.settings.clone(), &allowed)
    }

    /// Returns the values to store, unless one of them needs a decision that the administrator has not made.
    fn check(
        stored: &ClusterSettings,
        replicas: u8,
        configurations: &[SettingValues],
        mut given: SettingValues,
        allowed: &[Consequence],
    ) -> anyhow::Result<Self> {
        for (setting, value) in stored.values() {
            ensure!(
                given.remove(&setting).is_none_or(|wanted| wanted == value),
                "the cluster already has {setting}={}; use `quorate cluster set`",
                setting.format(value)
            );
        }
        let mut values = stored.inherited(replicas, configurations);
        // A higher quorum costs availability, and a lower one consistency, so neither is a safe choice.
        for (setting, highest) in values.iter().filter(|(it, _)| it.is_quorum() && !given.contains_key(*it)) {
            let lowest = configurations.iter().map(|it| stored.effective(replicas, it).get(*setting));
            let lowest = lowest.fold(*highest, u64::min);
            ensure!(
                lowest == *highest,
                "{setting} is {lowest} on some nodes and {highest} on others; choose the cluster's value with --set \
                 {setting}=VALUE"
            );
        }
        stored.effective(replicas, &values).check_change(&given, allowed)?;
        values.extend(given);
        if values.keys().any(|setting| setting.is_quorum()) && !allowed.contains(&Consequence::StaleReads) {
            let overlap = stored.effective(replicas, &values).check_overlap();
            overlap.context("the nodes have quorums in their configurations, which you can override with --set")?;
        }
        Ok(Self { values })
    }

    /// Returns the settings that the cluster has once these are stored.
    pub(super) fn merged(&self, existing: Option<&ClusterMetadata>) -> anyhow::Result<ClusterSettings> {
        Ok(existing.map(|cluster| cluster.settings().clone()).unwrap_or_default().join(self.entries()?))
    }

    fn entries(&self) -> anyhow::Result<ClusterSettings> {
        // The earliest timestamp lets any `cluster set` win.
        Ok(ClusterSettings::default().change(&self.values, WallTime::default())?)
    }

    /// Returns `layout` with the quorums that apply once the settings are stored.
    pub(super) fn placement<'a>(&self, layout: &'a Layout, existing: Option<&ClusterMetadata>) -> Placement<'a> {
        let stored = existing.map(|cluster| cluster.settings().clone()).unwrap_or_default();
        let effective = stored.effective(layout.parameters().replicas, &self.values);
        Placement { layout, read_quorum: effective.read_quorum(), write_quorum: effective.write_quorum() }
    }

    /// Stores the settings on `members`. Returns a line for the user, or an empty string if there are no settings.
    pub(super) async fn store(self, members: &[&AdminClient]) -> anyhow::Result<String> {
        if self.values.is_empty() {
            return Ok(String::new());
        }
        ensure!(!members.is_empty(), "the cluster settings are not stored, because no node has confirmed its join");
        let settings = self.entries()?;
        // The given values have been checked, and the inherited ones are already in effect.
        let allowed = self.values.keys().map(|setting| setting.consequence()).collect();
        let change = SettingsChange { settings, allowed };
        let stored = try_join_all(members.iter().map(|member| member.change_settings(&change))).await;
        stored.context("not every member has confirmed the cluster settings; run the same command again")?;
        Ok(format!("stored cluster settings: {}\n", describe(&self.values)))
    }
}

/// Gives each of the `nodes` that has not joined the settings that it will apply, so that findings include it.
///
/// Fails if such a node brings a quorum of its own, and the lowest R and W of all nodes do not overlap.
pub(super) fn plan_joins(
    nodes: &mut [MemberStatus],
    stored: &ClusterSettings,
    replicas: u8,
    allow_stale_reads: bool,
) -> anyhow::Result<()> {
    let unstored = |setting: &Setting| setting.is_quorum() && !stored.values().contains_key(setting);
    let mut configured = Vec::new();
    let mut lowest = SettingValues::new();
    for status in nodes.iter_mut().filter_map(|node| node.status.as_mut().ok()) {
        let Some(settings) = &mut status.settings else { continue };
        if settings.effective.is_none() && settings.configured.keys().any(unstored) {
            configured.push(status.name.clone());
        }
        let effective = *settings.effective.get_or_insert_with(|| stored.effective(replicas, &settings.configured));
        for setting in [Setting::ReadQuorum, Setting::WriteQuorum] {
            let value = lowest.entry(setting).or_insert(u64::MAX);
            *value = effective.get(setting).min(*value);
        }
    }
    if configured.is_empty() || allow_stale_reads {
        return Ok(());
    }
    stored.effective(replicas, &lowest).check_overlap().with_context(|| {
        format!("nothing was changed; remove the quorums from the configuration of {}", configured.join(", "))
    })
}

/// Returns the cluster settings in the configuration of each member.
async fn configurations(members: &[AdminClient]) -> anyhow::Result<Vec<SettingValues>> {
    let statuses = try_join_all(members.iter().map(AdminClient::status)).await?;
    Ok(statuses.into_iter().map(|status| status.settings.map(|it| it.configured).unwrap_or_default()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_quorums_are_stored_only_if_they_agree_and_overlap() {
        let check = |configurations: &[SettingValues], allowed: &[Consequence]| {
            InitialSettings::check(&ClusterSettings::default(), 3, configurations, SettingValues::new(), allowed)
        };
        let weak = SettingValues::from([(Setting::ReadQuorum, 1), (Setting::WriteQuorum, 1)]);
        let same = [weak.clone(), weak.clone()];
        assert!(format!("{:#}", check(&same, &[]).unwrap_err()).contains("--allow-stale-reads"));
        assert_eq!(check(&same, &[Consequence::StaleReads]).unwrap().values, weak);
        let error = check(&[weak, SettingValues::new()], &[Consequence::StaleReads]).unwrap_err();
        assert!(error.to_string().contains("--set read_quorum="), "{error}");
    }

    #[test]
    fn printed_values_parse_and_invalid_ones_name_the_limit() {
        for text in
            ["read_quorum=3", "value_bytes_max=1500B", "value_bytes_max=8MiB", "purge_after=90m", "purge_after=30d"]
        {
            assert_eq!(describe(&resolve(&[text.parse().unwrap()], 3).unwrap()), text);
        }
        assert_eq!(describe(&resolve(&["write_quorum=default".parse().unwrap()], 5).unwrap()), "write_quorum=3");
        for (text, expected) in [
            ("read_quorum=0", "between 1 and 7"),
            ("value_bytes_max=9MiB", "between 1B and 8MiB"),
            ("purge_after=31d", "between 1s and 30d"),
            ("shards=2", "use one of read_quorum, "),
        ] {
            let error = text.parse::<Assignment>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
