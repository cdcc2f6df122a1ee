// Shows the answers of /clients and /locks: who has a session, and who holds what.

const SESSION_HEALTH = { active: "ok", lapsed: "degraded", evicting: "down", evicted: "down" };
const LOCK_HEALTH = { held: "ok", waiting: "degraded", lapsed: "unknown", fenced: "down" };

const sessionsView = ({ clients }) => [
  el("h2", "", "Sessions"),
  table(clients, "No client has a session.", [
    ["id", "n", (c) => String(c.id)],
    ["state", "", (c) => (c.fence_count ? pill("degraded", `${c.state}, fenced`) : pill(SESSION_HEALTH[c.state], c.state))],
    ["client", "text", (c) => c.name],
    ["process", "n", (c) => String(c.pid ?? UNKNOWN)],
    ["key", "text", (c) => c.key || c.key_serial || UNKNOWN],
    ["version", "", (c) => c.version || UNKNOWN],
    ["since", "", (c) => (c.lapsed ?? c.opened ? date(c.lapsed ?? c.opened) : UNKNOWN)],
    ["locked files", "n", (c) => number(c.locked_count)],
    ["evict", "text", (c) => commandButton("Show command", `pohmelfs clients evict ${c.id}`)],
  ]),
];

const locksView = ({ locks, complete }) => [
  el("h2", "", "Locks"),
  table(locks, "No file is locked.", [
    ["file", "text", (l) => (l.path === null ? `inode ${l.inode}, without a name` : fileLink(l.path, l.path))],
    ["state", "", (l) => pill(LOCK_HEALTH[l.state], l.state)],
    ["lock", "", (l) => `${l.kind} ${l.exclusive ? "exclusive" : "shared"}`],
    ["bytes", "", (l) => (l.first === 0 && l.last === null ? "all" : `${l.first}–${l.last ?? ""}`)],
    ["session", "n", (l) => String(l.client)],
    ["host", "text", (l) => l.host || UNKNOWN],
    ["process", "n", (l) => l.fenced_pids?.join(" ") || String(l.pid || UNKNOWN)],
  ]),
  ...(complete ? [] : [notice("ok", "There are more locks than these.", "`pohmelfs locks PATH` lists those below a path.")]),
];

function openSessions() {
  load($("sessions"), "/clients", (clients) => {
    const locks = el("div", "");
    load(locks, "/locks", locksView);
    return [...sessionsView(clients), locks, el("p", "", button("Refresh", openSessions))];
  });
}
