//! Errors as programs know them from Amazon: in its words, and what they are about in elements of their own.
//!
//! `s3s` writes a code and a message. So what an error is about stands below the message until the answer is there:
//!
//! ```text
//!   The specified key does not exist.       <Message>The specified key does not exist.</Message>
//!   Key: photos/cat.jpg                ->   <Key>photos/cat.jpg</Key>
//! ```
//!
//! Where Amazon has no words for something, or says less than helps, they are the server's own.

use std::fmt::{Display, Write as _};

use s3s::{S3Error, S3ErrorCode};

pub(super) const NO_SUCH_UPLOAD: &str = "The specified upload does not exist. The upload ID may be invalid, or the \
                                         upload may have been aborted or completed.";
pub(super) const MALFORMED_XML: &str =
    "The XML you provided was not well-formed or did not validate against our published schema";
pub(super) const WRONG_SIGNATURE: &str = "The request signature we calculated does not match the signature you \
                                          provided. Check your key and signing method.";

/// An error with these words, about these things.
pub(super) fn error(code: S3ErrorCode, summary: &str, details: &[(&str, &dyn Display)]) -> S3Error {
    let mut message = summary.to_owned();
    for (name, value) in details {
        // There is no way to write control characters in XML, and a line ends what is said here.
        let value = value.to_string().replace(char::is_control, "?");
        write!(message, "\n{name}: {value}").expect("a string takes all that is written to it");
    }
    S3Error::with_message(code, message)
}

/// The words of such an error alone.
pub(super) fn error_message(error: &S3Error) -> Option<String> {
    error.message().map(|message| message.lines().next().unwrap_or_default().to_owned())
}

/// The body of an answer with an error, as it is sent; none when it stays as it is.
pub(super) fn expand_details(body: &str) -> Option<String> {
    let Some((before, message)) = body.split_once("<Message>") else {
        // `s3s` leaves the words to us.
        let (before, after) = body.split_once("<Code>SignatureDoesNotMatch</Code>")?;
        let code = "<Code>SignatureDoesNotMatch</Code>";
        return Some(format!("{before}{code}<Message>{WRONG_SIGNATURE}</Message>{after}"));
    };
    let (message, after) = message.split_once("</Message>")?;
    let (summary, details) = message.split_once('\n')?;
    let mut xml = format!("{before}<Message>{summary}</Message>");
    // A line may have come with what somebody asked for.
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic());
    for (name, value) in details.lines().filter_map(|line| line.split_once(": ")).filter(|(name, _)| is_name(name)) {
        xml.extend(["<", name, ">", value, "</", name, ">"]);
    }
    Some(xml + after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_error_is_about_is_told_in_elements() {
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
