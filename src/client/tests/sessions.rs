//! Tests of calls that were given up, and of files that outlive their session.

use super::*;

/// An update that was given up does not take effect later: its caller may have started over.
#[tokio::test]
async fn an_update_that_was_given_up_does_not_take_effect_later() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap();
    let root = client.stat("/").await.unwrap();
    let inode = client.stat("/f").await.unwrap().inode;
    fake.meta[0].set(Fault::Silent);
    let cut = crate::types::SetAttr { size: Some(0), ..crate::types::SetAttr::default() };
    assert_eq!(client.setattr_at(inode, cut, true).await.unwrap_err().errno(), 110);
    assert_eq!(client.unlink_at(root.inode, name("f")).await.unwrap_err().errno(), 110);
    fake.meta[0].set(Fault::None);
    let session = client.core.connection.live_session().unwrap();
    while session.unanswered() > 0 {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(contents(&client, "/f").await, "text");
    assert_eq!(client.stat("/").await.unwrap(), root, "the replacement changes nothing");
}

/// An append that was given up does not take effect later: the caller may append the data again.
#[tokio::test]
async fn an_append_that_was_given_up_does_not_take_effect_later() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    fake.meta[0].set(Fault::Silent);
    let line = Bytes::from_static(b"line;");
    std::assert_matches!(file.append(line.clone()).await, Err(ClientError::GivenUp { .. }));
    fake.meta[0].set(Fault::None);
    file.append(line).await.unwrap();
    assert_eq!(contents(&client, "/f").await, "line;");
}

/// The size that an open file reports includes its unpublished writes. Once the late answer to their publish
/// has arrived, the file reports the cluster's size again, and so shows a truncate by another client.
#[tokio::test]
async fn after_a_late_answer_the_size_comes_from_the_cluster_again() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    file.write_at(0, Bytes::from_static(b"0123456789")).await.unwrap();
    fake.meta[0].set(Fault::Silent);
    std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
    fake.meta[0].set(Fault::None);
    while file.flush().await.is_err() {}
    let cut = crate::types::SetAttr { size: Some(3), ..crate::types::SetAttr::default() };
    fake.client().await.setattr_at(file.inode(), cut, true).await.unwrap();
    assert_eq!(file.attr().await.unwrap().size, 3);
}

#[tokio::test]
async fn an_expired_session_is_reported_and_the_next_call_opens_another() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    let before = client.session_id();
    file.write_at(0, pattern(10, 1)).await.unwrap();
    fake.expire_sessions();
    std::assert_matches!(file.flush().await, Err(ClientError::SessionExpired { .. }));
    client.mkdir("/d", 0o755).await.unwrap();
    assert_ne!(client.session_id(), before);
    std::assert_matches!(file.flush().await, Err(ClientError::SessionExpired { .. }));
}

#[tokio::test]
async fn keep_alives_answer_for_open_files_and_close_ends_the_session() {
    let fake = Fake::start(1, 0).await;
    let options = ClientOptions { session_ttl: Duration::from_secs(1), ..ClientOptions::default() };
    let client = fake.connect(options).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    let other = client.put(&b"text"[..], "/other", PutOptions::default()).await.unwrap().inode;
    let remover = fake.client().await;
    remover.unlink("/f").await.unwrap();
    remover.unlink("/other").await.unwrap();
    remover.close().await;
    // The leader asks each session whether it holds the removed files, and frees the one that nobody holds.
    let orphans = || crate::namespace::orphans(&fake.world.view(), None, 9).unwrap();
    while orphans().len() > 1 || !fake.world.told.lock().contains(&(file.inode(), true)) {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    assert!(fake.world.told.lock().contains(&(other, false)));
    assert_eq!(orphans()[0].inode, file.inode());
    drop(file);
    assert_eq!(crate::namespace::sessions(&fake.world.view()).unwrap().len(), 1);
    let clone = client.clone();
    client.close().await;
    assert!(crate::namespace::sessions(&fake.world.view()).unwrap().is_empty());
    std::assert_matches!(clone.mkdir("/x", 0o755).await, Err(ClientError::Closed | ClientError::At { .. }));
}

/// A call that finds the session expired goes on in a new session, if the call had no effect in the old one.
#[tokio::test]
async fn the_first_call_after_an_expiry_goes_on_in_a_new_session() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let root = crate::types::ROOT_INODE;
    client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap();
    let file = client.share(client.stat("/f").await.unwrap().inode).await.unwrap();
    fake.expire_sessions();
    client.mkdir_at(root, name("d"), 0o755).await.unwrap();
    fake.expire_sessions();
    client.open_at(root, &name("made"), OpenOptions::writing()).await.unwrap();
    fake.expire_sessions();
    client.tmpfile_open_at(root, OpenOptions::writing()).await.unwrap();
    fake.expire_sessions();
    assert_eq!(file.append("more".into()).await.unwrap(), 4);
    fake.expire_sessions();
    let block = pattern(10_000, 1);
    assert_eq!(file.append(block.clone()).await.unwrap(), 8);
    assert_eq!(file.read_at(8, block.len()).await.unwrap(), block);
    fake.expire_sessions();
    assert_eq!(file.truncate(6).await.unwrap().size, 6);
    assert_eq!(contents(&client, "/f").await, "textmo");
}

/// An update is not repeated in the next session if the cluster has forgotten its reply: it may have taken
/// effect.
#[tokio::test]
async fn an_update_of_unknown_outcome_is_not_repeated_in_the_next_session() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let world = fake.world.clone();
    let mut rolls = 0;
    *fake.world.dice.lock() = Some(Box::new(move || {
        rolls += 1;
        if rolls == 1 {
            return Fault::Forgetful;
        }
        if rolls == 2 {
            let sessions = crate::namespace::sessions(&world.view()).unwrap();
            let all = sessions.into_iter().map(|s| s.session).collect();
            world.apply(crate::namespace::Op::ExpireSessions(all)).unwrap();
        }
        Fault::None
    }));
    let made = client.mkdir_at(crate::types::ROOT_INODE, name("d"), 0o755).await;
    std::assert_matches!(made, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. }));
    *fake.world.dice.lock() = None;
}

/// When its session expires, even a client that only reads opens a new session. The cluster must be able to
/// ask the client which files it has open.
#[tokio::test]
async fn a_client_that_only_reads_opens_a_new_session_for_its_files() {
    let fake = Fake::start(1, 0).await;
    let options = ClientOptions { session_ttl: Duration::from_secs(1), ..ClientOptions::default() };
    let client = fake.connect(options).await;
    client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap();
    let file = client.share(client.stat("/f").await.unwrap().inode).await.unwrap();
    let before = client.session_id();
    fake.expire_sessions();
    let renewed = async {
        while client.session_id().is_none_or(|now| Some(now) == before) {
            runtime::sleep(Duration::from_millis(5)).await;
        }
    };
    runtime::timeout(Duration::from_secs(30), renewed).await.expect("a session without a call");
    client.unlink("/f").await.unwrap();
    while fake.world.told.lock().is_empty() {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(fake.world.told.lock()[0], (file.inode(), true));
}

/// After a lock is lost, no change that relies on the lock takes effect. Such a change could overwrite what
/// the next holder of the lock has written.
#[tokio::test]
async fn nothing_is_changed_after_the_lock_was_lost() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let inode = client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap().inode;
    let file = client.share(inode).await.unwrap();
    let owner = crate::types::LockOwner { kind: crate::types::LockKind::Flock, id: 1 };
    let range = crate::types::LockRange::WHOLE;
    let lock = crate::types::Lock { inode, owner, pid: 1, range, write: true, wait: false };
    let locked = async || {
        client.lock(lock).await.unwrap();
        file.renew().await;
        file.on_lock(Some(file.locks_lost()))
    };
    let lost = locked().await;
    lost.write_at(0, "lost".into()).await.unwrap();
    fake.expire_sessions();
    // Let the client notice that the session is over. Use `file` for that, so that `lost` sees no error
    // before the checks below.
    while file.flush().await.is_err() {}

    let is_refused = |done: Result<(), ClientError>| matches!(done, Err(ClientError::SessionExpired { .. }));
    assert!(is_refused(lost.write_at(0, "more".into()).await));
    assert!(is_refused(lost.append("more".into()).await.map(drop)));
    assert!(is_refused(lost.truncate(0).await.map(drop)));
    assert!(is_refused(lost.change_range(0, 4, crate::types::FallocateMode::Zero).await.map(drop)));
    assert!(is_refused(lost.clone_range(4, &file, 0, 4).await.map(drop)));
    assert_eq!(contents(&client, "/f").await, "text");
    // Callers without a lock may write, and so may the owner after locking the file again.
    file.write_at(0, "T".into()).await.unwrap();
    locked().await.truncate(2).await.unwrap();
    assert_eq!(contents(&client, "/f").await, "Te");
}

/// Writes to a file that no longer exists fail, and are not kept in memory.
#[tokio::test]
async fn writes_to_a_file_that_is_gone_fail() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let inode = client.put(&b"text"[..], "/f", PutOptions::default()).await.unwrap().inode;
    let file = client.share(inode).await.unwrap();
    let told = file.told();
    file.write_at(4, "more".into()).await.unwrap();
    client.unlink("/f").await.unwrap();
    fake.expire_sessions();
    fake.world.apply(crate::namespace::Op::FreeOrphans(vec![inode])).unwrap();
    let errno = |done: Result<(), ClientError>| done.map_err(|e| e.errno());
    assert_eq!(errno(file.flush().await), Err(116));
    assert_eq!(errno(file.write_at(8, "and more".into()).await), Err(116));
    assert_eq!(errno(file.append("and more".into()).await.map(drop)), Err(116));
    std::assert_matches!(file.flush_and_report(&told).await, Err(ClientError::SessionExpired { .. }));
    file.flush_and_report(&told).await.unwrap();
}

/// A leader without disk space refuses an update without writing to the log. This refusal says nothing about
/// an earlier attempt, which may be in the log of another leader.
#[tokio::test]
async fn a_refusal_without_disk_space_says_nothing_about_an_earlier_attempt() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    client.mkdir("/before", 0o755).await.unwrap();
    let root = client.stat("/").await.unwrap();
    let next = |faults: &[Fault]| {
        let mut faults = faults.to_vec();
        *fake.world.dice.lock() =
            Some(Box::new(move || if faults.is_empty() { Fault::None } else { faults.remove(0) }));
    };
    next(&[Fault::Full]);
    assert_eq!(client.mkdir("/refused", 0o755).await.unwrap_err().fs(), Some(FsError::NoSpace));
    next(&[Fault::Silent, Fault::Full]);
    assert_eq!(client.mkdir("/refused", 0o755).await.unwrap_err().fs(), Some(FsError::NoSpace));
    assert_eq!(client.stat("/").await.unwrap(), root, "nothing was made");
    next(&[Fault::Forgetful, Fault::Full]);
    client.mkdir("/made", 0o755).await.unwrap();
    assert!(client.stat("/made").await.is_ok());
    next(&[Fault::Full]);
    client.rmdir("/made").await.unwrap();
}

/// A change of the root's attributes takes effect, its answer is lost, and the next attempt is denied. The
/// client must not report this change as denied.
#[tokio::test]
async fn a_change_of_the_root_that_took_effect_is_not_reported_as_denied() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    client.mkdir("/dir", 0o755).await.unwrap();
    let root = client.stat("/").await.unwrap().inode;
    let dir = client.stat("/dir").await.unwrap().inode;
    let lose_then_deny = || {
        let mut faults = [Fault::Forgetful, Fault::Denies].into_iter();
        *fake.world.dice.lock() = Some(Box::new(move || faults.next().unwrap_or_default()));
    };
    let chmod = || crate::types::SetAttr { mode: Some(0o775), ..crate::types::SetAttr::default() };
    lose_then_deny();
    assert_eq!(client.setattr_at(dir, chmod(), false).await.unwrap().mode, 0o775);
    lose_then_deny();
    let error = client.setattr_at(root, chmod(), false).await.unwrap_err();
    std::assert_matches!(error, ClientError::GivenUp { .. });
    assert_eq!(client.stat("/").await.unwrap().mode, 0o775);
}

/// Among many sessions, only those with an inode in its range hear of an orphan. A handle that comes after
/// the answer to a survey still keeps its file.
#[tokio::test]
async fn idle_clients_are_not_asked_about_each_removed_file() {
    let fake = Fake::start(1, 0).await;
    let options = ClientOptions { session_ttl: Duration::from_secs(4), ..ClientOptions::default() };
    let clients = futures::future::join_all((0..20).map(|_| fake.connect(options.clone()))).await;
    let first = &clients[0];
    let second = &clients[1];
    let file = first.open("/open", OpenOptions::writing()).await.unwrap();
    first.mkdir("/gap", 0o755).await.unwrap();
    first.unlink("/open").await.unwrap();
    let orphans = || crate::namespace::orphans(&fake.world.view(), None, 9).unwrap();
    let free_another = async || {
        let inode = first.mkdir("/other", 0o755).await.unwrap().inode;
        first.rmdir("/other").await.unwrap();
        while orphans().iter().any(|orphan| orphan.inode == inode) {
            runtime::sleep(Duration::from_millis(20)).await;
        }
    };
    free_another().await;
    let late = second.open_inode(file.inode(), OpenOptions::reading()).await.unwrap();
    drop(file);
    free_another().await;
    assert_eq!(orphans()[0].inode, late.inode());
    assert!(fake.world.told.lock().iter().filter(|(_, is_held)| !is_held).count() < 10);
}

/// A ban goes by the label, so the default label must not be that of other processes.
#[tokio::test]
async fn a_barred_client_is_told_so_and_does_not_wait_for_its_deadline() {
    assert!(ClientOptions::default().label.contains(&format!(" {} on ", std::process::id())));
    let fake = Fake::start(1, 0).await;
    let hour = Duration::from_hours(1);
    let options = ClientOptions { label: "hog".into(), call_timeout: hour, ..ClientOptions::default() };
    let hog = fake.connect(options).await;
    let admin = fake.client().await;
    let session = hog.session_id().unwrap();
    admin.evict(session, hour).await.unwrap();
    fake.expire_sessions();
    let error = hog.mkdir("/d", 0o755).await.unwrap_err();
    assert!(error.kind() == std::io::ErrorKind::PermissionDenied && error.is_outage(), "{error}");
    admin.evict(session, Duration::ZERO).await.unwrap();
    hog.mkdir("/d", 0o755).await.unwrap();
}

#[tokio::test]
async fn each_session_has_the_kind_of_its_client() {
    use crate::types::sessions::SessionKind::{Mount, Program};
    for (kind, label) in [(Mount, "reworded"), (Program, "the amount at stake")] {
        let fake = Fake::start(1, 0).await;
        let options = ClientOptions { label: label.into(), ..ClientOptions::default() };
        let client = Client::connect_as(kind, &fake.addresses(), options, None).await.unwrap();
        for _ in 0..2 {
            let session = client.core.connection.live_session().unwrap();
            let of_kind = crate::namespace::clients::sessions_of_kind(&fake.world.view(), kind).unwrap();
            assert!(of_kind.contains_key(&session.id()), "{label}");
            client.core.connection.give_up(&session).await;
        }
        assert_eq!(fake.violations(), Vec::<String>::new());
    }
}
