//! `pohmelfs restore`: fills a newly founded metadata cluster with the state in a dump.
//!
//! ```text
//! verify the whole file -> compare with the cluster -> Begin -> Part 0, 1, ... -> End -> revoke -> check
//! ```
//!
//! Holds: nothing is sent before the whole file was verified. Each step can be sent again, to any server, so
//! a leader that dies costs only time, and an interrupted restore continues where it stopped. An error says
//! what to do.
//! Not here: how the records are changed (`namespace/restore`).

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use serde_json::json;

use super::dump::contents::{self, DumpContents};
use super::keys::folder::KeyFolder;
use super::sender::{RequestSender, RetryLimit, call};
use super::status::{self, channels};
use super::text::{self, Out};
use super::{Failure, Global};
use crate::net::{Channel, Key};
use crate::runtime;
use crate::types::{
    DataNode, Epoch, KeySerial, Level, NodeAddress, NodeState, RestoreStep, Timestamp, first_inode, floor_at,
    floor_secs,
};
use crate::wire::dump::{RestoreProgress, RestoreRefusal};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::rights::RightsRequest;
use crate::wire::sites::{SitesReply, SitesRequest};
use crate::wire::status::ClusterStatus;

/// A step of the restore fails if no server has answered for this long.
const PATIENCE: Duration = Duration::from_mins(1);
/// Longest wait for one server: it may have to write received records to its disk first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for a new cluster to be founded.
const FOUNDED_WITHIN: Duration = Duration::from_secs(15);
/// The age that a dump is taken to have if its own time is wrong. A day of the floor has billions of ids.
const UNKNOWN_AGE_SECS: i64 = 86_400;
/// Pause between two looks at a cluster that is being founded.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs dump --verify metadata.dump    shows what it contains
  pohmelfs restore --cluster host1:7000,host2:7000,host3:7000 metadata.dump

This command restores only metadata. To get files back, see `pohmelfs backup --help`, `pohmelfs snapshot rollback` \
or `pohmelfs trash restore`.

When all metadata servers are lost: start new ones with empty directories, run this command once, and start the data \
servers. They register by themselves if their `meta_servers` name the new servers. Then unmount and mount again on all \
clients. If the command was interrupted, run it again with the same file. Exit codes: 0 restored, 1 not restored or \
`pohmelfs check` found an error, 2 wrong arguments.")]
pub(super) struct RestoreArgs {
    /// A file that `pohmelfs dump` made
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Trust this machine's clock, even if the dump's timestamp is in the future
    #[arg(long)]
    trust_clock: bool,
    /// The directory of the keys, whose revocations are repeated [default: as for `pohmelfs keys`]
    #[arg(long, env = "POHMELFS_KEYS", value_name = "DIR")]
    keys: Option<PathBuf>,
    /// Print the outcome as JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(global: &Global, args: &RestoreArgs) -> Result<ExitCode, Failure> {
    let servers = global.servers()?;
    let contents = DumpContents::verify(&args.file)?;
    let clock = runtime::wall_clock();
    let floor = floor_of(&contents, clock, args.trust_clock, runtime::random_u64())?;
    let key = global.key()?;
    let revocations =
        Revocations::read(&KeyFolder::meant(args.keys.as_deref(), global), key.clone(), &contents)?;
    let cluster = Cluster { channels: channels(&servers, key.as_ref()), key };
    let into = cluster.fits(&contents).await?;

    let dump = contents.header.stamp;
    let progress = cluster.step(RestoreStep::Begin { dump, floor }).await?;
    let floor = progress.floor;
    let mut next = progress.next;
    if progress.is_done {
        text::complain(
            "this dump was already restored into this cluster: nothing was changed, and later writes are kept",
        );
        revocations.repeat(&servers).await?;
        let violations = cluster.check().await?;
        return text::end(show(args, &contents, &into, "already restored", &violations), code(&violations));
    }
    if next > 0 {
        text::complain(&format!(
            "a restore of this dump was interrupted: continuing after its first {next} parts"
        ));
    }
    let hash = dump.tally.hash;
    let (mut reader, bar) = contents::open(&args.file)?;
    loop {
        let block = reader.block();
        let block = block.map_err(|e| Failure::new(format!("{}: {e}", args.file.display())))?;
        let Some(block) = block else { break };
        if block.number < next {
            continue;
        }
        let part = RestoreStep::Part { dump: hash, number: block.number, records: block.packed };
        next = cluster.step(part).await?.next;
    }
    cluster.step(RestoreStep::End { dump: hash, floor }).await?;
    bar.finish_and_clear();
    revocations.repeat(&servers).await?;
    if contents.has_versions {
        text::complain(
            "warning: versions and locks of S3 objects are as in the dump. Set again each retention and legal hold \
             that was set or extended later",
        );
    }
    if contents.has_sites {
        cluster.report_sites().await;
    }
    let violations = cluster.check().await?;
    text::end(show(args, &contents, &into, "restored", &violations), code(&violations))
}

fn code(violations: &[String]) -> ExitCode {
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The lowest number for new ids after the restore: higher than any id that the dump's cluster can have used
/// by now.
fn floor_of(contents: &DumpContents, clock: Timestamp, is_trusted: bool, dice: u64) -> Result<u64, Failure> {
    let taken = contents.header.stamp.taken;
    let (session, inode) =
        contents.superblock.as_ref().map_or((0, 0), |s| (s.next_session.0, s.next_inode.0));
    if clock <= taken && !is_trusted {
        return Err(Failure::new(format!(
            "the clock of this machine says {}, but the dump was made later, at {}: set the clock. New ids are taken from the \
             clock, so that no id is used twice. If this clock is right, and that of the dump was ahead, add --trust-clock",
            text::time(clock),
            text::time(taken)
        )));
    }
    let age_secs = if clock > taken { clock.secs().saturating_sub(taken.secs()) } else { UNKNOWN_AGE_SECS };
    floor_above((session, inode), clock, age_secs, dice).ok_or_else(|| {
        Failure::new(format!(
            "no ids can be made from the clock of this machine, which says {}: set it",
            text::time(clock)
        ))
    })
}

/// A floor above the next session and inode of a dump. These ids are ahead of `clock` if a restore with a
/// wrong clock has made them. The floor then rises from them with the age of the dump, as it otherwise does
/// with the clock.
fn floor_above((session, inode): (u64, u64), clock: Timestamp, age_secs: i64, dice: u64) -> Option<u64> {
    let is_above = |floor: &u64| *floor > session && first_inode(*floor) > inode;
    let by_clock = floor_at(clock, dice)?;
    if is_above(&by_clock) {
        return Some(by_clock);
    }
    let secs = floor_secs(session.max(inode.checked_mul(1 << 8)?)).checked_add(age_secs)?.checked_add(1)?;
    floor_at(Timestamp::from_parts(secs, 0), dice).filter(is_above)
}

fn show(
    args: &RestoreArgs,
    contents: &DumpContents,
    into: &str,
    outcome: &str,
    violations: &[String],
) -> Result<(), Failure> {
    let mut out = Out::new();
    if args.json {
        let mut value = contents.json();
        value["outcome"] = json!(outcome);
        value["into"] = json!(into);
        value["violations"] = json!(violations);
        out.json(&value)?;
        return out.end();
    }
    writeln!(
        out,
        "{outcome}: {} inodes, {} blocks of cluster {} into cluster {into}",
        contents.inode_count, contents.block_count, contents.header.stamp.cluster
    )?;
    for violation in violations {
        writeln!(out, "namespace: {violation}")?;
    }
    if !contents.data.is_empty() {
        writeln!(out, "these data servers have the blocks, and register by themselves when they start:")?;
        for node in contents.members() {
            writeln!(out, "  {} (node {}), last at {}", node.name, node.node, node.address)?;
        }
    }
    writeln!(
        out,
        "after that, `pohmelfs check` says whether every block is there; unmount and mount again on all clients"
    )?;
    out.end()
}

/// The revocations in the directory of the keys. The dump lacks those that came after it.
struct Revocations {
    serials: Vec<KeySerial>,
    /// The key that may repeat them.
    key: Option<Key>,
}

impl Revocations {
    /// There are none if this machine lacks the directory. The data servers then bring them back.
    fn read(dir: &Path, own: Option<Key>, dump: &DumpContents) -> Result<Self, Failure> {
        if !KeyFolder::exists(dir) {
            return Ok(Self { serials: Vec::new(), key: own });
        }
        let folder = KeyFolder::open(dir)?;
        // While versions are locked, only a server's key may revoke.
        let key = match own {
            Some(own) if dump.has_versions => Some(folder.as_server(&own.info())?),
            own => own,
        };
        Ok(Self { serials: folder.revoked()?, key })
    }

    async fn repeat(self, servers: &[NodeAddress]) -> Result<(), Failure> {
        let cluster = Cluster { channels: channels(servers, self.key.as_ref()), key: self.key };
        for serial in self.serials {
            cluster.ask(&MetaRequest::Rights(RightsRequest::Revoke(serial))).await.map_err(|failure| {
                Failure::new(format!(
                    "the dump is restored, but the key {serial} is not revoked again: {failure}. Check --keys, and repeat \
                     this command"
                ))
            })?;
        }
        Ok(())
    }
}

struct Cluster {
    channels: Vec<(NodeAddress, Channel)>,
    key: Option<Key>,
}

impl Cluster {
    /// Before anything is changed, checks that the dump fits this cluster. Returns the cluster's id.
    async fn fits(&self, contents: &DumpContents) -> Result<String, Failure> {
        let deadline = runtime::now() + FOUNDED_WITHIN;
        let status = loop {
            let status = status::ask(&self.channels).await?;
            if !status.cluster.is_empty() || runtime::now() >= deadline {
                break status;
            }
            self.announce(&status).await?;
            runtime::sleep(PAUSE).await;
        };
        if Level(status.level) < contents.level {
            if status.leader.is_none() {
                return Err(Failure::new(
                    "the metadata servers have no leader; nothing was changed. A new cluster needs all servers in `peers`: \
                     `pohmelfs status` names the missing ones. Start them, or correct `peers` on each server",
                ));
            }
            return Err(Failure::new(format!(
                "the dump needs format level {}, and this cluster works at level {}; nothing was changed. Run `pohmelfs cluster upgrade`, \
                 which says what is missing, and then this command again",
                contents.level, status.level
            )));
        }
        self.look_for_conflicts(&contents.data, &status)?;
        Ok(status.cluster)
    }

    /// Tells the empty servers that they need not wait for the voters of the lost cluster.
    async fn announce(&self, status: &ClusterStatus) -> Result<(), Failure> {
        let answering = status.meta.iter().filter(|meta| meta.reachable);
        let mut others = Vec::from_iter(answering.map(|meta| NodeAddress(meta.address.clone())));
        others.retain(|other| self.channels.iter().all(|(given, _)| given != other));
        let others = channels(&others, self.key.as_ref());
        let request = MetaRequest::ExpectRestore;
        let mut calls = Vec::new();
        for (_, channel) in self.channels.iter().chain(&others) {
            calls.push(call(channel, &request, status::ANSWER_TIMEOUT));
        }
        // The next status shows any other failure.
        let mut errors = join_all(calls).await.into_iter().filter_map(Result::err);
        errors.find(|error| error.denial().is_some()).map_or(Ok(()), |denial| Err(Failure::new(denial)))
    }

    /// Says what has become of the two sites of the dump.
    async fn report_sites(&self) {
        let request = MetaRequest::Sites(SitesRequest::Map { newer_than: Epoch(0) });
        text::complain(match self.ask(&request).await {
            Ok(MetaReply::Sites(SitesReply::Map(Some(both)))) if both.1.is_some() => {
                "the cluster has the two sites of the dump. Start the data servers of both: a site may be lost \
                 once `pohmelfs cluster sites wait` has returned. If those of one site are gone, changes \
                 wait until you run `pohmelfs cluster sites take-over` for the other"
            }
            Ok(_) => {
                "warning: the dumped cluster had two sites, but the restored one has none, so it may not survive \
                 the loss of a site. Run `pohmelfs cluster sites set` once both sites and the tie-breaker have \
                 their servers"
            }
            Err(_) => "warning: the dumped cluster had two sites: check them with `pohmelfs cluster sites`",
        });
    }

    /// Fails if a data server of the dump has the id or the name of a metadata server of this cluster.
    fn look_for_conflicts(&self, data: &[DataNode], status: &ClusterStatus) -> Result<(), Failure> {
        let ids: BTreeSet<_> = status.meta.iter().map(|m| m.node).collect();
        let names: BTreeSet<&str> = status.meta.iter().map(|m| m.name.as_str()).collect();
        let has_name = |n: &DataNode| n.state != NodeState::Removed;
        match data.iter().find(|n| ids.contains(&n.node) || (has_name(n) && names.contains(n.name.as_str())))
        {
            Some(node) => Err(Failure::new(format!(
                "data server {} (node {}) of the dump has the id or the name of a metadata server of this cluster; nothing was changed. Start \
                 the metadata servers with other ids and names, and empty directories",
                node.name, node.node
            ))),
            None => Ok(()),
        }
    }

    /// Sends a step to one server after another until one has done it.
    async fn step(&self, step: RestoreStep) -> Result<RestoreProgress, Failure> {
        match self.ask(&MetaRequest::Restore(step)).await? {
            MetaReply::Restore(Ok(progress)) => Ok(progress),
            MetaReply::Restore(Err(refusal @ RestoreRefusal::NotRestoring)) => Err(Failure::new(format!(
                "{refusal}. If the metadata servers were started again with empty directories, run this command again"
            ))),
            MetaReply::Restore(Err(RestoreRefusal::NotEmpty { what })) if self.has_only_sessions().await => {
                Err(Failure::new(format!(
                    "the cluster is not empty ({what}); nothing was changed. Stop the clients that `pohmelfs clients` \
                     lists, and run this command again. A gateway of the section [s3] stops only with its service: in \
                     that case stop the service on all machines, move the directories of the metadata servers away, \
                     and only then start them again"
                )))
            }
            MetaReply::Restore(Err(refusal)) => Err(Failure::new(refusal)),
            other => Err(Failure::new(format!(
                "unexpected answer of a server to a step of the restore: {other:?}"
            ))),
        }
    }

    /// True if the status shows sessions, but neither files nor data servers. This only chooses the advice.
    async fn has_only_sessions(&self) -> bool {
        status::ask(&self.channels).await.is_ok_and(|status| {
            status.totals.session_count > 0 && status.totals.inode_count <= 1 && status.data.is_empty()
        })
    }

    async fn check(&self) -> Result<Vec<String>, Failure> {
        let checked = super::long_request::check(&self.channels).await;
        let unchecked =
            |failure: Failure| Failure::new(format!("the dump is restored, but {}", failure.message));
        checked.map(|checked| checked.violations).map_err(unchecked)
    }

    async fn ask(&self, request: &MetaRequest) -> Result<MetaReply, Failure> {
        let advice = format!(
            "no metadata server answered within {PATIENCE:?}: see `pohmelfs status`, and run this command again \
             with the same file; it continues where it stopped"
        );
        let sender = RequestSender::new(RetryLimit::Until(runtime::now() + PATIENCE), advice);
        sender.send(&self.channels, request, ATTEMPT_TIMEOUT).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::dump::file::DumpHeader;
    use super::*;
    use crate::types::DumpStamp;

    #[test]
    fn a_clock_before_the_dump_is_refused() {
        let taken = Timestamp::from_parts(1_800_000_000, 0);
        let stamp = DumpStamp { taken, ..DumpStamp::default() };
        let contents = DumpContents::new(DumpHeader { stamp, program: String::new() });
        let at = |secs| floor_of(&contents, Timestamp::from_parts(secs, 0), false, 7);
        let told = at(1_799_999_999).unwrap_err().message;
        assert!(told.contains("set the clock"), "{told}");
        assert_eq!(at(1_800_000_001).unwrap(), (1_800_000_001 << 24) + 7);
        assert!(told.contains("--trust-clock"), "{told}");
        let trusted = floor_of(&contents, Timestamp::from_parts(1_700_000_000, 0), true, 7);
        assert_eq!(trusted.unwrap(), (1_700_000_000 << 24) + 7);
    }

    #[test]
    fn ids_from_a_clock_that_was_ahead_do_not_stop_a_restore() {
        let ahead = (1_900_000_000 << 24) + 5000;
        let ids = (ahead + 9, first_inode(ahead) + 200_000);
        let clock = Timestamp::from_parts(1_800_000_000, 0);
        let [first, later] = [0, 60].map(|age_secs| floor_above(ids, clock, age_secs, 0).unwrap());
        assert!(first > ids.0 && first_inode(first) > ids.1 && later == first + (60 << 24));
    }
}
