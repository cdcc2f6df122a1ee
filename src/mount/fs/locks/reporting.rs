//! Tells the log, the mount's status and the cluster which fences stand, and which processes to end.
//!
//! Holds: no fence depends on its report.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::tracer::Tracer;
use crate::client::Client;
use crate::fs::fence::{Fence, FenceScope, LockHolders};
use crate::fs::open_files::OpenInodes;
use crate::fs::{Common, caller};
use crate::runtime;
use crate::types::sessions::FencedLock;

/// Shortest pause between two rounds.
const PERIOD: Duration = Duration::from_secs(1);
/// The pause after a survey is this many times as long as the survey, which grows with the machine.
const REST_FACTOR: u32 = 10;
/// Longest pause after a survey.
const REST_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(in crate::fs) struct FenceReports {
    client: Client,
    inodes: Arc<OpenInodes>,
    fence: Arc<Fence>,
    tracer: Arc<Tracer>,
    standing: Mutex<Vec<FencedLock>>,
}

impl FenceReports {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>, tracer: &Arc<Tracer>) -> Self {
        let client = common.client.clone();
        let inodes = common.inodes.clone();
        Self { client, inodes, fence: fence.clone(), tracer: tracer.clone(), standing: Mutex::default() }
    }

    /// The fences as of the last survey.
    pub(in crate::fs) fn standing(&self) -> Vec<FencedLock> {
        self.standing.lock().clone()
    }

    /// Keeps the holders and the reports up to date; never returns.
    pub(in crate::fs) async fn run(&self) {
        tokio::join!(self.survey(), self.tell_cluster(), self.sweep());
    }

    async fn sweep(&self) {
        loop {
            runtime::sleep(PERIOD).await;
            self.tracer.sweep();
        }
    }

    async fn survey(&self) {
        let mut last = None;
        loop {
            let began = runtime::now();
            self.tracer.judge_awaited_pages().await;
            let is_needed = self.fence.is_alert(&self.client);
            let named = if is_needed { self.tracer.survey(last).await } else { LockHolders::new() };
            last = is_needed.then_some(began);
            let mut standing = Vec::new();
            for (lock, news) in self.fence.standing(&named) {
                if let Some(scope) = news {
                    self.log(&lock, scope);
                }
                standing.push(lock);
            }
            standing.truncate(FencedLock::COUNT_MAX);
            *self.standing.lock() = standing;
            runtime::sleep((began.elapsed() * REST_FACTOR).clamp(PERIOD, REST_MAX)).await;
        }
    }

    fn log(&self, lock: &FencedLock, scope: FenceScope) {
        let pid = lock.processes.first().copied();
        let program =
            pid.and_then(caller::process).map(|(_, name)| String::from_utf8_lossy(&name).trim().to_owned());
        let further = match scope {
            FenceScope::Process if lock.exclusive => ", and its holders can change no file",
            FenceScope::Mount if lock.exclusive => ", and no file can be changed",
            _ => "",
        };
        let path = self.inodes.get(lock.inode).map(|file| file.shown_path());
        let holders = lock.holders();
        logs::error!(
            path,
            pid,
            program,
            uid = lock.uid,
            "a lock is lost: on this mount its file can be neither read nor written{further}. \
             Make the holders unlock or close the file, or end {holders}"
        );
    }

    async fn tell_cluster(&self) {
        // The session in which the cluster may show fences, and these fences if they are known.
        let mut shown =
            if self.fence.is_inherited() { self.client.session_id().map(|id| (id, None)) } else { None };
        loop {
            runtime::sleep(PERIOD).await;
            let Some(session) = self.client.session_id() else { continue };
            let standing = self.standing();
            shown = shown.filter(|(id, _)| *id == session);
            let is_shown = match &shown {
                Some((_, fences)) => *fences == Some(standing.clone()),
                None => standing.is_empty(),
            };
            if !is_shown {
                let told = self.client.report_fences(standing.clone()).await;
                if let Err(error) = &told {
                    logs::debug!(%error, "the cluster does not show the fences of this mount yet");
                }
                // The report may have gone into the next session.
                let now = self.client.session_id().unwrap_or(session);
                shown = Some((now, (told.is_ok() && now == session).then_some(standing)));
            }
        }
    }
}
