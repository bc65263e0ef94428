//! The elements from which pages are built, and their templates.

use askama::Template;
use quorate_report::cell::{TableCell, TableColumn, TextStyle};
use quorate_report::escape::escape_bytes;
use quorate_report::findings::{Finding, groups};
use quorate_report::requests::WaterfallRow;

use super::PAGE_ROWS;
use super::chart::Chart;
use super::query::{Link, Query};
use super::ring::Ring;
use super::text::{Preview, label};
use crate::error::{ApiError, bounded};

/// A page with its navigation bar, which depends on the request.
#[derive(Template)]
#[template(path = "document.html")]
pub(super) struct Document {
    pub(super) page: Page,
    pub(super) node: String,
    /// The name of the principal, or empty.
    pub(super) user: String,
    pub(super) has_session: bool,
    pub(super) time: String,
}

/// The heading and the rendered panels of a page.
#[derive(Debug, Clone)]
pub(super) struct Page {
    /// The entry of the navigation bar that the page belongs to. `Cluster` and `Hot keys` refresh themselves.
    section: &'static str,
    title: String,
    subtitle: String,
    verdict: Option<Cell>,
    parents: Vec<Cell>,
    html: String,
}

impl Page {
    pub(super) fn new(section: &'static str, title: &str, subtitle: &str, panels: &[Panel]) -> Self {
        let html = panels.iter().filter(|panel| !panel.elements.is_empty()).map(Panel::to_string).collect();
        Self {
            section,
            title: title.to_owned(),
            subtitle: subtitle.to_owned(),
            verdict: None,
            parents: Vec::new(),
            html,
        }
    }

    /// Adds a badge after the title.
    pub(super) fn with_verdict(self, verdict: TableCell) -> Self {
        Self { verdict: Some(Cell::from(verdict).with_class("badge verdict")), ..self }
    }

    /// Adds a link before the title.
    pub(super) fn with_parent(mut self, name: impl AsRef<[u8]>, link: Link) -> Self {
        self.parents.push(Cell::data(name).with_link(link));
        self
    }

    fn navigation(&self) -> [(&'static str, &'static str, &'static str); 9] {
        [
            ("Cluster", ""),
            ("Requests", "/requests"),
            ("Hot keys", "/keys"),
            ("Tables", "/tables"),
            ("Buckets", "/buckets"),
            ("DynamoDB", "/dynamodb"),
            ("Grants", "/grants"),
            ("Quotas", "/quotas"),
            ("Audit", "/audit"),
        ]
        .map(|(name, path)| (name, path, if name == self.section { "page" } else { "false" }))
    }
}

/// A box with an optional title. It is left out if it has no elements.
#[derive(Template)]
#[template(path = "panel.html")]
pub(super) struct Panel {
    title: String,
    class: &'static str,
    elements: Vec<Element>,
}

impl Panel {
    pub(super) fn new(title: impl Into<String>, elements: Vec<Element>) -> Self {
        Self { title: title.into(), class: "", elements }
    }

    pub(super) fn with_class(self, class: &'static str) -> Self {
        Self { class, ..self }
    }
}

/// A part of a panel.
pub(super) enum Element {
    /// A paragraph with a CSS class.
    Notice(&'static str, Sentence),
    Findings(FindingBox),
    Command(String),
    Table(Table),
    /// A list of names and values.
    Facts(Vec<(String, Cell)>),
    Tiles(Vec<Tile>),
    Ring(Ring),
    Chart(Chart),
    /// A progress bar: the finished and the total amount.
    Progress(usize, usize),
    Values(Vec<ValueCard>),
    Waterfall(Vec<WaterfallRow>),
    NextPage(Link),
    /// The form that opens the trace of a request.
    RequestLookup,
    /// The form that opens an item, with its initial table.
    Lookup(String),
    Scan(ScanForm),
    /// The form that opens an item of a DynamoDB table, with the parameter and the label of each key attribute.
    KeyLookup(String, Vec<(&'static str, String)>),
    /// The login form, with the path to open afterward.
    Login(String),
}

impl Element {
    /// Creates a notice that shows text in backticks as a command. The text must not come from a client.
    pub(super) fn finding(style: TextStyle, text: &str) -> Self {
        Self::Notice(class_of(style), Sentence::new(text))
    }

    /// Creates one box for each group of findings.
    pub(super) fn findings(findings: &[Finding]) -> Vec<Self> {
        let boxes = groups(findings).into_iter().map(|group| FindingBox {
            class: class_of(group.first.severity.style()),
            kind: group.first.kind.as_str(),
            severity: group.first.severity.as_str(),
            summaries: group.summaries.iter().map(|text| Sentence::new(text)).collect(),
            effect: Sentence::new(&group.first.effect),
            remedies: group.first.remedies.iter().map(|text| Sentence::new(text)).collect(),
        });
        boxes.map(Self::Findings).collect()
    }

    pub(super) fn note(text: &str) -> Self {
        Self::finding(TextStyle::Dim, text)
    }

    /// Creates a notice without commands, because an error can quote a key.
    pub(super) fn error(error: impl std::fmt::Display) -> Self {
        Self::Notice(class_of(TextStyle::Bad), Sentence { spans: vec![escape_bytes(bounded(error).as_bytes())] })
    }

    pub(super) fn table(columns: &[TableColumn], rows: impl IntoIterator<Item = Vec<Cell>>) -> Self {
        let column = |column: &TableColumn| {
            let alignment = if column.right_aligned { "number " } else { "" };
            Column { header: column.header, class: format!("{alignment}p{}", column.drop_priority) }
        };
        Self::Table(Table { columns: columns.iter().map(column).collect(), rows: rows.into_iter().collect() })
    }

    /// Returns one page of `rows`, which starts at the parameter `skip`, and the link to the next one.
    pub(super) fn paged_table(
        columns: &[TableColumn],
        rows: impl Iterator<Item = Vec<Cell>>,
        query: &Query,
        link: &Link,
    ) -> Result<Vec<Self>, ApiError> {
        let (rows, next) = Self::select_page(rows, query, link)?;
        Ok([Self::table(columns, rows)].into_iter().chain(next).collect())
    }

    /// Like [`Self::paged_table`], for entries from which the caller has yet to build the rows.
    pub(super) fn select_page<T>(
        entries: impl Iterator<Item = T>,
        query: &Query,
        link: &Link,
    ) -> Result<(Vec<T>, Option<Self>), ApiError> {
        let skip: usize = query.parsed("skip")?.unwrap_or_default();
        let mut entries = entries.skip(skip);
        let page: Vec<_> = entries.by_ref().take(PAGE_ROWS.into()).collect();
        let next = entries.next().map(|_| Self::NextPage(link.with("skip", (skip + page.len()).to_string())));
        Ok((page, next))
    }
}

/// The form that selects the keys of a table.
pub(super) struct ScanForm {
    pub(super) table: String,
    /// The parameter, the label and the current value of each bound.
    pub(super) fields: Vec<(&'static str, &'static str, String)>,
    pub(super) shows_values: bool,
}

/// Text in which every second span is a command.
#[derive(Template)]
#[template(path = "sentence.html")]
pub(super) struct Sentence {
    spans: Vec<String>,
}

impl Sentence {
    /// Creates a sentence from text with commands in backticks.
    fn new(text: &str) -> Self {
        Self { spans: escape_bytes(text.as_bytes()).split('`').map(str::to_owned).collect() }
    }
}

/// The findings that share an effect and remedies.
#[derive(Template)]
#[template(path = "findings.html")]
pub(super) struct FindingBox {
    class: &'static str,
    kind: &'static str,
    severity: &'static str,
    summaries: Vec<Sentence>,
    effect: Sentence,
    remedies: Vec<Sentence>,
}

/// A table whose rows have one cell per column.
pub(super) struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<Cell>>,
}

struct Column {
    header: &'static str,
    /// The CSS classes for the alignment, and for the order in which a narrow screen hides columns.
    class: String,
}

/// A short text with CSS classes and an optional link.
#[derive(Debug, Clone, Template)]
#[template(path = "cell.html")]
pub(super) struct Cell {
    text: String,
    class: String,
    link: Option<Link>,
}

impl Cell {
    pub(super) fn new(text: impl std::fmt::Display) -> Self {
        Self { text: escape_bytes(text.to_string().as_bytes()), class: String::new(), link: None }
    }

    /// Creates a cell with the start of a key, a name or a value.
    pub(super) fn data(bytes: impl AsRef<[u8]>) -> Self {
        Self { text: label(bytes.as_ref()), class: "data".to_owned(), link: None }
    }

    /// Converts a row of a command's output.
    pub(super) fn row(cells: Vec<TableCell>) -> Vec<Self> {
        cells.into_iter().map(Self::from).collect()
    }

    pub(super) fn with_link(self, link: Link) -> Self {
        Self { link: Some(link), ..self }
    }

    pub(super) fn with_class(self, class: &str) -> Self {
        Self { class: format!("{} {class}", self.class), ..self }
    }
}

impl From<TableCell> for Cell {
    fn from(cell: TableCell) -> Self {
        Self { class: cell.style.map_or("", class_of).to_owned(), ..Self::new(cell.text) }
    }
}

/// A prominent figure.
pub(super) struct Tile {
    name: &'static str,
    value: Cell,
    detail: Cell,
    /// The filled part of a bar next to the value, in percent.
    meter: Option<u8>,
}

impl Tile {
    pub(super) fn new(name: &'static str, value: impl Into<Cell>, detail: &str) -> Self {
        Self { name, value: value.into(), detail: Cell::new(detail), meter: None }
    }

    pub(super) fn with_meter(self, percent: u8) -> Self {
        Self { meter: Some(percent), ..self }
    }
}

/// One version of an item.
pub(super) struct ValueCard {
    pub(super) title: String,
    pub(super) detail: String,
    pub(super) preview: Preview,
}

const fn class_of(style: TextStyle) -> &'static str {
    match style {
        TextStyle::Bold => "bold",
        TextStyle::Dim => "dim",
        TextStyle::Good => "good",
        TextStyle::Warn => "warn",
        TextStyle::Bad => "bad",
    }
}
