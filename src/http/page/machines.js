// Shows each machine with its servers and their disks. Servers come from /cluster, and disks from /activity.

// A disk's bar turns yellow when this part of the disk is used.
const DISK_NEARLY_FULL = 0.9;

// The disks that each server reported last, and when, by its id.
const lastDisks = new Map();

const hostOf = (server) => server.address.replace(/:\d+$/, "").replace(/^\[|\]$/g, "") || UNKNOWN;

const diskWorks = ({ state }) => state.startsWith("ok") || state.startsWith("full");

// The latency of each server that has just answered, and of its disks, by its id.
let latencyOf = new Map();

// Names the times that are known, such as "read 2 ms, write 9 ms".
const namedTimes = (times) =>
  Object.entries(times).filter(([, time]) => typeof time === "number").map(([name, time]) => `${name} ${micros(time)}`).join(", ");

function noteDisks({ servers, latencies = [] }) {
  latencyOf = new Map(latencies.map((latency) => [latency.node, latency]));
  for (const known of lastDisks.values()) known.isOld = true;
  for (const { node, disks } of servers) if (disks?.length) lastDisks.set(node, { disks, at: Date.now() });
  if (cluster) showMachines(cluster);
}

function diskRow({ path, state, total, free }, { read, write, short_wait, bulk_wait } = {}) {
  const wait = Math.max(short_wait ?? 0, bulk_wait ?? 0) || null;
  const word = state.split(":")[0].replace("ok, ", "");
  const works = diskWorks({ state });
  const isTight = total > 0 && 1 - free / total >= DISK_NEARLY_FULL;
  const row = el("div", isTight ? "disk tight" : "disk",
    el("span", "mono grow", path || "metadata"),
    el("span", "", namedTimes({ read, write, wait })),
    word === "ok" ? "" : pill(works ? "degraded" : "down", word),
    works && total > 0 ? bar(total - free, total, `${bytes(free)} free of ${bytes(total)}`) : "");
  return Object.assign(row, { title: state });
}

function serverBox({ node, name, state, tier, runs, total, free }) {
  // Until a data server reports its disks, the cluster knows only their sum.
  const { disks, at, isOld } = lastDisks.get(node) ?? { disks: total ? [{ path: "all disks", state: "ok", total, free }] : [] };
  const latency = latencyOf.get(node);
  const times = namedTimes(latency?.requests ?? {});
  const remarks = [tier === "fast" && "fast tier", times && `99 % within: ${times}`, isOld && `seen ${age(at)} ago`].filter(Boolean);
  return el("div", runs ? "server" : "server away",
    el("div", "heading", el("span", "", `${name || node} `, el("small", "", remarks.join(", "))), pill(state)),
    ...disks.map((disk) => diskRow(disk, latency?.disks.find(({ path }) => path === disk.path))));
}

// A domain that is only the name of a server on the machine says nothing.
function machineHeading(host, own) {
  const domains = new Set(own.map((server) => server.domain).filter((domain) => domain && !own.some(({ name }) => name === domain)));
  return el("h3", "", host, domains.size ? el("small", "", ` in ${[...domains].join(", ")}`) : "");
}

// Each site, the tie-breaker, and the servers that have no place yet, with a heading and their machines.
function siteSections({ sites, tie_breakers, preferred, ahead }, servers) {
  const marks = (name) => [name === preferred && "preferred", name === ahead && "alone has all data"].filter(Boolean).join(", ");
  const places = [...sites.map(({ name, nodes }) => [`Site ${name}`, nodes, marks(name)]), ["Tie-breaker", tie_breakers, "stores no blocks"]];
  const placed = new Set(places.flatMap(([, nodes]) => nodes));
  places.push(["In no site", servers.map(({ node }) => node).filter((node) => !placed.has(node)), ""]);
  return places.filter(([, nodes]) => nodes.length).map(([title, nodes, mark]) => {
    // The domain of a data server is its site, which the heading names.
    const own = servers.filter(({ node }) => nodes.includes(node)).map((server) => ({ ...server, domain: "" }));
    return el("div", "site", el("h3", "", `${title} `, el("small", "dim", mark)), ...machineCards(own));
  });
}

function showMachines({ meta, data, sites }) {
  const servers = [
    ...meta.map((m) => ({ ...m, runs: m.reachable, state: m.reachable ? m.raft_state : "unreachable" })),
    ...data.map((d) => ({ ...d, runs: answers(d) })),
  ].filter((server) => server.state !== "removed");
  update($("machines"), ...(sites ? siteSections(sites, servers) : machineCards(servers)));
}

function machineCards(servers) {
  const hosts = new Map(servers.map((server) => [hostOf(server), []]));
  for (const server of servers) hosts.get(hostOf(server)).push(server);
  const isFaulty = ({ runs, node }) => !runs || lastDisks.get(node)?.disks.some((disk) => !diskWorks(disk));
  const machines = [...hosts].map(([host, own]) => ({ host, own, faulty: own.some(isFaulty) }));
  // In a large cluster, a machine with a fault must be on the first screen.
  machines.sort((a, b) => b.faulty - a.faulty || a.host.localeCompare(b.host, "en", { numeric: true }));
  return machines.map(({ host, own, faulty }) =>
    el("div", faulty ? "card faulty" : "card", machineHeading(host, own), el("div", "servers", ...own.map(serverBox))));
}
