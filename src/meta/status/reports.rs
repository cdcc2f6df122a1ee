//! Makes the reports for the page and for `pohmelfs top`, and keeps the history up to date.
//!
//! Holds: reports only read; at most one tree is walked at a time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use serde::Serialize;

use super::history::{Recorder, STEP};
use super::lookup::{lookup, unavailable, unreadable};
use super::slow_parts::SlowParts;
use super::survey::{SurveyAnswer, Surveyor, activity};
use super::{MetaStatusSource, usage};
use crate::types::{Cookie, Cred, FileKind, FsError, InodeId, Listed, NodeId, Query, QueryReply};
use crate::wire::RpcError;
use crate::wire::health::Finding;
use crate::wire::message::Topic;
use crate::wire::status::{
    EntryStatus, Files, History, ServerStatus, StatusError, Usage, kind_word, percent_encode,
};
use crate::{namespace, operator_notes, runtime};

/// Entries in one page of a directory.
const ENTRIES_MAX: u32 = 500;
/// Longest walk of a tree: a person waits for it, and it keeps one processor busy.
const WALK_MAX: Duration = Duration::from_secs(3);
/// Longest wait for the history of another metadata server.
const INHERIT_PATIENCE: Duration = Duration::from_secs(2);

/// What a server keeps between reports.
#[derive(Default)]
pub(super) struct Reports {
    surveyor: Surveyor,
    /// The survey behind the newest point of the history.
    sampled: Mutex<Arc<[SurveyAnswer]>>,
    recorder: Mutex<Recorder>,
    slow_parts: Mutex<SlowParts>,
    walking: Arc<tokio::sync::Mutex<()>>,
}

impl Reports {
    /// The notes of the metadata servers in `meta`, and of the data servers that answered when the history
    /// was last sampled. The notes about slow disks and lossy links follow.
    pub(super) fn notes(&self, meta: &[&ServerStatus]) -> Vec<Finding> {
        let sampled = self.sampled.lock();
        let answered = sampled.iter().filter_map(|answer| answer.status.as_ref().ok());
        let data = answered.filter(|report| report.data.is_some());
        let mut notes = operator_notes::together(meta.iter().copied().chain(data));
        notes.extend(self.slow_parts.lock().notes());
        notes
    }
}

impl MetaStatusSource {
    pub(super) async fn report_now(&self, topic: Topic) -> Result<String, StatusError> {
        let at = runtime::wall_clock().secs();
        match topic {
            Topic::Activity => {
                let sessions = self.parts.state.read(namespace::sessions).map_err(unreadable)?;
                let answers = self.survey().await;
                json(&activity(&answers, &sessions, at))
            }
            Topic::History => json(&self.reports.recorder.lock().history(at)),
            Topic::Files { path, after } => json(&self.files(path, after).await?),
            Topic::Usage { path } => json(&self.usage(path).await?),
        }
    }

    /// Adds a point to the history at every step; never returns. At the start, this server takes over the
    /// longest history that another metadata server has. So no history is lost when the servers are restarted
    /// one by one.
    pub async fn keep_history(&self) {
        let peers = &self.parts.peers;
        let asked = peers.ids().into_iter().map(|node| peers.report(node, Topic::History, INHERIT_PATIENCE));
        // Servers that are away have no history to give.
        let told = join_all(asked).await.into_iter().flatten();
        let histories = told.filter_map(|json| serde_json::from_str::<History>(&json).ok());
        let longest = histories.max_by_key(|history| (history.day.len(), history.hour.len()));
        self.reports.recorder.lock().inherit(longest.unwrap_or_default());
        let mut last = None;
        loop {
            let span = last.replace(runtime::now()).map(|last| last.elapsed());
            self.sample(span).await;
            // `df` must not count the disk of a new data server twice for a whole step.
            let next = runtime::now() + STEP;
            while runtime::now() < next {
                runtime::sleep_until(next.min(runtime::now() + STEP / 20)).await;
                let reader = &self.parts.reader;
                reader.disks.learn(&reader.map().unwrap_or_default(), &self.name, peers.key()).await;
            }
        }
    }

    /// Surveys the servers and adds the result to the history. `span` is the time since the last sample. It
    /// is `None` for the first sample, which only notes the counters.
    async fn sample(&self, span: Option<Duration>) {
        let answers = self.survey().await;
        *self.reports.sampled.lock() = answers.clone();
        let reports = Vec::from_iter(answers.iter().filter_map(|answer| answer.status.as_ref().ok()));
        self.reports.slow_parts.lock().step(&reports);
        let space = self.cluster_now().await.totals;
        let servers = answers.iter().filter_map(SurveyAnswer::told);
        let mut recorder = self.reports.recorder.lock();
        let requests = recorder.requests(servers, span.unwrap_or_default());
        if let Some(span) = span {
            recorder.record(runtime::wall_clock().secs(), span, requests, space);
        }
    }

    async fn survey(&self) -> Arc<[SurveyAnswer]> {
        // Before the founding and during a restore there is no map, and no data server to ask.
        let map = self.parts.reader.map().unwrap_or_default();
        self.reports.surveyor.ask(self.server_now(), &self.parts.peers, &map).await
    }

    /// The map shows the death of a data server only after some missed heartbeats.
    pub(super) async fn silent_data_servers(&self) -> Vec<NodeId> {
        let map = self.parts.reader.map().unwrap_or_default();
        self.reports.surveyor.find_silent(&self.name, self.parts.peers.key(), &map).await
    }

    async fn files(&self, path: Vec<u8>, after: Cookie) -> Result<Files, StatusError> {
        let mut files = Files { found: lookup(&self.parts, path).await?, ..Files::default() };
        if files.found.kind != kind_word(FileKind::Dir) {
            return Ok(files);
        }
        let query = Query::List { inode: InodeId(files.found.attr.inode), after, limit: ENTRIES_MAX };
        let answer = self.parts.state.read(|view| namespace::query(view, &Cred::root(), &query));
        if let QueryReply::Listed { entries, end } = answer.map_err(unreadable)?? {
            files.next = if end { None } else { entries.last().map(|last| last.cookie.0.to_string()) };
            files.entries = entries.iter().map(entry).collect();
        }
        Ok(files)
    }

    async fn usage(&self, path: Vec<u8>) -> Result<Usage, StatusError> {
        let found = lookup(&self.parts, path).await?;
        if found.kind != kind_word(FileKind::Dir) {
            return Err(FsError::NotDir.into());
        }
        let turn = self.reports.walking.clone().lock_owned().await;
        let state = self.parts.state.clone();
        let map = self.parts.reader.map().map_err(unavailable)?;
        let walked = runtime::blocking("usage", move || {
            // Move the lock's guard into the thread, because the thread keeps running when the caller gives
            // up.
            let _turn = turn;
            let began = runtime::now();
            let root = Cred::root();
            let mut ask = |query: &Query| {
                (began.elapsed() < WALK_MAX).then(|| state.read(|view| namespace::query(view, &root, query)))
            };
            usage::sum_below(&mut ask, &map, InodeId(found.attr.inode), &found.path)
        });
        walked.await.map_err(unreadable)
    }
}

pub(super) fn entry(Listed { name, seen, .. }: &Listed) -> EntryStatus {
    EntryStatus {
        name: percent_encode(name.as_bytes()),
        kind: kind_word(seen.attr.kind).to_owned(),
        size: seen.attr.size,
        attr: (&seen.attr).into(),
    }
}

pub(super) fn json(report: &impl Serialize) -> Result<String, StatusError> {
    serde_json::to_string(report).map_err(|e| unavailable(RpcError::Internal { reason: e.to_string() }))
}
