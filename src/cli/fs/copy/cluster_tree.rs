//! The cluster's side of a copy.
//!
//! Holds: a name is reached from its root through directories only.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OnceCell;

use super::super::attributes::{DEFAULT_LIST, FileAttributes, is_copied};
use super::super::tree::require_listable;
use super::flags::Flags;
use super::local_tree::LocalTree;
use super::same_bytes::SameBytes;
use super::side::{CopyRoute, ListingPage, PAGE, Side, Stat};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::{Cookie, FsError, InodeId, Listed};

/// The directories that are remembered. Names are copied in the order of their paths, so few are in use.
const DIRS_MAX: usize = 4096;

/// A directory, and what it gives to new files.
#[derive(Clone, Copy, Debug)]
pub struct Dir {
    pub inode: InodeId,
    /// Its group, if it has setgid.
    pub gives_gid: Option<u32>,
    pub gives_list: bool,
}

pub struct ClusterTree<'c> {
    client: &'c Client,
    /// All lie in one directory.
    roots: Vec<PathBuf>,
    /// True if a root that is a symlink stands for the file behind it.
    follows: bool,
    preserves: bool,
    /// `None` stands for the directory of the roots.
    dirs: RefCell<HashMap<Option<CopyRoute>, Rc<OnceCell<Dir>>>>,
}

impl<'c> ClusterTree<'c> {
    pub fn new(client: &'c Client, roots: Vec<PathBuf>, follows: bool, flags: &Flags) -> Self {
        if flags.recursive {
            // A pass over a tree would fill the cache, and the servers' tables of leases, for nothing.
            client.pause_caching(Duration::MAX);
        }
        Self { client, roots, follows, preserves: flags.preserve, dirs: RefCell::default() }
    }

    /// Runs `call`, which uses the inode of `route` or of its directory. A confined key keeps only the tokens
    /// of the inodes that it has seen last, so after a refusal the path is looked up again.
    pub async fn with_tokens<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        route: &CopyRoute,
        call: impl Fn() -> F,
    ) -> Result<T, ClientError> {
        let mut done = Box::pin(call()).await;
        if done.as_ref().is_err_and(ClientError::is_about_key) {
            let mut found = Box::pin(self.look_up(route)).await;
            if found.is_err() || route.is_root() {
                self.dirs.borrow_mut().clear();
                found = Box::pin(self.look_up(route)).await;
            }
            if found.is_ok() {
                done = Box::pin(call()).await;
            }
        }
        done.map_err(|error| error.at(self.path(route)))
    }

    async fn look_up(&self, route: &CopyRoute) -> Result<Option<Stat>, ClientError> {
        let found = match route.names.last() {
            Some(name) => self.client.child(self.dir_of(route).await?.inode, name).await?,
            None => match self.client.resolve(&self.roots[route.root], self.follows).await {
                Err(error) if error.is_not_found() => None,
                resolved => Some(resolved?.found.attr),
            },
        };
        Ok(found.as_ref().map(Stat::from))
    }

    /// The directory that has the name `route`.
    pub async fn dir_of(&self, route: &CopyRoute) -> Result<Dir, ClientError> {
        let parent = route.parent();
        let describe = || async {
            let stat = match &parent {
                Some(parent) => Box::pin(self.look_up(parent)).await?.ok_or(FsError::NotFound)?,
                None => {
                    (&self.client.stat(self.roots[route.root].parent().unwrap_or(Path::new("/"))).await?)
                        .into()
                }
            };
            if !stat.is_dir() {
                return Err(ClientError::from(FsError::NotDir));
            }
            let names = match self.client.listxattr_at(stat.id.inode).await {
                // The directory lies above that of the key, and takes no new files.
                Err(error) if error.is_about_key() => Vec::new(),
                names => names?,
            };
            let gives_gid = (stat.basic.mode & 0o2000 != 0).then_some(stat.basic.gid);
            Ok(Dir {
                inode: stat.id.inode,
                gives_gid,
                gives_list: names.iter().any(|name| name == DEFAULT_LIST),
            })
        };
        let known = self.dirs_with_room().entry(parent.clone()).or_default().clone();
        known.get_or_try_init(|| Box::pin(describe())).await.copied()
    }

    /// Notes a new directory, or with `None` that one has changed.
    pub fn note_dir(&self, route: &CopyRoute, dir: Option<Dir>) {
        self.dirs_with_room().insert(Some(route.clone()), Rc::new(OnceCell::new_with(dir)));
    }

    fn dirs_with_room(&self) -> std::cell::RefMut<'_, HashMap<Option<CopyRoute>, Rc<OnceCell<Dir>>>> {
        let mut dirs = self.dirs.borrow_mut();
        if dirs.len() >= DIRS_MAX {
            dirs.clear();
        }
        dirs
    }

    /// True if `file` has the bytes of the local file at `route`.
    pub async fn has_bytes_of(&self, route: &CopyRoute, file: &Stat, local: &LocalTree) -> bool {
        let compare = || async {
            let (open, metadata) = local.at(route, |place| place.open()).await?;
            if let Some(time) = Stat::from(&metadata).unsettled_for(runtime::wall_clock()) {
                runtime::sleep(time).await;
            }
            Box::pin(self.client.get_shown(file.id.inode, SameBytes::new(open))).await
        };
        self.with_tokens(route, compare)
            .await
            .inspect_err(|error| logs::debug!(%error, "copying again"))
            .is_ok()
    }

    /// Only values that are needed are fetched.
    async fn xattrs(&self, inode: InodeId) -> Result<Vec<(Bytes, Bytes)>, ClientError> {
        let mut all = Vec::new();
        for name in self.client.listxattr_at(inode).await?.into_iter().filter(|name| is_copied(name)) {
            let is_needed = self.preserves || name == ACCESS_LIST;
            let value =
                if is_needed { self.client.getxattr_at(inode, name.clone()).await } else { Ok(Bytes::new()) };
            match value {
                Err(error) if error.fs() == Some(FsError::NoXattr) => {}
                value => all.push((name, value?)),
            }
        }
        Ok(all)
    }
}

impl Side for ClusterTree<'_> {
    type Cursor = Option<Cookie>;

    fn roots(&self) -> &[PathBuf] {
        &self.roots
    }

    async fn stat(&self, route: &CopyRoute) -> Result<Option<Stat>, ClientError> {
        self.with_tokens(route, || self.look_up(route)).await
    }

    async fn page(
        &self,
        route: &CopyRoute,
        dir: &Stat,
        cursor: &mut Self::Cursor,
    ) -> Result<ListingPage, ClientError> {
        // An earlier copy may have given a directory a mode that shuts out its owner, who can change that.
        if cursor.is_none() && dir.basic.uid != self.client.cred().uid {
            self.with_tokens(route, || require_listable(self.client, dir.id.inode)).await?;
        }
        let after = cursor.unwrap_or(Cookie(0));
        let (listed, end) =
            self.with_tokens(route, || self.client.seen_page(dir.id.inode, after, PAGE.into())).await?;
        *cursor = listed.last().map(|last| last.cookie);
        let entry =
            |Listed { name, seen, .. }| Ok((name, Stat { is_bare: seen.bare, ..Stat::from(&seen.attr) }));
        Ok(ListingPage {
            is_last: end || listed.is_empty(),
            entries: listed.into_iter().map(entry).collect(),
        })
    }

    async fn attributes(&self, route: &CopyRoute, stat: &Stat) -> Result<FileAttributes, ClientError> {
        let mut all = stat.basic.clone();
        if !stat.is_bare {
            all.xattrs = self.with_tokens(route, || self.xattrs(stat.id.inode)).await?;
        }
        Ok(all)
    }

    async fn read_link(&self, route: &CopyRoute, stat: &Stat) -> Result<Bytes, ClientError> {
        self.with_tokens(route, || self.client.readlink_at(stat.id.inode)).await
    }
}
