//! How commands read and write the configuration file of a machine.
//!
//! Holds: an existing file with another configuration is never replaced, because that file may be the only
//! record of a cluster's disks.

use std::io::Write;
use std::path::Path;

use crate::cli::Failure;
use crate::config::{Detail, Founding, MACHINE_FILE, Machine, Source};
use crate::types::NodeAddress;

const HEADER: &str = "\
# `pohmelfs serve --config FILE` runs the servers of this file.
# `pohmelfs config example` explains every key.
";

/// Loads a configuration file. The environment variables of this process and the `--set` flags in `set`
/// override its values.
pub(super) fn load(file: &Path, set: &[(String, String)]) -> Result<Machine, Failure> {
    let name = file.display();
    if matches!(file.try_exists(), Ok(false)) {
        return Err(Failure::usage(format!("{name} does not exist: `pohmelfs init` writes a configuration")));
    }
    Machine::load(&Source { flags: set.to_vec(), ..Source::file_and_env(file) }).map_err(|error| {
        let (text, prefix) = (error.to_string(), format!("{name}: "));
        if !file.is_file() || std::fs::File::open(file).is_err() {
            return Failure::usage(text);
        }
        let lines: Vec<&str> = text.lines().map(|line| line.strip_prefix(&prefix).unwrap_or(line)).collect();
        let count =
            if lines.len() == 1 { "a mistake".to_owned() } else { format!("{} mistakes", lines.len()) };
        Failure::usage(format!("{name} has {count}:\n  {}", lines.join("\n  ")))
    })
}

/// The metadata servers in the configuration of this machine, if it has one.
pub(in crate::cli) fn own_cluster() -> Result<Option<Vec<NodeAddress>>, Failure> {
    let file = Path::new(MACHINE_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let machine =
        load(file, &[]).map_err(|why| Failure::usage(format!("--cluster is not given, and {why}")))?;
    Ok(Some(machine.cluster().into_iter().map(NodeAddress).collect()))
}

/// Whether `file` still has to be written. Fails if the file exists with another configuration.
pub(super) fn is_new(file: &Path, machine: &Machine, founding: Founding) -> Result<bool, Failure> {
    if file.symlink_metadata().is_err() {
        return Ok(true);
    }
    // `Machine::load` resolves the key's path against the directory of `file`. Do the same for `machine`, so
    // that the two configurations can be compared.
    let key = machine.servers().map(|server| server.key_file).find(|key| !key.as_os_str().is_empty());
    let loaded = machine.clone().with_key(&key.map(|key| file.with_file_name(key)).unwrap_or_default());
    let source = Source { file: Some(file.to_owned()), ..Source::default() };
    match Machine::load(&source) {
        Ok(there) if there == loaded && Founding::load(&source).is_ok_and(|there| there == founding) => {
            Ok(false)
        }
        _ => Err(Failure::new(format!(
            "{} exists with other contents: edit it, or move it away; nothing was changed",
            file.display()
        ))),
    }
}

/// Writes a new file durably, and makes its directory.
pub(super) fn write(file: &Path, machine: &Machine, founding: Founding) -> Result<(), Failure> {
    if !is_new(file, machine, founding)? {
        return Ok(());
    }
    let text = HEADER.to_owned() + &machine.to_toml(Detail::Changed) + &founding.to_toml();
    file.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(cannot("make the directory of", file))?;
    let mut opened = std::fs::File::create_new(file).map_err(cannot("write", file))?;
    let written = opened.write_all(text.as_bytes()).and_then(|()| opened.sync_all());
    if written.is_err() {
        std::fs::remove_file(file).map_err(cannot("remove the incomplete", file))?;
    }
    written.map_err(cannot("write", file))
}

/// Turns the error of a call on `path` into "cannot VERB PATH: REASON".
pub(super) fn cannot(verb: &str, path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::new(format!("cannot {verb} {}: {error}", path.display()))
}

/// A path as one word of a command that a person pastes into a shell.
pub(super) fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
