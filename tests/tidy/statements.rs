//! A statement has one thought: it binds one value, and writes a condition as an `if`.

use super::source::Source;
use super::{breaks, hold};

/// If `code` begins with a list in parentheses, returns what follows the list.
fn after_tuple(code: &str) -> Option<&str> {
    let inside = code.trim_start().strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (at, byte) in inside.bytes().enumerate() {
        match byte {
            b')' if depth == 0 => return has_comma.then(|| &inside[at + 1..]),
            b',' if depth == 0 => has_comma = true,
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// If `code` begins with `(a, b) = (x, y)`, with or without `let` and types, returns what follows.
fn after_parallel_binding(code: &str) -> Option<&str> {
    let code = code.trim_start_matches(' ');
    let mut rest = after_tuple(code.strip_prefix("let ").unwrap_or(code))?;
    if let Some(types) = rest.strip_prefix(':') {
        rest = after_tuple(types)?;
    }
    after_tuple(rest.strip_prefix(" =")?)
}

/// A pattern with `else` may test several values, because together they are one condition.
fn rule_one_value(source: &Source) -> Vec<String> {
    let mut rest = source.code.as_str();
    let mut breaches = Vec::new();
    for (number, line) in source.code.split_inclusive('\n').enumerate() {
        let is_candidate = line.contains('(');
        if is_candidate && after_parallel_binding(rest).is_some_and(|end| end.starts_with(';')) {
            breaches.push(source.breach(number, "give each value a statement of its own"));
        }
        rest = &rest[line.len()..];
    }
    breaches
}

/// Tests may filter without a look at the item, to draw a random sample.
fn rule_plain_condition(source: &Source) -> Vec<String> {
    if source.test {
        return Vec::new();
    }
    let filters = [".filter(|_|", ".filter(move |_|", ".filter(|()|"];
    let hides_condition = |line: &str| filters.iter().any(|filter| line.contains(filter));
    let lines = source.code.lines().enumerate().filter(|(_, line)| hides_condition(line));
    lines.map(|(number, _)| source.breach(number, "this filter ignores its item: write an `if`")).collect()
}

#[test]
fn a_statement_binds_one_value() {
    for bad in ["let (a, b) = (f(x), y.lock());", "  (a, b) =\n(1, 2);", "let (a, b): (u8, u8) = (1, 2);"] {
        assert!(breaks(rule_one_value, "src/x.rs", bad), "{bad}");
    }
    for good in ["let (a, b) = f(x, y);", "let (a, b) = (f)(x, y);", "let (A, B) = (x, y) else { return };"] {
        assert!(!breaks(rule_one_value, "src/x.rs", good), "{good}");
    }
    hold(rule_one_value);
}

#[test]
fn a_condition_is_written_as_an_if() {
    assert!(breaks(rule_plain_condition, "src/x.rs", "let x = y.filter(|_| is_due);"));
    assert!(breaks(rule_plain_condition, "src/x.rs", "let x = y.filter(|()| is_due);"));
    assert!(!breaks(rule_plain_condition, "src/x.rs", "let x = y.filter(|y| y.is_due);"));
    hold(rule_plain_condition);
}
