//! The table `[founding]`: settings that a cluster takes once. From then on, commands change them.

use std::time::Duration;

use super::load::Source;
use super::parts::{FOUNDING, File};
use super::{ConfigError, units};

/// What a new cluster begins with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Founding {
    /// For how long the trash of the root directory keeps what is removed.
    pub trash: Option<Duration>,
}

impl Founding {
    /// Loads the table from the file of a machine.
    ///
    /// # Errors
    /// The error names the key, and says what is allowed.
    pub fn load(source: &Source) -> Result<Self, ConfigError> {
        // A pipe was emptied when the server's own part was loaded.
        Self::of(&File::read(source.file.as_deref().filter(|file| file.is_file()))?)
    }

    pub(super) fn of(file: &File) -> Result<Self, ConfigError> {
        let mut founding = Self::default();
        for (key, value) in file.founding().into_iter().flatten() {
            if key != "trash" {
                return Err(ConfigError::Read(format!(
                    "[{FOUNDING}] has no key `{key}`: its only key is `trash`"
                )));
            }
            let wrong = || {
                ConfigError::Read(format!("[{FOUNDING}] trash must be a time with its unit, such as \"1d\""))
            };
            founding.trash = Some(value.as_str().and_then(units::period).ok_or_else(wrong)?);
        }
        Ok(founding)
    }

    /// The text of the table; empty if it sets nothing.
    #[must_use]
    pub fn to_toml(self) -> String {
        self.trash
            .map(|keep| format!("\n[{FOUNDING}]\ntrash = \"{}\"\n", units::period_text(keep)))
            .unwrap_or_default()
    }
}
