//! Runs `pohmelfs backup-target` on another machine. What it and ssh complain of goes to standard error.

use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use futures::future::join;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_util::sync::CancellationToken;

use super::frames::{self, PIECE_LEN};
use super::night::BackupFault;
use super::openssh::Shell;
use crate::runtime;

/// Pause between two looks whether ssh has ended.
const END_PAUSE: Duration = Duration::from_millis(5);
/// After the end of its input, ssh has this long to pass on the last warnings.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between the empty lines that are sent while an answer is due. A pipeline in place of ssh notices the
/// end of the remote program only when it writes.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

pub(in crate::cli::backup) struct Ssh {
    /// The login between two requests.
    idle: Mutex<Option<Login>>,
    shell: Shell,
    command: String,
}

struct Login {
    process: Process,
    input: File,
    output: BufReader<PipeReader>,
}

/// A running ssh, which ends with this value.
struct Process(Child);

impl Ssh {
    /// The two programs are words for a shell; `login` and `dir` are not.
    pub(super) fn new(program: Option<&str>, login: &str, remote: Option<&str>, dir: &str) -> Self {
        let command =
            format!("{} backup-target '{}'", remote.unwrap_or("pohmelfs"), dir.replace('\'', r"'\''"));
        Self { idle: Mutex::default(), shell: Shell::new(program.unwrap_or("ssh"), login), command }
    }

    /// Sends a request, which a `body` follows in frames, and keeps the login for the next one. A dropped
    /// call ends the login.
    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        line: &str,
        body: Option<DuplexStream>,
    ) -> Result<T, BackupFault> {
        let Login { mut process, input, mut output } =
            self.log_in().map_err(|e| BackupFault::new(format!("cannot start ssh: {e}")))?;
        let answered = CancellationToken::new();
        let listen = async {
            let heard = runtime::blocking("ssh", move || (next_answer(&mut output), output)).await;
            answered.cancel();
            heard
        };
        let (input, (answer, output)) = join(send(input, line, body, &answered), listen).await;
        // If the request could not be written, the answer or the exit code tells why.
        match (answer.map_err(BackupFault::new)?, input.ok()) {
            (Some(answer), Some(input)) => {
                *self.idle.lock() = Some(Login { process, input, output });
                answer
            }
            (answer, input) => {
                drop(input);
                let status = process.wait().await;
                answer.unwrap_or_else(|| Err(self.silence(status)))
            }
        }
    }

    fn log_in(&self) -> io::Result<Login> {
        let idle = self.idle.lock().take();
        if let Some(mut login) = idle
            && login.process.0.try_wait()?.is_none()
        {
            return Ok(login);
        }
        let (stdin, input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let child = self
            .shell
            .command(&[])
            .arg(&self.command)
            .stdin(Stdio::from(stdin))
            .stdout(Stdio::from(stdout))
            .spawn()?;
        let input = File::from_std(OwnedFd::from(input).into());
        Ok(Login { process: Process(child), input, output: BufReader::new(output) })
    }

    pub(super) async fn log_out(&self) {
        let Some(Login { mut process, input, output: _open }) = self.idle.lock().take() else { return };
        drop(input);
        process.wait().await;
    }

    fn silence(&self, status: Option<ExitStatus>) -> BackupFault {
        let login = &self.shell.login;
        let Some(status) = status else {
            return BackupFault::new(format!("{login} gave no answer: repeat the command"));
        };
        BackupFault::new(match status.code() {
            Some(2) => {
                format!("{login} has an earlier release of pohmelfs, or refuses its flags: upgrade it")
            }
            Some(126 | 127) => {
                format!("cannot run ssh here, or pohmelfs on {login}: see --ssh and --remote-program")
            }
            Some(255) => {
                format!("ssh cannot reach {login}, or has lost it: repeat the command when it is back")
            }
            _ => format!("{login} gave no answer ({status}): repeat the command"),
        })
    }
}

/// Behind a forced command: the directory that the caller has given to [`Ssh::new`].
pub(super) fn wanted_dir() -> Option<String> {
    let command = std::env::var("SSH_ORIGINAL_COMMAND").ok()?;
    Some(command.split_once(" backup-target '")?.1.strip_suffix('\'')?.replace(r"'\''", "'"))
}

/// Writes a request, whose body ends early once it is `answered`. Gives `input` back.
async fn send(
    mut input: File,
    line: &str,
    body: Option<DuplexStream>,
    answered: &CancellationToken,
) -> io::Result<File> {
    input.write_all(format!("{line}\n").as_bytes()).await?;
    if let Some(mut stream) = body {
        let mut piece = vec![0; PIECE_LEN];
        while let Some(len @ 1..) = answered.run_until_cancelled(stream.read(&mut piece)).await.transpose()? {
            frames::write(&mut input, &piece[..len]).await?;
        }
        frames::write(&mut input, &[]).await?;
    }
    while runtime::timeout(PROBE_PAUSE, answered.cancelled()).await.is_err() {
        input.write_all(b"\n").await?;
    }
    input.flush().await.map(|()| input)
}

/// Decodes the next whole answer: login scripts may print other lines, and an error may follow half an
/// answer. No line is kept in memory.
pub(super) fn next_answer<T: DeserializeOwned>(
    output: &mut impl BufRead,
) -> io::Result<Option<Result<T, BackupFault>>> {
    while !output.fill_buf()?.is_empty() {
        let mut start = Vec::new();
        Line(&mut *output).take(6).read_to_end(&mut start)?;
        let decoded = matches!(&start[..], br#"{"Ok":"# | br#"{"Err""#)
            .then(|| serde_json::from_reader(BufReader::new(Read::chain(&start[..], Line(&mut *output)))));
        output.skip_until(b'\n')?;
        match decoded {
            Some(Ok(answer)) => return Ok(Some(answer)),
            Some(Err(e)) if !e.is_eof() => {
                return Err(io::Error::other(format!(
                    "cannot read its answer ({e}): use one release on both sides"
                )));
            }
            _ => {}
        }
    }
    Ok(None)
}

/// Reads up to the end of a line.
struct Line<R>(R);

impl<R: BufRead> Read for Line<R> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let mut line = self.0.fill_buf()?.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let len = Read::read(&mut line, room)?;
        self.0.consume(len);
        Ok(len)
    }
}

impl Process {
    /// `None` if it does not end in time.
    async fn wait(&mut self) -> Option<ExitStatus> {
        let until = runtime::now() + END_TIMEOUT;
        loop {
            match self.0.try_wait().ok()? {
                None if runtime::now() < until => runtime::sleep(END_PAUSE).await,
                status => return status,
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            logs::warn!(%error, "cannot end ssh");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_found_between_other_lines() {
        let long = "x".repeat(30_000);
        let said = format!("hello\n{{}}\n{{\"Ok\":\"cut\n\n{{\"Ok\":\"{long}\"}}\n{{\"Ok\":\"b\"}}\nbye");
        let mut said = said.as_bytes();
        let answers = [(); 3].map(|()| next_answer::<String>(&mut said).unwrap().map(Result::unwrap));
        assert_eq!(answers, [Some(long), Some("b".into()), None]);
    }
}
