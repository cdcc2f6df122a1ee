//! Runs `pohmelfs backup-target` on another machine. What it and ssh complain of goes to standard error.

use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::fs::File;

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
    output: PipeReader,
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
        let input = File::from_std(OwnedFd::from(input).into());
        Ok((Call { login: &self.login, child, output }, input))
    }
}

/// Behind a forced command: the directory that the caller has given to [`Ssh::new`].
pub(super) fn wanted_dir() -> Option<String> {
    let command = std::env::var("SSH_ORIGINAL_COMMAND").ok()?;
    Some(command.split_once(" backup-target '")?.1.strip_suffix('\'')?.replace(r"'\''", "'"))
}

impl Call<'_> {
    pub(super) async fn answer<T: Send + 'static>(
        mut self,
        decode: fn(&mut dyn Read) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let output = self.output.try_clone().map_err(Fault::new)?;
        let said = runtime::blocking("ssh", move || last_answer(output, decode)).await.map_err(Fault::new)?;
        let status = loop {
            match self.child.try_wait().map_err(Fault::new)? {
                Some(status) => break status,
                None => runtime::sleep(END_PAUSE).await,
            }
        };
        let login = self.login;
        Err(Fault::new(match (status.code(), said) {
            (Some(0), Some(answer)) => return answer,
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

/// Decodes the last line that begins like JSON: login scripts may print others. No line is kept in memory.
fn last_answer<T>(output: impl Read, decode: fn(&mut dyn Read) -> T) -> io::Result<Option<T>> {
    let (mut output, mut last) = (BufReader::new(output), None);
    while let Some(&first) = output.fill_buf()?.first() {
        if first == b'{' {
            last = Some(decode(&mut Line(&mut output)));
        }
        output.skip_until(b'\n')?;
    }
    Ok(last)
}

/// Reads up to the end of a line.
struct Line<R>(R);

impl<R: BufRead> Read for Line<R> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let len = self.0.fill_buf()?.split(|byte| *byte == b'\n').next().unwrap_or_default().read(room)?;
        self.0.consume(len);
        Ok(len)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            logs::warn!(%error, "cannot end ssh");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_json_is_the_answer() {
        let last =
            |said: &str| last_answer(said.as_bytes(), |line| io::read_to_string(line).unwrap()).unwrap();
        let long = format!("{{{}}}", "x".repeat(30_000));
        assert_eq!(last(&format!("hello\n{{cut\n\n{long}\nbye {{}}")), Some(long));
        assert_eq!(last("hello {}\n"), None);
    }
}
