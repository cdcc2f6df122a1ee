//! How commands print: sizes, modes, times, names, and a standard output that may be closed early.
//!
//! Used by all commands. Holds: names are printed as raw bytes, except to a terminal, where bytes that could
//! control the terminal are escaped. All output goes through this module: when the reader of the output is
//! gone, the command ends silently (`pohmelfs fs ls / | head`).

use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use indicatif::HumanBytes;
use jiff::ZonedDateTime;
use jiff::tz::Offset;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{Failure, progress};
use crate::client::ClientError;
use crate::config::units;
use crate::meta::calendar;
use crate::runtime;
use crate::types::{FileKind, Timestamp};

const ENCODED_IN_PATHS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        match e {
            ClientError::Io(e) => e.into(),
            e @ ClientError::NoServers => Self::usage(e),
            e => Self::new(e),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(e: io::Error) -> Self {
        if e.kind() == io::ErrorKind::BrokenPipe { Self::unread() } else { Self::new(e) }
    }
}

/// Standard output, buffered.
pub(super) struct Out {
    inner: BufWriter<Stdout>,
    terminal: bool,
}

impl Out {
    pub(super) fn new() -> Self {
        let stdout = io::stdout();
        Self { terminal: stdout.is_terminal(), inner: BufWriter::new(stdout) }
    }

    /// Prints a name or path: escaped for a terminal, unchanged for a program.
    pub(super) fn name(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.terminal {
            self.inner.write_all(shown(bytes).as_bytes())
        } else {
            self.inner.write_all(bytes)
        }
    }

    /// Prints a value as one line of JSON.
    pub(super) fn json(&mut self, value: &serde_json::Value) -> io::Result<()> {
        writeln!(self.inner, "{value}")
    }

    /// Sends what is still in the buffer.
    pub(super) fn end(mut self) -> Result<(), Failure> {
        Ok(self.inner.flush()?)
    }
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Prints text to standard output.
///
/// # Errors
/// If standard output was closed or cannot be written.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    let mut out = Out::new();
    out.write_all(text.as_bytes())?;
    out.end()
}

/// The outcome of a command after it has printed its output. `said` is the result of printing, and `code` is
/// the result of the command's work. `code` is returned even if standard output was closed early.
///
/// # Errors
/// As [`unless_closed`].
pub(super) fn end(said: Result<(), Failure>, code: ExitCode) -> Result<ExitCode, Failure> {
    unless_closed(said).map(|()| code)
}

/// Lets a command go on after it has printed. `said` is the result of printing.
///
/// # Errors
/// If printing failed, unless the only reason is that standard output was closed.
pub(super) fn unless_closed(said: Result<(), Failure>) -> Result<(), Failure> {
    match said {
        Err(failure) if failure.code > 0 => Err(failure),
        // The output was printed, or nobody reads it.
        _ => Ok(()),
    }
}

/// Sleeps between two rounds of a command that repeats its output.
///
/// # Errors
/// If standard output is closed. The error is returned at once, without waiting for the end of the pause.
pub(super) async fn pause(length: Duration) -> Result<(), Failure> {
    let unread = async {
        #[allow(unsafe_code, reason = "tokio wants a promise about the descriptor")]
        // SAFETY: nothing closes or replaces standard output as long as the process runs.
        let registered = unsafe { AsyncFd::register_with_interest(io::stdout(), Interest::ERROR) };
        match registered {
            Ok(stdout) => {
                let _ = stdout.ready(Interest::ERROR).await;
            }
            // Standard output cannot be watched because it is a file. A file has no reader that could go
            // away.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = runtime::sleep(length) => Ok(()),
        () = unread => Err(Failure::unread()),
    }
}

/// Prints text to standard error, for a person who waits. The command goes on if nobody can read it.
pub(super) fn note(text: &str) {
    drop(progress::aside(|| io::stderr().write_all(text.as_bytes())));
}

/// Text for people and for JSON: bytes that are not UTF-8, and control characters, are escaped.
pub(super) fn shown(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() { text.extend(c.escape_default()) } else { text.push(c) }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Prints one error message to standard error. Names in the message may hold any bytes, so bytes that could
/// control a terminal are escaped. Line breaks stay, because the message for a mistake in a configuration
/// takes several lines to show where the mistake is.
pub(super) fn complain(message: &str) {
    let lines: Vec<String> = message.trim_end().split('\n').map(|line| shown(line.as_bytes())).collect();
    note(&format!("pohmelfs: {}\n", lines.join("\n")));
}

/// Adds a path to a JSON object. A path in UTF-8 goes unchanged into the field `path`. Any other path fills
/// two fields: `path` gets an escaped form for people, and `path_encoded` gets the exact bytes, encoded as
/// for `/lookup?path=`.
pub(super) fn put_path(object: &mut serde_json::Value, path: &[u8]) {
    if let Ok(text) = std::str::from_utf8(path) {
        object["path"] = text.into();
        return;
    }
    object["path"] = shown(path).into();
    object["path_encoded"] = percent_encode(path, ENCODED_IN_PATHS).to_string().into();
}

/// A number with its noun, such as `1 block` or `2 blocks`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A size: in exact bytes, or rounded for people.
pub(super) fn size(bytes: u64, exact: bool) -> String {
    if exact { bytes.to_string() } else { HumanBytes(bytes).to_string() }
}

/// The rates of a limit, such as `1 MiB/s, 5 requests/s`. Empty if there is none.
pub(super) fn rates(bytes: Option<u64>, requests: Option<u64>) -> String {
    let bytes = bytes.map(|rate| format!("{}/s", size(rate, false)));
    let requests = requests.map(|rate| format!("{}/s", counted(rate, "request")));
    Vec::from_iter(bytes.into_iter().chain(requests)).join(", ")
}

/// The mode as `ls -l` prints it.
pub(super) fn mode(kind: FileKind, mode: u32) -> String {
    let bit = |mask: u32, letter: char| if mode & mask == 0 { '-' } else { letter };
    let exec = |mask: u32, special: u32, both: char, only: char| match (mode & mask != 0, mode & special != 0)
    {
        (true, true) => both,
        (false, true) => only,
        (true, false) => 'x',
        (false, false) => '-',
    };
    [
        kind.letter(),
        bit(0o400, 'r'),
        bit(0o200, 'w'),
        exec(0o100, 0o4000, 's', 'S'),
        bit(0o040, 'r'),
        bit(0o020, 'w'),
        exec(0o010, 0o2000, 's', 'S'),
        bit(0o004, 'r'),
        bit(0o002, 'w'),
        exec(0o001, 0o1000, 't', 'T'),
    ]
    .iter()
    .collect()
}

/// A moment in the time zone of this machine, or in that of the variable `TZ`.
pub(super) fn local(at: Timestamp) -> ZonedDateTime {
    let offset = local_offset(at).unwrap_or(Offset::UTC);
    calendar::utc(at).to_zoned_datetime(offset.to_time_zone())
}

/// Asks the C library, so that each value of `TZ` means the same as for `date` and `ls`.
#[allow(unsafe_code, reason = "jiff refuses values of `TZ` that the C library takes, such as `CET-1CEST`")]
fn local_offset(at: Timestamp) -> Option<Offset> {
    let mut fields = MaybeUninit::<libc::tm>::uninit();
    // SAFETY: the call returns null, or a pointer to `fields`, which it has filled. It reads the environment,
    // which this program never changes.
    let filled = unsafe { libc::localtime_r(&at.secs(), fields.as_mut_ptr()).as_ref() }?;
    Offset::from_seconds(filled.tm_gmtoff.try_into().ok()?).ok()
}

/// Local date and time to the second, with the offset from UTC.
pub(super) fn time(at: Timestamp) -> String {
    local(at).strftime("%F %T %z").to_string()
}

/// True if standard output is a file, or a device other than a terminal. A progress bar then cannot disturb
/// the output, because neither the screen nor a pager shows that output.
pub(super) fn is_output_unseen() -> bool {
    use rustix::fs::{FileType, fstat};
    let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    !io::stdout().is_terminal() && !matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

/// Parses the value of a flag as a duration. A number without a unit means seconds.
pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    let wanted = || "give a number of seconds, or a time such as 5min".to_owned();
    units::time(text, Duration::from_secs(1)).ok_or_else(wanted)
}

/// Parses the value of a flag as a duration that decides what is deleted. Its unit must be beyond doubt.
pub(super) fn period(text: &str) -> Result<Duration, String> {
    units::ambiguity(text).map_or_else(|| span(text), Err)
}

/// Parses the value of a flag as a duration, which must have a unit.
pub(super) fn span(text: &str) -> Result<Duration, String> {
    units::period(text).ok_or_else(|| "give a time with its unit, such as 12h or 7d".to_owned())
}

/// Parses the value of a flag as a duration. A number without a unit means milliseconds.
pub(super) fn milliseconds(text: &str) -> Result<Duration, String> {
    let wanted = || "give a number of milliseconds, or a time such as 10s".to_owned();
    units::time(text, Duration::from_millis(1)).ok_or_else(wanted)
}

/// A table with a name and its figures in each row.
pub(super) fn figures<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header).add_rows(rows);
    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    format!("{table}\n")
}

/// Standard input. Reads run on tokio's threads for blocking work.
pub(super) fn stdin() -> io::Result<tokio::fs::File> {
    Ok(tokio::fs::File::from_std(std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_json_keeps_every_byte() {
        let of = |path: &[u8]| {
            let mut object = serde_json::json!({});
            put_path(&mut object, path);
            object
        };
        assert_eq!(of(b"/a\\xff\n"), serde_json::json!({"path": "/a\\xff\n"}));
        assert_eq!(of(b"/a\xff %"), serde_json::json!({"path": "/a\\xff %", "path_encoded": "/a%FF%20%25"}));
    }

    #[test]
    fn modes_and_names_look_as_in_ls() {
        assert_eq!(mode(FileKind::Dir, 0o1755), "drwxr-xr-t");
        assert_eq!(mode(FileKind::File, 0o6644), "-rwSr-Sr--");
        assert_eq!(shown(b"a\xffb\x1b[m"), "a\\xffb\\u{1b}[m");
    }
}
