//! Lets serde write [`Bytes`] like a `Vec<u8>`, but in one piece instead of byte by byte.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer};

/// # Errors
/// Those of the `output`.
pub fn serialize<S: Serializer>(bytes: &Bytes, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_bytes(bytes)
}

/// # Errors
/// Those of the `input`.
pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
    Vec::<u8>::deserialize(input).map(Bytes::from)
}
