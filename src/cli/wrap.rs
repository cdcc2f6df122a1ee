//! Breaks long lines between words, so that a terminal does not break them within a word.

use console::measure_text_width;

/// `text` with lines of at most `width` columns. The rest of a broken line is indented. Without a width, as
/// for a pipe, the text stays as it is.
pub(super) fn wrap(text: &str, width: Option<u16>) -> String {
    let Some(width) = width.map(usize::from) else { return text.to_owned() };
    let mut out = String::new();
    for line in text.lines() {
        let indent = line.len() - line.trim_start_matches(' ').len() + 2;
        let mut row = String::new();
        for word in line.split_inclusive(' ') {
            let is_beyond = measure_text_width(&row) + measure_text_width(word.trim_end()) > width;
            if is_beyond && word != " " && !row.trim().is_empty() {
                out.extend([row.trim_end(), "\n"]);
                row = " ".repeat(indent);
            }
            row += word;
        }
        out.extend([row.trim_end(), "\n"]);
    }
    out
}
