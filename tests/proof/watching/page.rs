//! Watches the status page in a real browser. The cluster is healthy at first, and in the end all its servers
//! are dead.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use pohmelfs_base::types::Cred;
use pohmelfs_base::wire::status::{History, HistoryPoint, ServerStatus};
use pohmelfs_client::{Client, PutOptions};
use pohmelfs_kit::{Cluster, Shape, http, until};
use serde_json::json;

use super::browser::{Browser, FOREIGN_HOST};
use super::{installed, writer};

/// A name full of characters that must be escaped in HTML and in URLs.
const ODD: &str = "<img src=x onerror=fail()> #?&+%41 \u{e9}";

#[tokio::test(flavor = "multi_thread")]
async fn the_page_tells_the_truth_while_servers_die() {
    let Some(program) = installed(&["chromium-headless-shell", "chromium"]) else { return };
    let keys = "http_files = true\n";
    let mut cluster =
        Cluster::prepare(Shape { meta_keys: keys.into(), data_keys: keys.into(), ..Shape::keyless() }).await;
    // `http_listen` alone must be enough: `peers` names no HTTP address.
    for node in cluster.meta() {
        let config = std::fs::read_to_string(&node.config).unwrap();
        std::fs::write(&node.config, config.replace("\nhttp = ", "\n# http = ")).unwrap();
    }
    cluster.start_all();
    let browser = &mut Browser::start(program, &cluster.root().join("browser"));
    cluster.ready().await;
    let client = writer(&cluster, ODD).await;
    fill(&client).await;

    foreign_pages_read_no_names(browser, &cluster).await;
    // A data server has the whole page too.
    browser.open(&format!("http://{}/", cluster.data()[0].http)).await;
    files_can_be_browsed(browser).await;
    browser.open(&format!("http://{}/", cluster.meta()[0].http)).await;
    clients_and_workers_are_listed(browser).await;
    requests_enter_the_history(&cluster, &client).await;
    the_overview_has_servers_and_charts(browser, &cluster).await;
    late_answers_leave_the_figures_with_their_age(browser).await;
    the_first_screen_has_machines_and_disks(browser, &cluster).await;
    snapshots_trash_and_quotas_are_shown(browser, &cluster, &client).await;
    every_view_fits_a_phone(browser).await;
    a_dead_data_server_has_no_rates_and_its_replicas_are_missed(browser, &mut cluster).await;
    another_server_is_asked_while_the_own_one_is_dead(browser, &mut cluster).await;

    cluster.kill_all();
    browser.shows("#health", "unknown").await;
    browser.shows("#stale", "The figures below are from").await;
    let colors = "[...document.querySelectorAll('.pill')].map(e => getComputedStyle(e).backgroundColor)";
    assert_eq!(browser.run(&format!("new Set({colors}).size")), 1, "nothing stays green");
}

async fn fill(client: &Client) {
    client.link("/data/one", "/data/same").await.unwrap();
    let user = client.with_cred(Cred { uid: 1000, gid: 1000, groups: vec![] });
    let odd = [b"/data/", ODD.as_bytes(), b"\xff"].concat();
    user.put(&vec![1; 512 << 10][..], OsStr::from_bytes(&odd), PutOptions::default()).await.unwrap();
    client.mkdir("/many", 0o755).await.unwrap();
    let made = (0..510).map(|i| client.mkdir(format!("/many/{i}"), 0o755));
    futures::future::try_join_all(made).await.unwrap();
}

async fn foreign_pages_read_no_names(browser: &mut Browser, cluster: &Cluster) {
    let one = &cluster.meta()[0].http;
    let other = &cluster.meta()[1].http;
    let fetch = |url: &str| format!("fetch('{url}?path=/').then(answer => answer.status, () => 'blocked')");
    browser.open(&format!("http://{one}/healthz")).await;
    browser.gives(&fetch(&format!("http://{other}/files")), json!(200)).await;
    browser.open(&format!("http://{}/healthz", one.replace("127.0.0.1", FOREIGN_HOST))).await;
    for route in ["/files", "/usage", "/lookup"] {
        assert_eq!(browser.run(&fetch(&format!("http://{other}{route}"))), "blocked", "{route}");
    }
    assert_eq!(browser.run(&fetch("/files")), 403, "the foreign name leads to a server");
}

async fn files_can_be_browsed(browser: &mut Browser) {
    browser.click("Files").await;
    browser.has_column("#listing", "name", &["data/", "many/"]).await;
    browser.has_column("#usage", "user", &["uid 0", "uid 1000"]).await;
    // The first two rows are the entries of the directory, and the last two are the users. The file with two
    // names counts once.
    browser.has_column("#usage", "space", &["1.5 MiB", "0 B", "1.0 MiB", "512 KiB"]).await;
    browser.has_column("#usage", "inodes", &["3", "511", "513", "1"]).await;
    browser.click("many/").await;
    browser.click("Show more").await;
    browser.gives("document.querySelectorAll('#listing tbody tr').length", json!(510)).await;
    browser.click("All files").await;
    browser.click("data/").await;
    browser.click(ODD).await;
    browser.shows("#path", &format!("{ODD}\\xFF")).await;
    browser.has_column("#listing", "length", &["512 KiB"]).await;
    browser.shows("#listing .pill.ok", "data-3").await;
    browser.run("location.hash = '#files/none'");
    browser.shows("#listing", "check the path").await;
}

async fn clients_and_workers_are_listed(browser: &mut Browser) {
    browser.click("Clients").await;
    browser.has_column("#sessions", "client", &[ODD]).await;
    browser.has_column("main", "client", &[ODD, ODD]).await;
    browser.shows("td[data-column^=written]", "MiB").await;
    browser.click("Work").await;
    browser.shows("#missing", "No replica is known to be missing").await;
    for work in ["repair", "drain", "rebalance"] {
        browser.shows("#recovery", work).await;
    }
    for worker in ["scrub", "catch", "reclaim"] {
        browser.shows("#workers", worker).await;
    }
}

async fn requests_enter_the_history(cluster: &Cluster, client: &Client) {
    until("updates in the history", async || {
        client.setxattr("/data", &b"user.k"[..], &b"v"[..]).await.unwrap();
        has_point(cluster, |point| point.rates.updates > 0.0 && point.latency.update.is_some()).await
    })
    .await;
}

async fn has_point(cluster: &Cluster, is_right: impl Fn(&HistoryPoint) -> bool) -> Result<(), String> {
    let history: History = http::get_json(&cluster.meta()[0].http, "/history").await?;
    if history.hour.iter().any(is_right) { Ok(()) } else { Err(format!("{history:?}")) }
}

async fn the_overview_has_servers_and_charts(browser: &mut Browser, cluster: &Cluster) {
    browser.click("Overview").await;
    browser.shows("#health.ok", "ok").await;
    browser.has_column("#data", "blocks", &["2", "2", "2"]).await;
    let pages: Vec<&str> = cluster.nodes.iter().map(|node| node.http.as_str()).collect();
    browser.has_column("main", "HTTP", &pages).await;
    for range in ["day", "hour"] {
        browser.click(range).await;
        browser.shows("#charts", "used 1.5 MiB").await;
        let drawn = "[...document.querySelectorAll('svg')].filter(e => e.querySelector('[d^=M]')).length";
        browser.gives(drawn, json!(4)).await;
    }
}

async fn late_answers_leave_the_figures_with_their_age(browser: &mut Browser) {
    // Every request waits until the test lets it fail.
    browser.run("realFetch = fetch; gate = Promise.withResolvers(); fetch = () => gate.promise; 0");
    for place in ["#age", "[data-feed=history]", "[data-feed=activity]"] {
        browser.shows(place, " ago").await;
    }
    browser.shows("#cards", "1.5 MiB").await;
    assert_ne!(browser.run("document.querySelector('#health').innerText"), "unknown");
    browser.run("gate.reject(new TypeError())");
    browser.shows("#stale", " ago").await;
    browser.shows("[data-feed=history]", "No answer").await;
    browser.shows("#charts", "used 1.5 MiB").await;
    browser.click("Clients").await;
    browser.has_column("#client-table", "client", &[ODD]).await;
    browser.run("fetch = realFetch; 0");
    browser.click("Overview").await;
    browser.gives("document.body.innerText.includes(' ago')", json!(false)).await;
}

async fn the_first_screen_has_machines_and_disks(browser: &mut Browser, cluster: &Cluster) {
    browser.shows("#machines h3", "127.0.0.1").await;
    browser.shows("#machines .disk", "metadata").await;
    for node in cluster.data() {
        let status: ServerStatus = http::get_json(&node.http, "/status").await.unwrap();
        for directory in status.data.unwrap().directories {
            browser.shows("#machines .disk:has(.bar)", &directory.path).await;
        }
    }
    let bottom = "document.querySelector('#machines').getBoundingClientRect().bottom";
    browser.gives(&format!("{bottom} + scrollY < innerHeight"), json!(true)).await;
}

async fn snapshots_trash_and_quotas_are_shown(browser: &mut Browser, cluster: &Cluster, client: &Client) {
    let order =
        |words: &str| assert!(cluster.command(&Vec::from_iter(words.split(' '))).status.success(), "{words}");
    let dir = format!("/home/{ODD}");
    client.mkdir_all(&dir, 0o755).await.unwrap();
    for path in [format!("{dir}/gone"), "/home/stays".into()] {
        client.write(path, &[7_u8; 95][..]).await.unwrap();
    }
    order("trash set /home --keep 1d");
    order("snapshot create /home monday");
    client.remove_tree(&dir).await.unwrap();
    order("quota set /home --bytes 100");
    cluster.same_state().await;

    browser.click("Quotas").await;
    browser.has_column("#view-quotas", "full", &["95 %"]).await;
    browser.click("Versions").await;
    browser.shows("#view-versions", "0 noncurrent versions").await;
    browser.click("Trash").await;
    browser.has_column("#view-trash", "inodes", &["2"]).await;
    browser.click("Show command").await;
    browser.shows("#view-trash code", &format!("trash restore $'{}'", dir.replace('%', "\\x25"))).await;
    for text in ["Snapshots", "/home@monday", &format!("{ODD}/")] {
        browser.click(text).await;
    }
    browser.has_column("#view-snapshots", "name", &["gone"]).await;
    let (_, metrics) = http::get(&cluster.meta()[0].http, "/metrics").await.unwrap();
    assert!(
        ["} 0.95\n", "trash_bytes 95\n", "snapshots 1\n"].iter().all(|end| metrics.contains(end)),
        "{metrics}"
    );
}

async fn every_view_fits_a_phone(browser: &mut Browser) {
    browser.resize(360);
    for (view, text) in [("files/data", ODD), ("work", "scrub"), ("clients", ODD), ("overview", "leader")] {
        browser.run(&format!("location.hash = '#{view}'"));
        browser.shows("td", text).await;
        let wide = "[...document.querySelectorAll('html, .wrap')].filter(e => e.scrollWidth > e.clientWidth)";
        browser.gives(&format!("{wide}.map(e => e.innerText)"), json!([])).await;
    }
    browser.resize(1200);
}

async fn a_dead_data_server_has_no_rates_and_its_replicas_are_missed(
    browser: &mut Browser,
    cluster: &mut Cluster,
) {
    browser.run("location.hash = '#files/data/one'");
    browser.shows("#listing .pill.ok", "data-3").await;
    cluster.nodes.last_mut().unwrap().kill();
    browser.shows("#listing .pill:not(.ok)", "data-3").await;
    browser.click("Overview").await;
    for column in ["reads", "writes", "in flight"] {
        browser.has_column("#data tr:last-child", column, &["–"]).await;
    }
    browser.shows("#machines .faulty .away", "data-3").await;
    browser.shows("#reasons", "data-server-down").await;
    browser.click("Work").await;
    browser.has_column("#missing", "server", &["data-3"]).await;
    browser.has_column("#missing", "replicas", &["2"]).await;
    browser.click("Find the files").await;
    browser.has_column("#lacking", "replicas left", &["2", "2"]).await;
}

async fn another_server_is_asked_while_the_own_one_is_dead(browser: &mut Browser, cluster: &mut Cluster) {
    let killed_at = http::get_json::<History>(&cluster.meta()[0].http, "/history").await.unwrap().at;
    // Pause the server before killing it, so that the page's requests hang instead of being refused.
    cluster.nodes[0].pause();
    browser.shows("#moved", "meta-1 does not answer").await;
    cluster.nodes[0].kill();
    browser.click("Overview").await;
    browser.has_column("#meta tr:first-child", "state", &["unreachable"]).await;
    browser.has_column("#meta tr:first-child", "requests/s", &["–"]).await;
    cluster.leader().await;
    browser.shows("#health", "degraded").await;
    browser.click("Files").await;
    browser.has_column("#listing", "name", &["data/", "home/", "many/"]).await;

    cluster.nodes[0].start();
    browser.gives("document.querySelector('#moved').innerText", json!("")).await;
    until("the history from before the restart", async || has_point(cluster, |p| p.at <= killed_at).await)
        .await;
}
