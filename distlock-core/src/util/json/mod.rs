//! Serialises results and fingerprints.
//!
//! - [`canonical`] encodes a `Serialize` value, independent of the order of its maps.
//! - [`rope`] holds that encoding.
//! - `text` hashes the JSON of a request body.

use std::io;

use serde::{Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};

mod canonical;
mod rope;
#[cfg(feature = "idempotency")]
mod text;

pub(crate) use canonical::{Canonical, Form, Struct};
pub(crate) use rope::Rope;
#[cfg(feature = "idempotency")]
pub(crate) use text::hash_text;

/// A result that can be stored in a completion record.
pub(crate) struct StoredJson {
    pub(crate) json: String,
    /// Why the JSON does not deserialise. It is stored anyway, so that a deployment that fixes the type can replay it.
    pub(crate) read_error: Option<serde_json::Error>,
}

/// A buffer that stops the serialiser at a size limit, so that a huge result costs neither time nor memory.
struct LimitedBuffer {
    bytes: Vec<u8>,
    max_bytes: usize,
    is_exceeded: bool,
}

impl io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() > self.max_bytes - self.bytes.len() {
            self.is_exceeded = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Serialises a result, and reads it back, so that a type that does not survive JSON is reported on the first call
/// instead of the first retry.
///
/// # Errors
/// Returns the reason if the result must not be stored.
pub(crate) fn to_stored<T: Serialize + DeserializeOwned>(
    value: &T,
    max_bytes: usize,
) -> Result<StoredJson, String> {
    let mut buffer = LimitedBuffer { bytes: Vec::new(), max_bytes, is_exceeded: false };
    let written = serde_json::to_writer(&mut buffer, value);
    if buffer.is_exceeded {
        return Err(format!(
            "the result is more than {max_bytes} bytes of JSON; increase `max_replay_bytes`"
        ));
    }
    written.map_err(|error| error.to_string())?;
    let json = String::from_utf8(buffer.bytes).map_err(|error| error.to_string())?;
    // The JSON texts cannot be compared, because the copy's `HashMap` has a different order.
    let encode = |value: &T| Canonical::of(value, Form::Loose).ok().map(|canonical| canonical.bytes);
    match serde_json::from_str(&json) {
        Ok(copy) if encode(&copy) != encode(value) => Err(
            "the result deserialises to a different value; look for an untagged enum, `skip_deserializing` or a \
             float that is not finite"
                .to_owned(),
        ),
        copy => Ok(StoredJson { read_error: copy.err(), json }),
    }
}

/// Hashes `part` with its length, so that parts cannot run into each other.
pub(crate) fn add_part(hasher: &mut Sha256, part: &[u8]) {
    hasher.update((part.len() as u64).to_be_bytes());
    hasher.update(part);
}
