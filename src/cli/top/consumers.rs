//! The section of `pohmelfs top` that names the busiest users, programs and access keys.
//!
//! Holds: without an admin's key, or with older servers, nothing is asked and nothing is added. A failure
//! takes only this section away.

use std::time::Duration;

use comfy_table::Cell;
use indicatif::HumanBytes;
use serde::Serialize;

use super::{cut, table};
use crate::cli::status::{self, known};
use crate::cli::{Failure, text};
use crate::net::{Capabilities, Channel, Key};
use crate::runtime;
use crate::types::{Level, NodeAddress};
use crate::wire::PageTopic;
use crate::wire::message::MetaRequest;
use crate::wire::needs::Need;
use crate::wire::status::consumers::{ConsumerStatus, Consumers};

/// Longest wait for the section. The rest of the frame needs no leader, and waits meanwhile.
const PATIENCE: Duration = Duration::from_secs(2);
/// The lines above the rows: an empty line and the header.
const HEAD_LINES: usize = 2;
/// The section may take this many lines from the rest of the frame, but only a quarter of the terminal.
const LINES_MIN: usize = 5;
/// The maximum width of a name, in columns, so that the figures fit a terminal of 80.
const NAME_WIDTH_MAX: usize = 15;

/// What is known about the consumers. It adds at most one field to the JSON of an update.
#[derive(Default, Serialize)]
pub(super) struct Section {
    #[serde(skip_serializing_if = "Option::is_none")]
    consumers: Option<Vec<ConsumerStatus>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumers_error: Option<String>,
}

impl Section {
    /// Call this after the servers have answered another request, so that their hellos are known.
    pub(super) async fn ask(channels: &[(NodeAddress, Channel)], key: Option<&Key>) -> Self {
        let is_allowed = key.is_none_or(|key| Need::Admin.check(&key.info()).is_ok());
        let is_known =
            channels.iter().any(|(_, channel)| Capabilities::peer_knows(channel, Level::CONSUMERS));
        if !is_allowed || !is_known {
            return Self::default();
        }
        let asking = Box::pin(status::report::<Consumers>(channels, MetaRequest::Page(PageTopic::Consumers)));
        let error = match runtime::timeout(PATIENCE, asking).await {
            Ok(Ok(report)) => return Self { consumers: Some(report.consumers), consumers_error: None },
            Ok(Err(failure)) => failure.message,
            Err(_) => "the leader does not answer in time".to_owned(),
        };
        Self { consumers: None, consumers_error: Some(error) }
    }

    /// One line of JSON with the fields of `rest` and of this section.
    pub(super) fn json_with(&self, rest: &impl Serialize) -> Result<String, Failure> {
        #[derive(Serialize)]
        struct Both<'a, T> {
            #[serde(flatten)]
            rest: &'a T,
            #[serde(flatten)]
            section: &'a Section,
        }
        Ok(serde_json::to_string(&Both { rest, section: self }).map_err(Failure::new)? + "\n")
    }

    /// The lines that `frame` makes for a height, and this section below them.
    pub(super) fn below(
        &self,
        frame: impl Fn(usize) -> Vec<String>,
        width: Option<u16>,
        height: usize,
    ) -> Vec<String> {
        let width = width.map_or(usize::MAX, usize::from);
        let room = |lines: &[String]| height.saturating_sub(lines.len() + 1);
        let claimed = self.lines(LINES_MIN.min(height / 4), width).len();
        let mut lines = frame(height);
        if room(&lines) < claimed {
            lines = frame(height - claimed);
        }
        let section = self.lines(room(&lines), width);
        lines.extend(section.iter().map(|line| cut(line, width)));
        lines
    }

    /// At most `room` lines.
    fn lines(&self, room: usize, width: usize) -> Vec<String> {
        if room <= HEAD_LINES {
            return Vec::new();
        }
        if let Some(error) = &self.consumers_error {
            return vec![format!(" (the busiest users are unknown: {})", text::shown(error.as_bytes()))];
        }
        let shown =
            Consumers::busiest(self.consumers.clone().unwrap_or_default(), room - HEAD_LINES).consumers;
        if shown.is_empty() {
            return Vec::new();
        }
        let name_width = NAME_WIDTH_MAX.max(width / 6);
        let name = |name: &str| Cell::new(cut(&text::shown(name.as_bytes()), name_width));
        let rows = shown.iter().map(|row| {
            let user = match (row.uid, &row.access_key) {
                (Some(uid), _) => format!("uid {uid}"),
                (None, Some(key)) => format!("s3 {key}"),
                (None, None) => row.kind.clone(),
            };
            vec![
                name(&user),
                name(row.program.as_deref().unwrap_or("-")),
                name(&row.host),
                known(Some(row.calls)),
                known(Some(HumanBytes(row.read_bytes))),
                known(Some(HumanBytes(row.write_bytes))),
                known(Some(row.client)),
            ]
        });
        table(&["user", "program", "machine", "calls/s", "    read/s", "   write/s", "client"], rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consumers_fit_the_terminal_and_stay_text() {
        let program = Some("\x1b[2J\nx".to_owned());
        let row = ConsumerStatus { uid: Some(54321), program, host: "h".repeat(64), ..Default::default() };
        let section = Section { consumers: Some(vec![row; 100]), consumers_error: None };
        let full = |height: usize| vec![String::new(); height.saturating_sub(1).min(50)];
        for (width, height) in [(80, 24), (200, 60), (40, 12), (1, 1)] {
            let lines = section.below(full, Some(width), height);
            let fits = |line: &String| console::measure_text_width(line) <= usize::from(width);
            assert!(lines.len() < height && lines.iter().all(fits), "{lines:#?}");
            assert!(!lines.concat().contains(char::is_control), "{lines:#?}");
        }
        assert_eq!(section.below(full, Some(80), 24).concat().matches("uid 54321").count(), 3);
        assert_eq!(section.below(full, None, usize::MAX).concat().matches("uid 54321").count(), 100);
        assert_eq!(Section::default().below(full, Some(80), 24), full(24));
    }
}
