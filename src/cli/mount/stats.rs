//! `pohmelfs stats DIR`: what a mount does, as text, JSON or Prometheus metrics.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::super::Failure;
use super::super::text;
use crate::cli::status::terminal_width;
use crate::cli::wrap::wrap;
use crate::mount::status::{self, MountStatus};
use crate::mount::{caches, table};
use crate::net::Exposition;

/// Time between two updates with `--watch`.
const WATCH_PERIOD: Duration = Duration::from_secs(2);

/// Show what a mount does: operations, latencies, caches, transport.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:\n  pohmelfs stats /mnt/pohmelfs\n  pohmelfs stats --watch /mnt/pohmelfs")]
pub(crate) struct StatsArgs {
    /// The directory of the mount, or any path in it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print one JSON document
    #[arg(long, conflicts_with_all = ["prometheus", "watch"])]
    json: bool,
    /// Print Prometheus metrics
    #[arg(long, conflicts_with = "watch")]
    prometheus: bool,
    /// Repeat every two seconds, with current rates
    #[arg(long)]
    watch: bool,
}

/// Runs `pohmelfs stats`.
pub(crate) async fn run(args: &StatsArgs) -> Result<ExitCode, Failure> {
    let Some(mounted) = table::find(&args.dir) else {
        return Err(Failure::new(format!(
            "{} is not in a mount of pohmelfs: `mount -t fuse.pohmelfs` lists all mounts",
            args.dir.display()
        )));
    };
    let mut before: Option<MountStatus> = None;
    loop {
        let now = status::ask(&mounted).await.map_err(Failure::new)?;
        let text = match args {
            StatsArgs { json: true, .. } => serde_json::to_string_pretty(&now).map_err(Failure::new)? + "\n",
            StatsArgs { prometheus: true, .. } => prometheus(&now) + &fence_metric(&now),
            _ => fence_lines(&now) + &limit_line(&now) + &people(&now, before.as_ref()),
        };
        text::print(&if args.watch { format!("\x1b[H\x1b[2J{text}") } else { text })?;
        if !args.watch {
            return Ok(ExitCode::SUCCESS);
        }
        before = Some(now);
        text::pause(WATCH_PERIOD).await?;
    }
}

fn fence_lines(s: &MountStatus) -> String {
    let mut out = String::new();
    for fence in &s.fences {
        // Writing to a string does not fail.
        let _ = writeln!(out, "fenced: a lock on inode {} is lost: end {}", fence.inode.0, fence.holders());
    }
    if out.is_empty() { out } else { wrap(&out, terminal_width()) }
}

fn limit_line(s: &MountStatus) -> String {
    let rates = text::rates(s.limit_bytes_per_second, s.limit_requests_per_second);
    if rates.is_empty() { rates } else { format!("limited: the key of this mount may use {rates}\n") }
}

fn fence_metric(s: &MountStatus) -> String {
    let mut out = Exposition::default();
    out.family("pohmelfs_mount_fences", "gauge", "Lost locks whose holders are fenced.");
    out.sample("", &[("dir", &s.dir)], s.fences.len());
    out.into_text()
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

fn people(s: &MountStatus, before: Option<&MountStatus>) -> String {
    let mut out = String::new();
    // Writing to a string does not fail.
    let _ = writeln!(
        out,
        "{} of {}, mounted {} s ago by process {}",
        if s.dirs.is_empty() { s.dir.clone() } else { s.dirs.join(", ") },
        s.cluster.join(","),
        s.uptime_s,
        s.pid
    );
    let _ = writeln!(
        out,
        "transport {}, requests up to {} KiB, {} in flight, {} interrupted, session {}",
        s.transport,
        s.io_len_max >> 10,
        s.in_flight,
        s.interrupts,
        s.session
    );
    let limit = s.settings.get(caches::MEMORY_LIMIT).and_then(|text| text.parse().ok());
    let _ = writeln!(
        out,
        "open: {} files, {} directories; dirty {}, cached {}{} ({} hits, {} misses); memory limit {}, resident {}",
        s.open_files,
        s.open_dirs,
        mib(s.dirty_bytes),
        mib(s.cache_bytes),
        limit.map(|len| format!(" of {}", mib(len))).unwrap_or_default(),
        s.cache_hits,
        s.cache_misses,
        mib(s.memory_max),
        mib(s.resident_bytes)
    );
    let _ = writeln!(
        out,
        "names and attributes: {} leases, {} kept, {} queries answered from the cache, {} sent to servers, {} recalls",
        s.leases,
        mib(s.record_bytes),
        s.record_hits,
        s.record_misses,
        s.record_recalls
    );
    let _ = writeln!(out, "writing: {} files claimed, {} recalls", s.claims, s.claim_recalls);
    let _ = writeln!(out, "write-back: {}", write_back_line(s));
    let rows = s.ops.iter().map(|op| {
        let old = before.and_then(|b| b.ops.iter().find(|o| o.name == op.name));
        let rate = match before {
            Some(_) => (op.count - old.map_or(0, |o| o.count.min(op.count))) / WATCH_PERIOD.as_secs().max(1),
            None => op.count / s.uptime_s.max(1),
        };
        [
            op.name.clone(),
            op.count.to_string(),
            rate.to_string(),
            op.errors.to_string(),
            (op.total_us / op.count.max(1)).to_string(),
            op.p50_us.to_string(),
            op.p99_us.to_string(),
        ]
    });
    let header = ["operation", "count", "1/s", "errors", "mean us", "p50 us <", "p99 us <"];
    wrap(&out, terminal_width()) + &text::figures(header, rows)
}

fn metrics_of_ops(out: &mut Exposition, s: &MountStatus) {
    let seconds = |us: u64| format!("{}.{:06}", us / 1_000_000, us % 1_000_000);
    let dir = ("dir", s.dir.as_str());
    let mut counter = |name: &str, help: &str, value: &dyn Fn(&status::OpStatus) -> String| {
        out.family(name, "counter", help);
        s.ops.iter().for_each(|op| out.sample("", &[dir, ("op", &op.name)], value(op)));
    };
    counter("pohmelfs_mount_ops_total", "Answered operations.", &|op| op.count.to_string());
    counter("pohmelfs_mount_op_errors_total", "Operations answered with an errno.", &|op| {
        op.errors.to_string()
    });
    counter("pohmelfs_mount_op_seconds_total", "Time from request to answer.", &|op| seconds(op.total_us));
    let help = "Time from request to answer; quantiles are upper bounds, to a power of two.";
    out.family("pohmelfs_mount_op_latency_seconds", "summary", help);
    for op in &s.ops {
        let name = ("op", op.name.as_str());
        out.sample("", &[dir, name, ("quantile", "0.5")], seconds(op.p50_us));
        out.sample("", &[dir, name, ("quantile", "0.99")], seconds(op.p99_us));
        out.sample("_sum", &[dir, name], seconds(op.total_us));
        out.sample("_count", &[dir, name], op.count);
    }
}

fn prometheus(s: &MountStatus) -> String {
    let mut out = Exposition::default();
    metrics_of_ops(&mut out, s);
    out.family("pohmelfs_mount_info", "gauge", "Transport and version.");
    out.sample("", &[("dir", &s.dir), ("transport", &s.transport), ("version", &s.version)], 1);
    for (name, kind, help, value) in [
        ("uptime_seconds", "gauge", "Seconds since the filesystem was mounted.", s.uptime_s),
        ("in_flight", "gauge", "Requests in progress.", s.in_flight),
        ("interrupts_total", "counter", "Calls interrupted by a signal.", s.interrupts),
        (
            "lock_waits_refused_total",
            "counter",
            "Waits for locks that were refused because too many calls were waiting.",
            s.lock_waits_refused,
        ),
        ("open_files", "gauge", "Open files.", s.open_files),
        ("open_dirs", "gauge", "Open directories.", s.open_dirs),
        ("dirty_bytes", "gauge", "Written bytes that are not being uploaded yet.", s.dirty_bytes),
        ("cache_bytes", "gauge", "Bytes cached for later reads.", s.cache_bytes),
        ("cache_hits_total", "counter", "Sectors read from the cache.", s.cache_hits),
        ("cache_misses_total", "counter", "Sectors not in the cache.", s.cache_misses),
        ("leases", "gauge", "Files and directories on which the mount has a lease.", s.leases),
        ("record_bytes", "gauge", "Bytes of names and attributes kept under leases.", s.record_bytes),
        ("record_hits_total", "counter", "Queries answered from leased records.", s.record_hits),
        ("record_misses_total", "counter", "Queries sent to the metadata leader.", s.record_misses),
        (
            "record_recalls_total",
            "counter",
            "Leases recalled because another client was about to change the inode.",
            s.record_recalls,
        ),
        ("claims", "gauge", "Files that the mount has claimed for writing.", s.claims),
        ("claim_recalls_total", "counter", "Claimed files that another client needed.", s.claim_recalls),
        ("memory_max_bytes", "gauge", "Limit for buffers of file data.", s.memory_max),
        ("resident_bytes", "gauge", "Memory of the process.", s.resident_bytes),
    ]
    .into_iter()
    .chain(write_back_metrics(s))
    {
        out.family(&format!("pohmelfs_mount_{name}"), kind, help);
        out.sample("", &[("dir", &s.dir)], value);
    }
    out.into_text()
}

/// Name, kind, help and value of each metric of the write-back mode.
fn write_back_metrics(s: &MountStatus) -> [(&'static str, &'static str, &'static str, u64); 7] {
    [
        ("owned_inodes", "gauge", "Files and directories that are delegated to the mount.", s.owned_inodes),
        (
            "owned_recalls_total",
            "counter",
            "Delegated inodes that the cluster has recalled.",
            s.owned_recalls,
        ),
        (
            "logged_changes_total",
            "counter",
            "Changes that returned before they were durable.",
            s.logged_changes,
        ),
        ("batches_total", "counter", "Batches of changes that were written back.", s.batches),
        ("unsent_changes", "gauge", "Changes that are not durable yet.", s.unsent_changes),
        ("unsent_bytes", "gauge", "Bytes of the changes that are not durable yet.", s.unsent_bytes),
        ("lost_changes_total", "counter", "Changes that could not be written back.", s.lost_changes),
    ]
}

fn write_back_line(s: &MountStatus) -> String {
    if s.settings.get("writeback").is_none_or(|is_on| is_on != "yes") {
        return if s.lost_changes == 0 { "off".into() } else { format!("off, {} lost", s.lost_changes) };
    }
    format!(
        "{} inodes owned, {} recalls, {} changes in {} batches, {} not durable yet ({}), {} lost",
        s.owned_inodes,
        s.owned_recalls,
        s.logged_changes,
        s.batches,
        s.unsent_changes,
        mib(s.unsent_bytes),
        s.lost_changes
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_labels_and_values() {
        let op =
            status::OpStatus { name: "read".into(), count: 3, total_us: 1_500_000, ..Default::default() };
        let s = MountStatus { dir: "/a\"b".into(), ops: vec![op], ..MountStatus::default() };
        let text = prometheus(&s);
        assert!(text.contains("pohmelfs_mount_ops_total{dir=\"/a\\\"b\",op=\"read\"} 3\n"), "{text}");
        assert!(text.contains("pohmelfs_mount_op_seconds_total{dir=\"/a\\\"b\",op=\"read\"} 1.500000\n"));
        assert!(people(&s, None).contains("read"));
    }

    /// Every metric with quantiles has the type `summary`, with a sum and a count. The Prometheus format
    /// reserves the label `quantile` for summaries, and strict readers refuse that label in a gauge.
    #[test]
    fn quantiles_belong_to_summaries() {
        let op =
            status::OpStatus { name: "read".into(), count: 3, total_us: 1_500_000, ..Default::default() };
        let text = prometheus(&MountStatus { dir: "/a".into(), ops: vec![op], ..MountStatus::default() });
        let names = text.lines().filter(|line| line.contains("quantile=")).map(|line| line.split('{').next());
        for name in names.flatten() {
            assert!(text.contains(&format!("# TYPE {name} summary\n")), "{name}: {text}");
            for row in ["_sum{dir=\"/a\",op=\"read\"} 1.500000", "_count{dir=\"/a\",op=\"read\"} 3"] {
                assert!(text.contains(&format!("\n{name}{row}\n")), "{row}: {text}");
            }
        }
    }
}
