//! The remote shell of a backup.
//!
//! OpenSSH is told to look for signs of life, unless the user has chosen otherwise. Without that, a dead line
//! would block this run and all later ones.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

/// The remote shell and its destination.
pub(super) struct Shell {
    program: String,
    pub(super) login: String,
    options: Vec<String>,
}

impl Shell {
    /// `program` has words for `sh`.
    pub(super) fn new(program: &str, login: &str) -> Self {
        let mut shell = Self { program: program.into(), login: login.into(), options: Vec::new() };
        if shell.settings().is_some_and(|settings| settings.contains("\nserveraliveinterval 0\n")) {
            shell.options.push("-oServerAliveInterval=30".into());
        }
        shell
    }

    /// The configuration for this login, if the program is OpenSSH itself. A script that stands in for it
    /// may take no options.
    fn settings(&self) -> Option<String> {
        let name = self.program.split_whitespace().next().filter(|name| Path::new(name).ends_with("ssh"))?;
        let mut file = std::env::split_paths(&std::env::var_os("PATH")?)
            .find_map(|dir| File::open(dir.join(name)).ok())?;
        let mut magic = [0; 4];
        file.read_exact(&mut magic).ok()?;
        if magic != *b"\x7fELF" {
            return None;
        }
        let output = self.command(&["-G"]).stdin(Stdio::null()).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy_owned(output.stdout))
    }

    /// All but the remote command.
    pub(super) fn command(&self, flags: &[&str]) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {} \"$@\"", self.program), "sh"]);
        command.args(&self.options).args(flags).arg(&self.login);
        command
    }
}
