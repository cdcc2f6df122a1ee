//! The mistakes of a configuration, gathered so that a person can correct all of them at once.
//!
//! Holds: a mistake that only follows from another one is not reported.

use std::fmt::Display;

/// Keys whose allowed values depend on other keys.
const DEPENDS_ON: &[(&str, &[&str])] = &[
    ("node", &["peers", "peers.node", "join"]),
    ("name", &["node", "peers", "peers.node", "peers.name"]),
    ("peers", &["join"]),
    ("advertise", &["node", "peers", "peers.node"]),
    ("durable_min", &["replicas"]),
    ("mirror_count", &["mode", "directories"]),
    ("timers.election_ms_min", &["timers.heartbeat_ms"]),
    ("timers.election_ms_max", &["timers.election_ms_min"]),
    ("timers.request_ms", &["timers.election_ms_max"]),
    ("timers.down_ms", &["timers.suspect_ms"]),
];

/// Why no configuration could be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file, a variable or a flag cannot be read; or there are several mistakes, one on each line.
    #[error("{0}")]
    Read(String),
    /// A key that does not exist.
    #[error("unknown key `{key}`{}", .nearest.as_ref().map(|n| format!(": did you mean `{n}`?")).unwrap_or_default())]
    UnknownKey {
        /// The key as it was written, with the tables that it is in.
        key: String,
        /// The most similar known key.
        nearest: Option<String>,
    },
    /// A value that is not allowed.
    #[error("{key} = {value}: must be {allowed}")]
    Value {
        /// The key, or the variable that sets it.
        key: String,
        /// The value that it was set to.
        value: String,
        /// Which values are allowed.
        allowed: String,
    },
}

impl ConfigError {
    /// An error for a value that is not allowed.
    pub(super) fn value(key: impl Into<String>, value: impl Display, allowed: impl Into<String>) -> Self {
        Self::Value { key: key.into(), value: value.to_string(), allowed: allowed.into() }
    }
}

/// The mistakes found so far.
#[derive(Debug, Default)]
pub(super) struct Mistakes {
    errors: Vec<ConfigError>,
    /// Keys whose values are wrong or missing.
    keys: Vec<String>,
}

impl Mistakes {
    pub(super) fn add(&mut self, error: ConfigError) {
        if let ConfigError::Value { key, .. } | ConfigError::UnknownKey { nearest: Some(key), .. } = &error {
            self.keys.push(key.clone());
        }
        self.errors.push(error);
    }

    /// Adds the error of `result`, or returns its value.
    pub(super) fn note<T>(&mut self, result: Result<T, ConfigError>) -> Option<T> {
        result.map_err(|error| self.add(error)).ok()
    }

    /// Reports that a key is not set, unless the key was already reported as misspelled or wrong.
    pub(super) fn add_missing(&mut self, key: String, advice: &str) {
        if !self.keys.contains(&key) {
            self.errors.push(ConfigError::Read(format!("missing: `{key}`, {advice}")));
            self.keys.push(key);
        }
    }

    /// Adds the mistakes in `later` that do not follow from an earlier mistake.
    pub(super) fn add_independent(&mut self, later: Self) {
        let unread = self.keys.clone();
        for error in later.errors {
            if let ConfigError::Value { key, .. } = &error {
                let mut causes = DEPENDS_ON.iter().filter(|(of, _)| of == key).flat_map(|(_, on)| *on);
                if unread.contains(key) || causes.any(|cause| self.keys.iter().any(|key| key == cause)) {
                    continue;
                }
            }
            self.add(error);
        }
    }

    pub(super) fn map(self, change: impl FnMut(ConfigError) -> ConfigError) -> Self {
        Self { errors: self.errors.into_iter().map(change).collect(), keys: self.keys }
    }

    /// One error for all mistakes, in which no line occurs twice.
    pub(super) fn result(mut self) -> Result<(), ConfigError> {
        if self.errors.len() <= 1 {
            return self.errors.pop().map_or(Ok(()), Err);
        }
        let texts: Vec<String> = self.errors.iter().map(ToString::to_string).collect();
        let mut seen = std::collections::BTreeSet::new();
        let lines: Vec<&str> =
            texts.iter().flat_map(|text| text.lines()).filter(|line| seen.insert(*line)).collect();
        Err(ConfigError::Read(lines.join("\n")))
    }
}
