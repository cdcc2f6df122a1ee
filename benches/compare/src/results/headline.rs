//! Fills figures into `headline.md.in`, which becomes a section of the README.
//!
//! A row is `| WORDS | {PART} | {ROW} | COLUMN > PEER |`, with `<` if the lower figure is the better one, or
//! with only `COLUMN` if no peer is measured. The template chooses the rows, whoever wins them.

use super::page::{Parts, braced, cells, figures};
use crate::table::{median, number};

const HEADING: &str = "\n## Headline figures\n";

pub fn fill(template: &str, parts: &Parts) -> String {
    template.lines().map(|line| row(line, parts).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

fn row(line: &str, parts: &Parts) -> Option<String> {
    let [words, part, row, columns] = cells(line)[..] else { return None };
    let part = braced(part)?;
    let row = braced(row)?;
    let runs = |column: &str| figures(parts, part, row, column.trim());
    let Some((ours, peer)) = columns.split_once(['<', '>']) else {
        return Some(format!("| {words} | {} | |", number(median(&runs(columns)))));
    };
    let cell = |own: &str, other: &str| {
        let (low, high) = if columns.contains('<') { (own, other) } else { (other, own) };
        let wins = runs(low).last().zip(runs(high).first()).is_some_and(|(low, high)| low < high);
        let middle = number(median(&runs(own)));
        if wins { format!("**{middle}**") } else { middle }
    };
    Some(format!("| {words} | {} | {}: {} |", cell(ours, peer), peer.trim(), cell(peer, ours)))
}

/// The README with `section` in the place of its headline figures.
pub fn place(readme: &str, section: &str) -> Result<String, String> {
    let (before, rest) = readme.split_once(HEADING).ok_or("README.md has no section `Headline figures`")?;
    let after = rest.find("\n## ").map_or("", |at| &rest[at..]);
    Ok(format!("{before}{HEADING}\n{section}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_is_bold_only_if_all_its_runs_are_better() {
        let runs = [("a", [100.0, 300.0]), ("b", [400.0, 600.0]), ("c", [250.0, 950.0])];
        let kept = runs.map(|(column, runs)| ("r".to_owned(), column.to_owned(), runs.to_vec()));
        let parts = Parts::from([("p", (String::new(), String::new(), kept.to_vec()))]);
        let line = |columns: &str| fill(&"| x | {p} | {r} | X |".replace('X', columns), &parts);
        assert_eq!(line("a > b"), "| x | 200 | b: **500** |\n");
        assert_eq!(line("a < b"), "| x | **200** | b: 500 |\n");
        assert_eq!(line("a > c"), "| x | 200 | c: 600 |\n");
        assert_eq!(line("a"), "| x | 200 | |\n");
    }

    #[test]
    fn only_one_section_of_the_readme_changes() {
        let readme = |section: &str| format!("# A\n{HEADING}\n{section}\n## B\n");
        assert_eq!(place(&readme("old\n"), "new\n"), Ok(readme("new\n")));
        assert!(place("# A\n", "").is_err());
        assert!(place(include_str!("../../../../README.md"), "").is_ok());
    }

    /// So the page's refusal of a cell with too few runs also guards the README.
    #[test]
    fn each_headline_figure_is_on_the_page_of_results() {
        let page = include_str!("../../results.md.in");
        for line in include_str!("../../headline.md.in").lines() {
            let [_, part, row, columns] = cells(line)[..] else { continue };
            let wanted = Vec::from_iter(columns.split(['<', '>']).map(str::trim).chain([part, row]));
            let has_all = |table: &str| wanted.iter().all(|cell| cells(table).contains(cell));
            assert!(page.split("\n\n").any(has_all), "{line}");
        }
    }
}
