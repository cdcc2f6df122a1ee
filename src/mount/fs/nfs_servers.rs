//! Recognizes the requests of NFS servers, which need write-through and lasting positions in directories.
//!
//! NFS clients take a create or a rename for durable once the server has replied, and servers send no fsync
//! for it. The kernel tells of a file handle only if it lacks the inode, so servers are also known by name.
//! Holds: the write-back mode ends for good before the first change of a server runs.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;

use super::caller;
use super::convert::flag;
use crate::client::Client;
use crate::fuse::{Op, Request};
use crate::runtime::{self, Instant};

/// The names of the kernel's server, NFS-Ganesha and UNFS3, as `/proc` has them.
const PROGRAMS: [&[u8]; 3] = [b"nfsd\n", b"ganesha.nfsd\n", b"unfsd\n"];
/// How long the threads of other programs are not looked at again.
const SPARED: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct NfsServers {
    client: Client,
    /// The threads that were looked at since this time, and whether each belongs to a server.
    known: Mutex<(Instant, HashMap<u32, bool>)>,
}

impl NfsServers {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.clone(), known: Mutex::new((runtime::now(), HashMap::new())) }
    }

    /// True for a reader that gets a position from one open of a directory, and continues from it in a later
    /// open. NFS servers do so for each page. Outside the mount's PID namespace, the kernel's server is known
    /// by an open without `O_DIRECTORY`, which the C library and most programs set.
    pub(super) fn goes_on_elsewhere(&self, thread: u32, flags: u32) -> bool {
        self.include(thread) || (flags & flag::DIRECTORY == 0 && caller::may_be_kernel(thread))
    }

    pub(super) fn note(&self, request: &Request) {
        let thread = request.caller.pid;
        let is_server = match &request.op {
            Op::Lookup { name } if name == "." => !Path::new(&format!("/proc/self/task/{thread}")).exists(),
            Op::Write { .. } | Op::Flush { .. } => false,
            op => op.may_change() && self.client.writes_back() && self.include(thread),
        };
        if is_server && self.client.writes_back() {
            self.client.stop_write_back();
            logs::info!(thread, "an NFS server or another user of file handles works here: writing through");
        }
    }

    fn include(&self, thread: u32) -> bool {
        let (since, threads) = &mut *self.known.lock();
        if since.elapsed() >= SPARED {
            *since = runtime::now();
            threads.clear();
        }
        let look = || caller::process(thread).is_some_and(|(_, name)| PROGRAMS.contains(&&name[..]));
        *threads.entry(thread).or_insert_with(look)
    }
}
