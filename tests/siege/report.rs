//! Prints the result of a siege, for people and for `scripts/suites/endurance`: lines that begin with
//! `SIEGE`, with fields between bars.

use super::run::{Plan, Verdict};

/// If a promise was broken, this many of the most recent events are printed.
const EVENTS_SHOWN: usize = 60;

fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

/// Prints the result.
pub fn print(plan: &Plan, verdict: &Verdict) {
    let broken = broken(verdict);
    if !broken.is_empty() {
        println!("the last of what happened, with seconds since the begin:");
        for (at, what) in verdict.events.iter().rev().take(EVENTS_SHOWN).rev() {
            println!("{at:>9.3} s  {what}");
        }
        broken.iter().for_each(|line| println!("BROKEN {line}"));
    }
    for (kind, whom, count) in &verdict.faults {
        println!("SIEGE-FAULT|{kind}|{whom}|{count}");
    }
    for memory in &verdict.memory {
        let shown = |bytes: Option<u64>| bytes.map_or("-".into(), |bytes| mib(bytes).to_string());
        println!(
            "SIEGE-MEMORY|{}|{}|{}|{}|{}",
            memory.name,
            memory.lived.as_secs() / 60,
            shown(memory.second),
            shown(memory.last),
            shown(memory.allowed()),
        );
    }
    for (role, bytes) in &verdict.most {
        println!("SIEGE|most memory of a {role} server, MiB|{}", mib(*bytes));
    }
    let faults: u64 = verdict.faults.iter().map(|(_, _, count)| count).sum();
    let pairs: [(&str, String); 18] = [
        ("seed", plan.seed.to_string()),
        ("seconds", verdict.took.as_secs().to_string()),
        ("windows", verdict.windows.to_string()),
        ("faults", faults.to_string()),
        ("servers that gave up and were started again", verdict.gave_up.to_string()),
        ("clients killed", verdict.killed_clients.to_string()),
        ("calls in histories", verdict.calls.to_string()),
        ("of which nobody knows the outcome", verdict.unknown.to_string()),
        ("records put into files", verdict.records.to_string()),
        ("reads of them", verdict.reads.to_string()),
        ("acknowledged calls of the background load", verdict.acked.to_string()),
        ("of which failed", verdict.failed.to_string()),
        ("files compared", verdict.compared.to_string()),
        ("files compared after an unmount", verdict.unmounted.to_string()),
        ("kept files read at the end", verdict.kept.to_string()),
        ("blocks and good replicas at the end", format!("{} and {}", verdict.blocks, verdict.replicas)),
        ("checks of metadata servers", verdict.looks.to_string()),
        ("promises broken", broken.len().to_string()),
    ];
    for (what, value) in pairs {
        println!("SIEGE|{what}|{value}");
    }
}

/// All broken promises, including memory that grew.
pub fn broken(verdict: &Verdict) -> Vec<String> {
    let mut lines = verdict.broken.clone();
    for memory in verdict.memory.iter().filter(|memory| !memory.is_flat()) {
        lines.push(format!("memory of {} is not flat, or it did not live on: {memory:?}", memory.name));
    }
    if verdict.calls == 0 || verdict.acked == 0 {
        lines.push("nothing was done, so nothing was proved".into());
    }
    lines
}
