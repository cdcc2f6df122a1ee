//! Turns files, environment variables and flags into a validated configuration.
//!
//! Called once by `cli` at the start. Holds: an unknown key is refused, and the error names the most similar
//! known key. An unknown environment variable is only logged, because other programs may own variables that
//! begin with `POHMELFS_`. But the variable is refused if its name goes on with a part or a table of the
//! configuration, as in `POHMELFS_TIMERS__`. An error names all mistakes.
//! Not here: which keys there are (`keys`), what they mean (`meta`, `data`), and in which encoding a file was
//! saved (`read`).

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::MetaConfig;
use super::keys::{self, Key, Kind, join, nearest};
use super::mistakes::{ConfigError, Mistakes};
use super::parts::{Part, PartedFile};
use super::values::{of_table, of_text, wanted};

/// Environment variables for keys begin with this: `POHMELFS_HTTP_LISTEN` is the key `http_listen`. Two
/// underscores lead into a table: `POHMELFS_TIMERS__HEARTBEAT_MS` is `timers.heartbeat_ms`. Lists are
/// separated by commas.
pub const ENV_PREFIX: &str = "POHMELFS_";

/// Variables that begin with [`ENV_PREFIX`] but are not configuration keys. A test in `cli` compares this
/// list with the variables that the command line reads.
const ENV_RESERVED: &[&str] = &[
    "cluster",
    "http",
    "bin",
    "log",
    "log_format",
    "threads",
    "config",
    "pretend",
    "parent",
    "key",
    "keys",
    "allow_http",
];

/// The sources of a configuration. Flags win over the environment, and the environment wins over the file.
#[derive(Clone, Debug, Default)]
pub struct Source {
    /// TOML file.
    pub file: Option<PathBuf>,
    /// Environment variables. Only names that begin with [`ENV_PREFIX`] count.
    pub env: Vec<(String, String)>,
    /// Flags, as `(key, value)`. Dots in the key lead into tables.
    pub flags: Vec<(String, String)>,
}

impl Source {
    /// A file, with the environment of this process and no flags.
    #[must_use]
    pub fn file_and_env(file: impl Into<PathBuf>) -> Self {
        // In a value that is not valid UTF-8, the invalid bytes become replacement characters. Such a value
        // is refused later, but only if its variable sets a key.
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
        };
        Self {
            file: Some(file.into()),
            env: std::env::vars_os().filter_map(text).collect(),
            flags: Vec::new(),
        }
    }
}

/// Configuration of a metadata server.
///
/// # Errors
/// [`ConfigError`] names the key and says what is allowed.
pub fn load_meta(source: &Source) -> Result<MetaConfig, ConfigError> {
    let file = PartedFile::read(source.file.as_deref())?;
    load(source, &file, Part::Meta, &MetaConfig::example(), MetaConfig::check)
}

/// The configuration of one part of `file`, or all its mistakes.
pub(super) fn load<T: Serialize + DeserializeOwned>(
    source: &Source,
    file: &PartedFile,
    part: Part,
    example: &T,
    check: fn(&T, &mut Mistakes),
) -> Result<T, ConfigError> {
    let keys = part.keys();
    let mut found = Mistakes::default();
    let mut tree = of_table("", file.table(part)?, &keys, &mut found);
    let variables = set_variables_and_flags(source, file, part, &mut tree, &mut found);
    replace_too_large(&mut tree, example, &keys, &mut found);
    fill_missing("", &mut tree, &keys, &mut found);
    if let (Some(Value::String(key_file)), Some(config)) = (tree.get_mut("key_file"), &source.file)
        && !key_file.is_empty()
    {
        *key_file = config.with_file_name(&*key_file).to_string_lossy().into_owned();
    }
    let config = serde_json::from_value(Value::Object(tree)).map_err(|e| ConfigError::Read(e.to_string()))?;
    let mut of_values = Mistakes::default();
    check(&config, &mut of_values);
    found.add_independent(of_values.map(|error| with_variable(error, &variables)));
    if file.has_parts() {
        found = found.map(|error| ConfigError::Read(format!("[{}] {error}", part.name())));
    }
    file.strays().for_each(|error| found.add(error));
    found.result().map(|()| config)
}

/// Sets the keys that variables and flags name. Returns a map from the path of a key to the variable that set
/// the key. A key that a flag overrides is left out of that map.
fn set_variables_and_flags(
    source: &Source,
    file: &PartedFile,
    part: Part,
    tree: &mut Map<String, Value>,
    found: &mut Mistakes,
) -> BTreeMap<String, String> {
    let keys = part.keys();
    let mut variables = BTreeMap::new();
    for (name, text) in &source.env {
        let Some(given) = path_of(name).filter(|path| !ENV_RESERVED.contains(&path.as_str())) else {
            continue;
        };
        let Some(path) = file.path_in(part, &given) else { continue };
        let Some(key) = keys::at(path, &keys) else {
            found.note(unknown_variable(name, &given[..given.len() - path.len()], path, &keys));
            continue;
        };
        if let Some(value) = found.note(of_text(name, &key.kind, &key.example, text)) {
            set(tree, path, value);
            variables.insert(path.to_owned(), name.clone());
        }
    }
    for (given, text) in &source.flags {
        let Some(path) = file.path_in(part, given) else { continue };
        let unknown = || ConfigError::UnknownKey { key: path.to_owned(), nearest: nearest(path, &keys) };
        let key = keys::at(path, &keys).ok_or_else(unknown);
        if let Some(value) = found.note(key.and_then(|key| of_text(path, &key.kind, &key.example, text))) {
            set(tree, path, value);
            variables.remove(path);
        }
    }
    variables
}

/// Reports the required keys that are not set. Fills in their example values, so that the other keys can be
/// checked.
fn fill_missing(place: &str, tree: &mut Map<String, Value>, keys: &[Key], found: &mut Mistakes) {
    for key in keys {
        let path = join(place, &key.name);
        match (tree.get_mut(&key.name), &key.kind) {
            (None, kind) if key.default.is_none() => {
                let advice = match kind {
                    Kind::Tables(_) => wanted(kind, &key.example),
                    _ => format!("for instance {} = {}", key.name, key.example),
                };
                found.add_missing(path, &advice);
                tree.insert(key.name.clone(), key.example.clone());
            }
            (Some(Value::Object(below)), Kind::Table(keys)) => fill_missing(&path, below, keys, found),
            (Some(Value::Array(tables)), Kind::Tables(keys)) => {
                for table in tables.iter_mut().filter_map(Value::as_object_mut) {
                    fill_missing(&path, table, keys, found);
                }
            }
            _ => {}
        }
    }
}

/// Reports the numbers that are too large for the types of their keys, and puts examples in their places. A
/// number is too large if the example configuration no longer decodes with it.
fn replace_too_large<T: Serialize + DeserializeOwned>(
    tree: &mut Map<String, Value>,
    example: &T,
    keys: &[Key],
    found: &mut Mistakes,
) {
    for path in keys::paths(keys) {
        let Some(number) = tree_at(tree, &path).filter(|value| value.is_number()) else { continue };
        let Some(key) = keys::at(&path, keys) else { continue };
        let Value::Object(mut changed) = json!(example) else { continue };
        set(&mut changed, &path, number.clone());
        if serde_json::from_value::<T>(changed.into()).is_err() {
            found.add(ConfigError::value(
                &path,
                number,
                format!("a smaller number, for instance {}", key.example),
            ));
            set(tree, &path, key.example.clone());
        }
    }
}

fn tree_at<'a>(tree: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
    rest.map_or_else(|| tree.get(first), |rest| tree_at(tree.get(first)?.as_object()?, rest))
}

/// Sets the value at a dotted path, and makes the tables that it lies in.
fn set(tree: &mut Map<String, Value>, path: &str, value: Value) {
    match path.split_once('.') {
        None => drop(tree.insert(path.to_owned(), value)),
        Some((first, rest)) => {
            let below = tree.entry(first).or_insert_with(|| json!({}));
            if let Value::Object(below) = below {
                set(below, rest, value);
            }
        }
    }
}

/// Handles an environment variable that matches no key. The variable is refused if it is clearly meant for
/// this program: it names a part (then `prefix` is `meta.` or `data.`), or a table such as `timers`. Any
/// other variable is only logged, because an orchestrator may set names such as `POHMELFS_SERVICE_HOST` for
/// its own purposes.
fn unknown_variable(name: &str, prefix: &str, path: &str, keys: &[Key]) -> Result<(), ConfigError> {
    let nearest = nearest(path, keys).map(|path| variable(&format!("{prefix}{path}")));
    let table = path.split_once('.').and_then(|(table, _)| keys::at(table, keys));
    if !prefix.is_empty() || table.is_some_and(|table| matches!(table.kind, Kind::Table(_))) {
        return Err(ConfigError::UnknownKey { key: name.to_owned(), nearest });
    }
    let nearest = nearest.unwrap_or_default();
    logs::warn!(variable = %name, %nearest, "environment variable matches no key of this server");
    Ok(())
}

/// The dotted path of the key that a variable names; `None` if the name lacks [`ENV_PREFIX`].
pub(super) fn path_of(name: &str) -> Option<String> {
    name.strip_prefix(ENV_PREFIX).map(|rest| rest.to_lowercase().replace("__", "."))
}

/// The variable that sets the key at `path`.
fn variable(path: &str) -> String {
    format!("{ENV_PREFIX}{}", path.to_uppercase().replace('.', "__"))
}

/// True for a variable with the prefix that is never a key of a server's configuration.
pub fn is_reserved(name: &str) -> bool {
    path_of(name).is_some_and(|path| ENV_RESERVED.contains(&path.as_str()))
}

/// Names the environment variable in the error if a variable set the key, because the user will not find that
/// value in the file.
fn with_variable(mut error: ConfigError, variables: &BTreeMap<String, String>) -> ConfigError {
    if let ConfigError::Value { key, allowed, .. } = &mut error
        && let Some(name) = variables.get(key)
    {
        *allowed += &format!(" (the environment variable {name} sets it)");
    }
    error
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::DataConfig;

    const META: &str = r#"
        node = 1
        name = "meta-1"
        listen = "127.0.0.1:7001"
        http_listen = "127.0.0.1:8001"
        directory = "/var/lib/pohmelfs"
        [[peers]]
        node = 1
        name = "meta-1"
        address = "127.0.0.1:7001"
    "#;
    const DATA: &str = r#"
        node = 101
        name = "data-1"
        listen = "127.0.0.1:7101"
        http_listen = "127.0.0.1:8101"
        meta_servers = ["127.0.0.1:7001"]
        directories = ["/var/lib/pohmelfs"]
    "#;

    fn source(text: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> (tempfile::NamedTempFile, Source) {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let own = |list: &[(&str, &str)]| list.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        let source = Source { file: Some(file.path().into()), env: own(env), flags: own(flags) };
        (file, source)
    }

    fn meta(text: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<MetaConfig, ConfigError> {
        let (_file, source) = source(text, env, flags);
        load_meta(&source)
    }

    fn data(text: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<DataConfig, ConfigError> {
        let (_file, source) = source(text, env, flags);
        crate::fast::load_both(&source).map(|(data, _)| data)
    }

    #[test]
    fn flags_win_over_environment_over_file_over_defaults() {
        let of = |env: &[_], flags: &[_]| meta(META, env, flags).unwrap().timers.election_ms_max;
        let default = MetaConfig::example().timers.election_ms_max;
        assert_eq!(of(&[], &[]), default);
        assert_eq!(of(&[("POHMELFS_TIMERS__ELECTION_MS_MAX", "901")], &[]), 901);
        let env = [("POHMELFS_TIMERS__ELECTION_MS_MAX", "901")];
        assert_eq!(of(&env, &[("timers.election_ms_max", "902")]), 902);
        let text = format!("{META}\n[timers]\nelection_ms_max = 900");
        assert_eq!(meta(&text, &[], &[]).unwrap().timers.election_ms_max, 900);
    }

    #[test]
    fn lists_come_from_the_environment_and_flags_too() {
        let env = [("POHMELFS_DIRECTORIES", "/a,/b"), ("POHMELFS_META_SERVERS", "x:1,y:2")];
        let config = data(DATA, &env, &[]).unwrap();
        assert_eq!(config.directories, ["/a", "/b"].map(PathBuf::from));
        assert_eq!(config.meta_servers, ["x:1", "y:2"]);
        let config = data(DATA, &env, &[("directories", "/c")]).unwrap();
        assert_eq!(config.directories, ["/c"].map(PathBuf::from));
    }

    #[test]
    fn a_name_that_looks_like_a_number_stays_a_name() {
        assert_eq!(data(DATA, &[("POHMELFS_NAME", "17")], &[]).unwrap().name, "17");
        assert_eq!(data(DATA, &[], &[("name", "17")]).unwrap().name, "17");
    }

    #[test]
    fn an_unknown_key_names_itself_and_the_nearest_known_one() {
        let told = |r: Result<MetaConfig, ConfigError>| r.unwrap_err().to_string();
        assert_eq!(
            told(meta(&format!("lisen = 1\n{META}"), &[], &[])),
            "unknown key `lisen`: did you mean `listen`?"
        );
        let text = format!("{META}\n[timers]\nhartbeat_ms = 10");
        assert_eq!(
            told(meta(&text, &[], &[])),
            "unknown key `timers.hartbeat_ms`: did you mean `timers.heartbeat_ms`?"
        );
        let text = META.replace("address =", "adress =");
        assert_eq!(told(meta(&text, &[], &[])), "unknown key `peers.adress`: did you mean `peers.address`?");
        assert_eq!(
            told(meta(META, &[], &[("timers.hartbeat_ms", "9")])),
            "unknown key `timers.hartbeat_ms`: did you mean `timers.heartbeat_ms`?"
        );
        assert_eq!(told(meta(&format!("zzzzzzzzzz = 1\n{META}"), &[], &[])), "unknown key `zzzzzzzzzz`");
    }

    #[test]
    fn a_variable_that_matches_no_key_is_ignored() {
        let env = [("POHMELFS_CLUSTER", "a:1"), ("POHMELFS_SERVICE_HOST", "10.0.0.1"), ("HOME", "/")];
        assert!(meta(META, &env, &[]).is_ok());
        // A variable that names one of our tables cannot belong to another program.
        let told = meta(META, &[("POHMELFS_TIMERS__HARTBEAT_MS", "5")], &[]).unwrap_err().to_string();
        let meant = "POHMELFS_TIMERS__HEARTBEAT_MS";
        assert_eq!(told, format!("unknown key `POHMELFS_TIMERS__HARTBEAT_MS`: did you mean `{meant}`?"));
    }

    #[test]
    fn a_missing_file_a_missing_key_and_a_wrong_type_say_so() {
        let none = Source { file: Some("/no/such/file.toml".into()), ..Source::default() };
        let told = load_meta(&none).unwrap_err().to_string();
        assert!(told.contains("/no/such/file.toml"), "{told}");
        let told =
            meta(&META.replace("node = 1\n        name = \"meta-1\"\n        listen", "listen"), &[], &[]);
        let told = told.unwrap_err().to_string();
        assert!(told.contains("missing") && told.contains("node"), "{told}");
        let told = meta(META, &[], &[("replicas", "many")]).unwrap_err().to_string();
        assert_eq!(told, "replicas = many: must be a whole number, for instance 3");
        for (key, value) in [("peers", "1"), ("timers", "1")] {
            let told = meta(META, &[], &[(key, value)]).unwrap_err().to_string();
            assert!(told.starts_with(&format!("{key} = 1: must be set ")), "{told}");
        }
        let told = meta("node = [", &[], &[]).unwrap_err().to_string();
        assert!(told.contains("TOML") || told.contains("line"), "{told}");
    }

    #[test]
    fn a_value_may_be_written_in_another_type() {
        let text = META.replace("node = 1\n        name = \"meta-1\"\n        listen", "node = \"1\"\n        name = \"meta-1\"\n        join = 0\n        unix_socket = \"off\"\n        replicas = 2.0\n        listen");
        let config = meta(&format!("{text}\n[limits]\ncache_bytes = 1e9"), &[], &[]).unwrap();
        assert_eq!((config.node, config.join, config.unix_socket, config.replicas), (1, false, false, 2));
        assert_eq!(config.limits.cache_bytes, 1_000_000_000);
        let env = [("POHMELFS_UNIX_SOCKET", "No"), ("POHMELFS_LIMITS__CACHE_BYTES", "2_000_000")];
        let config = meta(META, &env, &[]).unwrap();
        assert_eq!((config.unix_socket, config.limits.cache_bytes), (false, 2_000_000));
        let text = format!("{DATA}\n[timers]\nscrub_ms = \"off\"\n[limits]\nrequests_per_second = false");
        let config = data(&text, &[], &[]).unwrap();
        assert_eq!((config.timers.scrub_ms, config.limits.requests_per_second), (0, 0));
        for (domain, wanted) in [("17", "17"), ("1.5", "1.5"), ("true", "true")] {
            assert_eq!(data(&format!("domain = {domain}\n{DATA}"), &[], &[]).unwrap().domain, wanted);
        }
    }

    #[test]
    fn a_value_names_the_variable_that_sets_it() {
        let told = |env: &[_]| meta(META, env, &[]).unwrap_err().to_string();
        let wrong = told(&[("POHMELFS_LIMITS__CACHE_BYTES", "lots")]);
        assert!(
            wrong.starts_with("POHMELFS_LIMITS__CACHE_BYTES = lots: must be a number of bytes"),
            "{wrong}"
        );
        let small = told(&[("POHMELFS_REPLICAS", "9")]);
        assert_eq!(
            small,
            "replicas = 9: must be 1 to 5 (the environment variable POHMELFS_REPLICAS sets it)"
        );
        let told = meta(META, &[], &[("replicas", "300")]).unwrap_err().to_string();
        assert_eq!(told, "replicas = 300: must be a smaller number, for instance 3");
    }

    #[test]
    fn validation_runs_on_what_was_loaded() {
        let told = meta(META, &[], &[("replicas", "9")]).unwrap_err().to_string();
        assert_eq!(told, "replicas = 9: must be 1 to 5");
        let told = data(DATA, &[], &[("directories", "")]).unwrap_err().to_string();
        assert!(told.starts_with("directories = "), "{told}");
    }
}
