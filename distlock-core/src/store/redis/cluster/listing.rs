//! The holders of all servers of a cluster, one server after the other.

use std::sync::Arc;

use super::servers::Servers;
use crate::store::{HolderPages, Store};

/// Lists the holders. A key whose slot moves meanwhile may be missing, or come twice.
pub(super) fn list(servers: &Arc<Servers>, namespace: &str, prefix: &str) -> HolderPages {
    let asked = (Arc::clone(servers), namespace.to_owned(), prefix.to_owned());
    // The state is what each server has left to list; `None` before the first page.
    HolderPages::new(None, move |lists: Option<Vec<HolderPages>>| {
        let (servers, namespace, prefix) = asked.clone();
        Box::pin(async move {
            let mut lists = if let Some(lists) = lists {
                lists
            } else {
                servers.refresh(None).await?;
                servers.slots.nodes().iter().map(|node| node.store.list(&namespace, &prefix)).collect()
            };
            while let Some(pages) = lists.last_mut() {
                if let Some(page) = pages.next_page().await? {
                    return Ok(Some((page, Some(lists))));
                }
                lists.pop();
            }
            Ok(None)
        })
    })
}
