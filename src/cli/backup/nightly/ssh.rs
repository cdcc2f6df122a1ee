//! Runs `pohmelfs backup-target` on another machine. What it and ssh complain of goes to standard error.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::fs::File;
use tokio::io::AsyncReadExt;

use super::night::Fault;
use crate::runtime;

/// Pause between two looks whether ssh has ended, after it has closed its output.
const END_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Ssh {
    program: String,
    login: String,
    command: String,
}

/// A running ssh, which ends with this value.
pub(super) struct Call<'a> {
    login: &'a str,
    child: Child,
    output: File,
}

impl Ssh {
    /// The two programs are words for a shell; `login` and `dir` are not.
    pub(super) fn new(program: Option<&str>, login: &str, remote: Option<&str>, dir: &str) -> Self {
        let command =
            format!("{} backup-target '{}'", remote.unwrap_or("pohmelfs"), dir.replace('\'', r"'\''"));
        Self { program: format!("exec {} \"$@\"", program.unwrap_or("ssh")), login: login.into(), command }
    }

    /// Returns the call and its input.
    pub(super) fn call(&self) -> io::Result<(Call<'_>, File)> {
        let ((stdin, input), (output, stdout)) = (io::pipe()?, io::pipe()?);
        let child = Command::new("sh")
            .args(["-c", &self.program, "sh", &self.login, &self.command])
            .stdin(Stdio::from(stdin))
            .stdout(Stdio::from(stdout))
            .spawn()?;
        let [input, output] = [OwnedFd::from(input), output.into()].map(|end| File::from_std(end.into()));
        Ok((Call { login: &self.login, child, output }, input))
    }
}

/// Behind a forced command: the directory that the caller has given to [`Ssh::new`].
pub(super) fn wanted_dir() -> Option<String> {
    let command = std::env::var("SSH_ORIGINAL_COMMAND").ok()?;
    Some(command.split_once(" backup-target '")?.1.strip_suffix('\'')?.replace(r"'\''", "'"))
}

impl Call<'_> {
    pub(super) async fn answer(mut self) -> Result<String, Fault> {
        let mut said = Vec::new();
        self.output.read_to_end(&mut said).await.map_err(Fault::new)?;
        let status = loop {
            match self.child.try_wait().map_err(Fault::new)? {
                Some(status) => break status,
                None => runtime::sleep(END_PAUSE).await,
            }
        };
        let (said, login) = (String::from_utf8_lossy(&said), self.login);
        Err(Fault::new(match (status.code(), said.lines().rfind(|line| line.starts_with('{'))) {
            (Some(0), Some(answer)) => return Ok(answer.to_owned()),
            (Some(2), _) => {
                format!("{login} has an earlier release of pohmelfs, or refuses its flags: upgrade it")
            }
            (Some(126 | 127), _) => {
                format!("cannot run ssh here, or pohmelfs on {login}: see --ssh and --remote-program")
            }
            (Some(255), _) => {
                format!("ssh cannot reach {login}, or has lost it: repeat the command when it is back")
            }
            _ => format!("{login} gave no answer ({status}): repeat the command"),
        }))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            logs::warn!(%error, "cannot end ssh");
        }
    }
}
