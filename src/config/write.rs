//! Writes a configuration as TOML for people: sizes and times have units, and a comment may explain each key.
//!
//! Holds: the text loads as the configuration from which it was written.

use serde_json::Value;

use super::keys::{Key, Kind};

/// The keys for a server's identity and location come first. The others follow in order of their names.
const FIRST: [&str; 8] =
    ["node", "name", "listen", "advertise", "http_listen", "http_advertise", "directory", "directories"];
/// Comments fit a terminal of 80 columns.
const COMMENT_COLUMNS: usize = 79;
const SIZES: &[(u64, &str)] = &[(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
const TIMES: &[(u64, &str)] =
    &[(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"), (1, "ms")];

/// How much a written configuration says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// The keys that differ from their defaults.
    Changed,
    /// Every key.
    All,
    /// Every key with its meaning. Keys that have their default values are commented out.
    Explained,
}

/// The text of the table `name` and of the tables within it. Each table begins with an empty line.
pub(super) fn table(name: &str, keys: &[Key], values: &Value, detail: Detail) -> String {
    let mut own = format!("\n[{name}]\n");
    let mut within = String::new();
    for key in in_order(keys) {
        let value = &values[&key.name];
        let is_default = key.default.as_ref() == Some(value);
        match (&key.kind, detail) {
            (_, Detail::Changed) if is_default => {}
            (Kind::Table(keys), _) => within += &table(&format!("{name}.{}", key.name), keys, value, detail),
            (_, Detail::Explained) => {
                let mark = if is_default { "#" } else { "" };
                own += &format!("\n{}{mark}{}\n", comment(&key.meaning), pair(key, value));
            }
            _ => own += &format!("{}\n", pair(key, value)),
        }
    }
    own + &within
}

fn in_order(keys: &[Key]) -> Vec<&Key> {
    let mut keys: Vec<&Key> = keys.iter().collect();
    keys.sort_by_key(|key| FIRST.iter().position(|first| *first == key.name).unwrap_or(FIRST.len()));
    keys
}

fn pair(key: &Key, value: &Value) -> String {
    format!("{} = {}", key.name, written(&key.kind, value))
}

fn written(kind: &Kind, value: &Value) -> String {
    match (kind, value) {
        (Kind::Bytes, _) => with_unit(value, SIZES),
        (Kind::Millis, _) => with_unit(value, TIMES),
        (Kind::List(kind), Value::Array(all)) => {
            format!("[{}]", all.iter().map(|value| written(kind, value)).collect::<Vec<_>>().join(", "))
        }
        (Kind::Tables(keys), Value::Array(all)) => {
            let line = |table: &Value| {
                let pairs: Vec<String> =
                    in_order(keys).iter().map(|key| pair(key, &table[&key.name])).collect();
                format!("  {{ {} }},\n", pairs.join(", "))
            };
            format!("[\n{}]", all.iter().map(line).collect::<String>())
        }
        (_, Value::String(text)) => toml::Value::from(text.as_str()).to_string(),
        _ => value.to_string(),
    }
}

/// The number in the largest unit that divides it.
fn with_unit(value: &Value, units: &[(u64, &str)]) -> String {
    let exact = value.as_u64().filter(|number| *number > 0).and_then(|number| {
        let (size, unit) = units.iter().find(|(size, _)| number.is_multiple_of(*size))?;
        Some(format!("\"{}{unit}\"", number / size))
    });
    exact.unwrap_or_else(|| value.to_string())
}

fn comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= COMMENT_COLUMNS => *line += &format!(" {word}"),
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}
