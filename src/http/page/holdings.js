// Shows the answers of /holdings, /trash and /snapshot: quotas, what was removed, versions, and snapshots.

// A quota is nearly full from this part on, as in the alert.
const NEARLY_FULL = 0.9;

// A path as one word for a shell. Bytes that are not text need the quotes of bash and zsh.
function shellWord(path) {
  if (/^[\w/.@+-]+$/.test(path)) return path;
  if (!path.includes("%")) return `'${path.replaceAll("'", "'\\''")}'`;
  return `$'${path.replace(/['\\]/g, "\\$&").replace(/%([0-9A-F]{2})/g, "\\x$1")}'`;
}

// The page changes nothing, because its login gives no right to. So the button shows the command, selected.
function commandButton(text, command) {
  const code = el("code", "", command);
  const onclick = ({ target }) => {
    target.replaceWith(code);
    getSelection().selectAllChildren(code);
  };
  return Object.assign(el("button", "", text), { onclick });
}

const ifCut = (shown, count, command) => (count > shown.length ? [notice("ok", `These are ${number(shown.length)} of ${number(count)}.`, `\`${command}\` lists all.`)] : []);

function quotasView({ quotas, quota_count }) {
  const use = (format, used, max) => (max === null ? format(used) : bar(used, max, `${format(used)} of ${format(max)}`));
  const tight = quotas.filter((q) => q.fill >= NEARLY_FULL).length;
  const state = ({ fill }) => pill(fill >= 1 ? "down" : fill >= NEARLY_FULL ? "degraded" : "ok", `${Math.floor(fill * 100)} %`);
  const late = el("p", "");
  late.dataset.feed = "quotas";
  // The first answer comes from `load`, not from the feed.
  Object.assign(quotasFeed, { heard: Date.now(), error: null });
  return [
    ...(tight ? [notice("warn", `Full or nearly full: ${counted(tight, "quota")}.`, "Remove files, or raise the limit with `pohmelfs quota set`.")] : []),
    el("h2", "", "Quotas"),
    late,
    table(quotas, "There is none. pohmelfs quota set makes one.", [
      ["of", "text", (q) => (q.kind === "dir" ? fileLink(q.path, q.path) : `${q.kind} ${q.id}`)],
      ["full", "", state],
      ["space", "", (q) => use(bytes, q.bytes, q.bytes_max)],
      ["inodes", "", (q) => use(number, q.inodes, q.inodes_max)],
    ]),
    ...ifCut(quotas, quota_count, "pohmelfs quota ls"),
  ];
}

// The element with the quotas, once they are loaded.
const quotasBox = () => document.querySelector("#view-quotas h2")?.parentNode;
const quotasFeed = feed("quotas", () => askWithLogin("/holdings"), (holdings) => {
  if (quotasBox()) update(quotasBox(), ...quotasView(holdings));
});

const removalsView = ({ removals, complete }) => [
  table(removals, "Nothing is kept here. pohmelfs trash set turns the trash on.", [
    ["path", "text", (r) => readable(r.path)],
    ["size", "n", (r) => bytes(r.bytes)],
    ["inodes", "n", (r) => number(r.inodes)],
    ["removed", "", (r) => `${date(r.removed)} by uid ${r.by}`],
    ["kept until", "", (r) => date(r.expires)],
    ["restore", "text", (r) => commandButton("Show command", `pohmelfs trash restore ${shellWord(r.path)}`)],
  ]),
  ...(complete ? [] : [notice("ok", "The trash has more than this.", "`pohmelfs trash ls PATH` lists all.")]),
];

function trashView({ trash_bytes, trash_inodes, trash_given_up, trash_gave_way }, address) {
  const removals = el("div", "");
  load(removals, `/trash?path=${address}`, removalsView);
  const gaveWay = () => notice("warn", `Space was short, last on ${date(trash_gave_way)}.`, `The trash has given up ${counted(trash_given_up, "inode")} early.`);
  return [
    ...(trash_gave_way ? [gaveWay()] : []),
    el("h2", "", "Trash"),
    removals,
    remark(`In the whole cluster: ${bytes(trash_bytes)} in ${counted(trash_inodes, "inode")}.`),
  ];
}

const versionsView = ({ buckets = [], bucket_count, noncurrent_versions = 0, noncurrent_bytes = 0 }) => [
  el("h2", "", "S3 buckets with versions"),
  table(buckets, "There is none. pohmelfs versioning allow lets S3 clients turn versioning on.", [
    ["bucket", "text", (b) => fileLink(b.path, b.path)],
    ["versioning", "", (b) => b.state],
    ["object lock", "", (b) => (b.object_lock ? "yes" : "no")],
    ["noncurrent versions", "n", (b) => number(b.noncurrent_versions)],
    ["their size", "n", (b) => bytes(b.noncurrent_bytes)],
    ["delete markers", "n", (b) => number(b.delete_markers)],
  ]),
  ...ifCut(buckets, bucket_count, "pohmelfs versioning list"),
  remark(`In the whole cluster: ${bytes(noncurrent_bytes)} in ${counted(noncurrent_versions, "noncurrent version")}.`),
];

const pastLink = (text, snapshot, path) => link(readable(text), `#snapshots/${snapshot.number}${inUrl(path)}`);

const snapshotsView = ({ snapshots, snapshot_count, schedule_late, mirrors }) => [
  ...(schedule_late > 600 ? [notice("warn", `A scheduled snapshot is ${timeLeft(schedule_late)} late.`, "The log of the leader says why.")] : []),
  ...mirrorsView(mirrors),
  el("h2", "", "Snapshots"),
  table(snapshots, "There is none. pohmelfs snapshot create takes one.", [
    ["snapshot", "text", (s) => pastLink(`${s.path}@${s.name}`, s, "/")],
    ["taken", "", (s) => date(s.at)],
    ["keeps", "n", (s) => bytes(s.kept_bytes)],
    ["by", "", (s) => (s.scheduled ? "schedule" : "command")],
    ["held", "", (s) => (s.held ? "yes" : "no")],
  ]),
  ...ifCut(snapshots, snapshot_count, "pohmelfs snapshot ls"),
];

function pastView({ snapshot, path, entries, next }) {
  const names = path.split("/").filter(Boolean);
  const steps = names.flatMap((name, i) => [" / ", pastLink(name, snapshot, `/${names.slice(0, i + 1).join("/")}`)]);
  const more = () => load($("view-snapshots"), `/snapshot?number=${snapshot.number}&path=${inUrl(path)}&after=${next}`,
    (page) => pastView({ ...page, entries: entries.concat(page.entries) }));
  const name = (e) => (e.kind === "dir" ? pastLink(`${e.name}/`, snapshot, below(path, e.name)) : readable(e.name));
  return [
    el("p", "", pastLink(`${snapshot.path}@${snapshot.name}`, snapshot, "/"), ...steps),
    remark(`As of ${date(snapshot.at)}. Mounts have these files in ${readable(below(snapshot.path, `.snapshot/${snapshot.name}${path}`))}`),
    ...entriesTable(entries, name, next && more),
  ];
}

// Shows one of these views. `address` is the rest of the URL of the page.
function openHoldings(name, address) {
  const [place, path] = [$(`view-${name}`), address.replace(/[&#]/g, encodeURIComponent)];
  const [, snapshot, within = "/"] = path.match(/^\/(\d+)(\/.*)?$/) ?? [];
  const render = { quotas: quotasView, trash: trashView, versions: versionsView, snapshots: snapshotsView }[name];
  if (name === "snapshots" && snapshot) load(place, `/snapshot?number=${snapshot}&path=${within}`, pastView);
  else load(place, "/holdings", (holdings) => render(holdings, path));
}
