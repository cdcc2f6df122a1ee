//! `pohmelfs policy`: how the files of the cluster, or those below a directory, are stored.
//!
//! The leader judges each change (`meta/jobs/recovery`). Holds: every command can be repeated.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::super::connect::connect;
use super::super::text::{self, print};
use super::super::{Failure, Global};
use super::operator::Operator;
use super::workers::{refuse, tell};
use crate::client::{Client, ClientOptions};
use crate::config::units;
use crate::placement::{Exposure, exposure, lasting_exposure};
use crate::types::pending::PackingStatus;
use crate::types::{
    CodingTime, Cred, Erasure, FileKind, FilesOrder, InodeId, Layout, Policy, PolicyOf, ROOT_INODE,
    StorageClass, StoragePolicy, StoragePolicyOf, Tier, TierOrder, TierRule,
};
use crate::wire::background::{BackgroundReply, BackgroundRequest};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::{Order, Ordered};
use crate::wire::sites::SitesRequest;

const DAY_MS: u64 = 24 * 3_600_000;
/// The age at which a file is cold, unless an operator says otherwise.
const COLD_MS: u64 = 7 * DAY_MS;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs policy get /scratch
  pohmelfs policy set /scratch --replicas 2 --write-rule 1
  pohmelfs policy unset /scratch")]
pub(in crate::cli) struct PolicyArgs {
    #[command(subcommand)]
    command: PolicyCommand,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum PolicyCommand {
    /// Show the policy that applies to a path
    #[command(after_help = "\
Examples:
  pohmelfs policy get /archive
  pohmelfs policy get --json | jq .replicas")]
    Get {
        /// A file or directory; / is the cluster
        #[arg(default_value = "/")]
        path: PathBuf,
    },
    /// Change a policy; existing files are converted in the background
    #[command(after_help = "\
Examples:
  pohmelfs policy set --replicas 3 --write-rule 2
  pohmelfs policy set --pack-after 10min
  pohmelfs policy set /images --block-size 1MiB
  pohmelfs policy set /projects --tier fast --cold-after 14d
  pohmelfs policy set /archive --erasure 4+2 --cold-after 30d
  pohmelfs policy set /backups --erasure 4+2 --code-on-write")]
    Set {
        /// A directory; / is the cluster
        #[arg(default_value = "/")]
        path: PathBuf,
        #[command(flatten)]
        values: Values,
        /// Accept an erasure code that does not survive the loss of one failure domain
        #[arg(long, requires = "erasure")]
        force: bool,
    },
    /// Let a directory inherit values again: those that the flags name, or all if no flag is given
    #[command(after_help = "\
Examples:
  pohmelfs policy unset /scratch
  pohmelfs policy unset /archive --erasure")]
    Unset {
        /// A directory
        path: PathBuf,
        #[command(flatten)]
        names: Names,
    },
}

#[derive(Clone, Copy, Debug, Args)]
#[group(required = true, multiple = true)]
struct Values {
    /// Replicas of each block, 1 to 5
    #[arg(long, value_name = "COUNT", value_parser = replicas())]
    replicas: Option<u8>,
    /// With --replicas 1 in a cluster with two sites: accept that these files do not survive the loss of one
    #[arg(long, requires = "replicas")]
    one_site: bool,
    /// Write quorum: replicas that must be durable before a write is acknowledged [default: as before, but at
    /// most the number of replicas; 2 if the cluster goes from one replica to three or more]
    #[arg(long, value_name = "COUNT", value_parser = replicas())]
    write_rule: Option<u8>,
    /// Size of a full block: a power of two from 64KiB to 4MiB
    #[arg(long, value_name = "SIZE", value_parser = block_size)]
    block_size: Option<u32>,
    /// Store cold files as K data shards and M parity shards, such as 4+2; or `off`
    #[arg(long, value_name = "K+M", value_parser = erasure)]
    erasure: Option<Erasure>,
    /// Keep files on the `fast` data servers, or on the `standard` ones
    #[arg(long, value_name = "TIER", value_parser = tier)]
    tier: Option<Tier>,
    /// A file is cold this long after its last modification, such as 12h. It is then coded [default: as
    /// before, or 7d], or with --tier fast leaves that tier [default: never]
    #[arg(long, value_name = "TIME", value_parser = cold_after)]
    cold_after: Option<u64>,
    /// Erasure-code files as they are written. A block still gets replicas if it is below 64 KiB, if small
    /// files share it, or while no group has all its servers up. --cold-after turns this off
    #[arg(long, conflicts_with = "cold_after")]
    code_on_write: bool,
    /// For the whole cluster: move files of up to 4 KiB from the metadata into blocks this long after their
    /// last modification; or `off`
    #[arg(long, value_name = "TIME", value_parser = pack_after)]
    pack_after: Option<PackAfter>,
}

/// An age in milliseconds, or never.
#[derive(Clone, Copy, Debug)]
struct PackAfter(Option<u64>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
struct Names {
    /// Inherit the number of replicas
    #[arg(long)]
    replicas: bool,
    /// Inherit the write quorum
    #[arg(long)]
    write_rule: bool,
    /// Inherit the block size
    #[arg(long)]
    block_size: bool,
    /// Inherit the erasure code, and when files are coded
    #[arg(long)]
    erasure: bool,
    /// Inherit the tier
    #[arg(long)]
    tier: bool,
}

fn replicas() -> clap::builder::RangedI64ValueParser<u8> {
    clap::value_parser!(u8).range(1..=i64::from(Layout::REPLICAS_MAX))
}

fn block_size(word: &str) -> Result<u32, &'static str> {
    let len = units::bytes(word).and_then(|len| u32::try_from(len).ok());
    let policy = Policy { block_len: len, ..Policy::default() };
    let len = if policy.check().is_ok() { len } else { None };
    len.ok_or("give a power of two from 64KiB to 4MiB")
}

fn erasure(word: &str) -> Result<Erasure, &'static str> {
    match word.parse::<StorageClass>() {
        Ok(class) if class.code().is_some() => Ok(Erasure::On { class, cold_ms: COLD_MS }),
        _ if ["off", "none"].iter().any(|off| word.trim().eq_ignore_ascii_case(off)) => Ok(Erasure::Off),
        _ => Err("give K+M with 2 to 8 data shards and 1 to 4 parity shards, such as 4+2; or `off`"),
    }
}

fn tier(word: &str) -> Result<Tier, &'static str> {
    let is_meant = |tier: &Tier| word.trim().eq_ignore_ascii_case(&tier.to_string());
    Tier::ALL.into_iter().find(is_meant).ok_or("give `fast` or `standard`")
}

fn cold_after(word: &str) -> Result<u64, &'static str> {
    // Require a unit, because a bare 30 could mean seconds or days.
    let is_clear = word.trim() == "0" || word.trim().ends_with(char::is_alphabetic);
    let time = if is_clear { units::time(word, Duration::from_secs(1)) } else { None };
    time.and_then(|time| u64::try_from(time.as_millis()).ok())
        .ok_or("give a time with its unit, such as 12h or 30d")
}

fn pack_after(word: &str) -> Result<PackAfter, &'static str> {
    let after_ms = (!word.trim().eq_ignore_ascii_case("off")).then(|| cold_after(word)).transpose();
    after_ms.map(PackAfter).map_err(|_| "give a time with its unit, such as 10min or 1d; or `off`")
}

pub(in crate::cli) async fn policy(global: &Global, args: &PolicyArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let done = Box::pin(run(global, &client, args)).await;
    client.close().await;
    done
}

async fn run(global: &Global, client: &Client, args: &PolicyArgs) -> Result<ExitCode, Failure> {
    let (PolicyCommand::Get { path } | PolicyCommand::Set { path, .. } | PolicyCommand::Unset { path, .. }) =
        &args.command;
    let attr = client.stat(path).await?;
    let old = client.tiered_policy(attr.inode).await?;
    let pack_after =
        if let PolicyCommand::Set { values, .. } = args.command { values.pack_after } else { None };
    let new = match args.command {
        PolicyCommand::Get { .. } => None,
        _ if pack_after.is_some() && attr.inode != ROOT_INODE => {
            return Err(Failure::usage("--pack-after is for the whole cluster: leave out the path"));
        }
        _ if attr.kind != FileKind::Dir => return Err(no_directory(path)),
        PolicyCommand::Set { mut values, .. } => {
            if attr.inode == ROOT_INODE {
                values.write_rule =
                    values.write_rule.or(implied_quorum(client.map().layout, values.replicas));
            }
            check_one_site(
                values.replicas,
                values.one_site,
                client.sites().is_some() && attr.inode != ROOT_INODE,
            )?;
            Some(with(old, values)?)
        }
        PolicyCommand::Unset { names, .. }
            if attr.inode == ROOT_INODE && (names.replicas || names.write_rule) =>
        {
            return Err(Failure::usage(
                "/ cannot inherit replicas or a write rule: use `pohmelfs policy set`",
            ));
        }
        PolicyCommand::Unset { names, .. } => Some(without(old.own, names)),
    };
    let before = old.effective().policy.layout(client.map().layout);
    if let Some(new) = new {
        let operator = &mut Operator::of(global)?;
        if let PolicyCommand::Set { values, force: false, .. } = args.command
            && let Some(Erasure::On { class, .. }) = values.erasure
            && old.effective().policy.coding().is_none_or(|(had, _)| had != class)
            && let Some(reason) = refusal_of_code(operator, class).await?
        {
            return refuse(&reason, args.json);
        }
        let mut ordered = change_all(operator, attr.inode, client.map().layout, old, new).await?;
        let mut effect = effect(new.or(old.inherited));
        if let (Some(age), Ordered::Done | Ordered::Already) = (pack_after, &ordered) {
            let others = if matches!(ordered, Ordered::Done) { format!("; {effect}") } else { String::new() };
            effect = effect_of_packing(age) + &others;
            ordered = change_packing(operator, age, ordered).await?;
        }
        let told = tell(&ordered, &effect, args.json);
        if told.is_err() || matches!(ordered, Ordered::Refused(_)) {
            return told;
        }
    }
    let map = client.refresh_map().await?;
    let policy = client.tiered_policy(attr.inode).await?;
    if !(args.json && new.is_some()) {
        print(&render(policy, map.layout, packing(client).await?, args.json))?;
    }
    if let Some(warning) = quorum_warning(before, policy.effective().policy.layout(map.layout)) {
        text::complain(&warning);
    }
    if let Some(Erasure::On { class, .. }) = policy.effective().policy.erasure
        && let Some(Exposure { what, hint }) = exposure(&map, class)
    {
        text::complain(&format!("warning: {what}; {hint}"));
    }
    if new.is_some() && codes_less_safely(policy.effective().policy, map.layout) {
        warn_of_locks(&client.with_cred(Cred::root()), attr.inode).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Why the running servers cannot keep the shards of a code so that any one failure domain may be lost.
async fn refusal_of_code(operator: &mut Operator, class: StorageClass) -> Result<Option<String>, Failure> {
    let status = operator.look().await?;
    // With sites, the leader has a stricter rule, which nothing forces.
    if status.sites.is_some() {
        return Ok(None);
    }
    let keepers =
        status.data.iter().filter(|server| server.state.takes_blocks() && server.tier == Tier::Standard);
    let exposure = lasting_exposure(keepers.map(|server| &server.domain[..]), class);
    Ok(exposure.map(|Exposure { what, hint }| format!("{what}: {hint}. --force accepts that")))
}

/// True if cold files survive fewer lost servers than they did with their replicas.
fn codes_less_safely(policy: Policy, cluster: Layout) -> bool {
    let Some((class, CodingTime::AfterMs(_))) = policy.coding() else { return false };
    class.code().is_some_and(|code| code.parity_count + 1 < policy.layout(cluster).replica_count)
}

async fn warn_of_locks(client: &Client, dir: InodeId) -> Result<(), Failure> {
    if client.versioned_buckets(dir).await?.buckets.iter().any(|bucket| bucket.versioning.has_lock) {
        text::complain(
            "warning: locked versions of S3 objects keep their replicas, because this code survives fewer \
             lost servers; choose more parity shards, or code new versions with --code-on-write",
        );
    }
    Ok(())
}

/// The write rule of a cluster that leaves a single replica behind. Its rule of 1 was nobody's choice, so it
/// gets the rule of a new cluster with that many replicas.
fn implied_quorum(old: Layout, replicas: Option<u8>) -> Option<u8> {
    (old.replica_count == 1 && replicas? > 2).then_some(2)
}

/// A write rule that may have been chosen stays. With two replicas, 1 is usual: writes outlast one server.
fn quorum_warning(old: Layout, new: Layout) -> Option<String> {
    (new.replica_count > old.replica_count.max(2) && (old.durable_min, new.durable_min) == (1, 1)).then(|| {
        format!(
            "warning: the write rule is still 1, so a write can succeed with only one of its {} replicas; \
             raise it with `--write-rule 2`",
            new.replica_count
        )
    })
}

/// One replica in a directory that spans two sites must be asked for as an exception. The leader refuses it
/// for the whole cluster.
fn check_one_site(replicas: Option<u8>, is_accepted: bool, spans_sites: bool) -> Result<(), Failure> {
    match (replicas == Some(1), is_accepted) {
        (true, false) if spans_sites => Err(Failure::usage(
            "one replica would not survive the loss of a site: give at least 2, or accept that with --one-site",
        )),
        (false, true) => {
            Err(Failure::usage("--one-site needs --replicas 1: more replicas lie in both sites"))
        }
        _ => Ok(()),
    }
}

async fn packing(client: &Client) -> Result<PackingStatus, Failure> {
    let request = MetaRequest::Background(BackgroundRequest::Packing);
    match client.request(&request, ClientOptions::default().call_timeout).await? {
        MetaReply::Background(BackgroundReply::Packing(packing)) => Ok(packing),
        other => Err(Failure::new(format!("unexpected answer {other:?}"))),
    }
}

/// Follows the change of the other values, whose result is `first`: packing may need their replicas.
async fn change_packing(operator: &mut Operator, age: PackAfter, first: Ordered) -> Result<Ordered, Failure> {
    let second =
        operator.until_judged(&MetaRequest::Background(BackgroundRequest::SetPacking(age.0))).await?;
    Ok(match (first, second) {
        (Ordered::Done, Ordered::Refused(reason)) => {
            Ordered::Refused(format!("{reason}. The other values were changed"))
        }
        (first, Ordered::Already) => first,
        (_, second) => second,
    })
}

fn effect_of_packing(age: PackAfter) -> String {
    match age.0.map(time) {
        Some(age) => format!("small files move into blocks after {age}, and dumps then lack their contents"),
        None => "small files stay in the metadata, unless they are packed already".into(),
    }
}

/// What a new policy does to the files that exist, and when.
fn effect(of: StoragePolicy) -> String {
    let coding = match of.policy.coding() {
        _ if matches!(of.tier, Some(TierRule::Fast { .. })) => {
            "new files go to the fast tier, and existing ones follow".to_owned()
        }
        Some((_, CodingTime::OnWrite)) => {
            "new files are coded while they are written, and existing ones".to_owned()
        }
        Some((_, CodingTime::AfterMs(ms @ 1..))) => format!(
            "a file is coded once it has been unchanged for {}; other changes reach existing files",
            time(ms)
        ),
        _ => "existing files are converted".to_owned(),
    };
    format!("{coding} in the background: see `pohmelfs workers`")
}

fn no_directory(path: &Path) -> Failure {
    Failure::usage(format!("{} is not a directory: a file has the policy of its directory", path.display()))
}

fn with(old: StoragePolicyOf, mut values: Values) -> Result<StoragePolicy, Failure> {
    let before = old.effective();
    // Alone, `--cold-after` is for the erasure code if there is one.
    let is_only_fast = matches!(before.tier, Some(TierRule::Fast { .. })) && before.policy.coding().is_none();
    let is_implied = is_only_fast && values.cold_after.is_some() && values.erasure.is_none();
    let tier = match values.tier.or(is_implied.then_some(Tier::Fast)) {
        Some(Tier::Fast) if values.code_on_write => {
            return Err(Failure::usage(
                "files on the fast tier are not coded: use --cold-after in place of --code-on-write",
            ));
        }
        Some(Tier::Fast) => {
            let cold_ms = values.cold_after;
            values.cold_after =
                if matches!(values.erasure, Some(Erasure::On { .. })) { cold_ms } else { None };
            Some(TierRule::Fast { cold_ms })
        }
        Some(Tier::Standard) => Some(TierRule::Standard),
        None => old.own.tier,
    };
    Ok(StoragePolicy { policy: with_redundancy(old.without_tiers(), values)?, tier })
}

fn with_redundancy(old: PolicyOf, values: Values) -> Result<Policy, Failure> {
    let before = old.effective();
    let when =
        values.cold_after.map(CodingTime::AfterMs).or(values.code_on_write.then_some(CodingTime::OnWrite));
    let time = when.or(before.coding().map(|(_, time)| time)).unwrap_or(CodingTime::AfterMs(COLD_MS));
    let erasure = match values.erasure.or(when.and(before.erasure)) {
        Some(Erasure::On { class, .. }) => Some(Erasure::on(class, time)),
        _ if when.is_some() => {
            let flag = if values.code_on_write { "--code-on-write" } else { "--cold-after" };
            return Err(Failure::usage(format!(
                "{flag} needs an erasure code: add one, such as --erasure 4+2"
            )));
        }
        other => other,
    };
    let Values { replicas: replica_count, write_rule: durable_min, block_size: block_len, .. } = values;
    Ok(Policy { replica_count, durable_min, block_len, erasure }.or(old.own))
}

fn without(StoragePolicy { policy: own, tier }: StoragePolicy, names: Names) -> StoragePolicy {
    let keeps = |is_named: bool| !is_named && names != Names::default();
    let policy = Policy {
        replica_count: if keeps(names.replicas) { own.replica_count } else { None },
        durable_min: if keeps(names.write_rule) { own.durable_min } else { None },
        block_len: if keeps(names.block_size) { own.block_len } else { None },
        erasure: if keeps(names.erasure) { own.erasure } else { None },
    };
    let tier = if keeps(names.tier) { tier } else { None };
    StoragePolicy { policy, tier }
}

/// Changes the tier, and then the other values. If these are refused, the tier is taken back.
async fn change_all(
    operator: &mut Operator,
    dir: InodeId,
    cluster: Layout,
    old: StoragePolicyOf,
    new: StoragePolicy,
) -> Result<Ordered, Failure> {
    let class = new
        .or(old.inherited)
        .fast_class(cluster)
        .filter(|class| Some(*class) != old.effective().fast_class(cluster));
    if new.tier == old.own.tier && class.is_none() {
        return change(operator, dir, old.own.policy, new.policy).await;
    }
    let set = |rule, class| MetaRequest::SetTier(TierOrder { dir, rule, class });
    let first = operator.until_judged(&set(new.tier, class)).await?;
    if !matches!(first, Ordered::Done | Ordered::Already) {
        return Ok(first);
    }
    Ok(match change(operator, dir, old.own.policy, new.policy).await? {
        Ordered::Already => first,
        Ordered::Refused(reason) => {
            Ordered::Refused(match operator.until_judged(&set(old.own.tier, None)).await? {
                Ordered::Done | Ordered::Already => reason,
                _ => format!("{reason}. The tier was changed"),
            })
        }
        second => second,
    })
}

async fn change(operator: &mut Operator, dir: InodeId, old: Policy, new: Policy) -> Result<Ordered, Failure> {
    let order = |old, new| Order::Files(FilesOrder::Policy { dir, old, new });
    let Policy { replica_count, durable_min, .. } = new;
    // `check_one_site` has got the operator's consent.
    if dir != ROOT_INODE && replica_count == Some(1) && operator.look().await?.sites.is_some() {
        let exception = SitesRequest::Exception(FilesOrder::Policy { dir, old, new });
        return operator.until_judged(&MetaRequest::Sites(exception)).await;
    }
    if dir != ROOT_INODE || replica_count.or(durable_min).is_none() {
        return operator.order(order(old, new)).await;
    }
    // For the root directory, send two orders. The first order has all values except the number of replicas
    // and the write rule. The second order has these two values; it changes groups, but rewrites no file. If
    // the second order is refused, the first is taken back, which is cheap.
    let new = Policy { replica_count: None, durable_min: None, ..new };
    let first = operator.order(order(old, new)).await?;
    if !matches!(first, Ordered::Done | Ordered::Already) {
        return Ok(first);
    }
    match operator.order(Order::Policy { replica_count, durable_min }).await? {
        Ordered::Already => Ok(first),
        Ordered::Refused(reason) => Ok(Ordered::Refused(match operator.order(order(new, old)).await? {
            Ordered::Done | Ordered::Already => reason,
            _ => format!("{reason}. The other values were changed"),
        })),
        second => Ok(second),
    }
}

fn render(of: StoragePolicyOf, cluster: Layout, packing: PackingStatus, json: bool) -> String {
    let policy = of.without_tiers();
    let demotion_ms = of.effective().demotion_ms();
    let tier = Tier::fast_if(of.effective().fast_class(cluster).is_some());
    let Layout { replica_count, durable_min, block_len } = policy.effective().layout(cluster);
    let (erasure, cold_ms, in_words) = match policy.effective().coding() {
        None => (None, None, "off".to_owned()),
        Some((class, CodingTime::OnWrite)) => (Some(class), Some(0), format!("{class} on write")),
        Some((class, CodingTime::AfterMs(ms))) => {
            (Some(class), Some(ms), format!("{class} after {}", time(ms)))
        }
    };
    let given = |StoragePolicy { policy: p, tier }| {
        [
            p.replica_count.is_some(),
            p.durable_min.is_some(),
            p.block_len.is_some(),
            p.erasure.is_some(),
            tier.is_some(),
        ]
    };
    let from = [0, 1, 2, 3, 4].map(|index| match (given(of.own)[index], given(of.inherited)[index]) {
        (true, _) => "own",
        (_, true) => "inherited",
        _ => "cluster",
    });
    if json {
        let from = json!({
            "replicas": from[0],
            "write_rule": from[1],
            "block_size": from[2],
            "erasure": from[3],
            "tier": from[4],
        });
        let all = json!({
            "replicas": replica_count,
            "write_rule": durable_min,
            "block_size": block_len,
            "erasure": erasure.map(|class| class.to_string()),
            "cold_after_ms": cold_ms,
            "code_on_write": policy.effective().code_on_write().is_some(),
            "tier": tier,
            "tier_cold_after_ms": demotion_ms,
            "pack_after_ms": packing.after_ms,
            "pack_pending": packing.is_pending,
            "from": from,
        });
        return all.to_string() + "\n";
    }
    let lines = [
        ("replicas", replica_count.to_string()),
        ("write rule", durable_min.to_string()),
        ("block size", text::size(block_len.into(), false)),
        ("erasure", in_words),
        ("tier", demotion_ms.map_or_else(|| tier.to_string(), |ms| format!("{tier} for {}", time(ms)))),
        ("packing", packing.after_ms.map_or_else(|| "off".to_owned(), |ms| format!("after {}", time(ms)))),
    ];
    let from = from.into_iter().chain(["cluster"]);
    lines.iter().zip(from).map(|((name, value), from)| format!("{name:<11} {value:<15} {from}\n")).collect()
}

/// A time in the largest unit that expresses it exactly.
fn time(ms: u64) -> String {
    let units = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    let (len, unit) = units.into_iter().find(|(len, _)| ms.is_multiple_of(*len)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_replicas_warn_of_a_write_rule_that_stays_at_one() {
        let layout = |(replica_count, durable_min)| Layout { replica_count, durable_min, block_len: 1 };
        for (old, new, warns) in [((1, 1), (3, 1), true), ((1, 1), (3, 2), false), ((3, 1), (3, 1), false)] {
            assert_eq!(quorum_warning(layout(old), layout(new)).is_some(), warns, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn the_write_rule_rises_again_with_the_replicas_that_have_lowered_it() {
        let from = |replica_count| Layout { replica_count, durable_min: 1, block_len: 1 };
        assert_eq!([2, 3, 5].map(|count| implied_quorum(from(1), Some(count))), [None, Some(2), Some(2)]);
        assert_eq!([implied_quorum(from(1), None), implied_quorum(from(3), Some(4))], [None, None]);
    }

    #[test]
    fn one_replica_in_two_sites_must_be_a_stated_exception() {
        assert!(
            check_one_site(Some(1), false, true).is_err() && check_one_site(Some(2), true, true).is_err()
        );
        assert!(check_one_site(Some(1), true, true).is_ok() && check_one_site(Some(1), false, false).is_ok());
    }

    #[test]
    fn a_late_code_with_few_parity_shards_is_less_safe_than_replicas() {
        let cluster = Layout { replica_count: 3, durable_min: 2, block_len: 1 };
        let late = CodingTime::AfterMs(1);
        for (parity_count, time, expected) in
            [(1, late, true), (2, late, false), (1, CodingTime::OnWrite, false)]
        {
            let erasure = StorageClass::coded(2, parity_count).map(|class| Erasure::on(class, time));
            assert_eq!(codes_less_safely(Policy { erasure, ..Policy::default() }, cluster), expected);
        }
    }
}
