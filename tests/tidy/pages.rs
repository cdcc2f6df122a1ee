//! Rules of the documentation: links lead somewhere, the book has every page, and only developers' pages
//! name sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(page: &Path) -> String {
    fs::read_to_string(page).unwrap_or_else(|error| panic!("{}: {error}", page.display()))
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn pages_in(folder: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| is_page(path)).collect()
}

/// The lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n```").step_by(2).flat_map(str::lines)
}

/// The targets of the links that stay in the repository.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let rests = prose(text).flat_map(|line| line.split("](").skip(1));
    rests.filter_map(|rest| rest.split(')').next()).filter(|target| !target.contains("://"))
}

/// The anchor of a line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect())
}

fn leads_somewhere(page: &Path, link: &str) -> bool {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    target.exists() && (wanted.is_empty() || prose(&read(&target)).filter_map(anchor).any(|a| a == wanted))
}

/// The paths of sources and tests that a page names.
fn sources_named(text: &str) -> impl Iterator<Item = &str> {
    let is_path =
        |word: &&str| word.starts_with("src/") || word.starts_with("tests/") || word.ends_with(".rs");
    text.split('`').filter(is_path)
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    let loose = [".", "benches", "docs", "src/mount/fs/kernel"].into_iter().flat_map(pages_in);
    for page in BTreeSet::from_iter(loose.chain(chapters(&root().join("docs")))) {
        let text = read(&page);
        for link in links(&text).filter(|link| !leads_somewhere(&page, link)) {
            broken.push(format!("{}: {link}", page.display()));
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn broken_links_are_noticed() {
    let text = "[a](#limits), [b](#none)\n```\n[c](code)\n```\n[d](none.md), [e](https://example.org)";
    let page = root().join("README.md");
    let broken: Vec<&str> = links(text).filter(|link| !leads_somewhere(&page, link)).collect();
    assert_eq!(broken, ["#none", "none.md"]);
}

/// The pages below `folder`, at any depth, except the table of contents.
fn chapters(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { chapters(&path) } else { vec![path] });
    files.filter(|path| is_page(path) && !path.ends_with("SUMMARY.md")).collect()
}

/// The chapters that a table of contents does not name exactly once.
fn unlisted(summary: &str) -> Vec<PathBuf> {
    let docs = root().join("docs");
    let count = |page: &Path| links(summary).filter(|link| docs.join(link) == page).count();
    chapters(&docs).into_iter().filter(|page| count(page) != 1).collect()
}

/// The book leaves out any other page without a warning.
#[test]
fn every_page_is_in_the_table_of_contents() {
    let summary = read(&root().join("docs/SUMMARY.md"));
    let missing = unlisted(&summary);
    assert!(missing.is_empty(), "docs/SUMMARY.md needs one line for each of {missing:#?}");
    for page in ["reference/mount.md", "decisions/0005-view.md"] {
        let without = summary.replace(&format!("]({page})"), "]");
        assert_eq!(unlisted(&without), [root().join("docs").join(page)]);
    }
}

/// False for a folder, the table of contents, and all outside `docs`: such links work only on a git host.
fn is_in_the_book(page: &Path, link: &str) -> bool {
    let file = link.split_once('#').map_or(link, |(file, _)| file);
    let docs = root().join("docs").canonicalize().unwrap();
    let is_built = |path: PathBuf| path.is_file() && path.starts_with(&docs) && !path.ends_with("SUMMARY.md");
    file.is_empty() || page.with_file_name(file).canonicalize().is_ok_and(is_built)
}

#[test]
fn links_and_diagrams_work_in_the_book() {
    for link in ["../README.md#limits", "decisions", "SUMMARY.md"] {
        assert!(!is_in_the_book(&root().join("docs/index.md"), link), "{link}");
    }
    for page in chapters(&root().join("docs")) {
        let text = read(&page);
        assert_eq!(links(&text).find(|link| !is_in_the_book(&page, link)), None, "{}", page.display());
        assert!(!text.contains("```mermaid"), "{}: the book needs an SVG file", page.display());
    }
}

#[test]
fn pages_for_users_and_operators_name_no_sources() {
    for page in ["docs/guide", "docs/reference"].into_iter().flat_map(pages_in) {
        let text = read(&page);
        let named = sources_named(&text).next();
        assert_eq!(named, None, "{}: name it in docs/internals/promises.md instead", page.display());
    }
}

#[test]
fn the_tests_of_the_promises_exist() {
    let text = read(&root().join("docs/internals/promises.md"));
    assert!(sources_named(&text).count() > 50);
    let missing: Vec<&str> = sources_named(&text).filter(|path| !root().join(path).exists()).collect();
    assert!(missing.is_empty(), "docs/internals/promises.md names {missing:?}");
}

/// The cells of each row below the heads of the tables.
fn workarounds(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| the kernel |"));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect())
}

fn is_complete(row: &[&str]) -> bool {
    let [_, _, function, versions, file, test] = row else { return false };
    let [_, name, " in ", tests, _] = Vec::from_iter(test.split('`'))[..] else { return false };
    let tests = std::fs::read_to_string(root().join(tests));
    function.starts_with('`')
        && !versions.is_empty()
        && root().join(file.trim_matches('`')).is_file()
        && tests.is_ok_and(|tests| tests.contains(&format!("fn {name}(")))
}

#[test]
fn each_kernel_workaround_has_a_row_whose_file_and_test_exist() {
    let row = |file, test| is_complete(&["", "", "`f`", "all", file, test]);
    assert!(row("`src/lib.rs`", "`is_complete` in `tests/tidy/pages.rs`"));
    assert!(!row("`src/none.rs`", "`is_complete` in `tests/tidy/pages.rs`"));
    assert!(!row("`src/lib.rs`", "`is_compl` in `tests/tidy/pages.rs`"));
    let text = read(&root().join("src/mount/fs/kernel/README.md"));
    let broken = Vec::from_iter(workarounds(&text).filter(|row| !is_complete(row)));
    assert!(broken.is_empty(), "{broken:#?}");
    let no_workarounds =
        ["kernel/README.md", "kernel/tests.rs", "kernel_inode/mod.rs", "kernel_inode/owner.rs"];
    for folder in ["kernel", "kernel_inode"] {
        for file in std::fs::read_dir(root().join("src/mount/fs").join(folder)).unwrap() {
            let name = format!("{folder}/{}", file.unwrap().file_name().display());
            let is_listed = text.contains(&format!("| `src/mount/fs/{name}` |"));
            assert!(is_listed || no_workarounds.contains(&&*name), "{name} has no row");
        }
    }
}

#[test]
fn each_alert_links_to_a_section_of_the_troubleshooting_pages() {
    let index = root().join("docs/guide/troubleshooting/index.md");
    let has_section = |alert: &str| {
        let rest = alert.split("runbook: \"/usr/share/doc/pohmelfs/docs/guide/troubleshooting/").nth(1);
        let link = rest.and_then(|rest| rest.split('"').next());
        link.is_some_and(|link| link.contains('#') && leads_somewhere(&index, link))
    };
    let rules = read(&root().join("monitoring/alerts.yml"));
    let alerts = Vec::from_iter(rules.split("- alert: ").skip(1));
    assert!(alerts.len() > 20);
    for alert in alerts {
        assert!(has_section(alert), "{alert}");
        assert!(!has_section(&alert.replace(".md#", ".md#none-")), "{alert}");
    }
}
