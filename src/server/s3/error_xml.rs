//! S3 error bodies with the messages and detail elements that clients expect from AWS.
//!
//! `s3s` serializes only a code and a message. Details are therefore appended to the message as extra lines, and
//! converted to XML elements when the response is sent:
//!
//! ```text
//!   The specified key does not exist.       <Message>The specified key does not exist.</Message>
//!   Key: photos/cat.jpg                ->   <Key>photos/cat.jpg</Key>
//! ```
//!
//! The server uses its own message where AWS has none or a less helpful one.

use std::fmt::{Display, Write as _};

use s3s::{S3Error, S3ErrorCode};

pub(super) const NO_SUCH_UPLOAD: &str = "The specified upload does not exist. The upload ID may be invalid, or the \
                                         upload may have been aborted or completed.";
pub(super) const MALFORMED_XML: &str =
    "The XML you provided was not well-formed or did not validate against our published schema";
pub(super) const WRONG_SIGNATURE: &str = "The request signature we calculated does not match the signature you \
                                          provided. Check your key and signing method.";

/// Creates an S3 error with the message `summary` and one extra XML element for each entry of `details`.
pub(super) fn error(code: S3ErrorCode, summary: &str, details: &[(&str, &dyn Display)]) -> S3Error {
    let mut message = summary.to_owned();
    for (name, value) in details {
        // XML cannot represent most control characters, and a newline would end this detail.
        let value = value.to_string().replace(char::is_control, "?");
        write!(message, "\n{name}: {value}").expect("writing to a String cannot fail");
    }
    S3Error::with_message(code, message)
}

/// Returns the message of an S3 error without its detail lines.
pub(super) fn error_message(error: &S3Error) -> Option<String> {
    error.message().map(|message| message.lines().next().unwrap_or_default().to_owned())
}

/// Moves the extra detail lines of an S3 error message into separate elements of the XML response body. Returns `None`
/// if the body needs no change.
pub(super) fn expand_details(body: &str) -> Option<String> {
    let Some((before, message)) = body.split_once("<Message>") else {
        // `s3s` sends `SignatureDoesNotMatch` without a message, so add one.
        let (before, after) = body.split_once("<Code>SignatureDoesNotMatch</Code>")?;
        let code = "<Code>SignatureDoesNotMatch</Code>";
        return Some(format!("{before}{code}<Message>{WRONG_SIGNATURE}</Message>{after}"));
    };
    let (message, after) = message.split_once("</Message>")?;
    let (summary, details) = message.split_once('\n')?;
    let mut xml = format!("{before}<Message>{summary}</Message>");
    // A message can contain client input, so accept only safe element names.
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic());
    for (name, value) in details.lines().filter_map(|line| line.split_once(": ")).filter(|(name, _)| is_name(name)) {
        xml.extend(["<", name, ">", value, "</", name, ">"]);
    }
    Some(xml + after)
}

/// Builds the XML body of an S3 error response that is not produced by `s3s`.
pub(crate) fn encode_error(code: &str, message: &str) -> String {
    let text = message.replace('&', "&amp;").replace('<', "&lt;");
    format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>{code}</Code><Message>{text}</Message></Error>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_details_become_xml_elements() {
        let error = error(S3ErrorCode::NoSuchKey, "There is none.", &[("Key", &"a: b\nc"), ("Size", &7)]);
        assert_eq!(error_message(&error).unwrap(), "There is none.");
        let body = |message: &str| format!("<Error><Code>NoSuchKey</Code><Message>{message}</Message></Error>");
        let xml =
            "<Error><Code>NoSuchKey</Code><Message>There is none.</Message><Key>a: b?c</Key><Size>7</Size></Error>";
        assert_eq!(expand_details(&body(error.message().unwrap())).unwrap(), xml);
        assert_eq!(expand_details(&body("There is none.")), None);
        assert_eq!(expand_details(&body("none is\na b: c")).unwrap(), body("none is"));
        let xml = expand_details("<Error><Code>SignatureDoesNotMatch</Code></Error>").unwrap();
        assert!(xml.contains("</Code><Message>The request signature we calculated"), "{xml}");
    }
}
