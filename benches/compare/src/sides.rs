//! The filesystems that are compared: the disk, bindfs, MooseFS, and mounts of ours. Each is called a side.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use pohmelfs_kit::until;

use crate::link::Link;
use crate::machine::{HOST, has, new_dir, output, process_ids, sh, shell, wait};
use crate::ours::Ours;

/// The columns of our mounts, each with its mount option.
pub const MODES: [(&str, &str); 2] = [("write-through", "nowriteback"), ("write-back", "writeback")];

/// A mounted filesystem. Drop it before its cluster.
pub struct Side {
    pub column: String,
    pub root: PathBuf,
    mount: Command,
    unmount: Command,
}

impl Side {
    /// Both commands get the mount point as their last argument.
    pub fn new(column: &str, mount: Command, mut unmount: Command, link: Option<&Link>) -> Self {
        let root = new_dir();
        let mut mount = link.map(|link| link.behind(&mount)).unwrap_or(mount);
        output(mount.arg(&root));
        unmount.arg(&root);
        Self { column: column.into(), root, mount, unmount }
    }

    pub fn disk() -> Self {
        Self::new("the disk", shell(":"), shell(":"), None)
    }

    pub fn bindfs(column: &str, flags: &[&str]) -> Self {
        let mut mount = Command::new("bindfs");
        mount.arg("--multithreaded").args(flags).arg(new_dir());
        Self::new(column, mount, Command::new("umount"), None)
    }

    pub fn ours(ours: &Ours, column: &str, options: &str, link: Option<&Link>) -> Self {
        let mut mount = ours.command(&format!("mount -o separate,{options} --log-file"));
        mount.arg(new_dir().join("log"));
        Self::new(&ours.build.column(column), mount, ours.command("umount"), link)
    }

    /// Starts MooseFS if it is installed, and describes it in `method`. It runs until the suite ends.
    pub fn moosefs(link: Option<&Link>, method: &mut String) -> Option<Self> {
        Moose::describe(method).then(|| Moose::start(None, [None; 3]).mount(link))
    }

    /// The FUSE transport of a mount of ours.
    pub fn transport(&self, ours: &Ours) -> String {
        let stats = output(ours.command("stats").arg(&self.root));
        stats.split_once("transport ").unwrap().1.chars().take_while(|c| c.is_alphabetic()).collect()
    }

    /// The processes that serve this mount.
    pub fn process_ids(&self) -> Vec<u32> {
        process_ids(self.root.file_name().unwrap().to_str().unwrap())
    }

    /// Ends the mount without letting it store anything.
    pub fn kill(&mut self) {
        output(shell(r#"kill -KILL "$@""#).args(self.process_ids().iter().map(u32::to_string)));
        self.unmount = Command::new("umount");
        self.unmount.args(["--internal-only", "--lazy"]).arg(&self.root);
    }

    /// Replaces the mount by a new one, which has neither made nor seen any file.
    pub fn remount(&mut self) {
        output(&mut self.unmount);
        output(&mut self.mount);
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        // After a failure, the mount goes away with the suite's namespaces.
        if !std::thread::panicking() {
            output(&mut self.unmount);
        }
    }
}

/// A cluster of MooseFS. It runs until the suite ends.
pub struct Moose {
    master: String,
}

impl Moose {
    /// Describes MooseFS in `method`. False if it is not installed.
    pub fn describe(method: &mut String) -> bool {
        if !["mfsmaster", "mfschunkserver", "mfsmount"].into_iter().all(has) {
            return false;
        }
        *method += &format!(
            "\nMooseFS {} keeps three copies; it has one master, no cipher, and does not fsync.",
            sh("mfsmaster -v | grep -oE '[0-9]+[.][0-9.]+' | head -n1")
        );
        true
    }

    /// Starts the master and the chunk servers, each behind its link if it has one.
    pub fn start<'l>(link: Option<&Link>, servers: impl IntoIterator<Item = Option<&'l Link>>) -> Self {
        let dir = new_dir();
        let master = link.map_or(HOST, |link| &link.ip).to_owned();
        fs::write(dir.join("metadata.mfs"), "MFSM NEW").unwrap();
        start_moosefs("mfsmaster", link, dir, "EXPORTS_FILENAME", "* / rw,alldirs,admin,maproot=0:0", "");
        for (port, link) in (9431..).zip(servers) {
            let lines = format!("MASTER_HOST = {master}\nCSSERV_LISTEN_PORT = {port}\n");
            let disk = new_dir().display().to_string();
            start_moosefs("mfschunkserver", link, new_dir(), "HDD_CONF_FILENAME", &disk, &lines);
        }
        Self { master }
    }

    pub fn mount(&self, link: Option<&Link>) -> Side {
        let mount = shell(&format!(r#"mfsmount "$1" -H {} && mfssetgoal 3 "$1""#, self.master));
        let side = Side::new("MooseFS", mount, Command::new("umount"), link);
        wait(until("three copies in MooseFS", async || {
            let probe = shell(r#"cd "$1" && echo x >probe && sync probe && mfsfileinfo probe && rm probe"#);
            // The tools of MooseFS reach their mount over loopback.
            let ran = link.map(|link| link.behind(&probe)).unwrap_or(probe).arg(&side.root).output().unwrap();
            if String::from_utf8_lossy(&ran.stdout).contains("copy 3") {
                Ok(())
            } else {
                Err(format!("{ran:?}"))
            }
        }));
        side
    }
}

/// Starts a server in `dir`. Each kind needs a second file with a list, which the key `list_key` names.
fn start_moosefs(program: &str, link: Option<&Link>, dir: PathBuf, list_key: &str, list: &str, lines: &str) {
    let path = dir.display();
    let config = format!(
        "WORKING_USER = root\nWORKING_GROUP = root\nNICE_LEVEL = 0\n\
         DATA_PATH = {path}\n{list_key} = {path}/list\n{lines}"
    );
    fs::write(dir.join("list"), format!("{list}\n")).unwrap();
    fs::write(dir.join("config"), config).unwrap();
    let mut start = Command::new(program);
    start.arg("-c").arg(dir.join("config")).arg("start");
    output(&mut link.map(|link| link.behind(&start)).unwrap_or(start));
}
