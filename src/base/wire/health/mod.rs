//! Findings: the health reasons and the notes of servers and of the cluster.
//!
//! Holds: a decision reads the code, the severity, the servers and the subject of a finding, and never its
//! sentences. Not here: the checks (`meta/status`, `data/health_checks`), and the lists of sentences in a
//! status (`status/findings`).

mod code;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::code::{HealthCode, Severity};
use crate::types::NodeId;

/// A health reason or a note. It travels only as JSON, so it can gain fields.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "server", derive(utoipa::ToSchema))]
pub struct Finding {
    /// Its stable code, such as `data-server-down`.
    // It is kept as a word, so that the code of a newer program passes through this one.
    code: String,
    /// How bad it is.
    pub severity: Severity,
    /// The ids of the servers that it is about.
    #[cfg_attr(feature = "server", schema(value_type = Vec<u64>))]
    pub nodes: Vec<NodeId>,
    /// What else it is about, such as a directory, a job, a key or a host; may be empty.
    pub subject: String,
    /// What is wrong, in one sentence.
    pub what: String,
    /// What a person can do, in one sentence.
    pub hint: String,
    /// What follows while it lasts.
    pub consequences: Vec<String>,
}

impl Finding {
    /// A finding with the severity of its code.
    #[must_use]
    pub fn new(code: HealthCode, what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            code: code.word().into(),
            severity: code.severity(),
            nodes: Vec::new(),
            subject: String::new(),
            what: sentence(what.into()),
            hint: sentence(hint.into()),
            consequences: Vec::new(),
        }
    }

    /// Adds servers that it is about.
    #[must_use]
    pub fn on(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        self.nodes.extend(nodes);
        self.nodes.sort();
        self.nodes.dedup();
        self
    }

    /// Sets its subject.
    #[must_use]
    pub fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), ..self }
    }

    /// Adds a consequence.
    #[must_use]
    pub fn causing(mut self, consequence: impl Into<String>) -> Self {
        self.consequences.push(sentence(consequence.into()));
        self
    }

    /// Its code; [`HealthCode::Other`] if only a newer program knows it.
    #[must_use]
    pub fn code(&self) -> HealthCode {
        HealthCode::of_word(&self.code)
    }

    /// The word of its code, as its sender gave it.
    #[must_use]
    pub fn code_word(&self) -> &str {
        &self.code
    }

    /// Its hint and its consequences in one text, for the lists of a status that have no codes.
    #[must_use]
    pub fn hint_with_consequences(&self) -> String {
        let mut hint = self.hint.clone();
        if !self.consequences.is_empty() {
            hint.extend([". Consequences: ", &self.consequences.join("; ")]);
        }
        hint
    }
}

/// One line, for logs and for the lists of notes.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hint = self.hint_with_consequences();
        if hint.is_empty() { f.write_str(&self.what) } else { write!(f, "{}: {hint}", self.what) }
    }
}

/// Every sentence of a finding passes through here. A build for tests can replace them all, to show that no
/// decision reads them.
fn sentence(text: String) -> String {
    #[cfg(any(test, feature = "testing"))]
    if std::env::var_os("TEST_HEALTH_NONSENSE").is_some() {
        return "lorem ipsum".into();
    }
    text
}
