//! Prometheus's text format, for servers, gateways and mounts.

use std::fmt::Display;

/// A page of metrics that is being written.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
    family: String,
}

impl Exposition {
    /// Begins a metric. The samples that follow belong to it.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        name.clone_into(&mut self.family);
    }

    /// Adds a value. `suffix` follows the metric's name, as `_sum` does in a histogram.
    pub fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.extend([self.family.as_str(), suffix]);
        for (i, (key, label)) in labels.iter().enumerate() {
            let label = label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            self.text += &format!("{}{key}=\"{label}\"", if i == 0 { '{' } else { ',' });
        }
        self.text += &format!("{} {value}\n", if labels.is_empty() { "" } else { "}" });
    }

    /// The page.
    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }
}
