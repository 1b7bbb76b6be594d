//! Reads many holders, one page per request, so that renewals get turns in between.

use std::sync::Arc;

use super::{
    Inner,
    operation::{Cursor, Operation, Table},
    reply::Page,
};
use crate::{
    store::HolderPages,
    types::{error::StoreError, holder::Holder, key::Key},
};

impl Inner {
    /// Lists the keys with the prefix in the `first` table, and then in the `second`.
    pub(super) fn pages(
        self: &Arc<Self>,
        namespace: &str,
        prefix: &str,
        first: Table,
        second: Option<Table>,
    ) -> HolderPages {
        let (inner, prefix) = (Arc::clone(self), Key::stored(namespace, prefix));
        let namespace = namespace.to_owned();
        HolderPages::new(Some((first, Cursor::default())), move |position| {
            let (inner, namespace, prefix) = (Arc::clone(&inner), namespace.clone(), prefix.clone());
            Box::pin(async move {
                let Some((table, after)) = position else { return Ok(None) };
                let reply = inner.run_with_retries(Operation::list(table, prefix.as_str(), after)).await?;
                let Page { holders, next } = reply.page(|key| Key::from_store_key(&namespace, key))?;
                let next = match next {
                    Some(next) => Some((table, next)),
                    None if table == first => second.map(|second| (second, Cursor::default())),
                    None => None,
                };
                Ok(Some((holders, next)))
            })
        })
    }

    /// Returns the holders of all of the key's permits, in order.
    pub(super) async fn inspect_all(&self, key: &Key) -> Result<Vec<Holder>, StoreError> {
        // Unlike a listing of leases, this also finds the key's completion record.
        let first = self.run(Operation::inspect(&key.at_permit(0))).await?.holder(key)?;
        let mut holders: Vec<_> = first.into_iter().map(|first| first.holder).collect();
        let mut cursor = Some(Cursor::after_first_permit(key));
        while let Some(after) = cursor {
            let reply = self.run(Operation::list(Table::Leases, key.as_str(), after.clone())).await?;
            let page = reply.page(|listed| (listed == key.as_str()).then(|| key.clone()))?;
            holders.extend(page.holders);
            cursor = page.next.filter(|next| next.id == after.id);
        }
        holders.sort_by_key(|holder| holder.permit);
        Ok(holders)
    }
}
