//! Positions in an open directory, as numbers that are small enough for every program.
//!
//! A position lies directly after a name. The cluster identifies it by the name's cookie, which has
//! 63 bits. A 32-bit program without large-file support has 31 bits for a position (`d_off`, `telldir(3)`);
//! if a position needs more, its `readdir(3)` fails. So a reader gets a short number:
//!
//! ```text
//! cookie              group, 30 bits | rest, 33 bits
//!
//! 3 + group           after all cookies of the group
//! NOTED_FIRST + n     after the n-th cookie that was noted
//! ```
//!
//! A group consists of the cookies with the same upper 30 bits. Nearly every name is the last one of its
//! group, so the group's number is enough. Only the cookies of the other names are noted in a table: some 500
//! in a directory of a million names, and one name in 200 in a directory of ten million.
//!
//! Holds: a reader that continues from a number of this open directory sees all names after that position,
//! and none before it, whatever was made and removed meanwhile.
//! Not here: which readers need the cookies themselves ([`DirCookies::long`]); `dirs` finds that out.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Bits of a cookie that order the names within a group.
const REST_BITS: u32 = 33;
/// The number of the first group; smaller numbers mean the start, `.` and `..`.
const GROUP_FIRST: u64 = 3;
/// The number of the first noted cookie, above the numbers of all groups.
const NOTED_FIRST: u64 = 5 << 28;
/// How many numbers are available for noted cookies. The highest of these numbers is the largest that a
/// 32-bit program can store.
const NOTED_COUNT: u64 = i32::MAX as u64 + 1 - NOTED_FIRST;
/// Maximum number of noted cookies in memory. They take 2 MiB, and are enough for a directory of 20 million
/// names. In a larger directory, a reader cannot go back to the positions that were noted first.
const KEPT_MAX: usize = 1 << 18;

const _: () = assert!(NOTED_FIRST > GROUP_FIRST + (1 << (63 - REST_BITS)));
const _: () = assert!(NOTED_COUNT > KEPT_MAX as u64);

const fn group(cookie: u64) -> u64 {
    cookie >> REST_BITS
}

/// What follows a name in its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextName {
    /// A name with this cookie.
    Cookie(u64),
    /// No other name: the directory ends here.
    End,
    /// Not known.
    Unknown,
}

/// The positions that readers of one open directory know.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DirCookies {
    long: bool,
    /// The newest noted cookies.
    noted: VecDeque<u64>,
    /// How many cookies were noted in total.
    count: u64,
}

impl DirCookies {
    /// Creates a `DirCookies` that gives out the cookies themselves as numbers. This is for a reader that
    /// continues in a later open of the same directory.
    pub(super) fn long() -> Self {
        Self { long: true, ..Self::default() }
    }

    /// The number of the position after the name at `cookie`.
    pub(super) fn number(&mut self, cookie: u64, next: NextName) -> u64 {
        if self.long {
            return cookie;
        }
        let is_last = match next {
            NextName::Cookie(next) => group(next) > group(cookie),
            NextName::End => true,
            NextName::Unknown => false,
        };
        if is_last {
            return GROUP_FIRST + group(cookie);
        }
        if self.noted.len() == KEPT_MAX {
            self.noted.pop_front();
        }
        self.noted.push_back(cookie);
        self.count += 1;
        NOTED_FIRST + (self.count - 1) % NOTED_COUNT
    }

    /// The cookie directly before the position with this number. `None` if no reader got this number, or if
    /// its cookie was noted too long ago.
    pub(super) fn cookie(&self, number: u64) -> Option<u64> {
        // A number this large is not a short number but a cookie, which the reader got from another open of
        // this directory.
        if self.long || number >= NOTED_FIRST + NOTED_COUNT {
            return Some(number);
        }
        if number < GROUP_FIRST {
            return Some(0);
        }
        if number < NOTED_FIRST {
            let group = number - GROUP_FIRST;
            return (group < 1 << (63 - REST_BITS)).then_some((group << REST_BITS) | ((1 << REST_BITS) - 1));
        }
        // Count back from the newest number; the numbers may have wrapped around.
        let newest = self.count.checked_sub(1)? % NOTED_COUNT;
        let back = (newest + NOTED_COUNT - (number - NOTED_FIRST)) % NOTED_COUNT;
        let index = self.noted.len().checked_sub(1)?.checked_sub(usize::try_from(back).ok()?)?;
        self.noted.get(index).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const GROUP: u64 = 1 << REST_BITS;

    #[test]
    fn only_names_that_share_a_group_are_noted() {
        let mut cookies = DirCookies::default();
        assert_eq!(cookies.number(GROUP + 7, NextName::Cookie(2 * GROUP)), GROUP_FIRST + 1);
        assert_eq!(cookies.number(GROUP + 7, NextName::End), GROUP_FIRST + 1);
        assert_eq!(cookies.number(u64::MAX >> 1, NextName::End), GROUP_FIRST + (1 << 30) - 1);
        assert_eq!(cookies.number(GROUP + 7, NextName::Cookie(GROUP + 8)), NOTED_FIRST);
        assert_eq!(cookies.number(GROUP + 9, NextName::Unknown), NOTED_FIRST + 1);
        let found = [GROUP_FIRST + 1, NOTED_FIRST, NOTED_FIRST + 1].map(|number| cookies.cookie(number));
        assert_eq!(found, [Some(2 * GROUP - 1), Some(GROUP + 7), Some(GROUP + 9)]);
        for unknown in [GROUP_FIRST + (1 << 30), NOTED_FIRST - 1, NOTED_FIRST + 2, i32::MAX as u64] {
            assert_eq!(cookies.cookie(unknown), None, "{unknown:x}");
            assert_eq!(DirCookies::default().cookie(unknown), None, "{unknown:x}");
        }
        assert_eq!(cookies.cookie(5 * GROUP), Some(5 * GROUP), "a cookie");
        let mut long = DirCookies::long();
        assert_eq!(long.number(7, NextName::Unknown), 7);
        assert_eq!(long.cookie(7), Some(7));
    }

    #[test]
    fn the_oldest_positions_are_forgotten_and_no_number_grows_too_large() {
        let mut cookies = DirCookies { count: NOTED_COUNT - 5, ..DirCookies::default() };
        let numbers: Vec<u64> =
            (0..KEPT_MAX as u64 + 9).map(|n| cookies.number(n, NextName::Unknown)).collect();
        assert!(numbers.iter().all(|number| (NOTED_FIRST..=i32::MAX as u64).contains(number)));
        for (cookie, number) in numbers.into_iter().enumerate() {
            let known = (cookie >= 9).then_some(cookie as u64);
            assert_eq!(cookies.cookie(number), known, "{cookie}");
        }
    }

    proptest! {
        /// A reader that continues from the number of a position sees all remaining names after it, and none
        /// before it. This holds even if names are made and removed between the pages of the listing.
        #[test]
        fn every_place_is_found_again(
            stays in prop::collection::btree_set((0..40_u64, 0..6_u64), 1..60),
            changes in prop::collection::vec((0..40_u64, 0..6_u64), 60),
            page_len in 1..9_usize,
        ) {
            let at = |(group, rest): (u64, u64)| 3 + (group << REST_BITS) + rest;
            let stays: BTreeSet<u64> = stays.into_iter().map(at).collect();
            let mut dir = stays.clone();
            let mut changes = changes.into_iter().map(at);
            let mut cookies = DirCookies::default();
            let mut told = Vec::new();
            let mut after = 0;
            loop {
                let page: Vec<u64> = dir.range(after + 1..).take(page_len).copied().collect();
                let Some(last) = page.last().copied() else { break };
                let behind = if dir.range(last + 1..).next().is_some() { NextName::Unknown } else { NextName::End };
                for (index, cookie) in page.iter().enumerate() {
                    let next = page.get(index + 1).map_or(behind, |next| NextName::Cookie(*next));
                    told.push((*cookie, cookies.number(*cookie, next)));
                }
                after = last;
                if let Some(change) = changes.next().filter(|change| !stays.contains(change))
                    && !dir.remove(&change)
                {
                    dir.insert(change);
                }
            }
            for (cookie, number) in told {
                let found = cookies.cookie(number).unwrap();
                prop_assert!(stays.range(found + 1..).eq(stays.range(cookie + 1..)), "{cookie:x} {found:x}");
            }
        }
    }
}
