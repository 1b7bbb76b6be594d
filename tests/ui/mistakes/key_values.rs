//! Values that cannot be used in a key: not `Display`, private, misspelled or moved.

use distlock::{LockError, distributed_lock};

struct Order {
    id: u64,
}

impl Order {
    const KIND: &str = "order";

    fn number(&self) -> u64 {
        self.id
    }

    fn into_id(self) -> u64 {
        self.id
    }
}

#[distributed_lock(key = "{order}")]
async fn not_display(order: Order) -> Result<(), LockError> {
    drop(order);
    Ok(())
}

#[distributed_lock(key = order)]
async fn expression_not_display(order: Order) -> Result<(), LockError> {
    drop(order);
    Ok(())
}

#[distributed_lock(key = "{order.into_id()}")]
async fn moved(order: Order) -> Result<u64, LockError> {
    Ok(order.id)
}

#[distributed_lock(key = order.into_id())]
async fn moved_by_an_expression(order: Order) -> Result<u64, LockError> {
    Ok(order.id)
}

#[distributed_lock(key = "{order.idd}")]
async fn unknown_field(order: Order) -> Result<u64, LockError> {
    Ok(order.id)
}

#[distributed_lock(key = "{order.number}")]
async fn method_without_call(order: Order) -> Result<u64, LockError> {
    Ok(order.id)
}

#[distributed_lock(key = "{name.to_lowercas()}")]
async fn unknown_method(name: String) -> Result<String, LockError> {
    Ok(name)
}

#[distributed_lock(key = "{Order::KNID}:{order_id}")]
async fn unknown_constant(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[derive(Debug)]
enum Queue {
    Email,
}

#[distributed_lock(key = "{Queue::Emial:?}:{order_id}")]
async fn unknown_variant(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

mod shop {
    pub struct Parcel {
        id: u64,
    }

    impl Parcel {
        pub fn id(&self) -> u64 {
            self.id
        }
    }
}

#[distributed_lock(key = "{parcel.id}")]
async fn private_field(parcel: shop::Parcel) -> Result<u64, LockError> {
    Ok(parcel.id())
}

#[distributed_lock(key = "{order_id:y}")]
async fn unknown_format(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[distributed_lock(key = "{order_id:width$}")]
async fn width_of_an_argument(order_id: u64, width: usize) -> Result<usize, LockError> {
    Ok(width)
}

#[distributed_lock(key = |id| format!("order:{id}"))]
async fn closure(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = (tenant, id))]
async fn tuple(tenant: u64, id: u64) -> Result<u64, LockError> {
    Ok(tenant + id)
}
