//! What every process sets up first: its log, its panic hook, its limit of open files.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::Global;
use super::log_queue::LogQueue;

/// The lines on their way into the log of this process.
static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Where the log goes. If the disk is full or the reader is gone, lines are lost and counted, and the program
/// goes on.
struct Output {
    to: Box<dyn Write + Send>,
    format: Format,
    /// Lines lost since the last line that was written.
    lost_count: u64,
    /// The error that caused the most recent loss of a line.
    reason: String,
    /// Only a part of the last line was written.
    is_cut: bool,
}

impl Output {
    fn new(to: impl Write + Send + 'static, format: Format) -> Self {
        Self { to: Box::new(to), format, lost_count: 0, reason: String::new(), is_cut: false }
    }

    /// Writes a line, or counts it as lost. `dropped_count` lines before it have found the queue full.
    fn take(&mut self, dropped_count: u64, line: &[u8]) {
        if dropped_count > 0 {
            self.lost_count += dropped_count;
            self.reason = "its reader had stalled".into();
        }
        if let Err(error) = self.line(line) {
            self.lost_count += 1;
            self.reason = error.to_string();
        }
    }

    /// Writes all of `bytes`. After an error, a part of them may have been written.
    fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.to.write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(len) => {
                    bytes = &bytes[len..];
                    self.is_cut = !bytes.is_empty();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes a line. If lines were lost before it, first writes how many.
    fn line(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_cut {
            self.put(b"\n")?;
        }
        if self.lost_count > 0 {
            self.put(self.missing().as_bytes())?;
            self.lost_count = 0;
        }
        self.put(line)
    }

    /// The line that reports the lost lines. It is formatted here, because `tracing` cannot log an event
    /// while it writes another one.
    fn missing(&self) -> String {
        const MESSAGE: &str = "the log could not be written for a while: lines are missing here";
        let Self { lost_count: lines, reason, .. } = self;
        let mut time = String::new();
        // Writing to a string does not fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        let target = module_path!();
        match self.format {
            Format::Text => format!("{time}  WARN {target}: {MESSAGE} lines={lines} reason={reason}\n"),
            Format::Json => {
                let line = json!({"timestamp": time, "level": "WARN", "message": MESSAGE, "lines": lines, "reason": reason, "target": target});
                format!("{line}\n")
            }
        }
    }
}

/// Writer of one log line; `tracing` hands over each line in one call.
struct Line(Arc<LogQueue>);

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A filter for libraries that log more than an operator wants to read. For example, openraft warns at each
/// heartbeat to a server that is down; `net` and the status already report such a server, once.
const QUIET: &str = "openraft=error,sled=warn,hyper=warn";

/// Starts logging to standard error, at `level` unless `--log` says otherwise. A panic becomes a line of the
/// log.
///
/// # Errors
/// If the log filter cannot be parsed.
pub(super) fn start(global: &Global, level: &str) -> Result<(), String> {
    start_to(global, level, None)
}

/// As [`start`], but appends the log to `file` if one is given.
///
/// # Errors
/// If the log filter cannot be parsed, or the file cannot be opened.
pub(super) fn start_to(global: &Global, level: &str, file: Option<&Path>) -> Result<(), String> {
    let directives = match &global.log {
        Some(own) => own.clone(),
        None => format!("{level},{QUIET}"),
    };
    let filter = EnvFilter::try_new(&directives).map_err(|e| format!("--log {directives}: {e}"))?;
    let (mut output, ansi) = match file {
        None => (Output::new(super::progress::Stderr, global.log_format), io::stderr().is_terminal()),
        Some(path) => {
            let opened = crate::runtime::private::append(path);
            let file = opened.map_err(|e| format!("cannot write the log to {}: {e}", path.display()))?;
            (Output::new(file, global.log_format), false)
        }
    };
    // The subscriber would report its own errors to standard error, and panic if that cannot be written.
    let log = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    let queue =
        QUEUE.get_or_init(|| LogQueue::new(move |dropped_count, line| output.take(dropped_count, line)));
    let log = log.with_writer(move || Line(queue.clone()));
    match global.log_format {
        Format::Text => log.with_ansi(ansi).init(),
        Format::Json => log.json().flatten_event(true).init(),
    }
    std::panic::set_hook(Box::new(|info| {
        let message = info.payload_as_str().unwrap_or("(no message)");
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = std::backtrace::Backtrace::force_capture();
        logs::error!(%place, %backtrace, "panic: {message}");
    }));
    Ok(())
}

/// Waits until the log has all its lines. False if its reader has not taken them within `patience`.
pub(super) fn flush(patience: Duration) -> bool {
    QUEUE.get().is_none_or(|queue| queue.flush(patience))
}

/// Raises the soft limit of open files to the hard limit. A data server keeps a file open for each block in
/// use: one busy client needs more than 1,024, the usual soft limit.
pub(super) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        logs::warn!(%error, from = ?limit.current, to = ?limit.maximum, "cannot raise the limit of open files");
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// A disk with `room` bytes left.
    struct Disk {
        room: Arc<Mutex<usize>>,
        held: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut room = self.room.lock();
            let len = bytes.len().min(*room);
            if len == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            *room -= len;
            self.held.lock().extend_from_slice(&bytes[..len]);
            Ok(len)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// When the disk of the log is full, log lines are lost, but the server keeps running.
    #[test]
    fn a_full_disk_loses_log_lines_and_counts_them() {
        let room = Arc::new(Mutex::new(usize::MAX));
        let held = Arc::new(Mutex::new(Vec::new()));
        for format in [Format::Text, Format::Json] {
            held.lock().clear();
            let mut output = Output::new(Disk { room: room.clone(), held: held.clone() }, format);
            let mut log = |line: &str| output.take(0, format!("{line}\n").as_bytes());
            log("before");
            *room.lock() = 2;
            (0..3).for_each(|_| log("lost"));
            // The fourth log line alone would fit into 20 bytes. But the report about the three lost lines
            // must be written first, and does not fit. So the fourth line is lost too.
            *room.lock() = 20;
            log("lost");
            *room.lock() = usize::MAX;
            log("after");
            log("later");
            let text = String::from_utf8(held.lock().clone()).unwrap();
            let lines: Vec<&str> = text.lines().collect();
            assert_eq!(
                (lines[0], lines[1], &lines[4..]),
                ("before", "lo", &["after", "later"][..]),
                "{text}"
            );
            match format {
                Format::Text => assert!(lines[3].contains("WARN") && lines[3].contains("lines=4"), "{text}"),
                Format::Json => {
                    let told: serde_json::Value = serde_json::from_str(lines[3]).unwrap();
                    assert_eq!(told["lines"], 4, "{text}");
                }
            }
        }
    }

    #[test]
    fn the_limit_of_open_files_is_raised_to_the_hard_limit() {
        raise_file_limit();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }
}
