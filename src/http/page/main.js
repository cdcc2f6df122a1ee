// Chooses the view, keeps it up to date, and says when its figures are old.

let view = "";
// When the last status came.
let heard = Date.now();
// The error of the last status request, if no server has answered it.
let outage = null;

function showOutage({ message, hint = "" }) {
  const since = cluster ? ` The figures below are ${asOf(heard)}.` : "";
  const others = otherServers().flatMap(({ name, base }, i) => [i ? ", " : " Other servers with this page: ", link(name, `${base}/`)]);
  update($("stale"), new Text(`${message}.${since}`), el("span", "", hint, ...others));
  update($("moved"));
  showHealth("unknown");
}

function showAge() {
  const isSlow = !outage && Date.now() - heard > SLOW;
  document.body.className = outage ? "stale" : isSlow ? "slow" : "";
  $("age").textContent = isSlow ? `Waiting for ${current.name}.${cluster ? ` Figures ${asOf(heard)}.` : ""}` : "";
  if (outage) showOutage(outage);
  showFeedAges();
}

async function refreshCluster() {
  try {
    await refreshStatus();
    [heard, outage] = [Date.now(), null];
    showCluster();
    showMachines(cluster);
    showMirrors(cluster);
    showReplicaStates();
    const moved = () => el("div", "reason", `${home.name} does not answer: this page now asks `, link(current.name, `${current.base}/`), ".");
    update($("moved"), ...(current === home ? [] : [moved()]));
  } catch (error) {
    outage = error;
  }
  showAge();
}

function route() {
  const [, name = "overview", path = "/"] = location.hash.match(/^#(files|snapshots|trash|quotas|versions|clients|work)(\/.*)?$/) ?? [];
  view = name;
  for (const section of document.querySelectorAll("section")) section.hidden = section.id !== `view-${view}`;
  for (const tab of $("tabs").children) tab.setAttribute("aria-current", tab.hash === `#${view}`);
  if (view === "overview") historyFeed.refresh();
  else if (view === "files") openPath(path);
  else if (["snapshots", "trash", "quotas", "versions"].includes(view)) openHoldings(view, path);
  if (["overview", "clients", "work"].includes(view)) activityFeed.refresh();
  if (view === "clients") openSessions();
  if (view === "clients") refreshConsumers();
  if (view === "work") offerLackingFiles();
}

// Calls `work` for ever, with a pause before each call. The pause begins only after the last answer, so that
// requests to a slow server do not pile up.
async function repeat(pause, work) {
  for (;;) {
    await sleep(pause);
    await work();
  }
}

const isSeen = (...views) => !document.hidden && views.includes(view);

repeat(1000, showAge);
refreshCluster().then(() => {
  addEventListener("hashchange", route);
  route();
  repeat(1000, refreshCluster);
  repeat(3000, returnHome);
  repeat(1000, () => isSeen("clients", "work") && activityFeed.refresh());
  repeat(1000, () => isSeen("clients") && refreshConsumers());
  repeat(2000, () => isSeen("quotas") && quotasBox() && quotasFeed.refresh());
  repeat(5000, () => isSeen("overview") && historyFeed.refresh());
  repeat(5000, () => isSeen("overview") && activityFeed.refresh());
});
