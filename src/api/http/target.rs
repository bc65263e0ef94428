//! Protection against proxies and URL parsers that rewrite the path or the query of a request.
//!
//! A proxy that decodes `%2F` and resolves dot segments turns the key `../roles/eve` into an item of another table.
//! Clients have two defenses:
//!
//! - An *escaped path* has `~XX` in place of the bytes that are known to be rewritten, so that it arrives intact.
//! - The header [`TARGET`] repeats the path and the query, so that any other change is refused.
//!
//! Neither gets around the path rules of a proxy. The header never selects an item. The route and the table cannot be
//! escaped, and an address without such bytes has no escaped form.

use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use quorate_protocol::types::excerpt;
use quorate_protocol::wire::FailureCode;

use crate::error::{ApiError, ErrorCode, bad_input};
use crate::parameters::{parse_bool, single_header};
use crate::path;

/// The request header with the path and the query as the client has sent them, without the prefix of a proxy.
pub(crate) const TARGET: &str = "quorate-target";
/// The query parameter that marks an escaped path.
pub(crate) const ESCAPED: &str = "escaped";
/// The number of parts that precede the key between the slashes of a path: an empty one, `v1`, the route and the table.
const UNESCAPED_PARTS: usize = 4;

/// Fails if the request has a [`TARGET`] header that does not match its path and query.
pub(crate) fn check(parts: &Parts) -> Result<(), ApiError> {
    let Some(sent) = single_header(&parts.headers, TARGET)? else { return Ok(()) };
    let received = parts.uri.path_and_query().map_or("", PathAndQuery::as_str);
    if sent == received || DecodedTarget::new(sent) == DecodedTarget::new(received) {
        return Ok(());
    }
    let text = format!(
        "the request was sent to {} but arrived as {}; nothing was done; configure the proxy to pass the path and the \
         query on unchanged",
        excerpt(sent),
        excerpt(received)
    );
    Err(ApiError::new(ErrorCode::TargetRewritten, text))
}

/// The meaning of a request target, regardless of its percent-encoding and of the order of its parameters.
#[derive(PartialEq, Eq)]
struct DecodedTarget {
    segments: Vec<Vec<u8>>,
    params: Vec<[Vec<u8>; 2]>,
}

impl DecodedTarget {
    fn new(target: &str) -> Self {
        let decode = |text: &str| percent_decode_str(text).collect::<Vec<u8>>();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(split_param);
        let mut params: Vec<_> = pairs.map(|(name, value)| [decode(name), decode(value)]).collect();
        params.sort_unstable();
        Self { segments: path.split('/').map(decode).collect(), params }
    }
}

fn split_param(pair: &str) -> (&str, &str) {
    pair.split_once('=').unwrap_or((pair, ""))
}

/// Replaces an escaped path with its percent-encoded form, and removes [`ESCAPED`] from the query.
pub(crate) fn unescape(parts: &mut Parts) -> Result<(), ApiError> {
    let pairs = || parts.uri.query().unwrap_or_default().split('&');
    let Some(at) = pairs().position(|pair| split_param(pair).0 == ESCAPED) else { return Ok(()) };
    let mut params: Vec<_> = pairs().collect();
    let is_escaped = parse_bool(ESCAPED, split_param(params.remove(at)).1)?;
    let path = if is_escaped { unescape_path(parts.uri.path())? } else { parts.uri.path().to_owned() };
    let uri = format!("{path}?{}", params.join("&")).parse();
    parts.uri = uri.map_err(|_| ApiError::failed(FailureCode::TooLarge, "the path is too long; use a shorter key"))?;
    Ok(())
}

fn unescape_path(path: &str) -> Result<String, ApiError> {
    let invalid = || {
        let text = "invalid escaped path; use escaped=true only if a segment is . or .. or contains a control \
            character or one of / \\ % ; ? #, and then write exactly those bytes and ~ as ~XX, in upper case";
        bad_input(text)
    };
    let mut segments: Vec<_> = path.split('/').map(str::to_owned).collect();
    let mut is_needed = false;
    for segment in segments.iter_mut().skip(UNESCAPED_PARTS) {
        let escaped = path::decode(segment, "path")?;
        let with_percent: Vec<_> = escaped.iter().map(|byte| if *byte == b'~' { b'%' } else { *byte }).collect();
        let bytes: Vec<u8> = percent_encoding::percent_decode(&with_percent).collect();
        if escape(&bytes) != escaped {
            return Err(invalid());
        }
        is_needed |= is_dot_segment(&bytes) || bytes.iter().copied().any(is_rewritten);
        *segment = percent_encode(&bytes, NON_ALPHANUMERIC).to_string();
    }
    if is_needed { Ok(segments.join("/")) } else { Err(invalid()) }
}

/// Returns the only valid form of a segment in an escaped path, before it is percent-encoded.
fn escape(segment: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::new();
    for &byte in segment {
        if byte == b'~' || is_rewritten(byte) || is_dot_segment(segment) {
            escaped.extend(format!("~{byte:02X}").bytes());
        } else {
            escaped.push(byte);
        }
    }
    escaped
}

const fn is_rewritten(byte: u8) -> bool {
    byte.is_ascii_control() || matches!(byte, b'/' | b'\\' | b'%' | b';' | b'?' | b'#')
}

const fn is_dot_segment(segment: &[u8]) -> bool {
    matches!(segment, b"." | b"..")
}
