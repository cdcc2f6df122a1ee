//! The leader watches both sites, and commits the transitions that `sites/transitions` asks for.
//!
//! Holds: a transition names the epoch on whose facts it rests, so any later change of the map voids it.
//! A site is proposed to go on alone only after a commit without the other one.

use std::sync::Arc;
use std::time::Duration;

use super::Service;
use crate::leader::Leader;
use crate::namespace::{self, Op};
use crate::runtime::{self, Failures, Instant};
use crate::sites::transitions::{self, Contact};
use crate::types::sites::{Site, SiteState, SiteStep};
use crate::types::{ClusterMap, NodeState};
use crate::wire::RpcError;
use crate::wire::sites::SitesView;

const PAUSE: Duration = Duration::from_millis(200);
/// The longest wait for the log to reach both sites. A site may fail meanwhile, which needs a new look.
const LOG_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum number of waivers that a view names.
const WAIVERS_MAX: usize = 32;

/// The sites and the map of one state, with what the leader hears.
pub(super) struct Look {
    pub view: SitesView,
    pub map: Arc<ClusterMap>,
    pub contacts: [Contact; 2],
}

impl Service {
    /// Runs until the future is dropped.
    pub(crate) async fn watch_sites(&self, leader: &Leader) {
        let failures = Failures::new();
        let mut steady_since = None;
        loop {
            if let Err(error) = self.steer_sites(leader, &mut steady_since).await
                && let Some(failures) = failures.failed(&error)
            {
                logs::warn!(%error, failures, "the state of the sites cannot change yet");
            }
            runtime::sleep(PAUSE).await;
        }
    }

    async fn steer_sites(&self, leader: &Leader, steady_since: &mut Option<Instant>) -> Result<(), RpcError> {
        let Some(Look { view, map, contacts }) = self.look_at_sites(leader)? else { return Ok(()) };
        *steady_since =
            (contacts == [Contact::Answers; 2]).then(|| steady_since.unwrap_or_else(runtime::now));
        let is_steady =
            steady_since.is_some_and(|since| since.elapsed() >= Contact::patience(leader.times()));
        let is_copied = view.waivers.is_empty() && view.groups_left == [0, 0];
        let Some(state) = transitions::next(&view.sites, contacts, is_steady, is_copied) else {
            return Ok(());
        };
        let is_due = match state {
            SiteState::Only(site) => {
                self.consensus.may_go_on_alone(&view.sites, site)
                    && self.commits_with(leader, contacts).await?
            }
            SiteState::CatchingUp { .. } => {
                Site::BOTH.into_iter().all(|site| self.consensus.site_has_log(&view.sites, site))
            }
            // The log has the bytes of the inline writes of the outage.
            SiteState::InStep => runtime::timeout(LOG_WAIT_MAX, self.consensus.wait_in_sites())
                .await
                .ok()
                .transpose()?
                .is_some(),
        };
        // After a refusal, the map has changed, and the next look decides again.
        if is_due
            && self.proposer.submit(Op::Sites(SiteStep::Enter { state, seen: map.epoch })).await?.is_ok()
        {
            match state {
                SiteState::Only(site) => logs::warn!(site = %view.sites.name(site), "one site goes on alone"),
                SiteState::CatchingUp { .. } => logs::info!("both sites answer again, and catch up"),
                SiteState::InStep => logs::info!("the sites are in step"),
            }
            self.look_at_sites(leader)?;
        }
        Ok(())
    }

    /// Commits an operation without effect, and returns true if the `contacts` still hold then.
    ///
    /// A step that this side of a cut cannot commit would pass to the other side with the lead, and be
    /// committed there. It would leave the sound site behind one that cannot go on.
    async fn commits_with(&self, leader: &Leader, contacts: [Contact; 2]) -> Result<bool, RpcError> {
        self.proposer.commit(Op::Reclaimed(Vec::new())).await?;
        Ok(self.look_at_sites(leader)?.is_some_and(|look| look.contacts == contacts))
    }

    /// Also leaves the view with `leader`, for updates and for the status.
    pub(super) fn look_at_sites(&self, leader: &Leader) -> Result<Option<Look>, RpcError> {
        let look = if self.reader.sites()?.is_some() { self.gather_sites(leader)? } else { None };
        leader.show_sites(look.as_ref().map(|look| look.view.clone()));
        Ok(look)
    }

    fn gather_sites(&self, leader: &Leader) -> Result<Option<Look>, RpcError> {
        let (sites, map, fast, waivers) = self.read(|view, epoch| {
            let sites = self.reader.sites_of(view, epoch)?;
            let map = self.reader.map_with_space(view, epoch)?;
            Ok((
                sites,
                map,
                namespace::tiers::fast_servers(view)?,
                namespace::sites::waivers(view, WAIVERS_MAX)?,
            ))
        })?;
        let Some(sites) = sites else { return Ok(None) };
        let now = runtime::now();
        let times = leader.times();
        let servers = || map.data.values().filter(|server| server.state != NodeState::Removed);
        let mut has_disk = [false; 2];
        let mut silences = [Duration::ZERO; 2];
        let of_voters = Site::BOTH.map(|site| self.consensus.site_silence(&sites, site));
        let heard = Site::BOTH.map(|site| {
            let there = || transitions::keepers(&map, &sites, &fast, site);
            let of_data =
                there().map(|server| leader.data_silence(server.node, now)).min().unwrap_or_default();
            let is_up = there().any(|server| server.state.answers());
            has_disk[site.index()] = there().any(transitions::has_disk);
            silences[site.index()] = of_data.max(of_voters[site.index()]);
            Contact::of(silences[site.index()], is_up, times)
        });
        let heard = transitions::confirmed(heard, silences, of_voters, Contact::patience(times));
        let contacts = transitions::with_disks(&sites, heard, has_disk);
        let mut voters = self.consensus.voter_silence();
        voters.retain(|_, silence| *silence >= times.suspect_after);
        let left = self.recovery()?.site_progress(&map, &sites);
        let view = SitesView {
            sites: (*sites).clone(),
            silent: voters
                .into_keys()
                .chain(servers().filter(|s| !s.state.answers()).map(|s| s.node))
                .collect(),
            halted: transitions::halted(&sites, contacts),
            waivers,
            groups_left: left.groups_left,
            bytes_left: left.bytes_left,
            seconds_left: left.seconds_left,
        };
        Ok(Some(Look { view, map, contacts }))
    }
}
