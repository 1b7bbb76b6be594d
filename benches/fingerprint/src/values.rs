//! The values to measure. All are the same in each run.

use std::{collections::HashMap, iter::repeat_with};

use fastrand::Rng;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Serialize)]
pub(crate) struct Order {
    customer: u64,
    currency: &'static str,
    note: Option<String>,
    items: Vec<Item>,
}

#[derive(Serialize)]
struct Item {
    sku: String,
    quantity: u32,
    cents: u64,
    is_gift: bool,
    weight: Option<f64>,
}

fn word(rng: &mut Rng, length: usize) -> String {
    repeat_with(|| rng.alphanumeric()).take(length).collect()
}

pub(crate) fn order(items: usize) -> Order {
    let mut rng = Rng::with_seed(1);
    let item = || Item {
        sku: word(&mut rng, 12),
        quantity: rng.u32(1..5),
        cents: rng.u64(100..100_000),
        is_gift: rng.bool(),
        weight: rng.bool().then(|| f64::from(rng.u16(..)) / 100.0),
    };
    Order { customer: 7, currency: "EUR", note: None, items: repeat_with(item).take(items).collect() }
}

/// Returns orders that only differ in their customers, so that comparing two of them reads most of their bytes.
pub(crate) fn orders(count: usize, items: usize) -> Vec<Order> {
    let mut rng = Rng::with_seed(6);
    repeat_with(|| Order { customer: rng.u64(..), ..order(items) }).take(count).collect()
}

pub(crate) fn integers(count: usize) -> Vec<u32> {
    let mut rng = Rng::with_seed(2);
    repeat_with(|| rng.u32(..)).take(count).collect()
}

pub(crate) fn points(count: usize) -> Vec<Vec<u16>> {
    let mut rng = Rng::with_seed(3);
    repeat_with(|| vec![rng.u16(..), rng.u16(..), rng.u16(..)]).take(count).collect()
}

pub(crate) fn strings(count: usize) -> HashMap<String, String> {
    let mut rng = Rng::with_seed(4);
    repeat_with(|| (word(&mut rng, 10), word(&mut rng, 25))).take(count).collect()
}

fn nested(value: Value, depth: usize) -> Value {
    (0..depth).fold(value, |inner, _| Value::Array(vec![inner]))
}

/// Returns `[1e308,1e308,..]` with about `bytes` of JSON, inside `depth` further lists.
pub(crate) fn huge(bytes: usize, depth: usize) -> Value {
    nested(vec![1e308; bytes / "1e308,".len()].into(), depth)
}

/// Like [`huge`], but each level has something to sort.
pub(crate) fn huge_with_siblings(bytes: usize, depth: usize) -> Value {
    (0..depth).fold(huge(bytes, 0), |inner, _| Value::Array(vec![inner, json!([])]))
}

/// Returns numbers that only differ after 300 zeros.
pub(crate) fn tiny(bytes: usize) -> Value {
    let mut rng = Rng::with_seed(5);
    repeat_with(|| f64::from(rng.u16(1000..10_000)) * 1e-305).take(bytes / "1234e-305,".len()).collect()
}

/// Returns `[[[[..1..]]],..]`.
pub(crate) fn nests(bytes: usize, depth: usize) -> Value {
    (0..bytes / (2 * depth + 5)).map(|number| nested(number.into(), depth)).collect()
}

/// Returns a list of two equal lists, and so on. Its JSON has four bytes for each leaf.
pub(crate) fn tree(depth: usize) -> Value {
    (0..depth).fold(json!(0), |half, _| Value::Array(vec![half.clone(), half]))
}
