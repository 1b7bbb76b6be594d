//! Hashes the content of a request body, without the details that a client's retry can encode differently.
//!
//! Equal digests cause a replay, so anything that could change the meaning is hashed, and a doubtful body has no digest.
//! The digests are stored in completion records, so their encoding must not change.

use http::{HeaderMap, header::CONTENT_TYPE};
use sha2::{Digest, Sha256};

use crate::util::json::{self, add_part};

/// The limit of RFC 2046, which also bounds the cost of the search.
const MAX_BOUNDARY_BYTES: usize = 70;

/// Returns the digest of a JSON or multipart body, or `None` if the body must be compared byte for byte.
pub(super) fn digest(headers: &HeaderMap, body: &[u8]) -> Option<[u8; 32]> {
    let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?;
    let (media_type, parameters) = content_type.split_once(';').unwrap_or((content_type, ""));
    let media_type = media_type.trim().to_ascii_lowercase();
    let mut hasher = Sha256::new();
    add_part(&mut hasher, media_type.as_bytes());
    if media_type.starts_with("multipart/") {
        hash_parts(&mut hasher, body, boundary(parameters)?)?;
    } else if media_type.ends_with("/json") || media_type.ends_with("+json") {
        json::hash_text(&mut hasher, body)?;
    } else {
        return None;
    }
    Some(hasher.finalize().into())
}

fn boundary(parameters: &str) -> Option<&str> {
    let parameters = parameters.split(';').filter_map(|parameter| parameter.trim().split_once('='));
    let mut boundaries = parameters.filter(|(name, _)| name.eq_ignore_ascii_case("boundary"));
    let boundary = boundaries.next()?.1.trim_matches('"');
    // The handler's parser might choose the other one of two boundaries.
    ((1..=MAX_BOUNDARY_BYTES).contains(&boundary.len()) && boundaries.next().is_none()).then_some(boundary)
}

/// Hashes the preamble and the bytes of each part, in order. Returns `None` if the body is malformed.
fn hash_parts(hasher: &mut Sha256, body: &[u8], boundary: &str) -> Option<()> {
    let delimiter = format!("\r\n--{boundary}").into_bytes();
    // Without a preamble, the first delimiter has no line break before it.
    let (preamble, mut rest) = match body.strip_prefix(&delimiter[2..]) {
        Some(rest) => (&[][..], rest),
        None => split_once(body, &delimiter)?,
    };
    add_part(hasher, preamble);
    while !matches!(rest, b"--" | b"--\r\n") {
        // If anything but a line break follows, the delimiter may be a part's content.
        let (part, after) = split_once(rest.strip_prefix(b"\r\n")?, &delimiter)?;
        add_part(hasher, part);
        rest = after;
    }
    Some(())
}

fn split_once<'a>(bytes: &'a [u8], delimiter: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let start =
        bytes.windows(delimiter.len()).position(|window| window[0] == b'\r' && window == delimiter)?;
    Some((&bytes[..start], &bytes[start + delimiter.len()..]))
}
