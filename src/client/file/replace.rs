//! Gives an existing file new contents.
//!
//! Holds: from format level 4 on, that is one command for a file of any size. Below that level it takes
//! several, and they are repeated until no other change has come between them (decision 0041).

use crate::types::{
    Attr, Extent, ExtentSource, FsError, InodeId, NewContents, Replace, SetAttr, Timestamp, Update,
};

use super::contents::{Contents, publishes};
use super::unpublished::PUBLISH_EXTENTS_MAX;
use crate::{Client, ClientError};

/// How often a file is overwritten in steps before the call gives way to the other writers.
const ROUNDS_MAX: usize = 16;

/// A regular file that the caller may write, and the attributes that it gets with its new contents.
#[doc(hidden)]
pub struct Replaced {
    pub dir: InodeId,
    pub old: Attr,
    pub mode: Option<u32>,
    pub mtime: Option<Timestamp>,
}

impl Client {
    pub(super) async fn replace(&self, file: &Replaced, contents: &Contents) -> Result<Attr, ClientError> {
        // Extents that are too many for one command travel ahead, in a file without a name.
        let is_long = contents.extents.len() > PUBLISH_EXTENTS_MAX;
        let staged = if is_long { self.stage(file.dir, contents).await? } else { None };
        let new = match &staged {
            Some(staged) => NewContents::Of(staged.inode()),
            None => NewContents::Extents { extents: contents.extents.clone(), size: contents.size },
        };
        let replace = Replace { inode: file.old.inode, contents: new, mode: file.mode, mtime: file.mtime };
        match self.send_with(contents, Update::Replace(replace)).await {
            Err(error) if error.is_unknown_to_servers() => {}
            done => return done,
        }
        // The staged file keeps the blocks for the next round, if another writer overwrites them.
        let _staged = match staged {
            None if contents.session.is_some() => self.stage(file.dir, contents).await?,
            staged => staged,
        };
        Box::pin(self.replace_in_steps(file, contents)).await.map_err(|error| ClientError::Partial {
            left: "the file may be partly new: put it again (after `pohmelfs cluster upgrade`, a put is one step)".into(),
            source: Box::new(error),
        })
    }

    async fn replace_in_steps(&self, file: &Replaced, contents: &Contents) -> Result<Attr, ClientError> {
        let chmod =
            |mode| self.setattr_at(file.old.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false);
        if let Some(mode) = file.mode.filter(|mode| file.old.mode & !mode != 0) {
            // The new contents must not show under the wider old mode.
            chmod(file.old.mode & mode).await?;
        }
        for _ in 0..ROUNDS_MAX {
            match (self.overwrite(file, contents).await?, file.mode) {
                (Some(attr), Some(mode)) if attr.mode != mode => return chmod(mode).await,
                (Some(attr), _) => return Ok(attr),
                (None, _) => {}
            }
        }
        Err(FsError::Busy.into())
    }

    /// Publishes `contents` over the file, and cuts off the rest. `None` if another change came in between.
    async fn overwrite(&self, file: &Replaced, contents: &Contents) -> Result<Option<Attr>, ClientError> {
        let (inode, size) = (file.old.inode, contents.size);
        let mut last: Option<Attr> = None;
        for publish in publishes(inode, &with_zeros(contents), size, file.mtime) {
            let attr = self.send_with(contents, publish).await?;
            // The bytes and the time each count as a change.
            if last.is_some_and(|last| attr.version.0 != last.version.0 + 1 + u64::from(file.mtime.is_some()))
            {
                return Ok(None);
            }
            last = Some(attr);
        }
        let Some(longer) = last.take_if(|attr| attr.size > size) else { return Ok(last) };
        let cut = self.setattr_at(inode, SetAttr { size: Some(size), ..SetAttr::default() }, true).await?;
        // The truncate has set the time. The next round sets it again, and has nothing left to cut.
        Ok(Some(cut).filter(|cut| cut.version.0 == longer.version.0 + 1 && file.mtime.is_none()))
    }
}

/// The extents, with zeros in place of the holes. A publish leaves the old bytes where it has no extent.
fn with_zeros(contents: &Contents) -> Vec<Extent> {
    let zeros = |offset, end| {
        (offset < end).then(|| Extent { offset, len: end - offset, source: ExtentSource::Zero })
    };
    let (mut all, mut end) = (Vec::new(), 0);
    for extent in &contents.extents {
        all.extend(zeros(end, extent.offset));
        all.push(extent.clone());
        end = extent.end();
    }
    all.extend(zeros(end, contents.size));
    all
}
