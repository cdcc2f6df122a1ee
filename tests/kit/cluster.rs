//! A cluster of metadata and data servers on free ports of 127.0.0.1, with all files in one temporary
//! directory. Like a cluster that `pohmelfs init` makes, it has keys and its mounts write back.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use pohmelfs_base::types::{KeyRole, NodeAddress, NodeState};
use pohmelfs_base::wire::health::{Finding, HealthCode};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::status::{ClusterStatus, MetaStatus, ServerRole, ServerStatus};
use pohmelfs_client::{Client, ClientOptions};
use tempfile::TempDir;

use super::node::{Node, Place};
pub use super::turns::{SPARE_PORTS, Turn, free_ports};
use super::wait::until;
use super::{LONG, http, keyed};

/// What a cluster consists of.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Metadata servers: 1, 3 or 5.
    pub meta: usize,
    /// Data servers.
    pub data: usize,
    /// True if the servers admit only holders of a key.
    pub has_keys: bool,
    /// True if mounts write back, unless they have `-o nowriteback`.
    pub writes_back: bool,
    /// Lines of TOML at the top of each metadata server's configuration.
    pub meta_keys: String,
    /// Lines of TOML in the `[limits]` section of each metadata server.
    pub meta_limits: String,
    /// Lines of TOML in the `[timers]` section of each metadata server.
    pub meta_timers: String,
    /// Lines of TOML at the top of each data server's configuration.
    pub data_keys: String,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            meta: 3,
            data: 3,
            has_keys: true,
            writes_back: true,
            meta_keys: String::new(),
            // Small caches, because all servers share a small machine here.
            meta_limits: "cache_bytes = 33554432\nsled_cache_bytes = 16777216\n".into(),
            meta_timers: String::new(),
            data_keys: String::new(),
        }
    }
}

impl Shape {
    /// For tests that speak the protocol by themselves, bring their own keys, or run commands as other users.
    pub fn keyless() -> Self {
        Self { has_keys: false, ..Self::default() }
    }

    /// For tests of mounts that write through.
    pub fn writing_through() -> Self {
        Self { writes_back: false, ..Self::default() }
    }

    /// Metadata servers only.
    pub fn meta_only(mut self) -> Self {
        self.data = 0;
        self
    }

    /// Makes sessions end five seconds after their last keep-alive, for tests that wait for a session to end.
    /// Five seconds are still long enough for a session to survive a brief stall of the machine.
    pub fn with_short_sessions(mut self) -> Self {
        self.meta_timers += "session_ttl_ms = 5000\n";
        self
    }

    /// Makes the servers take a snapshot after each `every` log entries, and keep only `keep` entries from
    /// before the snapshot. So a server that was away needs a snapshot to catch up.
    pub fn with_snapshots(mut self, every: u64, keep: u64) -> Self {
        self.meta_limits += &format!("snapshot_entries = {every}\nkeep_entries = {keep}\n");
        self
    }
}

/// A running cluster. When it is dropped, its processes are killed and its directory is removed (or kept,
/// with `POHMELFS_KEEP`).
pub struct Cluster {
    /// All servers: first the metadata servers, then the data servers.
    pub nodes: Vec<Node>,
    /// The key that new clients show.
    pub key: Option<pohmelfs_transport::net::Key>,
    meta_count: usize,
    shape: Shape,
    /// Ids of metadata servers that were not there at the start.
    strangers: BTreeSet<u64>,
    root: Option<TempDir>,
    _turn: Turn,
}

impl Cluster {
    /// As many metadata and data servers as given, ready to serve.
    pub async fn start(meta: usize, data: usize) -> Self {
        Self::of(Shape { meta, data, ..Shape::default() }).await
    }

    /// As [`Cluster::start`], without keys: see [`Shape::keyless`].
    pub async fn keyless(meta: usize, data: usize) -> Self {
        Self::of(Shape { meta, data, ..Shape::keyless() }).await
    }

    /// As [`Cluster::start`], but mounts write back only with `-o writeback`.
    pub async fn writing_through(meta: usize, data: usize) -> Self {
        Self::of(Shape { meta, data, ..Shape::writing_through() }).await
    }

    /// A cluster of this shape, ready to serve.
    pub async fn of(shape: Shape) -> Self {
        let mut cluster = Self::prepare(shape).await;
        cluster.start_all();
        cluster.ready().await;
        cluster
    }

    /// Writes the configurations, and starts nothing.
    pub async fn prepare(shape: Shape) -> Self {
        let turn = Turn::take().await;
        let root = tempfile::Builder::new().prefix("pohmelfs-proof-").tempdir().unwrap();
        let places = vec![Place::default(); shape.meta + shape.data];
        Self::prepare_at(shape, root, turn, &places)
    }

    /// As [`Cluster::prepare`], with a [`Place`] for each server. In `places`, the metadata servers come
    /// first.
    pub fn prepare_at(shape: Shape, root: TempDir, turn: Turn, places: &[Place]) -> Self {
        super::stall::watch();
        let count = shape.meta + shape.data;
        assert_eq!(count, places.len(), "a place for each server");
        let ports = free_ports(2 * count);
        let nodes: Vec<Node> = (0..count)
            .map(|i| {
                let (role, number) = if i < shape.meta {
                    (ServerRole::Meta, i + 1)
                } else {
                    (ServerRole::Data, i - shape.meta + 1)
                };
                let id = if role == ServerRole::Meta { number } else { 100 + number } as u64;
                let name = format!("{role}-{number}");
                let place = places[i].clone();
                Node::new(root.path(), role, id, name, (ports[2 * i], ports[2 * i + 1]), place)
            })
            .collect();
        let strangers = BTreeSet::new();
        let cluster = Self {
            nodes,
            key: shape.has_keys.then(|| keyed::issue(&keyed::usual(KeyRole::Admin))),
            meta_count: shape.meta,
            shape,
            strangers,
            root: Some(root),
            _turn: turn,
        };
        cluster.write_configs();
        cluster
    }

    /// Changes the configurations of all servers; each server reads its own when it starts next.
    pub fn reshape(&mut self, change: impl FnOnce(&mut Shape)) {
        change(&mut self.shape);
        self.write_configs();
    }

    /// Writes the configuration of every server, with the current members.
    pub fn write_configs(&self) {
        for node in &self.nodes {
            std::fs::write(&node.config, self.config_of(node)).unwrap();
        }
    }

    /// Starts a new metadata server that waits to be added to the cluster. Its configuration lists the
    /// current metadata servers. Returns its index in `nodes`. It is inserted before the data servers, so
    /// their indexes grow by one.
    pub fn start_stranger(&mut self, id: u64) -> usize {
        self.start_stranger_at(id, Place::default())
    }

    /// As [`Cluster::start_stranger`], but `place` says where and how the server runs.
    pub fn start_stranger_at(&mut self, id: u64, place: Place) -> usize {
        let index = self.prepare_stranger_at(id, place);
        self.nodes[index].start();
        index
    }

    /// As [`Cluster::start_stranger`], without starting it.
    pub fn prepare_stranger(&mut self, id: u64) -> usize {
        self.prepare_stranger_at(id, Place::default())
    }

    fn prepare_stranger_at(&mut self, id: u64, place: Place) -> usize {
        let ports = free_ports(2);
        let root = self.root.as_ref().unwrap().path();
        let name = format!("meta-{id}");
        let node = Node::new(root, ServerRole::Meta, id, name, (ports[0], ports[1]), place);
        self.strangers.insert(id);
        std::fs::write(&node.config, self.config_of(&node)).unwrap();
        self.nodes.insert(self.meta_count, node);
        self.meta_count += 1;
        self.meta_count - 1
    }

    /// Writes the configuration of one more data server, and returns its index.
    pub fn prepare_data(&mut self) -> usize {
        let ports = free_ports(2);
        let number = self.data().len() as u64 + 1;
        let node = Node::new(
            self.root(),
            ServerRole::Data,
            100 + number,
            format!("data-{number}"),
            (ports[0], ports[1]),
            Place::default(),
        );
        std::fs::write(&node.config, self.config_of(&node)).unwrap();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Removes a metadata server from `nodes` and returns it. Call this once the server is no longer a
    /// member.
    pub fn dismiss(&mut self, index: usize) -> Node {
        assert!(index < self.meta_count, "a metadata server");
        self.meta_count -= 1;
        self.nodes.remove(index)
    }

    fn config_of(&self, node: &Node) -> String {
        let shape = &self.shape;
        let mut head = format!(
            "node = {}\nname = {:?}\nlisten = {:?}\nhttp_listen = {:?}\n",
            node.id, node.name, node.address, node.http
        );
        if shape.has_keys {
            head += &format!("key_file = {:?}\n", keyed::file(self.root(), &keyed::usual(KeyRole::Server)));
        } else if !node.address.starts_with("127.") {
            head += "allow_keyless = true\n";
        }
        match node.role {
            ServerRole::Meta => {
                let joins = self.strangers.contains(&node.id);
                let join = if joins { "join = true\n" } else { "" };
                // The first release knows no such key.
                let write_back = if shape.writes_back { "write_back = true\n" } else { "" };
                let peers: String = self
                    .meta()
                    .iter()
                    // A server that joins lists only the others.
                    .filter(|p| !joins || p.id != node.id)
                    .map(|p| {
                        format!(
                            "\n[[peers]]\nnode = {}\nname = {:?}\naddress = {:?}\nhttp = {:?}\n",
                            p.id, p.name, p.address, p.http
                        )
                    })
                    .collect();
                let replicas = shape.data.clamp(1, 3);
                let durable_min = replicas.min(2);
                format!(
                    "{head}{join}{write_back}replicas = {replicas}\ndurable_min = {durable_min}\ndirectory = {:?}\n{}\n[limits]\n{}\n[timers]\n{}\n{peers}",
                    node.dir, shape.meta_keys, shape.meta_limits, shape.meta_timers
                )
            }
            ServerRole::Data => {
                let servers: Vec<&str> = self.meta().iter().map(|m| m.address.as_str()).collect();
                format!(
                    "{head}directories = [{:?}]\nmeta_servers = {servers:?}\nreserve_bytes = 0\n{}\n",
                    node.dir, shape.data_keys
                )
            }
        }
    }

    /// Starts every server that is not running.
    pub fn start_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| !n.is_started()) {
            node.start();
        }
    }

    /// The cluster's temporary directory.
    pub fn root(&self) -> &Path {
        self.root.as_ref().unwrap().path()
    }

    /// The metadata servers.
    pub fn meta(&self) -> &[Node] {
        &self.nodes[..self.meta_count]
    }

    /// The data servers.
    pub fn data(&self) -> &[Node] {
        &self.nodes[self.meta_count..]
    }

    /// Indexes (into `nodes`) of the metadata servers.
    pub fn meta_indexes(&self) -> std::ops::Range<usize> {
        0..self.meta_count
    }

    /// Indexes (into `nodes`) of the data servers.
    pub fn data_indexes(&self) -> std::ops::Range<usize> {
        self.meta_count..self.nodes.len()
    }

    /// Addresses of the metadata servers.
    pub fn addresses(&self) -> Vec<NodeAddress> {
        self.meta().iter().map(Node::node_address).collect()
    }

    /// Kills all servers at once, with SIGKILL.
    pub fn kill_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| n.is_started()) {
            node.kill_without_waiting();
        }
        for node in &mut self.nodes {
            node.reap();
        }
    }

    /// Stops all servers with SIGTERM, and waits until they have ended.
    pub async fn stop_all(&mut self) {
        let all: Vec<usize> = (0..self.nodes.len()).filter(|&i| self.nodes[i].is_started()).collect();
        for &i in &all {
            self.nodes[i].terminate();
        }
        for i in all {
            let name = self.nodes[i].name.clone();
            let node = &mut self.nodes[i];
            let status =
                until(&format!("the end of {name}"), async || node.ended().ok_or("it runs".into())).await;
            assert!(status.success(), "{name} ended with {status} when it was told to stop");
        }
    }

    /// Status of a metadata server.
    pub async fn meta_status(&self, index: usize) -> Result<(ServerStatus, MetaStatus), String> {
        let mut status = self.nodes[index].status().await?;
        let meta = status
            .meta
            .take()
            .ok_or_else(|| format!("{} reports nothing about raft", self.nodes[index].name))?;
        Ok((status, meta))
    }

    /// Status of the cluster, from one of the running metadata servers.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, String> {
        let mut last = String::from("no metadata server runs");
        for node in self.meta().iter().filter(|n| n.is_started() && !n.is_paused()) {
            match http::get_json(&node.http, "/cluster").await {
                Ok(status) => return Ok(status),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    /// Waits until the cluster has a finding with this code, and returns the first one.
    pub async fn finding(&self, code: HealthCode) -> Finding {
        self.finding_where(code, |_| true).await
    }

    /// Waits for a finding with this code that `fits`.
    pub async fn finding_where(&self, code: HealthCode, fits: impl Fn(&Finding) -> bool) -> Finding {
        until(code.word(), async || {
            let all = self.cluster_status().await?.findings;
            all.iter().find(|one| one.code() == code && fits(one)).cloned().ok_or_else(|| format!("{all:?}"))
        })
        .await
    }

    /// Index (into `nodes`) of the leader. Waits until a majority follows the same one.
    pub async fn leader(&self) -> usize {
        until("a leader", async || {
            let mut votes = vec![0; self.meta_count];
            let mut seen = Vec::new();
            for i in self.meta_indexes() {
                match self.meta_status(i).await {
                    Ok((status, meta)) => {
                        seen.push(format!(
                            "{} is {} and follows {:?}",
                            status.name, meta.raft_state, meta.leader
                        ));
                        let of = |id| self.meta().iter().position(|n| Some(n.id) == id);
                        if let Some(leader) = of(meta.leader.map(|l| l.0)) {
                            votes[leader] += 1;
                        }
                    }
                    Err(e) => seen.push(e),
                }
            }
            let led = votes.iter().position(|&v| 2 * v > self.meta_count);
            led.filter(|&i| self.nodes[i].is_started() && !self.nodes[i].is_paused())
                .ok_or_else(|| seen.join("; "))
        })
        .await
    }

    /// Index of a running metadata server that is not the leader.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        let running = |&i: &usize| i != leader && self.nodes[i].is_started() && !self.nodes[i].is_paused();
        self.meta_indexes().find(running).expect("a follower runs")
    }

    /// Waits until every running server is ready, and every running data server is up in the cluster map.
    pub async fn ready(&self) {
        for node in self.nodes.iter().filter(|n| n.is_started() && !n.is_paused()) {
            until(&format!("{} to be ready", node.name), async || {
                let status = node.status().await?;
                if status.ready { Ok(()) } else { Err(status.reason) }
            })
            .await;
        }
        let up: Vec<&str> = self.data().iter().filter(|n| n.is_started()).map(|n| n.name.as_str()).collect();
        until("data servers to be up", async || {
            let cluster = self.cluster_status().await?;
            let missing: Vec<_> = up
                .iter()
                .filter(|name| !cluster.data.iter().any(|d| d.name == **name && d.state == NodeState::Up))
                .collect();
            if missing.is_empty() && (up.is_empty() || cluster.groups.whole > 0) {
                Ok(())
            } else {
                Err(format!(
                    "missing {missing:?}, groups {:?}, reasons {:?}",
                    cluster.groups, cluster.reasons
                ))
            }
        })
        .await;
    }

    /// Waits until the data server at `index` is up in the cluster map, whatever the state of the others.
    pub async fn ready_data(&self, index: usize) {
        let node = &self.nodes[index];
        until(&format!("{} to be up", node.name), async || {
            let cluster = self.cluster_status().await?;
            let state = cluster.data.iter().find(|d| d.name == node.name).map(|d| d.state);
            if state == Some(NodeState::Up) { Ok(()) } else { Err(format!("{state:?}")) }
        })
        .await;
    }

    /// Waits until every metadata server works at format level `level`. A new cluster reaches its level only
    /// a moment after it is founded.
    pub async fn at_level(&self, level: u16) {
        until(&format!("all at level {level}"), async || {
            for index in self.meta_indexes() {
                let (status, meta) = self.meta_status(index).await?;
                if meta.level != level {
                    return Err(format!("{} is at {}", status.name, meta.level));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Waits for the newest level that the program of the first server knows, and returns that level.
    pub async fn at_newest_level(&self) -> u16 {
        let newest = until("a status", async || self.meta_status(0).await).await.0.levels.last;
        self.at_level(newest).await;
        newest
    }

    /// Waits until all metadata servers have applied the same index, and compares their states. Nothing may
    /// write meanwhile.
    ///
    /// # Panics
    /// If two servers have different states at the same index. That must never happen, not even for a moment.
    pub async fn same_state(&self) {
        let all = until("the same state everywhere", async || {
            let mut all = Vec::new();
            for i in self.meta_indexes() {
                let (status, meta) = self.meta_status(i).await?;
                all.push((status.name, meta.state_hash_at, meta.state_hash, meta.applied));
            }
            let index = all[0].1;
            let same = all.iter().all(|(_, at, hash, _)| *at == index && !hash.is_empty());
            if same { Ok(all) } else { Err(format!("{all:?}")) }
        })
        .await;
        assert!(
            all.iter().all(|(_, _, hash, _)| *hash == all[0].2),
            "states differ at the same index: {all:?}"
        );
    }

    /// The total number of replicas that the data servers report. All data servers must be running.
    pub async fn block_count(&self) -> Result<u64, String> {
        let mut count = 0;
        for node in self.data() {
            let status = node.status().await?;
            count +=
                status.data.ok_or_else(|| format!("{} reports nothing about blocks", node.name))?.block_count;
        }
        Ok(count)
    }

    /// Waits until the data servers hold `count` replicas in all. A replica may be missing, because a write
    /// does not wait for the last one. So each attempt runs `pohmelfs check`, which makes the servers fetch
    /// missing replicas.
    pub async fn has_blocks(&self, count: u64) {
        until(&format!("{count} blocks"), async || {
            self.command(&["check"]);
            let found = self.block_count().await?;
            if found == count { Ok(()) } else { Err(format!("{found} blocks")) }
        })
        .await;
    }

    /// A client that may use all metadata servers.
    pub async fn client(&self) -> Client {
        self.client_with(ClientOptions { label: "proof".into(), ..ClientOptions::default() }).await
    }

    /// A client with the given options; tries to connect for up to [`LONG`].
    pub async fn client_with(&self, options: ClientOptions) -> Client {
        let addresses = self.addresses();
        until("a session", async || {
            Client::connect_with_key(&addresses, options.clone(), self.key.clone())
                .await
                .map_err(|e| e.to_string())
        })
        .await
    }

    /// Runs the check of the whole namespace, and returns what is broken.
    pub async fn check(&self) -> Vec<String> {
        violations(self.client().await).await
    }

    /// Prints the end of every server's log.
    pub fn show_logs(&self) {
        for node in &self.nodes {
            eprintln!("=== {} ({}), end of its log:\n{}\n", node.name, node.address, node.tail());
        }
    }

    /// The environment variables that lead an admin's program to this cluster.
    pub fn variables(&self) -> Vec<(OsString, OsString)> {
        self.variables_for(KeyRole::Admin)
    }

    /// The same for a program whose key has the role `role`.
    pub fn variables_for(&self, role: KeyRole) -> Vec<(OsString, OsString)> {
        let servers: Vec<&str> = self.meta().iter().map(|m| m.address.as_str()).collect();
        let mut variables = vec![("POHMELFS_CLUSTER".into(), servers.join(",").into())];
        if self.shape.has_keys {
            variables.push(("POHMELFS_KEY".into(), keyed::file(self.root(), &keyed::usual(role)).into()));
        }
        variables
    }

    /// The program under test, with [`Cluster::variables`].
    pub fn program(&self) -> Command {
        super::node::program_at(&Place { variables: self.variables(), ..Place::default() })
    }

    /// Runs the program with `arguments` against this cluster.
    pub fn command(&self, arguments: &[&str]) -> std::process::Output {
        self.program().args(arguments).output().unwrap()
    }
}

/// Checks the whole namespace, and closes the client.
pub(crate) async fn violations(client: Client) -> Vec<String> {
    let found = match client.request(&MetaRequest::Check, LONG).await.unwrap() {
        MetaReply::Checked { violations, .. } => violations,
        other => panic!("to a check: {other:?}"),
    };
    client.close().await;
    found
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            if let Some(stall) = super::stall::excuse() {
                eprintln!("the machine stood still for {stall:?} meanwhile");
            }
            self.show_logs();
        }
        self.nodes.clear();
        if std::env::var_os("POHMELFS_KEEP").is_some()
            && let Some(root) = self.root.take()
        {
            eprintln!("kept: {}", root.keep().display());
        }
    }
}
