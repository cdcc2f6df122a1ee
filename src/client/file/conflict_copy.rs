//! Saves the writes that must not reach their file after an outage, in a new file beside it.
//!
//! `next_session` calls this before it drops them. The kernel of the mount knows where the file is.
//! Holds: the copy gets its name only when it is whole, and only the writer can read it.

use futures::future::BoxFuture;

use super::File;
use super::extents::Source;
use super::unpublished::State;
use crate::coherence::delegations::resend::conflicts::conflict_name;
use crate::coherence::delegations::unstored::{DEPTH_MAX, path_from};
use crate::types::{Cred, InodeId, Name};
use crate::{ClientError, OpenOptions};

impl File {
    /// The directory and the name of this file, and then of each directory above it, as far as they are
    /// known.
    pub(super) fn places(&self) -> Vec<(InodeId, Name)> {
        let place = |inode| self.core().records.kernel_place(inode);
        std::iter::successors(place(self.inode()), |(dir, _)| place(*dir)).take(DEPTH_MAX).collect()
    }

    /// The path of this file for a message. Asks no server.
    #[doc(hidden)]
    #[must_use]
    pub fn shown_path(&self) -> String {
        let places = self.places();
        let below = Vec::from_iter(places.iter().rev().map(|(_, name)| format!("/{name}")));
        path_from(places.last().map_or(self.inode(), |(top, _)| *top), &below.concat())
    }

    /// Saves the unpublished writes, unless the cluster refuses that. Fails only in an outage.
    pub(super) async fn save_conflict(&self, state: &mut State) -> Result<(), ClientError> {
        let place = self.core().records.kernel_place(self.inode());
        let Some((dir, name)) = place.filter(|_| !state.is_published()) else { return Ok(()) };
        let name =
            conflict_name(&name, &format!(".conflict-{}-{}.partial", self.session().id().0, self.inode().0))?;
        let path = self.shown_path();
        match self.copy_writes(state, dir, name.clone()).await {
            Ok(()) => logs::error!(
                path,
                saved_as = %name,
                "the saved file has only the bytes that were not stored yet, and zeros before and between them: \
                 do not put it in the place of the other"
            ),
            Err(error) if error.is_outage() => return Err(error),
            Err(error) => logs::error!(path, %error, "cannot save unpublished bytes beside their file"),
        }
        Ok(())
    }

    /// The future is boxed, because a write may itself lead here.
    fn copy_writes(
        &self,
        state: &State,
        dir: InodeId,
        name: Name,
    ) -> BoxFuture<'static, Result<(), ClientError>> {
        // No kernel has checked that the writer may create files here, so the cluster must.
        let writer =
            Cred { groups: Vec::new(), ..state.writer.as_ref().unwrap_or_else(|| self.cred()).clone() };
        let (client, (_, pieces)) = (self.0.client.with_cred(writer), state.layers(0, u64::MAX));
        Box::pin(async move {
            let copy = client
                .tmpfile_open_at(dir, OpenOptions { mode: 0o600, ..OpenOptions::writing() })
                .await?
                .file;
            for piece in pieces {
                let Source::Here(bytes) = piece.source else { unreachable!("a shared file keeps its bytes") };
                copy.write_at(piece.offset, bytes).await?;
            }
            copy.flush().await?;
            client.link_at(copy.inode(), dir, name).await.map(drop)
        })
    }
}
