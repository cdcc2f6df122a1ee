//! Tells the program how it is built, because `scripts/bench results` publishes only release builds.

use std::env::var;

fn main() {
    // `PROFILE` names only the profile that this one inherits from. The directory has the real name.
    let dir = var("OUT_DIR").unwrap_or_default();
    let profile = dir.rsplit('/').skip_while(|name| *name != "build").nth(1).unwrap_or_default();
    let level = var("OPT_LEVEL").unwrap_or_default();
    let assertions = if var("CARGO_CFG_DEBUG_ASSERTIONS").is_ok() { ",assertions" } else { "" };
    println!("cargo::rustc-env=BUILT_AS={profile},opt-level={level}{assertions}");
    println!("cargo::rerun-if-env-changed=OPT_LEVEL");
}
