//! Encodes a `Serialize` value as bytes that do not depend on the order of map entries or struct fields.
//!
//! `serde_json` cannot do this. Any crate in the program can turn on its `preserve_order` feature, it rejects
//! map keys such as tuples, and it does not tell a struct's fields from a map's keys.
//!
//! The hashes of both forms are stored in completion records, so the encoding must not change.
//! `tests/api/fingerprints` compares it with a frozen copy.

use std::{
    any::type_name,
    collections::BTreeSet,
    fmt::{Display, Write},
};

use serde::{Serialize, Serializer, ser};
use serde_json::{Error, Result};

use super::rope::{Cut, Rope};

/// The definition of a struct in a request. A deployment that changes it also changes the request's values.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Struct<'a> {
    pub(crate) name: &'a str,
    pub(crate) fields: BTreeSet<&'a str>,
}

impl<'a> Struct<'a> {
    pub(crate) fn named(name: &'a str) -> Self {
        Self { name, fields: BTreeSet::new() }
    }
}

/// Which differences between values the encoding preserves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Exact,
    /// Also ignores the order of sequences, because serde presents sets as sequences, and does not tell
    /// `Some(value)` from `value`, just like JSON.
    Loose,
}

/// An encoded value.
pub(crate) struct Canonical {
    pub(crate) bytes: Rope,
    /// All structs in the value, including the fields that `skip_serializing_if` omitted.
    pub(crate) structs: BTreeSet<Struct<'static>>,
    form: Form,
    /// The text of the latest number. The next number reuses its memory.
    number: String,
}

// Each value starts with one of these tags. A scalar continues with its length and its bytes. A list or a map
// continues with its items and `END`.
const NULL: u8 = b'0';
const SOME: u8 = b'?';
const BOOL: u8 = b'b';
const NUMBER: u8 = b'n';
const STRING: u8 = b's';
const BYTES: u8 = b'x';
const LIST: u8 = b'[';
const MAP: u8 = b'{';
const VARIANT: u8 = b'v';
const END: u8 = b'.';

impl Canonical {
    /// # Errors
    /// Fails if the value's `Serialize` implementation does.
    pub(crate) fn of(value: &(impl Serialize + ?Sized), form: Form) -> Result<Self> {
        let mut canonical =
            Self { bytes: Rope::default(), structs: BTreeSet::new(), form, number: String::new() };
        value.serialize(&mut canonical)?;
        Ok(canonical)
    }

    fn begin_scalar(&mut self, tag: u8, length: usize) {
        self.bytes.push(tag);
        self.bytes.extend(&(length as u64).to_be_bytes());
    }

    fn scalar(&mut self, tag: u8, bytes: &[u8]) {
        self.begin_scalar(tag, bytes.len());
        self.bytes.extend(bytes);
    }

    /// Numbers are encoded as text, so that changing a field from `u32` to `u64` changes nothing.
    fn number(&mut self, value: impl Display) -> Result<()> {
        self.number.clear();
        write!(self.number, "{value}").map_err(ser::Error::custom)?;
        self.begin_scalar(NUMBER, self.number.len());
        self.bytes.extend_with_digits(&self.number);
        Ok(())
    }

    /// Writes the name of an enum variant. The variant's content must follow.
    fn variant(&mut self, name: &str) -> &mut Self {
        self.scalar(VARIANT, name.as_bytes());
        self
    }

    fn begin(&mut self, tag: u8, is_unordered: bool) -> Items<'_> {
        self.bytes.push(tag);
        Items { canonical: self, starts: is_unordered.then(Vec::new), shape: Struct::default() }
    }
}

/// A list or a map that is being encoded.
pub(crate) struct Items<'a> {
    canonical: &'a mut Canonical,
    /// Where each item starts in the output, if the items are to be sorted.
    starts: Option<Vec<Cut>>,
    /// Has no fields unless this is a struct.
    shape: Struct<'static>,
}

impl Items<'_> {
    /// Starts an item. For a map, `value` is the entry's key.
    fn item(&mut self, value: &(impl Serialize + ?Sized)) -> Result<()> {
        if let Some(starts) = &mut self.starts {
            starts.push(self.canonical.bytes.cut());
        }
        value.serialize(&mut *self.canonical)
    }

    fn finish(self) {
        let bytes = &mut self.canonical.bytes;
        if let Some(starts) = self.starts {
            bytes.sort_from(starts);
        }
        bytes.push(END);
        if !self.shape.fields.is_empty() {
            self.canonical.structs.insert(self.shape);
        }
    }
}

macro_rules! numbers {
    ($($method:ident($type:ty),)*) => {$(
        fn $method(self, value: $type) -> Result<()> {
            self.number(value)
        }
    )*};
}

impl<'a> Serializer for &'a mut Canonical {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Items<'a>;
    type SerializeTuple = Items<'a>;
    type SerializeTupleStruct = Items<'a>;
    type SerializeTupleVariant = Items<'a>;
    type SerializeMap = Items<'a>;
    type SerializeStruct = Items<'a>;
    type SerializeStructVariant = Items<'a>;

    numbers! {
        serialize_i8(i8),
        serialize_i16(i16),
        serialize_i32(i32),
        serialize_i64(i64),
        serialize_i128(i128),
        serialize_u8(u8),
        serialize_u16(u16),
        serialize_u32(u32),
        serialize_u64(u64),
        serialize_u128(u128),
        serialize_f32(f32),
        serialize_f64(f64),
    }

    fn serialize_bool(self, value: bool) -> Result<()> {
        self.scalar(BOOL, if value { b"true" } else { b"false" });
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result<()> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Result<()> {
        self.scalar(STRING, value.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<()> {
        self.scalar(BYTES, bytes);
        Ok(())
    }

    fn serialize_none(self) -> Result<()> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        if self.form == Form::Exact {
            self.bytes.push(SOME);
        }
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<()> {
        self.bytes.push(NULL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<()> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<()> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self.variant(variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items<'a>> {
        let is_unordered = self.form == Form::Loose;
        Ok(self.begin(LIST, is_unordered))
    }

    /// Only the name of its type tells a `HashSet` from a `Vec`. A set that is not recognised here still
    /// has a stable loose form, so it never causes a mismatch.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, values: I) -> Result<()> {
        let is_set = type_name::<I>().split('<').next().is_some_and(|path| path.ends_with("::HashSet"));
        let is_unordered = is_set || self.form == Form::Loose;
        let mut items = self.begin(LIST, is_unordered);
        values.into_iter().try_for_each(|value| items.item(&value))?;
        items.finish();
        Ok(())
    }

    fn serialize_tuple(self, _: usize) -> Result<Items<'a>> {
        Ok(self.begin(LIST, false))
    }

    fn serialize_tuple_struct(self, _: &'static str, length: usize) -> Result<Items<'a>> {
        self.serialize_tuple(length)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Items<'a>> {
        self.variant(variant).serialize_tuple(length)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Items<'a>> {
        Ok(self.begin(MAP, true))
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Items<'a>> {
        Ok(Items { shape: Struct::named(name), ..self.serialize_map(None)? })
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Items<'a>> {
        self.variant(variant).serialize_struct(name, length)
    }
}

/// Implements one of serde's compound traits for [`Items`], given its methods other than `end`.
macro_rules! compound {
    ($($name:ident),* => $methods:tt) => {$(compound!(@one $name $methods);)*};
    (@one $name:ident { $($methods:tt)* }) => {
        impl ser::$name for Items<'_> {
            type Ok = ();
            type Error = Error;

            $($methods)*

            fn end(self) -> Result<()> {
                self.finish();
                Ok(())
            }
        }
    };
}

compound!(SerializeSeq, SerializeTuple => {
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.item(value)
    }
});

compound!(SerializeTupleStruct, SerializeTupleVariant => {
    fn serialize_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.item(value)
    }
});

compound!(SerializeMap => {
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.item(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        value.serialize(&mut *self.canonical)
    }
});

compound!(SerializeStruct, SerializeStructVariant => {
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
        self.shape.fields.insert(name);
        self.item(name)?;
        value.serialize(&mut *self.canonical)
    }

    fn skip_field(&mut self, name: &'static str) -> Result<()> {
        self.shape.fields.insert(name);
        Ok(())
    }
});
