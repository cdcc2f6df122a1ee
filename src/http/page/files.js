// Shows the answers of /files and /usage: directories, the blocks of a file, the use of space, and files that
// lack replicas. Paths are kept as servers write them: `%`, control characters and bytes that are not text
// appear as `%NN`.

// In a filesystem with more inodes than this, a tree is walked only when the user asks for it.
const WALK_UNASKED_MAX = 50000;

const inUrl = (path) => path.replace(/[^%/]+/gu, encodeURIComponent);
const readable = (path) => path.replace(/%([0-9A-F]{2})/g, (_, hex) => (hex === "25" ? "%" : `\\x${hex}`));
const below = (path, name) => `${path.replace(/\/+$/, "")}/${name}`;
const fileLink = (text, path) => link(readable(text), `#files${inUrl(path)}`);

// Requests `target`, and fills `place` with the elements that `render` makes of the answer. Each request gets
// a new box, so a late answer to an earlier request goes into a box that is no longer on the page.
async function load(place, target, render) {
  const box = el("div", "", remark("Loading…"));
  place.replaceChildren(box);
  try {
    const answer = await askWithLogin(target);
    if (box.isConnected) box.replaceChildren(...render(answer));
  } catch (error) {
    const again = () => load(place, target, render);
    box.replaceChildren(...(loginView(error, again) ?? [failure(error), button("Try again", again)]));
  }
}

function showPath(path) {
  const names = path.split("/").filter(Boolean);
  const steps = names.flatMap((name, i) => [" / ", fileLink(name, `/${names.slice(0, i + 1).join("/")}`)]);
  $("path").replaceChildren(fileLink("All files", "/"), ...steps);
}

function directoryView({ found: { path }, entries, next }) {
  const more = () => load($("listing"), `/files?path=${inUrl(path)}&after=${next}`,
    (page) => directoryView({ ...page, entries: entries.concat(page.entries) }));
  const name = (e) => fileLink(e.name + (e.kind === "dir" ? "/" : ""), below(path, e.name));
  return [...entriesTable(entries, name, next && more), el("p", "", link("What was removed here", `#trash${inUrl(path)}`))];
}

function entriesTable(entries, name, more) {
  const isDir = (entry) => entry.kind === "dir";
  const { compare } = new Intl.Collator([], { numeric: true });
  entries.sort((a, b) => isDir(b) - isDir(a) || compare(a.name, b.name));
  return [
    el("h2", "", "Entries"),
    ...(more ? [button(`Show more than these ${number(entries.length)}`, more)] : []),
    table(entries, "The directory is empty.", [
      ["name", "text", name],
      ["size", "n", (e) => ({ file: bytes(e.size), dir: "" })[e.kind] ?? e.kind],
      ["owner", "n", (e) => `${e.attr.uid}:${e.attr.gid}`],
      ["mode", "mono", (e) => e.attr.mode],
      ["modified", "", (e) => date(e.attr.mtime)],
    ]),
  ];
}

const replicaPill = (name, state) => pill(state, state === "up" ? name : `${name}: ${state}`);

// Updates the server state that is shown on each replica. The blocks of a file are fetched only once, but
// these states change with each new status of the cluster.
function showReplicaStates() {
  for (const replica of document.querySelectorAll(".replica")) {
    const server = cluster.data.find(({ node }) => node === replica.node);
    if (server) update(replica, replicaPill(server.name, server.state));
  }
}

function fileView({ kind, size, attr, target, extents, more }) {
  const facts = el("div", "cards",
    card(kind, target === null ? bytes(size) : `→ ${readable(target)}`, `inode ${attr.inode}, ${counted(attr.nlink, "name")}`),
    card("owner", `${attr.uid}:${attr.gid}`, `mode ${attr.mode}`),
    card("modified", date(attr.mtime), ""));
  if (kind !== "file") return [facts];
  const replica = ({ node, name, state }) => [Object.assign(el("span", "replica", replicaPill(name, state)), { node }), " "];
  const withoutBlock = { inline: "the metadata servers", zero: "nowhere: reserved zeros" };
  return [
    facts,
    el("h2", "", "Blocks"),
    table(extents, "The file has no stored bytes.", [
      ["block", "mono", (e) => e.block ?? e.source],
      ["offset", "n", (e) => number(e.offset)],
      ["length", "n", (e) => bytes(e.len)],
      ["group", "n", (e) => number(e.group)],
      ["stored on", "text", (e) => withoutBlock[e.source] ?? el("span", "", ...e.servers.flatMap(replica))],
    ]),
    ...(more ? [notice("ok", `These are the first ${extents.length} extents.`, "`pohmelfs locate` lists all.")] : []),
  ];
}

function ifIncomplete({ complete, total }, advice) {
  const what = `The tree is large: these figures cover only ${number(total.inode_count)} of its files and directories.`;
  return complete ? [] : [notice("warn", what, advice)];
}

function lackingTable({ lacking, lacking_count }) {
  const rest = lacking_count - lacking.length;
  return [
    el("h2", "", "Files with replicas on silent servers"),
    table(lacking, "None was found.", [
      ["file", "text", (f) => (/ \(version \w+\)$/.test(f.path) ? readable(f.path) : fileLink(f.path, f.path))],
      ["replicas left", "n", (f) => (f.replica_count ? number(f.replica_count) : pill("down", "none"))],
    ]),
    ...(rest ? [remark(`And ${number(rest)} more.`)] : []),
  ];
}

function usageView(usage) {
  const { total, entries, owners } = usage;
  const shares = (title, rows, column, name) => el("div", "", el("h2", "", title), table(rows, "Nothing.", [
    [column, "text", name],
    ["space", "", (s) => bar(s.used, total.used, bytes(s.used))],
    ["inodes", "n", (s) => number(s.inode_count)],
  ]));
  return [
    ...ifIncomplete(usage, "Open a directory further down, or run `pohmelfs fs du`."),
    el("div", "pair",
      shares("Largest entries", entries, "entry", (s) => fileLink(s.name, below(total.name, s.name))),
      shares("Largest owners", owners, "user", (s) => `uid ${s.name}`)),
    remark(`In all: ${bytes(total.used)} in ${counted(total.inode_count, "inode")}.`),
    ...(usage.lacking_count ? lackingTable(usage) : []),
  ];
}

// Shows a file or directory. `address` is its path, encoded as in the URL of the page.
function openPath(address) {
  showPath("/");
  $("usage").replaceChildren();
  load($("listing"), `/files?path=${address.replace(/[&#]/g, encodeURIComponent)}`, (files) => {
    showPath(files.found.path);
    if (files.found.kind !== "dir") return fileView(files.found);
    const walk = () => load($("usage"), `/usage?path=${inUrl(files.found.path)}`, usageView);
    if (cluster?.totals.inode_count <= WALK_UNASKED_MAX) walk();
    else $("usage").append(button("Show who uses the space", walk));
    return directoryView(files);
  });
}

function offerLackingFiles() {
  const found = el("div", "");
  const view = (usage) => [...lackingTable(usage), ...ifIncomplete(usage, "`pohmelfs check` tests all blocks.")];
  $("lacking").replaceChildren(button("Find the files", () => load(found, "/usage?path=/", view)), found);
}
