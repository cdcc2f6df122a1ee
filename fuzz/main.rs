//! Runs the decoder that `POHMELFS_DECODER` names under libFuzzer. See `pohmelfs::fuzz` and
//! `scripts/suites/fuzz`.
//!
//! If `POHMELFS_FUZZ_CORPUS` names a directory, the decoder's valid inputs are written there first.
#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs, io, process};

use pohmelfs::fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("POHMELFS_DECODER").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.unwrap_or_else(|| fail("set POHMELFS_DECODER to a name from `scripts/suites/fuzz --list`"))
});

fn fail(reason: &str) -> ! {
    eprintln!("fuzz: {reason}");
    process::exit(2)
}

fn write_valid_inputs(corpus: &Path) -> io::Result<()> {
    fs::create_dir_all(corpus)?;
    let mut seeds = (TARGET.seeds)().into_iter().enumerate();
    seeds.try_for_each(|(number, seed)| fs::write(corpus.join(format!("valid-{number:03}")), seed))
}

fn prepare() {
    LazyLock::force(&TARGET);
    if let Some(corpus) = env::var_os("POHMELFS_FUZZ_CORPUS")
        && let Err(error) = write_valid_inputs(Path::new(&corpus))
    {
        fail(&format!("{}: {error}", corpus.display()));
    }
}

libfuzzer_sys::fuzz_target!(init: prepare(), |input: &[u8]| (TARGET.run)(input));
