//! The benchmark program: starts clusters and the installed peers, measures them in turns, and prints tables.
//!
//! `scripts/bench` builds and runs it; `docs/performance.md` describes the suites. To add a row, call
//! [`table::Table::add`] in a suite. To add a suite, list it in [`suites::ALL`] and put its marks on a page.
//! Not here: benchmarks of one part in one process (`cargo bench`).
#![allow(clippy::unwrap_used, reason = "a measurement that fails is no measurement")]

mod calls;
mod chart;
mod isolation;
mod link;
mod machine;
mod names;
mod ours;
mod plan;
mod sides;
mod suites;
mod table;

use std::fs;
use std::process::ExitCode;

use clap::Parser;

use machine::{output, sh};
use plan::Plan;
use suites::Suite;

fn main() -> ExitCode {
    match run(&Plan::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("bench: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(plan: &Plan) -> Result<(), String> {
    if let Some(name) = &plan.inside {
        return measure(plan, suites::named(name)?);
    }
    let chosen: Vec<&Suite> = plan.suites.iter().map(|name| suites::named(name)).collect::<Result<_, _>>()?;
    for Suite { name, parts, needs_root, .. } in &chosen {
        if let Some(part) = plan.only.iter().find(|part| !parts.contains(&part.as_str())) {
            return Err(format!("the suite {name} has no part {part}; its parts are {parts:?}"));
        }
        if *name == "scale" && plan.unix {
            return Err("the suite scale measures links, which Unix sockets would bypass".into());
        }
        if *needs_root && !rustix::process::geteuid().is_root() {
            return Err(format!("the suite {name} needs root, to mount or to drop the caches"));
        }
    }
    chosen.iter().try_for_each(|suite| isolation::run(suite.name, &plan.dir))
}

fn measure(plan: &Plan, suite: &Suite) -> Result<(), String> {
    sh(&format!("ip link set lo up && ip address add {} dev lo", machine::HOST));
    let setup = setup(plan);
    let tables: Vec<String> = (suite.measure)(plan).iter().map(table::Table::markdown).collect();
    let text = format!("{setup}\n{}", tables.concat());
    println!("## {}\n\n{text}", suite.name);
    if plan.write {
        let path = suite.page_path();
        let page = fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
        let page = table::rewrite(&page, suite.name, &text).map_err(|e| format!("{path}: {e}"))?;
        fs::write(&path, page).map_err(|e| format!("{path}: {e}"))?;
    }
    Ok(())
}

/// The part of the method that all suites share. It names no path, because it goes into the docs.
fn setup(plan: &Plan) -> String {
    let version = |build: &plan::Build| output(build.command().arg("--version"));
    let versions: Vec<String> = plan.builds().iter().map(version).collect();
    let mut text = format!(
        "Measured {} with {}, {} keys, over {}.\nAll servers and the load share {} cores ({}) and one disk; \
         Linux {}; load average before: {}.",
        sh("date -u +%F"),
        versions.join(" against "),
        if plan.no_keys { "without" } else { "with" },
        if plan.unix { "Unix sockets" } else { "TCP" },
        machine::cores(),
        sh("sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n1"),
        sh("uname -r | cut -d- -f1"),
        sh("cut -d' ' -f1 /proc/loadavg"),
    );
    for setting in &plan.limit {
        text += &format!("\nThe metadata servers have `limits.{setting}`.");
    }
    if plan.quick {
        text += "\nThis is a quick run, which does not drop the machine's caches.";
    }
    if cfg!(debug_assertions) {
        text += "\nThe load is not optimised.";
    }
    text
}
