//! A cluster of one build, set up as the command line asks, and the figures of its servers.

use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use pohmelfs_base::types::KeyRole;
use pohmelfs_client::{Client, ClientOptions, Spread};
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::node::{Node, Place};
use pohmelfs_kit::wait::until_within;
use pohmelfs_kit::{Cluster, Shape, http, keyed};
use pohmelfs_transport::net::Authority;
use serde_json::Value;

use crate::link::Link;
use crate::machine::{self, HOST, number_after, output, shell, wait};
use crate::plan::{Build, Plan};
use crate::table::highest;

/// Longest wait for work that grows with the namespace.
pub const PATIENCE: Duration = Duration::from_secs(3600);

pub struct Ours {
    pub cluster: Cluster,
    pub build: Build,
    /// The keys of a client and of an admin. Library clients show an admin's key.
    key_files: Option<[PathBuf; 2]>,
}

impl Ours {
    pub fn start(plan: &Plan, build: &Build, meta: usize, data: usize) -> Self {
        Self::of(plan, build, Shape { meta, data, ..Shape::default() })
    }

    /// The servers get the product's default limits, not the small ones of tests.
    pub fn of(plan: &Plan, build: &Build, shape: Shape) -> Self {
        Self::placed(plan, build, shape, &[])
    }

    /// A cluster with a data server behind each of the links.
    pub fn behind(plan: &Plan, build: &Build, links: &[Link]) -> Self {
        Self::placed(plan, build, Shape { data: links.len(), ..Shape::default() }, &Vec::from_iter(links))
    }

    /// A cluster with a metadata server and a data server behind each of the links.
    pub fn on_machines(plan: &Plan, build: &Build, links: &[Link; 3]) -> Self {
        Self::placed(plan, build, Shape::default(), &links.each_ref().repeat(2))
    }

    /// The last servers are behind the links. Data servers come after metadata servers.
    fn placed(plan: &Plan, build: &Build, shape: Shape, links: &[&Link]) -> Self {
        let authority = (!plan.no_keys).then(|| Authority::new().unwrap());
        let mut lines = format!("unix_socket = {}\n", plan.unix);
        if let Some(authority) = &authority {
            lines += &format!("key_file = {:?}\n", key_file(authority, KeyRole::Server));
        }
        let shape =
            Shape { meta_keys: lines.clone(), data_keys: lines, meta_limits: plan.limit.join("\n"), ..shape };
        // The plan decides on keys, and each mount on its mode.
        let shape = Shape { has_keys: false, writes_back: false, ..shape };
        let mut places = vec![Place { ip: HOST.into(), ..Place::default() }; shape.meta + shape.data];
        for (place, link) in places.iter_mut().rev().zip(links.iter().rev()) {
            place.ip = link.ip.clone();
            place.launcher = link.launcher().map(Into::into).into();
        }
        let mut cluster = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), Turn::UNLIMITED, &places);
        cluster.nodes.iter_mut().for_each(|node| node.program = Some(build.program.clone()));
        cluster.start_all();
        wait(cluster.ready());
        wait(cluster.at_newest_level());
        let key_files = authority.map(|authority| {
            cluster.key = Some(authority.key(&keyed::key(KeyRole::Admin)).unwrap());
            let admin = wait(cluster.client());
            wait(admin.replace_signing_key()).unwrap();
            wait(admin.close());
            [KeyRole::Client, KeyRole::Admin].map(|role| key_file(&authority, role))
        });
        Self { cluster, build: build.clone(), key_files }
    }

    /// The program with these arguments and a client's key, in the suite's directory.
    pub fn command(&self, words: &str) -> Command {
        let servers: Vec<&str> = self.cluster.meta().iter().map(|node| node.address.as_str()).collect();
        let mut command = self.build.command();
        command.args(words.split(' ')).current_dir(std::env::temp_dir());
        command.env("POHMELFS_CLUSTER", servers.join(","));
        command.envs(self.key_files.iter().map(|[client, _]| ("POHMELFS_KEY", client)));
        command
    }

    /// Runs a command with an admin's key.
    pub fn order(&self, words: &str) {
        self.answer_to(words);
    }

    /// Like [`Ours::order`], and returns what the command has printed.
    pub fn answer_to(&self, words: &str) -> String {
        output(&mut self.admin_command(words))
    }

    /// Like [`Ours::command`], with an admin's key.
    pub fn admin_command(&self, words: &str) -> Command {
        let mut command = self.command(words);
        command.envs(self.key_files.iter().map(|[_, admin]| ("POHMELFS_KEY", admin)));
        command
    }

    /// The measurements of `pohmelfs bench`.
    pub fn bench(&self, words: &str) -> Vec<Value> {
        serde_json::from_str(&output(&mut self.command(&format!("bench {words} --json")))).unwrap()
    }

    pub fn bench_meta(&self, time: Duration, words: &str) -> Vec<Value> {
        self.bench(&format!("meta --clients 1 --seconds {}ms {words}", time.as_millis()))
    }

    /// A client that sends every call to the servers, and uses all of them.
    pub fn uncached_client(&self) -> Client {
        let options =
            ClientOptions { spread: Spread::Even, call_timeout: PATIENCE, ..ClientOptions::default() };
        let client = wait(self.cluster.client_with(options));
        client.pause_caching(Duration::MAX);
        client
    }

    /// Starts the servers that do not run, and waits until all are ready. A server without a vote is not.
    pub fn start_missing(&mut self) {
        self.cluster.start_all();
        for node in &mut self.cluster.nodes {
            wait(until_within(PATIENCE, "a server to be ready", async || {
                assert_eq!(node.ended(), None, "{} has ended", node.name);
                let status = node.status().await?;
                if status.ready { Ok(()) } else { Err(status.reason) }
            }));
        }
    }

    /// Stops a server with SIGTERM, and waits for its end.
    pub fn stop(&mut self, index: usize) {
        let node = &mut self.cluster.nodes[index];
        node.terminate();
        let status = wait(until_within(PATIENCE, "an end", async || node.ended().ok_or("it runs".into())));
        assert!(status.success(), "{} ended with {status}", node.name);
    }

    /// Restarts the metadata servers with this value of a limit, or with the configured one.
    pub fn restart_with(&mut self, limit: &str, value: Option<u64>) {
        let name = std::ffi::OsString::from(format!("POHMELFS_LIMITS__{limit}"));
        for index in self.cluster.meta_indexes() {
            self.stop(index);
            let variables = &mut self.cluster.nodes[index].place.variables;
            variables.retain(|(known, _)| *known != name);
            variables.extend(value.map(|value| (name.clone(), value.to_string().into())));
        }
        self.start_missing();
    }

    /// Waits until the metadata servers have written their changes to sled, and so leave the processors free.
    pub fn settle(&mut self) {
        for node in &mut self.cluster.nodes {
            wait(until_within(PATIENCE, "changes to reach sled", async || {
                assert_eq!(node.ended(), None, "{} has ended", node.name);
                let left = node.status().await?.meta.map_or(0, |meta| meta.overlay_bytes);
                if left <= 1 << 20 { Ok(()) } else { Err(format!("{left} bytes are left")) }
            }));
        }
    }

    pub fn inode_count(&self) -> u64 {
        wait(self.cluster.meta_status(wait(self.cluster.leader()))).unwrap().1.inode_count
    }
}

fn key_file(authority: &Authority, role: KeyRole) -> PathBuf {
    let (mut file, path) = tempfile::NamedTempFile::new().unwrap().keep().unwrap();
    file.write_all(authority.issue(&keyed::key(role), &[]).unwrap().as_bytes()).unwrap();
    path
}

/// By how much a figure of each server grows during `work`.
pub fn growth(nodes: &[Node], figure: fn(&Node) -> f64, work: impl FnOnce()) -> Vec<f64> {
    let before: Vec<f64> = nodes.iter().map(figure).collect();
    work();
    nodes.iter().zip(before).map(|(node, before)| figure(node) - before).collect()
}

/// The highest figure among the servers.
pub fn most(nodes: &[Node], figure: fn(&Node) -> f64) -> f64 {
    highest(&nodes.iter().map(figure).collect::<Vec<_>>())
}

pub fn processor_seconds(node: &Node) -> f64 {
    machine::processor_time(node.process_id())[0]
}

pub fn resident_mib(node: &Node) -> f64 {
    machine::memory(node.process_id(), "VmRSS:").unwrap()
}

pub fn peak_mib(node: &Node) -> f64 {
    machine::memory(node.process_id(), "VmHWM:").unwrap()
}

pub fn disk_mib(node: &Node) -> f64 {
    output(shell(r#"du -sm "$1" | cut -f1"#).arg(&node.dir)).parse().unwrap()
}

/// How many questions of clients the server has answered.
pub fn questions(node: &Node) -> f64 {
    let (_, metrics) = wait(http::get(&node.http, "/metrics")).unwrap();
    number_after(&metrics, r#"pohmelfs_request_seconds_count{kind="query"}"#).unwrap()
}
