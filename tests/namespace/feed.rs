//! Rules of the feed that need hours, clients that report no closes, or very many events.

use pohmelfs_base::namespace::feed::{Backlog, Visibility, unclosed};
use pohmelfs_base::namespace::{MemoryView, Op, Txn, apply};
use pohmelfs_base::types::feed::ChangeKind::{Created, Modified, Removed, Written};
use pohmelfs_base::types::feed::*;
use pohmelfs_base::types::*;

use super::world::{World, name};

const MINUTE: i64 = 60 * Timestamp::NANOS;

fn send(world: &mut World, update: Update) -> UpdateReply {
    world.update(&Cred::root(), update).unwrap()
}

fn make(world: &mut World, parent: InodeId, text: &str, kind: FileKind) -> InodeId {
    let name = name(text);
    let content = bytes::Bytes::new();
    let make = MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true };
    let UpdateReply::Made { attr, .. } = send(world, Update::Make(make)) else { panic!("{text}") };
    attr.inode
}

/// The answer of a server that has applied the whole log in one run.
fn ask(world: &World, since: Option<Cursor>) -> FeedAnswer {
    ask_with(world, None, ROOT_INODE, since).unwrap()
}

fn ask_with(
    world: &World,
    key: Option<&KeyInfo>,
    dir: InodeId,
    since: Option<Cursor>,
) -> FsResult<FeedAnswer> {
    let empty = MemoryView::default();
    let mut backlog = Backlog::default();
    let mut txn = Txn::new(&empty);
    for (index, command) in (1..).zip(&world.log) {
        apply(&mut txn, command).unwrap().unwrap();
        backlog.add(LogIndex(index), txn.take_events());
    }
    let query = FeedQuery { cred: Cred::root(), dir, since, waits: false };
    let visibility = Visibility::of(&world.view, LogIndex(world.log.len() as u64), key, &query).unwrap()?;
    visibility.answer(|from, until| backlog.read(from, until))
}

fn kinds(world: &World, since: Cursor) -> Vec<ChangeKind> {
    let FeedAnswer::Page { changes, .. } = ask(world, Some(since)) else { panic!("a gap") };
    changes.iter().map(|change| change.kind).collect()
}

fn watch(world: &mut World) -> Cursor {
    world.command(Op::RaiseLevel(Level::FEED)).unwrap();
    send(world, Update::Feed(FeedUpdate::Mark(ROOT_INODE)));
    let FeedAnswer::Page { next, .. } = ask(world, None) else { panic!("no mark") };
    next
}

#[test]
fn each_publish_counts_as_a_close_until_the_session_reports_closes() {
    let world = &mut World::new(63);
    let cursor = watch(world);
    let inode = make(world, ROOT_INODE, "f", FileKind::File);
    let extents = vec![Extent { offset: 0, len: 1, source: ExtentSource::Inline("x".into()) }];
    let publish = Update::Publish(Publish { inode, extents, grow_to: None, append: true, mtime: None });
    for owed in [vec![], vec![inode]] {
        send(world, publish.clone());
        send(world, publish.clone());
        assert_eq!(unclosed(&world.view, world.session, None).unwrap(), Some(owed));
        send(world, Update::Feed(FeedUpdate::Closed(vec![inode, inode, ROOT_INODE])));
    }
    assert_eq!(kinds(world, cursor), [Created, Written, Written, Modified, Modified, Written]);
    assert_eq!(unclosed(&world.view, world.session, None).unwrap(), None);
}

#[test]
fn a_mark_lasts_an_hour_and_a_later_one_does_not_hide_the_gap() {
    let world = &mut World::new(63);
    let cursor = watch(world);
    let dir = make(world, ROOT_INODE, "a", FileKind::Dir);
    let record_count = world.contents().len();
    send(world, Update::Feed(FeedUpdate::Mark(dir)));
    for _ in 0..2 {
        world.now += 64 * MINUTE;
        watch(world);
    }
    assert_eq!((kinds(world, cursor), world.contents().len()), (vec![Created], record_count));
    world.now += 66 * MINUTE;
    make(world, ROOT_INODE, "unseen", FileKind::Dir);
    assert_eq!(ask(world, Some(cursor)), FeedAnswer::Unmarked);
    watch(world);
    assert_eq!(ask(world, Some(cursor)), FeedAnswer::Unmarked);
}

#[test]
fn a_server_forgets_the_oldest_events_and_answers_in_pages() {
    let world = &mut World::new(63);
    world.command(Op::RaiseLevel(Level::FEED)).unwrap();
    // Each event in this directory takes over 80 KiB.
    let deep = (0..255).fold(ROOT_INODE, |dir, _| make(world, dir, &"d".repeat(255), FileKind::Dir));
    let unlinks =
        Vec::from_iter((0..1792).zip([deep, ROOT_INODE].iter().cycle()).map(|(number, &parent)| {
            make(world, parent, &number.to_string(), FileKind::File);
            Unlink { parent, name: name(&number.to_string()), dir: false }
        }));
    let [first, later] = [&unlinks[..384], &unlinks[384..]].map(|unlinks| {
        let cursor = watch(world);
        for some in unlinks.chunks(Update::UNLINKS_MAX) {
            send(world, Update::UnlinkMany(some.to_vec()));
        }
        cursor
    });
    assert_eq!(ask(world, Some(first)), FeedAnswer::Forgotten);
    assert_eq!(kinds(world, later), [Removed; 5]);
}

/// Marks a directory, and returns a cursor of that mark that is lowered to the start of the log.
fn lowered_cursor(world: &mut World, dir: InodeId) -> Cursor {
    send(world, Update::Feed(FeedUpdate::Mark(dir)));
    let Ok(FeedAnswer::Page { next, .. }) = ask_with(world, None, dir, None) else { panic!("no mark") };
    format!("{}-1-0", next.to_string().split_once('-').unwrap().0).parse().unwrap()
}

/// The names that a key with this path hears of.
fn heard(world: &World, path: Option<&str>, dir: InodeId, since: Cursor) -> FsResult<Vec<Name>> {
    let mut key = KeyInfo::new(KeySerial(1), "reader", KeyRole::Client);
    key.path = path.map(str::to_owned);
    let FeedAnswer::Page { changes, .. } = ask_with(world, Some(&key), dir, Some(since))? else {
        panic!("a gap")
    };
    Ok(changes.into_iter().map(|change| change.at.name).collect())
}

#[test]
fn a_lowered_cursor_shows_nothing_from_before_the_mark_or_from_outside_the_key() {
    let world = &mut World::new(63);
    watch(world);
    let [outside, inside] = ["hr", "ten"].map(|text| make(world, ROOT_INODE, text, FileKind::Dir));
    let dir = make(world, outside, "proj", FileKind::Dir);
    make(world, dir, "unmarked", FileKind::Dir);
    let cursor = lowered_cursor(world, dir);
    make(world, dir, "secret", FileKind::Dir);
    let rename = Rename {
        from_parent: outside,
        from_name: name("proj"),
        to_parent: inside,
        to_name: name("proj"),
        mode: RenameMode::Replace,
    };
    send(world, Update::Rename(rename));
    make(world, dir, "shown", FileKind::Dir);
    assert_eq!(heard(world, None, dir, cursor), Ok(vec![name("secret"), name("shown")]));
    for path in ["/ten", "/ten/proj"] {
        assert_eq!(heard(world, Some(path), dir, cursor), Ok(vec![name("shown")]));
    }
}

#[test]
fn a_user_hears_nothing_from_the_time_when_it_could_not_reach_the_directory() {
    let world = &mut World::new(63);
    watch(world);
    let top = make(world, ROOT_INODE, "top", FileKind::Dir);
    let dir = make(world, top, "proj", FileKind::Dir);
    let cursor = lowered_cursor(world, dir);
    for (mode, text) in [(0o700, "secret"), (0o711, "shown")] {
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        send(world, Update::SetAttrs(SetAttrs { inode: top, set, by_handle: false }));
        make(world, dir, text, FileKind::Dir);
    }
    let mut key = KeyInfo::new(KeySerial(1), "reader", KeyRole::Client);
    key.users = KeyUsers::SquashRoot;
    let Ok(FeedAnswer::Page { changes, .. }) = ask_with(world, Some(&key), dir, Some(cursor)) else {
        panic!("no page")
    };
    assert_eq!(Vec::from_iter(changes.into_iter().map(|change| change.at.name)), [name("shown")]);
}

#[test]
fn a_key_gets_the_last_events_of_a_removed_directory_only_if_it_reached_that() {
    let world = &mut World::new(63);
    watch(world);
    let [top, _] = ["ten", "other"].map(|text| make(world, ROOT_INODE, text, FileKind::Dir));
    let dir = make(world, top, "gone", FileKind::Dir);
    make(world, dir, "last", FileKind::Dir);
    let cursor = lowered_cursor(world, dir);
    for (parent, text) in [(dir, "last"), (top, "gone"), (ROOT_INODE, "ten")] {
        send(world, Update::Unlink(Unlink { parent, name: name(text), dir: true }));
        assert_eq!(heard(world, Some("/ten"), dir, cursor), Ok(vec![name("last")]));
        for path in ["/other", "/missing", "/ten/gone/last"] {
            assert!(heard(world, Some(path), dir, cursor).is_err(), "{path}");
        }
    }
}
