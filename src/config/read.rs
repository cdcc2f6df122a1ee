//! Reads a configuration file, in whichever encoding it was saved, into a table of TOML.
//!
//! Editors and systems save the same text in several encodings, and every encoding that can be detected is
//! accepted. If something cannot be read, the error names the line and what to write instead.
//! Not here: keys and values (`load`).

use std::collections::BTreeMap;
use std::path::Path;

use super::ConfigError;

/// The maximum number of errors to report. A file with more errors is probably not a configuration.
const ERRORS_MAX: usize = 20;
/// An error quotes this many bytes of a line: more than a line that a person has typed.
const QUOTED_LEN_MAX: usize = 200;

/// Characters that word processors and web pages put in place of typed ones. Each entry has the characters, a
/// description of them, and what to write instead.
const REPLACED: &[(&[char], &str, &str)] = &[
    (&['“', '”', '„', '‟', '«', '»', '″', '＂'], "a quotation mark of a word processor", "\""),
    (&['‘', '’', '‚', '‛', '′', '´'], "a quotation mark of a word processor", "'"),
    (&['\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}'], "a special space", "a plain one"),
    (
        &['\u{200b}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'],
        "an invisible character",
        "nothing there",
    ),
    (&['‐', '‑', '–', '—', '−'], "a dash of a word processor", "-"),
];

/// The tables and values in `file`.
///
/// # Errors
/// The error names the file and the line, and says what is wrong there.
pub(super) fn table(file: &Path) -> Result<toml::Table, ConfigError> {
    parse(&text(file)?, file)
}

/// The text of `file`.
pub(super) fn text(file: &Path) -> Result<String, ConfigError> {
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
            let begin = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
            let line = 1 + text[..begin].matches('\n').count();
            let why = || replaced(text, begin).unwrap_or_else(|| not_toml(text, line, error.message()));
            lines.entry(line).or_insert_with(|| format!("{name}: {}", why()));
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

/// The text of a file. The encoding is detected from the byte order mark or from zero bytes. Line ends are
/// converted to those that TOML accepts.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks(2).map(|pair| unit([pair[0], pair.get(1).copied().unwrap_or_default()]));
        char::decode_utf16(units)
            .collect::<Result<String, _>>()
            .map_err(|_| "it is neither UTF-8 nor UTF-16".to_owned())
    };
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err("it is UTF-32".to_owned()),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        _ => utf8(bytes),
    };
    let text = text.map_err(|why| format!("{why}: save it as UTF-8"))?;
    // Old Macs ended lines with a carriage return alone.
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    let text = std::str::from_utf8(bytes).map_err(|e| {
        let line = 1 + bytes[..e.valid_up_to()].iter().filter(|b| **b == b'\n').count();
        format!("line {line} has a character that is not UTF-8")
    })?;
    Ok(text.to_owned())
}

/// Looks for a character of [`REPLACED`] between `begin`, the position of an error, and the end of that line.
/// Describes the first such character, if there is one.
fn replaced(text: &str, begin: usize) -> Option<String> {
    let begin = text.floor_char_boundary(begin);
    let line = 1 + text[..begin].matches('\n').count();
    let rest = text[begin..].lines().next().unwrap_or_default();
    rest.chars().find_map(|found| {
        let (_, what, write) = REPLACED.iter().find(|(characters, ..)| characters.contains(&found))?;
        Some(format!("line {line} has {what} (`{found}`, U+{:04X}): write {write}", u32::from(found)))
    })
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
            ("UTF-16 without a mark", utf16(u16::to_le_bytes, TEXT)),
            ("by Windows", TEXT.replace('\n', "\r\n").into_bytes()),
            ("by an old Mac", TEXT.replace('\n', "\r").into_bytes()),
            ("with tabs and spaces", TEXT.replace(" = ", "\t=\t").replace('\n', " \t\n").into_bytes()),
        ] {
            assert_eq!(read(&bytes).as_ref(), Ok(&plain), "{how}");
        }
    }

    #[test]
    fn the_error_names_the_line_that_cannot_be_read() {
        for (bytes, wanted) in [
            (&b"a = 1\n# Z\xfcrich\n"[..], "line 2 has a character that is not UTF-8: save it as UTF-8"),
            (
                "a = 1\nname = “meta-1”\n".as_bytes(),
                "line 2 has a quotation mark of a word processor (`“`, U+201C): write \"",
            ),
            ("a\u{a0}= 1\n".as_bytes(), "line 1 has a special space"),
            (b"a = 4GiB\nb = 10s # soon\n", "line 1 lacks quotes: write a = \"4GiB\""),
            (b"a = 4GiB\nb = 10s # soon\n", "line 2 lacks quotes: write b = \"10s\""),
            (b"a = 1\nnode = [\n", "line 2"),
            (b"\xff\xfe\0\0a\0\0\0", "it is UTF-32: save it as UTF-8"),
        ] {
            let told = read(bytes).unwrap_err();
            assert!(told.contains(wanted), "{told}");
        }
    }
}
