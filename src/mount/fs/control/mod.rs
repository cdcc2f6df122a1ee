//! Takes [control requests](crate::control) from the kernel, and keeps them until their results are read.
//!
//! Holds: only the thread that began a request goes on with it, as the same user at the same directory. No
//! system call waits for its end, so none holds a directory's lock or delays a handover for long.
//! Not here: the rights of the caller (`visibility`), and the work (`work`).

mod visibility;
mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::Shared;
use parking_lot::Mutex;

use super::kernel::KernelCache;
use super::{Common, caller};
use crate::client::Client;
use crate::control::{PIECE_LEN, PREFIX};
use crate::fuse::{Answer, Caller, Errno, Op};
use crate::runtime::{self, Handle, Instant, StopSignal, Task};
use crate::types::InodeId;

/// Most requests at a time, of one user and of all. Each keeps a session and its result. Others wait.
const COUNT_MAX: (usize, usize) = (2, 16);
/// The longest request: three paths of 4,096 bytes, as numbers in JSON.
const TEXT_LEN_MAX: usize = 64 << 10;
/// A request waits this long before it says EAGAIN: less than the shortest deadline.
const WAIT: Duration = Duration::from_millis(500);
/// A request ends when its caller has not asked for so long, or has ended.
const IDLE_MAX: Duration = Duration::from_mins(1);
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    uid: u32,
    thread: u32,
    dir: InodeId,
    number: u64,
}

#[derive(Debug)]
struct Open {
    text: Vec<u8>,
    may_write: bool,
    asked: Instant,
    result: Option<Shared<Task<Bytes>>>,
}

#[derive(Debug, Default)]
struct ControlRequests(Mutex<BTreeMap<Ticket, Open>>);

impl ControlRequests {
    /// False if there are too many requests for a new one.
    fn add(&self, ticket: Ticket, piece: &[u8]) -> Result<bool, Errno> {
        let mut all = self.0.lock();
        let own_count = all.keys().filter(|other| other.uid == ticket.uid).count();
        if !all.contains_key(&ticket) && (own_count >= COUNT_MAX.0 || all.len() >= COUNT_MAX.1) {
            return Ok(false);
        }
        let new = || Open { text: Vec::new(), may_write: false, asked: runtime::now(), result: None };
        let text = &mut all.entry(ticket).or_insert_with(new).text;
        if text.len() + piece.len() > TEXT_LEN_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        text.extend(piece);
        Ok(true)
    }

    fn with<T>(&self, ticket: Ticket, act: impl FnOnce(&mut Open) -> T) -> Result<T, Errno> {
        let mut all = self.0.lock();
        let open = all.get_mut(&ticket).ok_or(Errno::SRCH)?;
        open.asked = runtime::now();
        Ok(act(open))
    }
}

/// For a step of a request: the name of its attribute, and whether that is set.
pub(super) fn step_of(op: &Op) -> Option<(Bytes, bool)> {
    let (Op::GetXattr { name, .. } | Op::SetXattr { name, .. }) = op else { return None };
    name.starts_with(PREFIX.as_bytes()).then(|| (name.clone(), matches!(op, Op::SetXattr { .. })))
}

/// Runs the control requests of a mount.
#[derive(Debug)]
pub(super) struct Control {
    requests: ControlRequests,
    timeout: Duration,
    client: Client,
    home: Handle,
    kernel: Arc<KernelCache>,
}

impl Control {
    pub(super) fn new(common: &Common) -> Self {
        Self {
            requests: ControlRequests::default(),
            timeout: common.options.timeout,
            client: common.client.clone(),
            home: common.home.clone(),
            kernel: common.kernel.clone(),
        }
    }

    /// Answers one step of a request. `is_set` for `setxattr(2)`, which needs a writable mount.
    pub(super) async fn step(
        &self,
        client: &Client,
        caller: Caller,
        dir: InodeId,
        name: Bytes,
        is_set: bool,
    ) -> Result<Answer, Errno> {
        let name = str::from_utf8(&name).ok().and_then(|name| name.strip_prefix(PREFIX));
        let (number, step) = name.and_then(|name| name.split_once('.')).ok_or(Errno::INVAL)?;
        let ticket = Ticket {
            uid: caller.uid,
            thread: caller.pid,
            dir,
            number: number.parse().map_err(|_| Errno::INVAL)?,
        };
        let requests = &self.requests;
        match (is_set, step.split_once('.')) {
            (true, None) if step == "write" => {
                requests.with(ticket, |open| open.may_write = true).map(|()| Answer::Done)
            }
            (false, Some(("add", piece))) => {
                if requests.add(ticket, piece.as_bytes())? {
                    return Ok(Answer::Xattr(Bytes::new()));
                }
                runtime::sleep(WAIT).await;
                Err(Errno::AGAIN)
            }
            (false, Some(("read", offset))) => {
                let offset: usize = offset.parse().map_err(|_| Errno::INVAL)?;
                let result = self.result_of(client, caller, ticket).await?;
                if offset >= result.len() {
                    requests.0.lock().remove(&ticket);
                    return Ok(Answer::Xattr(Bytes::new()));
                }
                Ok(Answer::Xattr(result.slice(offset..result.len().min(offset + PIECE_LEN))))
            }
            _ => Err(Errno::INVAL),
        }
    }

    /// Begins the request if it does not run yet.
    async fn result_of(&self, client: &Client, caller: Caller, ticket: Ticket) -> Result<Bytes, Errno> {
        let requests = &self.requests;
        let result = match requests.with(ticket, |open| open.result.clone())? {
            Some(result) => result,
            None => {
                let (text, may_write) = requests.with(ticket, |open| (open.text.clone(), open.may_write))?;
                // The caller waits in this very request, so it is still who the kernel has named.
                let admitted =
                    visibility::admit(client, &self.kernel, &caller, ticket.dir, &text, may_write).await;
                // What the user has just removed may still be in the log.
                self.client.store_changes().await;
                let work = work::run(self.client.clone(), self.timeout, admitted);
                let _home = self.home.enter();
                let result = runtime::spawn("mount-control", work).shared();
                requests.with(ticket, |open| open.result.insert(result).clone())?
            }
        };
        runtime::timeout(WAIT, result).await.map_err(|_| Errno::AGAIN)?.ok_or(Errno::IO)
    }

    /// Ends the requests that nobody waits for, and all of them at `stop`.
    pub(super) async fn sweep(&self, stop: StopSignal) {
        let requests = &self.requests;
        let idle_max = IDLE_MAX + self.timeout;
        while runtime::timeout(SWEEP_PERIOD, stop.stopped()).await.is_err() {
            requests.0.lock().retain(|ticket, open| {
                open.asked.elapsed() < idle_max
                    && (ticket.thread == 0 || caller::process(ticket.thread).is_some())
            });
        }
        requests.0.lock().clear();
    }
}
