//! The judge of half-failed clusters takes the product at its word. It demands reads and writes:
//!
//! - after a loss of which a status or `cluster maintenance` has just said that it breaks nothing;
//! - while a site that no fault touches has all data, and reaches the tie-breaker.
//!
//! Holds: the judge counts no votes, replicas or bytes, so it cannot share a mistake with the product.
//! It allows the time to notice a fault and then `PAUSE_MAX`, which together stay within the manual's 30 s.

use futures::future::{join, join_all};
use pohmelfs_base::types::sites::Site;
use pohmelfs_base::wire::PageTopic;
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::sites::SitesHealth;
use pohmelfs_base::wire::status::{ClusterStatus, Health};
use pohmelfs_transport::net::simulated::HostId;

use super::faults::{Fault, Loss};
use crate::cluster::node_of;
use crate::sites::ledger::Kind;
use crate::sites::machines::{CLIENTS, Shape};
use crate::sites::world::{PATIENT, PAUSE_MAX, World};

/// Long enough for a block of any class.
const FILE_LEN: usize = 140_000;

/// What one metadata server says.
struct Statement {
    host: HostId,
    report: ClusterStatus,
    /// The losses for which `cluster maintenance` names no harm. Only the leader is asked.
    harmless: Vec<Loss>,
}

impl Statement {
    /// The words by which the server calls `loss` harmless.
    fn promise(&self, loss: Loss) -> Option<&'static str> {
        let report = &self.report;
        let is_in_step = report.sites.as_ref().is_some_and(|sites| sites.state == SitesHealth::InStep);
        if is_in_step && matches!(loss, Loss::Room(_)) {
            Some("either site may be lost")
        } else if report.health == Health::Ok && report.finding(HealthCode::ChosenRisk).is_none() {
            Some("the health is ok")
        } else if report.leader == Some(node_of(self.host)) && self.harmless.contains(&loss) {
            Some("the stop breaks nothing")
        } else {
            None
        }
    }
}

/// A cluster with writers, and the faults that it has.
pub struct Trial {
    pub world: World,
    faults: Vec<Fault>,
}

impl Trial {
    pub fn new(seed: u64, shape: Shape, kinds: &[Kind]) -> Self {
        let mut world = World::new(seed, Shape { has_own_disks: true, ..shape });
        world.start_writers(kinds);
        Self { world, faults: Vec::new() }
    }

    /// Adds a fault. Returns true if a sound site is left, so that the cluster had to go on.
    #[track_caller]
    pub fn suffer(&mut self, fault: Fault) -> bool {
        self.faults.push(fault);
        // A site that falls behind only by the cluster's answer to this fault still counts.
        let sound = self.sound_site();
        fault.strike(&mut self.world);
        self.world.pass(fault.notice_ms());
        let Some(site) = sound else { return false };
        if self.is_refused_for_space(site) {
            self.world.read_all(site);
            self.world.look();
            return false;
        }
        self.demand_service(&format!("site {site:?} is sound and had all data"));
        true
    }

    /// Adds a fault, and lets only `millis` pass, so that the next one comes before the cluster has answered.
    pub fn begin_to_suffer(&mut self, fault: Fault, millis: u64) {
        self.faults.push(fault);
        fault.strike(&mut self.world);
        self.world.pass(millis);
    }

    /// While the link works, a full site is not left behind, and writers may get ENOSPC.
    fn is_refused_for_space(&mut self, site: Site) -> bool {
        if self.faults.contains(&Fault::Cut) || !self.faults.iter().any(|fault| fault.fills_data_disk()) {
            return false;
        }
        let client = self.world.client(site, PATIENT);
        let write = async move { client.write("/probe", vec![1; FILE_LEN]).await };
        let written = self.world.run(CLIENTS[site.index()], "a write beside full disks", write);
        written.is_err_and(|error| error.errno() == libc::ENOSPC)
    }

    fn sound_site(&self) -> Option<Site> {
        let view = self.world.ledger.0.lock().view.1.clone()?;
        let is_touched = |site| self.faults.iter().any(|fault| fault.touches(self.world.shape, site));
        Site::BOTH.into_iter().find(|site| view.sites.has_all(*site) && !is_touched(*site))
    }

    /// Causes the first of `losses` that any server calls harmless, and returns it.
    #[track_caller]
    pub fn cause_promised_loss(&mut self, losses: &[Loss]) -> Option<Loss> {
        let statements = self.hear_servers(losses);
        for &loss in losses {
            for statement in &statements {
                let Some(promise) = statement.promise(loss) else { continue };
                let reason =
                    format!("before the loss of {loss:?}, meta-{} said: {promise}", statement.host + 1);
                self.world.ledger.tell(&reason);
                loss.cause(&mut self.world);
                // A leader may admit writes only because it still counts on the lost servers.
                self.world.pass(Fault::Dead(loss).notice_ms());
                self.demand_service(&reason);
                return Some(loss);
            }
        }
        None
    }

    /// True if `cluster maintenance` would name no harm for `loss` now.
    pub fn is_stop_harmless(&mut self, loss: Loss) -> bool {
        self.hear_servers(&[loss]).iter().any(|statement| statement.harmless.contains(&loss))
    }

    /// Asks all running metadata servers at once. An error promises nothing.
    fn hear_servers(&mut self, losses: &[Loss]) -> Vec<Statement> {
        let world = &mut self.world;
        let shape = world.shape;
        let sources = world.sources.lock().clone();
        let tasks = Vec::from_iter(sources.into_iter().map(|(host, source)| {
            let losses = if host == world.leader { losses.to_vec() } else { Vec::new() };
            world.spawn(host, async move {
                let ask = |loss: &Loss| source.page(PageTopic::Stop { nodes: loss.servers(shape) });
                let (report, answers) = join(source.cluster(), join_all(losses.iter().map(ask))).await;
                let mut harmless = Vec::new();
                for (loss, answer) in losses.into_iter().zip(answers) {
                    if answer.is_ok_and(|json| serde_json::from_str::<Vec<String>>(&json).unwrap().is_empty())
                    {
                        harmless.push(loss);
                    }
                }
                Some(Statement { host, report: report.ok()?, harmless })
            })
        }));
        let statements = Vec::from_iter(tasks.into_iter().filter_map(|task| world.join("a status", task)));
        for Statement { host, report, .. } in &statements {
            let codes = Vec::from_iter(report.findings.iter().map(|finding| finding.code().word()));
            world.ledger.tell(&format!("    meta-{} reports {codes:?}", host + 1));
        }
        statements
    }

    /// The running writers of a room must go on. New clients there must write under each policy, and read
    /// all that was acknowledged.
    #[track_caller]
    pub fn demand_service(&mut self, reason: &str) {
        let world = &mut self.world;
        let since = world.at;
        let what = format!("writes with {:?}, although {reason}", self.faults);
        let site = world.within(PAUSE_MAX, &what, |world| {
            Site::BOTH.into_iter().find(|site| world.has_written(*site, since))
        });
        world.ledger.tell(&format!("the clients of {site:?} go on after {:?}", world.at - since));
        if !self.faults.contains(&Fault::Cut) && world.has_power(CLIENTS[site.other().index()]) {
            let what = format!("the other room's {what}");
            world.within(PAUSE_MAX, &what, |world| world.has_written(site.other(), since).then_some(()));
        }
        for kind in world.kinds.clone().into_iter().filter(|kind| *kind != Kind::Inline) {
            world.write(site, &format!("{}/after-{}", kind.dir(site), since.as_millis()), FILE_LEN);
        }
        world.read_all(site);
        world.look();
    }
}
