//! Hashes the messages of a gRPC call, without the order that protobuf leaves to the encoder: that of a message's fields,
//! and that of a map's entries.
//!
//! Without the schema, a map looks like a list of small messages, and a `bytes` field can look like a message. So different
//! digests prove different requests, but equal digests prove nothing, and must not cause a replay. The digests are stored in
//! completion records, so their encoding must not change.

use std::{io::Read, iter};

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::bufread::{GzDecoder, ZlibDecoder};
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use sha2::{Digest, Sha256};

use crate::{
    util::json::{self, add_part},
    web::grpc::MessagePrefix,
};

/// The limit of protobuf's own parsers, which keeps the recursion from overflowing the stack.
const MAX_DEPTH: usize = 100;

// The wire types, which are the lowest three bits of a field's tag.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const GROUP_START: u64 = 3;
const GROUP_END: u64 = 4;
const FIXED_32: u64 = 5;

/// Returns a digest that is equal for all encodings of a call's messages.
///
/// Compression turns another order into other bytes. So all calls get one digest if their compression is unknown or invalid,
/// or if they expand to more than `max_bytes`.
pub(super) fn digest(headers: &HeaderMap, body: &[u8], max_bytes: usize) -> [u8; 32] {
    digest_if_readable(headers, body, max_bytes).unwrap_or_default()
}

fn digest_if_readable(headers: &HeaderMap, body: &[u8], mut bytes_left: usize) -> Option<[u8; 32]> {
    // The header decides, and not each message's flag, because some clients only compress a message if that makes it smaller.
    let compression = Compression::of(headers)?;
    let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], |value| value.as_bytes());
    let is_base64 = content_type.starts_with(b"application/grpc-web-text");
    let decoded = is_base64.then(|| STANDARD.decode(body).ok()).flatten();
    let mut rest = decoded.as_deref().unwrap_or(body);
    let mut hasher = Sha256::new();
    while let Some((prefix, sent, after)) = split_message(rest) {
        let expanded =
            if prefix.is_compressed() { Some(compression.expand(sent, bytes_left)?) } else { None };
        let bytes = expanded.as_deref().unwrap_or(sent);
        bytes_left = bytes_left.checked_sub(bytes.len())?;
        // gRPC can also carry JSON, whose objects are just as unordered.
        if !bytes.starts_with(b"{") || json::hash_text(&mut hasher, bytes).is_none() {
            add_value(&mut hasher, bytes, Message::parse(bytes), MAX_DEPTH);
        }
        rest = after;
    }
    add_part(&mut hasher, rest);
    Some(hasher.finalize().into())
}

fn split_message(body: &[u8]) -> Option<(MessagePrefix, &[u8], &[u8])> {
    let (prefix, rest) = body.split_first_chunk()?;
    let prefix = MessagePrefix(*prefix);
    let (message, after) = rest.split_at_checked(prefix.message_len())?;
    Some((prefix, message, after))
}

/// The values of `grpc-encoding` that gRPC's own libraries have built in.
#[derive(Clone, Copy)]
enum Compression {
    Identity,
    Gzip,
    Deflate,
}

impl Compression {
    fn of(headers: &HeaderMap) -> Option<Self> {
        match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Some(Self::Identity),
            Some(b"gzip") => Some(Self::Gzip),
            Some(b"deflate") => Some(Self::Deflate),
            Some(_) => None,
        }
    }

    /// Decompresses a message, but stops one byte after `max_bytes`.
    fn expand(self, sent: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
        let decoder: &mut dyn Read = match self {
            Self::Identity => return None,
            Self::Gzip => &mut GzDecoder::new(sent),
            Self::Deflate => &mut ZlibDecoder::new(sent),
        };
        let mut expanded = Vec::new();
        decoder.take((max_bytes as u64).saturating_add(1)).read_to_end(&mut expanded).ok()?;
        Some(expanded)
    }
}

/// Adds `message` to the hash, or `bytes` if they are not a message.
fn add_value(hasher: &mut Sha256, bytes: &[u8], message: Option<Message<'_>>, depth_left: usize) {
    if let Some(message) = message {
        hasher.update(b"m");
        hasher.update(message.sum_of_fields(depth_left).to_be_bytes());
    } else {
        hasher.update(b"b");
        add_part(hasher, bytes);
    }
}

/// Bytes that are valid in protobuf's wire format.
#[derive(Clone, Copy)]
struct Message<'a>(&'a [u8]);

impl<'a> Message<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = bytes;
        while !rest.is_empty() {
            Field::take(&mut rest)?;
        }
        Some(Self(bytes))
    }

    fn fields(self) -> impl Iterator<Item = Field<'a>> {
        let mut rest = self.0;
        iter::from_fn(move || Field::take(&mut rest))
    }

    /// A map's entry has its key in field 1 and its value in field 2. An encoder may omit either.
    fn looks_like_map_entry(self) -> bool {
        self.fields().all(|field| field.number() <= 2)
    }

    /// Adds up the hashes of the fields. Unlike sorting, that needs no memory, however many fields a client sends. A sum is
    /// easier to forge than a hash, but a collision only changes the error that the client gets.
    fn sum_of_fields(self, depth_left: usize) -> u128 {
        let (mut sum, mut previous_tag, mut position) = (0_u128, 0, 0_u64);
        for field in self.fields() {
            // Encoders write the items of a list one after another, and their order matters.
            position = if field.tag == previous_tag { position + 1 } else { 0 };
            previous_tag = field.tag;
            let nested = if depth_left > 0 { field.as_message() } else { None };
            let is_entry = nested.is_some_and(Message::looks_like_map_entry);

            let mut hasher = Sha256::new();
            hasher.update(field.tag.to_be_bytes());
            hasher.update(if is_entry { 0 } else { position }.to_be_bytes());
            add_value(&mut hasher, field.value, nested, depth_left.saturating_sub(1));
            let hash = hasher.finalize();
            sum = sum.wrapping_add(u128::from_be_bytes(std::array::from_fn(|index| hash[index])));
        }
        sum
    }
}

struct Field<'a> {
    tag: u64,
    value: &'a [u8],
}

impl<'a> Field<'a> {
    /// Removes the first field from `rest`. Returns `None` if there is no valid field.
    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let tag = take_varint(rest)?;
        let length = match tag & 7 {
            VARINT => varint_len(rest)?,
            FIXED_64 => 8,
            LENGTH_DELIMITED => usize::try_from(take_varint(rest)?).ok()?,
            // A group's fields count as fields of the message around it.
            GROUP_START | GROUP_END => 0,
            FIXED_32 => 4,
            _ => return None,
        };
        Some(Self { tag, value: rest.split_off(..length)? }).filter(|field| field.number() > 0)
    }

    fn number(&self) -> u64 {
        self.tag >> 3
    }

    fn as_message(&self) -> Option<Message<'a>> {
        // Text can parse by accident: "8102" and "0281" would be the same two fields. The tags of fields 1 to 3 are control
        // characters, so this never skips a map.
        let is_text = || !self.value.is_empty() && self.value.iter().all(|&byte| byte >= b' ');
        if self.tag & 7 == LENGTH_DELIMITED {
            Message::parse(self.value).filter(|_| !is_text())
        } else {
            None
        }
    }
}

/// A varint has up to ten bytes with seven bits each, lowest first. All but the last byte have their top bit set.
fn varint_len(bytes: &[u8]) -> Option<usize> {
    bytes.iter().take(10).position(|&byte| byte < 0x80).map(|last| last + 1)
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let bytes = rest.split_off(..varint_len(rest)?)?;
    Some(bytes.iter().rfold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}
