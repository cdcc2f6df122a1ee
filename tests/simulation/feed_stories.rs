//! Stories about the feed of changes (decision 0063).

use std::time::Duration;

use futures::FutureExt;
use pohmelfs_base::types::{Cred, FsError, KeyRole, RenameMode, SetAttr};
use pohmelfs_client::backup::Progress;
use pohmelfs_client::{Client, OpenOptions, RestoreOptions, Watch, WatchItem};
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::delegation_stories::name;
use super::mirror;
use super::stage::Stage;
use super::tenant_stories::{request_count, with_dir};
use super::walk_stories::{fill, write};

/// Less than the time between two keep-alives, which would make up for a forgotten close.
const QUIET: Duration = Duration::from_millis(400);

fn line(item: WatchItem) -> String {
    let WatchItem::Change(change) = item else { return "gap".into() };
    let from = change.from.map(|from| format!("{} ", from.path.display())).unwrap_or_default();
    format!("{} {from}{}", change.kind, change.at.path.display())
}

/// All that comes until the feed is quiet.
async fn heard(watch: &mut Watch) -> String {
    let mut lines = Vec::new();
    while let Ok(item) = runtime::timeout(QUIET, watch.next()).await {
        lines.push(line(item.unwrap()));
    }
    lines.join(", ")
}

async fn chmod(client: &Client, path: &str, mode: u32) {
    client.setattr(path, SetAttr { mode: Some(mode), ..SetAttr::default() }, true).await.unwrap();
}

fn restart(stage: &mut Stage, server: usize) {
    stage.hosts[server].kill();
    stage.servers[&server].lock().source = None;
    stage.pass(1500);
    stage.hosts[server].start();
    stage.pass(2500);
}

#[test]
fn a_mirror_has_no_gap_while_one_leader_after_the_other_is_killed() {
    let (mut stage, ..) = with_dir("/w");
    let clients = stage.run(async { tokio::runtime::Handle::current() });
    let mut mirror = clients.spawn(Box::pin(mirror::run(Duration::from_secs(20))));
    for _ in 0..4 {
        stage.pass(700);
        let leader = stage.leader();
        restart(&mut stage, leader);
    }
    let outcome = stage.until(|_| (&mut mirror).now_or_never()).unwrap();
    assert!(outcome.broken.is_empty() && outcome.gaps == 0, "{outcome:?}");
    assert!(outcome.changes.len() == 7 && outcome.logged > 0, "{outcome:?}");
}

#[test]
fn a_file_is_written_when_its_writer_closes_it_or_ends() {
    let (mut stage, admin, dir) = with_dir("/w");
    for writes_back in [false, true] {
        let admin = admin.clone();
        let writer = stage.client_with(1, keys::bound_to(KeyRole::Client, Some("/w")));
        stage.run(Box::pin(async move {
            writer.set_cache_max(64 << 20);
            writes_back.then(|| writer.start_write_back());
            let mut watch = admin.watch("/w", None).await.unwrap();
            writer.stat("/w").await.unwrap();
            fill(&writer, dir, "d", 30).await;
            assert_eq!(heard(&mut watch).await.matches("written").count(), 30);
            assert_eq!(writer.write_back_use().changes > 0, writes_back);
            let file = writer.open("/w/d/f", OpenOptions::writing()).await.unwrap();
            assert_eq!(heard(&mut watch).await, "created d/f");
            file.append("one".into()).await.unwrap();
            runtime::sleep(Duration::from_secs(3)).await;
            assert_eq!(heard(&mut watch).await, "modified d/f");
            file.clone().close().await.unwrap();
            assert_eq!(heard(&mut watch).await, "written d/f");
            file.append("two".into()).await.unwrap();
            writer.close().await;
            assert_eq!(heard(&mut watch).await, "modified d/f, written d/f");
            admin.remove_tree("/w/d").await.unwrap();
        }));
    }
}

#[test]
fn puts_links_the_trash_and_a_rollback_are_reported() {
    let (mut stage, admin, _) = with_dir("/w");
    stage.run(Box::pin(async move {
        admin.set_trash("/w", Some(Duration::from_secs(600))).await.unwrap();
        let mut watch = admin.watch("/w", None).await.unwrap();
        mirror::put(&admin, "/w", &["a", "b", "c"]).await.unwrap();
        assert_eq!(heard(&mut watch).await, "created a, created a/b, created a/b/c, written a/b/c");
        admin.remove_tree("/w/a/b").await.unwrap();
        assert_eq!(heard(&mut watch).await, "removed a/b/c, removed a/b");
        admin.restore_trash("/w/a/b", &RestoreOptions::default()).await.unwrap();
        assert!(heard(&mut watch).await.contains("created a/b/c, written a/b/c"));
        let snapshot = admin.create_snapshot("/w", "s").await.unwrap();
        admin.link("/w/a/b/c", "/link").await.unwrap();
        admin.write("/link", "new").await.unwrap();
        admin.setxattr("/link", "user.a", "b").await.unwrap();
        admin.unlink("/link").await.unwrap();
        admin.write("/w/empty", "").await.unwrap();
        assert_eq!(heard(&mut watch).await, "written a/b/c, changed a/b/c, created empty, written empty");
        Box::pin(admin.roll_back(&snapshot, &Progress::default())).await.unwrap();
        let undone = heard(&mut watch).await;
        assert!(undone.contains("removed empty") && undone.contains("written a/b/c"), "{undone}");
        let mut watch = admin.watch("/w/a/b", None).await.unwrap();
        let mut late = admin.watch("/w/a/b", "1-2-3".parse().ok()).await.unwrap();
        admin.remove_tree("/w/a").await.unwrap();
        assert_eq!(line(late.next().await.unwrap()), "gap");
        assert!(late.next().await.unwrap_err().is_not_found());
        assert_eq!(line(watch.next().await.unwrap()), "removed c");
        assert!(watch.next().await.unwrap_err().is_not_found());
    }));
}

#[test]
fn users_and_keys_hear_only_of_names_that_they_may_list() {
    let (mut stage, admin, _) = with_dir("/w/own");
    let bound = stage.client_with(0, keys::bound_to(KeyRole::Client, Some("/w")));
    stage.run(Box::pin(async move {
        let user = admin.with_cred(Cred { uid: 7, gid: 7, groups: Vec::new() });
        let mut of_user = user.watch("/w", None).await.unwrap();
        let mut of_key = bound.watch("/w/own", None).await.unwrap();
        assert!(bound.watch("/", None).await.unwrap_err().is_about_key());
        admin.mkdir("/w/private", 0o711).await.unwrap();
        assert_eq!(user.watch("/w/private", None).await.unwrap_err().fs(), Some(FsError::Denied));
        admin.mkdir_all("/w/private/secret/below", 0o755).await.unwrap();
        admin.rename("/w/private/secret", "/w/own/shown", RenameMode::Replace).await.unwrap();
        chmod(&admin, "/w/private", 0o755).await;
        assert_eq!(heard(&mut of_user).await, "created private, created own/shown, changed private");
        assert_eq!(heard(&mut of_key).await, "created shown");
        admin.rename("/w/own", "/away", RenameMode::Replace).await.unwrap();
        chmod(&admin, "/w", 0o700).await;
        for mut watch in [of_user, of_key] {
            assert_eq!(watch.next().await.unwrap_err().fs(), Some(FsError::Denied));
        }
    }));
}

#[test]
fn a_cursor_continues_while_any_server_has_its_changes() {
    let (mut stage, admin, _) = with_dir("/w");
    let cursor = stage.run(async move {
        let cursor = admin.watch("/w", None).await.unwrap().cursor();
        admin.mkdir("/w/a", 0o755).await.unwrap();
        assert_eq!(heard(&mut admin.watch("/", Some(cursor)).await.unwrap()).await, "gap");
        cursor
    });
    for (server, expected) in ["created a", "created a", "gap"].into_iter().enumerate() {
        stage.pass(3000);
        restart(&mut stage, server);
        for first in 0..META {
            let client = stage.client(first);
            let told =
                stage.run(async move { heard(&mut client.watch("/w", Some(cursor)).await.unwrap()).await });
            assert_eq!(told, expected, "after the restart of server {server}");
        }
    }
}

#[test]
fn a_close_costs_nothing_unless_its_file_is_watched() {
    let (mut stage, admin, dir) = with_dir("/w");
    let applied = |stage: &Stage| stage.status(0).unwrap().meta.unwrap().applied;
    let [unwatched, beside, below] = [None, Some("/other"), Some("/w")].map(|watched| {
        let reader = admin.clone();
        let writer = admin.clone();
        stage.run(async move {
            reader.mkdir_all("/other", 0o755).await.unwrap();
            if let Some(path) = watched {
                reader.watch(path, None).await.unwrap();
            }
        });
        let before = (applied(&stage), request_count(&stage));
        stage.run(async move {
            for _ in 0..10 {
                write(&writer, dir, &runtime::random_u64().to_string(), b"new").await;
                runtime::sleep(Duration::from_millis(50)).await;
            }
        });
        (applied(&stage) - before.0, request_count(&stage) - before.1)
    });
    println!("log entries and requests for ten files: {unwatched:?}, {beside:?}, {below:?}");
    assert_eq!([unwatched.0, beside.0, below.0], [20, 20, 30]);
    assert!(beside.1 <= unwatched.1 && beside.1 < below.1);
}

/// The writer's machine stands still for longer than its session lives.
#[test]
fn a_lapse_closes_no_file() {
    for end in ["writes on", "closes", "is evicted"] {
        let (mut stage, admin, dir) = with_dir("/w");
        let writer = stage.client_with(1, keys::bound_to(KeyRole::Client, None));
        let watcher = admin.clone();
        let client = writer.clone();
        let session = writer.session_id().unwrap();
        let (mut watch, file) = stage.run(Box::pin(async move {
            watcher.write("/w/f", "").await.unwrap();
            let mut watch = watcher.watch("/w", None).await.unwrap();
            let inode = client.create_at(dir, name("f"), 0o644, false).await.unwrap().0.inode;
            let file = client.share(inode).await.unwrap();
            file.append("one".into()).await.unwrap();
            assert_eq!(heard(&mut watch).await, "modified f");
            (watch, file)
        }));
        stage.hosts[META].is_paused = true;
        stage.pass(13_000);
        stage.hosts[META].is_paused = false;
        stage.run(Box::pin(async move {
            let open = (end != "closes").then_some(file);
            runtime::sleep(Duration::from_secs(5)).await;
            if let Some(file) = &open {
                assert_eq!(heard(&mut watch).await, "", "{end}");
                if end == "writes on" {
                    file.append("two".into()).await.unwrap();
                    assert_eq!(heard(&mut watch).await, "modified f");
                    file.clone().close().await.unwrap();
                } else {
                    admin.evict(writer.session_id().unwrap(), Duration::ZERO).await.unwrap();
                    runtime::sleep(Duration::from_secs(5)).await;
                }
            }
            assert_eq!(heard(&mut watch).await, "written f", "{end}");
            assert_ne!(writer.session_id(), Some(session));
        }));
    }
}
