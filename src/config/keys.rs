//! Every key of a configuration: which values it takes, its default, and its meaning.
//!
//! `load` reads values by this table. The table is made from the structs in `meta` and `data`: kinds, words
//! and meanings come from their schema, defaults from reading a configuration with only the required keys.
//! `docs/reference/configuration.md` is made from the same table.
//! Not here: limits of values, and how keys depend on each other (`check` of each configuration).

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

/// A key.
#[derive(Clone, Debug, PartialEq)]
pub struct Key {
    /// Its name, within its table.
    pub name: String,
    /// Which values it takes.
    pub kind: Kind,
    /// An allowed value.
    pub example: Value,
    /// Its value when it is not set. `None`: it must be set.
    pub default: Option<Value>,
    /// What it is for.
    pub meaning: String,
}

/// The kind of value that a key takes.
#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// A whole number.
    Number,
    /// A number of bytes.
    Bytes,
    /// A time in milliseconds.
    Millis,
    /// True or false.
    Switch,
    /// Text.
    Text,
    /// The path of a file or directory.
    Path,
    /// One of these words.
    Word(Vec<String>),
    /// Several values of one kind.
    List(Box<Kind>),
    /// A table with keys of its own.
    Table(Vec<Key>),
    /// Several tables with the same keys.
    Tables(Vec<Key>),
}

/// The keys of the configuration type of `example`, ordered by name. The example must have every key set.
pub(super) fn keys<T: ToSchema + Serialize + DeserializeOwned>(example: &T) -> Vec<Key> {
    let mut named = Vec::new();
    T::schemas(&mut named);
    let schemas = Schemas(named.into_iter().map(|(name, schema)| (name, json!(schema))).collect());
    let schema = json!(T::schema());
    let example = json!(example);
    let least = schemas.least(&schema, &example);
    // The schema and serde have to agree on which keys have defaults, else a key would wrongly count as
    // missing. To check this, a test reads the smallest configuration of each kind of server.
    let defaults = serde_json::from_value::<T>(least).map_or(Value::Null, |config| json!(config));
    schemas.keys(&schema, &example, &defaults)
}

/// The schemas of the types within a configuration, by name. A reference (`$ref`) uses this name.
struct Schemas(BTreeMap<String, Value>);

impl Schemas {
    /// If `schema` is only a reference, returns the schema that it refers to; otherwise `schema` itself.
    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let reference = [schema, &schema["allOf"][0], &schema["oneOf"][0]].map(|s| s["$ref"].as_str());
        let name = reference.into_iter().flatten().next().and_then(|path| path.rsplit('/').next());
        name.and_then(|name| self.0.get(name)).unwrap_or(schema)
    }

    /// The smallest valid configuration: the required keys, with their values from `example`.
    fn least(&self, schema: &Value, example: &Value) -> Value {
        let schema = self.resolve(schema);
        match example {
            Value::Object(all) => {
                let kept = all.iter().filter(|(name, _)| is_required(schema, name));
                let least = |(name, value): (&String, &Value)| {
                    (name.clone(), self.least(&schema["properties"][name], value))
                };
                Value::Object(kept.map(least).collect())
            }
            Value::Array(all) => all.iter().map(|value| self.least(&schema["items"], value)).collect(),
            _ => example.clone(),
        }
    }

    fn keys(&self, schema: &Value, example: &Value, defaults: &Value) -> Vec<Key> {
        let schema = self.resolve(schema);
        let all: &Map<String, Value> = match example {
            Value::Object(all) => all,
            _ => unreachable!("the example of a table is {example}"),
        };
        let key = |(name, example): (&String, &Value)| {
            let of_key = &schema["properties"][name];
            let default = &defaults[name];
            Key {
                name: name.clone(),
                kind: self.kind(name, of_key, example, default),
                example: example.clone(),
                default: (!is_required(schema, name)).then(|| default.clone()),
                meaning: of_key["description"].as_str().unwrap_or_default().to_owned(),
            }
        };
        all.iter().map(key).collect()
    }

    /// The name of a key gives the unit of its number (`bytes`, `ms`). A key whose name begins with
    /// `director` (`directory`, `directories`) takes paths.
    fn kind(&self, name: &str, schema: &Value, example: &Value, default: &Value) -> Kind {
        let schema = self.resolve(schema);
        let counts = |what| name.split('_').any(|part| part == what);
        match example {
            Value::Number(_) if counts("bytes") => Kind::Bytes,
            Value::Number(_) if counts("ms") => Kind::Millis,
            Value::Number(_) => Kind::Number,
            Value::Bool(_) => Kind::Switch,
            Value::Array(all) => match &all[0] {
                first @ Value::Object(_) => Kind::Tables(self.keys(&schema["items"], first, &default[0])),
                first => Kind::List(Box::new(self.kind(name, &schema["items"], first, &default[0]))),
            },
            Value::Object(_) => Kind::Table(self.keys(schema, example, default)),
            _ => match schema["enum"].as_array() {
                Some(words) => {
                    Kind::Word(words.iter().filter_map(Value::as_str).map(str::to_owned).collect())
                }
                None if name.starts_with("director") => Kind::Path,
                None => Kind::Text,
            },
        }
    }
}

fn is_required(schema: &Value, name: &str) -> bool {
    schema["required"].as_array().is_some_and(|all| all.iter().any(|required| required == name))
}

/// The key at a dotted path.
pub(super) fn at<'a>(path: &str, keys: &'a [Key]) -> Option<&'a Key> {
    let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
    let key = keys.iter().find(|key| key.name == first)?;
    match (rest, &key.kind) {
        (None, _) => Some(key),
        (Some(rest), Kind::Table(below)) => at(rest, below),
        _ => None,
    }
}

/// All dotted paths, including those of tables.
pub(super) fn paths(keys: &[Key]) -> Vec<String> {
    let mut all = Vec::new();
    for key in keys {
        all.push(key.name.clone());
        if let Kind::Table(below) = &key.kind {
            all.extend(paths(below).into_iter().map(|path| format!("{}.{path}", key.name)));
        }
    }
    all
}

/// The dotted path of the key `name` in the table `place`.
pub(super) fn join(place: &str, name: &str) -> String {
    if place.is_empty() { name.to_owned() } else { format!("{place}.{name}") }
}

/// The known path that is most similar to `path`, as a suggestion for a misspelled key.
pub(super) fn nearest(path: &str, keys: &[Key]) -> Option<String> {
    let all = paths(keys);
    nearest_of(path, all.iter().map(String::as_str)).map(str::to_owned)
}

/// The most similar candidate, if it is similar enough that it may have been meant.
pub(super) fn nearest_of<'a>(key: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let near = (key.len() / 2).max(2);
    candidates.map(|c| (strsim::levenshtein(key, c), c)).filter(|(d, _)| *d <= near).min().map(|(_, c)| c)
}

#[cfg(test)]
mod tests {
    use super::super::{data_keys, meta_keys};
    use super::*;

    #[test]
    fn every_key_has_a_meaning_and_every_optional_key_a_default() {
        fn look(keys: &[Key], path: &str) {
            for key in keys {
                assert!(!key.meaning.is_empty(), "{path}{} says nothing", key.name);
                assert_ne!(key.default, Some(Value::Null), "{path}{} has no default", key.name);
                if let Kind::Table(below) | Kind::Tables(below) = &key.kind {
                    look(below, &format!("{path}{}.", key.name));
                }
            }
        }
        look(&meta_keys(), "");
        look(&data_keys(), "");
    }

    #[test]
    fn kinds_and_defaults_come_from_the_structs() {
        let meta = meta_keys();
        let data = data_keys();
        let of = |path: &str| {
            at(path, &meta).or_else(|| at(path, &data)).map(|key| (key.kind.clone(), key.default.clone()))
        };
        assert_eq!(of("node"), Some((Kind::Number, None)));
        assert_eq!(of("limits.log_bytes"), Some((Kind::Bytes, Some(json!(4u64 << 30)))));
        assert_eq!(of("timers.election_ms_min"), Some((Kind::Millis, Some(json!(200)))));
        assert_eq!(of("unix_socket"), Some((Kind::Switch, Some(json!(true)))));
        assert_eq!(
            of("mode"),
            Some((Kind::Word(vec!["spread".into(), "mirror".into()]), Some(json!("spread"))))
        );
        assert_eq!(of("directory"), Some((Kind::Path, None)));
        assert_eq!(of("directories"), Some((Kind::List(Box::new(Kind::Path)), None)));
        let Some((Kind::Tables(peer), None)) = of("peers") else { panic!("{:?}", of("peers")) };
        assert_eq!(at("http", &peer).map(|key| key.default.clone()), Some(Some(json!(""))));
        assert!(paths(&meta).contains(&"limits.sessions".to_owned()));
    }
}
