//! The section of `pohmelfs top` that names the busiest users, programs and access keys.
//!
//! Holds: without an admin's key, nothing is asked and nothing is added. A failure
//! takes only this section away.

use std::time::Duration;

use comfy_table::Cell;
use indicatif::HumanBytes;
use serde::Serialize;

use super::{cut, table};
use crate::cli::status::{self, known};
use crate::cli::{Failure, text};
use crate::net::{Channel, Key};
use crate::runtime;
use crate::types::NodeAddress;
use crate::wire::PageTopic;
use crate::wire::message::MetaRequest;
use crate::wire::needs::Need;
use crate::wire::status::clients::{Clients, SessionStatus};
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
    /// They have the labels of the clients and the names of their keys.
    #[serde(skip)]
    sessions: Vec<SessionStatus>,
}

impl Section {
    pub(super) async fn ask(channels: &[(NodeAddress, Channel)], key: Option<&Key>) -> Self {
        let is_allowed = key.is_none_or(|key| Need::Admin.check(&key.info()).is_ok());
        if !is_allowed {
            return Self::default();
        }
        let asking = Box::pin(status::report::<Consumers>(channels, MetaRequest::Page(PageTopic::Consumers)));
        let error = match runtime::timeout(PATIENCE, asking).await {
            Ok(Ok(report)) => return Self { consumers: Some(report.consumers), ..Self::default() },
            Ok(Err(failure)) => failure.message,
            Err(_) => "the leader does not answer in time".to_owned(),
        };
        Self { consumers_error: Some(error), ..Self::default() }
    }

    /// Asks for the sessions of the consumers. Without an answer, the table has numbers in place of names.
    pub(super) async fn find_sessions(&mut self, channels: &[(NodeAddress, Channel)]) {
        if self.consumers.as_ref().is_none_or(Vec::is_empty) {
            return;
        }
        let asking = Box::pin(status::report::<Clients>(channels, MetaRequest::Page(PageTopic::Clients)));
        if let Ok(Ok(report)) = runtime::timeout(PATIENCE, asking).await {
            self.sessions = report.clients;
        }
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
        let name = |name: &str| Cell::new(cut(&stated(name), name_width));
        let rows = shown.iter().map(|row| {
            let user = match (row.uid, &row.access_key) {
                (Some(uid), _) => format!("uid {uid}"),
                (None, Some(key)) => format!("s3 {key}"),
                (None, None) => row.kind.clone(),
            };
            let session = self.sessions.iter().find(|session| session.id == row.client);
            let key = session.map(|session| &session.key).filter(|key| !key.is_empty());
            let label =
                session.map_or_else(|| format!("session {}", row.client), |found| stated(&found.name));
            vec![
                name(&user),
                name(row.program.as_deref().unwrap_or_default()),
                name(&row.host),
                known(Some(row.calls)),
                known(Some(HumanBytes(row.read_bytes))),
                known(Some(HumanBytes(row.write_bytes))),
                // Not shortened, because `pohmelfs keys limit` needs the whole name or serial.
                Cell::new(stated(key.unwrap_or(&row.key_serial))),
                Cell::new(label),
            ]
        });
        table(&["user", "program", "machine", "calls/s", "    read/s", "   write/s", "key", "client"], rows)
    }
}

/// A text that a client has chosen.
fn stated(name: &str) -> String {
    if name.is_empty() { "-".into() } else { text::shown(name.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consumers_fit_the_terminal_and_stay_text() {
        let program = Some("\x1b[2J\nx".to_owned());
        let row = ConsumerStatus { uid: Some(54321), program, host: "h".repeat(64), ..Default::default() };
        let section = Section { consumers: Some(vec![row; 100]), ..Section::default() };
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

    #[test]
    fn a_consumer_is_shown_with_its_key_and_client() {
        let row = ConsumerStatus {
            uid: Some(7),
            program: Some(String::new()),
            host: "web".into(),
            client: 3,
            key_serial: "00000000000000ab".into(),
            ..ConsumerStatus::default()
        };
        let words = |sessions: Vec<SessionStatus>| {
            let section = Section { consumers: Some(vec![row.clone()]), consumers_error: None, sessions };
            Vec::from_iter(section.lines(9, 200)[HEAD_LINES].split_whitespace()).join(" ")
        };
        let session = SessionStatus {
            id: 3,
            name: "mount on web".into(),
            key: "app".into(),
            ..SessionStatus::default()
        };
        assert_eq!(words(vec![session]), "uid 7 - web 0 0 B 0 B app mount on web");
        assert_eq!(words(Vec::new()), "uid 7 - web 0 0 B 0 B 00000000000000ab session 3");
    }
}
