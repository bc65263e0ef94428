//! Formats the result of `key inspect` for a terminal.

use quorate_client::inspect::Inspection;
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::Dot;
use quorate_report::inspection::{
    NODE_COLUMNS, VERSION_COLUMNS, acceptor_lines, distinct_copies, format_dots, preference_list, replica_note,
    replica_row, version_row,
};

use crate::output::{Colors, TextStyle};
use crate::text_table::TextTable;

/// Formats an item's placement, one row per node, and the versions of each distinct copy.
pub(super) fn to_text(
    address: &Address,
    inspection: &Inspection,
    partitions: u32,
    now: WallTime,
    width: Option<usize>,
    colors: Colors,
) -> String {
    let mut lines = vec![
        format!("item       {address:?}"),
        format!("hash       {:016x}", inspection.hash.to_bits()),
        format!("partition  {} of {partitions}", inspection.partition),
        format!("owners     {}", preference_list(inspection)),
        String::new(),
    ];
    let merged = inspection.join();
    let rows = inspection.replicas.iter().map(|replica| replica_row(replica, &merged, now)).collect();
    let (table, _) = TextTable::new(&NODE_COLUMNS, rows).render(width, colors);
    lines.extend(table);
    for (names, item, lengths) in distinct_copies(inspection) {
        lines.extend([String::new(), colors.paint(TextStyle::Bold, &format!("on {}", names.join(", ")))]);
        if !item.versions().is_empty() {
            let versions =
                item.versions().iter().zip(lengths).map(|(version, bytes)| version_row(version, *bytes, now));
            lines.extend(TextTable::new(&VERSION_COLUMNS, versions.collect()).render(width, colors).0);
        }
        lines.extend(acceptor_lines(item));
        let vector: Vec<Dot> = item.vector().iter().collect();
        if !vector.is_empty() {
            lines.push(format!("version vector: {}", format_dots(&vector)));
        }
    }
    let mut notes: Vec<String> =
        inspection.replicas.iter().filter_map(|replica| replica_note(replica, &merged)).collect();
    if address.table().is_linearizable() {
        notes.push("a copy holds a proposal that may not be chosen; `quorate get` shows the item's state".to_owned());
    }
    if !notes.is_empty() {
        lines.push(String::new());
        lines.append(&mut notes);
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use quorate_report::test_util::{NOW, address, inspection};

    use super::*;

    #[test]
    fn text_shows_each_copy_and_the_lagging_replica() {
        let text = to_text(&address(), &inspection(), 64, NOW, None, Colors::NONE);
        let expected = "\
item       carts/alice
hash       3f2a000000000000
partition  p0015 of 64
owners     n1, n2, n3; fallbacks n4, n5, and 1 more (not queried)

NODE  ROLE      STATE        VERSIONS  BYTES  NEWEST
n1    owner     up to date          2   12 B  3m ago
n2    owner     behind              1   12 B  3m ago
n3    owner     no response         -      -       -
n4    fallback  has hints           2   12 B  3m ago
n5    fallback  no hints            -      -       -

on n1, n4
VERSION             KIND       BYTES     AGE  WRITTEN                   WRITE ID
0000000000000007:4  value       12 B  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000004
0000000000000007:5  tombstone      -  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000005

on n2
VERSION             KIND   BYTES     AGE  WRITTEN                   WRITE ID
0000000000000007:4  value   12 B  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000004

n2 is behind: it is missing 0000000000000007:5
n3 is not responding: there is no connection
";
        assert_eq!(text, expected);
    }
}
