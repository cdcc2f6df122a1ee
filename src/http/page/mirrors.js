// Shows the ends of mirrors. A cluster without any gets no table.

// Only the ends from /holdings have a path, a peer and a trouble. Those from /cluster need no login.
const mirrorsView = (mirrors = []) => (mirrors.length ? [
  el("h2", "", "Mirrors"),
  table(mirrors, "", [
    ["directory", "text", (m) => (m.path ? readable(m.path) : link(`inode ${m.inode}`, "#snapshots"))],
    ["role", "", (m) => m.role],
    ...(mirrors.some((m) => m.peer) ? [["other end", "text", (m) => m.peer || UNKNOWN]] : []),
    ["lag", "n", (m) => pill(m.alarm ? "degraded" : "ok", timeLeft(m.lag_secs))],
    ["alarm", "text", (m) => el("span", "", ...withCode(m.alarm ?? UNKNOWN), m.trouble ? remark(m.trouble) : "")],
  ]),
] : []);

function showMirrors({ mirrors }) {
  update($("mirrors"), ...mirrorsView(mirrors));
}
