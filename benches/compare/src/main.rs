//! The benchmark program: starts clusters and the installed peers, measures them in turns, and prints tables.
//!
//! `scripts/bench` builds and runs it; `docs/reference/performance.md` describes the suites. To add a row,
//! call [`table::Table::add`] in a suite. To add a suite, list it in [`suites::ALL`].
//! Not here: benchmarks of one part in one process (`cargo bench`).
#![allow(clippy::unwrap_used, reason = "a measurement that fails is no measurement")]

mod calls;
mod chart;
mod gluster;
mod isolation;
mod link;
mod machine;
mod memory_limit;
mod names;
mod ours;
mod plan;
mod real_tree;
mod results;
mod sides;
mod suites;
mod table;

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
    results::check_program(&plan.program)?;
    if plan.suites.iter().any(|name| name == "results") {
        return results::run(plan);
    }
    if plan.write {
        return Err("only `results` writes into the docs".into());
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
    for Suite { name, .. } in chosen {
        let args = ["--inside".into(), name.into()].into_iter().chain(std::env::args_os().skip(1));
        if !isolation::run(name, args.collect(), &plan.dir)? {
            return Err(format!("{name} failed"));
        }
    }
    Ok(())
}

fn measure(plan: &Plan, suite: &Suite) -> Result<(), String> {
    sh(&format!("ip link set lo up && ip address add {} dev lo", machine::HOST));
    if plan.when_idle {
        results::wait_until_idle()?;
    }
    let setup = setup(plan);
    let tables = (suite.measure)(plan);
    if let Some(file) = &plan.keep {
        return results::keep(file, &tables[0]);
    }
    println!(
        "## {}\n\n{setup}\n{}",
        suite.name,
        String::from_iter(tables.iter().map(table::Table::markdown))
    );
    Ok(())
}

/// The part of the method that all suites share.
fn setup(plan: &Plan) -> String {
    let version = |build: &plan::Build| output(build.command().arg("--version"));
    let versions: Vec<String> = plan.builds().iter().map(version).collect();
    let mut text = format!(
        "Measured {} with {}, {} keys, over {}.\nAll servers and the load share one disk and {}; \
         load average before: {}.",
        sh("date -u +%F"),
        versions.join(" against "),
        if plan.no_keys { "without" } else { "with" },
        if plan.unix { "Unix sockets" } else { "TCP" },
        machine::describe(),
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
