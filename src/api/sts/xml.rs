//! The XML documents of responses, in AWS's query protocol.

use quick_xml::escape::escape;

const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";

/// A sequence of encoded elements.
#[derive(Default)]
pub(crate) struct Elements(String);

impl Elements {
    /// Appends an element that contains only text. A character that XML cannot hold becomes U+FFFD.
    pub(crate) fn text(self, name: &str, text: &str) -> Self {
        let text = text.replace(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'), "\u{fffd}");
        self.group(name, &Self(escape(text).into_owned()))
    }

    /// Appends an element that contains others.
    pub(crate) fn group(mut self, name: &str, children: &Self) -> Self {
        self.0.extend(["<", name, ">", &children.0, "</", name, ">"]);
        self
    }

    /// Returns a document whose root contains the elements.
    pub(crate) fn into_document(self, root: &str) -> String {
        format!("<{root} xmlns=\"{NAMESPACE}\">{}</{root}>", self.0)
    }
}
