//! A control group that limits the memory of one server, with its page cache.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Drop it after its server.
pub struct MemoryLimit(PathBuf);

impl MemoryLimit {
    pub fn new(bytes: u64) -> Self {
        let (root, file) = if Path::new("/sys/fs/cgroup/memory").is_dir() {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            ("/sys/fs/cgroup", "memory.max")
        };
        let group = Self(format!("{root}/pohmelfs-bench-{:08x}", rand::random::<u32>()).into());
        let made = fs::create_dir(&group.0).and_then(|()| fs::write(group.0.join(file), bytes.to_string()));
        made.unwrap_or_else(|e| panic!("{}: {e}; this needs a memory controller", group.0.display()));
        group
    }

    /// The words that run a command in this group.
    pub fn launcher(&self) -> Vec<OsString> {
        let script = r#"echo 0 >"$0/cgroup.procs" && exec "$@""#;
        vec!["sh".into(), "-c".into(), script.into(), self.0.clone().into()]
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("bench: {} is left: {error}", self.0.display());
        }
    }
}
