//! Malformed key templates: placeholder lookalikes, unnamed placeholders and unmatched braces.

use std::collections::HashMap;

use distlock::distributed_lock;

#[distributed_lock(key = "")]
async fn empty() {}

#[distributed_lock(key = "order:{}")]
async fn empty_braces() {}

#[distributed_lock(key = "order:{0}")]
async fn position() {}

#[distributed_lock(key = "order:{order_id")]
async fn unclosed(order_id: u64) {}

#[distributed_lock(key = "order:order_id}")]
async fn unopened(order_id: u64) {}

#[distributed_lock(key = r#"{prices["}"#)]
async fn open_quote(prices: HashMap<String, u64>) {}

#[distributed_lock(key = "order:${order_id}")]
async fn dollar_and_braces(order_id: u64) {}

#[distributed_lock(key = "order:$order_id")]
async fn dollar(order_id: u64) {}

#[distributed_lock(key = "order:#order.id")]
async fn hash(order: Order) {}

#[distributed_lock(key = "order:{{order_id}}")]
async fn doubled_braces(order_id: u64) {}

#[distributed_lock(key = concat!("order:", "{order_id}"))]
async fn in_concat(order_id: u64) {}

#[distributed_lock(key = format!("{}:{}", "order", "{order_id:03}"))]
async fn in_an_argument_of_format(order_id: u64) {}

#[distributed_lock(key = "order:{order_id}".to_string())]
async fn in_to_string(order_id: u64) {}

#[distributed_lock(key = "{order_id + 1}")]
async fn expression(order_id: u64) {}

#[distributed_lock(key = "{order.await}")]
async fn future(order: impl Future<Output = u64>) {}

#[distributed_lock(key = "{order.id}"())]
async fn method_called_behind(order: Order) {}

#[distributed_lock(key = "{a}{b}")]
async fn adjacent(a: u64, b: u64) {}

#[distributed_lock(key = "order:{oder_id}")]
async fn misspelled(order_id: u64) {}

#[distributed_lock(key = "order:{customer}")]
async fn unknown_name(order_id: u64) {}

#[distributed_lock(key = "{self.tenant}")]
async fn no_receiver(order_id: u64) {}

struct Order {
    id: u64,
}

impl Order {
    #[distributed_lock(key = "order:{id}")]
    async fn field_without_self(&self) {}
}

#[distributed_lock(key = "{oder_id}:{}:{0}:{order_id:y}:{order_id}{order_id}")]
async fn several_mistakes(order_id: u64) {}

#[distributed_lock(key = "order:{}", id)]
async fn value_behind(id: u64) {}

#[distributed_lock(key = "order:{}:{}", ids[0], order.id())]
async fn values_behind(ids: [u64; 1], order: Order) {}

#[distributed_lock(key = "order/:order_id")]
async fn path_with_a_colon(order_id: u64) {}

#[distributed_lock(key = "order/<order_id>")]
async fn path_with_angle_brackets(order_id: u64) {}
