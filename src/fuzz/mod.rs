//! Each decoder of bytes from outside, as one function for a fuzzer, with valid inputs to start from.
//!
//! `fuzz/` runs the decoders under libFuzzer, `tests/fuzz.rs` with random and mutated inputs on every
//! machine. Holds, for all inputs:
//!
//! - A decoder returns a value or an error. A panic is a bug.
//! - A decoded value can be encoded, and decoded again to the same value.
//! - An update that a client can send can be applied, and all invariants of the namespace hold afterwards.
//!
//! Only the feature `fuzz` builds this folder, and the `fuzz` modules of the other crates.

mod files;
mod frozen;
mod keys;
mod tokens;
mod wire;
mod world;

use crate::cli::watch::log_file;
use crate::client::backup::samples;
use crate::s3::fuzz as s3;

/// One decoder, or several related ones.
#[derive(Clone, Copy)]
pub struct Target {
    /// The name that `scripts/suites/fuzz` takes.
    pub name: &'static str,
    /// Decodes an input.
    pub run: fn(&[u8]),
    /// Valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All decoders.
pub const TARGETS: &[Target] = &[
    Target { name: "frame", run: wire::frame, seeds: wire::frame_seeds },
    Target { name: "hello", run: wire::hello, seeds: wire::hello_seeds },
    Target { name: "key_file", run: keys::key_file, seeds: keys::key_file_seeds },
    Target { name: "handshake", run: keys::handshake, seeds: keys::handshake_seeds },
    Target { name: "login", run: keys::login, seeds: keys::login_seeds },
    Target { name: "s3_request", run: s3::request, seeds: s3::request_seeds },
    Target { name: "s3_dates", run: s3::dates, seeds: s3::dates_seeds },
    Target { name: "s3_chunks", run: s3::chunks, seeds: s3::chunks_seeds },
    Target { name: "s3_xml", run: s3::xml, seeds: s3::xml_seeds },
    Target { name: "s3_form", run: s3::form, seeds: s3::form_seeds },
    Target { name: "s3_policy", run: s3::policy, seeds: s3::policy_seeds },
    Target { name: "s3_rules", run: s3::rules, seeds: s3::rules_seeds },
    Target { name: "s3_locks", run: s3::locks, seeds: s3::locks_seeds },
    Target { name: "s3_ages", run: s3::ages, seeds: s3::ages_seeds },
    Target { name: "s3_notes", run: s3::notes, seeds: s3::notes_seeds },
    Target { name: "audit_log", run: log_file::fuzz, seeds: log_file::fuzz_seeds },
    Target { name: "rpc_error", run: wire::rpc_error, seeds: wire::rpc_error_seeds },
    Target { name: "meta_request", run: world::request, seeds: world::request_seeds },
    Target { name: "meta_reply", run: wire::meta_reply, seeds: wire::meta_reply_seeds },
    Target { name: "data_message", run: wire::data_message, seeds: wire::data_message_seeds },
    Target { name: "tokens", run: tokens::tokens, seeds: tokens::seeds },
    Target { name: "consensus", run: wire::consensus, seeds: wire::consensus_seeds },
    Target { name: "commands", run: world::commands, seeds: world::commands_seeds },
    Target { name: "updates", run: world::updates, seeds: world::updates_seeds },
    Target { name: "namespace_records", run: world::records, seeds: world::records_seeds },
    Target { name: "log_record", run: files::log_record, seeds: files::log_record_seeds },
    Target { name: "log_segment", run: files::log_segment, seeds: files::log_segment_seeds },
    Target { name: "snapshot", run: files::snapshot, seeds: files::snapshot_seeds },
    Target { name: "dump", run: files::dump, seeds: files::dump_seeds },
    Target { name: "backup_stream", run: samples::decode, seeds: samples::seeds },
    Target { name: "view_record", run: files::view_record, seeds: files::view_record_seeds },
    Target { name: "block_file", run: files::block_file, seeds: files::block_file_seeds },
    Target { name: "journal", run: files::journal, seeds: files::journal_seeds },
    Target { name: "identity", run: files::identity, seeds: files::identity_seeds },
    Target { name: "config", run: files::config, seeds: files::config_seeds },
];
