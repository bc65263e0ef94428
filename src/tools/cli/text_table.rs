//! Text tables with automatic column widths and per-cell colors that fit the terminal.
//!
//! ```text
//!   wide      NODE  ZONE  STATE  PARTITIONS  STORED  HINTS  REPAIR AGE  UPTIME  VERSION
//!   narrow    NODE  STATE  STORED  REPAIR AGE    the least important columns are dropped first
//!   narrower  NODE  STA..  STORED                then the widest remaining columns are truncated
//! ```
//!
//! Lines are never wrapped, because a wrapped table is unreadable.

pub(super) use quorate_report::cell::{TableCell, TableColumn};
use quorate_report::escape::escape_line;

use super::output::{Colors, TextStyle};

/// The number of spaces between two columns.
const COLUMN_GAP: usize = 2;
/// The minimum width to which a column is truncated.
const COLUMN_WIDTH_MIN: usize = 4;

/// A table that renders as aligned text for a terminal.
#[derive(Debug)]
pub(super) struct TextTable {
    columns: Vec<TableColumn>,
    rows: Vec<Vec<TableCell>>,
}

impl TextTable {
    /// Creates a table. Every row must have one cell per column.
    pub(super) fn new(columns: &[TableColumn], mut rows: Vec<Vec<TableCell>>) -> Self {
        // A cell must not forge a row, and its width is that of the escaped text.
        for cell in rows.iter_mut().flatten() {
            cell.text = escape_line(cell.text.as_bytes());
        }
        Self { columns: columns.to_vec(), rows }
    }

    /// Removes the column with the given header, if there is one.
    pub(super) fn without_column(mut self, header: &str) -> Self {
        let Some(at) = self.columns.iter().position(|column| column.header == header) else { return self };
        self.columns.remove(at);
        self.rows.iter_mut().filter(|row| row.len() > at).for_each(|row| drop(row.remove(at)));
        self
    }

    /// Renders the table for standard output, with a newline after each row.
    pub(super) fn to_text(&self) -> String {
        self.render(super::output::terminal_width(), Colors::for_stdout()).0.join("\n") + "\n"
    }

    /// Renders the table within `width` columns, if given. Returns the lines, starting with the header row, and the
    /// headers of the dropped columns.
    pub(super) fn render(&self, width: Option<usize>, colors: Colors) -> (Vec<String>, Vec<&'static str>) {
        let mut visible: Vec<usize> = (0..self.columns.len()).collect();
        let mut widths: Vec<usize> = visible.iter().map(|at| self.column_width(*at)).collect();
        let mut omitted = Vec::new();
        let total = |visible: &[usize], widths: &[usize]| {
            visible.iter().filter_map(|at| widths.get(*at)).sum::<usize>()
                + COLUMN_GAP * visible.len().saturating_sub(1)
        };
        let limit = width.unwrap_or(usize::MAX);
        while total(&visible, &widths) > limit {
            let drop_priority = |at: &usize| self.columns.get(*at).map_or(0, |column| column.drop_priority);
            let Some(least_important) =
                visible.iter().copied().max_by_key(drop_priority).filter(|at| drop_priority(at) > 0)
            else {
                break;
            };
            visible.retain(|at| *at != least_important);
            omitted.extend(self.columns.get(least_important).map(|column| column.header));
        }
        while total(&visible, &widths) > limit {
            let widest = visible.iter().copied().max_by_key(|at| widths.get(*at).copied());
            match widest.and_then(|at| widths.get_mut(at)).filter(|width| **width > COLUMN_WIDTH_MIN) {
                Some(width) => *width -= 1,
                None => break,
            }
        }
        let header = self.columns.iter().map(|column| TableCell::styled(column.header, TextStyle::Bold)).collect();
        let all = std::iter::once(&header).chain(&self.rows);
        let lines = all.map(|cells: &Vec<TableCell>| self.render_row(cells, &visible, &widths, colors)).collect();
        omitted.reverse();
        (lines, omitted)
    }

    fn column_width(&self, column: usize) -> usize {
        let header = self.columns.get(column).map_or(0, |column| column.header.len());
        let cells = self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.text.chars().count());
        cells.chain([header]).max().unwrap_or(0)
    }

    fn render_row(&self, cells: &[TableCell], visible: &[usize], widths: &[usize], colors: Colors) -> String {
        let mut line = String::new();
        for (position, at) in visible.iter().enumerate() {
            let (Some(cell), Some(width), Some(column)) = (cells.get(*at), widths.get(*at), self.columns.get(*at))
            else {
                continue;
            };
            let text = truncate(&cell.text, *width);
            let pad = " ".repeat(width.saturating_sub(text.chars().count()));
            let text = cell.style.map_or_else(|| text.clone(), |style| colors.paint(style, &text));
            let is_last = position + 1 == visible.len();
            match (column.right_aligned, is_last) {
                (true, _) => line.push_str(&(pad + &text)),
                (false, true) => line.push_str(&text),
                (false, false) => line.push_str(&(text + &pad)),
            }
            if !is_last {
                line.push_str(&" ".repeat(COLUMN_GAP));
            }
        }
        line
    }
}

/// Truncates `text` to `width` characters, ending it with `..` if it was shortened.
pub(super) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    let kept = text.chars().take(width.saturating_sub(2));
    kept.chain("..".chars().take(width)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> TextTable {
        let columns = [
            TableColumn::text("NODE", 0),
            TableColumn::text("ZONE", 2),
            TableColumn::text("STATE", 0),
            TableColumn::number("STORED", 1),
            TableColumn::text("VERSION", 3),
        ];
        let row = |cells: [&str; 5]| cells.map(TableCell::new).to_vec();
        TextTable::new(
            &columns,
            vec![row(["n1", "a", "alive", "1.2 GiB", "0.1.0"]), row(["a-long-name", "b", "unreachable", "-", "-"])],
        )
    }

    fn render(width: Option<usize>) -> (Vec<String>, Vec<&'static str>) {
        table().render(width, Colors::NONE)
    }

    #[test]
    fn column_widths_match_their_contents() {
        let (lines, omitted) = render(None);
        assert_eq!(
            lines,
            [
                "NODE         ZONE  STATE         STORED  VERSION",
                "n1           a     alive        1.2 GiB  0.1.0",
                "a-long-name  b     unreachable        -  -",
            ]
        );
        assert!(omitted.is_empty());
    }

    #[test]
    fn narrow_terminal_drops_the_least_important_columns_first() {
        for (width, dropped) in
            [(47, vec!["VERSION"]), (35, vec!["ZONE", "VERSION"]), (24, vec!["STORED", "ZONE", "VERSION"])]
        {
            let (lines, omitted) = render(Some(width));
            assert_eq!(omitted, dropped, "{lines:?}");
            assert!(lines.iter().all(|line| line.chars().count() <= width), "{lines:?}");
        }
    }

    #[test]
    fn essential_columns_are_truncated_to_fit_the_terminal() {
        for width in [10, 12, 17, 20] {
            let (lines, _) = render(Some(width));
            assert!(lines.iter().all(|line| line.chars().count() <= width), "{width}: {lines:?}");
        }
        // Both columns are truncated, the wider one first.
        assert_eq!(render(Some(17)).0, ["NODE      STATE", "n1        alive", "a-long..  unrea.."]);
    }

    #[test]
    fn color_codes_have_no_width_and_cannot_come_from_a_cell() {
        let cells = vec![vec![TableCell::styled("alive", TextStyle::Good), TableCell::new("\x1b[32m\nx")]];
        let columns = [TableColumn::text("STATE", 0), TableColumn::text("B", 0)];
        let (lines, _) = TextTable::new(&columns, cells).render(None, Colors::ALL);
        assert_eq!(crate::output::render(lines[1].as_bytes()), "\x1b[32malive\x1b[0m  \\x1b[32m\\nx");
    }
}
