//! Rules of the feed that need hours, older clients, or very many events.

use pohmelfs_base::namespace::feed::{Backlog, Sight, unclosed};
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
    let (name, content) = (name(text), bytes::Bytes::new());
    let make = MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true };
    let UpdateReply::Made { attr, .. } = send(world, Update::Make(make)) else { panic!("{text}") };
    attr.inode
}

/// The answer of a server that has applied the whole log in one run.
fn ask(world: &World, since: Option<Cursor>) -> FeedAnswer {
    let (empty, mut backlog) = (MemoryView::default(), Backlog::default());
    let mut txn = Txn::new(&empty);
    for (index, command) in (1..).zip(&world.log) {
        apply(&mut txn, command).unwrap().unwrap();
        backlog.add(LogIndex(index), txn.take_events());
    }
    let query = FeedQuery { cred: Cred::root(), dir: ROOT_INODE, since, waits: false };
    let sight = Sight::of(&world.view, LogIndex(world.log.len() as u64), None, &query).unwrap().unwrap();
    sight.answer(|from, until| backlog.read(from, until)).unwrap()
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
    let (cursor, inode) = (watch(world), make(world, ROOT_INODE, "f", FileKind::File));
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
    let (cursor, dir) = (watch(world), make(world, ROOT_INODE, "a", FileKind::Dir));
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
    // Each event in this directory takes 80 KiB.
    let deep = (0..255).fold(ROOT_INODE, |dir, _| make(world, dir, &"d".repeat(255), FileKind::Dir));
    let unlinks =
        Vec::from_iter((0..1792).zip([deep, ROOT_INODE].iter().cycle()).map(|(number, &parent)| {
            make(world, parent, &number.to_string(), FileKind::File);
            Unlink { parent, name: name(&number.to_string()), dir: false }
        }));
    let [first, later] = [&unlinks[..256], &unlinks[256..]].map(|unlinks| {
        let cursor = watch(world);
        for some in unlinks.chunks(Update::UNLINKS_MAX) {
            send(world, Update::UnlinkMany(some.to_vec()));
        }
        cursor
    });
    assert_eq!(ask(world, Some(first)), FeedAnswer::Forgotten);
    assert_eq!(kinds(world, later), [Removed; 5]);
}
