//! Metadata of configuration fields, used for the reference configuration, environment overrides and errors.

/// The value type of a configuration field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldKind {
    /// A quoted string.
    Text,
    /// `true` or `false`.
    Flag,
    /// An integer.
    Number,
    /// A size: an integer number of bytes, or a string with a unit.
    Bytes,
    /// A duration: a string with a unit.
    Time,
    /// A list of strings.
    List,
}

/// The way in which a field appears in the output of `quorate config reference`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReferenceStyle {
    /// A required field, shown with an example value and not commented out.
    Required,
    /// An optional field, commented out and shown with its default, so uncommenting it changes nothing.
    Default,
    /// An optional field without a fixed default, commented out and shown with an example value.
    Example,
}

/// The name, type and help text of a configuration field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FieldSpec {
    /// The section that contains the field, such as `http.data`. Empty at the top level.
    pub(crate) section: &'static str,
    /// The name of the field within its section.
    pub(crate) name: &'static str,
    pub(crate) kind: FieldKind,
    /// The help text of the field, one element per doc comment line.
    pub(crate) help: &'static [&'static str],
    pub(crate) style: ReferenceStyle,
    /// The default or example value, as TOML.
    pub(crate) value: &'static str,
}

/// The name, help text and fields of a configuration file section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SectionSpec {
    /// The name in the section header, such as `http.data`. Empty for the top level.
    pub(crate) path: &'static str,
    pub(crate) help: &'static [&'static str],
    pub(crate) fields: &'static [FieldSpec],
}

impl FieldSpec {
    /// Returns the full name of the field, such as `http.data.listen`.
    pub(crate) fn path(&self) -> String {
        match self.section {
            "" => self.name.to_owned(),
            section => format!("{section}.{}", self.name),
        }
    }

    /// Returns the environment variable that overrides the field, such as `QUORATE_HTTP_DATA_LISTEN`.
    pub(crate) fn variable(&self) -> String {
        variable_name(&self.path())
    }
}

/// Returns the environment variable for the field with this full name.
pub(crate) fn variable_name(field: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", field.replace('.', "_").to_uppercase())
}

/// The prefix of all environment variables that override configuration fields.
pub(crate) const VARIABLE_PREFIX: &str = "QUORATE_";

/// Renders `sections` as a commented example configuration file.
pub(crate) fn reference(sections: &[SectionSpec]) -> String {
    let mut lines = Vec::new();
    for section in sections {
        lines.extend(comment(section.help));
        // The comment of the top level is followed by a blank line instead of a header.
        lines.push(if section.path.is_empty() { String::new() } else { format!("[{}]", section.path) });
        for field in section.fields {
            lines.extend(comment(field.help));
            let prefix = if field.style == ReferenceStyle::Required { "" } else { "# " };
            lines.push(format!("{prefix}{} = {}\n", field.name, field.value));
        }
    }
    format!("{}\n", lines.join("\n").trim_end())
}

fn comment(help: &[&str]) -> impl Iterator<Item = String> {
    help.iter().map(|line| format!("#{}", line.trim_end()))
}
