//! The keys of a metadata server that hold for the whole cluster.

use super::MetaConfig;
use crate::types::machines::{Setting, Settings};

impl MetaConfig {
    /// This server's values of the settings that the cluster shares.
    #[must_use]
    pub fn shared_settings(&self) -> Settings {
        Settings::from_fn(|setting| match setting {
            Setting::WriteBack => self.write_back.into(),
            Setting::SuspectMs => self.timers.suspect_ms,
            Setting::DownMs => self.timers.down_ms,
            Setting::RepairMs => self.timers.repair_ms,
            Setting::ReclaimGraceMs => self.timers.reclaim_grace_ms,
            Setting::SessionTtlMs => self.timers.session_ttl_ms,
            Setting::Sessions => self.limits.sessions.into(),
        })
    }

    /// Takes over the settings of a cluster.
    pub fn share(&mut self, settings: Settings) {
        for setting in Setting::ALL {
            let value = settings[setting];
            match setting {
                Setting::WriteBack => self.write_back = value != 0,
                Setting::SuspectMs => self.timers.suspect_ms = value,
                Setting::DownMs => self.timers.down_ms = value,
                Setting::RepairMs => self.timers.repair_ms = value,
                Setting::ReclaimGraceMs => self.timers.reclaim_grace_ms = value,
                Setting::SessionTtlMs => self.timers.session_ttl_ms = value,
                Setting::Sessions => self.limits.sessions = u32::try_from(value).unwrap_or(u32::MAX),
            }
        }
    }
}
