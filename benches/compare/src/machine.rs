//! Commands, directories, and the figures that Linux keeps about a process. Every failure panics.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Instant;

use tokio::runtime::Runtime;

/// The address of the servers, in the suite's own network. MooseFS refuses 127.0.0.1.
pub const HOST: &str = "10.99.0.1";
/// The top of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
pub const MIB: usize = 1 << 20;

/// Runs a future to its end. The suites themselves block, because they use mounts and child processes.
pub fn wait<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let future: std::pin::Pin<Box<dyn Future<Output = T>>> = Box::pin(future);
    RUNTIME.block_on(future)
}

/// Runs a command that must succeed, and returns what it printed.
pub fn output(command: &mut Command) -> String {
    let ran = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(ran.status.success(), "{command:?}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).trim().to_owned()
}

/// A shell in the suite's directory. Further arguments become `$1` and so on.
pub fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script, "sh"]).current_dir(std::env::temp_dir());
    command
}

pub fn sh(script: &str) -> String {
    output(&mut shell(script))
}

pub fn is_installed(tool: &str) -> bool {
    shell(r#"command -v "$1""#).arg(tool).output().unwrap().status.success()
}

/// True if `tool` is installed. Otherwise says that its figures are left out.
pub fn has(tool: &str) -> bool {
    let found = is_installed(tool);
    if !found {
        eprintln!("bench: {tool} is not installed, so its figures are left out");
    }
    found
}

/// A new directory, which stays until the suite ends.
pub fn new_dir() -> PathBuf {
    tempfile::tempdir().unwrap().keep()
}

pub fn cores() -> usize {
    std::thread::available_parallelism().unwrap().get()
}

pub fn describe() -> String {
    let model = sh("sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n1");
    format!("{} cores ({model}), Linux {}", cores(), sh("uname -r | cut -d- -f1"))
}

pub fn seconds<T>(work: impl FnOnce() -> T) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

/// The processes of this suite whose command lines match. There must be one.
pub fn process_ids(pattern: &str) -> Vec<u32> {
    output(Command::new("pgrep").args(["--full", pattern])).lines().map(|id| id.parse().unwrap()).collect()
}

/// Bytes that the processes of this suite have read from disks.
pub fn disk_bytes_read() -> f64 {
    let counters = process_ids(".").into_iter().flat_map(|id| fs::read_to_string(format!("/proc/{id}/io")));
    counters.map(|text| number_after(&text, "read_bytes:").unwrap()).sum()
}

/// KiB that anybody has written to the disk of the suite, after a sync. NaN if that is no block device.
pub fn disk_kib_written() -> f64 {
    rustix::fs::sync();
    let device = rustix::fs::stat(std::env::temp_dir()).unwrap().st_dev;
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let counters = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).unwrap_or_default();
    counters.split_whitespace().nth(6).map_or(f64::NAN, |sectors| sectors.parse::<f64>().unwrap() / 2.0)
}

/// Processor time of a process so far, in seconds: its own, and that of children that it has waited for.
pub fn processor_time(pid: u32) -> [f64; 2] {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
    let time =
        |at: usize| fields[at].parse::<f64>().unwrap() / rustix::param::clock_ticks_per_second() as f64;
    [time(11) + time(12), time(13) + time(14)]
}

/// Memory of a process in MiB: `VmRSS:` now, or `VmHWM:` at most. None if the process has ended.
pub fn memory(pid: u32, field: &str) -> Option<f64> {
    Some(number_after(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, field)? / 1024.0)
}

pub fn number_after(text: &str, label: &str) -> Option<f64> {
    text.split_once(label)?.1.split_whitespace().next()?.parse().ok()
}
