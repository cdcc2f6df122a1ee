//! Gives an existing file new contents below format level 4, where that takes several commands.
//!
//! Holds: the steps of a put are repeated until no other change has come between them (decision 0041).

use crate::connection::metadata::session::Handle;
use crate::file::contents::{FileContents, publishes};
use crate::file::replace::Replaced;
use crate::types::{Attr, Extent, ExtentSource, FsError, SetAttr};
use crate::{Client, ClientError, File};

/// How often a file is overwritten in steps before the call gives way to the other writers.
const ROUNDS_MAX: usize = 16;

impl File {
    /// Clones all of `source` over this file, and cuts off the rest. Returns the new size.
    pub(crate) async fn copy_in_steps(&self, source: &Self) -> Result<u64, ClientError> {
        let (attr, len) = self.clone_range(0, source, 0, 0).await?;
        if attr.size > len {
            self.truncate(len).await?;
        }
        Ok(len)
    }
}

impl Client {
    /// `staged` is a file without a name that has the contents already.
    pub(crate) async fn replace_in_steps(
        &self,
        file: &Replaced,
        contents: &FileContents,
        staged: Option<Handle>,
    ) -> Result<Attr, ClientError> {
        // The staged file keeps the blocks for the next round, if another writer overwrites them.
        let _staged = match staged {
            None if contents.session.is_some() => self.stage(file.dir, contents).await?,
            staged => staged,
        };
        Box::pin(self.overwrite_undisturbed(file, contents)).await.map_err(|error| ClientError::Partial {
            left: "the file may be partly new: put it again (after `pohmelfs cluster upgrade`, a put is one step)".into(),
            source: Box::new(error),
        })
    }

    async fn overwrite_undisturbed(
        &self,
        file: &Replaced,
        contents: &FileContents,
    ) -> Result<Attr, ClientError> {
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
    async fn overwrite(&self, file: &Replaced, contents: &FileContents) -> Result<Option<Attr>, ClientError> {
        let inode = file.old.inode;
        let size = contents.size;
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
fn with_zeros(contents: &FileContents) -> Vec<Extent> {
    let zeros = |offset, end| {
        (offset < end).then(|| Extent { offset, len: end - offset, source: ExtentSource::Zero })
    };
    let mut all = Vec::new();
    let mut end = 0;
    for extent in &contents.extents {
        all.extend(zeros(end, extent.offset));
        all.push(extent.clone());
        end = extent.end();
    }
    all.extend(zeros(end, contents.size));
    all
}
