//! The command line: what is measured, on which builds, and at which size.

use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clap::Parser;

use crate::machine::sh;

/// Measures POHMELFS and the installed peers in turns, and prints Markdown. See
/// docs/reference/performance.md.
#[derive(Clone, Parser, PartialEq)]
#[command(bin_name = "scripts/bench")]
pub struct Plan {
    /// results, meta, pauses, power, cpu, data, scale, keys, s3, memory, servers, size, namespace, clients,
    /// quotas, snapshots, compaction, backup, copy, everyday, databases, nfs, neighbours, sites, mirror,
    /// mount, turns, link
    #[arg(required = true)]
    pub suites: Vec<String>,
    /// One run at small sizes: shows that a suite works, not how fast the product is
    #[arg(long)]
    pub quick: bool,
    /// Let `results` write docs/reference/results.md and the README's figures. Needs all peers and an idle
    /// machine
    #[arg(long)]
    pub write: bool,
    /// Measure only these parts of a suite
    #[arg(long, value_delimiter = ',', value_name = "PARTS")]
    pub only: Vec<String>,
    /// Leave out the columns of the suite mount that begin with these words, or MooseFS in scale
    #[arg(long, value_delimiter = ',', value_name = "COLUMNS")]
    pub without: Vec<String>,
    /// The program to measure, which must be the one that scripts/package ships
    #[arg(long, env = "POHMELFS_BIN", value_parser = existing)]
    pub program: PathBuf,
    /// Another build of any kind, which gets columns of its own
    #[arg(long, value_name = "PROGRAM", value_parser = existing)]
    against: Option<PathBuf>,
    /// A directory on the disk to use. The program works in a new directory there, and deletes only that one
    #[arg(long, default_value = ".", value_parser = existing)]
    pub dir: PathBuf,
    /// Run the clusters without keys
    #[arg(long)]
    pub no_keys: bool,
    /// Let programs use Unix sockets, which are never encrypted
    #[arg(long)]
    pub unix: bool,
    /// A limit of the metadata servers, such as cache_bytes=4294967296
    #[arg(long, value_name = "KEY=NUMBER")]
    pub limit: Vec<String>,
    /// How often each figure is measured
    #[arg(long)]
    runs: Option<NonZeroUsize>,
    /// Length of one measurement of a rate
    #[arg(long, value_parser = clap::value_parser!(u64).range(50..=600_000))]
    millis: Option<u64>,
    /// Size of a large file
    #[arg(long)]
    mebibytes: Option<NonZeroUsize>,
    /// Rate of a link in the suite scale, in Mbit/s
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    pub mbit: u32,
    /// Draw the chart of the suite scale into this SVG file
    #[arg(long, value_name = "FILE", conflicts_with = "only")]
    pub chart: Option<PathBuf>,
    /// Numbers of callers in the suite meta
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    pub callers: Vec<NonZeroUsize>,
    /// Sizes of the namespace in the suites backup, copy, memory, servers, size and namespace
    #[arg(long, value_delimiter = ',')]
    inodes: Vec<NonZeroU64>,
    /// One metadata server instead of three in the suites memory and size
    #[arg(long)]
    pub single: bool,
    /// The suite that this process measures in its namespaces
    #[arg(long, hide = true)]
    pub inside: Option<String>,
    /// The file for the figures of a part of `results`
    #[arg(long, hide = true, requires = "inside")]
    pub keep: Option<PathBuf>,
    /// Measure only once the machine is idle
    #[arg(long, hide = true, requires = "inside")]
    pub when_idle: bool,
}

fn existing(path: &str) -> std::io::Result<PathBuf> {
    std::fs::canonicalize(path)
}

impl Plan {
    pub fn builds(&self) -> Vec<Build> {
        let other = self.against.clone().map(|program| Build { program, suffix: crate::table::OTHER });
        [Build { program: self.program.clone(), suffix: "" }].into_iter().chain(other).collect()
    }

    pub fn has(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == part)
    }

    pub fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    pub fn runs(&self, full: usize) -> usize {
        self.runs.map_or(self.size(full, 1), NonZeroUsize::get)
    }

    pub fn time(&self, full_ms: u64) -> Duration {
        Duration::from_millis(self.millis.unwrap_or(self.size(full_ms, 100)))
    }

    pub fn mebibytes(&self, full: usize) -> usize {
        self.mebibytes.map_or(self.size(full, 8), NonZeroUsize::get)
    }

    /// In ascending order, and never empty.
    pub fn inodes(&self, full: &[u64]) -> Vec<u64> {
        let mut given: Vec<u64> = self.inodes.iter().map(|count| count.get()).collect();
        given.sort_unstable();
        if given.is_empty() { self.size(full, &[3_000]).to_vec() } else { given }
    }

    /// Keeps a measurement from waiting for writes that the previous one has left on the same disk.
    pub fn sync(&self) {
        if !self.quick {
            rustix::fs::sync();
        }
    }

    /// Makes the kernel drop its names, attributes and pages, for all filesystems of the machine.
    pub fn drop_caches(&self) {
        if !self.quick {
            sh("sync && echo 3 >/proc/sys/vm/drop_caches");
        }
    }
}

/// One build of POHMELFS.
#[derive(Clone)]
pub struct Build {
    pub program: PathBuf,
    suffix: &'static str,
}

impl Build {
    /// The heading of this build's column for `what`.
    pub fn column(&self, what: &str) -> String {
        format!("{what}{}", self.suffix)
    }

    /// Runs this build without the caller's variables, which may name a real cluster.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
    }
}
