//! The figures in the table of `docs/internals/limits.md` are those of the code.
//!
//! The last cell of a row names one source for each figure in its second cell, in the same order. Most of
//! these constants are private, so their values are computed from the text of the sources.

use super::source::{Source, sources};

/// Units of the table, in bytes or milliseconds.
const UNITS: &[(&str, u64)] =
    &[("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("s", 1000), ("min", 60_000), ("h", 3_600_000)];

/// Fractions and multiples. Each stands for its divisor or factor.
const WORDS: &[(&str, u64)] = &[("half", 2), ("twice", 2), ("quarter", 4), ("quarters", 4), ("eighth", 8)];

/// The figures of a cell, except for estimates, which follow the word "about".
fn figures(cell: &str) -> Vec<u64> {
    let prose = cell.split('`').step_by(2).collect::<String>().replace(',', "");
    let words: Vec<&str> = prose.split(|c: char| !c.is_alphanumeric()).filter(|w| !w.is_empty()).collect();
    let find = |table: &[(&str, u64)], at: usize| {
        table.iter().find(|(word, _)| words.get(at) == Some(word)).map(|(_, value)| *value)
    };
    let figure = |at: usize| match words[at].parse::<u64>() {
        Ok(number) => Some(number * find(UNITS, at + 1).unwrap_or(1)),
        Err(_) => find(WORDS, at),
    };
    (0..words.len()).filter(|at| *at == 0 || words[at - 1] != "about").filter_map(figure).collect()
}

/// The value of an expression of numbers and constants, in `file` or else anywhere in `all`. A duration
/// counts in milliseconds.
fn value(expression: &str, file: &Source, all: &[Source]) -> Option<u64> {
    let expression = expression.trim();
    let of = |part| value(part, file, all);
    for (call, unit) in [("hours(", 3_600_000), ("mins(", 60_000), ("secs(", 1000), ("millis(", 1)] {
        if let Some(argument) = expression.strip_prefix(&format!("Duration::from_{call}")) {
            return Some(of(argument.strip_suffix(')')?)? * unit);
        }
    }
    // Operators in the order of rising precedence.
    if let Some((left, right)) = expression.rsplit_once("<<") {
        Some(of(left)? << of(right)?)
    } else if let Some((left, right)) = expression.rsplit_once('+') {
        Some(of(left)? + of(right)?)
    } else if let Some((left, right)) = expression.rsplit_once('*') {
        Some(of(left)? * of(right)?)
    } else if let Some((cast, _)) = expression.split_once(" as ") {
        of(cast)
    } else if let Ok(number) = expression.replace('_', "").parse() {
        Some(number)
    } else {
        let name = expression.rsplit("::").next()?;
        let only = || {
            let offers = |source: &&Source| {
                let is_public = ["pub", ")"]
                    .iter()
                    .any(|before| source.code.contains(&format!("{before} const {name}:")));
                is_public || (source.path.ends_with("/mod.rs") && constant(name, source).is_some())
            };
            let mut defining = all.iter().filter(offers);
            let first = defining.next()?;
            defining.next().is_none().then_some(first)
        };
        let file = constant(name, file).map(|_| file).or_else(only)?;
        value(constant(name, file)?, file, all)
    }
}

/// The expression that defines a constant.
fn constant<'a>(name: &str, file: &'a Source) -> Option<&'a str> {
    file.code.split_once(&format!("const {name}:"))?.1.split_once('=')?.1.split(';').next()
}

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// True if the code has `text`, and no word or number goes on after it.
fn has(file: &Source, text: &str) -> bool {
    file.code.split(text).skip(1).any(|rest| !rest.starts_with(is_in_word))
}

/// The figures that `item` stands for. An item is a constant, which may be a tuple or a struct; a field with
/// its default; or a piece of code with the figure as a literal.
fn values(item: &str, file: &Source, all: &[Source]) -> Option<Vec<u64>> {
    if !item.chars().all(is_in_word) {
        let numbers = item.split(|c| !is_in_word(c)).filter_map(|word| word.parse().ok());
        return has(file, item).then(|| numbers.collect());
    }
    let Some(expression) = constant(item, file) else {
        let prefix = format!("{item}: ");
        let set = file.code.split(&prefix).skip(1).filter_map(|rest| rest.split([',', '\n', '}']).next());
        return set.filter_map(|set| value(set, file, all)).next().map(|v| vec![v]);
    };
    if let Some(single) = value(expression, file, all) {
        return Some(vec![single]);
    }
    let members = expression.split_once(['(', '{'])?.1.trim_end_matches([')', '}']).split(',');
    members.map(|member| value(member.rsplit(": ").next()?, file, all)).collect()
}

/// Compares one row with the sources. In a row without figures, the items only have to exist.
fn compare(row: &str, all: &[Source]) -> Result<(), String> {
    let cells: Vec<&str> = row.split(" | ").collect();
    let stated = figures(cells[1]);
    let mut found = Vec::new();
    let mut file = None;
    for item in cells[3].split('`').skip(1).step_by(2) {
        if item.starts_with("src/") {
            file = Some(all.iter().find(|source| source.path == item).ok_or(format!("{item} is no file"))?);
            continue;
        }
        let file = file.ok_or(format!("no file precedes `{item}`"))?;
        let lacks = format!("{} does not define `{item}`", file.path);
        if stated.is_empty() {
            has(file, item).then_some(()).ok_or(lacks)?;
        } else {
            found.extend(values(item, file, all).ok_or(lacks)?);
        }
    }
    if stated == found { Ok(()) } else { Err(format!("the page says {stated:?}, the code {found:?}")) }
}

#[test]
fn bounds_are_those_of_the_code() {
    let all = sources();
    let page = include_str!("../../docs/internals/limits.md");
    let table = page.split_once("| what | bound | when it is full | in the code |\n").unwrap().1;
    let rows: Vec<&str> = table.lines().skip(1).take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 60, "{} rows", rows.len());
    let wrong = rows.iter().filter_map(|row| Some(format!("{row}\n    {}\n", compare(row, &all).err()?)));
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "docs/internals/limits.md:\n{wrong}");
}

#[test]
fn a_figure_that_differs_from_the_code_is_noticed() {
    let row = "| x | 4 MiB for 2 min, about 9 s; half of `a_1`; 1,024 | y | `src/x.rs`: `LEN`, `AGE`, `a / 2`, `n` |";
    let code = "const PART: u32 = 512 << 10;\nconst LEN: usize = 8 * PART as usize;\n\
        const AGE: Duration = Duration::from_secs(2 * 60);\nstruct S { n: u8 }\nfn f() { S { n: 1_024 }; a / 2 }";
    let agree = |row: &str, code: &str| compare(row, &[Source::new("src/x.rs", code)]).is_ok();
    assert!(agree(row, code));
    for (old, new) in [("512", "256"), ("2 * 60", "60"), ("a / 2", "a / 20"), ("1_024", "9"), ("LEN", "L")] {
        assert!(!agree(row, &code.replace(old, new)), "{new}");
    }
    for (old, new) in [("4 MiB", "4 KiB"), ("half", "an eighth"), ("about ", ""), (", `n`", "")] {
        assert!(!agree(&row.replace(old, new), code), "{new}");
    }
}
