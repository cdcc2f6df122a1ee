//! `pohmelfs top`: shows the activity of each client and server, live.
//!
//! Holds: a frame (the lines of one update) fits the terminal; a pipe gets plain frames, one after the other;
//! no old figures stay on the screen when the cluster stops answering. The command sets no mode of the
//! terminal, so any signal may end it.

mod consumers;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use comfy_table::Cell;
use console::{Term, truncate_str};
use indicatif::HumanBytes;

use self::consumers::Section;
use super::status::{self, known};
use super::{Failure, Global, text};
use crate::net::Channel;
use crate::types::NodeAddress;
use crate::wire::health::Severity;
use crate::wire::message::{MetaRequest, Topic};
use crate::wire::status::{Activity, ClusterStatus};
use crate::wire::traffic::{ClientStatus, Latency, Rates};

/// The headings of the rates, padded to the widest figures, so that the columns stay in place between
/// updates.
const RATES: [&str; 4] = ["queries/s", "updates/s", "    read/s", "   write/s"];
/// The maximum width of a client's figures, in columns. The client's name gets the rest of the line.
const FIGURES_WIDTH: usize = 52;
/// The minimum width of a name, in columns, however narrow the terminal is.
const NAME_WIDTH_MIN: usize = 20;
/// The tables of servers and disks are each shown only if at least this many lines remain for clients.
const CLIENT_LINES_MIN: usize = 5;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Written bytes count once for each replica. Hits in a client's caches are not counted.
With an admin's key, a last table names the busiest users, programs and access keys.

Examples:
  pohmelfs top                          until Ctrl-C
  pohmelfs top --sort write --every 5
  pohmelfs top -n 1 --json | jq -r '.clients[0].name'")]
pub(super) struct TopArgs {
    /// Refresh interval in seconds
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = pause)]
    every: Duration,
    /// Exit after this many updates
    #[arg(short = 'n', long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Sort the clients by this column; default: the busiest first
    #[arg(long, ignore_case = true, value_name = "COLUMN")]
    sort: Option<Column>,
    /// Print each update as one line of JSON, as `GET /activity` and `GET /consumers` do
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Column {
    Client,
    Age,
    Queries,
    Updates,
    Read,
    Write,
}

fn pause(given: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=Duration::from_hours(1);
    Some(text::seconds(given)?).filter(|t| range.contains(t)).ok_or_else(|| "give 0.1 to 3600 seconds".into())
}

pub(super) async fn run(global: &Global, args: &TopArgs) -> Result<ExitCode, Failure> {
    let servers = global.servers()?;
    let key = global.key()?;
    let channels = status::channels(&servers, key.as_ref());
    let can_redraw = !args.json && args.count != Some(1) && !std::env::var("TERM").is_ok_and(|t| t == "dumb");
    for round in 1.. {
        let is_last = args.count == Some(round);
        let answer = ask(&channels, args.sort).await;
        let mut section =
            if answer.is_ok() { Section::ask(&channels, key.as_ref()).await } else { Section::default() };
        if !args.json {
            section.find_sessions(&channels).await;
        }
        let size = Term::stdout().size_checked();
        let screen = if can_redraw { size } else { None };
        match (answer, screen) {
            (Err(failure), _) if round == 1 || is_last => return Err(failure),
            (Err(failure), None) => text::complain(&failure.message),
            (Err(failure), Some(_)) => {
                let why = text::shown(failure.message.as_bytes());
                text::print(&format!("\x1b[H\x1b[J{why}\nasking again; Ctrl-C ends\n"))?;
            }
            (Ok((_, activity)), _) if args.json => {
                text::print(&section.json_with(&activity)?)?;
            }
            (Ok((cluster, activity)), Some((height, width))) => {
                let rest = |height| frame(&cluster, &activity, Some(width), height);
                text::print(&redraw(&section.below(rest, Some(width), height.into()), round == 1))?;
            }
            (Ok((cluster, activity)), None) => {
                let width = size.map(|(_, width)| width);
                let lines =
                    section.below(|height| frame(&cluster, &activity, width, height), width, usize::MAX);
                text::print(&(lines.join("\n") + if is_last { "\n" } else { "\n\n" }))?;
            }
        }
        if is_last {
            break;
        }
        text::pause(args.every).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes over the last frame line by line, because clearing the screen each time would flicker.
fn redraw(lines: &[String], is_first: bool) -> String {
    let lines: String = lines.iter().map(|line| format!("\x1b[K{line}\n")).collect();
    format!("{}\x1b[H{lines}\x1b[J", if is_first { "\x1b[2J" } else { "" })
}

async fn ask(
    channels: &[(NodeAddress, Channel)],
    order: Option<Column>,
) -> Result<(ClusterStatus, Activity), Failure> {
    let first = status::report::<Activity>(channels, MetaRequest::Show(Topic::Activity));
    let (cluster, activity) = futures::join!(status::ask(channels), first);
    let cluster = cluster?;
    let mut report = activity?;
    if let Some(column) = order {
        report.clients.sort_by(|a, b| match column {
            Column::Client => a.name.cmp(&b.name),
            Column::Age => a.since.cmp(&b.since),
            Column::Queries => b.rates.queries.total_cmp(&a.rates.queries),
            Column::Updates => b.rates.updates.total_cmp(&a.rates.updates),
            Column::Read => b.rates.read_bytes.total_cmp(&a.rates.read_bytes),
            Column::Write => b.rates.write_bytes.total_cmp(&a.rates.write_bytes),
        });
    }
    Ok((cluster, report))
}

/// The lines of one update. The last line of the terminal stays free for the cursor.
fn frame(cluster: &ClusterStatus, activity: &Activity, width: Option<u16>, height: usize) -> Vec<String> {
    let mut lines = summary(cluster, activity);
    // Four lines are needed besides the clients: an empty line, the header, a note, and the cursor's line.
    let room = |used: usize| height.saturating_sub(used + 4);
    for section in [server_table(activity), disk_table(activity)] {
        if room(lines.len() + section.len()) >= CLIENT_LINES_MIN {
            lines.extend(section);
        }
    }
    let shown = &activity.clients[..activity.clients.len().min(room(lines.len()))];
    let width = width.map_or(usize::MAX, usize::from);
    lines.extend(client_table(shown, activity.at, width));
    match activity.clients.len() - shown.len() {
        0 if activity.more => lines.push(" (the servers list only their busiest clients)".into()),
        0 if shown.is_empty() => lines.push(" (no client is connected)".into()),
        0 => {}
        hidden => lines.push(format!(" ({hidden} more: `pohmelfs top -n 1` lists them)")),
    }
    lines.truncate(height.saturating_sub(1));
    lines.iter().map(|line| cut(line, width)).collect()
}

fn summary(cluster: &ClusterStatus, activity: &Activity) -> Vec<String> {
    let connected = activity.clients.iter().filter(|client| client.connection_count > 0).count();
    let used = HumanBytes(cluster.totals.used);
    let free = HumanBytes(cluster.totals.free);
    let more = if activity.more { "+" } else { "" };
    let mut lines =
        vec![format!("health {}   clients {connected}{more}   used {used}, free {free}", cluster.health)];
    if let Some(worst) = cluster.findings.first().filter(|finding| finding.severity != Severity::Note) {
        lines.push(text::shown(format!("  {} [{}]", worst.what, worst.code_word()).as_bytes()));
    }
    let latency = activity.latency;
    let times = [latency.query, latency.update, latency.read, latency.write].map(millis);
    let rows = [("per second", figures(Some(activity.rates))), ("99 % within", times)];
    let rows = rows.into_iter().map(|(name, cells)| [Cell::new(name)].into_iter().chain(cells).collect());
    lines.extend(table(&["cluster", "  queries", "  updates", "      read", "     write"], rows));
    lines
}

/// The latency of a server is that of its slowest kind of request.
fn server_table(report: &Activity) -> Vec<String> {
    let rows = report.servers.iter().map(|server| {
        let name = text::shown(server.name.as_bytes());
        let Latency { query, update, read, write } =
            report.latency_of(server).map(|latency| latency.requests).unwrap_or_default();
        let slowest = millis(query.max(update).max(read).max(write));
        [Cell::new(name)].into_iter().chain(figures(server.rates)).chain([slowest]).collect()
    });
    table(&[&["server     "], &RATES[..], &["99 % within"]].concat(), rows)
}

/// No lines if no server tells the latency of a disk.
fn disk_table(report: &Activity) -> Vec<String> {
    let mut rows: Vec<Vec<Cell>> = Vec::new();
    for server in &report.servers {
        for disk in report.latency_of(server).into_iter().flat_map(|latency| &latency.disks) {
            let name = text::shown(format!("{} {}", server.name, disk.path).as_bytes());
            let times = [disk.read, disk.write, disk.short_wait.max(disk.bulk_wait)].map(millis);
            rows.push([Cell::new(name)].into_iter().chain(times).collect());
        }
    }
    if rows.is_empty() {
        return Vec::new();
    }
    table(&["disk", "short read", "short write", "      wait"], rows.into_iter())
}

fn millis(micros: Option<u64>) -> Cell {
    known(micros.map(|micros| format!("{:.2} ms", micros as f64 / 1000.0)))
}

fn client_table(clients: &[ClientStatus], now: i64, width: usize) -> Vec<String> {
    let name_width = width.saturating_sub(FIGURES_WIDTH + 2).max(NAME_WIDTH_MIN);
    let rows = clients.iter().map(|client| {
        let name = cut(&text::shown(client.name.as_bytes()), name_width);
        let age =
            if client.connection_count == 0 { "left".into() } else { age(now.saturating_sub(client.since)) };
        [Cell::new(name), known(Some(age))].into_iter().chain(figures(Some(client.rates))).collect()
    });
    table(&[&["client", " age"], &RATES[..]].concat(), rows)
}

/// An empty line, and the lines of a table.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<Cell>>) -> Vec<String> {
    [""].into_iter().chain(status::table(header, rows, &[], None).lines()).map(str::to_owned).collect()
}

fn cut(line: &str, width: usize) -> String {
    truncate_str(line, width, "…").into_owned()
}

/// The cells of four rates; `-` for a server that does not answer.
fn figures(rates: Option<Rates>) -> [Cell; 4] {
    #[expect(clippy::cast_possible_truncation, reason = "fractions of a byte do not matter")]
    let bytes = |rate: f32| match HumanBytes(rate as u64).to_string() {
        // A value such as `1023.00 KiB` is too wide for the column, so its decimals are cut out.
        text if text.len() > RATES[2].len() => text[..4].to_owned() + &text[7..],
        text => text,
    };
    [
        known(rates.map(|rates| rates.queries.ceil())),
        known(rates.map(|rates| rates.updates.ceil())),
        known(rates.map(|rates| bytes(rates.read_bytes))),
        known(rates.map(|rates| bytes(rates.write_bytes))),
    ]
}

pub(super) fn age(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{}s", seconds.max(0)),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::ServerActivity;

    #[test]
    fn a_frame_fits_the_terminal_even_with_long_or_unprintable_client_names() {
        let rates = Rates { queries: 250_000.0, updates: 33_000.0, read_bytes: 1e9, write_bytes: 1.06e9 };
        let name = format!("\x1b[2J\n{}", "\u{6f22}".repeat(40));
        let clients = vec![ClientStatus { name, rates, ..Default::default() }; 50];
        let activity =
            Activity { clients, servers: vec![ServerActivity::default(); 6], ..Default::default() };
        let frame = |width, height| frame(&ClusterStatus::default(), &activity, width, height);
        for (width, height) in [(80, 24), (200, 60), (40, 12), (1, 1)] {
            let lines = frame(Some(width), height);
            let fits = |line: &String| console::measure_text_width(line) <= width.into();
            assert!(lines.len() < height && lines.iter().all(fits), "{lines:#?}");
            assert!(!lines.concat().contains(char::is_control), "{lines:#?}");
        }
        let usual = frame(Some(80), 24).join("\n");
        assert!(["SERVER", "1010 MiB\n", "43 more"].iter().all(|part| usual.contains(part)), "{usual}");
        assert_eq!(frame(None, usize::MAX).concat().matches('\u{6f22}').count(), 50 * 40);
    }
}
