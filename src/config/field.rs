//! What is known of a field of a file beside its value: for the reference, the environment and errors.

use std::fmt::Write as _;

/// How a field's value is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldKind {
    /// A text in quotes.
    Text,
    /// A whole number.
    Number,
    /// Bytes: a whole number, or a text with a unit.
    Bytes,
    /// A time: a text with its unit.
    Time,
    /// A list of texts.
    List,
}

/// What the reference shows of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReferenceStyle {
    /// A value that everybody has to choose: the line stands.
    Required,
    /// The default: the line is commented out, and means nothing else when it is not.
    Default,
    /// There is no default, or it depends: the commented line is an example.
    Example,
}

/// A field of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FieldSpec {
    /// The section it stands in, such as `http.data`; empty at the top.
    pub(crate) section: &'static str,
    /// Its name there.
    pub(crate) name: &'static str,
    pub(crate) kind: FieldKind,
    /// What it means, what more and less of it cost; line by line, as rustdoc hands it over.
    pub(crate) help: &'static [&'static str],
    pub(crate) style: ReferenceStyle,
    /// The value shown, as TOML.
    pub(crate) value: &'static str,
}

/// One section with its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SectionSpec {
    /// As in its header; empty at the top.
    pub(crate) path: &'static str,
    pub(crate) help: &'static [&'static str],
    pub(crate) fields: &'static [FieldSpec],
}

impl FieldSpec {
    /// Its name with its sections: `http.data.mode`.
    pub(crate) fn path(&self) -> String {
        match self.section {
            "" => self.name.to_owned(),
            section => format!("{section}.{}", self.name),
        }
    }

    /// The environment variable that overrides it: `QUORATE_HTTP_DATA_MODE`.
    pub(crate) fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.path().replace('.', "_").to_uppercase())
    }
}

/// What the names of our environment variables begin with.
pub(crate) const VARIABLE_PREFIX: &str = "QUORATE_";

/// The sections as a file with comments that one can start from.
pub(crate) fn reference(sections: &[SectionSpec]) -> String {
    let mut text = String::new();
    for section in sections {
        if !section.path.is_empty() {
            text.push('\n');
        }
        write_comment(&mut text, section.help);
        if !section.path.is_empty() {
            write_line(&mut text, &format!("[{}]", section.path));
        }
        for (at, field) in section.fields.iter().enumerate() {
            // A header stands close to its first field.
            if at > 0 || section.path.is_empty() {
                text.push('\n');
            }
            write_comment(&mut text, field.help);
            let prefix = if field.style == ReferenceStyle::Required { "" } else { "# " };
            write_line(&mut text, &format!("{prefix}{} = {}", field.name, field.value));
        }
    }
    text
}

fn write_comment(text: &mut String, lines: &[&str]) {
    for content in lines {
        write_line(text, format!("#{content}").trim_end());
    }
}

fn write_line(text: &mut String, content: &str) {
    writeln!(text, "{content}").expect("a String takes all that is written to it");
}
