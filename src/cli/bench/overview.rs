//! `pohmelfs bench` without a subcommand: disks, links, the main loads, and what bounds each load.
//!
//! Holds: if a load fails, what was measured before is still printed.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::future::{LocalBoxFuture, try_join_all};
use serde::Serialize;

use super::super::{Failure, Global, progress, status, text};
use super::bounds::{self, Utilization, Waits};
use super::data::{self, Noise, Nowhere};
use super::hardware::{Disk, Hardware, MeasuredLink};
use super::meta;
use super::samples::{ResultLine, Samples};
use crate::client::{Client, ClientError, OpenOptions, PutOptions};
use crate::runtime;
use crate::wire::status::ClusterStatus;

/// The length of small reads and writes.
const SMALL_LEN: usize = 4096;
/// The number of names that each caller looks up.
const NAMES_EACH: u64 = 8;

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(super) struct OverviewArgs {
    /// Duration of each load: seconds, or a time such as 500ms (default: 3)
    #[arg(long, value_parser = meta::length)]
    seconds: Option<Duration>,
    /// Size of the large file (default: 1G, or a tenth of the free space if that is less)
    #[arg(long, value_parser = data::size)]
    size: Option<u64>,
    /// Directory of the cluster in which the temporary files are made (default: /)
    #[arg(long, value_name = "PATH")]
    dir: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    hardware: Hardware,
    rows: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    line: ResultLine,
    bytes_per_second: Option<f64>,
    bound: &'static str,
    evidence: String,
    usage: Vec<Utilization>,
}

pub(super) async fn run(global: &Global, args: &OverviewArgs) -> Result<(), Failure> {
    let key = global.key()?;
    let status = status::ask(&status::channels(&global.servers()?, key.as_ref())).await?;
    let client = Box::pin(super::connect(global, "pohmelfs bench")).await?;
    let parent = args.dir.as_deref().unwrap_or("/");
    if let Err(error) = client.stat(format!("{}/", parent.trim_end_matches('/'))).await
        && error.fs().is_some()
    {
        client.close().await;
        return Err(Failure::new(format!(
            "{error}; --dir takes a directory of the cluster, not a path on a mount"
        )));
    }
    let map = client.map();
    let hardware =
        progress::waiting("disks and links", Box::pin(Hardware::measure(&map, key.as_ref()))).await;
    let report = Report { hardware, rows: Vec::new() };
    let time = args.seconds.unwrap_or(Duration::from_secs(3));
    let mut run = Run { client: client.clone(), status, time, report };
    let outcome = Box::pin(super::in_own_directory(&client, parent, async |dir| {
        Box::pin(run.large_file(&dir, args.size)).await?;
        Box::pin(run.synced_writes(&dir)).await?;
        Box::pin(run.names(&dir)).await
    }))
    .await;
    client.close().await;
    outcome.and(show(&run.report, args.json))
}

struct Run {
    client: Client,
    status: ClusterStatus,
    time: Duration,
    report: Report,
}

/// What is known about a load beforehand.
#[derive(Clone, Copy)]
enum Shape {
    /// So many callers repeat a call for the time of the run.
    Calls(usize, Option<Waits>),
    /// One call sends and receives so many bytes.
    Stream([u64; 2]),
}

impl Run {
    async fn large_file(&mut self, dir: &str, size: Option<u64>) -> Result<(), ClientError> {
        let client = &self.client.clone();
        let path = &format!("{dir}/large");
        let inode = client.stat(dir).await?.inode;
        let mut totals = client.statfs().await?;
        client.narrow_to_quotas(inode, &mut totals, &mut None).await?;
        let room = totals.free / 10;
        let size = size.unwrap_or(room.clamp(1 << 20, 1 << 30));
        if size > room {
            let note = "the large file: it would take over a tenth of the free space; give a smaller --size";
            self.report.hardware.notes.insert(note.into());
            return Ok(());
        }
        let put = once(Box::pin(client.put(Noise::new(0, size), path, PutOptions::default())));
        self.row("put", Shape::Stream([size, 0]), Box::pin(put)).await?;
        let get = once(Box::pin(client.get(path, Nowhere)));
        self.row("get", Shape::Stream([0, size]), Box::pin(get)).await?;
        let file = client.open(path, OpenOptions::reading()).await?;
        let offset = || runtime::random_below(size) & !(SMALL_LEN as u64 - 1);
        let reads = meta::repeat(self.time, |_| Box::pin(file.read_at(offset(), SMALL_LEN)));
        let servers = self.status.data.iter().filter(|server| server.answers());
        let waits = Waits::nearest(&self.report.hardware, servers.map(|server| server.address.as_str()));
        self.row("random read", Shape::Calls(1, waits), Box::pin(reads)).await?;
        file.close().await
    }

    async fn synced_writes(&mut self, dir: &str) -> Result<(), ClientError> {
        let client = &self.client.clone();
        let time = self.time;
        let page = &Bytes::from(vec![1_u8; SMALL_LEN]);
        let table = client.open(format!("{dir}/table"), OpenOptions::writing()).await?;
        table.mark_as_scratch();
        let file = &table;
        let writes = meta::repeat(time, |number| {
            Box::pin(async move {
                file.write_at(number % 16 * SMALL_LEN as u64, page.clone()).await?;
                file.sync().await
            })
        });
        self.row("synced write", self.commits(1, 1), Box::pin(writes)).await?;
        table.close().await?;
        for callers in [1, 16] {
            let each = (0..callers).map(|caller| async move {
                let own = &format!("{dir}/small-{callers}-{caller}");
                client.mkdir(own, 0o700).await?;
                meta::repeat(time, |number| {
                    Box::pin(async move {
                        let options = OpenOptions { create_new: true, ..OpenOptions::writing() };
                        let file = client.open(format!("{own}/{number}"), options).await?;
                        file.mark_as_scratch();
                        file.write_at(0, page.clone()).await?;
                        file.sync().await?;
                        file.close().await
                    })
                })
                .await
            });
            let all = async { try_join_all(each).await.map(Samples::merged) };
            self.row("synced file", self.commits(callers, 2), Box::pin(all)).await?;
        }
        Ok(())
    }

    async fn names(&mut self, dir: &str) -> Result<(), ClientError> {
        self.client.pause_caching(Duration::MAX);
        let clients = [self.client.clone()];
        let time = self.time;
        let servers = self.status.meta.iter().filter(|server| server.reachable);
        let waits = Waits::nearest(&self.report.hardware, servers.map(|server| server.address.as_str()));
        for callers in [1, 64] {
            let places = meta::places(&clients, &format!("{dir}/names-{callers}"), callers, false).await?;
            meta::fill(&places, NAMES_EACH, &indicatif::ProgressBar::hidden()).await?;
            let all = meta::together(places.into_iter().map(|place| meta::lookups(place, NAMES_EACH, time)));
            self.row("lookup", Shape::Calls(callers, waits), Box::pin(all)).await?;
        }
        for callers in [1, 64] {
            let places = meta::places(&clients, &format!("{dir}/{callers}"), callers, false).await?;
            let all = meta::together(places.into_iter().map(|place| meta::creates(place, time)));
            self.row("create", self.commits(callers, 1), Box::pin(all)).await?;
        }
        Ok(())
    }

    fn commits(&self, callers: usize, count: u64) -> Shape {
        Shape::Calls(callers, Waits::commits(&self.report.hardware, &self.status, count))
    }

    /// Runs a load between two readings of the counters.
    async fn row(
        &mut self,
        what: &'static str,
        shape: Shape,
        load: LocalBoxFuture<'_, Result<Samples, ClientError>>,
    ) -> Result<(), ClientError> {
        let hardware = &mut self.report.hardware;
        let asked = runtime::now();
        let before = hardware.counters(&self.client).await;
        let began = runtime::now();
        let samples = progress::waiting(what, load).await?;
        let took = began.elapsed();
        let between = asked.elapsed();
        let after = hardware.counters(&self.client).await;
        let (line, waits, moved) = match shape {
            Shape::Calls(callers, waits) => (samples.line(what, callers, self.time), waits, None),
            Shape::Stream(moved) => (samples.line(what, 1, took), None, Some(moved)),
        };
        let usage =
            bounds::usage(hardware, [&before, &after], moved.unwrap_or_default(), between.as_secs_f64());
        let (bound, evidence) = bounds::judge(&usage, waits, line.p50_ms);
        let bytes_per_second = moved.map(|[sent, received]| (sent + received) as f64 / line.seconds);
        self.report.rows.push(Row { line, bytes_per_second, bound, evidence, usage });
        Ok(())
    }
}

async fn once<T>(call: impl Future<Output = Result<T, ClientError>>) -> Result<Samples, ClientError> {
    let from = runtime::now();
    let mut samples = Samples::default();
    call.await?;
    samples.push(from.elapsed());
    Ok(samples)
}

fn show(report: &Report, json: bool) -> Result<(), Failure> {
    if json {
        return text::print(&(serde_json::to_string_pretty(report).map_err(Failure::new)? + "\n"));
    }
    let Report { hardware, rows } = report;
    let ms = |micros: u64| format!("{:.2}", micros as f64 / 1e3);
    let mb = |rate: u64| format!("{:.1}", rate as f64 / 1e6);
    let disks = hardware.disks.iter().map(|Disk { server, path, flushes, .. }| {
        [format!("{server}: {path}"), ms(flushes.median_micros), ms(flushes.max_micros)]
    });
    let links = hardware.links.iter().map(|MeasuredLink { from, to, speed }| {
        [format!("{from} to {to}"), ms(speed.round_trip_micros), mb(speed.send_rate), mb(speed.receive_rate)]
    });
    let loads = rows.iter().map(|Row { line, bytes_per_second, bound, .. }| {
        let rate = bytes_per_second
            .map_or_else(|| format!("{:.0}/s", line.rate), |rate| format!("{:.1} MB/s", rate / 1e6));
        let [p50, p99] = [line.p50_ms, line.p99_ms].map(|time| format!("{time:.2}"));
        [line.what.to_owned(), line.callers.to_string(), rate, p50, p99, (*bound).to_owned()]
    });
    let tables = [
        (disks.len(), text::figures(["DISK", "FLUSH P50 MS", "MAX MS"], disks)),
        (links.len(), text::figures(["LINK", "ROUND TRIP MS", "MB/S THERE", "MB/S BACK"], links)),
        (loads.len(), text::figures(["LOAD", "CALLERS", "RATE", "P50 MS", "P99 MS", "BOUND"], loads)),
    ];
    let mut lines: Vec<String> =
        tables.into_iter().filter(|(count, _)| *count > 0).map(|(_, table)| table).collect();
    lines
        .extend(rows.iter().map(|row| format!("{} ({}): {}", row.line.what, row.line.callers, row.evidence)));
    lines.extend(hardware.notes.iter().map(|note| format!("Not measured: {note}")));
    text::print(&(lines.join("\n") + "\n"))
}
