//! The table `[founding]`: settings that count only once, for a new cluster or a new server.

use std::num::NonZeroU64;
use std::time::Duration;

use super::load::Source;
use super::parts::{FOUNDING, PartedFile};
use super::{ConfigError, site_table, units};
use crate::types::sites::SitePlan;

/// What a new cluster begins with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Founding {
    /// For how long the trash of the root directory keeps what is removed.
    pub trash: Option<Duration>,
    /// The age at which small files are packed into blocks.
    pub pack_after: Option<Duration>,
    /// A data server with empty directories adds this to its id for as long as that id belongs to a removed
    /// server.
    pub node_step: Option<NonZeroU64>,
    /// The two sites and the tie-breaker.
    pub sites: Option<SitePlan>,
}

impl Founding {
    /// Loads the table from the file of a machine.
    ///
    /// # Errors
    /// The error names the key, and says what is allowed.
    pub fn load(source: &Source) -> Result<Self, ConfigError> {
        // A pipe was emptied when the server's own part was loaded.
        Self::of(&PartedFile::read(source.file.as_deref().filter(|file| file.is_file()))?)
    }

    pub(super) fn of(file: &PartedFile) -> Result<Self, ConfigError> {
        let mut founding = Self::default();
        for (key, value) in file.founding().into_iter().flatten() {
            if key == "sites" {
                founding.sites = Some(site_table::read(value)?);
                continue;
            }
            if key == "node_step" {
                let step = value.as_integer().and_then(|step| NonZeroU64::new(u64::try_from(step).ok()?));
                let wrong = || ConfigError::Read(format!("[{FOUNDING}] node_step must be a number above 0"));
                founding.node_step = Some(step.ok_or_else(wrong)?);
                continue;
            }
            let time = match key.as_str() {
                "trash" => &mut founding.trash,
                "pack_after" => &mut founding.pack_after,
                _ => {
                    return Err(ConfigError::Read(format!(
                        "[{FOUNDING}] has no key `{key}`: its keys are `trash`, `pack_after`, `node_step` and `sites`"
                    )));
                }
            };
            let wrong = || {
                ConfigError::Read(format!("[{FOUNDING}] {key} must be a time with its unit, such as \"1d\""))
            };
            units::warn_if_ambiguous(&format!("founding.{key}"), value.as_str().unwrap_or_default());
            *time = Some(value.as_str().and_then(units::period).ok_or_else(wrong)?);
        }
        Ok(founding)
    }

    /// The text of the table; empty if it sets nothing.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let times = [("trash", self.trash), ("pack_after", self.pack_after)]
            .map(|(key, time)| Some(format!("{key} = \"{}\"\n", units::period_text(time?))));
        let keys: String = times
            .into_iter()
            .flatten()
            .chain(self.node_step.map(|step| format!("node_step = {step}\n")))
            .collect();
        let sites = self.sites.as_ref().map(site_table::to_toml).unwrap_or_default();
        if keys.is_empty() { sites } else { format!("\n[{FOUNDING}]\n{keys}{sites}") }
    }
}
