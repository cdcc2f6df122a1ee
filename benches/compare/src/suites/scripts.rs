//! Repeats the scripts that make their own clusters and links, and reads the figures that they print.

use std::process::Command;

use crate::machine::{ROOT, output};
use crate::plan::Plan;
use crate::table::Table;

/// A row, a column and a figure.
type Cell = (String, String, f64);

const SITES: [&str; 2] = ["from the leader's site", "from the other site"];
const CALLS: [&str; 4] = ["`ls -l`", "read", "commit", "save"];

pub fn sites(plan: &Plan) -> Vec<Table> {
    let method = "Each run is one of `scripts/sites figures`, with keys and over TCP.";
    repeat(plan, method, "sites figures", cells_of_sites)
}

pub fn neighbours(plan: &Plan) -> Vec<Table> {
    let sizes = plan.size("--samples 11 --pass-seconds 15", "--samples 1 --pass-seconds 4");
    let script = format!("bench-neighbours --only reader unpacking --place same {sizes}");
    repeat(plan, &format!("Each run is one of `scripts/{script}`."), &script, cells_of_neighbours)
}

pub fn mirror(plan: &Plan) -> Vec<Table> {
    let script = format!("bench-mirror --only lag{}", plan.size("", " --files 500 --lag-seconds 10"));
    repeat(plan, &format!("Each run is one of `scripts/{script}`."), &script, cells_of_mirror)
}

fn repeat(plan: &Plan, method: &str, script: &str, cells: fn(&str) -> Vec<Cell>) -> Vec<Table> {
    let (name, words) = script.split_once(' ').unwrap();
    let mut table = Table::new(method.into());
    for _ in 0..plan.runs(3) {
        for build in plan.builds() {
            let mut script = Command::new(format!("{ROOT}/scripts/{name}"));
            let said = output(script.args(words.split(' ')).env("POHMELFS_BIN", &build.program));
            for (row, column, figure) in cells(&said) {
                table.add(&row, &build.column(&column), figure);
            }
        }
    }
    vec![table]
}

/// The cells of each row of a table in Markdown, without their emphasis.
fn rows(said: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = said.lines().filter_map(|line| line.strip_prefix("| "));
    lines.map(|line| line.split('|').map(|cell| cell.trim_matches([' ', '*'])).collect())
}

fn cells_of_sites(said: &str) -> Vec<Cell> {
    let mut found = Vec::new();
    for row in rows(said) {
        for (column, cell) in SITES.into_iter().zip(&row[1..]) {
            found.extend(cell.parse().ok().map(|figure| (row[0].into(), column.into(), figure)));
        }
    }
    found
}

/// The medians, in a column for each system.
fn cells_of_neighbours(said: &str) -> Vec<Cell> {
    let mut found = Vec::new();
    for row in rows(said) {
        for (call, cell) in CALLS.into_iter().zip(&row[2..]) {
            let median = cell.split([' ', '*']).next().and_then(|median| median.parse().ok());
            found.extend(median.map(|figure| (format!("{}: {call}, ms", row[0]), row[1].into(), figure)));
        }
    }
    found
}

fn cells_of_mirror(said: &str) -> Vec<Cell> {
    let cell = |line: &str| {
        let (row, rest) = line.strip_prefix("  ")?.split_once(": ")?;
        Some((row.into(), "POHMELFS".into(), rest.split(' ').next()?.parse().ok()?))
    };
    said.lines().filter_map(cell).collect()
}

#[test]
fn headings_aims_and_empty_cells_are_no_figures() {
    let cell = |row: &str, column: &str, figure| (row.into(), column.into(), figure);
    let said =
        "Words.\n| what | a | b | goal |\n|---|---|---|---|\n| x | 1.500 |  | 3 |\n| y |  | 2.000 |  |";
    assert_eq!(cells_of_sites(said), [cell("x", SITES[0], 1.5), cell("y", SITES[1], 2.0)]);
    let said = "| beside | system | a | b |\n|---|---|---|---|\n| x | S | no sample | **7** / 9 |";
    assert_eq!(cells_of_neighbours(said), [cell("x: read, ms", "S", 7.0)]);
    let said = "lag: 1 server\n  lag, s: 7.500 (aim 15: reached)\n  words: none";
    assert_eq!(cells_of_mirror(said), [cell("lag, s", "POHMELFS", 7.5)]);
}
