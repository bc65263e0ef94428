//! `quorate cluster settings` and `quorate cluster set`, and the settings that `create` stores.

use std::str::FromStr;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use quorate_client::{AdminClient, Client};
use quorate_config::ByteSize;
use quorate_protocol::ring::{ClusterMetadata, Layout};
use quorate_protocol::settings::{
    ClusterSettings, Consequence, EffectiveSettings, KEYWORD, Setting, SettingValues, SettingsChange,
};
use quorate_protocol::types::{TableName, WallTime};
use quorate_report::cell::{TableCell, TableColumn};
use quorate_report::findings::Placement;
use quorate_report::member_status::MemberStatus;
use quorate_report::settings::{ComparedSetting, compare};
use serde_json::{Value as Json, json};

use super::CreatePlan;
use super::admin::MemberArgs;
use super::retry::PermanentError;
use crate::access::session;
use crate::connection::{Connector, block_on, with_client};
use crate::exit_code::{CommandOutcome, UsageError};
use crate::output::{self, Colors};
use crate::tables::guarantee_note;
use crate::text_table::TextTable;

/// Show the cluster settings, and the node settings that should agree.
///
/// The source of a value is cluster if `quorate cluster set` has stored it, node for a node setting, and otherwise
/// default. If the members differ, each value is listed with its members.
#[derive(Debug, Args)]
pub(crate) struct SettingsArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Change cluster settings, without a restart.
///
/// A change that weakens a guarantee is refused without the flag that names its consequence.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Setting and its value, or default: `read_quorum=3`, `write_quorum=majority`, `value_bytes_max=4MiB`,
    /// `purge_after=6h`, `table_quorum=strict`, `implicit_tables=off`, `backup_interval=5m`, `heal_after=never` or
    /// `public_access=off`.
    #[arg(required = true, value_name = "NAME=VALUE")]
    settings: Vec<Assignment>,
    #[command(flatten)]
    consequences: ConsequenceArgs,
    #[command(flatten)]
    member: MemberArgs,
}

/// The flags that accept the consequences of a change.
#[derive(Debug, Args)]
struct ConsequenceArgs {
    /// Allow a quorum below a majority, or a return to sloppy tables. Reads can then return old and deleted values.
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
    fn allowed(&self) -> Vec<Consequence> {
        let flags = [
            (self.allow_stale_reads, Consequence::StaleReads),
            (self.allow_oversized_values, Consequence::OversizedValues),
            (self.allow_repeated_writes, Consequence::RepeatedWrites),
        ];
        flags.into_iter().filter_map(|(is_set, consequence)| is_set.then_some(consequence)).collect()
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
pub(crate) fn parse_value(setting: Setting, text: &str) -> anyhow::Result<u64> {
    if setting.keyword() == Some(text) {
        return Ok(KEYWORD);
    }
    let value = match setting {
        Setting::ReadQuorum | Setting::WriteQuorum => {
            text.parse().context("expected a number of replicas, or majority")?
        }
        Setting::ValueBytesMax => text.parse::<ByteSize>()?.as_bytes(),
        Setting::PurgeAfter | Setting::BackupInterval | Setting::HealAfter => {
            quorate_config::parse_duration(text)?.as_millis().try_into().unwrap_or(u64::MAX)
        }
        Setting::TableQuorum | Setting::ImplicitTables | Setting::PublicAccess => (0..=1)
            .find(|value| setting.format(*value) == text)
            .with_context(|| format!("expected {} or {}", setting.format(0), setting.format(1)))?,
    };
    Ok(setting.validate(value)?)
}

/// Returns the values that `assignments` give in a cluster with this replication factor.
pub(super) fn resolve(assignments: &[Assignment], replicas: u8) -> Result<SettingValues, UsageError> {
    let mut values = SettingValues::new();
    for &Assignment { setting, value } in assignments {
        // A majority is the default.
        let value = value.filter(|value| !setting.is_quorum() || *value != KEYWORD);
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
        let (stored, members) = session::run(&self.member, connector, async |session| {
            Ok((session.settings().values(), session.statuses().await?))
        })?;
        let source = |compared: &ComparedSetting| match compared.name.parse::<Setting>() {
            Ok(setting) if stored.contains_key(&setting) => "cluster",
            Ok(_) => "default",
            Err(_) => "node",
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
            let row =
                |setting: &ComparedSetting| [setting.name.clone(), source(setting).to_owned(), setting.to_string()];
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
        ensure_tables_stay_writable(&self.settings, &self.member, connector)?;
        session::run(&self.member, connector, async |session| {
            let mut values = resolve(&self.settings, session.replicas())?;
            // A number would no longer be a majority if the replication factor rose at the same time.
            for (setting, value) in &mut values {
                if setting.is_quorum() && *value == setting.default_value(session.replicas()) {
                    *value = KEYWORD;
                }
            }
            let checked = session.settings().effective(session.replicas()).check_change(&values, &allowed);
            checked.context("cannot change the settings; nothing was changed")?;
            let settings = session.settings().change(&values, session.now())?;
            session.apply_settings(&SettingsChange { settings, allowed }).await?;
            let stored = session.settings().values();
            ensure!(
                values.iter().all(|(setting, value)| stored.get(setting) == Some(value)),
                "the settings were changed concurrently; check `quorate cluster settings` and retry"
            );
            output::print(format!("set {}\n", describe(&values)).as_bytes())?;
            if values.get(&Setting::TableQuorum) == Some(&1) {
                let lagging: Vec<_> = session.failed().iter().map(|(member, _)| member.name.clone()).collect();
                let hints = session.statuses().await.ok().map(|all| all.iter().map(|(_, status)| status.hints).sum());
                output::print(guarantee_note(&lagging, hints).as_bytes())?;
            }
            Ok(session::confirmed_outcome(session))
        })
    }
}

/// Fails if `assignments` turn implicit tables off while one of them has items.
fn ensure_tables_stay_writable(
    assignments: &[Assignment],
    member: &MemberArgs,
    connector: &Connector,
) -> anyhow::Result<()> {
    if !assignments.contains(&Assignment { setting: Setting::ImplicitTables, value: Some(1) }) {
        return Ok(());
    }
    let options = member.resolve(connector)?;
    let fetch = async |client: &Client| Ok((client.tables().all().await?, client.tables().usage().await));
    let (all, mut usage) = block_on(with_client(options, fetch))?;
    if let Some((_, error)) = usage.missing.pop_first() {
        return Err(error).context("cannot list the implicit tables; nothing was changed");
    }
    usage.tables.retain(|name, usage| usage.live_items > 0 && !name.is_model_table() && !all.is_configured(name));
    let names: Vec<_> = usage.tables.keys().map(TableName::as_str).collect();
    ensure!(
        names.is_empty(),
        "implicit_tables=off would refuse the writes to tables that have items; nothing was changed; first run \
         `quorate table create` or `quorate table drop` for {}",
        names.join(", ")
    );
    Ok(())
}

/// The settings that the administrator has given with `--set`, and that the cluster has not stored yet.
#[derive(Debug)]
pub(super) struct InitialSettings {
    entries: ClusterSettings,
    /// The settings that apply once the entries are stored.
    pub(super) effective: EffectiveSettings,
}

impl InitialSettings {
    /// Checks the settings of a new cluster, or those of a repeated command against the `existing` cluster.
    pub(super) fn for_create(plan: &CreatePlan, existing: Option<&ClusterMetadata>) -> anyhow::Result<Self> {
        let stored = existing.map_or_default(|cluster| cluster.settings().clone());
        // No data is stored yet, so only quorums can have a consequence.
        let mut allowed = vec![Consequence::OversizedValues, Consequence::RepeatedWrites];
        allowed.extend(plan.allow_stale_reads.then_some(Consequence::StaleReads));
        let checked = Self::check(&stored, plan.replicas, plan.settings.clone(), &allowed);
        Ok(checked.context("invalid cluster settings; nothing was changed").map_err(PermanentError)?)
    }

    fn check(
        stored: &ClusterSettings,
        replicas: u8,
        mut given: SettingValues,
        allowed: &[Consequence],
    ) -> anyhow::Result<Self> {
        for (setting, value) in stored.values() {
            ensure!(
                given.remove(&setting).is_none_or(|wanted| wanted == setting.resolve(value, replicas)),
                "the cluster already has {setting}={}; use `quorate cluster set`",
                setting.format(value)
            );
        }
        stored.effective(replicas).check_change(&given, allowed)?;
        // The earliest timestamp lets any `cluster set` win.
        let entries = ClusterSettings::default().change(&given, WallTime::default())?;
        let effective = stored.clone().join(entries.clone()).effective(replicas);
        Ok(Self { entries, effective })
    }

    /// Returns `layout` with the quorums that apply once the settings are stored.
    pub(super) fn placement<'a>(&self, layout: &'a Layout) -> Placement<'a> {
        Placement { layout, read_quorum: self.effective.read_quorum(), write_quorum: self.effective.write_quorum() }
    }

    /// Stores the settings on `members`. Returns a line for the user, or an empty string if there are no settings.
    pub(super) async fn store(self, members: &[&AdminClient]) -> anyhow::Result<String> {
        let values = self.entries.values();
        if values.is_empty() {
            return Ok(String::new());
        }
        ensure!(!members.is_empty(), "the cluster settings are not stored, because no node has confirmed its join");
        // The values have been checked.
        let allowed = values.keys().filter_map(|setting| setting.consequence()).collect();
        let change = SettingsChange { settings: self.entries, allowed };
        let stored = try_join_all(members.iter().map(|member| member.change_settings(&change))).await;
        stored.context("not every member has confirmed the cluster settings; run the same command again")?;
        Ok(format!("stored cluster settings: {}\n", describe(&values)))
    }
}

/// Gives each of the `nodes` that has not joined the `planned` settings, so that findings include it.
pub(super) fn plan_joins(nodes: &mut [MemberStatus], planned: EffectiveSettings) {
    for status in nodes.iter_mut().filter_map(|node| node.status.as_mut().ok()) {
        status.settings.effective.get_or_insert(planned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            ("implicit_tables=1", "expected on or off"),
            ("public_access=false", "expected on or off"),
            ("shards=2", "use one of read_quorum, "),
        ] {
            let error = text.parse::<Assignment>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
