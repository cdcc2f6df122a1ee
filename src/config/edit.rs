//! Changes the list of a data server's directories in the text of a configuration file.
//!
//! Holds: all other bytes stay, comments within the list included.

use toml::de::DeTable;

/// `text`, with or without `path` among the `directories` of the part `part`, or of a file without parts.
/// `None` if the text has no such list.
#[must_use]
pub fn with_directory(text: &str, part: &str, path: &str, is_listed: bool) -> Option<String> {
    let top = DeTable::parse(text).ok()?.into_inner();
    let list = top.get(part).and_then(|part| part.get_ref().as_table()).unwrap_or(&top).get("directories")?;
    let items = list.get_ref().as_array()?;
    let place = items.iter().position(|item| item.get_ref().as_str() == Some(path));
    let mut edited = text.to_owned();
    match place {
        None if is_listed => {
            let gap = if text[list.span()].contains('\n') { "\n    " } else { " " };
            let end = items.last()?.span().end;
            let new = toml::Value::from(path);
            // The new item goes after a comment on the last one.
            let tail = text[..list.span().end - 1].trim_end().len();
            edited.insert_str(tail, &format!("{gap}{new}"));
            if comma_after(text, end).is_none() {
                edited.insert(end, ',');
            }
        }
        Some(place) if !is_listed => {
            let span = items[place].span();
            let after = comma_after(text, span.end);
            if let Some(comma) = after {
                edited.replace_range(comma..=comma + usize::from(text[comma..].starts_with(", ")), "");
            }
            let joint = if after.is_none() && text[..span.start].ends_with(", ") { 2 } else { 0 };
            edited.replace_range(span.start - joint..span.end, "");
        }
        _ => {}
    }
    Some(edited)
}

/// The offset of the comma that follows the item which ends at `end`.
fn comma_after(text: &str, end: usize) -> Option<usize> {
    let mut rest = text[end..].trim_start();
    while rest.starts_with('#') {
        rest = rest.split_once('\n')?.1.trim_start();
    }
    rest.starts_with(',').then(|| text.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_list_changes() {
        let file =
            |list| format!("# mine\n[other]\ndirectories = ['/a']\n[data]\ndirectories = {list} # all\n");
        for (before, path, is_listed, after) in [
            ("['/a']", "/b", true, "['/a', \"/b\"]"),
            ("['/a',]", "/\"", true, "['/a', '/\"']"),
            ("['/a']", "/a", true, "['/a']"),
            ("[\n'/a' # bay 1, left\n]", "/b", true, "[\n'/a', # bay 1, left\n    \"/b\"\n]"),
            ("['/a', '/b']", "/a", false, "['/b']"),
            ("['/a', '/b']", "/b", false, "['/a']"),
            ("['/a' # x, y\n,'/b']", "/a", false, "[ # x, y\n'/b']"),
        ] {
            assert_eq!(with_directory(&file(before), "data", path, is_listed), Some(file(after)));
        }
        assert_eq!(
            with_directory("directories=['/a','/b']", "data", "/a", false).unwrap(),
            "directories=['/b']"
        );
        assert_eq!(with_directory("node = 1", "data", "/a", true), None);
    }
}
