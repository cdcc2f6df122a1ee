//! These tests read the sources, and check rules that the compiler cannot check.
//!
//! Each rule is a function from a source file to the lines that break it, and has a self-test with a bad
//! snippet. Code in `#[cfg(test)]` modules, `tests.rs` and `testing.rs` has to follow fewer rules.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[path = "tidy/affected.rs"]
mod affected;
#[path = "tidy/bounds.rs"]
mod bounds;
#[path = "tidy/library.rs"]
mod library;
#[path = "tidy/pages.rs"]
mod pages;
#[path = "tidy/released.rs"]
mod released;
#[path = "tidy/setup.rs"]
mod setup;
#[path = "tidy/source.rs"]
mod source;
#[path = "tidy/statements.rs"]
mod statements;
#[path = "tidy/variants.rs"]
mod variants;
#[path = "tidy/wording.rs"]
mod wording;

use source::{Source, blank, folders_used, functions, lines_with, paths_used, sources};

/// Each folder of `src`, with the folders that it may use. A folder may use only folders that come earlier in
/// this list.
const MAY_USE: &[(&str, &[&str])] = &[
    ("logs", &[]),
    ("types", &[]),
    ("namespace", &["types"]),
    ("placement", &["types"]),
    ("wire", &["types"]),
    ("runtime", &["types", "wire"]),
    // Only the code that the attribute generates uses `runtime`.
    ("macros", &["runtime"]),
    ("net", &["types", "wire", "runtime"]),
    ("config", &["types", "wire"]),
    ("client", &["types", "namespace", "placement", "wire", "runtime", "net"]),
    ("meta", &["types", "namespace", "placement", "wire", "runtime", "net", "config", "client"]),
    ("data", &["types", "placement", "wire", "runtime", "net", "config"]),
    ("mount", &["types", "placement", "wire", "runtime", "net", "config", "client"]),
    ("csi", &["types", "runtime", "net", "client", "mount"]),
    ("s3", &["types", "runtime", "net", "client"]),
    ("http", &["types", "wire", "runtime", "net", "config"]),
    (
        "cli",
        &[
            "types",
            "namespace",
            "placement",
            "wire",
            "runtime",
            "net",
            "config",
            "meta",
            "data",
            "client",
            "mount",
            "s3",
            "csi",
            "http",
        ],
    ),
    ("fuzz", &["types", "namespace", "wire", "net", "config", "client", "meta", "data", "s3", "cli"]),
];

/// Folders of pure functions: these take all they need as arguments, and return all their effects.
const PURE: &[&str] = &["namespace", "placement"];

/// Words that must not appear in pure folders. Hash maps are among them because their order differs from
/// voter to voter.
const IMPURE: &[&str] = &[
    "tokio",
    "async",
    "await",
    "std::time",
    "rand",
    "std::net",
    "std::fs",
    "std::io",
    "std::thread",
    "std::env",
    "parking_lot",
    "Mutex",
    "RwLock",
    "Condvar",
    "OnceLock",
    "LazyLock",
    "thread_local",
    "AtomicU64",
    "AtomicUsize",
    "AtomicBool",
    "HashMap",
    "HashSet",
    "tracing",
    "metrics",
];

/// Words that may appear only in some places, and why.
const CONFINED: &[(&str, &[&str], &str)] = &[
    ("tokio::spawn", &["src/transport/runtime/"], "tasks have names and owners"),
    ("tokio::task", &["src/transport/runtime/"], "tasks have names and owners"),
    ("tokio::time", &["src/transport/runtime/"], "a simulation owns the clock"),
    ("Instant::now", &["src/transport/runtime/"], "a simulation owns the clock"),
    ("SystemTime", &["src/transport/runtime/"], "a simulation owns the clock"),
    ("rand", &["src/transport/runtime/"], "a simulation owns the dice"),
    // `src/http` and the sockets of a mount may bypass `net`: they serve people and Prometheus, and
    // never run in a simulation.
    (
        "tokio::net",
        &["src/transport/net/", "src/http/", "src/mount/status.rs", "src/mount/unmount.rs"],
        "a simulation owns the network",
    ),
    ("std::net::TcpStream", &["src/transport/net/"], "a simulation owns the network"),
    ("std::net::TcpListener", &["src/transport/net/"], "a simulation owns the network"),
    (
        "std::thread",
        &[
            "src/transport/runtime/",
            "src/meta/state/",
            "src/meta/raft/log/",
            "src/data/store/",
            "src/mount/fuse/",
        ],
        "threads belong to storage on disks that have them, and to the kernel's queues",
    ),
    (
        "std::fs",
        &[
            "src/transport/runtime/",
            // The names of Unix sockets are files.
            "src/transport/net/unix.rs",
            // A simulation needs no key files: it has its keys in memory.
            "src/transport/net/keys/file.rs",
            // sled opens its files by itself.
            "src/meta/state/database.rs",
            // These folders access files of the user or of the kernel, not the files of a server.
            "src/client/backup/local.rs",
            "src/cli/",
            "src/config/",
            "src/csi/node.rs",
            "src/mount/",
            "src/fuzz/",
        ],
        "a simulation owns the disks of the servers",
    ),
    ("println!", &["tests/"], "it panics if its reader is gone: `cli/text` has `print`"),
    ("print!", &["tests/"], "it panics if its reader is gone: `cli/text` has `print`"),
    ("eprintln!", &["tests/"], "it panics if its reader is gone: use the log, or `note` of `cli/text`"),
    ("eprint!", &["tests/"], "it panics if its reader is gone: use the log, or `note` of `cli/text`"),
    ("openraft", &["src/meta/raft/"], "its traits move: one folder follows them"),
    ("sled", &["src/meta/state/"], "a view that can be rebuilt, behind a small trait"),
    ("bincode", &["src/base/types/codec.rs"], "one encoding, bounded in one place"),
    ("io_uring", &["src/mount/fuse/"], "unsafe, in one place"),
    ("zerocopy", &["src/mount/fuse/"], "the kernel's layouts are its business"),
    ("axum", &["src/http/"], "one folder speaks HTTP"),
    (
        "tracing",
        &["src/logs/", "src/cli/logging.rs"],
        "the macros of `logs` give the targets that users know",
    ),
    ("maud", &["src/http/"], "one folder makes pages"),
];

/// Exceptions: (file, word, reason). A reviewer checks each.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("src/cli/logging.rs", "SystemTime", "the library of the log writes the time of its other lines so"),
    ("src/cli/log_queue.rs", "std::thread", "a write to the log may block, and needs no runtime"),
    ("src/s3/server.rs", "tokio::net", "a gateway never runs in a simulation"),
    ("src/mount/unmount.rs", "tracing", "it wraps a field, and logs nothing"),
];

/// A file must have fewer lines than this. A longer file contains more than one idea.
const LINES_MAX: usize = 780;

/// Maximum width of a comment line, in columns. Code has the same limit.
const COMMENT_COLUMNS_MAX: usize = 110;

/// Maximum number of lines in a function, without empty lines and comments. A longer function does more than
/// one thing.
const FUNCTION_LINES_MAX: usize = 80;

/// Functions that may exceed `FUNCTION_LINES_MAX`, as (file, function), grouped by reason. Split a function
/// instead of adding it here.
const LONG_FUNCTIONS: &[(&str, &str)] = &[
    // One `match` with an arm for each kind of request.
    ("src/data/store/tests/model.rs", "run"),
    ("src/data/testing.rs", "answer"),
    ("src/mount/fuse/parse.rs", "op"),
    ("src/base/namespace/query/mod.rs", "answer"),
    ("src/base/types/update_properties.rs", "describe"),
    ("tests/kit/judges/workload.rs", "call"),
    ("tests/mount/two_mounts.rs", "step"),
    ("tests/namespace/golden/mod.rs", "look"),
    ("tests/namespace/golden/mod.rs", "run"),
    ("tests/namespace/model/mod.rs", "step"),
    // Each of these functions lists samples, metrics or fields, and has little logic.
    ("src/base/golden/messages.rs", "golden_meta_messages"),
    ("src/base/golden/samples.rs", "updates"),
    ("src/meta/status/mod.rs", "cluster_now"),
    ("src/meta/status/mod.rs", "server_now"),
    ("src/base/namespace/golden.rs", "of_files_and_servers"),
    ("src/base/namespace/store/records/tests.rs", "record_bytes_are_frozen"),
    // A loop of attempts, whose branches all change the same local state.
    ("src/client/blocks/download.rs", "read_replica"),
    ("src/client/connection/metadata/retry.rs", "exchange"),
    // A sequence of checks and steps whose order matters, which is best read in one piece.
    ("src/cli/check/mod.rs", "check_page"),
    // One scenario of a test or benchmark, told from start to end.
    ("tests/backup/disaster.rs", "new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"),
    ("tests/backup/refusals.rs", "a_cluster_that_is_not_empty_stays_as_it_is"),
    ("tests/proof/exactly_once.rs", "appends_under_leader_kills_add_up_exactly"),
    ("tests/siege/run.rs", "window"),
];

/// The dependency cycles ("circles") that are allowed among the files of one folder. Each entry is (folder,
/// files, the one idea that these files implement together). The list may only become shorter.
const CIRCLES: &[(&str, &[&str], &str)] = &[(
    "src/mount/fuse",
    &["answer", "dir_page", "encode"],
    "a page of a directory is encoded while it is filled",
)];

fn rule_order(source: &Source) -> Vec<String> {
    let Some(folder) = source.folder() else { return Vec::new() };
    if source.test {
        return Vec::new();
    }
    let Some((_, allowed)) = MAY_USE.iter().find(|(f, _)| *f == folder) else {
        return vec![source.breach(0, format!("folder {folder} is not in the order of dependency"))];
    };
    folders_used(&source.code)
        .into_iter()
        .filter(|(_, used)| used != folder && MAY_USE.iter().any(|(f, _)| f == used))
        .filter(|(_, used)| !allowed.contains(&used.as_str()))
        .map(|(line, used)| source.breach(line, format!("{folder} must not know {used}")))
        .collect()
}

fn rule_purity(source: &Source) -> Vec<String> {
    if source.test || !source.folder().is_some_and(|f| PURE.contains(&f)) {
        return Vec::new();
    }
    let mut breaches = Vec::new();
    for word in IMPURE {
        breaches
            .extend(lines_with(&source.code, word).map(|l| source.breach(l, format!("{word} is not pure"))));
    }
    breaches
}

fn rule_confined(source: &Source) -> Vec<String> {
    if source.test {
        return Vec::new();
    }
    let mut breaches = Vec::new();
    for (word, places, why) in CONFINED {
        let fine = places.iter().any(|p| source.path.starts_with(p))
            || ALLOWED.iter().any(|(path, allowed, _)| *path == source.path && allowed == word);
        if !fine {
            let what = format!("{word} only in {}: {why}", places.join(", "));
            breaches.extend(lines_with(&source.code, word).map(|l| source.breach(l, &what)));
        }
    }
    breaches
}

fn rule_header(source: &Source) -> Vec<String> {
    if source.text.starts_with("//! ") {
        Vec::new()
    } else {
        vec![source.breach(0, "begins with a `//!` header")]
    }
}

fn rule_unfinished(source: &Source) -> Vec<String> {
    // Each forbidden word is split in two, because this file would otherwise break its own rule.
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("X", "XX"), concat!("to", "do!")];
    let mut breaches = Vec::new();
    for word in words {
        let lines = source.text.lines().enumerate().filter(|(_, line)| line.contains(word));
        breaches.extend(lines.map(|(l, _)| source.breach(l, format!("{word}: do it or drop it"))));
    }
    breaches
}

/// Messages must not mention the scripts or documents of the repository, because a user who has installed the
/// program does not have them.
fn rule_installed(source: &Source) -> Vec<String> {
    if source.test || source.folder().is_none_or(|folder| folder == "golden") {
        return Vec::new();
    }
    let shipped = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = shipped.lines().enumerate().filter(|(_, line)| {
        let code = line.split("// ").next().unwrap_or_default().replace(".md5", "");
        let is_message = !code.contains("//!") && !code.contains("include_str!");
        is_message && ["scripts/", "cluster-configs", "cargo ", ".md"].iter().any(|word| code.contains(word))
    });
    lines
        .map(|(l, _)| source.breach(l, "an installed program does not have this: name one of its commands"))
        .collect()
}

fn rule_length(source: &Source) -> Vec<String> {
    let lines = source.text.lines().count();
    if lines < LINES_MAX {
        Vec::new()
    } else {
        vec![source.breach(lines, format!("{lines} lines, {LINES_MAX} are too many"))]
    }
}

/// A statement must not take the same lock twice. The first guard lives until the end of the statement, so
/// the second attempt would wait for ever. Even two read locks can hang: if a writer starts to wait between
/// them, it keeps the second reader out.
fn rule_lock_once(source: &Source) -> Vec<String> {
    const TAKES: [&str; 5] = [".lock()", ".read()", ".write()", ".borrow()", ".borrow_watched()"];
    if source.test {
        return Vec::new();
    }
    // Treat `if` conditions and `match` arms as separate statements, because a guard that is taken in one of
    // them ends there.
    let code = source.code.replace("=>", ";").replace("if ", ";").replace("fn ", ";");
    let mut line = 0;
    let mut breaches = Vec::new();
    for statement in code.split(';') {
        let opens_block = statement.matches('{').count() > statement.matches('}').count();
        for part in statement.splitn(if opens_block { 2 } else { 1 }, '{') {
            let joined = part.split_whitespace().collect::<Vec<_>>().join(" ").replace(" .", ".");
            let mut taken = BTreeSet::new();
            for (at, _) in TAKES.iter().flat_map(|take| joined.match_indices(take)) {
                let lock = joined[..at].rsplit(|c: char| !c.is_alphanumeric() && !"._".contains(c)).next();
                if let Some(lock) =
                    lock.filter(|lock| lock.starts_with(char::is_alphabetic) && !taken.insert(*lock))
                {
                    breaches.push(source.breach(line, format!("the next statement takes `{lock}` twice")));
                }
            }
        }
        line += statement.matches('\n').count();
    }
    breaches
}

/// A wait that doubles comes from `runtime::Backoff`. The rule knows a wait by its name.
fn rule_backoff(source: &Source) -> Vec<String> {
    const WAITS: [&str; 7] = ["pause", "wait", "delay", "retry", "backoff", "timeout", "patience"];
    if source.test || source.path == "src/transport/runtime/backoff.rs" {
        return Vec::new();
    }
    let doubles = |line: &str| {
        let line = line.to_lowercase().replace(".saturating_mul(", " * (");
        let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.filter(|word| WAITS.iter().any(|wait| word.ends_with(wait))).any(|wait| {
            let is_assigned = line.contains(&format!("{wait} = "));
            let has = |rest: &str| line.contains(&format!("{wait} {rest}"));
            has("*= 2") || has("* (1 <<") || (is_assigned && (has("* 2") || has("* (2)")))
        })
    };
    let lines = source.code.lines().enumerate().filter(|(_, line)| doubles(line));
    lines.map(|(l, _)| source.breach(l, "a wait that doubles is a `runtime::Backoff`")).collect()
}

fn rule_comment_width(source: &Source) -> Vec<String> {
    let lines = source.text.lines().zip(blank(&source.text).lines().map(str::to_owned).collect::<Vec<_>>());
    let wide = lines.enumerate().filter(|(_, (line, code))| {
        let is_comment = line.trim_start().starts_with("//") && code.trim().is_empty();
        is_comment && line.chars().count() > COMMENT_COLUMNS_MAX
    });
    wide.map(|(l, _)| source.breach(l, format!("the comment is wider than {COMMENT_COLUMNS_MAX} columns")))
        .collect()
}

fn rule_function_length(source: &Source) -> Vec<String> {
    let functions = functions(&blank(&source.text));
    let is_listed = |name: &str| LONG_FUNCTIONS.contains(&(source.path.as_str(), name));
    let long = functions.iter().filter(|(_, name, lines)| *lines > FUNCTION_LINES_MAX && !is_listed(name));
    long.map(|(line, name, lines)| {
        source.breach(*line, format!("{name} has {lines} lines of code, {FUNCTION_LINES_MAX} are enough"))
    })
    .collect()
}

/// The path of the module of `source`, from `src`.
fn module_of(source: &Source) -> Vec<String> {
    let path = source.path.trim_start_matches("src/").trim_end_matches(".rs").trim_end_matches("/mod");
    let path = path.trim_end_matches("/lib");
    if path == "lib" { Vec::new() } else { path.split('/').map(str::to_owned).collect() }
}

fn is_crate(folder: &str) -> bool {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(folder).join("Cargo.toml").exists()
}

/// Turns a `path` that is written in `module` into a path from `src`.
fn from_root(module: &[String], path: &[String]) -> Option<Vec<String>> {
    let ups = path.iter().take_while(|part| *part == "super").count();
    match path.first()?.as_str() {
        "crate" if module.first().is_some_and(|folder| is_crate(folder)) => {
            Some([&module[..1], &path[1..]].concat())
        }
        "crate" => Some(path[1..].to_vec()),
        "self" => Some([module, &path[1..]].concat()),
        _ => Some([&module[..module.len().checked_sub(ups)?], &path[ups..]].concat()),
    }
}

/// Maps each name that a module imports or re-exports to the path that the name stands for. Both are paths
/// from `src`.
type Imports = BTreeMap<Vec<String>, Vec<String>>;

fn imports(source: &Source) -> Imports {
    let module = module_of(source);
    let import = |mut path: Vec<String>| {
        let last = path.pop()?;
        let (item, name) = last.split_once('=').unwrap_or((&last, &last));
        path.push(item.to_owned());
        Some(([&module[..], &[name.to_owned()]].concat(), from_root(&module, &path)?))
    };
    // `paths_used` would drop the `B` of `A as B`, so turn that into the single word `A=B`.
    paths_used(&source.code.replace(" as ", "=")).into_iter().filter_map(import).collect()
}

/// Finds the files that `source` uses, directly or through re-exports, within its own top-level folder.
/// Returns (folder, user, used) for each. `folder` is the innermost folder that contains both files. `user`
/// and `used` are the entries of that folder that lead to the two files. For example, if `src/x/a.rs` uses
/// `src/x/b/c.rs`, the result is `("src/x", "a", "b")`.
fn neighbours_used(source: &Source, imports: &Imports) -> Vec<(String, String, String)> {
    // Limits how many re-exports are followed. Without a limit, `pub use b::b` would be followed for ever,
    // because the function `b` has the same name as its module.
    const STEPS_MAX: usize = 8;
    let module = module_of(source);
    let inline = source.code.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
    let inline = inline.map(|word| word.split("::").map(str::to_owned).collect::<Vec<_>>());
    let written = paths_used(&source.code).into_iter().chain(inline);
    let written = written.filter(|path| path.first().is_some_and(|part| part == "crate" || part == "super"));
    let follow = |path: &Vec<String>| {
        (1..=path.len()).find_map(|len| Some([imports.get(&path[..len])?, &path[len..]].concat()))
    };
    let absolute =
        written.flat_map(|path| std::iter::successors(from_root(&module, &path), follow).take(STEPS_MAX));
    let as_use = |path: Vec<String>| {
        let depth =
            module.iter().zip(&path).position(|(ours, theirs)| ours != theirs).filter(|at| *at > 0)?;
        Some((format!("src/{}", module[..depth].join("/")), module[depth].clone(), path[depth].clone()))
    };
    absolute.filter_map(as_use).collect()
}

/// Finds dependency cycles among the files and subfolders of each folder. For each cycle, returns the folder
/// and the names of the entries that form the cycle.
fn circles(sources: &[Source]) -> Vec<(String, Vec<String>)> {
    let mut folders: BTreeMap<String, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
    let shipped = || sources.iter().filter(|source| !source.test);
    let imports: Imports = shipped().flat_map(imports).collect();
    for (folder, user, used) in shipped().flat_map(|source| neighbours_used(source, &imports)) {
        folders.entry(folder).or_default().entry(user).or_default().insert(used);
    }
    let mut circles = Vec::new();
    for (folder, uses) in folders {
        let reached = |from: &str| {
            let mut reached = BTreeSet::new();
            let mut todo = vec![from.to_owned()];
            while let Some(file) = todo.pop() {
                let next = uses.get(file.as_str()).into_iter().flatten();
                todo.extend(next.filter(|file| reached.insert((*file).clone())).cloned());
            }
            reached
        };
        let reached: BTreeMap<&str, BTreeSet<String>> =
            uses.keys().map(|file| (file.as_str(), reached(file))).collect();
        let mut seen = BTreeSet::new();
        for (file, from_it) in &reached {
            let circle =
                from_it.iter().filter(|other| reached.get(other.as_str()).is_some_and(|r| r.contains(*file)));
            let circle: Vec<String> = circle.cloned().collect();
            if circle.len() > 1 && seen.insert(circle.clone()) {
                circles.push((folder.clone(), circle));
            }
        }
    }
    circles
}

fn hold(rule: fn(&Source) -> Vec<String>) {
    let sources = sources();
    assert!(sources.len() > 30, "the sources were not found");
    let breaches: Vec<String> = sources.iter().flat_map(rule).collect();
    assert!(breaches.is_empty(), "\n{}\n", breaches.join("\n"));
}

fn breaks(rule: fn(&Source) -> Vec<String>, path: &str, text: &str) -> bool {
    !rule(&Source::new(path, text)).is_empty()
}

#[test]
fn a_folder_uses_only_the_folders_above_it() {
    assert!(breaks(rule_order, "src/meta/x.rs", "use crate::data::Store;"));
    assert!(breaks(rule_order, "src/data/x.rs", "fn f() { crate::meta::g() }"));
    assert!(breaks(rule_order, "src/base/wire/x.rs", "use crate::{types::Attr, namespace::View};"));
    assert!(breaks(rule_order, "src/base/placement/x.rs", "use crate::namespace::View;"));
    assert!(breaks(
        rule_order,
        "src/client/x.rs",
        "use crate::{\n    net::Channel,\n    meta::MetaServer,\n};"
    ));
    assert!(breaks(rule_order, "src/unheard_of/x.rs", ""));
    assert!(!breaks(rule_order, "src/meta/x.rs", "use crate::namespace::{View, data::X}; // crate::data"));
    assert!(!breaks(rule_order, "src/meta/x.rs", "#[cfg(test)]\nmod tests {\n    use crate::data::X;\n}"));
    hold(rule_order);
}

#[test]
fn namespace_and_placement_are_pure() {
    for bad in [
        "use tokio::sync::Notify;",
        "async fn f() {}",
        "use std::time::Duration;",
        "rand::random();",
        "let m: HashMap<u8, u8>;",
        "use std::sync::Mutex;",
        "x.await",
        "std::fs::read(p)",
    ] {
        assert!(breaks(rule_purity, "src/base/namespace/x.rs", bad), "{bad}");
        assert!(!breaks(rule_purity, "src/meta/x.rs", bad), "{bad}");
    }
    assert!(!breaks(rule_purity, "src/base/placement/x.rs", "let brand = \"tokio\"; // rand"));
    hold(rule_purity);
}

#[test]
fn clocks_randomness_tasks_and_libraries_are_used_only_where_allowed() {
    for bad in [
        "tokio::spawn(f)",
        "let now = std::time::Instant::now();",
        "SystemTime::now()",
        "rand::rng()",
        "use openraft::Raft;",
        "sled::open(p)",
        "bincode::serialize(x)",
        "tokio::net::TcpStream::connect(a)",
        "std::thread::spawn(f)",
        "use std::fs::File;",
        "use tokio::time::sleep;",
    ] {
        assert!(breaks(rule_confined, "src/client/x.rs", bad), "{bad}");
    }
    assert!(breaks(rule_confined, "src/meta/state/x.rs", "std::fs::read(p)"));
    assert!(!breaks(rule_confined, "src/transport/runtime/x.rs", "tokio::spawn(f); rand::rng()"));
    assert!(!breaks(rule_confined, "src/client/x.rs", "let sled_bytes = self.sled; runtime::spawn(f)"));
    assert!(!breaks(
        rule_confined,
        "src/client/x.rs",
        "/// bincode::serialize\nfn f() { g(\"sled::open\") }"
    ));
    hold(rule_confined);
}

#[test]
fn every_file_says_what_it_is() {
    assert!(breaks(rule_header, "src/x.rs", "use std::fmt;\n//! late"));
    hold(rule_header);
}

#[test]
fn nothing_is_left_for_later() {
    assert!(breaks(rule_unfinished, "src/x.rs", concat!("// TO", "DO: later")));
    assert!(breaks(rule_unfinished, "src/x.rs", concat!("fn f() { to", "do!() }")));
    hold(rule_unfinished);
}

#[test]
fn messages_name_only_what_an_installed_program_has() {
    assert!(breaks(rule_installed, "src/cli/x.rs", "fail(\"run scripts/cluster env\")"));
    assert!(!breaks(rule_installed, "src/cli/x.rs", "/// See docs/guide/start.md."));
    hold(rule_installed);
}

#[test]
fn files_have_one_idea_each() {
    assert!(breaks(rule_length, "src/x.rs", &"//! x\n".repeat(LINES_MAX)));
    hold(rule_length);
}

#[test]
fn no_statement_takes_a_lock_twice() {
    hold(rule_lock_once);
    let twice = "let s = S { a: x.leader.borrow().a, b: x\n.leader.borrow().b };";
    assert!(breaks(rule_lock_once, "src/meta/x.rs", twice));
    assert!(!breaks(rule_lock_once, "src/meta/x.rs", "let a = x.a.lock().a; f(x.a.lock().b, x.b.lock().b);"));
}

#[test]
fn no_wait_is_doubled_by_hand() {
    for bad in ["pause = (pause * 2).min(MAX);", "self.delay *= 2;", "FIRST_PAUSE.saturating_mul(1 << n)"] {
        assert!(breaks(rule_backoff, "src/data/x.rs", bad), "{bad}");
    }
    assert!(!breaks(rule_backoff, "src/data/x.rs", "window *= 2;\nlet until = now + timeout * 2;"));
    hold(rule_backoff);
}

#[test]
fn comments_are_no_wider_than_the_code() {
    let wide = "x".repeat(COMMENT_COLUMNS_MAX);
    assert!(breaks(rule_comment_width, "src/x.rs", &format!("fn f() {{\n    /// {wide}\n}}")));
    assert!(!breaks(rule_comment_width, "src/x.rs", &format!("const X: &str = \"\n// {wide}\";")));
    hold(rule_comment_width);
}

#[test]
fn functions_do_one_thing_each() {
    let function = |lines| format!("fn f(x: [u8; 2]) {{\n{}    // g\n\n}}", "    g();\n".repeat(lines));
    assert!(breaks(rule_function_length, "src/x.rs", &function(FUNCTION_LINES_MAX + 1)));
    assert!(!breaks(rule_function_length, "src/x.rs", &function(FUNCTION_LINES_MAX)));
    hold(rule_function_length);
    let sources = sources();
    for (path, function) in LONG_FUNCTIONS {
        let source = sources.iter().find(|source| source.path == *path);
        let functions = source.map_or_else(Vec::new, |source| functions(&blank(&source.text)));
        let is_long =
            functions.iter().any(|(_, name, lines)| name == function && *lines > FUNCTION_LINES_MAX);
        assert!(is_long, "{path}: {function} is short or gone: take it from the list");
    }
}

#[test]
fn files_of_one_folder_use_each_other_in_one_direction() {
    let source = |name: &str, text: &str| Source::new(&format!("src/x/{name}.rs"), text);
    let found = circles(&[
        source("a", "use super::{b, d::{e, F}};"),
        source("b", "use std::fmt;\n\npub(crate) use crate::x::c::G as H;"),
        source("c", "use super::super::x::a::I;"),
        source("d", "use super::e;\n#[cfg(test)]\nmod tests {\n    use super::super::a;\n}"),
    ]);
    assert_eq!(found, [("src/x".to_owned(), ["a", "b", "c"].map(str::to_owned).to_vec())]);
    let found = circles(&[source("a", "fn f() { super::b::g() }"), source("b/c", "use super::super::a::H;")]);
    assert_eq!(found, [("src/x".to_owned(), ["a", "b"].map(str::to_owned).to_vec())]);
    let found = circles(&sources());
    let is_listed = |(folder, files): &(String, Vec<String>)| {
        CIRCLES.iter().any(|(known, listed, _)| known == folder && listed == files)
    };
    let new: Vec<_> = found.iter().filter(|circle| !is_listed(circle)).collect();
    assert!(new.is_empty(), "these files use each other in a circle: {new:#?}");
    assert_eq!(CIRCLES.len(), found.len(), "a listed circle is gone: take it from the list");
}

#[test]
fn a_re_export_hides_no_circle() {
    let source = |name: &str, text: &str| Source::new(&format!("src/x/{name}.rs"), text);
    let found = |exports: &str, a: &str| {
        circles(&[source("mod", exports), source("a", a), source("b", "use super::a::A;")])
    };
    let circle = [("src/x".to_owned(), ["a", "b"].map(str::to_owned).to_vec())];
    assert_eq!(found("pub use b::{B, C};", "use super::B;"), circle);
    assert_eq!(found("pub(crate) use self::b::B as C;", "fn f() { crate::x::C::new() }"), circle);
    assert_eq!(found("pub use b::b;", "use super::b;"), circle);
    assert!(found("pub use b::B;\npub use c::C;", "use super::C;").is_empty());
}

#[test]
fn the_order_of_dependency_has_no_cycle_and_names_real_folders() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut seen = BTreeSet::new();
    for (folder, uses) in MAY_USE {
        let exists = ["", "base", "transport"].iter().any(|parent| root.join(parent).join(folder).is_dir());
        assert!(exists, "{folder} is no folder");
        assert!(uses.iter().all(|u| seen.contains(u)), "{folder} uses one that comes later");
        seen.insert(*folder);
    }
}
