//! Answers the requests about two sites, and refuses the changes that would not reach both (decision 0090).
//!
//! Not here: the rules (`meta/sites`), and the transitions that the leader decides by itself (`site_watch`).

use super::Service;
use crate::leader::Leader;
use crate::namespace::{self, Op, clients};
use crate::runtime::{self, Instant};
use crate::sites::is_change;
use crate::sites::orders::{self, Candidate};
use crate::sites::transitions::{self, Contact};
use crate::types::sites::{Site, SiteOrder, SiteStep};
use crate::types::{ClusterId, Epoch, FsError, NodeSpec};
use crate::wire::message::{MetaReply, UpdateRequest};
use crate::wire::recovery::Ordered;
use crate::wire::sites::{SitesReply, SitesRequest};
use crate::wire::{Applied, RpcError};

fn unavailable<T>(text: String) -> Result<T, RpcError> {
    Err(RpcError::site_unavailable(text, Applied::No))
}

impl Service {
    pub(super) async fn sites_map(
        &self,
        newer_than: Epoch,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        if self.cluster().is_none() {
            return Err(RpcError::NotReady { reason: "the cluster is being founded".into() });
        }
        self.read(|view, epoch| {
            if epoch <= newer_than {
                return Ok(None);
            }
            // The cached map would have old figures of space.
            Ok(Some(Box::new((namespace::map(view)?, namespace::sites::sites(view)?))))
        })
        .map(|map| MetaReply::Sites(SitesReply::Map(map)))
    }

    pub(super) async fn lead_sites(
        &self,
        leader: &Leader,
        request: SitesRequest,
    ) -> Result<MetaReply, RpcError> {
        // Some answers need no commit, and a replaced leader must not give them.
        let deadline = runtime::now() + self.bounds.request_max;
        self.linearize(deadline).await?;
        let step = match request {
            SitesRequest::Map { newer_than } => return self.sites_map(newer_than, deadline).await,
            SitesRequest::View => {
                let view = self.look_at_sites(leader)?.map(|look| Box::new(look.view));
                return Ok(MetaReply::Sites(SitesReply::View(view)));
            }
            SitesRequest::Order(order) => {
                return self.order_sites(leader, order, false).await.map(MetaReply::Ordered);
            }
            SitesRequest::SetWithExceptions(plan) => {
                return self.order_sites(leader, SiteOrder::Set(plan), true).await.map(MetaReply::Ordered);
            }
            SitesRequest::Exception(order) => {
                return Box::pin(self.recovery()?.order_files(order)).await.map(MetaReply::Ordered);
            }
            SitesRequest::Waive(waiver) => SiteStep::Waive(waiver),
            SitesRequest::Return(waiver) => {
                if !self.read(|view, _| namespace::sites::is_returned_by(view, waiver))? {
                    return Ok(MetaReply::Done);
                }
                SiteStep::Return(waiver)
            }
        };
        Ok(match self.proposer.submit(Op::Sites(step)).await? {
            Ok(_) => MetaReply::Done,
            Err(FsError::SessionExpired) => MetaReply::SessionGone,
            Err(refusal) => MetaReply::Refused(refusal),
        })
    }

    async fn order_sites(
        &self,
        leader: &Leader,
        order: SiteOrder,
        allows_one_site: bool,
    ) -> Result<Ordered, RpcError> {
        let verdict = match (self.look_at_sites(leader)?, &order) {
            (Some(_), SiteOrder::Off) if self.read(|view, _| namespace::has_locked_versions(view))? => Err(
                "versions of S3 objects are locked, so both sites must keep them: wait for the end of the \
                     locks. For a site that is lost, use `pohmelfs cluster sites give-up`"
                    .into(),
            ),
            (Some(look), _) => {
                let is_lost = |site: &Site| look.contacts[site.index()] == Contact::Lost;
                let lost = Vec::from_iter(Site::BOTH.into_iter().filter(is_lost));
                if matches!(order, SiteOrder::TakeOver(_)) && look.contacts.contains(&Contact::Doubtful) {
                    return Ok(Ordered::Later);
                }
                orders::judge(&order, &look.view.sites, &look.map, &lost)
            }
            (None, SiteOrder::Set(_)) if self.consensus.members().is_changing => return Ok(Ordered::Later),
            (None, SiteOrder::Set(plan)) => self.candidate(allows_one_site).await?.judge(plan).map(|()| true),
            (None, SiteOrder::Off | SiteOrder::GiveUp(_)) => Ok(false),
            (None, _) => Err("the cluster has no sites: `pohmelfs cluster sites set` gives it two".into()),
        };
        match verdict {
            Ok(true) => {}
            Ok(false) => return Ok(Ordered::Already),
            Err(reason) => return Ok(Ordered::Refused(reason)),
        }
        // The namespace refuses only if the state has changed meanwhile, so the order is judged anew.
        if self.proposer.submit(Op::Sites(SiteStep::Order(order.clone()))).await?.is_err() {
            return Ok(Ordered::Later);
        }
        logs::info!(?order, "an operator's order is committed");
        self.look_at_sites(leader)?;
        Ok(Ordered::Done)
    }

    async fn candidate(&self, allows_one_site: bool) -> Result<Candidate, RpcError> {
        let sizes = self.recovery()?.group_sizes().await?;
        let voters = self.consensus.members().voters.clone();
        let mut cluster = self.read(|view, _| {
            let map = namespace::map(view)?;
            let fast = namespace::tiers::fast_servers(view)?;
            let mut cluster = Candidate { map, voters, fast, sizes, allows_one_site, ..Candidate::default() };
            for stored in namespace::policies_in_use(view)? {
                let coded = stored.policy.coding();
                let fast = stored.fast_class(cluster.map.layout);
                let classes = [Some(stored.policy.class()), coded.map(|(class, _)| class), fast];
                cluster.classes.extend(classes.into_iter().flatten());
            }
            Ok(cluster)
        })?;
        cluster.holders = self.recovery()?.holders_of(cluster.leftover_classes()).await?;
        Ok(cluster)
    }

    /// Refuses a change while a required site is lost.
    pub(super) fn admit_in_sites(&self, leader: &Leader, request: &UpdateRequest) -> Result<(), RpcError> {
        let Some(view) = leader.sites_view() else { return Ok(()) };
        if !is_change(&request.update) {
            return Ok(());
        }
        if let Some(lost) = view.halted {
            return unavailable(transitions::why_halted(&view.sites, lost));
        }
        // A take-over evicts the sessions whose waivers are for the lost site. They end a little later.
        if view.sites.only().is_some()
            && self.read(|state, _| clients::is_evicted(state, request.session))?
            && self.reader.would_run(request)?
        {
            return Err(RpcError::NotReady { reason: "the session is being ended".into() });
        }
        Ok(())
    }

    /// Refuses a data server that stands in neither site. A new cluster gets its sites just before its first
    /// data server, so that it never has a group without them, and can take a dump until then.
    pub(super) async fn admit_data_server(
        &self,
        spec: &NodeSpec,
        cluster: Option<ClusterId>,
    ) -> Result<(), RpcError> {
        // A server with the blocks of another cluster waits for a restore.
        if let Some(plan) = self.first_sites.get()
            && (cluster.is_none() || cluster == self.cluster())
            && self.map()?.data.is_empty()
            && self.reader.sites()?.is_none()
        {
            if let Err(reason) = orders::judge_plan(plan, &self.consensus.members().voters) {
                return unavailable(format!("[founding.sites] is wrong: {reason}"));
            }
            // After a refusal, another registration has come first.
            if self.proposer.submit(Op::Sites(SiteStep::Found(plan.clone()))).await?.is_ok() {
                logs::info!(?plan, "the new cluster has two sites");
            }
        }
        let Some(sites) = self.reader.sites()? else { return Ok(()) };
        if self.map()?.data.contains_key(&spec.node)
            || self.read(|view, _| namespace::sites::site_for(view, &sites, spec))?.is_some()
        {
            return Ok(());
        }
        let [first, second] = Site::BOTH.map(|site| sites.name(site));
        unavailable(format!(
            "data server {} is neither in site {first} nor in {second}, and the tie-breaker or a third site cannot \
             store blocks: if it stands in a site, run `pohmelfs cluster sites place {} --site SITE`",
            spec.name, spec.node
        ))
    }
}
