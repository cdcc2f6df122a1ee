//! Runs every decoder with valid, mutated and random input, on any machine and in bounded time.
//! `scripts/suites/fuzz` goes further with libFuzzer.
//!
//! `POHMELFS_FUZZ_SEED` repeats a run, and `POHMELFS_FUZZ_ROUNDS` makes it longer.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};

use pohmelfs::fuzz::{TARGETS, Target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn number(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().unwrap())
}

/// Numbers at which arithmetic may overflow, encoded as the codec writes them or as fields of fixed width.
const EDGES: &[&[u8]] = &[
    &[0],
    &[0xff],
    &[250],
    &[251, 0xff, 0xff],
    &[252, 0xff, 0xff, 0xff, 0xff],
    &[253, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
    &[253, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
    &[253, 0, 0, 0, 0, 0, 0, 0, 0x80],
    &[253, 0, 0, 0x40, 0, 0, 0, 0, 0],
    &[0xff, 0xff, 0xff, 0xff],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
];

fn mutated(seeds: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let mut input = seeds[rng.random_range(0..seeds.len())].clone();
    for _ in 0..rng.random_range(1..5) {
        let at = rng.random_range(0..=input.len());
        let end = rng.random_range(at..=input.len().min(at + 9));
        match rng.random_range(0..6) {
            0 if at < input.len() => input[at] ^= 1 << rng.random_range(0..8),
            1 if at < input.len() => input[at] = rng.random(),
            2 => {
                let edge = EDGES[rng.random_range(0..EDGES.len())];
                input.splice(at..end, edge.iter().copied());
            }
            3 => drop(input.drain(at..end)),
            4 => input.truncate(at),
            _ => {
                let other = &seeds[rng.random_range(0..seeds.len())];
                let from = rng.random_range(0..=other.len());
                let to = rng.random_range(from..=other.len().min(from + 64));
                input.splice(at..end, other[from..to].iter().copied());
            }
        }
    }
    input
}

/// The number of rounds for a target. The slowest targets get fewer, because they copy and check a whole
/// namespace, or compute signatures. Their 600 rounds take a second or two without optimisation.
fn rounds(target: &Target) -> u64 {
    let usual = if matches!(target.name, "updates" | "namespace_records" | "meta_request" | "handshake") {
        600
    } else {
        4000
    };
    number("POHMELFS_FUZZ_ROUNDS").unwrap_or(usual)
}

fn feed(target: &Target, input: &[u8], what: &str) {
    if catch_unwind(AssertUnwindSafe(|| (target.run)(input))).is_err() {
        let hex: String = input.iter().map(|b| format!("{b:02x}")).collect();
        panic!("decoder {} failed ({what}); the input is, in hexadecimal, {hex}", target.name);
    }
}

fn torture(name: &str) {
    let target = TARGETS.iter().find(|t| t.name == name).unwrap();
    let seeds = (target.seeds)();
    assert!(!seeds.is_empty(), "{name} has no valid input");
    for (i, seed) in seeds.iter().enumerate() {
        feed(target, seed, &format!("valid input {i}"));
    }
    let seed = number("POHMELFS_FUZZ_SEED").unwrap_or_else(rand::random);
    println!("{name}: POHMELFS_FUZZ_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..rounds(target) {
        let input = if round % 16 == 0 {
            let mut noise = vec![0; rng.random_range(0..300)];
            rng.fill(&mut noise[..]);
            noise
        } else {
            mutated(&seeds, &mut rng)
        };
        feed(target, &input, &format!("POHMELFS_FUZZ_SEED={seed}, round {round}"));
    }
}

macro_rules! decoders {
    ($($name:ident)*) => {
        $(#[test] fn $name() { torture(stringify!($name)); })*
        const NAMES: &[&str] = &[$(stringify!($name)),*];
    };
}

decoders! {
    frame hello key_file handshake login s3_request s3_dates s3_chunks s3_xml
    s3_form s3_policy s3_rules s3_locks s3_ages s3_notes audit_log
    rpc_error meta_request meta_reply data_message tokens
    consensus commands updates namespace_records
    log_record log_segment snapshot dump backup_stream view_record block_file journal identity config
}

#[test]
fn every_decoder_has_a_test_in_this_file() {
    let all: Vec<&str> = TARGETS.iter().map(|t| t.name).collect();
    assert_eq!(all, NAMES);
}
