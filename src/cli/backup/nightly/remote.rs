//! Asks a target in a cluster, directly or over ssh.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;
use serde::de::DeserializeOwned;

use super::frames::PIPE_LEN;
use super::night::{BackupFault, TargetSurvey};
use super::serve::{RemoteRequest, answer, inspect};
use super::ssh::{Ssh, next_answer};
use crate::client::Client;
use crate::client::backup::mirror::{MirrorAnswer, MirrorRequest};
use crate::client::backup::{Inventory, Origin, Progress, Sending};
use crate::runtime;

/// A little more than the remote program waits for its cluster. ssh alone may wait for ever.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(45);

pub(in crate::cli::backup) struct Remote {
    /// How errors call it.
    name: String,
    transport: Transport,
    force: bool,
}

pub(in crate::cli::backup) enum Transport {
    Direct(Client, PathBuf),
    Ssh(Box<Ssh>),
}

type Stream<'a> = Option<(Sending, &'a Progress)>;

impl Remote {
    pub(in crate::cli::backup) fn new(transport: Transport, force: bool) -> Self {
        Self { name: "target".into(), transport, force }
    }

    pub(in crate::cli::backup) fn called(self, name: String) -> Self {
        Self { name, ..self }
    }

    pub(in crate::cli::backup) async fn close(self) {
        match self.transport {
            Transport::Direct(client, _) => client.close().await,
            Transport::Ssh(ssh) => ssh.log_out().await,
        }
    }

    pub(super) async fn survey(&self) -> Result<TargetSurvey, BackupFault> {
        self.ask_promptly(RemoteRequest::Survey).await
    }

    /// See [`TargetSurvey::identity`].
    pub(in crate::cli::backup) async fn identity(&self) -> Result<String, BackupFault> {
        Ok(self.survey().await?.identity)
    }

    pub(in crate::cli::backup) async fn ask_mirror(
        &self,
        request: MirrorRequest,
        stream: Stream<'_>,
    ) -> Result<MirrorAnswer, BackupFault> {
        match stream {
            Some(_) => Box::pin(self.exchange(RemoteRequest::MirrorFrames(request), stream)).await,
            None => self.ask_promptly(RemoteRequest::Mirror(request)).await,
        }
    }

    async fn ask_promptly<T: DeserializeOwned + Send + 'static>(
        &self,
        request: RemoteRequest,
    ) -> Result<T, BackupFault> {
        let late = |_| BackupFault::new(format!("the target has not answered within {SURVEY_TIMEOUT:?}"));
        runtime::timeout(SURVEY_TIMEOUT, self.ask(request)).await.map_err(late)?
    }

    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        request: RemoteRequest,
    ) -> Result<T, BackupFault> {
        Box::pin(self.exchange(request, None)).await
    }

    /// The inventory of a night, and what has changed since.
    pub(super) async fn inspect(&self, night: &str) -> Result<(Inventory, Vec<String>), BackupFault> {
        match &self.transport {
            // A direct answer passes through memory, and this one may be too long for that.
            Transport::Direct(client, dir) => {
                Box::pin(inspect(client, dir, night)).await.map_err(|error| self.named(error.into()))
            }
            Transport::Ssh(_) => self.ask(RemoteRequest::Inspect(night.into())).await,
        }
    }

    pub(super) async fn store(
        &self,
        sending: Sending,
        all_attributes: bool,
        progress: &Progress,
    ) -> Result<Origin, BackupFault> {
        let request = RemoteRequest::ReceiveFrames { force: self.force, all_attributes };
        Box::pin(self.exchange(request, Some((sending, progress)))).await
    }

    async fn exchange<T: DeserializeOwned + Send + 'static>(
        &self,
        request: RemoteRequest,
        stream: Stream<'_>,
    ) -> Result<T, BackupFault> {
        let (mut output, mut input) = tokio::io::duplex(PIPE_LEN);
        // Each side closes its end of the pipe when it is done.
        let writing = async move {
            let Some((sending, progress)) = stream else { return Ok(()) };
            Box::pin(sending.write(&mut output, progress)).await
        };
        let asking = async move {
            match &self.transport {
                Transport::Direct(client, dir) => {
                    let mut line = Vec::new();
                    Box::pin(answer(client, dir, &request, &mut input, &mut line)).await?;
                    next_answer(&mut &line[..])
                        .map_err(BackupFault::new)?
                        .ok_or_else(|| BackupFault::new("no answer"))?
                }
                Transport::Ssh(ssh) => {
                    let body = request.has_frames().then_some(input);
                    ssh.ask::<T>(&serde_json::to_string(&request).map_err(BackupFault::new)?, body).await
                }
            }
        };
        let (sent, answered) = join(writing, asking).await;
        match sent {
            // If the pipe broke, the target knows why.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(BackupFault::of_sender(error)),
            _ => answered.map_err(|fault| self.named(fault)),
        }
    }

    fn named(&self, fault: BackupFault) -> BackupFault {
        BackupFault { message: format!("{}: {}", self.name, fault.message), ..fault }
    }
}
