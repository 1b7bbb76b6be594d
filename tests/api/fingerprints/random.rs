//! Random values that call every method of serde's `Serializer`.
//!
//! Small alphabets make many items equal, or equal up to their last bytes, which is where a wrong order would show.

use std::{collections::HashSet, iter::repeat_with};

use fastrand::Rng;
use serde::{
    Serialize, Serializer,
    ser::{SerializeMap, SerializeSeq, SerializeTuple},
};

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Any {
    Bool(bool),
    Signed(i8, i16, i32, i64, i128),
    Unsigned(u8, u16, u32, u64, u128),
    Small(u8),
    F32(f32),
    F64(f64),
    Char(char),
    String(String),
    #[serde(serialize_with = "as_bytes")]
    Bytes(Vec<u8>),
    Option(Option<Box<Self>>),
    Unit(()),
    UnitStruct(UnitStruct),
    NewtypeStruct(Box<NewtypeStruct>),
    TupleStruct(Box<TupleStruct>),
    Struct(Box<Struct>),
    Enum(Box<Enum>),
    /// Uses `collect_seq`.
    Vec(Vec<Self>),
    #[serde(serialize_with = "as_seq")]
    Seq(Vec<Self>),
    #[serde(serialize_with = "as_tuple")]
    Tuple(Vec<Self>),
    Set(HashSet<Vec<Option<u8>>>),
    /// Keys can have any type, and can repeat.
    #[serde(serialize_with = "as_map")]
    Map(Vec<(Self, Self)>),
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct UnitStruct;

#[derive(Clone, Debug, Serialize)]
pub(super) struct NewtypeStruct(Any);

#[derive(Clone, Debug, Serialize)]
pub(super) struct TupleStruct(Any, Any);

#[derive(Clone, Debug, Serialize)]
pub(super) struct Struct {
    longer: Any,
    #[serde(skip_serializing_if = "Option::is_none")]
    b: Option<Any>,
    a: Any,
}

#[derive(Clone, Debug, Serialize)]
pub(super) enum Enum {
    Unit,
    Newtype(Any),
    Tuple(Any, Any),
    Struct { z: Any, y: Any },
}

impl Any {
    /// Returns a value with at most `depth` levels of collections.
    pub(super) fn new(rng: &mut Rng, depth: usize) -> Self {
        if depth == 0 || rng.u8(..5) == 0 {
            return Self::scalar(rng);
        }
        let (kind, is_some) = (rng.u8(..14), rng.bool());
        // Drawing from two values gives equal items. The scalars vary their neighbours.
        let pool = [Self::new(rng, depth - 1), Self::new(rng, depth - 1)];
        let count = rng.usize(..6);
        let mut item = || if rng.u8(..4) == 0 { Self::scalar(rng) } else { pool[rng.usize(..2)].clone() };
        match kind {
            0 => Self::Option(is_some.then(|| item().into())),
            1 => Self::NewtypeStruct(NewtypeStruct(item()).into()),
            2 => Self::TupleStruct(TupleStruct(item(), item()).into()),
            3 => Self::Struct(Struct { longer: item(), b: is_some.then(&mut item), a: item() }.into()),
            4 => Self::Enum(Enum::Newtype(item()).into()),
            5 => Self::Enum(Enum::Tuple(item(), item()).into()),
            6 => Self::Enum(Enum::Struct { z: item(), y: item() }.into()),
            7 | 8 => Self::Vec(repeat_with(item).take(count).collect()),
            9 => Self::Seq(repeat_with(item).take(count).collect()),
            10 => Self::Tuple(repeat_with(item).take(count).collect()),
            11 | 12 => Self::Map(repeat_with(|| (item(), item())).take(count).collect()),
            _ => {
                let mut member = || (0..rng.usize(..3)).map(|_| rng.bool().then(|| rng.u8(8..12))).collect();
                Self::Set(repeat_with(&mut member).take(count).collect())
            }
        }
    }

    fn scalar(rng: &mut Rng) -> Self {
        let sign = if rng.bool() { 1.0 } else { -1.0 };
        let special = [0.0, 100.0, 1.5, f64::NAN, f64::INFINITY, f64::MAX, f64::MIN_POSITIVE, 5e-324];
        match rng.u8(..16) {
            0 => Self::Bool(rng.bool()),
            1 => Self::Signed(rng.i8(..), rng.i16(..), rng.i32(..), rng.i64(..), rng.i128(..)),
            2 => Self::Unsigned(
                rng.u8(..),
                rng.u16(..),
                rng.u32(..),
                rng.u64(..),
                10_u128.pow(rng.u32(28..39)),
            ),
            3 => Self::Small(rng.u8(8..12)),
            4 => Self::F32(f32::from_bits(rng.u32(..))),
            5 => Self::F64(f64::from_bits(rng.u64(..))),
            6 => Self::F64(sign * special[rng.usize(..special.len())]),
            // These have texts of similar lengths, whose runs of zeros are just too short or long enough to be counted.
            7 | 8 => {
                let exponent = if rng.bool() { rng.i32(31..35) } else { rng.i32(-35..-31) };
                Self::F64(sign * format!("{}e{exponent}", rng.u8(9..12)).parse::<f64>().unwrap())
            }
            9 => Self::Char(rng.char(..)),
            10 => Self::String((0..rng.usize(..3)).map(|_| ['a', '.', '0', 'é'][rng.usize(..4)]).collect()),
            11 => Self::Bytes((0..rng.usize(..3)).map(|_| rng.u8(..2)).collect()),
            12 => Self::Unit(()),
            13 => Self::UnitStruct(UnitStruct),
            // Large values are sorted in another way.
            14 => Self::String("a".repeat(rng.usize(500..503))),
            _ => Self::Enum(Enum::Unit.into()),
        }
    }
}

fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

fn as_seq<S: Serializer>(items: &[Any], serializer: S) -> Result<S::Ok, S::Error> {
    let mut seq = serializer.serialize_seq(None)?;
    items.iter().try_for_each(|item| seq.serialize_element(item))?;
    seq.end()
}

fn as_tuple<S: Serializer>(items: &[Any], serializer: S) -> Result<S::Ok, S::Error> {
    let mut tuple = serializer.serialize_tuple(items.len())?;
    items.iter().try_for_each(|item| tuple.serialize_element(item))?;
    tuple.end()
}

fn as_map<S: Serializer>(entries: &[(Any, Any)], serializer: S) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(None)?;
    entries.iter().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
    map.end()
}
