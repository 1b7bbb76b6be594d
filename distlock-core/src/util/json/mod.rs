//! Serialises results and fingerprints.
//!
//! - [`canonical`] encodes a `Serialize` value, independent of the order of its maps.

use serde::{Serialize, de::DeserializeOwned};

mod canonical;

pub(crate) use canonical::{Canonical, Form, Struct};

/// A result that can be stored in a completion record.
pub(crate) struct StoredJson {
    pub(crate) json: String,
    /// Why the JSON does not deserialise. It is stored anyway, so that a deployment that fixes the type can replay it.
    pub(crate) read_error: Option<serde_json::Error>,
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
    let json = serde_json::to_string(value).map_err(|error| error.to_string())?;
    let bytes = json.len();
    if bytes > max_bytes {
        return Err(format!(
            "the result is {bytes} bytes of JSON and the limit is {max_bytes}; increase `max_replay_bytes`"
        ));
    }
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
