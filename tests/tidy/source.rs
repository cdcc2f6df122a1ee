//! Reads the sources of the package as text: their code, functions, and the modules that they use.

use std::fs;
use std::path::{Path, PathBuf};

/// One source file.
pub struct Source {
    /// Path from the root of the package, with `/`.
    pub path: String,
    pub text: String,
    /// The text without comments, strings and test modules; the line numbers stay the same. If the whole file
    /// is test code, its test modules are kept.
    pub code: String,
    /// True if the file is compiled for tests only.
    pub test: bool,
}

impl Source {
    pub fn new(path: &str, text: &str) -> Self {
        let code = blank(text);
        let code = if is_test(path) { code } else { without_tests(&code) };
        Self { path: path.to_owned(), text: text.to_owned(), code, test: is_test(path) }
    }

    /// The module of the library that contains the file, such as `types` or `meta`.
    pub fn folder(&self) -> Option<&str> {
        let roots = ["src/base/", "src/transport/", "src/"];
        let below = roots.iter().find_map(|root| self.path.strip_prefix(root))?;
        below.split_once('/').map(|(folder, _)| folder)
    }

    pub fn breach(&self, line: usize, what: impl std::fmt::Display) -> String {
        format!("{}:{}: {what}", self.path, line + 1)
    }
}

/// Finds the test modules that a file declares, such as `#[cfg(test)] mod fake;`. Returns the paths that
/// their code may have: here `fake.rs` and `fake/`.
fn test_modules(path: &str, text: &str) -> Vec<String> {
    let folder = match path.rsplit_once('/') {
        Some((folder, "mod.rs" | "lib.rs" | "main.rs")) => folder.to_owned(),
        _ => path.trim_end_matches(".rs").to_owned(),
    };
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let for_tests = ["#[cfg(test)]", r#"#[cfg(any(test, feature = "testing"))]"#];
    let named = lines.windows(2).filter(|pair| for_tests.contains(&pair[0])).filter_map(|pair| {
        let declared = pair[1].strip_suffix(';')?;
        let at = declared.find("mod ").filter(|at| *at == 0 || declared.starts_with("pub"))?;
        Some(&declared[at + "mod ".len()..])
    });
    named.flat_map(|name| [format!("{folder}/{name}.rs"), format!("{folder}/{name}/")]).collect()
}

fn is_test(path: &str) -> bool {
    let file = path.rsplit('/').next().unwrap_or_default();
    !path.starts_with("src/")
        || path.contains("/tests/")
        || path.contains("/testing/")
        || file == "tests.rs"
        || file == "testing.rs"
}

/// Replaces comments and the contents of strings and characters with spaces.
pub fn blank(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = bytes.to_vec();
    let mut i = 0;
    // Tests are not optimised, so this loop over all sources calls no function for an ordinary byte.
    while i < bytes.len() {
        if !matches!(bytes[i], b'/' | b'"' | b'r' | b'\'') {
            i += 1;
            continue;
        }
        let rest = &bytes[i..];
        let word_before = || i > 0 && (bytes[i - 1].is_ascii_alphanumeric() || bytes[i - 1] == b'_');
        let len = match rest {
            [b'/', b'/', ..] => text[i..].find('\n').unwrap_or(rest.len()),
            [b'/', b'*', ..] => text[i..].find("*/").map_or(rest.len(), |p| p + 2),
            [b'"', ..] => string_len(rest),
            [b'r', b'"' | b'#', ..] if !word_before() => raw_len(rest),
            [b'\'', b'\\', _, after @ ..] => after.iter().position(|&b| b == b'\'').map_or(1, |p| p + 4),
            [b'\'', _, b'\'', ..] => 3,
            _ => 0,
        };
        for byte in &mut out[i..i + len] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
        i += len.max(1);
    }
    String::from_utf8(out).unwrap()
}

fn string_len(rest: &[u8]) -> usize {
    let mut i = 1;
    while i < rest.len() {
        match rest[i] {
            b'\\' => i += 2,
            b'"' => return i + 1,
            _ => i += 1,
        }
    }
    rest.len()
}

/// Length of the raw string at the start of `rest`. Returns 0 if `rest` starts with something else, such as
/// the raw identifier `r#type`.
fn raw_len(rest: &[u8]) -> usize {
    let hashes = rest[1..].iter().take_while(|&&b| b == b'#').count();
    if rest.get(1 + hashes) != Some(&b'"') {
        return 0;
    }
    let end: Vec<u8> = std::iter::once(b'"').chain(std::iter::repeat_n(b'#', hashes)).collect();
    let from = 2 + hashes;
    rest[from..].windows(end.len()).position(|w| w == end).map_or(rest.len(), |p| from + p + end.len())
}

/// Removes inline `#[cfg(test)]` modules, which are at the end of their file.
fn without_tests(code: &str) -> String {
    let mut out = String::new();
    let mut lines = code.lines().peekable();
    while let Some(line) = lines.next() {
        let inline = line.trim() == "#[cfg(test)]"
            && lines.peek().is_some_and(|next| next.contains("mod ") && next.trim_end().ends_with('{'));
        if inline {
            break;
        }
        out.push_str(line);
        out.push('\n');
    }
    out
}

/// Lines (from 0) that contain `word` as a whole word or as the start of a path.
pub fn lines_with<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    code.lines().enumerate().filter_map(move |(number, line)| {
        let found = line.match_indices(word).any(|(at, _)| {
            let before = &line[..at];
            let after = &line[at + word.len()..];
            // In `x.rand`, `self::sled` and `crate::x::rand`, the word names one of our own items, not the
            // external crate. Such a match does not count.
            let after_a_path = before.ends_with("::") || before.ends_with('.');
            let own = after_a_path && !word.contains("::") && !is_type(word);
            let longer = before.ends_with(part) || after.starts_with(part);
            !own && !longer
        });
        found.then_some(number)
    })
}

/// True for type names such as `Mutex`, and for `await`. `lines_with` reports these words even if they follow
/// `::` or `.`.
fn is_type(word: &str) -> bool {
    word.starts_with(char::is_uppercase) || word == "await"
}

/// Returns the folders that `code` refers to, each with its line number. Finds both `crate::a` and
/// `crate::{a, b}`.
pub fn folders_used(code: &str) -> Vec<(usize, String)> {
    let mut used = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        let line = code[..at].matches('\n').count();
        let rest = &code[at + "crate::".len()..];
        if let Some(list) = rest.strip_prefix('{') {
            let mut depth = 0;
            let mut first = String::new();
            for c in list.chars() {
                match c {
                    '{' => depth += 1,
                    '}' if depth == 0 => break,
                    '}' => depth -= 1,
                    ',' if depth == 0 => used.push((line, std::mem::take(&mut first))),
                    _ if depth == 0 => first.push(c),
                    _ => {}
                }
            }
            used.push((line, first));
        } else {
            used.push((line, rest.to_owned()));
        }
    }
    for (_, path) in &mut used {
        *path = path.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    }
    used.retain(|(_, path)| !path.is_empty());
    used
}

/// Finds all functions that have a body. For each, returns the number of its `fn` line (from 0), its name,
/// and how many lines of code its body has.
pub fn functions(code: &str) -> Vec<(usize, String, usize)> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("fn ") {
        let rest = &code[at + "fn ".len()..];
        let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        let is_word = !code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
        if name.is_empty() || !is_word {
            continue;
        }
        // A `;` within brackets belongs to the type of an array.
        let mut brackets = 0;
        let begin = rest.find(|c| {
            brackets += i32::from(c == '[') - i32::from(c == ']');
            c == '{' || c == ';' && brackets == 0
        });
        let Some(body) = begin.map(|begin| &rest[begin..]).filter(|body| body.starts_with('{')) else {
            continue;
        };
        let mut depth = 0;
        let end = body.find(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth == 0
        });
        let lines = body[1..end.unwrap_or(body.len())].lines().filter(|line| !line.trim().is_empty());
        found.push((code[..at].matches('\n').count(), name, lines.count()));
    }
    found
}

/// The paths in all `use` statements. Braces are expanded: `a::{b, c}` gives `a::b` and `a::c`.
pub fn paths_used(code: &str) -> Vec<Vec<String>> {
    fn expand(before: &[String], text: &str, paths: &mut Vec<Vec<String>>) {
        let (path, list) = text.split_once('{').map_or((text, None), |(path, list)| (path, Some(list)));
        let parts = path.split("::").map(|part| part.split_whitespace().next().unwrap_or_default());
        let parts = parts.filter(|part| !part.is_empty()).map(str::to_owned);
        let path: Vec<String> = before.iter().cloned().chain(parts).collect();
        let Some(list) = list.and_then(|list| list.rsplit_once('}')).map(|(list, _)| list) else {
            return paths.push(path);
        };
        let mut depth = 0;
        let mut from = 0;
        for (at, c) in list.char_indices().chain([(list.len(), ',')]) {
            depth += i32::from(c == '{') - i32::from(c == '}');
            if c == ',' && depth == 0 {
                if !list[from..at].trim().is_empty() {
                    expand(&path, &list[from..at], paths);
                }
                from = at + 1;
            }
        }
    }
    let mut paths = Vec::new();
    for statement in code.split_inclusive(';').filter_map(|part| part.strip_suffix(';')) {
        let begin = statement.rfind("use ").filter(|at| {
            let before = statement[..*at].lines().last().unwrap_or_default().trim();
            statement[..*at].ends_with('\n') || *at == 0 || before.starts_with("pub")
        });
        if let Some(begin) = begin {
            expand(&[], &statement[begin + "use ".len()..], &mut paths);
        }
    }
    paths
}

pub fn sources() -> Vec<Source> {
    fn walk(folder: &Path, files: &mut Vec<PathBuf>) {
        let Ok(entries) = fs::read_dir(folder) else { return };
        for entry in entries {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, files);
            } else if path.extension().is_some_and(|e| e == "rs") {
                files.push(path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    for folder in ["src", "tests", "benches"] {
        walk(&root.join(folder), &mut files);
    }
    files.sort();
    let read = |path: &PathBuf| {
        let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
        (name, fs::read_to_string(path).unwrap())
    };
    let texts: Vec<(String, String)> = files.iter().map(read).collect();
    let for_tests: Vec<String> = texts.iter().flat_map(|(name, text)| test_modules(name, text)).collect();
    let source = |(name, text): &(String, String)| {
        let test = for_tests.iter().any(|t| name == t || (t.ends_with('/') && name.starts_with(t.as_str())));
        Source { test: test || is_test(name), ..Source::new(name, text) }
    };
    texts.iter().map(source).collect()
}

#[test]
fn files_of_test_modules_are_recognized() {
    let text =
        "#[cfg(test)]\nmod fake;\n#[cfg(test)]\npub(crate) mod x;\nmod real;\n#[cfg(test)]\nuse a::b;\n";
    let known = test_modules("src/client/lib.rs", text);
    assert_eq!(known, ["src/client/fake.rs", "src/client/fake/", "src/client/x.rs", "src/client/x/"]);
    assert_eq!(test_modules("src/a/b.rs", "    #[cfg(test)]\n    mod tests;")[0], "src/a/b/tests.rs");
}

#[test]
fn comments_and_strings_are_no_code() {
    let code = blank(
        "let a = \"x \\\" sled\"; // sled\nlet b = r#\"sled \" \"#; /* sled\n */ let c = 'x'; fn f<'a>() {}",
    );
    assert!(!code.contains("sled"), "{code}");
    assert_eq!(code.lines().count(), 3);
    assert!(code.contains("let c =") && code.contains("fn f<'a>() {}"), "{code}");
    assert!(blank("let q = '\"'; let r = '\\''; code").contains("code"));
}
