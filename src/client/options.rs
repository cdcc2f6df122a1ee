//! The options of a client. The defaults suit tools and mounts.

use std::time::Duration;

use rustix::process;

use crate::runtime;
use crate::types::Cred;

/// How calls are distributed over the metadata servers. Records for the cache come from all servers in
/// either case: see [`super::Client::read_from`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spread {
    /// Queries go to one server, so that its caches stay warm. That server is chosen at random, and changed
    /// when it fails. Updates, and queries right after an update, go to the leader if it is known.
    Pin,
    /// Calls go to all servers that answer, so that a process with many callers loads the servers evenly. All
    /// queries about one inode go to the same server, which has the inode in its cache and answers
    /// simultaneous queries together. Updates go to each server in turn.
    Even,
}

/// Timeouts and limits of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// A human-readable name of the client: program and host, at most 128 bytes. It labels the session and
    /// the connections. `pohmelfs clients evict --for` bans all clients with the same label and key, so the
    /// default names the process and its host.
    pub label: String,
    /// The rights with which calls are made; [`super::Client::with_cred`] gives a clone with other rights.
    pub cred: Cred,
    /// Longest time of a call, including all attempts.
    pub call_timeout: Duration,
    /// Longest time that [`super::Client::connect`] may take.
    pub connect_timeout: Duration,
    /// How long the session lives without a keep-alive; the cluster clamps this value to its own limits, and
    /// an election starts the time anew. After this much silence, other clients may take this client's locks.
    /// When it returns, it keeps those that nobody has asked for.
    pub session_ttl: Duration,
    /// How calls are distributed over the metadata servers.
    pub spread: Spread,
    /// Connections to each metadata server, used in turn. More than one helps only processes with many
    /// callers.
    pub channel_count: usize,
    /// Maximum number of bytes of blocks in flight, in all uploads and downloads of this client. One block
    /// and one transfer of up to 1 MiB are always allowed.
    pub memory_max: usize,
    /// Maximum number of dirty bytes of all files together. Above this limit, dirty bytes are uploaded
    /// without delay. (Each file may hold up to 64 KiB in addition, because fewer bytes are not worth a
    /// block.)
    pub dirty_max: usize,
    /// Maximum number of bytes that are read ahead for all sequential readers together. One block is always
    /// allowed.
    pub read_ahead_max: usize,
    /// Size in bytes of the cache for blocks that are read more than once; 0 turns it off.
    pub cache_max: usize,
    /// Maximum number of blocks of one stream or file in flight at the same time. Eight blocks are enough for
    /// a data server to cover several of them with each fsync. Yet a disk that writes 100 MB/s needs less
    /// than half a second for all eight. A reader may have this many for every three data servers, as far as
    /// `read_ahead_max` allows. On a slow link there are fewer.
    pub blocks_in_flight: usize,
}

fn label_of(program: &str) -> String {
    let system = rustix::system::uname();
    let mut label = format!("{program} {} on {}", runtime::process_id(), system.nodename().to_string_lossy());
    label.truncate(label.floor_char_boundary(crate::wire::HELLO_NAME_LEN_MAX));
    label
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            label: label_of("pohmelfs client"),
            cred: Cred::root(),
            call_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(10),
            session_ttl: Duration::from_secs(10),
            spread: Spread::Pin,
            channel_count: 1,
            memory_max: 64 << 20,
            dirty_max: 64 << 20,
            read_ahead_max: 32 << 20,
            cache_max: 0,
            blocks_in_flight: 8,
        }
    }
}

impl ClientOptions {
    /// The default options, but with the rights of this process instead of root's, and with a label that
    /// names the program, the process id and the host.
    #[must_use]
    pub fn of_process() -> Self {
        let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let program = program.file_name().unwrap_or_default().to_string_lossy();
        let groups = process::getgroups().unwrap_or_default();
        let cred = Cred {
            uid: process::geteuid().as_raw(),
            gid: process::getegid().as_raw(),
            groups: groups.into_iter().map(process::Gid::as_raw).take(Cred::GROUPS_MAX).collect(),
        };
        Self { label: label_of(&program), cred, ..Self::default() }
    }

    /// These options with a label that names `program`, the process id and the host.
    #[must_use]
    #[macros::internal]
    pub fn of_program(self, program: &str) -> Self {
        Self { label: label_of(program), ..self }
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenOptions {
    /// Open for reading.
    pub read: bool,
    /// Open for writing.
    pub write: bool,
    /// Create the file if it is missing.
    pub create: bool,
    /// Create the file; fail if it exists.
    pub create_new: bool,
    /// Truncate the file to length 0.
    pub truncate: bool,
    /// Open for execution, as `execve(2)` does: needs execute permission instead of read permission.
    pub execute: bool,
    /// Permission bits of a new file, before the client's umask is applied.
    pub mode: u32,
}

impl OpenOptions {
    /// Opens an existing file for reading.
    #[must_use]
    pub const fn reading() -> Self {
        Self {
            read: true,
            write: false,
            create: false,
            create_new: false,
            truncate: false,
            execute: false,
            mode: 0o644,
        }
    }

    /// Opens a file for reading and writing, and creates it if it is missing.
    #[must_use]
    pub const fn writing() -> Self {
        Self { write: true, create: true, ..Self::reading() }
    }
}
