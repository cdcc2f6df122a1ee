//! The access lists of NFSv4, which a mount shows on every file and the cluster cannot store.
//!
//! ```text
//! count:4 (type:4 flags:4 rights:4 length:4 who, padded to 4 bytes) ...      big-endian
//! ```
//!
//! Holds: a copy without the list is open to no user whom the list keeps out.

use bytes::Buf;

pub(super) const NAME: &[u8] = b"system.nfs4_acl";

const ALLOW: u32 = 0;
const DENY: u32 = 1;
/// The flags by which new files and directories inherit an entry.
const INHERITED: u32 = 0b11;
/// The entry does not hold for the directory itself.
const INHERIT_ONLY: u32 = 0b1000;

/// The mode for a copy of a file with this list and mode. `None` if the list only repeats the mode.
pub(super) fn mode_without(list: &[u8], mode: u32) -> Option<u32> {
    match read(list) {
        Some(Rights { says_more: false, .. }) => None,
        Some(Rights { allowed, denied, .. }) => Some(mode & (!0o77 | (allowed & !denied))),
        None => Some(mode & !0o77),
    }
}

/// What a list means for the group and for others, as bits of a mode.
#[derive(Default)]
struct Rights {
    allowed: u32,
    /// Denied to a named user or group, who may be in either class.
    denied: u32,
    says_more: bool,
}

fn read(mut list: &[u8]) -> Option<Rights> {
    let mut all = Rights::default();
    let count = if list.is_empty() { 0 } else { list.try_get_u32().ok()? };
    for _ in 0..count {
        let mut word = || list.try_get_u32().ok();
        let kind = word()?;
        let flags = word()?;
        let rights = word()?;
        let len = word()? as usize;
        let who = list.get(..len)?;
        list = list.get(len.next_multiple_of(4)..)?;
        // READ_DATA is 1, WRITE_DATA 2, and EXECUTE 0x20.
        let bits = ((rights & 1) << 2) | (rights & 2) | ((rights >> 5) & 1);
        let is_named = !matches!(who, b"OWNER@" | b"GROUP@" | b"EVERYONE@");
        all.says_more |= is_named || flags & INHERITED != 0;
        match (kind, who) {
            _ if flags & INHERIT_ONLY != 0 => {}
            (ALLOW, b"GROUP@") => all.allowed |= bits * 0o10,
            (ALLOW, b"EVERYONE@") => all.allowed |= bits * 0o11,
            (DENY, b"GROUP@") => all.denied |= (bits * 0o10) & !all.allowed,
            (DENY, _) if is_named => all.denied |= bits * 0o11,
            _ => {}
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[(u32, u32, u32, &str)]) -> Vec<u8> {
        let mut bytes = u32::try_from(entries.len()).unwrap().to_be_bytes().to_vec();
        for &(kind, flags, rights, who) in entries {
            bytes.extend([kind, flags, rights, who.len().try_into().unwrap()].map(u32::to_be_bytes).concat());
            bytes.extend(who.bytes());
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        bytes
    }

    #[test]
    fn a_copy_admits_nobody_whom_the_list_keeps_out() {
        let plain = [(ALLOW, 0, 3, "OWNER@"), (ALLOW, 0x40, 1, "GROUP@"), (ALLOW, 0, 1, "EVERYONE@")];
        let with = |first| list(&[&[first], &plain[..]].concat());
        assert_eq!(mode_without(&list(&plain), 0o644), None);
        // The group bits of this mode are the mask of the named user.
        assert_eq!(mode_without(&with((ALLOW, 0, 3, "ann")), 0o664), Some(0o644));
        assert_eq!(mode_without(&with((DENY, 0, 1, "ann")), 0o644), Some(0o600));
        assert_eq!(mode_without(&with((DENY, 0b1011, 1, "ann")), 0o644), Some(0o644));
        for len in 1..list(&plain).len() {
            assert_eq!(mode_without(&list(&plain)[..len], 0o644), Some(0o600));
        }
    }
}
