//! How commands read and write the configuration file of a machine.
//!
//! Holds: an existing file with another configuration is never replaced, because that file may be the only
//! record of a cluster's disks. It may gain servers.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use crate::cli::Failure;
use crate::config::draft::Draft;
use crate::config::{Detail, Founding, MACHINE_FILE, Machine, Source};
use crate::types::NodeAddress;

pub(super) const HEADER: &str = "\
# `pohmelfs serve --config FILE` runs the servers of this file.
# `pohmelfs config example` explains every key.
";

/// Loads a configuration file. The environment variables of this process and the `--set` flags in `set`
/// override its values.
pub(in crate::cli) fn load(file: &Path, set: &[(String, String)]) -> Result<Machine, Failure> {
    let name = file.display();
    if matches!(file.try_exists(), Ok(false)) {
        return Err(Failure::usage(format!("{name} does not exist: `pohmelfs init` writes a configuration")));
    }
    Machine::load(&Source { flags: set.to_vec(), ..Source::file_and_env(file) }).map_err(|error| {
        let text = error.to_string();
        let prefix = format!("{name}: ");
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

/// Fails if the file exists with another configuration.
fn require_same(file: &Path, machine: &Machine, founding: &Founding) -> Result<(), Failure> {
    if file.symlink_metadata().is_err() {
        return Ok(());
    }
    // `Machine::load` resolves the key's path against the directory of `file`. Do the same for `machine`, so
    // that the two configurations can be compared.
    let key = machine.servers().map(|server| server.key_file).find(|key| !key.as_os_str().is_empty());
    let loaded = machine.clone().with_key(&key.map(|key| file.with_file_name(key)).unwrap_or_default());
    let source = Source { file: Some(file.to_owned()), ..Source::default() };
    // A stored file may lack `pack_after`, and stays without it.
    let is_same = |there| Founding { pack_after: founding.pack_after, ..there } == *founding;
    // A stored file without keys may lack `allow_keyless`.
    let completed = |there: Machine| {
        let is_keyless = there.servers().all(|server| server.key_file.as_os_str().is_empty());
        if is_keyless { there.with_key(Path::new("")) } else { there }
    };
    match Machine::load(&source).map(|there| completed(Machine { fast: None, ..there })) {
        Ok(there) if there == loaded && Founding::load(&source).is_ok_and(is_same) => Ok(()),
        _ => Err(Failure::new(format!(
            "{} exists with other contents: edit it, or move it away; nothing was changed",
            file.display()
        ))),
    }
}

/// The file for `machine`. Fails if it exists with another configuration.
pub(super) fn draft(file: &Path, machine: &Machine, founding: &Founding) -> Result<Draft, Failure> {
    require_same(file, machine, founding)?;
    // Scripts append keys of the last server to the file.
    let text = HEADER.to_owned() + &founding.to_toml() + &machine.to_toml(Detail::Changed);
    Draft::open(file, text).map_err(Failure::usage)
}

/// Writes a new file durably, and makes its directory.
pub(super) fn write(file: &Path, machine: &Machine, founding: &Founding) -> Result<(), Failure> {
    save(&draft(file, machine, founding)?)
}

/// Writes a draft durably, whole or not at all. An existing file keeps its owner and mode.
pub(super) fn save(draft: &Draft) -> Result<(), Failure> {
    if draft.stored.as_ref() == Some(&draft.text) {
        return Ok(());
    }
    let write = || {
        let file = if draft.stored.is_some() {
            draft.path.canonicalize()
        } else {
            std::path::absolute(&draft.path)
        }?;
        let folder = file.parent().unwrap_or(&file);
        // A configuration has no secret, and the commands of all users find the cluster in it.
        std::fs::DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
        let locked = std::fs::File::open(folder)?;
        // `pohmelfs disk` takes the same lock. NFS cannot lock a directory, and the comparison works without.
        let _ = rustix::fs::flock(&locked, rustix::fs::FlockOperation::LockExclusive);
        if Draft::open(&file, String::new()).map_err(std::io::Error::other)?.stored != draft.stored {
            return Err(std::io::Error::other("it has changed meanwhile: repeat the command"));
        }
        let new = folder.join(format!(".pohmelfs-{:x}.new", crate::runtime::random_u64()));
        let mut opened = std::fs::File::options().write(true).create_new(true).mode(0o644).open(&new)?;
        let mut fill = || {
            if draft.stored.is_some() {
                let old = file.metadata()?;
                fchown(&opened, Some(old.uid()), Some(old.gid()))?;
                opened.set_permissions(old.permissions())?;
            }
            opened.write_all(draft.text.as_bytes())?;
            opened.sync_all().and_then(|()| std::fs::rename(&new, &file))
        };
        fill().or_else(|error| std::fs::remove_file(&new).and(Err(error)))?;
        locked.sync_all()
    };
    write().map_err(cannot("write", &draft.path))
}

/// Turns the error of a call on `path` into "cannot VERB PATH: REASON".
pub(in crate::cli) fn cannot(verb: &str, path: &Path) -> impl Fn(std::io::Error) -> Failure {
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
