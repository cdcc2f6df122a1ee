//! The queries of a mount: the inodes along a path, and the pages of a directory. Each inode comes with the
//! facts that decide whether a kernel may keep the answer.
//!
//! Permissions are those of a lookup and of a listing (`query`).
//! Holds: a directory counts as *open* only if everybody may search it. The namespace would refuse nobody a
//! lookup in such a directory, so a kernel may cache its names without checking permissions.

use crate::namespace::View;
use crate::namespace::inodes::lookup::{dentries, hash_rule, named, step, usable, usable_dir};
use crate::namespace::store::records::Inode;
use crate::namespace::txn::{Step, Stop};
use crate::types::{Cookie, Cred, FsError, InodeId, Listed, Name, NamedInode, Query, QueryReply};

/// Search permission for owner, group and others.
const SEARCH_ALL: u32 = 0o111;

fn is_open(dir: &Inode) -> bool {
    dir.mode & SEARCH_ALL == SEARCH_ALL && dir.acl.is_none()
}

pub(in crate::namespace) fn seen(id: InodeId, inode: &Inode, open: bool) -> NamedInode {
    NamedInode { attr: inode.attr(id), bare: inode.xattr_count == 0 && inode.acl.is_none(), open }
}

/// The inodes along the path `names` from `start`, up to the first name that cannot be looked up.
pub(in crate::namespace) fn steps(
    view: &dyn View,
    cred: &Cred,
    start: InodeId,
    names: &[Name],
) -> Step<Vec<NamedInode>> {
    if names.len() > Query::WALK_MAX {
        return Err(FsError::NameTooLong.into());
    }
    let rule = hash_rule(view)?;
    let mut steps = Vec::with_capacity(names.len());
    usable(view, start)?;
    let mut at = start;
    for name in names {
        match step(view, rule, cred, at, name) {
            Ok((dir, id, inode)) => {
                steps.push(seen(id, &inode, is_open(&dir)));
                at = id;
            }
            // A later name that fails only ends the list: the client asks ahead, and may never need this
            // name.
            Err(Stop::Fs(_)) if !steps.is_empty() => break,
            Err(stop) => return Err(stop),
        }
    }
    Ok(steps)
}

/// An inode, followed by the inodes of `names`. The answer ends before the first name that cannot be looked
/// up.
pub(in crate::namespace) fn here(
    view: &dyn View,
    cred: &Cred,
    start: InodeId,
    names: &[Name],
) -> Step<Vec<NamedInode>> {
    let mut all = vec![seen(start, &usable(view, start)?, false)];
    if !names.is_empty() {
        match steps(view, cred, start, names) {
            Ok(steps) => all.extend(steps),
            // The client sent these names only as a guess at its next lookups, so an error about them does
            // not matter.
            Err(Stop::Fs(_)) => {}
            Err(stop) => return Err(stop),
        }
    }
    Ok(all)
}

/// See [`Query::Permissions`].
pub(in crate::namespace) fn one(
    view: &dyn View,
    cred: &Cred,
    start: InodeId,
    name: &[Name],
) -> Step<QueryReply> {
    let find = if name.is_empty() { here } else { steps };
    find(view, cred, start, name).map(QueryReply::Steps)
}

/// A page of a directory, with the attributes of its entries.
pub(in crate::namespace) fn list(
    view: &dyn View,
    id: InodeId,
    after: Cookie,
    limit: u32,
) -> Step<QueryReply> {
    let open = is_open(&usable_dir(view, id)?);
    let (page, end) = dentries(view, id, after, limit)?;
    let mut entries = Vec::with_capacity(page.len());
    for entry in page {
        let seen = seen(entry.inode, &named(view, entry.inode)?, open);
        entries.push(Listed { cookie: entry.cookie, name: entry.name, seen });
    }
    Ok(QueryReply::Listed { entries, end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::types::{FileKind, MakeNode, ROOT_INODE, SetAttr, SetAttrs, Update};

    fn steps_of(bench: &Bench, names: &[&str]) -> Result<Vec<NamedInode>, FsError> {
        let names = names.iter().map(|n| name(n)).collect();
        match bench.ask(&Query::Steps { start: ROOT_INODE, names })? {
            QueryReply::Steps(steps) => Ok(steps),
            other => panic!("{other:?}"),
        }
    }

    fn chmod(bench: &mut Bench, inode: InodeId, mode: u32) {
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        assert!(bench.update(Update::SetAttrs(SetAttrs { inode, set, by_handle: false })).is_ok());
    }

    #[test]
    fn the_steps_of_a_path_end_at_the_first_name_that_is_not_found() {
        let mut bench = Bench::new();
        let dir = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("d") });
        let file = bench.made(MakeNode { parent: dir, ..bench.file("f") });
        let inodes = |names: &[&str]| {
            steps_of(&bench, names).map(|steps| steps.iter().map(|s| s.attr.inode).collect::<Vec<_>>())
        };
        assert_eq!(inodes(&["d", "f"]), Ok(vec![dir, file]));
        assert_eq!(inodes(&["d", "none", "x"]), Ok(vec![dir]));
        assert_eq!(inodes(&["d", "f", "x"]), Ok(vec![dir, file]));
        assert_eq!(inodes(&["none", "f"]), Err(FsError::NotFound));
        assert_eq!(inodes(&["a"; 257]), Err(FsError::NameTooLong));
    }

    #[test]
    fn a_query_returns_the_start_inode_and_each_step_of_the_path_from_there() {
        let mut bench = Bench::new();
        let dir = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("d") });
        let file = bench.made(MakeNode { parent: dir, ..bench.file("f") });
        let here = |start, names: &[&str]| {
            let names = names.iter().map(|n| name(n)).collect();
            match bench.ask(&Query::Here { start, names })? {
                QueryReply::Steps(steps) => Ok(steps.iter().map(|s| s.attr.inode).collect::<Vec<_>>()),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(here(ROOT_INODE, &["d", "f"]), Ok(vec![ROOT_INODE, dir, file]));
        assert_eq!(here(ROOT_INODE, &["none", "f"]), Ok(vec![ROOT_INODE]));
        assert_eq!(here(file, &["x"]), Ok(vec![file]));
        assert_eq!(here(dir, &[]), Ok(vec![dir]));
        assert_eq!(here(InodeId(99), &["x"]), Err(FsError::Stale));
    }

    #[test]
    fn a_directory_is_open_when_everybody_may_search_it() {
        let mut bench = Bench::new();
        let dir = bench.made(MakeNode { kind: FileKind::Dir, mode: 0o755, ..bench.file("d") });
        bench.made(MakeNode { parent: dir, ..bench.file("f") });
        let open = |bench: &Bench| {
            let Ok(QueryReply::Listed { entries, end: true }) =
                bench.ask(&Query::List { inode: dir, after: Cookie(0), limit: 9 })
            else {
                panic!("no page")
            };
            let by_name = steps_of(bench, &["d", "f"]).unwrap()[1].open;
            assert_eq!((entries.len(), entries[0].seen.open), (1, by_name));
            by_name
        };
        assert!(open(&bench));
        for closed in [0o754, 0o745, 0o655] {
            chmod(&mut bench, dir, closed);
            assert!(!open(&bench), "{closed:o}");
        }
    }
}
