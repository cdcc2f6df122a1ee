//! Asks a target in a cluster, directly or over ssh.

use std::io::{BufReader, ErrorKind, Read};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::night::{Fault, Survey};
use super::serve::{Request, answer, inspect};
use super::ssh::Ssh;
use crate::client::backup::{Inventory, Origin, Progress, Sending};
use crate::client::{Client, ClientError};
use crate::runtime;

/// A little more than the remote program waits for its cluster. ssh alone may wait for ever.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(45);
/// One block.
const PIPE_LEN: usize = 4 << 20;

pub(super) struct Remote {
    pub(super) transport: Transport,
    pub(super) force: bool,
}

pub(super) enum Transport {
    Direct(Client, PathBuf),
    Ssh(Ssh),
}

type Stream<'a> = Option<(Sending, &'a Progress)>;

impl Remote {
    pub(super) async fn survey(&self) -> Result<Survey, Fault> {
        let late = |_| Fault::new(format!("the target has not answered within {SURVEY_TIMEOUT:?}"));
        runtime::timeout(SURVEY_TIMEOUT, self.ask(Request::Survey)).await.map_err(late)?
    }

    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
    ) -> Result<T, Fault> {
        Box::pin(self.exchange(request, None)).await
    }

    /// The inventory of a night, and what has changed since.
    pub(super) async fn inspect(&self, night: &str) -> Result<(Inventory, Vec<String>), Fault> {
        match &self.transport {
            // A direct answer passes through memory, and this one may be too long for that.
            Transport::Direct(client, dir) => {
                Box::pin(inspect(client, dir, night)).await.map_err(|error| of_target(error.into()))
            }
            Transport::Ssh(_) => self.ask(Request::Inspect(night.into())).await,
        }
    }

    pub(super) async fn store(&self, sending: Sending, progress: &Progress) -> Result<Origin, Fault> {
        Box::pin(self.exchange(Request::Receive { force: self.force }, Some((sending, progress)))).await
    }

    async fn exchange<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
        stream: Stream<'_>,
    ) -> Result<T, Fault> {
        let (sent, answered) = match &self.transport {
            Transport::Direct(client, dir) => {
                let (output, mut input) = tokio::io::duplex(PIPE_LEN);
                let answering = async move {
                    let mut line = Vec::new();
                    Box::pin(answer(client, dir, &request, &mut input, &mut line)).await?;
                    decode(&mut &line[..])
                };
                join(write(output, String::new(), stream), answering).await
            }
            Transport::Ssh(ssh) => {
                let line = serde_json::to_string(&request).map_err(Fault::new)? + "\n";
                let (call, output) = ssh.call().map_err(|e| Fault::new(format!("cannot start ssh: {e}")))?;
                join(write(output, line, stream), call.answer(decode)).await
            }
        };
        match sent {
            // If the pipe broke, the target knows why.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Fault::of_sender(error)),
            _ => answered.map_err(of_target),
        }
    }
}

/// Closes `output` at the end.
async fn write(
    mut output: impl AsyncWrite + Send + Unpin,
    line: String,
    stream: Stream<'_>,
) -> Result<(), ClientError> {
    output.write_all(line.as_bytes()).await?;
    match stream {
        Some((sending, progress)) => Box::pin(sending.write(&mut output, progress)).await,
        None => Ok(output.flush().await?),
    }
}

fn decode<T: DeserializeOwned>(answer: &mut dyn Read) -> Result<T, Fault> {
    let unknown = |e| Err(Fault::new(format!("cannot read its answer ({e}): use one release on both sides")));
    serde_json::from_reader::<_, Result<T, Fault>>(BufReader::new(answer)).unwrap_or_else(unknown)
}

fn of_target(fault: Fault) -> Fault {
    Fault { message: format!("target: {}", fault.message), ..fault }
}
