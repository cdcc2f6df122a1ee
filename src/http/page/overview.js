// Shows the answer of /cluster: alerts with advice, totals, servers, missing replicas.

const answers = (server) => server.state === "up" || server.state === "draining";
const sumOf = (servers, key) => servers.reduce((sum, server) => sum + (server[key] ?? 0), 0);
const pageOf = (server) => (server.http ? link(server.http, `${location.protocol}//${server.http}/`) : UNKNOWN);

function showHealth(health) {
  $("health").textContent = health;
  $("health").className = pill(health).className;
  document.title = `POHMELFS ${health}`;
}

function findingNotice({ code, severity, what, hint, consequences }) {
  const box = notice(COLOR_OF[severity] ?? "ok", what, hint && `What to do: ${hint}`);
  box.prepend(el("code", "finding", code));
  if (consequences.length) box.append(el("span", "", "Consequences:"), el("ul", "", ...consequences.map((text) => el("li", "", ...withCode(text)))));
  return box;
}

function showAlerts(cluster) {
  update($("reasons"), ...cluster.findings.map(findingNotice));
}

function sitesCard({ state, one_copy_since, seconds_left, has_one_site_files }) {
  const remarks = [
    state === "in_step" && `either may be lost${has_one_site_files ? ", except for files with one replica" : ""}`,
    one_copy_since !== null && `one copy since ${date(one_copy_since)}`,
    seconds_left !== null && `${timeLeft(seconds_left)} left`,
  ];
  return card("Sites", state === "only" ? "one alone" : state.replace("_", " "), remarks.filter(Boolean).join(", "));
}

function showCards({ meta, data, leader, term, level, groups, totals, grace, sites }) {
  const up = data.filter(answers);
  update($("cards"),
    ...(sites ? [sitesCard(sites)] : []),
    card("Leader", meta.find((m) => m.node === leader)?.name ?? "none", `term ${number(term)}, format level ${level}`),
    card("Metadata servers", `${meta.filter((m) => m.reachable).length} of ${meta.length}`, "answer"),
    card("Data servers", `${up.length} of ${data.filter((d) => d.state !== "removed").length}`, "answer"),
    card("Missing replicas", link(leader === null ? UNKNOWN : number(sumOf(data, "missing")), "#work"), `${groups.whole} of ${counted(groups.count, "group")} whole`),
    card("Files and directories", number(totals.inode_count), counted(totals.session_count, "session")),
    card("Stored", bytes(totals.used), `${bytes(totals.free)} free`),
    card("Reads", speed(sumOf(up, "read_rate")), "all data servers"),
    card("Writes", speed(sumOf(up, "write_rate")), "all data servers"),
    ...(grace ? [card("Kept after the restore", bytes(grace.kept.bytes), `until ${date(grace.until)}`)] : []));
}

function showServers({ meta, data, sites }) {
  const siteOf = ({ node }) => (sites.tie_breakers.includes(node) ? "tie-breaker" : sites.sites.find(({ nodes }) => nodes.includes(node))?.name ?? UNKNOWN);
  update($("meta"), table(meta, "No metadata server is known.", [
    ["server", "", (m) => m.name],
    ...(sites ? [["site", "", siteOf]] : []),
    ["role", "", (m) => m.role || UNKNOWN],
    ["state", "", (m) => pill(m.reachable ? m.raft_state : "unreachable")],
    ["address", "mono", (m) => m.address],
    ["HTTP", "mono", pageOf],
    ["term", "n", (m) => number(m.term)],
    ["log", "n", (m) => number(m.last_log)],
    ["lag", "n", (m) => number(m.lag)],
    ["applied", "n", (m) => number(m.applied)],
    ["snapshot", "n", (m) => number(m.snapshot)],
    ["requests/s", "n", (m) => number(m.request_rate)],
    ["memory", "n", (m) => bytes(m.resident_bytes)],
  ]));
  const now = (format, key) => (d) => (answers(d) ? format(d[key]) : UNKNOWN);
  update($("data"), table(data, "No data server has registered.", [
    ["server", "", (d) => d.name],
    ["state", "", (d) => pill(d.state)],
    ["address", "mono", (d) => d.address],
    ["HTTP", "mono", pageOf],
    [sites ? "site" : "domain", "", (d) => d.domain],
    ...(data.some((d) => d.tier === "fast") ? [["tier", "", (d) => d.tier]] : []),
    ["space", "", (d) => bar(d.total - d.free, d.total, `${bytes(d.free)} free`)],
    ["blocks", "n", (d) => (d.compared === null ? UNKNOWN : number(d.block_count))],
    ["in flight", "n", now(number, "in_flight")],
    ["reads", "n", now(speed, "read_rate")],
    ["writes", "n", now(speed, "write_rate")],
  ]));
}

function showMissing({ data, groups, leader }) {
  const isShort = (d) => d.missing > 0 || (answers(d) ? d.compared === false : d.state !== "removed" && groups.whole < groups.count);
  const why = (d) => {
    if (!answers(d)) return `It has been ${d.state} since ${date(d.since / 1e9)}. It also lacks the blocks that were written meanwhile.`;
    return d.compared ? "It fetches them from other servers." : "It still compares its blocks, and may find more.";
  };
  const ifNone = leader === null ? "Without a leader, nobody hears the data servers." : "No replica is known to be missing.";
  update($("missing"), table(data.filter(isShort), ifNone, [
    ["server", "", (d) => d.name],
    ["state", "", (d) => pill(d.state)],
    ["replicas", "n", (d) => number(d.missing)],
    ["why", "text", why],
  ]));
  $("lacking").hidden = groups.whole === groups.count;
}

function showRecovery({ upkeep }) {
  const remarks = (w) => [w.waits_for && `Waits for ${w.waits_for}.`, w.last_error && `Last error: ${w.last_error}`];
  update($("recovery"), table(upkeep?.work ?? [], "No leader has told the work of the cluster.", [
    ["work", "", (w) => w.name],
    ["state", "", (w) => pill(w.state)],
    ["blocks left", "n", (w) => number(w.blocks_left)],
    ["bytes left", "n", (w) => bytes(w.bytes_left || null)],
    ["rate", "n", (w) => speed(w.rate || null)],
    ["ends in", "n", (w) => timeLeft(w.seconds_left)],
    ["errors", "n", (w) => number(w.error_count)],
    ["remarks", "text", (w) => el("span", "", ...withCode(remarks(w).join(" ").trim() || UNKNOWN))],
  ]));
}

function showCluster() {
  showHealth(cluster.health);
  update($("cluster"), new Text([cluster.label, cluster.cluster].filter(Boolean).join(" · ")));
  $("by").textContent = cluster.answered_by;
  for (const show of [showAlerts, showCards, showServers, showMissing, showRecovery]) show(cluster);
}
