//! The table `[founding.sites]`: the two sites with which a new cluster begins.
//!
//! Holds: each server has one place. Not here: whether the voters are spread well, which the leader judges.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{ConfigError, check_name, check_node};
use crate::types::sites::{ServerPlace, Site, SitePlan};
use crate::types::{DomainLabel, NodeId};

const TABLE: &str = "[founding.sites]";

/// The word with which an operator prefers neither site.
pub const NO_SITE: &str = "none";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    names: Vec<String>,
    first: Vec<u64>,
    second: Vec<u64>,
    tie_breaker: u64,
    prefer: Option<String>,
}

/// A plan with these names, and no servers yet.
pub(super) fn named(names: &[String], prefer: Option<&str>) -> Result<SitePlan, ConfigError> {
    let [first, second] = names else {
        return Err(ConfigError::Read(format!(
            "name exactly two sites, not {}: a third place has only the tie-breaker, which stores no blocks",
            names.len()
        )));
    };
    for name in names {
        check_name("site", name)?;
        if name == NO_SITE || first == second {
            let allowed = format!("a name that is neither that of the other site nor `{NO_SITE}`");
            return Err(ConfigError::value("site", name, allowed));
        }
    }
    let preferred = prefer.filter(|name| *name != NO_SITE).map(|name| {
        let site = Site::BOTH.into_iter().find(|site| names[site.index()] == name);
        site.ok_or_else(|| ConfigError::value("prefer", name, format!("{first}, {second} or {NO_SITE}")))
    });
    let names = [first, second].map(|name| DomainLabel(name.clone()));
    Ok(SitePlan { names, places: BTreeMap::new(), preferred: preferred.transpose()? })
}

pub(super) fn read(value: &toml::Value) -> Result<SitePlan, ConfigError> {
    plan_of(value).map_err(|error| ConfigError::Read(format!("{TABLE} {error}")))
}

fn plan_of(value: &toml::Value) -> Result<SitePlan, ConfigError> {
    let table = Table::deserialize(value.clone())
        .map_err(|error| ConfigError::Read(error.to_string().trim().replace('\n', " ")))?;
    let mut plan = named(&table.names, table.prefer.as_deref())?;
    for (key, place, nodes) in [
        ("first", ServerPlace::In(Site::First), table.first),
        ("second", ServerPlace::In(Site::Second), table.second),
        ("tie_breaker", ServerPlace::TieBreaker, vec![table.tie_breaker]),
    ] {
        if nodes.is_empty() {
            return Err(ConfigError::value(key, "[]", "the ids of the site's metadata and data servers"));
        }
        for node in nodes {
            check_node(key, node)?;
            if plan.places.insert(NodeId(node), place).is_some() {
                return Err(ConfigError::value(key, node, "an id that the table lists only once"));
            }
        }
    }
    Ok(plan)
}

pub(super) fn to_toml(plan: &SitePlan) -> String {
    let [first, second, tie_breaker] =
        [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker].map(|place| {
            let there = plan.places.iter().filter(|(_, at)| **at == place);
            Vec::from_iter(there.map(|(node, _)| node.0.to_string())).join(", ")
        });
    let name = |site: Site| toml::Value::from(plan.names[site.index()].0.as_str());
    let prefer = plan.preferred.map(|site| format!("prefer = {}\n", name(site))).unwrap_or_default();
    format!(
        "\n# Only a new cluster reads this table. Later, use `pohmelfs cluster sites`.\n{TABLE}\n\
         names = [{}, {}]\nfirst = [{first}]\nsecond = [{second}]\ntie_breaker = {tie_breaker}\n{prefer}",
        name(Site::First),
        name(Site::Second)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_of_sites_loads_as_written_and_its_mistakes_are_named() {
        let mut plan = named(&["a".into(), "b".into()], Some("b")).unwrap();
        let places = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker];
        plan.places.extend((1..).map(NodeId).zip(places));
        let load = |text: &str| read(&text.parse::<toml::Table>().unwrap()["founding"]["sites"]);
        let text = to_toml(&plan);
        assert_eq!(load(&text).unwrap(), plan);
        for (right, wrong, wanted) in [
            ("tie_breaker = 3", "tie_breaker = 2", "only once"),
            ("tie_breaker = 3", "", "tie_breaker"),
            ("[1]", "[]", "first = []"),
            ("[1]", "[0]", "1 or more"),
            ("prefer", "third", "third"),
            ("\"a\",", "\"a\", \"c\",", "exactly two"),
        ] {
            let told = load(&text.replace(right, wrong)).unwrap_err().to_string();
            assert!(told.starts_with(TABLE) && told.contains(wanted), "{told}");
        }
    }
}
