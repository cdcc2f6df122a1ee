//! What two sites cost: repeats `scripts/sites figures`, which makes its own cluster and links.

use std::process::Command;

use crate::machine::{ROOT, output};
use crate::plan::Plan;
use crate::table::Table;

const COLUMNS: [&str; 2] = ["from the leader's site", "from the other site"];

pub fn measure(plan: &Plan) -> Vec<Table> {
    let mut table = Table::new("Each run is one of `scripts/sites figures`, with keys and over TCP.".into());
    for _ in 0..plan.runs(3) {
        for build in plan.builds() {
            let mut script = Command::new(format!("{ROOT}/scripts/sites"));
            let said = output(script.arg("figures").env("POHMELFS_BIN", &build.program));
            for (row, column, figure) in figures(&said) {
                table.add(row, &build.column(column), figure);
            }
        }
    }
    vec![table]
}

/// The row, the column and the figure of each cell of the script's table that has one.
fn figures(said: &str) -> Vec<(&str, &'static str, f64)> {
    let mut found = Vec::new();
    for (row, cells) in said.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" |")) {
        for (column, cell) in COLUMNS.into_iter().zip(cells.split('|')) {
            found.extend(cell.trim().parse::<f64>().ok().map(|figure| (row, column, figure)));
        }
    }
    found
}

#[test]
fn headings_goals_and_empty_cells_are_no_figures() {
    let said =
        "Words.\n| what | a | b | goal |\n|---|---|---|---|\n| x | 1.500 |  | 3 |\n| y |  | 2.000 |  |";
    assert_eq!(figures(said), [("x", COLUMNS[0], 1.5), ("y", COLUMNS[1], 2.0)]);
}
