//! The batches of a key that is bound to a directory get around neither quotas nor the trash.

use pohmelfs_base::namespace::{Op, Reply, check, delegation_on};
use pohmelfs_base::types::space::{Account, Limit, SpaceUpdate};
use pohmelfs_base::types::*;

use crate::world::{World, name};

const DELEGATION: u64 = DelegationUpdate::CHECKED_MIN;
const DIR: InodeId = InodeId(2);
const FILE: InodeId = InodeId(3);

fn make(parent: InodeId, text: &str, kind: FileKind) -> Update {
    let name = name(text);
    let content = Default::default();
    Update::Make(MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true })
}

fn append(inode: InodeId, len: u64) -> Publish {
    let extents = vec![Extent { offset: 0, len, source: ExtentSource::Zero }];
    Publish { inode, extents, grow_to: None, append: true, mtime: None }
}

fn run(world: &mut World, update: Update) -> Reply {
    world.update(&Cred::root(), update)
}

fn take(world: &mut World, delegation: u64, inodes: &[InodeId]) -> Reply {
    run(
        world,
        Update::Delegation(DelegationUpdate::Take { grant: delegation, inodes: inodes.into(), id_count: 9 }),
    )
}

/// A directory that has just got a quota of 1,000 bytes and two inodes, and has one file.
fn limited() -> World {
    let mut world = World::new(63);
    (2..=5).for_each(|level| drop(world.command(Op::RaiseLevel(Level(level))).unwrap()));
    let limit = Limit::new(Some(1000), Some(2));
    run(&mut world, make(ROOT_INODE, "ann", FileKind::Dir)).unwrap();
    run(&mut world, make(DIR, "a", FileKind::File)).unwrap();
    run(&mut world, Update::Space(SpaceUpdate::SetLimit { account: Account::Dir(DIR), limit, force: false }))
        .unwrap();
    world
}

/// Returns how many steps took effect.
fn batch(world: &mut World, at: i64, updates: &[Update]) -> usize {
    take(world, DELEGATION, &[DIR, FILE]).unwrap();
    let step = |update| Logged::Change {
        at: Timestamp(at),
        cred: Cred::root(),
        update: codec::encode(update).unwrap().into(),
    };
    let steps = updates.iter().map(step).collect();
    match run(world, Update::Delegation(DelegationUpdate::Batch { grant: DELEGATION, block: None, steps }))
        .unwrap()
    {
        UpdateReply::Resent { done, .. } => done.into(),
        UpdateReply::Delegation(DelegationOutcome::Done { .. }) => updates.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_checked_batch_stops_at_the_limit() {
    let mut world = limited();
    world.now += 3600 * Timestamp::NANOS;
    assert_eq!(batch(&mut world, 0, &[600, 400, 1].map(|len| Update::Publish(append(FILE, len)))), 2);
    assert_eq!(batch(&mut world, 0, &["b", "c"].map(|name| make(DIR, name, FileKind::File))), 1);
    assert_eq!(world.attr(FILE).unwrap().size, 1000);
    assert!(check(&world.view).unwrap().is_empty());
}

#[test]
fn a_log_that_is_older_than_the_limit_uses_up_the_overdraft() {
    let mut world = limited();
    assert_eq!(batch(&mut world, 0, &["b", "c"].map(|name| make(DIR, name, FileKind::File))), 2);
    assert_eq!(batch(&mut world, 0, &vec![Update::Publish(append(FILE, 1 << 30)); 20]), 15);
}

#[test]
fn a_removed_file_that_grows_opens_no_overdraft() {
    let mut world = limited();
    world.now += 3600 * Timestamp::NANOS;
    run(&mut world, Update::Claim { inode: FILE, number: 1 }).unwrap();
    run(&mut world, Update::Unlink(Unlink { parent: DIR, name: name("a"), dir: false })).unwrap();
    run(&mut world, Update::Publish(append(FILE, 1))).unwrap();
    assert_eq!(
        run(&mut world, Update::Space(SpaceUpdate::PublishAccepted(append(FILE, 1000)))),
        Err(FsError::Quota)
    );
}

#[test]
fn the_times_of_checked_steps_stay_near_those_of_the_cluster() {
    let mut world = limited();
    world.now += 3600 * Timestamp::NANOS;
    for (at, secs) in [(0, -61), (i64::MAX, 59)] {
        batch(&mut world, at, &[Update::Publish(append(FILE, 1))]);
        assert_eq!(world.attr(FILE).unwrap().ctime.0, world.now + secs * Timestamp::NANOS);
    }
}

#[test]
fn an_ended_checked_delegation_never_comes_back() {
    let mut world = limited();
    take(&mut world, DELEGATION, &[DIR]).unwrap();
    take(&mut world, DELEGATION + 1, &[]).unwrap();
    assert_eq!(take(&mut world, DELEGATION, &[]), Err(FsError::Stale));
    assert_eq!(delegation_on(&world.view, DIR).unwrap(), None);
}
