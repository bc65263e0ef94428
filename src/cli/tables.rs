//! `quorate table`: what tables do with what is written to them, while the cluster serves.
//!
//! ```text
//!   create, set   the record of the table, at one member, which tells the others
//!   set .. lww    first: how many values would go?  -> record -> of each item with siblings the latest stays
//!   drop          first: how many items would go?   -> each is deleted -> record
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use quorate_client::{Changed, Client, ClientOptions, Extent, TableKeeper};
use quorate_protocol::ring::{TableEntry, TableSettings, Tables};
use quorate_protocol::types::{ConflictPolicy, TableName};
use serde_json::json;

use super::address::table_name;
use super::cluster::{MemberArgs, Policy};
use super::confirm::agrees;
use super::connection::{Contact, block_on};
use super::exit_code::{Outcome, UsageError};
use super::output;
use super::output::Colours;
use super::text_table::{Cell, Column, Table};

/// Make, change and drop tables.
///
/// A table needs no settings to be written to: it keeps siblings, and everything for ever. Changes need the certificate
/// of an administrator.
#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    #[command(subcommand)]
    what: TableWhat,
}

#[derive(Debug, Subcommand)]
enum TableWhat {
    Create(CreateTableArgs),
    Set(SetArgs),
    List(ListArgs),
    Drop(DropArgs),
}

/// Give a table settings that has none.
#[derive(Debug, Args)]
struct CreateTableArgs {
    /// Its name.
    #[arg(value_name = "TABLE", value_parser = table_name)]
    name: TableName,
    #[command(flatten)]
    wanted: Wanted,
    #[command(flatten)]
    member: MemberArgs,
}

/// Change the settings of a table; what is not named stays.
///
/// Of two changes at different members the later one holds everywhere. From siblings to lww it says how many values
/// that would drop, and asks: of each item that has several the latest stays. It is written once more for that,
/// and wins against a write or a delete of that very item in the same moment.
#[derive(Debug, Args)]
struct SetArgs {
    /// Its name.
    #[arg(value_name = "TABLE", value_parser = table_name)]
    name: TableName,
    #[command(flatten)]
    wanted: Wanted,
    /// Do not ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// List the tables that have settings.
#[derive(Debug, Args)]
struct ListArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Delete all items of a table, and forget its settings.
///
/// It says how many items there are, and asks. Each is deleted like any other, so a node that is away brings none back.
/// What is written meanwhile may stay: safe to repeat. The name can be used again.
#[derive(Debug, Args)]
struct DropArgs {
    /// Its name.
    #[arg(value_name = "TABLE", value_parser = table_name)]
    name: TableName,
    /// Do not ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Settings as they are typed.
#[derive(Debug, Args)]
struct Wanted {
    /// What it does with writes that did not know of each other: siblings keeps all of them, lww the last one.
    #[arg(long, value_name = "siblings|lww")]
    conflicts: Option<Policy>,
    /// How long a value lives whose write names no time, such as 12h or 30d; never for ever. For what is written
    /// from now on.
    #[arg(long, value_name = "TIME|never")]
    ttl: Option<Ttl>,
    /// How many versions of a cell are kept in a column family that names no number.
    #[arg(long, value_name = "N")]
    versions: Option<u16>,
}

/// How long values live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ttl(Option<Duration>);

impl FromStr for Ttl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "never" {
            return Ok(Self(None));
        }
        let time = humantime::parse_duration(text);
        time.map(|time| Self(Some(time))).map_err(|error| format!("{error}; write it as in 12h, 30d or never"))
    }
}

impl Wanted {
    /// The settings, where these are there already.
    fn over(&self, present: TableSettings) -> TableSettings {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        TableSettings {
            conflicts: self.conflicts.map_or(present.conflicts, |Policy(conflicts)| conflicts),
            ttl_ms: self.ttl.map_or(present.ttl_ms, |Ttl(ttl)| ttl.map(millis)),
            versions: self.versions.or(present.versions),
        }
    }

    const fn is_empty(&self) -> bool {
        self.conflicts.is_none() && self.ttl.is_none() && self.versions.is_none()
    }
}

/// What is to be done, apart from who does it where.
#[derive(Debug)]
enum Wish {
    Create(TableName, Wanted),
    Set(TableName, Wanted, bool),
    List(bool),
    Drop(TableName, bool),
}

impl TableWhat {
    fn split(self) -> (Wish, MemberArgs) {
        match self {
            Self::Create(CreateTableArgs { name, wanted, member }) => (Wish::Create(name, wanted), member),
            Self::Set(SetArgs { name, wanted, yes, member }) => (Wish::Set(name, wanted, yes), member),
            Self::List(ListArgs { json, member }) => (Wish::List(json), member),
            Self::Drop(DropArgs { name, yes, member }) => (Wish::Drop(name, yes), member),
        }
    }
}

/// Runs the subcommand.
///
/// # Errors
/// The client's, a table that is there or is not, or nobody to ask.
pub(crate) fn run(args: TableArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let (wish, member) = args.what.split();
    if matches!(&wish, Wish::Set(_, wanted, _) if wanted.is_empty()) {
        return Err(UsageError("name what is to change: --conflicts, --ttl or --versions".to_owned()).into());
    }
    let (nodes, credentials, timeout) = member.resolve(contact)?;
    let mut options = ClientOptions::new(nodes, credentials);
    options.timeouts.request = timeout;
    block_on(async {
        let client = Client::connect(options).await?;
        let outcome = match &wish {
            Wish::Create(name, wanted) => create(&client, name, wanted).await,
            Wish::Set(name, wanted, yes) => set(&client, name, wanted, *yes).await,
            Wish::List(json) => list(&client, *json).await,
            Wish::Drop(name, yes) => drop_table(&client, name, *yes).await,
        };
        client.close().await;
        outcome
    })
}

async fn create(client: &Client, name: &TableName, wanted: &Wanted) -> anyhow::Result<Outcome> {
    let tables = client.tables();
    let all = tables.all().await?;
    let present = all.entry(name.as_str());
    let settings = wanted.over(TableSettings::default());
    match present.and_then(|entry| entry.settings) {
        // A command that is repeated after its answer was lost.
        Some(there) if there == settings => {}
        Some(there) => bail!(
            "the table {} is there, with {}; nothing was changed: `quorate table set` changes it",
            name.as_str(),
            words(&there)
        ),
        // It may have been written to without any.
        None if settings.conflicts == ConflictPolicy::LastWriterWins => {
            let extent = tables.measure(name).await.context("its values could not be counted; nothing was changed")?;
            if !extent.with_siblings.is_empty() {
                bail!(
                    "{} items of the table {} have several values, of which lww keeps the latest; nothing was changed: \
                     `quorate table create` without --conflicts, then `quorate table set`, which asks",
                    extent.with_siblings.len(),
                    name.as_str()
                );
            }
        }
        None => {}
    }
    tell(name, &settings, &tables.change(name, present, Some(settings)).await?)
}

async fn set(client: &Client, name: &TableName, wanted: &Wanted, yes: bool) -> anyhow::Result<Outcome> {
    let tables = client.tables();
    let all = tables.all().await?;
    let present = all.entry(name.as_str());
    let Some(before) = present.and_then(|entry| entry.settings) else {
        bail!("the table {} has no settings; nothing was changed: `quorate table create` gives it some", name.as_str());
    };
    let settings = wanted.over(before);
    let mut siblings = Vec::new();
    if (before.conflicts, settings.conflicts) == (ConflictPolicy::Siblings, ConflictPolicy::LastWriterWins) {
        let Extent { items, values, with_siblings } =
            tables.measure(name).await.context("its values could not be counted; nothing was changed")?;
        let what = format!(
            "{} has {items} items with {values} values; of each the latest stays, and {} values are dropped",
            name.as_str(),
            values.saturating_sub(items)
        );
        if !with_siblings.is_empty() && !agrees(&what, yes)? {
            output::note("nothing was changed");
            return Ok(Outcome::Failed);
        }
        siblings = with_siblings;
    }
    let changed = tables.change(name, present, Some(settings)).await?;
    if !siblings.is_empty() {
        let count = siblings.len();
        tables.keep_latest(siblings).await.context(
            "the table shows the latest value of each item now, but some of the others are still there until their \
             item is written again: should the table keep siblings again, it would show them",
        )?;
        output::note(&format!("siblings of {count} items are dropped"));
    }
    tell(name, &settings, &changed)
}

async fn drop_table(client: &Client, name: &TableName, yes: bool) -> anyhow::Result<Outcome> {
    if name.is_of_model() {
        bail!("{} belongs to the buckets of objects; nothing was changed: use `quorate object rm`", name.as_str());
    }
    let tables = client.tables();
    let Extent { items, .. } = tables.measure(name).await.context("its items could not be counted")?;
    let all = tables.all().await?;
    let present = all.entry(name.as_str());
    let has_settings = present.is_some_and(|entry| entry.settings.is_some());
    if items == 0 && !has_settings {
        output::print(format!("there is no table {}: no items, and no settings\n", name.as_str()).as_bytes())?;
        return Ok(Outcome::Done);
    }
    let what = format!("{} has {items} items, and all of them are deleted", name.as_str());
    if items > 0 && !agrees(&what, yes)? {
        output::note("nothing was changed");
        return Ok(Outcome::Failed);
    }
    let deleted = delete_all(&tables, name).await?;
    let mut text = format!("{deleted} items are deleted; the name {} can be used again\n", name.as_str());
    if has_settings {
        let changed = tables.change(name, present, None).await?;
        text.push_str(&late(&changed));
    }
    output::print(text.as_bytes())?;
    Ok(Outcome::Done)
}

async fn delete_all(tables: &TableKeeper, name: &TableName) -> anyhow::Result<u64> {
    let mut deleted = 0;
    let result = tables.empty(name, &mut deleted).await;
    result.with_context(|| format!("{deleted} items are deleted, not all: run the same command again"))?;
    Ok(deleted)
}

async fn list(client: &Client, json: bool) -> anyhow::Result<Outcome> {
    let all = client.tables().all().await?;
    if json {
        output::print_json(&shown(&all))?;
        return Ok(Outcome::Done);
    }
    let columns =
        [Column::text("TABLE", 0), Column::text("CONFLICTS", 0), Column::text("TTL", 0), Column::number("VERSIONS", 1)];
    let rows = all.iter().map(|(name, _, settings)| {
        let ttl = settings.ttl().map_or_else(Cell::none, |ttl| Cell::new(humantime::format_duration(ttl).to_string()));
        let versions = settings.versions.map_or_else(Cell::none, |versions| Cell::new(versions.to_string()));
        vec![Cell::new(name), Cell::new(settings.conflicts.as_str()), ttl, versions]
    });
    let rows: Vec<_> = rows.collect();
    if rows.is_empty() {
        output::note("no table has settings: all keep siblings, and everything for ever");
        return Ok(Outcome::Done);
    }
    let (lines, _) = Table::new(&columns, rows).lines(output::width(), Colours::of_stdout());
    output::print((lines.join("\n") + "\n").as_bytes())?;
    Ok(Outcome::Done)
}

/// The tables by name, as scripts read them.
fn shown(all: &Tables) -> serde_json::Value {
    let table = |(name, entry, settings): (&str, &TableEntry, &TableSettings)| {
        let shown = json!({
            "conflicts": settings.conflicts.as_str(),
            "ttl_ms": settings.ttl_ms,
            "versions": settings.versions,
            "changed_at": (!entry.author.is_empty()).then(|| output::time(entry.stamp.wall())),
            "changed_by": (!entry.author.is_empty()).then_some(&entry.author),
        });
        (name.to_owned(), shown)
    };
    json!({ "tables": all.iter().map(table).collect::<BTreeMap<_, _>>() })
}

fn tell(name: &TableName, settings: &TableSettings, changed: &Changed) -> anyhow::Result<Outcome> {
    let text = format!("{}: {}\n{}", name.as_str(), words(settings), late(changed));
    output::print(text.as_bytes())?;
    Ok(Outcome::Done)
}

/// Who goes on as before for a while.
fn late(changed: &Changed) -> String {
    match changed.unaware.as_slice() {
        [] => String::new(),
        names => format!("{} does not answer, and hears of it when it does\n", names.join(" and ")),
    }
}

/// Settings in words.
fn words(settings: &TableSettings) -> String {
    let mut text = match settings.conflicts {
        ConflictPolicy::Siblings => "it keeps siblings".to_owned(),
        ConflictPolicy::LastWriterWins => "the last write wins".to_owned(),
    };
    if let Some(ttl) = settings.ttl() {
        write!(text, ", values live for {}", humantime::format_duration(ttl)).expect("text is written to memory");
    }
    if let Some(versions) = settings.versions {
        write!(text, ", {versions} versions of a cell").expect("text is written to memory");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_named_stays_as_it_is() {
        let there = TableSettings { conflicts: ConflictPolicy::LastWriterWins, ttl_ms: Some(5), versions: Some(3) };
        let wanted = |ttl: Option<&str>, versions| Wanted {
            conflicts: None,
            ttl: ttl.map(|text| text.parse().unwrap()),
            versions,
        };
        assert_eq!(wanted(None, Some(7)).over(there), TableSettings { versions: Some(7), ..there });
        assert_eq!(wanted(Some("never"), None).over(there), TableSettings { ttl_ms: None, ..there });
        assert_eq!(wanted(Some("2h"), None).over(there).ttl(), Some(Duration::from_secs(7_200)));
        assert!("soon".parse::<Ttl>().unwrap_err().contains("30d or never"));
        assert_eq!(words(&there), "the last write wins, values live for 5ms, 3 versions of a cell");
    }
}
