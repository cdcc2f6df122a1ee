//! Saves the writes that must not reach their file after an outage, in a new file.
//!
//! `after_outage` calls this before it drops them. The kernel of the mount knows where the file is.
//! Holds: the copy gets its name only when it is whole, and only the writer can read it.

use futures::future::BoxFuture;

use super::File;
use super::extents::PieceSource;
use super::unpublished::FileState;
use crate::coherence::delegations::unstored::{path_from, places};
use crate::losses::conflict_copies::{PARTIAL_ADVICE, RootCalls, conflict_name, copier, lost_and_found};
use crate::types::{Attr, Cred, InodeId, Name, Query, Update};
use crate::{ClientError, OpenOptions};

impl File {
    /// The path of this file for a message. Asks no server.
    #[must_use]
    #[macros::internal]
    pub fn shown_path(&self) -> String {
        let places = places(&self.core().records, self.inode());
        let below = Vec::from_iter(places.iter().rev().map(|(_, name)| format!("/{name}")));
        path_from(places.last().map_or(self.inode(), |(top, _)| *top), &below.concat())
    }

    /// Saves the unpublished writes, unless the cluster refuses that. Fails only in an outage.
    pub(super) async fn save_conflict(&self, state: &mut FileState) -> Result<(), ClientError> {
        let place = self.core().records.kernel_place(self.inode());
        let Some((dir, name)) = place else { return Ok(()) };
        if state.is_published() {
            return Ok(());
        }
        let name =
            conflict_name(&name, &format!(".conflict-{}-{}.partial", self.session().id().0, self.inode().0))?;
        let path = self.shown_path();
        let writer = copier(state.writer.as_ref().unwrap_or_else(|| self.cred()));
        let mut saved = self.copy_writes(state, &writer, dir, name.clone()).await.map(|()| name.to_string());
        let tokens = &self.core().connection.tokens;
        let calls = Calls { file: self, cred: tokens.root_or(&writer) };
        let user = tokens.mapped(&writer);
        if saved.as_ref().is_err_and(|error| !error.is_outage())
            && let Some(dir) = lost_and_found(&calls, tokens, &user).await?
        {
            let copied = self.copy_writes(state, &writer, dir.inode, name.clone()).await;
            let separator = if tokens.maps_users() { '.' } else { '/' };
            saved = copied.map(|()| format!("lost+found{separator}{}/{name}", user.uid));
        }
        self.core().records.changed_behind_kernel();
        match saved {
            Ok(saved_as) => logs::error!(path, %saved_as, "{PARTIAL_ADVICE}"),
            Err(error) if error.is_outage() => return Err(error),
            Err(error) => logs::error!(path, %error, "cannot save unpublished bytes in a conflict copy"),
        }
        Ok(())
    }

    /// The future is boxed, because a write may itself lead here.
    fn copy_writes(
        &self,
        state: &FileState,
        writer: &Cred,
        dir: InodeId,
        name: Name,
    ) -> BoxFuture<'static, Result<(), ClientError>> {
        let client = self.0.client.with_cred(writer.clone());
        let (_, pieces) = state.layers(0, u64::MAX);
        Box::pin(async move {
            let copy = client
                .tmpfile_open_at(dir, OpenOptions { mode: 0o600, ..OpenOptions::writing() })
                .await?
                .file;
            copy.mark_as_scratch();
            for piece in pieces {
                let PieceSource::Here(bytes) = piece.source else {
                    unreachable!("a shared file keeps its bytes")
                };
                copy.write_at(piece.offset, bytes).await?;
            }
            copy.flush().await?;
            client.link_at(copy.inode(), dir, name).await.map(drop)
        })
    }
}

fn unless_refused<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if !error.is_outage() => Ok(None),
        other => other.map(Some),
    }
}

struct Calls<'a> {
    file: &'a File,
    cred: Cred,
}

impl RootCalls for Calls<'_> {
    async fn find(&self, parent: InodeId, name: Name) -> Result<Option<Attr>, ClientError> {
        let reply = unless_refused(self.file.core().query(&self.cred, Query::Lookup { parent, name }).await)?;
        Ok(reply.and_then(|reply| reply.attrs().pop().cloned()))
    }

    async fn attempt(&self, update: Update) -> Result<(), ClientError> {
        unless_refused(self.file.core().update(&self.cred, update).await).map(drop)
    }
}
