//! Writing of XML response documents.

use std::fmt::{Display, Write as _};

use axum::response::Response;
use quick_xml::escape::{escape, partial_escape};
use quorate_protocol::types::WallTime;

use crate::buckets::OWNER;
use crate::checksum::Checksum;
use crate::response::{to_system_time, xml_body};
use crate::xml::{DECLARATION, needs_reference};

/// A document that is written from start to end, without indentation. Texts are escaped; names and attributes are not.
pub(super) struct XmlWriter {
    document: String,
    /// The names of the elements that have not been closed, starting with the root.
    open: Vec<&'static str>,
}

impl XmlWriter {
    /// Starts a document in the namespace of S3.
    pub(super) fn new(root: &'static str) -> Self {
        Self::start(root, r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#)
    }

    pub(super) fn without_namespace(root: &'static str) -> Self {
        Self::start(root, "")
    }

    fn start(root: &'static str, attributes: &str) -> Self {
        Self { document: format!("{DECLARATION}<{root}{attributes}>"), open: vec![root] }
    }

    /// Starts an element, which contains everything up to the matching [`Self::close`].
    pub(super) fn open(&mut self, name: &'static str) -> &mut Self {
        self.document.extend(["<", name, ">"]);
        self.open.push(name);
        self
    }

    /// Like [`Self::open`], for an element that declares its XML Schema type.
    pub(super) fn open_typed(&mut self, name: &'static str, schema_type: &'static str) -> &mut Self {
        let namespace = r#" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance""#;
        self.document.extend(["<", name, namespace, " xsi:type=\"", schema_type, "\">"]);
        self.open.push(name);
        self
    }

    pub(super) fn close(&mut self) -> &mut Self {
        self.document.extend(["</", self.open.pop().expect("an element is open"), ">"]);
        self
    }

    /// Writes an element that contains only text.
    pub(super) fn text(&mut self, name: &str, text: &str) -> &mut Self {
        // Like AWS, write all character references in hexadecimal.
        self.document.extend(["<", name, ">", &escape(text).replace("&#13;", "&#xd;"), "</", name, ">"]);
        self
    }

    /// Writes an element that contains a number or a boolean.
    pub(super) fn value(&mut self, name: &str, value: &dyn Display) -> &mut Self {
        self.text(name, &value.to_string())
    }

    /// Writes an element if it has a value.
    pub(super) fn optional(&mut self, name: &str, value: Option<impl Display>) -> &mut Self {
        if let Some(value) = value { self.value(name, &value) } else { self }
    }

    /// Writes one element for each text.
    pub(super) fn repeated(&mut self, name: &str, texts: &[String]) -> &mut Self {
        texts.iter().fold(self, |xml, text| xml.text(name, text))
    }

    /// Writes a time in whole seconds, which is all that the header `Last-Modified` can hold. Clients compare the two.
    pub(super) fn time(&mut self, name: &str, at: WallTime) -> &mut Self {
        let seconds = WallTime::from_millis(at.as_millis() / 1_000 * 1_000);
        self.value(name, &humantime::format_rfc3339_millis(to_system_time(seconds)))
    }

    pub(super) fn tag(&mut self, key: &str, value: &str) -> &mut Self {
        self.open("Tag").text("Key", key).text("Value", value).close()
    }

    /// Writes an ETag in literal quotes. A restore can store any text in it.
    pub(super) fn etag(&mut self, etag: &str) -> &mut Self {
        self.document.extend(["<ETag>\"", &partial_escape(etag), "\"</ETag>"]);
        self
    }

    /// Writes a checksum, if there is one, as the element for its algorithm.
    pub(super) fn checksum(&mut self, checksum: Option<Checksum<'_>>) -> &mut Self {
        let Some(Checksum { algorithm, value }) = checksum else { return self };
        self.text(&format!("Checksum{}", algorithm.to_uppercase()), value)
    }

    /// Writes an element that names the only account.
    pub(super) fn account(&mut self, name: &'static str) -> &mut Self {
        self.open(name).text("DisplayName", OWNER).text("ID", OWNER).close()
    }

    /// Closes the root element, and takes the document.
    pub(super) fn finish(&mut self) -> String {
        assert!(self.close().open.is_empty(), "only the root element is open");
        escape_controls(std::mem::take(&mut self.document))
    }

    /// Finishes the document, and returns it in a response with status 200.
    pub(super) fn respond(&mut self) -> Response {
        xml_body(self.finish().into())
    }
}

/// Replaces control characters by references. They occur only in text, because documents are not indented.
fn escape_controls(document: String) -> String {
    if !document.contains(needs_reference) {
        return document;
    }
    let mut escaped = String::with_capacity(document.len());
    for character in document.chars() {
        match needs_reference(character) {
            true => write!(escaped, "&#x{:x};", u32::from(character)).expect("writing to a String cannot fail"),
            false => escaped.push(character),
        }
    }
    escaped
}
