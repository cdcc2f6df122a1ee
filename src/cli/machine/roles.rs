//! Decides which data servers `init --join` gives a machine.
//!
//! Holds: a machine has the tiers of its predecessor, which is the host that it replaces, or itself before a
//! reinstallation. Flags may add to them. Not here: ids and directories (`join`).

use std::path::PathBuf;

use super::disks::ONLY_FAST;
use crate::types::Tier;

/// The flags about blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wishes<'a> {
    pub(super) data_disks: &'a [PathBuf],
    pub(super) fast_disks: &'a [PathBuf],
    pub(super) is_meta_only: bool,
}

/// The data servers of a machine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Roles<'a> {
    /// The tier of `[data]`, if the machine stores blocks.
    pub(super) tier: Option<Tier>,
    /// The disks of `[data]`. Empty: the default directory.
    pub(super) data_disks: &'a [PathBuf],
    /// The disks of `[fast]`.
    pub(super) fast_disks: &'a [PathBuf],
}

impl<'a> Roles<'a> {
    /// `before` has the tier of each data server of the predecessor, if there is a predecessor.
    pub(super) fn of(wishes: Wishes<'a>, before: Option<&[Tier]>) -> Self {
        let Wishes { data_disks, fast_disks, is_meta_only } = wishes;
        let tier = match (before, data_disks, fast_disks) {
            _ if is_meta_only => None,
            (Some([]), [], []) => None,
            (Some([Tier::Fast]), disks, []) | (Some([Tier::Fast]), [], disks) => {
                return Self { tier: Some(Tier::Fast), data_disks: disks, fast_disks: &[] };
            }
            _ => Some(Tier::Standard),
        };
        Self { tier, data_disks, fast_disks }
    }

    /// Why a new `[data]` should not get the default directory unasked.
    pub(super) fn doubt(&self, is_reinstalled: bool) -> Option<&'static str> {
        if !self.data_disks.is_empty() {
            None
        } else if is_reinstalled {
            Some("a reinstalled machine needs its disk flags again")
        } else if self.tier == Some(Tier::Fast) {
            Some("this machine takes the place of fast disks")
        } else {
            (!self.fast_disks.is_empty()).then_some(ONLY_FAST)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Tier::{Fast, Standard};

    #[test]
    fn a_machine_gets_the_tiers_of_its_predecessor_and_of_its_flags() {
        let disk = [PathBuf::from("/disk")];
        let none = Wishes::default();
        let data = Wishes { data_disks: &disk, ..none };
        let fast = Wishes { fast_disks: &disk, ..none };
        let of = |wishes, before: Option<&[Tier]>| {
            let roles = Roles::of(wishes, before);
            (roles.tier, roles.data_disks.len(), roles.fast_disks.len(), roles.doubt(false).is_some())
        };
        assert_eq!(of(none, None), (Some(Standard), 0, 0, false));
        assert_eq!(of(none, Some(&[Standard])), (Some(Standard), 0, 0, false));
        assert_eq!(of(fast, None), (Some(Standard), 0, 1, true));
        assert_eq!(of(Wishes { is_meta_only: true, ..none }, None).0, None);
        assert_eq!(of(none, Some(&[])).0, None);
        assert_eq!(of(data, Some(&[])), (Some(Standard), 1, 0, false));
        assert_eq!(of(none, Some(&[Fast])), (Some(Fast), 0, 0, true));
        for wishes in [data, fast] {
            assert_eq!(of(wishes, Some(&[Fast])), (Some(Fast), 1, 0, false));
        }
        assert!(Roles::of(none, Some(&[Standard])).doubt(true).is_some());
    }
}
