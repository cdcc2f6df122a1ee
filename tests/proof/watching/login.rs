//! With keys, names of files need TLS and a token, in a browser and for curl. Health and metrics stay open.

use std::process::Command;

use pohmelfs_kit::{Cluster, Shape, http};

use super::browser::Browser;
use super::{installed, writer};

#[tokio::test(flavor = "multi_thread")]
async fn names_of_files_need_a_login() {
    let keys = "http_files = true\nkey_file = 'keys/host.key'\n";
    let mut cluster = Cluster::prepare(Shape {
        meta: 1,
        data: 1,
        meta_keys: keys.into(),
        data_keys: keys.into(),
        ..Shape::keyless()
    })
    .await;
    let dir = cluster.root().join("keys").display().to_string();
    assert!(cluster.command(&["keys", "init", "--dir", &dir, "--hosts", "host"]).status.success());
    cluster.key = Some(pohmelfs::Key::load(format!("{dir}/admin.key")).unwrap());
    cluster.start_all();
    cluster.ready().await;
    writer(&cluster, "writer").await;
    let token = String::from_utf8(cluster.command(&["keys", "login", "--dir", &dir]).stdout).unwrap();
    let token = token.trim();
    let page = &cluster.data()[0].http;

    // Open more connections than the server keeps at a time, and send nothing on them.
    let mut silent = Vec::new();
    for _ in 0..400 {
        silent.push(tokio::net::TcpStream::connect(page).await.unwrap());
    }
    for (route, code) in [
        ("lookup", 401),
        ("files", 401),
        ("usage", 401),
        ("consumers", 401),
        ("metrics", 200),
        ("readyz", 200),
    ] {
        assert_eq!(http::get(page, &format!("/{route}?path=/data")).await.unwrap().0, code, "{route}");
    }
    if let Some(curl) = installed(&["curl"]) {
        let out = Command::new(curl)
            .args(["--silent", "--show-error", "--noproxy", "*", "--cacert", &format!("{dir}/authority.crt")])
            .args(["--oauth2-bearer", token, &format!("https://{page}/files?path=/data/one")])
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&out.stdout).contains("1048576"), "{out:?}");
    }

    let Some(program) = installed(&["chromium-headless-shell", "chromium"]) else { return };
    let browser = &mut Browser::start(program, &cluster.root().join("browser"));
    browser.accept_certificates();
    browser.open(&format!("https://{page}/#files/data")).await;
    for (shown, pasted) in [("need a login", &token[..100]), ("not a whole token", token)] {
        browser.shows("#listing", shown).await;
        browser.run(&format!("document.querySelector('input').value = ' {pasted} '"));
        browser.click("Log in").await;
    }
    browser.shows("#listing a", "one").await;
    browser.shows("#usage", "In all: 1.0 MiB").await;
}
