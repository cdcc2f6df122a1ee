//! Judges the orders about sites.
//!
//! Holds: a refusal gives its cause and the way out. Not here: later changes of the voters (`membership`),
//! and of policies (`jobs/recovery`).

use std::collections::{BTreeMap, BTreeSet};

use indicatif::HumanBytes;

use crate::namespace::rewrite::ClassHolders;
use crate::placement::Size;
use crate::types::sites::{ServerPlace, Site, SiteOrder, SitePlan, Sites};
use crate::types::{ClusterMap, DataNode, GroupId, NodeId, NodeState, StorageClass, Tier};

/// Maximum number of places that orders give. All share one record.
const PLACES_MAX: usize = 1024;
/// The longest name of a site, in bytes.
const NAME_LEN_MAX: usize = 63;

/// A cluster that is to be converted.
#[derive(Default)]
pub(crate) struct Candidate {
    pub map: ClusterMap,
    pub voters: BTreeSet<NodeId>,
    pub fast: BTreeSet<NodeId>,
    /// The classes that policies ask for.
    pub classes: BTreeSet<StorageClass>,
    pub sizes: BTreeMap<GroupId, Size>,
    /// What is known to keep the [`Candidate::leftover_classes`].
    pub holders: BTreeMap<StorageClass, ClassHolders>,
    /// The operator accepts that files with one replica lie in one site.
    pub allows_one_site: bool,
}

/// Checks the names, and that either site has a majority with the tie-breaker, and neither without it.
pub(crate) fn judge_plan(plan: &SitePlan, voters: &BTreeSet<NodeId>) -> Result<(), String> {
    let [first, second] = plan.names.each_ref().map(|name| name.0.as_str());
    let is_name = |name: &str| {
        (1..=NAME_LEN_MAX).contains(&name.len())
            && !name.contains(|c: char| c.is_whitespace() || c.is_control())
    };
    if first == second || !is_name(first) || !is_name(second) {
        return Err(format!(
            "give the sites two different names of 1 to {NAME_LEN_MAX} bytes, without spaces"
        ));
    }
    require_few(plan.places.len())?;
    if let Some(node) = voters.iter().find(|node| !plan.places.contains_key(node)) {
        return Err(format!("metadata server {node} has no place: name it in a site, or as the tie-breaker"));
    }
    let count = |place| voters.iter().filter(|node| plan.places.get(node) == Some(&place)).count();
    match [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker].map(count) {
        [one, two, 1] if one == two && one > 0 => Ok(()),
        [one, two, outside] => Err(format!(
            "site {first} has {one} of the voters, site {second} {two}, and the tie-breaker {outside}, but a \
             majority must survive either site: add or remove metadata servers until both sites have equally \
             many, and one stands outside them"
        )),
    }
}

fn require_few(count: usize) -> Result<(), String> {
    if count <= PLACES_MAX {
        return Ok(());
    }
    Err(format!(
        "at most {PLACES_MAX} servers can be placed: set `domain` to the site on further data servers"
    ))
}

/// Names what keeps blocks in their class, and how each lets go of them.
fn ways_out(holders: &ClassHolders) -> String {
    let mut ways = Vec::<String>::new();
    if holders.has_files {
        ways.push("Files still wait for the rewrite: see `pohmelfs workers`".into());
    }
    if holders.has_removed_files {
        ways.push(
            "Removed files keep some while they are open or in the trash: see `pohmelfs trash ls`".into(),
        );
    }
    if !holders.snapshots.is_empty() {
        ways.push(format!(
            "Snapshots keep some, such as {}. They are rewritten only from one erasure code to another with at \
             least as many parity shards: give their directory such a code, or remove them",
            Vec::from_iter(holders.snapshots.iter().map(String::as_str)).join(", ")
        ));
    }
    if let Some(key) = &holders.locked_key {
        ways.push(format!(
            "Locked versions keep some, such as one of {key:?}. They are rewritten only under a policy that \
             survives as many lost servers as their old one"
        ));
    }
    if holders.has_dumps {
        ways.push("Some are retained for dumps: run `pohmelfs dump FILE` twice after the rewrite".into());
    }
    if ways.is_empty() {
        return "If `pohmelfs workers` shows no rewrite, snapshots, locked versions or dumps keep them"
            .into();
    }
    ways.join(". ")
}

impl Candidate {
    pub(crate) fn judge(&self, plan: &SitePlan) -> Result<(), String> {
        judge_plan(plan, &self.voters)?;
        let sites = Sites::new(plan.clone());
        if let Some(server) = self.servers().find(|server| sites.site_of(server.node).is_none()) {
            return Err(format!(
                "data server {} is in neither site, but the tie-breaker or a third site cannot store blocks: \
                 name it in a site, or drain it first",
                server.name
            ));
        }
        self.require_apart(&sites)?;
        let standard = Vec::from_iter(self.servers().filter(|s| !self.fast.contains(&s.node)).cloned());
        let replica_count = self.map.layout.replica_count.max(sites.usual_replicas(&standard));
        let require = |class: StorageClass| {
            self.require_servers(&sites, class, class.width().unwrap_or(replica_count).into())
        };
        for class in std::iter::once(StorageClass::DEFAULT).chain(self.classes.iter().copied()) {
            require(class)?;
        }
        for class in self.leftover_classes() {
            require(class).map_err(|refusal| {
                let holders = self.holders.get(&class).cloned().unwrap_or_default();
                format!("{refusal}. No policy asks for these blocks any more. {}", ways_out(&holders))
            })?;
        }
        Site::BOTH.into_iter().try_for_each(|site| self.require_room(&sites, site, replica_count))
    }

    /// The classes that have blocks, although no policy asks for them.
    pub(crate) fn leftover_classes(&self) -> BTreeSet<StorageClass> {
        let used = self.sizes.keys().map(|group| group.class());
        used.filter(|class| *class != StorageClass::DEFAULT && !self.classes.contains(class)).collect()
    }

    fn servers(&self) -> impl Iterator<Item = &DataNode> {
        self.map.data.values().filter(|server| server.state != NodeState::Removed)
    }

    /// A host stands in one place, unless the whole cluster is being tried on it.
    fn require_apart(&self, sites: &Sites) -> Result<(), String> {
        let mut hosts = BTreeMap::<&str, BTreeSet<ServerPlace>>::new();
        let meta = self.map.meta.values().map(|server| (server.node, &server.address));
        for (node, address) in self.servers().map(|server| (server.node, &server.address)).chain(meta) {
            hosts.entry(address.host()).or_default().extend(sites.place(node));
        }
        match hosts.iter().find(|(_, places)| places.len() > 1 && hosts.len() > 1) {
            None => Ok(()),
            Some((host, places)) if places.contains(&ServerPlace::TieBreaker) => Err(format!(
                "the tie-breaker shares the host {host} with a site, and would fail with it: run it in a third place"
            )),
            Some((host, _)) => {
                Err(format!("the host {host} has servers in both sites: name them all in one"))
            }
        }
    }

    fn require_servers(&self, sites: &Sites, class: StorageClass, width: usize) -> Result<(), String> {
        if width == 1 {
            let refusal = "files with one replica would not survive the loss of a site: give them more with \
                           `pohmelfs policy set` and wait until they are rewritten, or accept that with --one-site";
            return if self.allows_one_site { Ok(()) } else { Err(refusal.into()) };
        }
        if width / 2 < class.needed() {
            return Err(format!(
                "files with the code {class} would not survive the loss of a site: choose replicas or a code such \
                 as 2+2 with `pohmelfs policy set`, and wait until they are rewritten"
            ));
        }
        let tier = class.tier();
        let count = |site: Site| {
            let there =
                self.servers().filter(|s| s.state.takes_blocks() && sites.site_of(s.node) == Some(site));
            there.filter(|server| Tier::fast_if(self.fast.contains(&server.node)) == tier).count()
        };
        let mut counts = Site::BOTH.map(|site| (count(site), site));
        counts.sort_unstable();
        // A fast group may borrow standard servers, but no site may be without a fast one.
        let shares = if tier == Tier::Fast { [1, 1] } else { [width / 2, width.div_ceil(2)] };
        match counts.into_iter().zip(shares).find(|((count, _), share)| count < share) {
            None => Ok(()),
            Some(((count, site), share)) => Err(format!(
                "site {} is too small for its share of {width} replicas or shards: it needs {share} {tier} data \
                 servers that are up, and has {count}. Add one, or choose fewer with `pohmelfs policy set`",
                sites.name(site)
            )),
        }
    }

    fn require_room(&self, sites: &Sites, site: Site, replica_count: u8) -> Result<(), String> {
        let is_there = |server: &&DataNode| sites.site_of(server.node) == Some(site);
        let mut room = self.servers().filter(is_there).map(|s| s.capacity.free).fold(0, u64::saturating_add);
        let mut needed = 0_u64;
        for (group, size) in &self.sizes {
            let kept = self.map.members(*group).filter(is_there).count() as u64;
            let width = u64::from(group.class().width().unwrap_or(replica_count));
            room = room.saturating_add(size.len.saturating_mul(kept));
            needed =
                needed.saturating_add(size.len.saturating_mul(if width == 1 { kept } else { width / 2 }));
        }
        if needed <= room {
            return Ok(());
        }
        Err(format!(
            "site {} is too small: its share of the files takes {}, but it has room for {}. Add disks there, or \
             remove files",
            sites.name(site),
            HumanBytes(needed),
            HumanBytes(room)
        ))
    }
}

/// Why the leader counts `site` as lost, and the way out.
fn why_lost(sites: &Sites, map: &ClusterMap, site: Site) -> String {
    let there = map.data.values().filter(|server| sites.site_of(server.node) == Some(site));
    let mut diskless = there.filter(|server| server.state.answers() && server.capacity.total == 0);
    match diskless.next() {
        Some(server) => format!("data server {} has no working disk. See `pohmelfs status`", server.name),
        None => format!(
            "it does not answer the leader. Start its servers. If they run, repair the link between the \
             sites, or stop the metadata servers of site {}, so that the lead moves",
            sites.name(site.other())
        ),
    }
}

/// Judges an order for a cluster that has sites. `lost` has the sites that are silent. False if the order
/// would change nothing.
pub(crate) fn judge(
    order: &SiteOrder,
    sites: &Sites,
    map: &ClusterMap,
    lost: &[Site],
) -> Result<bool, String> {
    match order {
        SiteOrder::Set(plan) => {
            let is_same = plan.names == sites.names
                && plan.preferred.is_none_or(|site| sites.preferred == Some(site))
                && plan.places.iter().all(|(node, place)| sites.place(*node) == Some(*place));
            let refusal = "the cluster has sites already: use `pohmelfs cluster sites prefer` or `place`, or \
                           run `pohmelfs cluster sites off` first";
            if is_same { Ok(false) } else { Err(refusal.into()) }
        }
        SiteOrder::Place { nodes, place } => {
            let new = Vec::from_iter(nodes.iter().copied().filter(|node| sites.place(*node) != Some(*place)));
            let has_joined = |node: &NodeId| map.data.contains_key(node) || map.meta.contains_key(node);
            if let Some(node) = new.iter().find(|node| sites.places.contains_key(node) && has_joined(node)) {
                return Err(format!(
                    "server {node} has another place: retire it, and let it join as a new one"
                ));
            }
            require_few(sites.places.len() + new.len()).map(|()| !new.is_empty())
        }
        SiteOrder::Prefer(site) => Ok(sites.preferred != *site),
        SiteOrder::Off => match lost.first().copied().or(sites.only().map(Site::other)) {
            None => Ok(true),
            Some(site) => Err(format!(
                "site {0} is absent: wait for it, or run `pohmelfs cluster sites give-up {0}`",
                sites.name(site)
            )),
        },
        &SiteOrder::TakeOver(site) if lost.contains(&site) => {
            Err(format!("site {} cannot take over: {}", sites.name(site), why_lost(sites, map, site)))
        }
        &SiteOrder::TakeOver(site) if sites.only() == Some(site) => Ok(false),
        &SiteOrder::TakeOver(site) if lost.is_empty() => Err(format!(
            "site {} is not lost, so the sites get in step by themselves: see `pohmelfs cluster sites`",
            sites.name(site.other())
        )),
        SiteOrder::TakeOver(_) => Ok(true),
        &SiteOrder::GiveUp(site) => {
            let name = sites.name(site);
            let other = sites.name(site.other());
            if map
                .data
                .values()
                .any(|server| server.state.answers() && sites.site_of(server.node) == Some(site))
            {
                Err(format!(
                    "site {name} still answers: stop its data servers first. If the site is sound, run \
                     `pohmelfs cluster sites off` instead, and retire its machines"
                ))
            } else if sites.only() != Some(site.other()) {
                Err(format!(
                    "site {other} has not taken over: see `pohmelfs cluster sites affected {other}`, and run \
                     `pohmelfs cluster sites take-over {other}` first"
                ))
            } else if lost.contains(&site.other()) {
                Err(format!("site {other} does not answer either: start its servers first"))
            } else {
                Ok(true)
            }
        }
    }
}
