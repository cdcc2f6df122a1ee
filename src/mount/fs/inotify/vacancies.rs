//! Answers the lookups that free a name in the kernel, which raises CREATE and DELETE for no name in use.
//!
//! A directory that is found under a spare name moves there without an event, and keeps its mounts, watches
//! and open files (`d_splice_alias`). Any lookup of its own name moves it back.
//! Holds: these lookups run under the exclusive lock of the parent, so the table of names is exact.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;

use super::Interceptor;
use super::answers::{uncached, wait_while};
use super::state::{REFUSED, Shift, Vacancy};
use crate::fs::kernel::{Dentry, number_of};
use crate::fuse::{Answer, Errno, Interrupt, Op, Request};
use crate::types::FileKind;

/// How the names begin that exist only in the kernel.
pub(super) const SPARE: &str = ".pohmelfs-";
/// So many spare names stay valid, for a program that has got one from `getcwd`.
const SPARE_NAMES_MAX: usize = 4096;
/// Longest wait of another caller for a vacancy to end. It may hold the lock that the echo needs.
const CONTENDED_MAX: Duration = Duration::from_millis(50);

impl Interceptor<'_> {
    pub(super) async fn shift(
        &self,
        shift: Shift,
        asked: Dentry,
        request: Request,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        let state = &self.inotify.state;
        let kernel = &self.inotify.kernel;
        let (node, attr) = match shift {
            Shift::Aside(name) => {
                let now = self.true_child(&name).await?;
                let node = kernel.named(&name).ok_or(REFUSED)?;
                let (attr, _) = self.true_attr(node, request, interrupt).await?;
                if attr.kind != FileKind::Dir || kernel.is_at(node, &name) != Some(true) {
                    return Err(REFUSED);
                }
                kernel.unname(node);
                let mut spare_names = state.spare_names.lock();
                spare_names.truncate(SPARE_NAMES_MAX - 1);
                spare_names.push_front([asked, name.clone()]);
                let owner = now.filter(|now| now.0 == number_of(node)).map(|now| (now.0, FileKind::Dir));
                *state.vacancy.lock() = Some(Vacancy { name, aside: Some(node), owner });
                (node, attr)
            }
            Shift::Back(node) => {
                let (attr, _) = self.true_attr(node, request, interrupt).await?;
                kernel.name_again(node, &asked).then_some((node, attr)).ok_or(REFUSED)?
            }
            Shift::Drop => {
                let now = self.true_child(&asked).await?;
                // Only a file with several names is not noted after its lookup.
                let is_file =
                    kernel.named(&asked).map_or(now.is_some_and(|now| now.1), |node| !kernel.is_dir(node));
                if !is_file {
                    return Err(REFUSED);
                }
                kernel.begin(&request).end(&mut Err(Errno::NOENT));
                let owner = now.map(|now| (now.0, FileKind::File));
                *state.vacancy.lock() = Some(Vacancy { name: asked, aside: None, owner });
                return Err(Errno::NOENT);
            }
        };
        kernel.count(node, &attr);
        Ok(uncached(node, attr))
    }

    /// Prepares the request of another caller. A miss of a spare name would detach the mounts below it.
    pub(super) async fn pass_vacancy(&self, request: &mut Request) {
        let state = &self.inotify.state;
        let dir = request.inode;
        if matches!(request.op, Op::Lookup { .. } | Op::Getattr { .. } | Op::Opendir { .. }) {
            wait_while(CONTENDED_MAX, || state.contended.load(SeqCst) == dir).await;
        }
        if let Op::Lookup { name } = &mut request.op
            && name.starts_with(SPARE.as_bytes())
            && let Some([_, own]) =
                state.spare_names.lock().iter().find(|[spare, _]| spare.0 == dir && *spare.1 == name[..])
        {
            *name = Bytes::copy_from_slice(&own.1);
        }
    }
}
