//! `quorate table`: manages table settings on a running cluster.
//!
//! ```text
//!   create, set   send the settings to one member, which propagates them
//!   set .. lww    count the siblings -> confirm -> change the settings -> keep the latest sibling of each item
//!   drop          count the items    -> confirm -> delete each item    -> remove the settings
//! ```

use std::fmt::Write as _;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use futures_util::future::join_all;
use quorate_client::{Client, ItemCounts, TableAdmin, TableChangeResult};
use quorate_model::tables::{SettingsChange, hides_siblings, require_droppable};
use quorate_protocol::ring::{TableSettings, Tables};
use quorate_protocol::types::{ConflictPolicy, Strictness, TableName, TableOwner, plural};
use quorate_protocol::wire::ListedTable;
use quorate_report::tables::{
    ALL_TABLES, APPLICATION_TABLES, COLUMNS, TableListJson, bucket_row, dynamodb_row, listed_tables, table_row,
};
use serde_json::{Value as Json, json};

use super::address::parse_table_name;
use super::cluster::{ConflictPolicyArg, MemberArgs};
use super::confirm::confirm;
use super::connection::{Connector, block_on, with_client};
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::text_table::TextTable;

/// The suggested number of stripes. More spread a table over more nodes, but each page of a scan reads them all.
const DEFAULT_STRIPES: u16 = 16;

/// Create, configure, list and drop tables.
///
/// A table can be written to without being created, unless the cluster setting `implicit_tables` is off: by default it
/// keeps siblings and has no TTL. Changes require an administrator certificate or an admin grant on the table. A client
/// sees only the tables that it may read.
///
/// A table whose name ends in .cas is linearizable. It has no conflicts or rows, so its only setting is the TTL.
/// A table with a name like pages~16 is ordered by key; see `quorate table create --help`.
#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    Create(TableCreateArgs),
    Set(TableSetArgs),
    List(TableListArgs),
    Drop(TableDropArgs),
}

/// Create the settings of a table.
///
/// By default, a table keeps its keys in hash order. With a name like pages~16, it keeps them sorted, so that
/// `quorate keys`, `quorate scan` and `quorate row scan` can read a prefix or a range without scanning the rest.
///
/// The number in the name is that of the table's stripes: a power of two from 1 to 256. A stripe is stored in one
/// partition, and each page of a scan reads all stripes. Their number cannot be changed later.
///
/// All requests must use the full name. Once pages~16 is created, a write that would start the table pages, pages~4 or
/// pages.cas is refused.
#[derive(Debug, Args)]
pub(crate) struct TableCreateArgs {
    /// Name of the table.
    #[arg(value_name = "TABLE", value_parser = parse_table_name)]
    name: TableName,
    /// Fail unless the name is that of an ordered table, such as pages~16.
    #[arg(long)]
    ordered: bool,
    /// Fail unless the name has this number of stripes.
    #[arg(long, value_name = "N")]
    stripes: Option<u16>,
    #[command(flatten)]
    requested: TableSettingsArgs,
    #[command(flatten)]
    member: MemberArgs,
}

impl TableCreateArgs {
    /// Fails if the name of the table lacks the stripes that the flags request.
    fn check_stripes(&self) -> Result<(), UsageError> {
        let name = &self.name;
        match (name.stripes(), self.stripes) {
            (Some(named), Some(requested)) if named != requested => Err(UsageError(format!(
                "the name {} means {}; omit --stripes {requested} or change the name",
                name.as_str(),
                plural(named, "stripe")
            ))),
            (None, stripes) if self.ordered || stripes.is_some() => {
                Err(UsageError(match name.with_stripes(stripes.unwrap_or(DEFAULT_STRIPES)) {
                    Ok(ordered) => format!(
                        "the name of an ordered table includes its number of stripes; nothing was created; use \
                         {ordered:?} instead of {name:?}, in this command and in every request"
                    ),
                    Err(error) => error.to_string(),
                }))
            }
            _ => Ok(()),
        }
    }
}

/// Change the settings of a table that was created or has items.
///
/// Settings that are not given are unchanged. If two members accept concurrent changes, the later one wins.
///
/// Switching from siblings to lww keeps only the latest value of each item. The command shows how many values would be
/// discarded and prompts for confirmation. It then rewrites each affected item, which can override a concurrent write
/// or delete of that item.
#[derive(Debug, Args)]
pub(crate) struct TableSetArgs {
    /// Name of the table.
    #[arg(value_name = "TABLE", value_parser = parse_table_name)]
    name: TableName,
    #[command(flatten)]
    requested: TableSettingsArgs,
    /// Do not prompt for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// List the tables that have items or settings, and the buckets.
///
/// Item counts and sizes are approximate, and count one replica. The size includes keys, version metadata and
/// recent tombstones, and is measured before compression. DynamoDB tables are shown as dynamodb:NAME, with the figures
/// of `DescribeTable`, which can be a day old. Buckets are shown as bucket:NAME, with the number and size of their
/// objects at the last measurement.
#[derive(Debug, Args)]
pub(crate) struct TableListArgs {
    /// Also list the internal tables of buckets and of the DynamoDB API.
    #[arg(long)]
    internal: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Delete all items and the settings of a table.
///
/// Shows the item count and prompts for confirmation. Items are deleted with ordinary tombstones, so a node that is
/// down cannot bring them back. Items that are written concurrently may remain; the command is safe to repeat. The
/// table name can be reused.
#[derive(Debug, Args)]
pub(crate) struct TableDropArgs {
    /// Name of the table.
    #[arg(value_name = "TABLE", value_parser = parse_table_name)]
    name: TableName,
    /// Do not prompt for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// The table settings given on the command line.
#[derive(Debug, Args)]
struct TableSettingsArgs {
    /// Conflict policy: siblings keeps all concurrent versions, lww (last writer wins) only the latest.
    #[arg(long, value_name = "siblings|lww")]
    conflicts: Option<ConflictPolicyArg>,
    /// Default time to live, such as 12h or 30d, or "never". Applies only to future writes.
    #[arg(long, value_name = "TIME|never")]
    ttl: Option<TtlArg>,
    /// Default number of versions to keep per column of a row.
    #[arg(long, value_name = "N")]
    versions: Option<u16>,
    /// Kind of quorum that the nodes enforce for all clients.
    #[arg(long)]
    quorum: Option<QuorumArg>,
}

/// A table's `--quorum` argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum QuorumArg {
    /// Every request is strict, and needs a majority of the owners.
    Strict,
    /// A request is sloppy unless it asks to be strict.
    Sloppy,
    /// Follow the cluster setting `table_quorum`.
    Default,
}

/// A table's `--ttl` argument: a duration, or `None` for "never".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TtlArg(Option<Duration>);

impl FromStr for TtlArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "never" {
            return Ok(Self(None));
        }
        let time = quorate_config::parse_duration(text);
        time.map(|time| Self(Some(time)))
            .map_err(|error| format!("{error}; expected a duration such as 12h or 30d, or never"))
    }
}

impl TableSettingsArgs {
    fn to_change(&self) -> SettingsChange {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        SettingsChange {
            conflicts: self.conflicts.map(|ConflictPolicyArg(conflicts)| conflicts),
            ttl_ms: self.ttl.map(|TtlArg(ttl)| ttl.map(millis)),
            versions: self.versions,
            quorum: self.quorum.map(|quorum| match quorum {
                QuorumArg::Strict => Some(Strictness::Strict),
                QuorumArg::Sloppy => Some(Strictness::Sloppy),
                QuorumArg::Default => None,
            }),
        }
    }

    /// Fails if the table is of a kind that lacks one of the given settings.
    fn check_applies_to(&self, name: &TableName) -> anyhow::Result<()> {
        if self.conflicts.is_some() || self.versions.is_some() {
            name.require_ordinary("--conflicts or --versions")?;
        }
        if self.quorum.is_some() {
            name.require_ordinary("--quorum")?;
        }
        Ok(())
    }

    const fn is_empty(&self) -> bool {
        self.conflicts.is_none() && self.ttl.is_none() && self.versions.is_none() && self.quorum.is_none()
    }
}

/// Runs `quorate table`.
pub(crate) fn run(command: &TableCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let member = match command {
        TableCommand::Create(args) => {
            args.check_stripes()?;
            args.requested.check_applies_to(&args.name)?;
            &args.member
        }
        TableCommand::Set(args) if args.requested.is_empty() => {
            bail!(UsageError("no setting to change; pass --quorum, --conflicts, --ttl or --versions".to_owned()))
        }
        TableCommand::Set(args) => {
            args.requested.check_applies_to(&args.name)?;
            &args.member
        }
        TableCommand::List(TableListArgs { member, .. }) | TableCommand::Drop(TableDropArgs { member, .. }) => member,
    };
    block_on(with_client(member.resolve_any_role(connector)?, async |client| match command {
        TableCommand::Create(args) => create(client, &args.name, &args.requested).await,
        TableCommand::Set(args) => set(client, &args.name, &args.requested, args.yes).await,
        TableCommand::List(args) => {
            list(client, args.json, if args.internal { ALL_TABLES } else { APPLICATION_TABLES }).await
        }
        TableCommand::Drop(args) => drop_table(client, &args.name, args.yes).await,
    }))
}

async fn create(client: &Client, name: &TableName, requested: &TableSettingsArgs) -> anyhow::Result<CommandOutcome> {
    let tables = client.tables();
    tables.check_admin(name).await?;
    let all = tables.all().await?;
    let current = all.entry(name.as_str());
    let settings = requested.to_change().apply_to(name, TableSettings::default())?;
    match current.and_then(|entry| entry.settings) {
        // The command may be a retry after a lost reply.
        Some(existing) if existing == settings => {}
        Some(existing) => bail!(
            "table {} already exists ({}); nothing was changed; use `quorate table set` to change it",
            name.as_str(),
            describe_settings(name, &existing)
        ),
        None if hides_siblings(None, settings) => ensure_no_siblings(&tables, name).await?,
        None => {}
    }
    let changed = tables.change(name, current, Some(settings)).await?;
    let outcome = print_change(client, name, requested, &changed).await?;
    // The table that the user has in mind may have items but no settings.
    warn_about_similar_names(
        name,
        listed_tables(&all, &tables.list().await.unwrap_or_default(), APPLICATION_TABLES).into_keys(),
    );
    Ok(outcome)
}

/// Prints a warning for each of `others` whose name differs from that of `table` only in its suffixes.
pub(super) fn warn_about_similar_names<'a>(table: &TableName, others: impl Iterator<Item = &'a str>) {
    let similar: Vec<_> = table.similar_names().collect();
    let name = table.as_str();
    for other in others.filter(|other| similar.iter().any(|name| name.as_str() == *other)) {
        output::print_stderr(&format!("warning: there is also a table {other}, which shares no items with {name}"));
    }
}

/// Fails if the table has siblings, which the last-writer-wins policy would hide.
pub(super) async fn ensure_no_siblings(tables: &TableAdmin, name: &TableName) -> anyhow::Result<()> {
    let size = tables.measure(name).await.context("cannot count the values of the table; nothing was changed")?;
    if !size.with_siblings.is_empty() {
        bail!(
            "cannot create the table: lww would discard the siblings of {} in table {}; nothing was changed; to review \
             and confirm that loss, run `quorate table create` without --conflicts, then \
             `quorate table set --conflicts lww`",
            plural(size.with_siblings.len(), "item"),
            name.as_str()
        );
    }
    Ok(())
}

async fn set(
    client: &Client,
    name: &TableName,
    requested: &TableSettingsArgs,
    yes: bool,
) -> anyhow::Result<CommandOutcome> {
    let tables = client.tables();
    tables.check_admin(name).await?;
    let all = tables.all().await?;
    let current = all.entry(name.as_str());
    ensure_exists(&tables, &all, name).await?;
    let before = all.settings(name.as_str());
    let settings = requested.to_change().apply_to(name, before)?;
    let mut siblings = Vec::new();
    if hides_siblings(Some(before), settings) {
        let ItemCounts { items, values, with_siblings, .. } =
            tables.measure(name).await.context("cannot count the values of the table; nothing was changed")?;
        let prompt = format!(
            "table {} has {} with {}; switching to lww discards {}",
            name.as_str(),
            plural(items, "item"),
            plural(values, "value"),
            plural(values.saturating_sub(items), "older value")
        );
        if !with_siblings.is_empty() && !confirm(&prompt, yes)? {
            output::print_stderr("nothing was changed");
            return Ok(CommandOutcome::Failed);
        }
        siblings = with_siblings;
    }
    let changed = tables.change(name, current, Some(settings)).await?;
    if !siblings.is_empty() {
        let count = siblings.len();
        tables.keep_latest(siblings).await.context(
            "the table now uses lww, but discarding some older siblings failed; they stay hidden until their item \
             is rewritten, and would reappear if the table is switched back to siblings",
        )?;
        output::print_stderr(&format!("discarded the older siblings of {}", plural(count, "item")));
    }
    print_change(client, name, requested, &changed).await
}

/// Fails if a table has neither settings nor items, because its name is then probably mistyped.
async fn ensure_exists(tables: &TableAdmin, all: &Tables, name: &TableName) -> anyhow::Result<()> {
    if all.is_configured(name) || listed_tables(all, &tables.list().await?, ALL_TABLES).contains_key(name.as_str()) {
        return Ok(());
    }
    let similar = all.find_similar(name).map_or_default(|other| format!("the name {other:?}, or "));
    bail!("found no settings or items of table {name:?}; nothing was changed; use {similar}`quorate table create`")
}

async fn drop_table(client: &Client, name: &TableName, yes: bool) -> anyhow::Result<CommandOutcome> {
    require_droppable(name)?;
    let tables = client.tables();
    tables.check_admin(name).await?;
    let ItemCounts { items, .. } = tables.measure(name).await.context("cannot count the items of the table")?;
    let all = tables.all().await?;
    let current = all.entry(name.as_str());
    let has_settings = current.is_some_and(|entry| entry.settings.is_some());
    if items == 0 && !has_settings {
        output::print(format!("table {} has no items or settings; nothing to drop\n", name.as_str()).as_bytes())?;
        warn_about_similar_names(name, all.iter().map(|(name, ..)| name));
        return Ok(CommandOutcome::Success);
    }
    let prompt = format!("dropping table {} deletes {}", name.as_str(), plural(items, "item"));
    if items > 0 && !confirm(&prompt, yes)? {
        output::print_stderr("nothing was changed");
        return Ok(CommandOutcome::Failed);
    }
    tables.start_drop(name).await?;
    let deleted = delete_all(&tables, name).await?;
    let mut text = format!("dropped table {} ({} deleted)\n", name.as_str(), plural(deleted, "item"));
    // A table without settings needs this request too, because the audit log records it.
    let changed = tables.change(name, current, None).await.with_context(|| {
        format!("the drop deleted {}, but failed to remove the settings; run it again", plural(deleted, "item"))
    })?;
    text.push_str(&unreached_note(&changed));
    output::print(text.as_bytes())?;
    Ok(CommandOutcome::Success)
}

async fn delete_all(tables: &TableAdmin, name: &TableName) -> anyhow::Result<u64> {
    let mut deleted = 0;
    let result = tables.delete_all(name, &mut deleted).await;
    result.with_context(|| {
        format!("the drop stopped after deleting {}; run the command again", plural(deleted, "item"))
    })?;
    Ok(deleted)
}

async fn list(client: &Client, json: bool, owners: &[TableOwner]) -> anyhow::Result<CommandOutcome> {
    let all = client.tables().all().await?;
    let defaults = client.tables().defaults().await?;
    let listing = client.tables().list().await?;
    listing.warnings.iter().for_each(|warning| output::print_stderr(&format!("warning: {warning}")));
    let listed = listed_tables(&all, &listing, owners);
    if json {
        let mut list = serde_json::to_value(TableListJson::new(&all, defaults, listed, &listing))?;
        let entry = |ListedTable { name, usage }: &ListedTable| {
            (
                name.clone(),
                json!({ "items": usage.map(|usage| usage.live_items), "bytes": usage.map(|usage| usage.bytes) }),
            )
        };
        list["dynamodb"] = Json::Object(listing.dynamodb.iter().map(entry).collect());
        list["buckets"] = Json::Object(listing.buckets.iter().map(entry).collect());
        output::print_json(&list)?;
        return Ok(CommandOutcome::Success);
    }
    let rows = listed.into_iter().map(|(name, usage)| table_row(&all, defaults, name, usage));
    let rows = rows.chain(listing.dynamodb.iter().map(dynamodb_row));
    let rows: Vec<_> = rows.chain(listing.buckets.iter().map(bucket_row)).collect();
    if rows.is_empty() {
        output::print_stderr("found no table with items or settings");
    } else {
        output::print(TextTable::new(&COLUMNS, rows).to_text().as_bytes())?;
    }
    if !listing.dynamodb.is_empty() {
        output::print_stderr("note: the figures of a DynamoDB table can be a day old, and its TTL is not shown");
    }
    Ok(CommandOutcome::Success)
}

async fn print_change(
    client: &Client,
    name: &TableName,
    requested: &TableSettingsArgs,
    changed: &TableChangeResult,
) -> anyhow::Result<CommandOutcome> {
    let settings = changed.tables.settings(name.as_str());
    let text = format!("{}: {}\n{}", name.as_str(), describe_settings(name, &settings), unreached_note(changed));
    output::print(text.as_bytes())?;
    let is_strict = match requested.quorum {
        Some(QuorumArg::Default) => client.tables().defaults().await?.is_strict,
        quorum => quorum == Some(QuorumArg::Strict),
    };
    if is_strict {
        let hints = if changed.lagging.is_empty() { count_hints(client).await } else { None };
        output::print(guarantee_note(&changed.lagging, hints).as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

/// Returns the number of hints of all tables, or `None` if a member does not respond.
async fn count_hints(client: &Client) -> Option<u64> {
    let count = async |node| Some(client.admin(node).await.ok()?.status().await.ok()?.hints);
    join_all(client.view().roster.members().iter().map(|member| count(member.id))).await.into_iter().sum()
}

/// Says when the guarantee of a strict table begins, given the members that lack the setting and the pending hints.
pub(super) fn guarantee_note(lagging: &[String], hints: Option<u64>) -> String {
    let start = match lagging {
        [] => "now".to_owned(),
        names => format!("once the change has reached {}", names.join(", ")),
    };
    let pending = match hints {
        Some(0) if lagging.is_empty() => "; the members report none".to_owned(),
        Some(hints @ 1..) => format!("; the members hold {}, which `quorate status` shows", plural(hints, "hint")),
        _ => "; `quorate status` shows the hints".to_owned(),
    };
    format!(
        "the guarantee begins {start}: reads see every later write that was acknowledged\n\
         an earlier write can be missed until its hints are delivered{pending}\n"
    )
}

/// Returns a line that lists the members that have not received a settings change, or an empty string.
pub(super) fn unreached_note(changed: &TableChangeResult) -> String {
    match changed.lagging.as_slice() {
        [] => String::new(),
        names => {
            format!("{} did not respond and will receive the change from the other members\n", names.join(", "))
        }
    }
}

/// Formats table settings, as in `conflicts lww, ttl 12h, versions 5`.
pub(super) fn describe_settings(name: &TableName, settings: &TableSettings) -> String {
    let mut text = match settings.conflicts {
        _ if name.is_linearizable() => "linearizable".to_owned(),
        ConflictPolicy::Siblings => "conflicts siblings".to_owned(),
        ConflictPolicy::LastWriterWins => "conflicts lww".to_owned(),
    };
    if let Some(stripes) = name.stripes() {
        text = format!("ordered ({}), {text}", plural(stripes, "stripe"));
    }
    if let Some(quorum) = settings.quorum {
        write!(text, ", quorum {}", quorum.as_str()).expect("writing to a String cannot fail");
    }
    if let Some(ttl) = settings.ttl() {
        write!(text, ", ttl {}", humantime::format_duration(ttl)).expect("writing to a String cannot fail");
    }
    if let Some(versions) = settings.versions {
        write!(text, ", versions {versions}").expect("writing to a String cannot fail");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guarantee_waits_for_lagging_members_and_hints() {
        assert!(guarantee_note(&[], Some(7)).contains("the members hold 7 hints"));
        let note = guarantee_note(&["n3".to_owned()], Some(0));
        assert!(note.contains("once the change has reached n3") && !note.contains("none"), "{note}");
    }

    #[test]
    fn ttl_argument_is_a_duration_or_never() {
        let existing = TableSettings {
            conflicts: ConflictPolicy::LastWriterWins,
            ttl_ms: Some(5),
            versions: Some(3),
            quorum: None,
        };
        let ttl_ms = |text: &str| {
            TableSettingsArgs { conflicts: None, ttl: Some(text.parse().unwrap()), versions: None, quorum: None }
                .to_change()
                .ttl_ms
        };
        assert_eq!([ttl_ms("never"), ttl_ms("2h")], [Some(None), Some(Some(7_200_000))]);
        assert!("soon".parse::<TtlArg>().unwrap_err().contains("30d, or never"));
        assert_eq!(describe_settings(&parse_table_name("t").unwrap(), &existing), "conflicts lww, ttl 5ms, versions 3");
    }
}
