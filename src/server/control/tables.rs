//! The checks of a change of table settings, which depend on its author's grants and quota, and on the members' clocks.

use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_protocol::ring::{TableSettings, Tables};
use quorate_protocol::types::TableName;
use quorate_protocol::wire::{Failure, FailureCode, TableChange};
use quorate_transport::client_quota::within_fair_share;

use crate::cluster::context::ControlContext;

/// Returns the entries that apply a change of a table's settings, unless they were modified concurrently.
pub(super) fn check_change(cx: &ControlContext, role: &Role, change: &TableChange) -> Result<Tables, Failure> {
    let (Role::Admin(author) | Role::Client(author)) = role else {
        return Err(Failure::new(FailureCode::NotAllowed, "nodes cannot change tables"));
    };
    let bad_input = |error: &dyn std::fmt::Display| Failure::new(FailureCode::BadInput, error.to_string());
    let view = cx.cluster.require_view()?;
    let name = TableName::new(change.name.clone().into()).map_err(|error| bad_input(&error))?;
    if name.is_model_table() && change.settings.is_some() {
        let text = format!(
            "cannot change the settings of table {name:?}: it is reserved for object storage, and other \
                 settings could lose objects; nothing was changed; use another table"
        );
        return Err(Failure::new(FailureCode::BadInput, text));
    }
    let current = view.tables().entry(name.as_str());
    if current.map(|entry| entry.stamp) != change.expected {
        let last_author = current.map_or("an unknown user", |entry| entry.author.as_str());
        let text = format!(
            "the settings of table {} were changed concurrently by {}; review them and retry",
            change.name,
            if last_author.is_empty() { "cluster creation" } else { last_author }
        );
        return Err(Failure::new(FailureCode::Conflict, text));
    }
    if change.settings.is_some_and(|settings| settings.quorum.is_some()) {
        name.require_ordinary("a choice of quorum")?;
    }
    let reserved = if change.settings.is_none() { view.tables().reserve_dropped(&name) } else { Tables::default() };
    if current.and_then(|entry| entry.settings) == change.settings {
        return Ok(reserved);
    }
    let now = cx.local.clock.now();
    if let Some(error) = cx.peers.clocks.excessive_offset_ms(now) {
        let text = format!(
            "cannot change table settings: changes are ordered by time, and this node's clock differs from \
                 most members' by {} s; correct the clock or use another member",
            error.unsigned_abs() / 1_000
        );
        return Err(Failure::new(FailureCode::Conflict, text));
    }
    if change
        .settings
        .is_some_and(|settings| settings != TableSettings { ttl_ms: settings.ttl_ms, ..TableSettings::default() })
    {
        name.require_ordinary("conflict policies or cell versions").map_err(|error| bad_input(&error))?;
    }
    if matches!(role, Role::Client(_)) && change.settings.is_some() {
        check_table_quota(view.tables(), &name, author)?;
    }
    let mut next =
        view.tables().change(&name, change.settings, author, now.wall_time).map_err(|error| bad_input(&error))?;
    // A reservation stops writes, so it needs the same grant as a change of the reserved table.
    if !name.similar_names().all(|other| cx.access.allows(role, Resource::table(&other), AccessLevel::Admin)) {
        next = next.reserve(|_| false).join(next);
    }
    Ok(next.join(reserved))
}

/// Refuses to give a table settings if the client `author` has used up its quota of tables or of table names.
/// Administrators have no quota, because they must be able to restore any backup.
fn check_table_quota(tables: &Tables, name: &TableName, author: &str) -> Result<(), Failure> {
    let check = |authors: Vec<&str>, limit: usize, what: &str, remedy: &str| {
        let own = authors.iter().filter(|other| **other == author).count();
        if within_fair_share(own, authors.len(), limit) {
            return Ok(());
        }
        let text = format!(
            "cannot configure another table: client {author} has {own} of the {} {what}; the limit is {limit}, and a \
             client may use at most as many as remain free; {remedy}",
            authors.len()
        );
        Err(Failure::new(FailureCode::BadInput, text))
    };
    let entry = tables.entry(name.as_str());
    if entry.is_none_or(|entry| entry.settings.is_none()) {
        let authors = tables.iter().map(|(_, entry, _)| entry.author.as_str()).collect();
        check(authors, Tables::CONFIGURED_MAX, "tables with settings", "drop a table")?;
    }
    if entry.is_none() {
        let authors = tables.entries().map(|(_, entry)| entry.author.as_str()).collect();
        check(authors, Tables::NAMES_MAX, "names that ever had settings", "reuse the name of a dropped table")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn client_gets_half_of_the_table_settings_and_regains_dropped_ones() {
        let name = |number: usize| TableName::new(format!("t{number}").into()).unwrap();
        let change = |tables: Tables, number, settings| {
            let change = tables.change(&name(number), settings, "greedy", WallTime::from_millis(1)).unwrap();
            tables.join(change)
        };
        let share = Tables::CONFIGURED_MAX / 2;
        let tables =
            (0..share).fold(Tables::default(), |tables, number| change(tables, number, Some(TableSettings::default())));
        let failure = check_table_quota(&tables, &name(share), "greedy").unwrap_err();
        assert!(failure.message.contains("client greedy has 2048"), "{failure}");
        assert_eq!(check_table_quota(&tables, &name(share), "other"), Ok(()));
        assert_eq!(check_table_quota(&tables, &name(0), "greedy"), Ok(()), "existing settings can change");
        let tables = change(tables, 0, None);
        assert_eq!(check_table_quota(&tables, &name(share), "greedy"), Ok(()));

        let tables = (0..Tables::NAMES_MAX / 2).fold(tables, |tables, number| change(tables, number, None));
        assert!(check_table_quota(&tables, &name(Tables::NAMES_MAX), "greedy").is_err());
        assert_eq!(check_table_quota(&tables, &name(Tables::NAMES_MAX), "other"), Ok(()));
        assert_eq!(check_table_quota(&tables, &name(0), "greedy"), Ok(()));
    }
}
