//! Collects figures, and turns them into Markdown: medians and ratios.
//!
//! Holds: a ratio divides two figures of the same run, so that a drift of the machine affects both alike.
//! This file uses only the standard library, because the suite `mount` compiles it as its small crate.

use std::collections::BTreeMap;

/// The end of the heading of each column that `--against` adds.
pub const OTHER: &str = ", other build";

/// Rows and columns appear in the order of their first figures.
#[derive(Default)]
pub struct Table {
    method: String,
    rows: Vec<String>,
    columns: Vec<String>,
    ratios: Vec<(String, String)>,
    /// For each row and column, the figure of each run.
    cells: BTreeMap<(String, String), Vec<f64>>,
}

impl Table {
    pub fn new(method: String) -> Self {
        Self { method, ..Self::default() }
    }

    /// Shows the ratio of two columns, if both get figures. Ratios to the other build are always shown.
    pub fn ratio(mut self, of: &str, to: &str) -> Self {
        self.ratios.push((of.into(), to.into()));
        self
    }

    /// Adds the figure of one run. NaN stands for a run that has no such figure.
    pub fn add(&mut self, row: &str, column: &str, figure: f64) {
        eprintln!("  {row} | {column} | {}", number(figure));
        for (names, name) in [(&mut self.rows, row), (&mut self.columns, column)] {
            if !names.iter().any(|known| known == name) {
                names.push(name.into());
            }
        }
        self.cells.entry((row.into(), column.into())).or_default().push(figure);
    }

    /// Adds the medians of `turns` as one run.
    pub fn add_medians(&mut self, turns: &Self) {
        for row in &turns.rows {
            for column in &turns.columns {
                self.add(row, column, median(turns.cell(row, column)));
            }
        }
    }

    pub fn method(&self) -> &str {
        &self.method
    }

    /// Each row and column, with its finite figures.
    pub fn cells(&self) -> Vec<(String, String, Vec<f64>)> {
        self.cells.iter().map(|((row, column), runs)| (row.clone(), column.clone(), sorted(runs))).collect()
    }

    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The figure of each run.
    pub fn cell(&self, row: &str, column: &str) -> &[f64] {
        self.cells.get(&(row.into(), column.into())).map_or(&[], Vec::as_slice)
    }

    /// The method and the table, each after an empty line. Nothing, if there are no figures.
    pub fn markdown(&self) -> String {
        let Some(runs) = self.cells.values().map(Vec::len).max() else { return String::new() };
        let mut ratios = self.ratios.clone();
        ratios.extend(self.columns.iter().map(|column| (column.clone(), format!("{column}{OTHER}"))));
        ratios.retain(|(of, to)| self.columns.contains(of) && self.columns.contains(to));
        let mut heads = self.columns.clone();
        heads.extend(ratios.iter().map(|(of, to)| format!("{of} / {to}")));
        let runs = if runs == 1 { "One run".into() } else { format!("Medians of {runs} runs") };
        let rule = "---|".repeat(heads.len() + 1);
        let mut text = format!("\n{}\n{runs}.\n\n| what | {} |\n|{rule}\n", self.method, heads.join(" | "));
        for row in &self.rows {
            let figures = self.columns.iter().map(|column| number(median(self.cell(row, column))));
            let ratios = ratios.iter().map(|(of, to)| ratio(self.cell(row, of), self.cell(row, to)));
            text += &format!("| {row} | {} |\n", figures.chain(ratios).collect::<Vec<_>>().join(" | "));
        }
        text
    }
}

fn ratio(of: &[f64], to: &[f64]) -> String {
    let each: Vec<f64> = of.iter().zip(to).map(|(of, to)| of / to).collect();
    match sorted(&each)[..] {
        [] => "-".into(),
        [only] => format!("{} x", number(only)),
        [low, .., high] => format!("{} x ({} to {})", number(median(&each)), number(low), number(high)),
    }
}

pub fn number(figure: f64) -> String {
    match figure.abs() {
        size if !size.is_finite() => "-".into(),
        0.0 => "0".into(),
        999.5.. => {
            let mut digits = format!("{figure:.0}");
            let first = 1 + usize::from(figure < 0.0);
            (first..digits.len() - 2).rev().step_by(3).for_each(|at| digits.insert(at, ','));
            digits
        }
        100.0.. => format!("{figure:.0}"),
        10.0.. => format!("{figure:.1}"),
        0.1.. => format!("{figure:.2}"),
        _ => format!("{figure:.3}"),
    }
}

/// The finite figures, in ascending order.
pub fn sorted(figures: &[f64]) -> Vec<f64> {
    let mut figures: Vec<f64> = figures.iter().copied().filter(|figure| figure.is_finite()).collect();
    figures.sort_by(f64::total_cmp);
    figures
}

/// NaN if there is no figure.
pub fn median(figures: &[f64]) -> f64 {
    let figures = sorted(figures);
    match figures.len() {
        0 => f64::NAN,
        count => f64::midpoint(figures[(count - 1) / 2], figures[count / 2]),
    }
}

/// NaN if there is no figure.
pub fn highest(figures: &[f64]) -> f64 {
    figures.iter().copied().fold(f64::NAN, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_grouped_and_zero_has_no_sign() {
        let figures = [-0.0, 999.4, 999.6, -123_456.0, 1_234_567.0];
        assert_eq!(figures.map(number), ["0", "999", "1,000", "-123,456", "1,234,567"]);
    }

    #[test]
    fn the_median_is_the_middle_of_the_figures_that_exist() {
        assert_eq!(median(&[100.0, 2.0, 9.0]), 9.0);
        assert_eq!(median(&[4.0, 1.0, 100.0, 2.0]), 3.0);
        assert_eq!(median(&[f64::NAN, 7.0, f64::INFINITY]), 7.0);
        assert!(median(&[]).is_nan());
    }

    #[test]
    fn ratios_are_taken_within_runs_and_only_of_columns_that_exist() {
        let mut table = Table::new("How.".into()).ratio("a", "absent");
        assert_eq!(table.markdown(), "");
        for (ours, other) in [(200.0, 100.0), (300.0, 600.0), (900.0, 300.0)] {
            table.add("rate", "a", ours);
            table.add("rate", "a, other build", other);
        }
        table.add("alone", "a", 1.5);
        let wanted = "\nHow.\nMedians of 3 runs.\n\n\
                      | what | a | a, other build | a / a, other build |\n|---|---|---|---|\n\
                      | rate | 300 | 300 | 2.00 x (0.50 to 3.00) |\n\
                      | alone | 1.50 | - | - |\n";
        assert_eq!(table.markdown(), wanted);
    }
}
