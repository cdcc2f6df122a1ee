//! Gives an existing file new contents.
//!
//! Holds: that is one command for a file of any size.

use crate::types::{Attr, InodeId, NewContents, Replace, Timestamp, Update};

use super::contents::FileContents;
use super::unpublished::PUBLISH_EXTENTS_MAX;
use crate::{Client, ClientError};

/// A regular file that the caller may write, and the attributes that it gets with its new contents.
pub struct Replaced {
    /// The directory in which the file was found.
    pub dir: InodeId,
    /// Its present attributes.
    pub old: Attr,
    /// Its new mode, if that changes.
    pub mode: Option<u32>,
    /// Its new modification time, if the caller sets one.
    pub mtime: Option<Timestamp>,
}

impl Client {
    pub(super) async fn replace(
        &self,
        file: &Replaced,
        contents: &FileContents,
    ) -> Result<Attr, ClientError> {
        // Extents that are too many for one command travel ahead, in a file without a name.
        let is_long = contents.extents.len() > PUBLISH_EXTENTS_MAX;
        let staged = if is_long { self.stage(file.dir, contents).await? } else { None };
        let new = match &staged {
            Some(staged) => NewContents::Of(staged.inode()),
            None => NewContents::Extents { extents: contents.extents.clone(), size: contents.size },
        };
        let replace = Replace { inode: file.old.inode, contents: new, mode: file.mode, mtime: file.mtime };
        self.send_with(contents, Update::Replace(replace)).await
    }
}
