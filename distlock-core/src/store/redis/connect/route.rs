//! The way to a server: to one address, or to the primary that sentinels name at the moment.

use std::sync::Arc;

use super::{
    Way,
    endpoint::{Endpoint, Place},
    sentinel::{Sentinels, SwitchListener},
};
use crate::{error::StoreError, store::settings::Settings};

/// How a store's connections find its server.
pub(in super::super) struct Route {
    endpoint: Endpoint,
    pub(super) settings: Arc<Settings>,
    sentinels: Option<Arc<Sentinels>>,
}

impl Route {
    pub(in super::super) fn new(endpoint: Endpoint, settings: Arc<Settings>) -> Self {
        let sentinels = endpoint.sentinels.as_ref();
        let sentinels = sentinels.map(|(service, all)| Sentinels::new(service, all, &settings).into());
        Self { endpoint, settings, sentinels }
    }

    /// Where the server is now, and its place if sentinels have named it: it may be a replica then.
    ///
    /// # Errors
    /// Only errors that say that nothing was sent.
    pub(super) async fn way(&self) -> Result<(Way, Option<Place>), StoreError> {
        let Some(sentinels) = &self.sentinels else { return Ok((self.endpoint.way(&self.settings), None)) };
        let place = sentinels.primary().await.map_err(StoreError::before_sending)?;
        Ok((self.endpoint.of_node(&place).way(&self.settings), Some(place)))
    }

    /// Calls `give_up` when the sentinels name another primary than this one, on the current runtime. The
    /// drop of what it gives back ends that.
    pub(super) fn on_switch(
        &self,
        primary: Option<Place>,
        give_up: impl FnOnce() + Send + 'static,
    ) -> Option<SwitchListener> {
        Some(self.sentinels.as_ref()?.on_switch(primary?, give_up))
    }
}
