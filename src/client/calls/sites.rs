//! The calls with which an operator sees and directs two sites (decision 0090).

use crate::connection::unexpected;
use crate::types::sites::SiteOrder;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::Ordered;
use crate::wire::sites::{SitesReply, SitesRequest, SitesView};
use crate::{Client, ClientError};

#[macros::internal]
impl Client {
    /// Sends an order about the sites to the leader.
    ///
    /// # Errors
    /// When no leader answers; EACCES without an admin's key.
    #[macros::boxed]
    pub async fn order_sites(&self, order: SiteOrder) -> Result<Ordered, ClientError> {
        match self.ask_sites(SitesRequest::Order(order)).await? {
            MetaReply::Ordered(ordered) => Ok(ordered),
            other => Err(unexpected(&other)),
        }
    }

    /// The sites as the leader sees them, if the cluster has any.
    ///
    /// # Errors
    /// When no leader answers.
    #[macros::boxed]
    pub async fn sites_view(&self) -> Result<Option<SitesView>, ClientError> {
        match self.ask_sites(SitesRequest::View).await? {
            MetaReply::Sites(SitesReply::View(view)) => Ok(view.map(|view| *view)),
            other => Err(unexpected(&other)),
        }
    }

    async fn ask_sites(&self, request: SitesRequest) -> Result<MetaReply, ClientError> {
        let connection = &self.core.connection;
        connection.request(&MetaRequest::Sites(request), connection.deadline()).await
    }
}
