//! Table cells and columns, which a terminal and a web page can both show.

/// The emphasis or color of text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextStyle {
    /// A heading.
    Bold,
    /// Secondary information.
    Dim,
    /// Green, for a healthy condition.
    Good,
    /// Yellow, for a condition that an operator should check.
    Warn,
    /// Red, for a condition that requires action.
    Bad,
}

/// The definition of a column in a table: its header, its alignment and how early a narrow screen hides it.
#[derive(Debug, Clone, Copy)]
pub struct TableColumn {
    /// The title, in upper case.
    pub header: &'static str,
    /// The order in which columns are dropped on a narrow screen: highest first, and never if 0.
    pub drop_priority: u8,
    /// Whether the cells are right-aligned, as numbers are.
    pub right_aligned: bool,
}

impl TableColumn {
    /// Creates a left-aligned column.
    #[must_use]
    pub const fn text(header: &'static str, drop_priority: u8) -> Self {
        Self { header, drop_priority, right_aligned: false }
    }

    /// Creates a right-aligned column.
    #[must_use]
    pub const fn number(header: &'static str, drop_priority: u8) -> Self {
        Self { header, drop_priority, right_aligned: true }
    }
}

/// The text and optional color of one cell in a table.
#[derive(Debug, Clone, Default)]
pub struct TableCell {
    /// The contents.
    pub text: String,
    /// The color, if any.
    pub style: Option<TextStyle>,
}

impl TableCell {
    /// Creates a cell without a color.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), style: None }
    }

    /// Creates a cell with a color.
    #[must_use]
    pub fn styled(text: impl Into<String>, style: TextStyle) -> Self {
        Self { text: text.into(), style: Some(style) }
    }

    /// Returns the placeholder `-` for a value that is unknown or not applicable.
    #[must_use]
    pub fn none() -> Self {
        Self::styled("-", TextStyle::Dim)
    }
}
