//! Gives a range of a file the contents of another range without copying the bytes.
//!
//! The mount needs this for `FICLONERANGE` and `copy_file_range(2)`. Holds: both files are flushed first, so
//! that the clone includes all earlier writes.
//! Not here: which blocks are shared (`namespace`).

use crate::types::{Attr, CloneRange, Cred, FsError, Update, UpdateReply};

use crate::{ClientError, File};

impl File {
    /// Flushes both files, then gives a range of this file the contents of a range of `from`. Returns the
    /// attributes and the number of bytes cloned. A `len` of 0 means up to the end of `from`. A range with
    /// very many extents is cloned from front to back in several updates; if one update fails, the earlier
    /// ones stay in effect.
    ///
    /// # Errors
    /// Those of [`File::flush`]. [`FsError::Invalid`] if this file is not open for writing, if `from` is not
    /// open for reading, if the range goes beyond the end of `from`, or if the two ranges overlap in the same
    /// file.
    pub async fn clone_range(
        &self,
        offset: u64,
        from: &Self,
        from_offset: u64,
        len: u64,
    ) -> Result<(Attr, u64), ClientError> {
        let cred = self.cred().clone();
        self.clone_range_as(&cred, offset, from, from_offset, len).await
    }

    /// Like [`File::clone_range`], with the rights of `cred`.
    ///
    /// # Errors
    /// Those of [`File::clone_range`].
    #[macros::boxed]
    pub async fn clone_range_as(
        &self,
        cred: &Cred,
        offset: u64,
        from: &Self,
        from_offset: u64,
        len: u64,
    ) -> Result<(Attr, u64), ClientError> {
        if !self.options().write || !from.options().read {
            return Err(FsError::Invalid.into());
        }
        from.flush().await?;
        // If another client is writing to the source, this query makes that client publish.
        from.attr().await?;
        let mut clone =
            CloneRange { from: from.inode(), from_offset, to: self.inode(), to_offset: offset, len };
        let mut done = 0;
        loop {
            match self.send_as(cred, Update::Clone(clone)).await? {
                UpdateReply::Cloned { attr, len, rest: 0 } => return Ok((attr, done + len)),
                UpdateReply::Cloned { len, rest, .. } if len > 0 => {
                    done += len;
                    clone.from_offset += len;
                    clone.to_offset += len;
                    clone.len = rest;
                }
                other => return Err(ClientError::Protocol(format!("{other:?} to Clone"))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::OpenOptions;
    use crate::testing::Fake;
    use crate::types::{CloneRange, Name, ROOT_INODE};

    #[tokio::test]
    async fn a_clone_includes_unflushed_writes_of_both_files() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let open = async |text: &str| {
            client.open_at(ROOT_INODE, &Name::new(text).unwrap(), OpenOptions::writing()).await.unwrap().file
        };
        let a = open("a").await;
        let b = open("b").await;
        a.write_at(0, "0123456789".into()).await.unwrap();
        b.write_at(0, "abcdefghij".into()).await.unwrap();
        let (attr, len) = b.clone_range(8, &a, 2, 0).await.unwrap();
        assert_eq!((attr.size, len), (16, 8));
        assert_eq!(b.read_at(0, 100).await.unwrap(), "abcdefgh23456789");
        let (_, len) = b.clone_range(0, &b, 8, 4).await.unwrap();
        assert_eq!((len, b.read_at(0, 100).await.unwrap()), (4, "2345efgh23456789".into()));
        // Write every third byte. That makes so many extents that the clone needs more than one update.
        let count = CloneRange::EXTENTS_MAX + 10;
        for i in 0..count {
            a.write_at(100 + 3 * i as u64, "x".into()).await.unwrap();
            if i % 500 == 0 {
                // Flush while the bytes still fit inside the publish: there are no data servers here.
                a.flush().await.unwrap();
            }
        }
        let (attr, len) = b.clone_range(0, &a, 0, 0).await.unwrap();
        assert_eq!((attr.size, len), (a.attr().await.unwrap().size, attr.size));
        let all = usize::try_from(len).unwrap();
        assert_eq!(a.read_at(0, all).await.unwrap(), b.read_at(0, all).await.unwrap());
        let reading = client.open_inode(b.inode(), OpenOptions::reading()).await.unwrap();
        assert_eq!(reading.clone_range(0, &a, 0, 1).await.unwrap_err().errno(), 22);
        assert_eq!(b.clone_range(0, &a, len, 1).await.unwrap_err().errno(), 22);
        client.close().await;
    }
}
