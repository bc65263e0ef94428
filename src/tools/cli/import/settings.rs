//! Restores the table settings of an export.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use quorate_client::Client;
use quorate_protocol::ring::TableSettings;
use quorate_protocol::types::{ConflictPolicy, TableName};

use crate::jsonl::envelope::InputSummary;
use crate::output;
use crate::tables::{describe_settings, ensure_no_siblings, unreached_note};

const REMEDY: &str = "or pass --skip-settings to import only the items";

/// Applies the table settings from an export file to the tables that have no settings yet. All tables are checked
/// before the first is changed.
///
/// Existing settings are never overwritten, because a change of the conflict policy can drop values.
pub(super) async fn restore(client: &Client, export: &InputSummary) -> anyhow::Result<()> {
    let tables = client.tables();
    let current = tables.all().await.context("cannot read the table settings")?;
    let mut exported: BTreeMap<_, _> = export.tables.iter().cloned().collect();
    // An implicit table is created if the nodes might otherwise refuse its items.
    let requires_create = tables.defaults().await?.requires_create;
    for table in export.used_tables.iter().filter(|table| !table.is_model_table() && !current.is_configured(table)) {
        let has_settings = |other: TableName| current.is_configured(&other) || exported.contains_key(&other);
        if requires_create || table.similar_names().any(has_settings) {
            exported.entry(table.clone()).or_default();
        }
    }
    let mut missing = Vec::new();
    for (table, settings) in &exported {
        let name = table.as_str();
        let description = describe_settings(table, settings);
        match current.entry(name).and_then(|entry| entry.settings) {
            Some(existing)
                if existing == TableSettings { quorum: settings.quorum.or(existing.quorum), ..*settings } =>
            {
                continue;
            }
            Some(existing) => bail!(
                "the settings of table {name} ({}) differ from those in the export ({description}); change them with \
                 `quorate table set`, {REMEDY}",
                describe_settings(table, &existing)
            ),
            None => {}
        }
        tables.check_admin(table).await.with_context(|| {
            format!("cannot restore the settings of table {name} ({description}); get admin access, {REMEDY}")
        })?;
        if settings.conflicts == ConflictPolicy::LastWriterWins {
            ensure_no_siblings(&tables, table).await?;
        }
        missing.push((table, settings, description));
    }
    for (table, settings, description) in missing {
        let name = table.as_str();
        let changed = tables.change(table, current.entry(name), Some(*settings)).await;
        let changed = changed.with_context(|| format!("failed to restore the settings of table {name}"))?;
        output::print_stderr(format!("created table {name}: {description}\n{}", unreached_note(&changed)).trim_end());
    }
    Ok(())
}
