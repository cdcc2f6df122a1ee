//! Converts a value from a file, a variable or a flag into the type that its key takes.
//!
//! `load` calls it. Holds: a value means the same wherever it is set. A value that its key does not take is
//! refused, never adjusted.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::keys::{Key, Kind, join, nearest_of};
use super::mistakes::Mistakes;
use super::{ConfigError, units};

/// Converts a table of the file. Unknown keys and wrong values are left out, and added to `found`.
pub(super) fn of_table(
    place: &str,
    table: &toml::Table,
    keys: &[Key],
    found: &mut Mistakes,
) -> Map<String, Value> {
    use toml::Value as Toml;

    let mut tree = Map::new();
    for (name, value) in table {
        let path = join(place, name);
        let Some(key) = keys.iter().find(|key| key.name == *name) else {
            let names = keys.iter().map(|key| key.name.as_str());
            let nearest = nearest_of(&name.to_lowercase(), names).map(|name| join(place, name));
            found.add(ConfigError::UnknownKey { key: path, nearest });
            continue;
        };
        let converted = match (&key.kind, value) {
            (Kind::Table(keys), Toml::Table(table)) => Some(of_table(&path, table, keys, found).into()),
            (Kind::Tables(keys), Toml::Array(tables)) if tables.iter().all(Toml::is_table) => {
                let tables = tables.iter().filter_map(Toml::as_table);
                Some(tables.map(|table| of_table(&path, table, keys, found)).collect())
            }
            _ => found.note(of_value(&path, &key.kind, &key.example, value)),
        };
        tree.extend(converted.map(|value| (name.clone(), value)));
    }
    tree
}

/// Converts a value of the file to the type that its key takes.
fn of_value(path: &str, kind: &Kind, example: &Value, value: &toml::Value) -> Result<Value, ConfigError> {
    use toml::Value as Toml;

    match (kind, value) {
        (Kind::List(kind), Toml::Array(values)) => {
            return values.iter().map(|value| of_value(path, kind, &example[0], value)).collect();
        }
        (Kind::Number | Kind::Bytes | Kind::Millis, Toml::Integer(number)) => {
            if let Ok(number) = u64::try_from(*number) {
                return Ok(number.into());
            }
        }
        (Kind::Number | Kind::Bytes | Kind::Millis, Toml::Float(number)) => {
            if let Some(number) = whole(*number) {
                return Ok(number.into());
            }
        }
        (Kind::Number | Kind::Bytes | Kind::Millis, Toml::Boolean(false)) => return Ok(0.into()),
        (Kind::Switch, Toml::Boolean(is_on)) => return Ok((*is_on).into()),
        (Kind::Switch, Toml::Integer(number @ (0 | 1))) => return Ok((*number == 1).into()),
        // A name may look like a number, such as rack `2` or room `1.5`.
        (Kind::Text | Kind::Path, Toml::Float(number)) => return Ok(number.to_string().into()),
        (Kind::Text | Kind::Path, Toml::Integer(_) | Toml::Boolean(_) | Toml::Datetime(_)) => {
            return Ok(value.to_string().into());
        }
        (Kind::List(_) | Kind::Table(_) | Kind::Tables(_), _) => {}
        (_, Toml::String(text)) => return of_text(path, kind, example, text),
        _ => {}
    }
    let found = if let Toml::String(text) = value { text.clone() } else { value.to_string() };
    Err(ConfigError::value(path, found, wanted(kind, example)))
}

/// Converts a value that was given as text: by a variable, by a flag, or in quotes. `name` is the name of the
/// key in errors. Lists are separated by commas.
pub(super) fn of_text(name: &str, kind: &Kind, example: &Value, text: &str) -> Result<Value, ConfigError> {
    let word = text.trim();
    let read = match kind {
        Kind::Number => number(word).map(Value::from),
        Kind::Bytes => number(word).or_else(|| units::bytes(word)).map(Value::from),
        Kind::Millis => {
            units::warn_if_ambiguous(name, word);
            let millis = || {
                units::time(word, Duration::from_millis(1))
                    .and_then(|time| u64::try_from(time.as_millis()).ok())
            };
            number(word).or_else(millis).map(Value::from)
        }
        Kind::Switch => match word.to_lowercase().as_str() {
            "true" | "on" | "yes" | "1" => Some(true.into()),
            "false" | "off" | "no" | "0" => Some(false.into()),
            _ => None,
        },
        Kind::Word(words) => {
            words.iter().find(|known| known.eq_ignore_ascii_case(word)).map(|known| json!(known))
        }
        Kind::Text => Some(word.into()),
        // Spaces may belong to a path.
        Kind::Path => Some(text.into()),
        Kind::List(kind) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            return parts.map(|part| of_text(name, kind, &example[0], part)).collect();
        }
        Kind::Table(keys) => {
            let first =
                keys.first().map(|key| format!("{name}.{}={}", key.name, key.example)).unwrap_or_default();
            let allowed = format!("set key by key, for instance {first}: it is a table");
            return Err(ConfigError::value(name, text, allowed));
        }
        Kind::Tables(_) => {
            return Err(ConfigError::value(name, text, "set in the file: it is a list of tables"));
        }
    };
    let read = if text.contains(char::REPLACEMENT_CHARACTER) { None } else { read };
    read.ok_or_else(|| ConfigError::value(name, text, wanted(kind, example)))
}

/// Parses digits, which may have `_` between them, or a float without a fraction such as `1e9`. `off`, `no`
/// and `false` mean 0, for keys that 0 switches off: `scrub_ms = "off"`.
fn number(text: &str) -> Option<u64> {
    if ["false", "off", "no"].iter().any(|word| word.eq_ignore_ascii_case(text)) {
        return Some(0);
    }
    text.replace('_', "").parse().ok().or_else(|| text.parse().ok().and_then(whole))
}

/// The value of a float that is a whole number, if it is small enough to be exact.
fn whole(number: f64) -> Option<u64> {
    const MAX: f64 = 9_007_199_254_740_992.0;
    let is_whole = (0.0..=MAX).contains(&number) && number.fract() == 0.0;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is whole and within the range of u64"
    )]
    is_whole.then_some(number as u64)
}

/// Describes what a key takes, with an example.
pub(super) fn wanted(kind: &Kind, example: &Value) -> String {
    match kind {
        Kind::Number => format!("a whole number, for instance {example}"),
        Kind::Bytes => format!("a number of bytes, for instance {example} or \"256MiB\""),
        Kind::Millis => {
            format!("a number of milliseconds, for instance {example}, or a time such as \"10s\"")
        }
        Kind::Switch => "true or false".to_owned(),
        Kind::Text => format!("text in quotes, for instance {example}"),
        Kind::Path => format!("a path in quotes, for instance {example}"),
        Kind::Word(words) => words.iter().map(|word| format!("\"{word}\"")).collect::<Vec<_>>().join(" or "),
        Kind::List(_) => format!("a list, for instance {example}"),
        Kind::Table(_) => "a table: a line with its name in brackets, and its keys below".to_owned(),
        Kind::Tables(keys) => {
            let names: Vec<&str> = keys.iter().map(|key| key.name.as_str()).collect();
            format!(
                "a list of tables: for each a line with the name in double brackets, and below {}",
                names.join(", ")
            )
        }
    }
}
