// Chooses the view, keeps it up to date, and says when its figures are old.

// If a status request takes longer than this many milliseconds, the page shows the health as unknown.
const SILENCE_MAX = 4000;

let view = "";
let heard = Date.now();

function showStale({ message, hint = "" }) {
  const since = cluster ? ` The figures below are from ${clock(heard / 1000)}.` : "";
  const others = otherServers().flatMap(({ name, base }, i) => [i ? ", " : " Other servers with this page: ", link(name, `${base}/`)]);
  update($("stale"), new Text(`${message}.${since}`), el("span", "", hint, ...others));
  update($("moved"));
  document.body.className = "stale";
  showHealth("unknown");
}

async function refreshCluster() {
  const waiting = setTimeout(() => showStale({ message: `No answer from ${current.name}` }), SILENCE_MAX);
  try {
    await refreshStatus();
    heard = Date.now();
    document.body.className = "";
    showCluster();
    showReplicaStates();
    const moved = () => el("div", "reason", `${home.name} does not answer: this page now asks `, link(current.name, `${current.base}/`), ".");
    update($("moved"), ...(current === home ? [] : [moved()]));
  } catch (error) {
    showStale(error);
  }
  clearTimeout(waiting);
}

function route() {
  const [, name = "overview", path = "/"] = location.hash.match(/^#(files|snapshots|trash|quotas|clients|work)(\/.*)?$/) ?? [];
  view = name;
  for (const section of document.querySelectorAll("section")) section.hidden = section.id !== `view-${view}`;
  for (const tab of $("tabs").children) tab.setAttribute("aria-current", tab.hash === `#${view}`);
  if (view === "overview") refreshCharts();
  else if (view === "files") openPath(path);
  else if (["snapshots", "trash", "quotas"].includes(view)) openHoldings(view, path);
  else refreshActivity();
  if (view === "clients") openSessions();
  if (view === "work") offerLackingFiles();
}

// Calls `work` for ever, with a pause before each call. The pause begins only after the last answer, so that
// requests to a slow server do not pile up.
async function repeat(pause, work) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, pause));
    await work();
  }
}

const isSeen = (...views) => !document.hidden && views.includes(view);

refreshCluster().then(() => {
  addEventListener("hashchange", route);
  route();
  repeat(1000, refreshCluster);
  repeat(3000, returnHome);
  repeat(1000, () => isSeen("clients", "work") && refreshActivity());
  repeat(2000, () => isSeen("quotas") && refreshQuotas());
  repeat(5000, () => isSeen("overview") && refreshCharts());
});
