//! The configurations in `cluster-configs/` are valid, and agree with each other.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};

use pohmelfs_config::{DataConfig, Key, Kind, MetaConfig, Source, data_keys, fast, load_meta, meta_keys};
use serde_json::Value;

fn files(folder: &str, role: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster-configs").join(folder);
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder).unwrap().map(|e| e.unwrap().path()).collect();
    files.retain(|f| f.file_name().unwrap().to_str().unwrap().starts_with(role));
    files.sort();
    assert_eq!(files.len(), 3);
    files
}

fn source(file: PathBuf) -> Source {
    Source { file: Some(file), ..Source::default() }
}

fn cluster(folder: &str) -> (Vec<MetaConfig>, Vec<DataConfig>) {
    let meta = files(folder, "meta").into_iter().map(|f| load_meta(&source(f)).unwrap()).collect();
    let data = files(folder, "data").into_iter().map(|f| fast::load_both(&source(f)).unwrap().0).collect();
    (meta, data)
}

#[test]
fn all_configurations_are_valid_and_agree() {
    for folder in ["local", "compose"] {
        let (meta, data) = cluster(folder);
        let mut ids: Vec<u64> = meta.iter().map(|c| c.node).chain(data.iter().map(|c| c.node)).collect();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 6, "{folder}: ids are shared");
        for config in &meta {
            assert_eq!(config.peers, meta[0].peers, "{folder}: {} has other peers", config.name);
            assert!(config.write_back, "{folder}: {} names no mode", config.name);
            let own = config.servers().into_iter().find(|v| v.node == config.node_id()).unwrap();
            assert_eq!(
                own.address,
                config.address(),
                "{folder}: {} is not where its peers look",
                config.name
            );
            assert!(own.http.0.is_empty() || own.http == config.http_address(), "{folder}: {}", config.name);
        }
        for config in &data {
            let listed: Vec<String> = meta[0].peers.iter().map(|p| p.address.clone()).collect();
            assert_eq!(config.meta_servers, listed, "{folder}: {} registers elsewhere", config.name);
        }
    }
}

/// A configuration may have any usual encoding and line ends, and sizes and times may have units.
#[test]
fn a_configuration_means_the_same_however_it_is_written() {
    let file = files("local", "meta").remove(0);
    let text = std::fs::read_to_string(&file).unwrap();
    let plain = load_meta(&source(file)).unwrap();
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (how, bytes) in [
        ("with a mark", format!("\u{feff}{text}").into_bytes()),
        ("UTF-16", utf16),
        ("by Windows", text.replace('\n', "\r\n").into_bytes()),
        ("with units", text.replace("down_ms = 10000", "down_ms = \"10s\"").into_bytes()),
        ("with spaces", text.replace(":7001\"", ":7001 \"").replace(" = ", "\t= ").into_bytes()),
    ] {
        assert_ne!(bytes, text.as_bytes(), "{how}");
        assert_eq!(load_meta(&source(written(&bytes).path().into())).unwrap(), plain, "{how}");
    }
}

fn written(bytes: &[u8]) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    file
}

/// A value of the wrong type is refused, never converted: neither 101.9 to a whole number nor `true` to 1.
#[test]
fn a_value_of_the_wrong_type_is_refused_with_an_example() {
    let text = std::fs::read_to_string(files("local", "data").remove(0)).unwrap();
    let told = |from: &str, to: &str| {
        assert!(text.contains(from), "{from}");
        let file = written(text.replace(from, to).as_bytes());
        fast::load_both(&source(file.path().into())).map(|_| ()).unwrap_err().to_string()
    };
    let example = "must be a whole number, for instance 101";
    assert_eq!(told("node = 101", "node = 101.9"), format!("node = 101.9: {example}"));
    assert_eq!(told("node = 101", "node = true"), format!("node = true: {example}"));
    assert_eq!(told("node = 101", "node = -1"), format!("node = -1: {example}"));
    assert_eq!(told("\"spread\"", "\"both\""), "mode = both: must be \"spread\" or \"mirror\"");
    assert!(told("name = \"data-1\"", "name = []").contains("name = []: must be text in quotes"));
    assert!(
        told("[\".cluster/data-1\"]", "\"/a\"")
            .starts_with("directories = /a: must be a list, for instance [")
    );
    assert!(told("heartbeat_ms = 300", "heartbeat_ms = \"soon\"").contains("timers.heartbeat_ms = soon"));
    let file = written(text.replace("\"spread\"", "\"SPREAD\"").as_bytes());
    fast::load_both(&source(file.path().into())).unwrap();
    // If the file is meant for the other kind of server, the error says so instead of naming a single key.
    let told = load_meta(&source(files("local", "data").remove(0))).unwrap_err().to_string();
    assert!(told.contains("is the configuration of a data server"), "{told}");
}

#[test]
fn local_servers_do_not_get_in_each_others_way() {
    let (meta, data) = cluster("local");
    let mut taken: Vec<String> = Vec::new();
    for c in &meta {
        taken.extend([c.listen.clone(), c.http_listen.clone(), c.directory.display().to_string()]);
    }
    for c in &data {
        taken.extend([c.listen.clone(), c.http_listen.clone()]);
        taken.extend(c.directories.iter().map(|d| d.display().to_string()));
    }
    let count = taken.len();
    taken.sort_unstable();
    taken.dedup();
    assert_eq!(taken.len(), count);
}

/// The examples that `docs/reference/configuration.md` shows: pairs of a key's dotted path and a value in
/// TOML. For a key that is not listed, the page shows `Key::example`, which often is the default.
type Examples = [(&'static str, &'static str)];

const META_EXAMPLES: &Examples = &[
    ("advertise", r#""host1:7001""#),
    ("allow_keyless", "true"),
    ("durable_min", "1"),
    ("http_advertise", r#""host1:8001""#),
    ("join", "true"),
    ("key_file", r#""server.key""#),
    ("limits.cache_bytes", r#""4GiB""#),
    ("limits.connection_count", "16384"),
    ("limits.in_flight", "16384"),
    ("limits.keep_entries", "100000"),
    ("limits.log_bytes", r#""16GiB""#),
    ("limits.overlay_bytes", r#""2GiB""#),
    ("limits.request_bytes", r#""1GiB""#),
    ("limits.requests_per_second", "5000"),
    ("limits.sessions", "1000"),
    ("limits.sled_cache_bytes", r#""256MiB""#),
    ("limits.snapshot_entries", "500000"),
    ("replicas", "2"),
    ("timers.down_ms", r#""30s""#),
    ("timers.election_ms_max", r#""2s""#),
    ("timers.election_ms_min", r#""1s""#),
    ("timers.heartbeat_ms", r#""250ms""#),
    ("timers.reclaim_grace_ms", r#""3d""#),
    ("timers.repair_ms", r#""1h""#),
    ("timers.request_ms", r#""30s""#),
    ("timers.rewrite_ms", r#""10min""#),
    ("timers.session_ttl_ms", r#""1min""#),
    ("timers.suspect_ms", r#""5s""#),
    ("unix_socket", "false"),
    ("write_back", "true"),
];

const DATA_EXAMPLES: &Examples = &[
    ("advertise", r#""host1:7101""#),
    ("allow_keyless", "true"),
    ("directories", r#"["/disk1/pohmelfs", "/disk2/pohmelfs"]"#),
    ("domain", r#""rack-2""#),
    ("forget_missing", "true"),
    ("http_advertise", r#""host1:8101""#),
    ("key_file", r#""server.key""#),
    ("limits.connection_count", "16384"),
    ("limits.in_flight", "32"),
    ("limits.requests_per_second", "5000"),
    ("limits.threads", "16"),
    ("mirror_count", "2"),
    ("mode", r#""mirror""#),
    ("reserve_bytes", r#""10GiB""#),
    ("timers.heartbeat_ms", r#""1s""#),
    ("timers.request_ms", r#""1min""#),
    ("timers.scrub_ms", r#""30d""#),
    ("unix_socket", "false"),
];

const SIZES: &[(u64, &str)] = &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
const TIMES: &[(u64, &str)] =
    &[(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"), (1, "ms")];

/// A server accepts a configuration that uses all examples of `docs/reference/configuration.md` together.
#[test]
fn the_examples_on_the_configuration_page_are_valid() {
    let with = |role: &str, examples: &Examples| {
        let mut source = source(files("local", role).remove(0));
        for (path, value) in examples {
            // A flag takes a value without the quotes and brackets of TOML.
            source.flags.push(((*path).to_owned(), value.replace(['"', '[', ']', ' '], "")));
        }
        source
    };
    load_meta(&with("meta", META_EXAMPLES)).unwrap();
    fast::load_both(&with("data", DATA_EXAMPLES)).unwrap();
}

/// `docs/reference/configuration.md` lists every key. Run this test with `POHMELFS_DOCS=write` to update the
/// page.
#[test]
fn the_configuration_page_lists_every_key() {
    const MARK: &str = "<!-- keys: written by tests/configs.rs -->\n";
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/configuration.md");
    let text = std::fs::read_to_string(&page).unwrap();
    let (before, now) = text.split_once(MARK).unwrap();
    let mut wanted = String::new();
    let mut meta = Vec::new();
    let mut data = Vec::new();
    rows("", &meta_keys(), META_EXAMPLES, &mut meta);
    rows("", &data_keys(), DATA_EXAMPLES, &mut data);
    let (both, meta): (Vec<_>, Vec<_>) = meta.into_iter().partition(|row| data.contains(row));
    data.retain(|row| !both.contains(row));
    for (title, rows) in [("All servers", both), ("Metadata servers", meta), ("Data servers", data)] {
        wanted +=
            &format!("\n## {title}\n\n| key | type | default | example | meaning |\n|---|---|---|---|---|\n");
        wanted += &rows.concat();
    }
    if std::env::var_os("POHMELFS_DOCS").is_some_and(|how| how == "write") {
        std::fs::write(&page, format!("{before}{MARK}{wanted}")).unwrap();
    } else {
        assert!(
            now == wanted,
            "docs/reference/configuration.md is out of date: run this test with POHMELFS_DOCS=write"
        );
    }
}

fn rows(table: &str, keys: &[Key], examples: &Examples, out: &mut Vec<String>) {
    for key in keys {
        let name = format!("{table}{}", key.name);
        match &key.kind {
            Kind::Table(keys) => rows(&format!("{name}."), keys, examples, out),
            Kind::Tables(keys) => rows(&format!("{name}[]."), keys, examples, out),
            kind => {
                let default = key
                    .default
                    .as_ref()
                    .map_or_else(|| "required".to_owned(), |value| format!("`{}`", in_toml(kind, value)));
                let listed = examples.iter().find(|(path, _)| *path == name);
                let example =
                    listed.map_or_else(|| in_toml(kind, &key.example), |(_, value)| (*value).to_owned());
                let meaning = key.meaning.replace(['\n', '|'], " ");
                out.push(format!("| `{name}` | {} | {default} | `{example}` | {meaning} |\n", takes(kind)));
            }
        }
    }
}

/// Formats the value as TOML. A size or a time is written in the largest unit that gives a whole number.
fn in_toml(kind: &Kind, value: &Value) -> String {
    let units = match kind {
        Kind::Bytes => SIZES,
        Kind::Millis => TIMES,
        _ => return value.to_string(),
    };
    let number = value.as_u64().unwrap();
    match units.iter().find(|(size, _)| number > 0 && number.is_multiple_of(*size)) {
        Some((size, unit)) => format!("\"{}{unit}\"", number / size),
        None => number.to_string(),
    }
}

fn takes(kind: &Kind) -> String {
    match kind {
        Kind::Number => "number".into(),
        Kind::Bytes => "size".into(),
        Kind::Millis => "time".into(),
        Kind::Switch => "boolean".into(),
        Kind::Text => "text".into(),
        Kind::Path => "path".into(),
        Kind::Word(words) => format!("`{}`", words.join("`, `")),
        Kind::List(kind) => format!("{} list", takes(kind)),
        Kind::Table(_) | Kind::Tables(_) => "keys of its own".into(),
    }
}
