//! Fetches the cluster map together with the sites, and knows in which site the client stands.
//!
//! Holds: a map and its sites come from one state. The client's own site decides only about speed.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::metadata::site_gaps::SiteGaps;
use super::{Connection, unexpected};
use crate::error::ClientError;
use crate::runtime::Instant;
use crate::types::sites::{Site, SiteState, Sites};
use crate::types::{ClusterMap, Cred, Epoch, NodeState, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::sites::{SitesReply, SitesRequest};

/// `None` if the cluster has no newer map.
type Fetched = Option<(ClusterMap, Option<Sites>)>;

/// With sites, the failure domain of each data server is its site.
fn may_have_sites(map: &ClusterMap) -> bool {
    let servers = map.data.values().filter(|server| server.state != NodeState::Removed);
    BTreeSet::from_iter(servers.map(|server| &server.domain)).len() <= Site::BOTH.len()
}

impl Connection {
    pub(crate) fn sites(&self) -> Option<Arc<Sites>> {
        self.sites.borrow().clone()
    }

    pub(crate) fn map_and_sites(&self) -> (Arc<ClusterMap>, Option<Arc<Sites>>) {
        let map = self.map.read();
        (map.clone(), self.sites())
    }

    /// Notes the epoch at which the client has got its session. No waiver covers an older map.
    pub(crate) fn begin_session_at(&self, epoch: Epoch) {
        self.session_epoch.fetch_max(epoch.0, Ordering::SeqCst);
        self.saw_epoch(epoch);
    }

    pub(crate) fn is_map_older_than_session(&self) -> bool {
        self.map.read().epoch.0 < self.session_epoch.load(Ordering::SeqCst)
    }

    pub(super) async fn ask_map(&self, newer_than: Epoch, deadline: Instant) -> Result<Fetched, ClientError> {
        let (known, sites) = self.map_and_sites();
        if sites.is_some() {
            return self.ask_map_and_sites(newer_than, deadline).await;
        }
        let map = match self.query(&Cred::root(), &Query::Map { newer_than }, None, deadline).await?.result? {
            QueryReply::Map(Some(map)) => map,
            QueryReply::Map(None) => return Ok(None),
            other => return Err(ClientError::Protocol(format!("{other:?} to Map"))),
        };
        if map.epoch > known.epoch && may_have_sites(&map) {
            return self.ask_map_and_sites(newer_than, deadline).await;
        }
        Ok(Some((*map, None)))
    }

    async fn ask_map_and_sites(&self, newer_than: Epoch, deadline: Instant) -> Result<Fetched, ClientError> {
        match self.request(&MetaRequest::Sites(SitesRequest::Map { newer_than }), deadline).await? {
            MetaReply::Sites(SitesReply::Map(both)) => Ok(both.map(|both| *both)),
            MetaReply::Refused(error) => Err(error.into()),
            other => Err(unexpected(&other)),
        }
    }

    /// Call this while the map is locked for writing.
    pub(super) fn set_sites(&self, sites: Option<Sites>) {
        let old = self.sites();
        if old.as_deref() == sites.as_ref() {
            return;
        }
        // After a conversion, it means nothing that a block was in the sites of an earlier time.
        if let Some(new) = &sites
            && matches!(new.state, SiteState::CatchingUp { ahead: None })
            && old.is_none_or(|old| old.entered != new.entered)
            && let Some(session) = self.live_session()
        {
            let index = session.next_block().index;
            *session.gaps.lock() = Site::BOTH.map(|_| SiteGaps::up_to(index));
        }
        self.sites.send_replace(sites.map(Arc::new));
    }

    /// The site that the client was told, or else the one that it has found to be nearer.
    pub(crate) fn own_site(&self) -> Option<Site> {
        let sites = self.sites()?;
        self.told_site_in(&sites).or(*self.nearer_site.lock())
    }

    pub(crate) fn told_site_in(&self, sites: &Sites) -> Option<Site> {
        sites.named(self.told_site.lock().as_deref()?)
    }

    /// Names the link in an `error` of silence, if another site goes on alone. The tie-breaker says the same,
    /// but the time of a client that starts may be up before it gets there.
    pub(crate) fn blame_link(&self, mut error: ClientError) -> ClientError {
        if let ClientError::Rpc { last, applied, .. } = &mut error
            && matches!(**last, RpcError::TimedOut { .. } | RpcError::Unreachable { .. } | RpcError::NoLeader)
            && let Some(sites) = self.sites()
            && let Some(alone) = sites.only().filter(|site| self.own_site() != Some(*site))
        {
            let name = sites.name(alone);
            let text = format!(
                "site {name} goes on alone, and does not answer this machine: check the link to site {name}. \
                 Last error: {last}"
            );
            **last = RpcError::site_unavailable(text, *applied);
        }
        error
    }

    /// See `Client::set_site`.
    pub(crate) fn tell_site(&self, name: &str) -> Result<(), ClientError> {
        if let Some(sites) = self.sites().filter(|sites| sites.named(name).is_none()) {
            let [first, second] = Site::BOTH.map(|site| sites.name(site));
            let text = format!(
                "no site is called {name:?}: give {first} or {second} in --site, -o site= or POHMELFS_SITE"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        }
        *self.told_site.lock() = Some(name.to_owned());
        self.announce_sites();
        Ok(())
    }

    pub(crate) fn set_nearer_site(&self, site: Site) {
        *self.nearer_site.lock() = Some(site);
        self.announce_sites();
    }

    pub(super) fn announce_sites(&self) {
        self.servers.follow_sites(self.sites().as_deref(), self.own_site());
    }
}
