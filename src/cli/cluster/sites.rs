//! `pohmelfs cluster sites`: shows and directs a cluster with two sites and a tie-breaker.
//!
//! Holds: every command can be repeated, and one that may cost data needs `--yes`. Not here: whether an order
//! is allowed, which the leader judges (`meta/sites`).

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::data_servers::node_of;
use super::hosts::Servers;
use super::operator::Operator;
use super::site_view::{self, NO_SITES};
use super::workers::{refuse, tell};
use crate::cli::check::affected;
use crate::cli::{Failure, Global, text};
use crate::config::sites::{NO_SITE, SiteFlags, placed_twice};
use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, SiteOrder, SitePlan, Sites};
use crate::wire::message::MetaRequest;
use crate::wire::recovery::Ordered;
use crate::wire::sites::SitesRequest;
use crate::wire::status::ClusterStatus;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs cluster sites             says whether either site may be lost
  pohmelfs cluster sites wait
  pohmelfs cluster sites prefer a")]
pub(super) struct SitesArgs {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Wait until the sites are in step, so that either may be lost
    #[command(after_help = "Examples:\n  pohmelfs cluster sites wait --timeout 600")]
    Wait {
        /// Fail after this time [default: no limit]
        #[arg(long, value_name = "SECONDS", value_parser = text::seconds)]
        timeout: Option<Duration>,
    },
    #[command(flatten)]
    Once(Action),
}

// The commands that need a leader right away.
#[derive(Clone, Debug, Subcommand)]
enum Action {
    /// Divide a running cluster into two sites and a tie-breaker
    #[command(after_help = "\
Examples:
  pohmelfs cluster sites set --site a=h1,h2 --site b=h3,h4 --tie-breaker h5

Name every machine. A server's name or id may stand in place of a host.")]
    Set {
        /// A site and its machines; give it twice
        #[arg(long, value_name = "NAME=HOSTS", required = true)]
        site: Vec<String>,
        /// The machine outside both sites, which has only a metadata server
        #[arg(long, value_name = "HOST")]
        tie_breaker: String,
        /// The site that goes on if only the link between the sites breaks
        #[arg(long, value_name = "SITE")]
        prefer: Option<String>,
        /// Accept that files with one replica do not survive the loss of a site
        #[arg(long)]
        one_site: bool,
    },
    /// Give a place to servers that you add without `pohmelfs init --join`
    #[command(after_help = "Examples:\n  pohmelfs cluster sites place 6 105 --site a")]
    Place {
        /// Node ids or names of the servers
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        /// Their site
        #[arg(long, value_name = "SITE", required_unless_present = "tie_breaker")]
        site: Option<String>,
        /// The server will replace the tie-breaker
        #[arg(long, conflicts_with = "site")]
        tie_breaker: bool,
    },
    /// Choose the site that goes on if only the link between the sites breaks
    #[command(
        after_help = "Examples:\n  pohmelfs cluster sites prefer a\n  pohmelfs cluster sites prefer none"
    )]
    Prefer {
        /// The name of a site, or `none`
        site: String,
    },
    /// Convert back to a cluster without sites
    #[command(after_help = "Examples:\n  pohmelfs cluster sites off")]
    Off,
    /// List the files that a site cannot read without the other one
    #[command(after_help = "Examples:\n  pohmelfs cluster sites affected b")]
    Affected {
        /// The site that is left
        site: String,
    },
    /// Let a site go on alone, although it lacks some of the newest data
    #[command(after_help = "\
Examples:
  pohmelfs cluster sites take-over b          lists the affected files
  pohmelfs cluster sites take-over b --yes")]
    TakeOver {
        /// The site that is left
        site: String,
        /// Accept that the affected files cannot be read
        #[arg(long)]
        yes: bool,
    },
    /// Remove the data servers of an absent site for good, and go on without sites
    #[command(after_help = "\
Examples:
  pohmelfs cluster sites give-up b --yes

To rebuild the site instead, replace its machines with `pohmelfs init --join`.")]
    GiveUp {
        /// The site that will not return
        site: String,
        /// Accept that its data servers are removed
        #[arg(long)]
        yes: bool,
    },
}

impl SitesArgs {
    pub(super) async fn run(
        &self,
        global: &Global,
        operator: &mut Operator,
        json: bool,
    ) -> Result<ExitCode, Failure> {
        let command = match &self.command {
            None => return site_view::show(operator, json).await,
            Some(Command::Wait { timeout }) => return site_view::wait(operator, *timeout, json).await,
            Some(Command::Once(command)) => command,
        };
        let status = operator.look().await?;
        let known = operator.sites().await?;
        let sites = || known.as_ref().ok_or_else(|| Failure::new(NO_SITES));
        let named = |name: &str| site_named(sites()?, name);
        let order = match command {
            Action::Set { site, tie_breaker, prefer, .. } => {
                let flags = SiteFlags::parse(site, Some(tie_breaker.as_str()), prefer.as_deref());
                SiteOrder::Set(plan_of(&status, flags.map_err(Failure::usage)?)?)
            }
            Action::Place { nodes, site, .. } => SiteOrder::Place {
                nodes: nodes.iter().map(|word| node_of(&status, word)).collect::<Result<_, _>>()?,
                place: site
                    .as_deref()
                    .map(named)
                    .transpose()?
                    .map_or(ServerPlace::TieBreaker, ServerPlace::In),
            },
            Action::Prefer { site } => SiteOrder::Prefer((site != NO_SITE).then(|| named(site)).transpose()?),
            Action::Off | Action::GiveUp { .. } if known.is_none() => {
                return tell(&Ordered::Already, "the cluster has no sites", json);
            }
            Action::Off => SiteOrder::Off,
            Action::Affected { site } | Action::TakeOver { site, yes: false } => {
                let listed = Box::pin(affected::list(global, &status, sites()?, named(site)?, json)).await;
                if matches!(command, Action::Affected { .. }) {
                    return text::end(listed, ExitCode::SUCCESS);
                }
                text::unless_closed(listed)?;
                return Err(Failure::new(format!(
                    "nothing was changed: bring the other site back if you can, or let {site} go on alone with --yes"
                )));
            }
            Action::TakeOver { site, yes: true } => SiteOrder::TakeOver(named(site)?),
            Action::GiveUp { site, yes: true } => SiteOrder::GiveUp(named(site)?),
            Action::GiveUp { site, yes: false } => {
                named(site)?;
                let why = format!(
                    "this removes the data servers of {site} for good, and leaves a cluster without sites: confirm \
                     with --yes. To keep two sites, use `pohmelfs init --join HOST --replace OLD` on new machines"
                );
                return refuse(&why, json);
            }
        };
        let effect = effect(&order);
        let request = match (order, command) {
            (SiteOrder::Set(plan), Action::Set { one_site: true, .. }) => {
                SitesRequest::SetWithExceptions(plan)
            }
            (order, _) => SitesRequest::Order(order),
        };
        tell(&operator.until_judged(&MetaRequest::Sites(request)).await?, effect, json)
    }
}

const fn effect(order: &SiteOrder) -> &'static str {
    match order {
        SiteOrder::Set(_) => "a site may be lost once `pohmelfs cluster sites wait` has returned",
        SiteOrder::Place { .. } => "the servers have their place, and may join",
        SiteOrder::Prefer(Some(_)) => {
            "this site goes on if the link breaks while the sites are in step, unless the other would do better alone"
        }
        SiteOrder::Prefer(None) => "the leader's site goes on if the link breaks",
        SiteOrder::Off => "the cluster has no sites; `pohmelfs policy get` shows how many replicas it keeps",
        SiteOrder::TakeOver(_) => {
            "this site goes on alone; `pohmelfs cluster sites affected SITE` lists what it lacks"
        }
        SiteOrder::GiveUp(_) => {
            "the cluster has no sites any more; run `pohmelfs cluster retire HOST` for each lost machine"
        }
    }
}

pub(in crate::cli) fn site_named(sites: &Sites, name: &str) -> Result<Site, Failure> {
    sites.named(name).ok_or_else(|| {
        let [first, second] = Site::BOTH.map(|site| sites.name(site));
        Failure::usage(format!("no site is called {name:?}: the two sites are {first} and {second}"))
    })
}

fn plan_of(status: &ClusterStatus, flags: SiteFlags) -> Result<SitePlan, Failure> {
    let SiteFlags { mut plan, members } = flags;
    for (word, place) in members {
        for node in servers_of(status, &word)? {
            if plan.places.insert(node, place).is_some_and(|other| other != place) {
                return Err(Failure::usage(placed_twice(&word, place)));
            }
        }
    }
    Ok(plan)
}

/// The servers on the host `word`, or else the server with that name or id.
fn servers_of(status: &ClusterStatus, word: &str) -> Result<Vec<NodeId>, Failure> {
    let is_member = |node: &NodeId| {
        status.meta.iter().any(|m| m.node == *node) || status.data.iter().any(|d| d.node == *node)
    };
    Servers::on(status, word)
        .map(|servers| servers.nodes())
        .or_else(|unknown| node_of(status, word).ok().filter(is_member).map(|node| vec![node]).ok_or(unknown))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::MetaNodeStatus;

    #[test]
    fn hosts_names_and_ids_stand_for_members_and_each_has_one_place() {
        let meta = (1..=3).map(|id| MetaNodeStatus {
            node: NodeId(id),
            name: format!("meta-{id}"),
            address: format!("host{id}:7000"),
            ..Default::default()
        });
        let status = ClusterStatus { meta: meta.collect(), ..Default::default() };
        let of = |second: &str, tie_breaker: &str| {
            let sites = ["a=host1".to_owned(), format!("b={second}")];
            plan_of(&status, SiteFlags::parse(&sites, Some(tie_breaker), None).unwrap())
        };
        let places = Vec::from_iter(of("meta-2", "3").unwrap().places.into_values());
        assert_eq!(
            places,
            [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker]
        );
        for (second, tie_breaker, wanted) in [
            ("meta-1", "3", "in both sites"),
            ("host2", "2", "inside a site"),
            ("host9", "3", "no server has"),
            ("host2", "9", "no server has"),
        ] {
            assert!(of(second, tie_breaker).unwrap_err().message.contains(wanted), "{wanted}");
        }
    }
}
