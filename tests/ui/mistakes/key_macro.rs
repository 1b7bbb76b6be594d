//! Mistakes in `key!`.

use distlock::key;

const TEMPLATE: &str = "order:{id}";

pub fn keys(order_id: u64, lines: Vec<u8>) -> [String; 7] {
    [
        key!(TEMPLATE),
        key!("order:{}", order_id),
        key!("order:{oder_id}"),
        key!("order:{order_id % 16}"),
        key!("{order_id}{order_id}:{}"),
        key!("lines:{lines}"),
        key!(),
    ]
}
