//! The batches of a key that is bound to a directory get around neither quotas nor the trash.

use pohmelfs_base::namespace::{Breach, Op, Tenancy};
use pohmelfs_base::types::space::{Account, Limit, SpaceUpdate};
use pohmelfs_base::types::*;

use crate::world::{World, name};

fn make(parent: InodeId, text: &str, kind: FileKind) -> Update {
    let (name, content) = (name(text), Default::default());
    Update::Make(MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true })
}

/// The step as the guard lets it pass, if the client has dated it to 1970.
fn narrowed(world: &World, update: &Update) -> Result<Logged, Breach> {
    let key = KeyInfo {
        path: Some("/ann".into()),
        ..KeyInfo::new(KeySerial(1), "ann".to_owned(), KeyRole::Client)
    };
    let step = Logged::Change {
        at: Timestamp(0),
        cred: Cred::root(),
        update: codec::encode(update).unwrap().into(),
    };
    let mut batch = Update::Owner(OwnerUpdate::Batch { grant: 1, block: None, steps: vec![step] });
    let breach =
        Tenancy::new(&world.view, &key, &[].into()).unwrap().narrow_update(world.session, &mut batch);
    let Update::Owner(OwnerUpdate::Batch { mut steps, .. }) = batch else { panic!("{batch:?}") };
    breach.unwrap().map_or_else(|| Ok(steps.remove(0)), Err)
}

#[test]
fn an_overdrawn_directory_only_shrinks_and_removals_are_not_dated_back() {
    let (mut world, dir, file) = (World::new(63), InodeId(2), InodeId(3));
    (2..=5).for_each(|level| drop(world.command(Op::RaiseLevel(Level(level))).unwrap()));
    let extents = vec![Extent { offset: 0, len: 1 << 30, source: ExtentSource::Zero }];
    let limit = Limit::new(Some(1 << 20), None);
    for update in [
        make(ROOT_INODE, "ann", FileKind::Dir),
        make(dir, "a", FileKind::File),
        Update::Publish(Publish { inode: file, extents, grow_to: None, append: false, mtime: None }),
        Update::Space(SpaceUpdate::SetLimit { account: Account::Dir(dir), limit, force: true }),
    ] {
        world.update(&Cred::root(), update).unwrap();
    }
    let create = make(dir, "b", FileKind::File);
    assert!(narrowed(&world, &create).is_ok(), "the log may be older than the limit");
    world.now += 3600 * Timestamp::NANOS;
    world.update(&Cred::root(), make(ROOT_INODE, "later", FileKind::Dir)).unwrap();
    assert_eq!(narrowed(&world, &create), Err(Breach::Overdrawn));
    let removal = narrowed(&world, &Update::Unlink(Unlink { parent: dir, name: name("a"), dir: false }));
    assert!(matches!(removal, Ok(Logged::Change { at, .. }) if at.0 == world.now - 61 * Timestamp::NANOS));
}
