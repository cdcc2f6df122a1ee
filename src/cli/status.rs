//! `pohmelfs status`: the whole cluster, as a table, as JSON, or live.
//!
//! Asks all given metadata servers at once, and prefers an answer that names a leader. Holds: the command
//! succeeds as long as one server answers, even when the majority is gone.

mod mirrors;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use comfy_table::{Cell, CellAlignment, Color, ColumnConstraint, Table, presets};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indicatif::HumanBytes;

use super::wrap::wrap;
use super::{Failure, Global, text};
use crate::net::{Channel, ChannelOptions, Key};
use crate::types::{NodeAddress, NodeId, NodeState, Tier, Timestamp, codec};
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::message::{MetaReply, MetaRequest, kind};
use crate::wire::status::sites::{SitesHealth, SitesStatus};
use crate::wire::status::states::{MemberRole, RaftState};
use crate::wire::status::{
    ClusterStatus, DataNodeStatus, GraceStatus, Health, MetaNodeStatus, StatusError, report_in,
};
use crate::wire::{Class, Hello, Role, RpcError};

/// Longest wait for one server. Before it answers, that server asks all other servers, with a shorter
/// timeout.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs status
  pohmelfs status --watch --every 5
  pohmelfs status --json | jq -r .health")]
pub(super) struct StatusArgs {
    /// Print JSON, as `GET /cluster` does
    #[arg(long)]
    json: bool,
    /// Repeat until interrupted
    #[arg(long)]
    watch: bool,
    /// With --watch: refresh interval in seconds
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS", value_parser = seconds)]
    every: f64,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(s) if (0.1..=3600.0).contains(&s) => Ok(s),
        _ => Err("give 0.1 to 3600 seconds".to_owned()),
    }
}

pub(super) async fn run(global: &Global, args: &StatusArgs) -> Result<ExitCode, Failure> {
    let channels = channels(&global.servers()?, global.key()?.as_ref());
    loop {
        let mut answer = ask(&channels).await;
        if let Ok(told) = &mut answer {
            mirrors::add_names(&channels, &mut told.mirrors).await;
        }
        if !args.watch {
            let told = answer?;
            let code = if told.health == Health::Down { ExitCode::FAILURE } else { ExitCode::SUCCESS };
            return text::end(show(&told, args.json), code);
        }
        if !args.json && std::io::stdout().is_terminal() {
            text::print("\x1b[2J\x1b[H")?;
        }
        match answer {
            Ok(status) => show(&status, args.json)?,
            Err(failure) => text::complain(&failure.message),
        }
        text::pause(Duration::from_secs_f64(args.every)).await?;
    }
}

/// Channels to metadata servers, for a command.
pub(super) fn channels(servers: &[NodeAddress], key: Option<&Key>) -> Vec<(NodeAddress, Channel)> {
    channels_to(None, servers, key)
}

/// As [`channels`]. Servers of another cluster than `cluster` refuse them.
pub(super) fn channels_to(
    cluster: Option<crate::types::ClusterId>,
    servers: &[NodeAddress],
    key: Option<&Key>,
) -> Vec<(NodeAddress, Channel)> {
    let hello = Hello { cluster, ..Hello::new(Role::Tool, crate::client::ClientOptions::of_process().label) };
    let open = |a: &NodeAddress| {
        (a.clone(), Channel::new(a.clone(), hello.clone(), Class::Metadata, ChannelOptions::with_key(key)))
    };
    servers.iter().map(open).collect()
}

/// Asks all servers for a report, and returns the first one. Fails if they belong to different clusters.
pub(super) async fn report<T: serde::de::DeserializeOwned>(
    channels: &[(NodeAddress, Channel)],
    request: MetaRequest,
) -> Result<T, Failure> {
    let request = &codec::encode(&request).map_err(Failure::new)?;
    let ask = async |channel: &Channel| {
        let reply =
            channel.call_patiently(kind::META, request.clone(), Bytes::new(), None, ANSWER_TIMEOUT).await;
        let is_silent = matches!(reply, Err(RpcError::Unreachable { .. } | RpcError::TimedOut { .. }));
        let report = reply.map_err(|e| Failure::new(StatusError::no_report(&e))).and_then(|reply| {
            report_in(codec::decode(&reply.meta).map_err(Failure::new)?).map_err(Failure::new)
        });
        (report, is_silent)
    };
    let mut answers: FuturesUnordered<_> = channels.iter().map(|(_, channel)| ask(channel)).collect();
    let mut failure = None;
    let json = loop {
        match answers.next().await {
            Some((Ok(json), _)) => break json,
            // The reason of a server that answers tells more than the silence of another.
            Some((Err(_), true)) if failure.is_some() => {}
            Some((Err(error), _)) => failure = Some(error),
            None => return Err(failure.unwrap_or_else(|| Failure::usage("give --cluster"))),
        }
    };
    // A report does not name the members. All addresses count as such, or each dead one would cost a second.
    let (members, given): (Vec<NodeAddress>, Vec<Channel>) = channels.iter().cloned().unzip();
    crate::net::require_one_cluster(given, members).await.map_err(Failure::new)?;
    serde_json::from_str(&json).map_err(Failure::new)
}

/// Asks all servers for the status of the cluster. Returns the first answer that has the leader's figures,
/// or else that of the server with the newest map. A server with an empty disk has none.
/// Fails if the servers belong to different clusters.
pub(super) async fn ask(channels: &[(NodeAddress, Channel)]) -> Result<ClusterStatus, Failure> {
    let told = best_answer(channels).await?;
    super::sender::require_one_cluster(channels, &told.meta).await?;
    Ok(told)
}

async fn best_answer(channels: &[(NodeAddress, Channel)]) -> Result<ClusterStatus, Failure> {
    let request = codec::encode(&MetaRequest::Status).map_err(Failure::new)?;
    let mut answers: FuturesUnordered<_> =
        channels.iter().map(|(a, c)| ask_one(a, c, request.clone())).collect();
    let mut others = Vec::new();
    let mut errors = Vec::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(told) if is_informed(&told) => return Ok(told),
            Ok(told) => others.push(told),
            Err(error) => errors.push(error),
        }
    }
    let best = others.into_iter().max_by_key(|told| (told.leader.is_some(), told.epoch));
    best.ok_or_else(|| Failure::new(unanswered(errors)))
}

/// True if the answering server has a state, is still a member, and has reached the leader.
fn is_informed(status: &ClusterStatus) -> bool {
    !status.cluster.is_empty()
        && status.meta.iter().any(|m| Some(m.node) == status.leader && m.reachable)
        && !status.meta.iter().any(|m| m.name == status.answered_by && m.raft_state == RaftState::Removed)
}

/// Why a server gave no status.
struct Unanswered {
    text: String,
    is_about_key: bool,
}

/// A server that refuses the key runs, so that error comes first.
fn unanswered(mut errors: Vec<Unanswered>) -> String {
    errors.sort_by_key(|error| !error.is_about_key);
    let texts = Vec::from_iter(errors.iter().map(|error| error.text.as_str())).join("; ");
    if errors.first().is_some_and(|error| error.is_about_key) {
        texts
    } else {
        format!("no metadata server answers: {texts}")
    }
}

async fn ask_one(
    address: &NodeAddress,
    channel: &Channel,
    request: Vec<u8>,
) -> Result<ClusterStatus, Unanswered> {
    let at = |e: &dyn std::fmt::Display| Unanswered { text: format!("{address}: {e}"), is_about_key: false };
    channel.settle().await;
    let reply = channel.call_patiently(kind::META, request, Bytes::new(), None, ANSWER_TIMEOUT).await;
    let reply = reply.map_err(|e| Unanswered { text: e.to_string(), is_about_key: e.is_about_key() })?;
    match codec::decode::<MetaReply>(&reply.meta).map_err(|e| at(&e))? {
        MetaReply::Status(json) => serde_json::from_str(&json).map_err(|e| at(&e)),
        other => Err(at(&format!("unexpected answer {other:?}"))),
    }
}

fn show(told: &ClusterStatus, json: bool) -> Result<(), Failure> {
    let text = if json {
        serde_json::to_string_pretty(told).map_err(Failure::new)? + "\n"
    } else {
        render(told, terminal_width())
    };
    text::print(&text)
}

/// Width of the terminal in columns; `None` if standard output is a file or a pipe.
pub(super) fn terminal_width() -> Option<u16> {
    // A terminal that does not report its width gets tables of any width.
    std::io::stdout()
        .is_terminal()
        .then(|| Table::new().width().filter(|width| *width > 0).unwrap_or(u16::MAX))
}

fn render(status: &ClusterStatus, width: Option<u16>) -> String {
    use std::fmt::Write as _;

    let ClusterStatus { sites, findings, mirrors, .. } = status;
    let leader = status.meta.iter().find(|m| Some(m.node) == status.leader);
    let leader = leader.map_or("none", |m| m.name.as_str());
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = writeln!(
        out,
        "cluster {}{}  health {}  leader {leader}  term {}  epoch {}  level {}",
        status.cluster,
        if status.label.is_empty() { String::new() } else { format!(" ({})", status.label) },
        status.health,
        status.term,
        status.epoch,
        status.level
    );
    // Unless the sites are in step, a reason has their summary.
    if let Some(sites) = sites.as_ref().filter(|sites| sites.state == SitesHealth::InStep) {
        let _ = writeln!(out, "sites {}", sites.summary);
    }
    for tier in &status.tiers {
        let free = HumanBytes(tier.free);
        let total = HumanBytes(tier.total);
        let _ =
            writeln!(out, "{} tier: {free} of {total} free on {} data servers", tier.tier, tier.server_count);
    }
    let (notes, reasons): (Vec<_>, Vec<_>) = findings.iter().partition(|f| f.severity == Severity::Note);
    // The grace period gets a longer note below, with its times and figures.
    for note in notes.iter().filter(|note| note.code() != HealthCode::RestoreGrace) {
        let _ = writeln!(out, "  note: {note} [{}]", note.code_word());
    }
    if let Some(grace) = &status.grace {
        let servers = status.data.iter().filter(|d| !d.is_removed() || d.kept.is_some()).count();
        let _ = writeln!(out, "{}", in_grace(grace, servers));
    }
    for reason in reasons {
        let _ = writeln!(out, "  {}: {} [{}]", reason.severity.word(), reason.what, reason.code_word());
        out.extend(advice(reason).iter().map(|line| format!("    {line}\n")));
    }
    let _ = match sites {
        Some(sites) => writeln!(out, "{}", tables_by_site(status, sites, width)),
        None => writeln!(out, "\n{}\n{}", meta_table(status, width), data_table(status, width)),
    };
    out += &mirrors::render(mirrors, width);
    let groups = &status.groups;
    let totals = &status.totals;
    let _ = writeln!(
        out,
        "groups {}: {} whole, {} not whole, {} lost   inodes {}   sessions {}   used {}, free {} of {}",
        groups.count,
        groups.whole,
        groups.not_whole,
        groups.lost,
        totals.inode_count,
        totals.session_count,
        HumanBytes(totals.used),
        HumanBytes(totals.free),
        HumanBytes(totals.total)
    );
    // A narrow terminal has no room for the column of HTTP addresses.
    if let Some(server) = status.meta.iter().find(|m| width.is_some() && m.reachable && !m.http.is_empty()) {
        let _ = writeln!(out, "page http://{}/", server.http);
    }
    wrap(&out, width)
}

/// The lines below a reason: what to do, and the list of its consequences.
pub(super) fn advice(reason: &Finding) -> Vec<String> {
    let mut lines = vec![reason.hint.clone()];
    if !reason.consequences.is_empty() {
        lines.push("consequences:".into());
        lines.extend(reason.consequences.iter().map(|consequence| format!("- {consequence}")));
    }
    lines
}

/// The servers of each site under its name, then the tie-breaker, then those that are removed or have no
/// place yet.
fn tables_by_site(status: &ClusterStatus, sites: &SitesStatus, width: Option<u16>) -> String {
    let mut out = String::new();
    let mut meta = status.meta.clone();
    let mut data = status.data.clone();
    let mut add = |heading: &str, is_there: &dyn Fn(NodeId) -> bool| {
        let part = ClusterStatus {
            meta: meta.extract_if(.., |server| is_there(server.node)).collect(),
            data: data.extract_if(.., |server| is_there(server.node)).collect(),
            ..ClusterStatus::default()
        };
        let tables = [
            (!part.meta.is_empty()).then(|| meta_table(&part, width)),
            (!part.data.is_empty()).then(|| data_table(&part, width)),
        ];
        let tables: String = tables.into_iter().flatten().collect();
        if !tables.is_empty() {
            out.extend(["\n", heading, "\n", tables.as_str()]);
        }
    };
    for site in &sites.sites {
        let mark = if sites.preferred.as_ref() == Some(&site.name) { " (preferred)" } else { "" };
        add(&format!("site {}{mark}", text::shown(site.name.as_bytes())), &|node| site.nodes.contains(&node));
    }
    add("tie-breaker", &|node| sites.tie_breakers.contains(&node));
    add("removed", &|node| {
        status.meta.iter().any(|server| server.node == node && server.is_removed())
            || status.data.iter().any(|server| server.node == node && server.is_removed())
    });
    add("in no site", &|_| true);
    out
}

/// The note that is shown during the grace after a restore: which blocks are kept, until when, and what to do
/// before that time.
fn in_grace(grace: &GraceStatus, servers: usize) -> String {
    let time = |secs| text::time(Timestamp::from_parts(secs, 0));
    format!(
        "  note: restored from a dump at {}; older blocks that nothing refers to are kept until {}: {} replicas, {} ({} of {servers} \
         data servers have reported) [{}]\n    if the dump was too old, restore a newer one before that time: `pohmelfs restore --help`",
        time(grace.restored),
        time(grace.until),
        grace.kept.replicas,
        HumanBytes(grace.kept.bytes),
        grace.looked,
        HealthCode::RestoreGrace.word()
    )
}

/// A table whose lines fit into a terminal of `width` columns, so that none wraps. If the table is too wide,
/// columns are left out, in the order of `expendable`, and named below the table.
pub(super) fn table(
    header: &[&str],
    rows: impl Iterator<Item = Vec<Cell>>,
    expendable: &[&str],
    width: Option<u16>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().map(|h| Cell::new(h.to_uppercase())));
    table.add_rows(rows);
    if width.is_none() {
        table.force_no_tty();
    }
    let widths = table.column_max_content_widths();
    // One space on each side of the content.
    let width_of = |column: usize| usize::from(widths[column]) + 2;
    let mut needed: usize = (0..widths.len()).map(width_of).sum();
    let mut left_out = Vec::new();
    for name in expendable {
        if needed <= width.map_or(usize::MAX, usize::from) {
            break;
        }
        let Some(at) = header.iter().position(|known| known == name) else { continue };
        if let Some(column) = table.column_mut(at) {
            column.set_constraint(ColumnConstraint::Hidden);
            needed -= width_of(at);
            left_out.push(name.to_uppercase());
        }
    }
    let mut text: String = table.lines().map(|line| line.trim_end().to_owned() + "\n").collect();
    if !left_out.is_empty() {
        let names = left_out.join(", ");
        text += &wrap(
            &format!(" (too narrow for {names}: to see them, use a wider window or `| less -S`)\n"),
            width,
        );
    }
    text
}

fn number(value: impl ToString) -> Cell {
    Cell::new(value.to_string()).set_alignment(CellAlignment::Right)
}

pub(super) fn known<T: ToString>(value: Option<T>) -> Cell {
    value.map_or_else(|| number("-"), number)
}

/// The version of a program, or `-` if unknown.
pub(super) fn program(version: &str) -> Cell {
    Cell::new(if version.is_empty() { "-" } else { version })
}

fn colored(word: &str, good: bool, color: bool) -> Cell {
    let cell = Cell::new(word);
    if color { cell.fg(if good { Color::Green } else { Color::Red }) } else { cell }
}

/// The cells of the columns meta, node, role, state and address.
pub(super) fn who(m: &MetaNodeStatus, color: bool) -> Vec<Cell> {
    let state = if m.reachable { m.raft_state.word() } else { "unreachable" };
    vec![
        Cell::new(&m.name),
        number(m.node),
        Cell::new(if m.role == MemberRole::Unknown { "-" } else { m.role.word() }),
        colored(state, m.reachable, color),
        Cell::new(&m.address),
    ]
}

fn meta_table(status: &ClusterStatus, width: Option<u16>) -> String {
    let header = [
        "meta", "node", "role", "state", "address", "http", "term", "log", "lag", "applied", "snapshot",
        "req/s", "memory", "program",
    ];
    let expendable =
        ["snapshot", "term", "applied", "http", "program", "memory", "req/s", "log", "node", "lag", "role"];
    let rows = status.meta.iter().map(|m| {
        let mut row = who(m, width.is_some());
        row.extend([
            Cell::new(&m.http),
            known(m.term),
            known(m.last_log),
            known(m.lag),
            known(m.applied),
            known(m.snapshot),
            known(m.request_rate.map(|r| format!("{r:.0}"))),
            known(m.resident_bytes.map(HumanBytes)),
            program(&m.version),
        ]);
        row
    });
    table(&header, rows, &expendable, width)
}

/// The number of blocks that a data server still has to fetch. The cell is `?` while the leader has no
/// heartbeat from the server. A `+` after the number means "at least": the server has not yet compared its
/// blocks with those that it should hold.
fn lacks(server: &DataNodeStatus) -> Cell {
    let compared = if server.answers() { server.compared } else { None };
    number(match compared {
        None => "?".to_owned(),
        Some(false) => format!("{}+", server.lacking),
        Some(true) => server.lacking.to_string(),
    })
}

/// A rate of a data server, or `-` if the server is silent.
fn rate(server: &DataNodeStatus, rate: u64) -> Cell {
    known(server.answers().then_some(HumanBytes(rate)))
}

fn data_table(status: &ClusterStatus, width: Option<u16>) -> String {
    let header = [
        "data", "node", "state", "address", "http", "domain", "free", "total", "blocks", "lacks", "reads/s",
        "writes/s", "program",
    ];
    let expendable =
        ["http", "program", "domain", "node", "total", "reads/s", "writes/s", "blocks", "lacks", "free"];
    let rows = status.data.iter().map(|d| {
        vec![
            Cell::new(if d.tier == Tier::Fast { format!("{} (fast)", d.name) } else { d.name.clone() }),
            number(d.node),
            colored(d.state.word(), d.state == NodeState::Up, width.is_some()),
            Cell::new(&d.address),
            Cell::new(&d.http),
            Cell::new(&d.domain),
            number(HumanBytes(d.free)),
            number(HumanBytes(d.total)),
            // Without a heartbeat, the count is that of the map, which follows only large changes.
            known(d.compared.map(|_| d.block_count)),
            lacks(d),
            rate(d, d.read_rate),
            rate(d, d.write_rate),
            program(&d.version),
        ]
    });
    table(&header, rows, &expendable, width)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::status::sites::SiteStatus;
    use crate::wire::status::{DataNodeStatus, KeptStatus};

    #[test]
    fn the_answer_of_a_removed_or_cut_off_server_is_not_preferred() {
        let told = |raft_state, reachable| ClusterStatus {
            cluster: "one".into(),
            leader: Some(NodeId(1)),
            answered_by: "meta-2".into(),
            meta: vec![
                MetaNodeStatus { node: NodeId(1), reachable, ..Default::default() },
                MetaNodeStatus { name: "meta-2".into(), raft_state, ..Default::default() },
            ],
            ..Default::default()
        };
        assert!(is_informed(&told(RaftState::Follower, true)));
        assert!(
            !is_informed(&told(RaftState::Follower, false)) && !is_informed(&told(RaftState::Removed, true))
        );
    }

    #[test]
    fn the_status_says_what_is_kept_after_a_restore() {
        let kept = KeptStatus { replicas: 12, bytes: 3 << 20 };
        let grace = GraceStatus { restored: 1_800_000_000, until: 1_800_086_400, kept, looked: 2 };
        let mut data = vec![DataNodeStatus::default(); 4];
        data[3].state = NodeState::Removed;
        let page = render(&ClusterStatus { grace: Some(grace), data, ..Default::default() }, None);
        let words = ["2027-01-15", "2027-01-16", "12 replicas, 3.00 MiB (2 of 3 data servers have reported)"];
        for word in words {
            assert!(page.contains(word), "{word} is missing in:\n{page}");
        }
        assert!(!render(&ClusterStatus::default(), None).contains("restored"));
    }

    #[test]
    fn the_wording_names_unreachable_servers_and_what_to_do() {
        let reason = Finding::new(HealthCode::MetaServerDown, "meta-2 does not answer", "start it again")
            .causing("a risk");
        let meta = |i: u64| MetaNodeStatus {
            node: NodeId(i),
            name: format!("meta-{i}"),
            reachable: i == 1,
            raft_state: RaftState::Leader,
            applied: (i == 1).then_some(77),
            ..Default::default()
        };
        let status = ClusterStatus {
            leader: Some(NodeId(1)),
            meta: vec![meta(1), meta(2)],
            data: vec![DataNodeStatus { name: "data-1".into(), state: NodeState::Up, ..Default::default() }],
            ..Default::default()
        };
        let page = render(&status.with_findings(vec![reason]), None);
        let lines = [
            "  degraded: meta-2 does not answer [meta-server-down]",
            "    start it again",
            "    consequences:",
            "    - a risk",
        ];
        assert!(page.contains(&lines.join("\n")), "{page}");
        for word in ["health degraded", "leader meta-1", "unreachable", "77", "data-1"] {
            assert!(page.contains(word), "{word} is missing in:\n{page}");
        }
        assert!(!page.contains('\x1b'));
    }

    /// No line of a table wraps in a terminal, and the columns that were left out are named.
    #[test]
    fn tables_fit_into_a_terminal_and_name_what_they_leave_out() {
        let address = "192.168.100.100:7001".to_owned();
        let meta = MetaNodeStatus {
            name: "meta-1".into(),
            address: address.clone(),
            http: address.clone(),
            ..Default::default()
        };
        let data = DataNodeStatus {
            name: "data-1".into(),
            address: address.clone(),
            http: address,
            ..Default::default()
        };
        let status = ClusterStatus { meta: vec![meta], data: vec![data], ..Default::default() };
        let tables = |width| [meta_table(&status, width), data_table(&status, width)];
        for (width, table) in
            [80, 100].into_iter().flat_map(|width| tables(Some(width)).map(|table| (width, table)))
        {
            let plain = table.replace("\x1b[38;5;9m", "").replace("\x1b[39m", "");
            assert!(plain.lines().take(2).all(|line| line.len() <= width.into()), "{width}:\n{plain}");
            assert!(
                plain.contains("192.168.100.100") && plain.contains("too narrow for"),
                "{width}:\n{plain}"
            );
        }
        for table in tables(None) {
            assert!(
                table.contains("HTTP") && table.contains("PROGRAM") && !table.contains("narrow"),
                "{table}"
            );
        }
    }

    #[test]
    fn a_refused_key_is_not_called_silence() {
        let error = |text: &str, is_about_key| Unanswered { text: text.into(), is_about_key };
        assert_eq!(
            unanswered(vec![error("a is away", false), error("b needs a key", true)]),
            "b needs a key; a is away"
        );
        assert_eq!(unanswered(vec![error("a is away", false)]), "no metadata server answers: a is away");
    }

    #[test]
    fn a_silent_data_server_has_no_rates() {
        let of = |state| DataNodeStatus { state, read_rate: 7 << 20, ..Default::default() };
        let table = |state| data_table(&ClusterStatus { data: vec![of(state)], ..Default::default() }, None);
        assert!(table(NodeState::Up).contains("7.00 MiB") && !table(NodeState::Down).contains("7.00 MiB"));
    }

    #[test]
    fn each_server_is_listed_once_under_its_site() {
        let meta = (1..=4).map(|id| MetaNodeStatus {
            node: NodeId(id),
            name: format!("meta-{id}"),
            ..Default::default()
        });
        let site = |name: &str, id| SiteStatus { name: name.into(), nodes: vec![NodeId(id)] };
        let sites = SitesStatus {
            sites: vec![site("a", 3), site("b", 2)],
            tie_breakers: vec![NodeId(1)],
            ..Default::default()
        };
        let status = ClusterStatus { meta: meta.collect(), sites: Some(sites), ..Default::default() };
        let page = render(&status, None);
        let words = ["site a", "meta-3", "site b", "meta-2", "tie-breaker", "meta-1", "in no site", "meta-4"];
        assert!(words.map(|word| page.find(word).unwrap()).is_sorted(), "{page}");
        assert_eq!(page.matches("meta-").count(), 4);
    }
}
