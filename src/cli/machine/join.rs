//! `pohmelfs init --join`: adds this machine to a running cluster, or gives a member more servers.
//!
//! Holds: ids come from the cluster. Each step looks at the file and at the cluster first, so the command can
//! be repeated after an interruption.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::place::{Wish, imbalance};
use super::process::why_not_ready;
use super::roles::{Roles, Wishes};
use super::{disks, files, systemd};
use crate::cli::cluster::Operator;
use crate::cli::cluster::hosts::{RetireArgs, Servers, note_new_voters, retired_text};
use crate::cli::keys::own::of_server;
use crate::cli::{Failure, Global, text};
use crate::config::draft::{Draft, are_on};
use crate::config::{DataConfig, Host, MACHINE_FILE, Machine, MetaConfig, Peer, Plan};
use crate::types::machines::{MachineRequest, ServerKind, Settings};
use crate::types::sites::{ServerPlace, SiteOrder, Sites};
use crate::types::{Cred, Epoch, Layout, NodeAddress, NodeId, NodeState, Query, QueryReply, Tier};
use crate::wire::message::{MetaReply, MetaRequest, Reading};
use crate::wire::recovery::Ordered;
use crate::wire::status::ClusterStatus;
use crate::{net, runtime};

/// Longest wait for a started data server to register: several times a start with large disks.
const REGISTER_MAX: Duration = Duration::from_mins(3);
/// Longest wait for a new metadata server to fetch the state.
const CATCH_UP_MAX: Duration = Duration::from_mins(10);
/// After this time, the command says why a data server has not registered yet.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const LOOK_GAP: Duration = Duration::from_millis(300);

#[derive(Clone, Debug, Args)]
pub(super) struct JoinArgs {
    /// Add this machine to a running cluster, which has a metadata server on HOST
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(super) join: Vec<Host>,
    /// With --join: run a metadata server too
    #[arg(long)]
    meta: bool,
    /// With --join: run only a metadata server, and store no blocks
    #[arg(long, conflicts_with_all = ["data_dirs", "fast_dirs", "domain"])]
    meta_only: bool,
    /// With --join: take over the roles of this running or dead host, and retire it
    #[arg(long, value_name = "HOST")]
    replace: Option<String>,
    /// With --join: the failure domain, such as a rack [default: that of --replace, or one of its own]
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
}

impl JoinArgs {
    /// True if a flag is given that needs `--join`.
    pub(super) const fn has_flags(&self) -> bool {
        self.meta || self.meta_only || self.replace.is_some() || self.domain.is_some()
    }
}

pub(super) struct Join<'a> {
    pub(super) args: &'a JoinArgs,
    /// The directories; it has no hosts.
    pub(super) plan: Plan,
    pub(super) wish: Wish<'a>,
    /// Empty without the flag.
    pub(super) data_disks: &'a [PathBuf],
    pub(super) fast_disks: &'a [PathBuf],
    pub(super) may_share: bool,
    pub(super) this: Option<&'a Host>,
    /// Where the file goes. `None`: it is that of the service, which is started.
    pub(super) out: Option<&'a Path>,
    pub(super) no_keys: bool,
}

impl Join<'_> {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode, Failure> {
        let given_key = global.key_file.as_deref();
        let (host, mut draft) = self.open(given_key).await?;
        let had = match draft.stored {
            Some(_) => draft.load().map_err(Failure::usage)?,
            None => Machine::default(),
        };
        let (key_now, key_later) = self.key_files(given_key, &had)?;
        let seeds = Vec::from_iter(self.args.join.iter().map(|seed| seed.address_of(ServerKind::Meta)));
        let mut operator = Operator::new(&seeds, of_server(&key_now, false)?);
        let (status, sites) = survey(&mut operator).await?;
        let mut cluster = Cluster { operator, status: &status, sites, host: &host, plan: &self.plan };
        cluster.check_host()?;
        let old = self.replaced(&cluster, &had)?;
        let old_meta = || old.iter().flat_map(|old| &old.meta);
        let place = self.place(&cluster, &had, old.as_ref())?;
        let votes = self.args.meta || self.is_meta_only() || old_meta().any(|meta| meta.is_voter());
        let adds_meta = votes || old_meta().next().is_some();
        let roles = self.roles(&cluster, &had, old.as_ref());
        self.check_flags(&roles, &had, &draft.path)?;
        cluster.check_file(&had, adds_meta, &draft.path).await?;

        let mut new = Machine::default();
        if had.data.is_none() {
            new.data = self.new_data(&mut cluster, &roles, old.as_ref()).await?;
        }
        if had.meta.is_none() && (adds_meta || status.meta.iter().any(|meta| host.has(&meta.address))) {
            new.meta = Some(cluster.meta().await?);
        }
        draft.add(&new.with_key(&key_later));
        set_voters(&mut draft, &voters(&status));
        cluster.set_fast(&mut draft, roles.fast_disks)?;

        let machine = draft.load().map_err(Failure::usage)?;
        let data = Vec::from_iter(machine.data.iter().chain(&machine.fast));
        self.check_tiers(&cluster, &data, old.as_ref())?;
        let meta = if adds_meta { machine.meta.as_ref() } else { None };
        cluster.place(place, machine.meta.as_ref(), &data).await?;
        // With sites, one voter more or less would upset their balance, so the vote passes in one step.
        let outgoing = old_meta().find(|meta| meta.is_voter() && place.is_some()).map(|meta| meta.node);
        let has_rest = old.as_ref().is_some_and(|old| outgoing.is_none() || old.nodes().len() > 1);
        let retired = if has_rest { self.args.replace.as_deref() } else { None };
        if self.out.is_some() {
            files::save(&draft)?;
            let steps = next_steps(&draft, &host, meta, votes, outgoing, retired);
            return text::end(text::print(&steps), ExitCode::SUCCESS);
        }
        systemd::start(&draft, given_key.map(net::read_secret).transpose()?, self.may_share).await?;
        text::print(&format!("Wrote {MACHINE_FILE}; the service pohmelfs runs.\n"))?;
        for data in data {
            cluster.await_member(data).await?;
        }
        if let Some(meta) = meta {
            cluster.add_meta(meta, votes, outgoing).await?;
            outgoing.map_or(Ok(()), |_| self.report_passed_vote(meta, has_rest))?;
        }
        let code = match retired {
            Some(old) => RetireArgs::for_successor(old, &host).run(&mut cluster.operator, false).await?,
            None => ExitCode::SUCCESS,
        };
        if adds_meta {
            cluster.store_voters(&draft.path, &Vec::from_iter(old_meta().map(|meta| meta.node))).await?;
        }
        Ok(code)
    }

    /// Says what `cluster retire` would, which no longer finds a voter that `new` has replaced.
    fn report_passed_vote(&self, new: &MetaConfig, has_rest: bool) -> Result<(), Failure> {
        let Some(old) = &self.args.replace else { return Ok(()) };
        note_new_voters(old, &new.address().0);
        if has_rest { Ok(()) } else { text::print(&(retired_text(old) + "\n")) }
    }

    fn is_meta_only(&self) -> bool {
        self.args.meta_only || self.wish == Wish::TieBreaker
    }

    /// Where this machine stands, if the cluster has sites.
    fn place(
        &self,
        cluster: &Cluster<'_>,
        had: &Machine,
        old: Option<&Servers<'_>>,
    ) -> Result<Option<ServerPlace>, Failure> {
        let mut before = cluster.own().nodes();
        before.extend(old.into_iter().flat_map(|old| old.nodes()));
        let voters = Vec::from_iter(voters(cluster.status).iter().map(|peer| NodeId(peer.node)));
        let place = self.wish.place(cluster.sites.as_ref(), &before, &voters)?;
        let has_blocks = had.data.is_some() || !self.data_disks.is_empty() || !self.fast_disks.is_empty();
        if place == Some(ServerPlace::TieBreaker) && has_blocks {
            return Err(Failure::usage(
                "a tie-breaker stores no blocks: choose a machine without a data server, and leave out --data-dirs \
                 and --fast-dirs",
            ));
        }
        if (self.args.meta || self.args.meta_only)
            && !before.iter().any(|node| voters.contains(node))
            && let Some((sites, place)) = cluster.sites.as_ref().zip(place)
            && let Some(warning) = imbalance(sites, &voters, place)
        {
            text::complain(&warning);
        }
        Ok(place)
    }

    /// The servers that this machine replaces.
    fn replaced<'s>(&self, cluster: &Cluster<'s>, had: &Machine) -> Result<Option<Servers<'s>>, Failure> {
        let Some(word) = &self.args.replace else { return Ok(None) };
        match Servers::on(cluster.status, word) {
            // A machine with the address of a member takes over its ids, and nothing is left to retire.
            Ok(old) => Ok(Some(old).filter(|old| !old.addresses().any(|address| cluster.host.has(address)))),
            // The cluster forgets a retired host that had no data server, so a repeated command finds none.
            Err(why) if had.meta.is_some() && had.data.is_none() && !cluster.own().meta.is_empty() => {
                text::note(&format!("nothing is retired, because {why}\n"));
                Ok(None)
            }
            Err(why) => Err(why),
        }
    }

    fn roles(&self, cluster: &Cluster<'_>, had: &Machine, old: Option<&Servers<'_>>) -> Roles<'_> {
        let tiers = |servers: &Servers<'_>| {
            servers.addresses().next().map(|_| Vec::from_iter(servers.data.iter().map(|data| data.tier)))
        };
        let before = match had.servers().next() {
            Some(_) => Some(Vec::from_iter(had.data.iter().map(|data| data.tier))),
            None => tiers(&cluster.own()).or_else(|| tiers(old?)),
        };
        let wishes = Wishes {
            data_disks: self.data_disks,
            fast_disks: self.fast_disks,
            is_meta_only: self.is_meta_only(),
        };
        Roles::of(wishes, before.as_deref())
    }

    /// The part `[data]` for a file that has none.
    async fn new_data(
        &self,
        cluster: &mut Cluster<'_>,
        roles: &Roles<'_>,
        old: Option<&Servers<'_>>,
    ) -> Result<Option<DataConfig>, Failure> {
        let Some(tier) = roles.tier else { return Ok(None) };
        let shared = old.and_then(|old| old.data.first()).filter(|data| data.domain != data.name);
        let data = cluster.data(self.args.domain.as_ref().or(shared.map(|data| &data.domain)), tier).await?;
        if let Some(doubt) = roles.doubt(!cluster.own().data.is_empty())
            && !self.may_share
        {
            let former_size =
                cluster.own().data.iter().find(|own| own.node == data.node_id()).map(|own| own.total);
            disks::require_default_chosen(&data, former_size, doubt)?;
        }
        let chosen =
            if roles.data_disks.is_empty() { &self.plan.data_directories[..] } else { roles.data_disks };
        Ok(Some(disks::placed(data, chosen)))
    }

    /// Names each data server of a predecessor that none of `data` stands for. Fails if this command would
    /// retire such a server.
    fn check_tiers(
        &self,
        cluster: &Cluster<'_>,
        data: &[&DataConfig],
        old: Option<&Servers<'_>>,
    ) -> Result<(), Failure> {
        let flag = |tier| if tier == Tier::Fast { "--fast-dirs" } else { "--data-dirs" };
        for own in cluster.own().data {
            if !own.answers() && data.iter().all(|new| new.node_id() != own.node) {
                let name = &own.name;
                let flag = flag(own.tier);
                text::note(&format!(
                    "{name} of this machine stays down: repeat the command with its disks in {flag}, or run \
                     `pohmelfs cluster remove {name}`\n"
                ));
            }
        }
        let mut going = old.iter().flat_map(|old| &old.data).filter(|old| old.state != NodeState::Draining);
        let Some(lacking) = going.find(|old| data.iter().all(|new| new.tier != old.tier)) else {
            return Ok(());
        };
        let name = &lacking.name;
        let flag = flag(lacking.tier);
        let why = format!(
            "this machine has no disks to replace {name}: give {flag}, or first run `pohmelfs cluster remove {name}`"
        );
        if self.out.is_none() {
            return Err(Failure::usage(why));
        }
        text::note(&format!("{why}\n"));
        Ok(())
    }

    /// This machine, and its file.
    async fn open(&self, key: Option<&Path>) -> Result<(Host, Draft), Failure> {
        let open = |path: &Path| Draft::open(path, files::HEADER.to_owned()).map_err(Failure::usage);
        if let Some(out) = self.out {
            let host = self.host(key).await?;
            return open(&out.join(format!("{}.toml", host.label()))).map(|draft| (host, draft));
        }
        systemd::check()?;
        let disks =
            self.plan.data_directories.iter().chain(self.fast_disks).chain([&self.plan.meta_directory]);
        systemd::require_disks(disks.map(PathBuf::as_path))?;
        let draft = open(Path::new(MACHINE_FILE))?;
        if draft.stored.is_some() && self.this.is_none() {
            let Machine { meta, data, .. } = files::load(&draft.path, &[])?;
            let of_data = data.and_then(|data| Host::of(ServerKind::Data, &data.address()));
            if let Some(host) = of_data.or_else(|| Host::of(ServerKind::Meta, &meta?.address())) {
                return Ok((host, draft));
            }
        }
        Ok((self.host(key).await?, draft))
    }

    async fn host(&self, key: Option<&Path>) -> Result<Host, Failure> {
        if let Some(this) = self.this {
            return Ok(this.clone());
        }
        let key = key.map(|file| of_server(file, false)).transpose()?.flatten();
        match key.and_then(|key| key.info().name.parse::<Host>().ok()) {
            Some(host) if net::is_this_machine(&host.address_of(ServerKind::Meta)).await.unwrap_or(false) => {
                Ok(host)
            }
            _ => Err(Failure::usage(
                "give the name under which the others reach this machine: --this HOST, or --key with the file from \
                 `pohmelfs keys server HOST`",
            )),
        }
    }

    /// The key file of this command, and that of new servers. They are empty in a cluster without keys.
    fn key_files(&self, given: Option<&Path>, had: &Machine) -> Result<(PathBuf, PathBuf), Failure> {
        let installed = had.servers().next().map(|server| server.key_file);
        let file = match given.or(installed.as_deref()).filter(|file| !file.as_os_str().is_empty()) {
            Some(_) if self.no_keys => {
                return Err(Failure::usage("this host has a key: leave out --no-keys"));
            }
            Some(file) => std::path::absolute(file).map_err(files::cannot("find", file))?,
            None if self.no_keys || installed.is_some() => PathBuf::new(),
            None => {
                return Err(Failure::usage(
                    "this host needs its key: make it with `pohmelfs keys server HOST`, and give it with --key FILE; or \
                     give --no-keys",
                ));
            }
        };
        let later =
            if given.is_some() && self.out.is_none() { systemd::KEY_FILE.into() } else { file.clone() };
        Ok((file, later))
    }

    /// Refuses flags that contradict the data server in the file.
    fn check_flags(&self, roles: &Roles<'_>, had: &Machine, file: &Path) -> Result<(), Failure> {
        let Some(data) = &had.data else { return Ok(()) };
        let why = if self.args.meta_only {
            "a data server: give --meta instead of --meta-only"
        } else if !are_on(&data.directories, roles.data_disks) {
            "other disks: `pohmelfs disk` changes them"
        } else if self.args.domain.as_ref().is_some_and(|domain| *domain != data.domain_label().0) {
            "another `domain`: edit it there, and restart the servers"
        } else {
            return Ok(());
        };
        Err(Failure::usage(format!("{} has {why}; nothing was changed", file.display())))
    }
}

/// The cluster, as `host` finds it.
struct Cluster<'a> {
    operator: Operator,
    status: &'a ClusterStatus,
    sites: Option<Sites>,
    host: &'a Host,
    plan: &'a Plan,
}

/// The status and the sites. Each data server has the domain of its file, not the name of its site.
async fn survey(operator: &mut Operator) -> Result<(ClusterStatus, Option<Sites>), Failure> {
    let mut status = operator.look().await?;
    let sites = if status.leader.is_some() { operator.sites().await? } else { None };
    for data in &mut status.data {
        if let Some(domain) = sites.as_ref().and_then(|sites| sites.configured.get(&data.node)) {
            data.domain.clone_from(&domain.0);
        }
    }
    Ok((status, sites))
}

fn voters(status: &ClusterStatus) -> Vec<Peer> {
    let voters = status.meta.iter().filter(|meta| meta.is_voter());
    voters
        .map(|m| Peer {
            node: m.node.0,
            name: m.name.clone(),
            address: m.address.clone(),
            http: m.http.clone(),
        })
        .collect()
}

fn set_voters(draft: &mut Draft, voters: &[Peer]) {
    let addresses = Vec::from_iter(voters.iter().map(|peer| peer.address.clone()));
    if !draft.set_peers(voters) {
        let file = draft.path.display();
        let all = addresses.join(", ");
        text::note(&format!(
            "edit `peers` in {file}, which this command cannot update: the voters are {all}\n"
        ));
    }
    draft.set_meta_servers(addresses);
}

impl Cluster<'_> {
    /// The members at the addresses of this machine.
    fn own(&self) -> Servers<'_> {
        let meta = self.status.meta.iter().filter(|m| self.host.has(&m.address) && !m.is_removed());
        let data = self.status.data.iter().filter(|d| self.host.has(&d.address) && !d.is_removed());
        Servers { meta: meta.collect(), data: data.collect() }
    }

    fn check_host(&self) -> Result<(), Failure> {
        Plan { hosts: vec![self.host.clone()], ..self.plan.clone() }.machines().map_err(Failure::usage)?;
        if self.status.leader.is_none() {
            return Err(Failure::new(
                "no metadata leader is known: start a majority of the metadata servers first",
            ));
        }
        let mut others = self.status.meta.iter().filter_map(|meta| meta.address.parse::<Host>().ok());
        match others.find(|other| other.is_local() != self.host.is_local()) {
            Some(other) => Err(Failure::usage(format!(
                "{} and the member {} cannot reach each other, because one of them is a loopback address",
                self.host.name(),
                other.name()
            ))),
            None => Ok(()),
        }
    }

    /// Fails unless the servers in the file are members, or have got their ids from this cluster.
    async fn check_file(&mut self, had: &Machine, adds_meta: bool, file: &Path) -> Result<(), Failure> {
        let data = had.data.iter().map(|data| (ServerKind::Data, data.node_id(), data.address()));
        let meta = if adds_meta || had.data.is_none() { had.meta.as_ref() } else { None };
        let meta = meta.into_iter();
        for (kind, node, address) in
            data.chain(meta.map(|meta| (ServerKind::Meta, meta.node_id(), meta.address())))
        {
            let is_it = |id: NodeId, at: &str| id == node && at == address.0;
            let is_member = self.status.meta.iter().any(|m| is_it(m.node, &m.address))
                || self.status.data.iter().any(|d| is_it(d.node, &d.address) && !d.is_removed());
            if !is_member && self.reserve(kind, address.clone()).await?.0 != node {
                return Err(Failure::new(format!(
                    "{} has the server {node}, which was removed, or does not belong to this cluster at {address}: stop \
                     it, take it out of the file or move the file away, and repeat this command",
                    file.display()
                )));
            }
        }
        Ok(())
    }

    async fn reserve(
        &mut self,
        kind: ServerKind,
        address: NodeAddress,
    ) -> Result<(NodeId, Settings), Failure> {
        match self.operator.send(&MetaRequest::Machines(MachineRequest::Reserve { kind, address })).await? {
            MetaReply::Reserved { node, settings } => Ok((node, settings)),
            MetaReply::Refused(error) => Err(Failure::new(format!("the cluster hands out no id: {error}"))),
            other => Err(Failure::new(format!("unexpected answer {other:?}"))),
        }
    }

    /// A new data server, or the one that this host ran before it was installed anew.
    async fn data(&mut self, domain: Option<&String>, tier: Tier) -> Result<DataConfig, Failure> {
        let address = self.host.address_of(ServerKind::Data);
        let former = self.status.data.iter().find(|d| d.address == address.0 && !d.is_removed());
        let (node, name) = match former {
            Some(former) if former.answers() => return Err(runs_already(&former.name, &address)),
            Some(former) => (former.node, former.name.clone()),
            None => {
                let (node, _) = self.reserve(ServerKind::Data, address).await?;
                (node, ServerKind::Data.name(node))
            }
        };
        let domain = domain.or(former.map(|former| &former.domain)).cloned().unwrap_or_default();
        let tier = former.map_or(tier, |former| former.tier);
        Ok(DataConfig { domain, tier, ..self.plan.data(node, name, self.host, &voters(self.status)) })
    }

    /// The same for a metadata server.
    async fn meta(&mut self) -> Result<MetaConfig, Failure> {
        let address = self.host.address_of(ServerKind::Meta);
        let former = self.status.meta.iter().find(|meta| meta.address == address.0);
        if let Some(former) = former.filter(|former| former.reachable) {
            return Err(runs_already(&former.name, &address));
        }
        let (new, settings) = self.reserve(ServerKind::Meta, address).await?;
        let node = former.map_or(new, |former| former.node);
        let name = former.map(|former| former.name.clone()).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| ServerKind::Meta.name(node));
        let mut config = self.plan.joining_meta(node, name, self.host, &voters(self.status));
        config.share(settings);
        let layout = self.layout().await?;
        Ok(MetaConfig { replicas: layout.replica_count, durable_min: layout.durable_min, ..config })
    }

    async fn layout(&mut self) -> Result<Layout, Failure> {
        let query = Query::Map { newer_than: Epoch(0) };
        let epoch = Epoch(0);
        let request = MetaRequest::Query { cred: Cred::root(), query, epoch, reading: Reading::Exact };
        match self.operator.send(&request).await? {
            MetaReply::Answered { result: Ok(QueryReply::Map(Some(map))), .. } => Ok(map.layout),
            other => Err(Failure::new(format!("unexpected answer {other:?}"))),
        }
    }

    /// Takes a removed server of fast disks out of `draft`, and adds one on `fast_disks`.
    fn set_fast(&self, draft: &mut Draft, fast_disks: &[PathBuf]) -> Result<(), Failure> {
        let fast = draft.load().map_err(Failure::usage)?.fast;
        let is_removed = |node| self.status.data.iter().any(|d| d.node == node && d.is_removed());
        if let Some(fast) = fast.filter(|fast| is_removed(fast.node_id())) {
            text::note(&format!("{} was removed from the cluster, so its part [fast] goes too\n", fast.name));
            draft.remove_fast().map_err(Failure::usage)?;
        }
        draft.add_fast(fast_disks, |fast| self.fast_id(fast), disks::directory_on).map_err(Failure::usage)
    }

    /// The first id for `fast` that has not belonged to another server.
    fn fast_id(&self, fast: &DataConfig) -> u64 {
        let mut id = fast.node;
        while self.status.data.iter().any(|d| d.node.0 == id && (d.is_removed() || d.name != fast.name)) {
            id = id.wrapping_add(ServerKind::FAST_STEP);
        }
        id
    }

    /// Gives new servers their place. A cluster with sites admits none without.
    async fn place(
        &mut self,
        place: Option<ServerPlace>,
        meta: Option<&MetaConfig>,
        data: &[&DataConfig],
    ) -> Result<(), Failure> {
        let Some((place, sites)) = place.zip(self.sites.as_ref()) else { return Ok(()) };
        let all = data.iter().map(|data| data.node_id()).chain(meta.map(MetaConfig::node_id));
        let nodes = Vec::from_iter(all.filter(|node| sites.place(*node) != Some(place)));
        if nodes.is_empty() {
            return Ok(());
        }
        match self.operator.order_sites(SiteOrder::Place { nodes, place }).await? {
            Ordered::Done | Ordered::Already => Ok(()),
            Ordered::Refused(why) => Err(Failure::new(why)),
            Ordered::Later => Err(Failure::new("the leader cannot decide yet: repeat the command")),
        }
    }

    /// Makes `meta` a member, in place of the voter `outgoing` if there is one.
    async fn add_meta(
        &mut self,
        meta: &MetaConfig,
        votes: bool,
        outgoing: Option<NodeId>,
    ) -> Result<(), Failure> {
        let node = meta.node_id();
        let address = meta.address();
        let added = match outgoing {
            Some(old) => self.operator.replace(old, node, address, CATCH_UP_MAX).await?,
            None => self.operator.add(node, address, votes.then_some(CATCH_UP_MAX)).await?,
        };
        added.map_err(Failure::new)?;
        // The next steps ask any server for the voters, and followers hear of the new one later.
        runtime::sleep(LOOK_GAP).await;
        text::print(&format!("  {} is a {}\n", meta.name, if votes { "voter" } else { "member" }))
    }

    /// Writes the present voters into `file`. The server that answers may not know yet who is `gone`.
    async fn store_voters(&mut self, file: &Path, gone: &[NodeId]) -> Result<(), Failure> {
        let mut left = voters(&self.operator.look().await?);
        left.retain(|voter| !gone.contains(&NodeId(voter.node)));
        let mut draft = Draft::open(file, String::new()).map_err(Failure::usage)?;
        set_voters(&mut draft, &left);
        draft.load().map_err(Failure::usage)?;
        files::save(&draft)
    }

    async fn await_member(&mut self, data: &DataConfig) -> Result<(), Failure> {
        let began = runtime::now();
        let name = &data.name;
        let mut untold = Machine { data: Some(data.clone()), ..Machine::default() }.servers().next();
        while began.elapsed() < REGISTER_MAX {
            // The metadata server of this machine may be restarting.
            let members = self.operator.look().await.map(|status| status.data).unwrap_or_default();
            match members.iter().find(|d| d.node == data.node_id() && d.address == data.address().0) {
                Some(own) if own.is_removed() => {
                    return Err(Failure::new(format!("{name} was removed: take it out of {MACHINE_FILE}")));
                }
                Some(own) if own.answers() => return text::print(&format!("  {name} is a member\n")),
                _ => runtime::sleep(LOOK_GAP).await,
            }
            if let Some(server) = untold.take_if(|_| began.elapsed() > SILENCE_MAX) {
                let silent = |_| Some("it does not answer, and `journalctl -u pohmelfs` says why".to_owned());
                if let Some(why) = why_not_ready(&server).await.unwrap_or_else(silent) {
                    text::note(&format!("waiting for {name}: {why}\n"));
                }
            }
        }
        Err(Failure::new(format!(
            "{name} has not joined yet: `pohmelfs health {}` says why. Then repeat this command",
            data.http_address()
        )))
    }
}

fn runs_already(name: &str, address: &NodeAddress) -> Failure {
    Failure::new(format!(
        "{name} runs at {address} already: stop it, or give this machine its own name with --this HOST"
    ))
}

/// What an operator without the service has to run.
fn next_steps(
    draft: &Draft,
    host: &Host,
    meta: Option<&MetaConfig>,
    votes: bool,
    outgoing: Option<NodeId>,
    retired: Option<&str>,
) -> String {
    let file = files::quoted(&draft.path);
    let verb = if draft.stored.is_some() { "Restart" } else { "Run" };
    let promote = if votes { " --promote" } else { "" };
    let add = meta.map(|meta| match outgoing {
        Some(old) => format!("  pohmelfs cluster replace {old} {} {}\n", meta.node, meta.address()),
        None => format!("  pohmelfs cluster add {} {}{promote}\n", meta.node, meta.address()),
    });
    let retire =
        retired.map(|old| format!("  pohmelfs cluster retire {old} --successor {}\n", host.address(0)));
    let later = String::from_iter(add.into_iter().chain(retire));
    let then = if later.is_empty() { "" } else { "Then, on any machine:\n" };
    format!("Wrote {file}. {verb} on {}:\n  pohmelfs serve --config {file}\n{then}{later}", host.name())
}
