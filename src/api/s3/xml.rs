//! Strict parsing of XML request bodies.
//!
//! Object keys can contain control characters that XML 1.0 forbids. Like AWS, the API reads and writes them as
//! character references.

use std::error::Error as _;
use std::fmt::Display;
use std::str::FromStr;

use quick_xml::Reader;
use quick_xml::escape::{EscapeError, ParseCharRefError, resolve_xml_entity};
use quick_xml::events::{BytesRef, Event};
use quorate_protocol::types::excerpt;

use crate::error::{S3Error, S3Result, s3_error};

/// The start of every response document.
pub(super) const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;
/// The maximum number of elements in a document: 10,000 parts with a number, an ETag and five checksums each.
const ELEMENTS_MAX: usize = 80_001;
/// The maximum nesting of elements. Lifecycle rules need the most, which is six levels.
const DEPTH_MAX: usize = 8;

/// An element of a request document, without attributes or namespaces.
///
/// Its children can only be read through [`Self::fields`], which fails if any of them is left unread.
#[derive(Debug, Default)]
pub(super) struct XmlElement {
    name: Box<str>,
    text: String,
    children: Vec<Self>,
}

/// The children of an [`XmlElement`] that have not been read yet.
#[derive(Debug)]
pub(super) struct XmlFields(XmlElement);

/// Returns the error for a document that the operation cannot accept. Most clients show only the message of an error,
/// so unlike that of AWS, it gives the reason.
pub(super) fn malformed(reason: impl Display) -> S3Error {
    s3_error!(MalformedXML, "{reason}")
}

/// Returns the error for a body that is not XML.
fn syntax_error(reason: impl Display) -> S3Error {
    malformed(format_args!("the XML is not well-formed: {}", excerpt(reason)))
}

/// Returns the `MalformedXML` error for a failure of the parser, whose own message omits the reason.
fn parse_error(error: &quick_xml::Error) -> S3Error {
    syntax_error(error.source().unwrap_or(error))
}

/// Returns the text of a numeric or named reference.
fn resolve_reference(reference: &BytesRef<'_>) -> S3Result<String> {
    let character = match reference.resolve_char_ref() {
        // XML forbids these two characters, but a key can have them.
        Err(quick_xml::Error::Escape(EscapeError::InvalidCharRef(ParseCharRefError::IllegalCharacter(
            code @ (0xfffe | 0xffff),
        )))) => char::from_u32(code),
        result => result.map_err(|error| parse_error(&error))?,
    };
    let text = character.map(String::from).or_else(|| resolve_xml_entity(reference).map(String::from));
    text.ok_or_else(|| syntax_error(format_args!("unknown entity &{};", &**reference)))
}

impl XmlElement {
    /// Parses a UTF-8 document whose root element must be named `root`.
    pub(super) fn parse(document: &[u8], root: &str) -> S3Result<Self> {
        let text = str::from_utf8(document).map_err(|error| malformed(format!("the XML must be UTF-8: {error}")))?;
        let mut reader = Reader::from_str(text);
        reader.config_mut().expand_empty_elements = true;
        let mut current = Self::default();
        let mut ancestors = Vec::<Self>::new();
        let mut elements = 0;
        loop {
            match reader.read_event().map_err(|error| parse_error(&error))? {
                Event::Start(start) => {
                    elements += 1;
                    if elements > ELEMENTS_MAX || ancestors.len() == DEPTH_MAX {
                        return Err(malformed(format!(
                            "the XML exceeds {ELEMENTS_MAX} elements or {DEPTH_MAX} levels"
                        )));
                    }
                    let child = Self { name: start.local_name().into_inner().into(), ..Self::default() };
                    ancestors.push(std::mem::replace(&mut current, child));
                }
                Event::End(_) => {
                    let parent = ancestors.pop().ok_or_else(|| syntax_error("unexpected end tag"))?;
                    let mut child = std::mem::replace(&mut current, parent);
                    child.children.shrink_to_fit();
                    current.children.push(child);
                }
                Event::Text(text) => current.text += &text.xml10_content(),
                Event::CData(text) => current.text += &text.xml10_content(),
                Event::GeneralRef(reference) => current.text += &resolve_reference(&reference)?,
                Event::Decl(declaration) => {
                    let encoding = declaration.encoding().transpose().map_err(syntax_error)?;
                    if encoding.is_some_and(|name| !name.eq_ignore_ascii_case("utf-8")) && !document.is_ascii() {
                        return Err(malformed("the encoding must be UTF-8"));
                    }
                }
                Event::Comment(_) | Event::PI(_) => {}
                Event::DocType(_) => return Err(malformed("DOCTYPE is not supported")),
                Event::Empty(_) => unreachable!("the reader expands empty elements"),
                Event::Eof if ancestors.is_empty() => return current.into_root(root),
                Event::Eof => return Err(syntax_error(format!("{} is not closed", current.name))),
            }
        }
    }

    /// Returns the only element of a document, which must be named `root`.
    fn into_root(mut self, root: &str) -> S3Result<Self> {
        match self.children.pop() {
            Some(element) if self.children.is_empty() && self.text.trim_ascii().is_empty() => {
                match *element.name == *root {
                    true => Ok(element),
                    false => Err(malformed(format!("unexpected root element {}; use {root}", excerpt(&element.name)))),
                }
            }
            _ => Err(syntax_error(format_args!("the body must be one element, {root}"))),
        }
    }

    /// Returns the text of an element that must have no children. Whitespace is preserved.
    pub(super) fn text(self) -> S3Result<String> {
        self.require_no_children()?;
        Ok(self.text)
    }

    /// Parses the text of an element as a number, a boolean or a similar token.
    pub(super) fn value<T: FromStr>(self) -> S3Result<T> {
        self.require_no_children()?;
        self.text
            .trim()
            .parse()
            .map_err(|_| malformed(format!("invalid value {:?} in {}", excerpt(&self.text), self.name)))
    }

    /// Passes the children to `read`. Fails if the element has text, or a child that `read` does not take.
    pub(super) fn fields<T>(self, read: impl FnOnce(&mut XmlFields) -> S3Result<T>) -> S3Result<T> {
        if !self.text.trim_ascii().is_empty() {
            return Err(malformed(format!("unexpected text in {}", self.name)));
        }
        let mut fields = XmlFields(self);
        let value = read(&mut fields)?;
        fields.0.require_no_children()?;
        Ok(value)
    }

    fn require_no_children(&self) -> S3Result<()> {
        match self.children.first() {
            Some(child) => Err(malformed(format!("unexpected element {} in {}", excerpt(&child.name), self.name))),
            None => Ok(()),
        }
    }
}

impl XmlFields {
    /// Takes all children with this name, in document order.
    pub(super) fn all(&mut self, name: &str) -> Vec<XmlElement> {
        self.0.children.extract_if(.., |child| *child.name == *name).collect()
    }

    /// Takes a child that may occur at most once.
    pub(super) fn optional(&mut self, name: &str) -> S3Result<Option<XmlElement>> {
        let mut all = self.all(name);
        if all.len() > 1 { Err(malformed(format!("{name} is repeated in {}", self.0.name))) } else { Ok(all.pop()) }
    }

    /// Takes a child that must occur exactly once.
    pub(super) fn required(&mut self, name: &str) -> S3Result<XmlElement> {
        self.optional(name)?.ok_or_else(|| malformed(format!("{name} is missing in {}", self.0.name)))
    }

    /// Takes the [text](XmlElement::text) of an optional child.
    pub(super) fn text(&mut self, name: &str) -> S3Result<Option<String>> {
        self.optional(name)?.map(XmlElement::text).transpose()
    }

    /// Takes the [value](XmlElement::value) of an optional child.
    pub(super) fn value<T: FromStr>(&mut self, name: &str) -> S3Result<Option<T>> {
        self.optional(name)?.map(XmlElement::value).transpose()
    }

    /// Fails with `NotImplemented` if a child has one of these names, which are valid at AWS.
    pub(super) fn refuse(&self, names: &[&str]) -> S3Result<()> {
        self.refuse_child(self.0.children.iter().find(|child| names.contains(&&*child.name)))
    }

    /// Fails with `NotImplemented` if any child is left.
    pub(super) fn refuse_rest(&self) -> S3Result<()> {
        self.refuse_child(self.0.children.first())
    }

    fn refuse_child(&self, child: Option<&XmlElement>) -> S3Result<()> {
        let Some(XmlElement { name, .. }) = child else { return Ok(()) };
        Err(s3_error!(NotImplemented, "{} in {} is not supported; nothing was changed", excerpt(name), self.0.name))
    }

    /// Like [`Self::refuse`], but takes those children that are empty. Filters and conditions must not use this method,
    /// because their absence widens a request.
    pub(super) fn refuse_unless_empty(&mut self, names: &[&str]) -> S3Result<()> {
        let is_empty = |child: &XmlElement| child.children.is_empty() && child.text.trim_ascii().is_empty();
        self.0.children.retain(|child| !(names.contains(&&*child.name) && is_empty(child)));
        self.refuse(names)
    }
}

/// Returns whether an XML parser would reject this character, or could normalize it as whitespace or a line end.
pub(super) fn needs_reference(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}' | '\u{fffe}' | '\u{ffff}')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xml_writer::XmlWriter;

    fn key(document: &str, root: &str) -> S3Result<String> {
        XmlElement::parse(document.as_bytes(), root)?.fields(|fields| fields.required("Key")?.text())
    }

    #[test]
    fn every_character_of_a_key_survives_a_round_trip() {
        let all: String = " \r\n]]>".chars().chain('\u{1}'..='\u{1ffff}').chain([char::MAX, ' ']).collect();
        let document = XmlWriter::new("InitiateMultipartUploadResult").text("Key", &all).finish();
        assert!(!document.contains(char::is_control));
        assert!(key(&document, "InitiateMultipartUploadResult").unwrap() == all);
    }

    #[test]
    fn syntax_error_names_its_reason() {
        let error = format!("{:?}", key("<A><Key></Other></A>", "A").unwrap_err());
        assert!(error.contains("</Other>"), "{error}");
    }

    #[test]
    fn markup_in_an_etag_is_escaped() {
        assert!(XmlWriter::new("A").etag("<&").finish().contains(r#"<ETag>"&lt;&amp;"</ETag>"#));
    }

    #[test]
    fn text_includes_cdata_and_references() {
        let document =
            "\u{feff}<s:A xmlns:s='x'>\n <Key> a<![CDATA[<&amp;>]]><!-- b -->&lt;&#x1F600;&#1;</Key></s:A>\n";
        assert_eq!(key(document, "A").unwrap(), " a<&amp;><\u{1f600}\u{1}");
    }

    #[test]
    fn content_that_is_not_read_is_rejected() {
        let wide = format!("<A>{}</A>", "<B/>".repeat(ELEMENTS_MAX));
        let deep = "<A>".repeat(DEPTH_MAX + 1) + &"</A>".repeat(DEPTH_MAX + 1);
        assert!(XmlElement::parse(wide.as_bytes(), "A").is_err() && XmlElement::parse(deep.as_bytes(), "A").is_err());
        for document in [
            "",
            "<B><Key/></B>",
            "<A><Key/>",
            "<A><Key/></A><A/>",
            "<A><Key/></A>x",
            "<A><Key/><Key/></A>",
            "<A><Key/><Other/></A>",
            "<A>x<Key/></A>",
            "<A><Key>a<B/></Key></A>",
            "<A><Key>&x;</Key></A>",
            "<A><Key>&#0;</Key></A>",
            "<!DOCTYPE A><A><Key/></A>",
            "<?xml version='1.0' encoding='latin1'?><A><Key>\u{e4}</Key></A>",
        ] {
            assert_eq!(key(document, "A").expect_err(document).code.as_str(), "MalformedXML");
        }
    }
}
