//! Reads a configuration file into a table of TOML.
//!
//! Holds: a file is UTF-8, unless a byte order mark says UTF-16. An error names the line and the cause.
//! Not here: keys and values (`load`).

use std::collections::BTreeMap;
use std::path::Path;

use super::ConfigError;

/// The maximum number of errors to report. A file with more errors is probably not a configuration.
const ERRORS_MAX: usize = 20;
/// An error quotes this many bytes of a line: more than a line that a person has typed.
const QUOTED_LEN_MAX: usize = 200;

/// The tables and values in `file`.
///
/// # Errors
/// The error names the file and the line, and says what is wrong there.
pub(super) fn table(file: &Path) -> Result<toml::Table, ConfigError> {
    parse(&text_of(file)?, file)
}

/// The text of `file`.
///
/// # Errors
/// The file cannot be read or decoded.
pub fn text_of(file: &Path) -> Result<String, ConfigError> {
    let name = file.display();
    let bytes = std::fs::read(file)
        .map_err(|e| ConfigError::Read(format!("cannot read the configuration {name}: {e}")))?;
    decode(&bytes).map_err(|why| ConfigError::Read(format!("{name}: {why}")))
}

/// The tables and values in the `text` of `file`.
pub(super) fn parse(text: &str, file: &Path) -> Result<toml::Table, ConfigError> {
    let name = file.display();
    text.parse().map_err(|first: toml::de::Error| {
        let (_, all) = toml::de::DeTable::parse_recoverable(text);
        let mut lines = BTreeMap::new();
        for error in std::iter::once(&first).chain(all.iter().take(ERRORS_MAX)) {
            let line = line_at(text, error.span().map_or(0, |span| span.start));
            let why = not_toml(text, line, error.message());
            lines.entry(line).or_insert(format!("{name}: {why}"));
        }
        ConfigError::Read(lines.into_values().collect::<Vec<_>>().join("\n"))
    })
}

/// Says why a line is not TOML. The usual cause is a size, a time, a path or an address without quotes.
fn not_toml(text: &str, line: usize, why: &str) -> String {
    let written = text.lines().nth(line - 1).unwrap_or_default().trim();
    let written = &written[..written.floor_char_boundary(QUOTED_LEN_MAX)];
    let pair = written.split('#').next().and_then(|code| code.split_once('='));
    let is_bare = |value: &str| {
        !value.is_empty()
            && value.is_ascii()
            && !value.contains(['"', '\'', '[', '{', ',', ';'])
            && value.parse::<toml::Value>().is_err()
    };
    match pair.map(|(key, value)| (key.trim(), value.trim())) {
        Some((key, value)) if is_bare(value) => {
            format!("line {line} lacks quotes: write {key} = \"{value}\"")
        }
        _ => format!("line {line} is not TOML ({why}): {written}"),
    }
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // A zero is valid in both encodings, but no text has one. UTF-32 and unmarked UTF-16 have many.
    let is_flaw = |found: char| found == '\0' || (has_errors && found == char::REPLACEMENT_CHARACTER);
    let Some(flaw) = text.find(is_flaw) else { return Ok(text.into_owned()) };
    let line = line_at(&text, flaw);
    Err(format!("line {line} is not text in {}: save the file as UTF-8", encoding.name()))
}

/// The number of the line that has the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Zürich\nname = \"meta-1\"\n[timers]\ndown_ms = 7\n";

    fn read(bytes: &[u8]) -> Result<toml::Table, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        table(file.path()).map_err(|e| e.to_string())
    }

    #[test]
    fn a_file_means_the_same_however_it_was_saved() {
        let plain = read(TEXT.as_bytes()).unwrap();
        assert_eq!(plain["timers"]["down_ms"].as_integer(), Some(7));
        let utf16 =
            |unit: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        for (how, bytes) in [
            ("with a mark", format!("\u{feff}{TEXT}").into_bytes()),
            ("UTF-16", utf16(u16::to_le_bytes, &format!("\u{feff}{TEXT}"))),
            ("UTF-16, the other way round", utf16(u16::to_be_bytes, &format!("\u{feff}{TEXT}"))),
            ("by Windows", TEXT.replace('\n', "\r\n").into_bytes()),
            ("with tabs and spaces", TEXT.replace(" = ", "\t=\t").replace('\n', " \t\n").into_bytes()),
        ] {
            assert_eq!(read(&bytes).as_ref(), Ok(&plain), "{how}");
        }
    }

    #[test]
    fn the_error_names_the_line_that_cannot_be_read() {
        for (bytes, wanted) in [
            (&b"a = 1\n# Z\xfcrich\n"[..], "line 2 is not text in UTF-8: save the file as UTF-8"),
            (b"a\0=\x001\0", "line 1 is not text in UTF-8"),
            (b"\xff\xfe\n\0\0\xd8", "line 2 is not text in UTF-16LE"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 is not text in UTF-16LE"),
            ("a = 1\nname = “meta-1”\n".as_bytes(), "line 2 is not TOML"),
            ("a\u{a0}= 1\n".as_bytes(), "line 1 is not TOML"),
            (b"a = 4GiB\nb = 10s # soon\n", "line 1 lacks quotes: write a = \"4GiB\""),
            (b"a = 4GiB\nb = 10s # soon\n", "line 2 lacks quotes: write b = \"10s\""),
            (b"a = 1\nnode = [\n", "line 2"),
        ] {
            let told = read(bytes).unwrap_err();
            assert!(told.contains(wanted), "{told}");
        }
    }
}
