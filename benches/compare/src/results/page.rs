//! Fills figures into `results.md.in`, which has the words of the page and chooses its rows.
//!
//! A table begins with `| {PART} | COLUMN | ... |`. Each row is `| WORDS | {ROW} |`, where a `*` in `ROW`
//! stands for a size. A line `{PART}` becomes the method as that part has described it.

use std::collections::BTreeMap;

use super::refusals;
use crate::table::{median, number, sorted};

/// What a part leaves: its date, its method, and for each row and column the figures of the runs.
pub type Kept = (String, String, Vec<(String, String, Vec<f64>)>);
pub type Parts = BTreeMap<&'static str, Kept>;

/// In ascending order. Empty if the cell was not measured.
pub fn figures(parts: &Parts, part: &str, row: &str, column: &str) -> Vec<f64> {
    let is_row = |name: &str| match row.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == row,
    };
    let mut cells = parts.get(part).into_iter().flat_map(|(_, _, cells)| cells);
    cells.find(|cell| is_row(&cell.0) && cell.1 == column).map_or(Vec::new(), |cell| sorted(&cell.2))
}

pub fn cells(line: &str) -> Vec<&str> {
    line.split('|').map(str::trim).filter(|cell| !cell.is_empty()).collect()
}

pub fn braced(text: &str) -> Option<&str> {
    text.strip_prefix('{')?.strip_suffix('}')
}

/// A page that `is_published` is refused if a cell has too few runs.
pub fn fill(template: &str, parts: &Parts, is_published: bool) -> Result<String, String> {
    let mut page = String::new();
    let mut part = "";
    let mut columns = Vec::new();
    for line in template.lines() {
        let cells = cells(line);
        if let Some(name) = braced(line) {
            page += parts.get(name).map_or("", |(_, method, _)| method);
        } else if let Some(name) = cells.first().copied().and_then(braced) {
            part = name;
            columns = cells[1..].to_vec();
            page += &format!("| | {} |\n|---|{}", columns.join(" | "), "--:|".repeat(columns.len()));
        } else if let Some(row) = cells.get(1).copied().and_then(braced) {
            page += &format!("| {} |", cells[0]);
            for column in &columns {
                let all = figures(parts, part, row, column);
                if is_published {
                    refusals::runs(&format!("the cell `{row}` of {column} in {part}"), &all)?;
                }
                let middle = number(median(&all));
                page += &match all[..] {
                    [low, .., high] => format!(" **{middle}** ({}–{}) |", number(low), number(high)),
                    _ => format!(" {middle} |"),
                };
            }
        } else {
            page += line;
        }
        page.push('\n');
    }
    Ok(page)
}

#[test]
fn a_published_cell_is_a_median_of_three_runs_with_its_spread() {
    let cell = |column: &str, runs: &[f64]| ("8 MiB".into(), column.into(), runs.to_vec());
    let cells = vec![cell("a", &[900.0, 100.0, 200.0]), cell("b", &[1.0, 2.0])];
    let parts = Parts::from([("p", (String::new(), "How.".into(), cells))]);
    let page = |column| fill(&"{p}\n| {p} | X |\n| rate | {* MiB} |".replace('X', column), &parts, true);
    assert_eq!(page("a").unwrap(), "How.\n| | a |\n|---|--:|\n| rate | **200** (100–900) |\n");
    assert!(page("b").is_err() && page("absent").is_err());
}
