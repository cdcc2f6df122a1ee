//! The flags `--site NAME=HOSTS`, `--tie-breaker` and `--prefer`, and the new cluster that they describe.
//!
//! Holds: either site of a new cluster has a majority together with the tie-breaker, and half of the
//! replicas. The result does not depend on the order of the two `--site` flags.

use super::machine::Machine;
use super::mistakes::{ConfigError, Mistakes};
use super::plan::{Host, Plan};
use super::site_table;
pub use super::site_table::NO_SITE;
use crate::types::NodeId;
use crate::types::machines::ServerKind;
use crate::types::sites::{ServerPlace, Site, SitePlan};

/// The voters and replicas that each site gets if both have that many machines.
const SHARE_MAX: u8 = 2;

/// Two sites and a tie-breaker, in an operator's words.
#[derive(Clone, Debug)]
pub struct SiteFlags {
    /// The names and the preference; it has no places.
    pub plan: SitePlan,
    /// The hosts or servers of the first site, those of the second, and the tie-breaker.
    pub members: Vec<(String, ServerPlace)>,
}

impl SiteFlags {
    /// # Errors
    /// Unless the flags name two sites with their members, and one tie-breaker.
    pub fn parse(
        sites: &[String],
        tie_breaker: Option<&str>,
        prefer: Option<&str>,
    ) -> Result<Self, ConfigError> {
        let mut lists = Vec::new();
        for flag in sites {
            let (name, list) = flag.split_once('=').unwrap_or_default();
            if words(list).is_empty() {
                return Err(ConfigError::value("--site", flag, "NAME=HOSTS, such as a=host1,host2"));
            }
            lists.push((name.trim().to_owned(), words(list)));
        }
        lists.sort();
        let (names, lists): (Vec<String>, Vec<Vec<&str>>) = lists.into_iter().unzip();
        let plan = site_table::named(&names, prefer)?;
        let [tie_breaker] = words(tie_breaker.unwrap_or_default())[..] else {
            return Err(ConfigError::Read(
                "give --tie-breaker HOST, with one machine outside both sites: its vote decides which site goes on"
                    .into(),
            ));
        };
        let mut members = Vec::new();
        for (site, list) in Site::BOTH.into_iter().zip(lists) {
            members.extend(list.into_iter().map(|word| (word.to_owned(), ServerPlace::In(site))));
        }
        members.push((tie_breaker.to_owned(), ServerPlace::TieBreaker));
        Ok(Self { plan, members })
    }

    /// The members as hosts.
    ///
    /// # Errors
    /// When a member is no host, or one machine has two places.
    pub fn hosts(&self) -> Result<Vec<Host>, ConfigError> {
        let mut hosts: Vec<Host> = Vec::new();
        for (word, place) in &self.members {
            let host: Host = word.parse().map_err(|why| ConfigError::Read(format!("{word}: {why}")))?;
            // In a trial on one machine, ports tell the hosts apart.
            let is_same = |other: &Host| *other == host || (other.name() == host.name() && !host.is_local());
            if hosts.iter().zip(&self.members).any(|(other, (_, at))| at != place && is_same(other)) {
                return Err(placed_twice(word, *place));
            }
            hosts.push(host);
        }
        Ok(hosts)
    }

    /// The configuration of each of the [hosts](Self::hosts), and the places of their servers. `plan` gives
    /// the directories.
    ///
    /// # Errors
    /// When the hosts or the directories cannot make a cluster.
    pub fn machines(&self, plan: &Plan) -> Result<(Vec<Machine>, SitePlan), ConfigError> {
        let plan = Plan { hosts: self.hosts()?, ..plan.clone() };
        plan.check()?;
        let placed = Vec::from_iter(plan.hosts.iter().zip(self.members.iter().map(|(_, place)| *place)));
        let hosts = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker]
            .map(|place| Vec::from_iter(placed.iter().filter(|(_, at)| *at == place).map(|(host, _)| *host)));
        let share = if hosts[0].len().min(hosts[1].len()) < usize::from(SHARE_MAX) { 1 } else { SHARE_MAX };
        let voters = hosts.iter().flat_map(|there| there.iter().take(usize::from(share)));
        let peers = Vec::from_iter(voters.zip(1..).map(|(host, node)| host.peer(node)));
        let mut machines = Vec::new();
        let mut sites = self.plan.clone();
        let mut found = Mistakes::default();
        for (node, &(host, place)) in ServerKind::Data.ids().map(NodeId).zip(&placed) {
            let mut machine = Machine::default();
            if let Some(own) = peers.iter().find(|peer| peer.address == host.address(0)) {
                let meta = machine.meta.insert(plan.meta(own, host, &peers));
                meta.replicas = 2 * share;
                sites.places.insert(meta.node_id(), place);
            }
            if place != ServerPlace::TieBreaker {
                let data = plan.data(node, ServerKind::Data.name(node), host, &peers);
                machine.data.insert(data).check(&mut found);
                sites.places.insert(node, place);
            }
            machine.check_shared(&mut found);
            machines.push(machine);
        }
        found.result().map(|()| (machines, sites))
    }
}

fn words(list: &str) -> Vec<&str> {
    list.split([',', ' ', '\n']).filter(|word| !word.is_empty()).collect()
}

/// The refusal of a member that is in a site already, and is given `place` too.
#[must_use]
pub fn placed_twice(word: &str, place: ServerPlace) -> ConfigError {
    ConfigError::Read(match place {
        ServerPlace::In(_) => format!("{word} is in both sites: name it only in the one where it stands"),
        ServerPlace::TieBreaker => format!(
            "the tie-breaker {word} is inside a site, and would be lost with it: choose a machine in a third place"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(sites: &str, tie_breaker: &str, prefer: &str) -> Result<(Vec<Machine>, SitePlan), ConfigError> {
        let sites = Vec::from_iter(sites.split(' ').map(str::to_owned));
        let plan = Plan::new(Vec::new(), std::path::Path::new("/state"));
        SiteFlags::parse(&sites, Some(tie_breaker), Some(prefer))?.machines(&plan)
    }

    #[test]
    fn both_sites_get_equal_shares_of_voters_and_replicas() {
        let shape = |sites: &str| {
            let (machines, plan) = found(sites, "t", "b").unwrap();
            let last = machines.last().unwrap();
            let meta = last.meta.as_ref().unwrap();
            meta.validate().unwrap();
            assert!(last.data.is_none() && plan.places[&meta.node_id()] == ServerPlace::TieBreaker);
            let second = plan.places.iter().filter(|(_, place)| place.site() == plan.preferred);
            (
                meta.peers.len(),
                meta.replicas,
                meta.durable_min,
                Vec::from_iter(second.map(|(node, _)| node.0)),
            )
        };
        assert_eq!(shape("a=h1,h2,h3 b=h4,h5"), (5, 4, 2, vec![3, 4, 104, 105]));
        assert_eq!(shape("b=h4,h5 a=h1,h2,h3"), (5, 4, 2, vec![3, 4, 104, 105]));
        assert_eq!(shape("a=h1 b=h2,h3"), (3, 2, 2, vec![2, 102, 103]));
        found("a=127.0.0.1:7100 b=127.0.0.1:7200", "127.0.0.1:7300", "none").unwrap();
    }

    #[test]
    fn flags_that_would_not_survive_a_site_are_refused() {
        for (sites, tie_breaker, prefer, wanted) in [
            ("a=h1", "t", "a", "exactly two"),
            ("a=h1 b=h2 c=h3", "t", "a", "exactly two"),
            ("a=h1 a=h2", "t", "a", "the other site"),
            ("a=h1 none=h2", "t", "a", "`none`"),
            ("a=h1 =h2", "t", "a", "letters"),
            ("a=h1 b=,", "t", "a", "NAME=HOSTS"),
            ("a b", "t", "a", "NAME=HOSTS"),
            ("a=h1 b=h2", "", "a", "--tie-breaker HOST"),
            ("a=h1 b=h2", "t,u", "a", "one machine"),
            ("a=h1 b=h2", "H2:8000", "a", "inside a site"),
            ("a=h1 b=h1,h2", "t", "a", "in both sites"),
            ("a=h1,h1 b=h2", "t", "a", "only once"),
            ("a=h1 b=h2", "localhost", "a", "other machines reach"),
            ("a=h1 b=h2", "t", "c", "a, b or none"),
        ] {
            let told = found(sites, tie_breaker, prefer).unwrap_err().to_string();
            assert!(told.contains(wanted), "{sites}: {told}");
        }
    }
}
