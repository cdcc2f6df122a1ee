//! Decides where `init --join` puts a machine in a cluster with two sites.
//!
//! Holds: a machine stands where its predecessor stood, which is the host that it replaces, or itself. Flags
//! may repeat that place, but not change it.

use crate::cli::Failure;
use crate::cli::cluster::site_view::{NO_SITES, place_name};
use crate::cli::cluster::sites::site_named;
use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, Sites};

/// The flags about the place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wish<'a> {
    AsBefore,
    Site(&'a str),
    TieBreaker,
}

impl<'a> Wish<'a> {
    pub(super) fn of(sites: &'a [String], tie_breaker: Option<&Option<String>>) -> Result<Self, Failure> {
        match (sites, tie_breaker) {
            ([], None) => Ok(Self::AsBefore),
            ([], Some(None)) => Ok(Self::TieBreaker),
            ([name], None) if !name.contains('=') => Ok(Self::Site(name)),
            _ => Err(Failure::usage(
                "with --join, give either one --site NAME or --tie-breaker, without hosts",
            )),
        }
    }

    /// The place of the machine, if the cluster has sites. `before` has the servers of its predecessors.
    pub(super) fn place(
        self,
        sites: Option<&Sites>,
        before: &[NodeId],
        voters: &[NodeId],
    ) -> Result<Option<ServerPlace>, Failure> {
        let Some(sites) = sites else {
            return if self == Self::AsBefore { Ok(None) } else { Err(Failure::usage(NO_SITES)) };
        };
        let mut former = before.iter().filter_map(|node| sites.place(*node));
        let place = match self {
            Self::Site(name) => ServerPlace::In(site_named(sites, name)?),
            Self::TieBreaker => ServerPlace::TieBreaker,
            Self::AsBefore => former.next().ok_or_else(|| {
                let [first, second] = Site::BOTH.map(|site| sites.name(site));
                Failure::usage(format!(
                    "the cluster has two sites: give --site {first}, --site {second} or --replace HOST"
                ))
            })?,
        };
        if let Some(other) = former.find(|other| *other != place) {
            return Err(Failure::usage(format!(
                "this machine, or the one that it replaces, has the place \"{}\", not \"{}\". To move a machine, \
                 retire it, wipe it and join it again",
                place_name(sites, other),
                place_name(sites, place)
            )));
        }
        let is_rival = |voter: &NodeId| sites.is_tie_breaker(*voter) && !before.contains(voter);
        if place == ServerPlace::TieBreaker && voters.iter().any(is_rival) {
            return Err(Failure::usage("the cluster has a tie-breaker: give its host with --replace HOST"));
        }
        Ok(Some(place))
    }
}

/// The warning for one more voter in `place`, if the cluster then has no majority without that site.
pub(super) fn imbalance(sites: &Sites, voters: &[NodeId], place: ServerPlace) -> Option<String> {
    let site = place.site()?;
    let count = |site: Site| voters.iter().filter(|node| sites.site_of(**node) == Some(site)).count();
    let name = sites.name(site);
    let other = sites.name(site.other());
    (count(site) >= count(site.other())).then(|| {
        format!(
            "warning: with this voter, the loss of site {name} stops the cluster. Add one to site {other} next, \
             with `pohmelfs init --join HOST --meta --site {other}`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::DomainLabel;
    use crate::types::sites::SitePlan;

    #[test]
    fn a_joining_machine_needs_a_place_and_keeps_that_of_its_predecessor() {
        let voters = [1, 2, 3].map(NodeId);
        let places = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker];
        let sites = Sites::new(SitePlan {
            names: ["a", "b"].map(|name| DomainLabel(name.into())),
            places: voters.into_iter().zip(places).collect(),
            preferred: None,
        });
        let of = |wish: Wish<'_>, before: &[NodeId]| wish.place(Some(&sites), before, &voters);
        assert_eq!(of(Wish::Site("b"), &[]).unwrap(), Some(places[1]));
        assert_eq!(of(Wish::AsBefore, &voters[2..]).unwrap(), Some(ServerPlace::TieBreaker));
        assert_eq!(Wish::AsBefore.place(None, &[], &voters).unwrap(), None);
        assert!(imbalance(&sites, &voters, places[0]).unwrap().contains("--site b"));
        assert_eq!(imbalance(&sites, &voters[1..], places[0]), None);
        for (refused, wanted) in [
            (of(Wish::AsBefore, &[]), "--site a, --site b"),
            (of(Wish::Site("c"), &[]), "a and b"),
            (of(Wish::Site("b"), &voters[..1]), "To move a machine"),
            (of(Wish::AsBefore, &voters[1..]), "To move a machine"),
            (of(Wish::TieBreaker, &[]), "has a tie-breaker"),
            (Wish::Site("a").place(None, &[], &voters), "has no sites"),
        ] {
            assert!(refused.unwrap_err().message.contains(wanted), "{wanted}");
        }
        assert!(Wish::of(&["a=h1".into()], None).is_err() && Wish::of(&["a".into()], Some(&None)).is_err());
    }
}
