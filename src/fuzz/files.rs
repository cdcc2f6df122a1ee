//! Decoders of files: log, snapshot, dump, view, blocks, identity, configuration.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use super::frozen;
use crate::cli::dump::file as dump_file;
use crate::config::{DataConfig, Founding, MetaConfig, Source, fast, load_meta};
use crate::data::store::fuzz as store;
use crate::meta::identity;
use crate::meta::raft::log::fuzz as log;
use crate::meta::state::fuzz as state;

/// A temporary directory for one thread, removed when the thread ends.
struct Scratch(PathBuf);

impl Scratch {
    fn make() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("pohmelfs-fuzz-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("the temporary directory can be written");
        Self(dir)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If the removal fails, the remaining files stay in the system's temporary directory.
        drop(std::fs::remove_dir_all(&self.0));
    }
}

/// A directory for the files of one decoder.
fn scratch(name: &str) -> PathBuf {
    thread_local!(static SCRATCH: Scratch = Scratch::make());
    let dir = SCRATCH.with(|scratch| scratch.0.join(name));
    std::fs::create_dir_all(&dir).expect("the temporary directory can be written");
    dir
}

pub(super) fn log_record(input: &[u8]) {
    log::one_record(input);
}

pub(super) fn log_record_seeds() -> Vec<Vec<u8>> {
    log::record_seeds()
}

pub(super) fn log_segment(input: &[u8]) {
    log::segment(input);
}

pub(super) fn log_segment_seeds() -> Vec<Vec<u8>> {
    log::segment_seeds()
}

pub(super) fn snapshot(input: &[u8]) {
    state::snapshot(input);
}

pub(super) fn snapshot_seeds() -> Vec<Vec<u8>> {
    state::snapshot_seeds()
}

pub(super) fn dump(input: &[u8]) {
    dump_file::fuzz(input);
}

pub(super) fn dump_seeds() -> Vec<Vec<u8>> {
    dump_file::fuzz_seeds()
}

pub(super) fn view_record(input: &[u8]) {
    state::record(input);
}

pub(super) fn view_record_seeds() -> Vec<Vec<u8>> {
    // The index of a sorted run has a key of nine bytes. The target adds the checksum.
    let samples =
        frozen::bytes(&["layers"]).into_iter().map(|all| [&[9][..], &all[..all.len() - 4]].concat());
    samples.chain(state::record_seeds()).collect()
}

pub(super) fn block_file(input: &[u8]) {
    store::block(input);
}

pub(super) fn block_file_seeds() -> Vec<Vec<u8>> {
    store::block_seeds()
}

pub(super) fn journal(input: &[u8]) {
    store::journal(input);
}

pub(super) fn journal_seeds() -> Vec<Vec<u8>> {
    store::journal_seeds()
}

pub(super) fn identity(input: &[u8]) {
    store::identity(input);
    identity::fuzz(input);
}

pub(super) fn identity_seeds() -> Vec<Vec<u8>> {
    [store::identity_seeds(), identity::fuzz_seeds()].concat()
}

/// A configuration file for either kind of server. Every error has a message.
pub(super) fn config(input: &[u8]) {
    let file = scratch("config").join("server.toml");
    if std::fs::write(&file, input).is_err() {
        return;
    }
    let source = Source { file: Some(file), env: Vec::new(), flags: Vec::new() };
    if let Err(e) = load_meta(&source) {
        assert!(!e.to_string().is_empty());
    }
    if let Err(e) = Founding::load(&source) {
        assert!(!e.to_string().is_empty());
    }
    if let Err(e) = fast::load_both(&source) {
        assert!(!e.to_string().is_empty());
    }
}

pub(super) fn config_seeds() -> Vec<Vec<u8>> {
    let scalars = |value: serde_json::Value| {
        let mut text = String::new();
        for (key, value) in value.as_object().into_iter().flatten().filter(|(_, v)| !v.is_object()) {
            text += &format!("{key} = {value}\n");
        }
        for (key, table) in value.as_object().into_iter().flatten() {
            if let Some(table) = table.as_object() {
                text += &format!("[{key}]\n");
                table.iter().for_each(|(key, value)| text += &format!("{key} = {value}\n"));
            }
        }
        text.into_bytes()
    };
    let meta = serde_json::to_value(MetaConfig::example()).unwrap_or_default();
    let data = serde_json::to_value(DataConfig::example()).unwrap_or_default();
    let sites = "[founding.sites]\nnames = ['a', 'b']\nfirst = [1]\nsecond = [2]\ntie_breaker = 3\n\
                 prefer = 'a'\n";
    vec![scalars(meta), scalars(data), sites.into()]
}
