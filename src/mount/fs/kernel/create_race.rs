//! Decides whether a create may open a file that another machine has made a moment earlier.
//!
//! The first lost race gets ESTALE, so that the kernel checks the file's permissions. If the same thread
//! loses again, the mount checks, with the rights that it sees in `/proc`.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::client::Client;
use crate::fs::caller;
use crate::fs::convert::errno;
use crate::fs::wakeup::STARVED_MAX;
use crate::fuse::{Caller, Errno};
use crate::runtime::{self, Instant};
use crate::types::{Attr, Cred, FileKind, InodeId};

const STICKY: u32 = 0o1000;

/// The threads whose create was lately answered with ESTALE.
#[derive(Debug, Default)]
pub(in crate::fs) struct CreateRaces(Mutex<HashMap<u32, Instant>>);

impl CreateRaces {
    /// Notes that `thread` has lost a race. True if the kernel may be repeating its call already.
    fn loses_again(&self, thread: u32) -> bool {
        let mut losers = self.0.lock();
        losers.retain(|_, at| at.elapsed() < STARVED_MAX);
        losers.insert(thread, runtime::now()).is_some()
    }

    /// Notes that another request of `thread` has got ESTALE, so that the kernel repeats its call.
    pub(in crate::fs) fn note_restart(&self, thread: u32) {
        self.loses_again(thread);
    }

    /// Notes that `thread` has opened a file. The number 0 stands for many threads, so it stays.
    pub(in crate::fs) fn end(&self, thread: u32) {
        if thread != 0 {
            self.0.lock().remove(&thread);
        }
    }

    /// The rights with which `caller` opens the file `made` in `parent`.
    pub(in crate::fs) async fn rights_after_race(
        &self,
        client: &Client,
        caller: &Caller,
        parent: InodeId,
        made: &Attr,
    ) -> Result<Cred, Errno> {
        if made.kind == FileKind::File && made.uid == caller.uid {
            return Ok(caller::bare_cred(caller));
        }
        if !self.loses_again(caller.pid) {
            return Err(Errno::STALE);
        }
        // Only the kernel can follow a symlink or open a special file.
        if made.kind != FileKind::File {
            return Err(Errno::EXIST);
        }
        let dir = client.getattr(parent).await.map_err(|e| errno(&e))?;
        if dir.mode & STICKY != 0 && dir.uid != made.uid && dir.mode & protecting_bits() != 0 {
            return Err(Errno::ACCESS);
        }
        Ok(caller::opener(caller))
    }
}

/// In a sticky directory with one of these permission bits, `O_CREAT` does not open files of other users.
fn protecting_bits() -> u32 {
    match std::fs::read_to_string("/proc/sys/fs/protected_regular").as_deref().map(str::trim) {
        Ok("0") => 0,
        Ok("1") => 0o002,
        _ => 0o022,
    }
}
