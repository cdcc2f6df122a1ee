//! The ends of mirrors in `pohmelfs status`.
//!
//! Every key may read the status, so the names come from the report of holdings. Holds: a key that may not
//! read that report still sees each end, by its inode.

use comfy_table::Cell;

use super::{colored, number, report, table};
use crate::cli::text;
use crate::net::Channel;
use crate::types::NodeAddress;
use crate::wire::PageTopic;
use crate::wire::health::HealthCode;
use crate::wire::message::MetaRequest;
use crate::wire::status::holdings::Holdings;
use crate::wire::status::mirrors::MirrorStatus;

/// Adds the paths, peers and troubles, if a server tells them.
pub(super) async fn add_names(channels: &[(NodeAddress, Channel)], ends: &mut [MirrorStatus]) {
    if ends.is_empty() {
        return;
    }
    let asking = Box::pin(report::<Holdings>(channels, MetaRequest::Page(PageTopic::Holdings)));
    let Ok(holdings) = asking.await else { return };
    for named in holdings.mirrors {
        // That report may be a minute old, so the figures stay those of the status.
        if let Some(end) = ends.iter_mut().find(|end| end.inode == named.inode) {
            end.path = named.path;
            end.peer = named.peer;
            end.trouble = if end.has_trouble { named.trouble } else { None };
        }
    }
}

/// The table, and the troubles below it. Empty without mirrors.
pub(super) fn render(ends: &[MirrorStatus], width: Option<u16>) -> String {
    if ends.is_empty() {
        return String::new();
    }
    let rows = ends.iter().map(|end| {
        vec![
            Cell::new(shown(end.path.as_deref())),
            number(end.inode),
            Cell::new(&end.role),
            number(format!("{} s", end.lag_secs)),
            colored(end.code().map_or("none", HealthCode::word), end.alarm.is_none(), width.is_some()),
            Cell::new(shown(end.peer.as_deref())),
        ]
    });
    let mut out = table(&["mirror", "inode", "role", "lag", "alarm", "peer"], rows, &["peer"], width);
    let troubled = ends.iter().filter(|end| end.trouble.is_some());
    out.extend(
        troubled.map(|end| format!("  {}: {}\n", shown(end.path.as_deref()), shown(end.trouble.as_deref()))),
    );
    out.push('\n');
    out
}

/// The text of a user, which must not control the terminal.
fn shown(words: Option<&str>) -> String {
    text::shown(words.unwrap_or("-").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_has_a_row_and_its_names_stay_text() {
        let unnamed = MirrorStatus { inode: 7, role: "target".into(), lag_secs: 3, ..Default::default() };
        let named = MirrorStatus {
            has_trouble: true,
            alarm: Some("it has failed".into()),
            path: Some("/a".into()),
            peer: Some("far\x1b[2J".into()),
            trouble: Some("no\nspace".into()),
            ..unnamed.clone()
        };
        let page = render(&[unnamed, named], None);
        let words = Vec::from_iter(page.split_whitespace()).join(" ");
        for row in ["- 7 target 3 s none -", "/a 7 target 3 s mirror-trouble far", r"/a: no\nspace"] {
            assert!(words.contains(row), "{row} is missing in:\n{page}");
        }
        assert!(!page.contains('\x1b'), "{page}");
        assert_eq!(render(&[], None), "");
    }
}
