//! Remembers which blocks were recently read as a whole, so that the module `read` can tell a first read from
//! a repeated one. A first read bypasses the kernel's page cache; a repeated read uses it.
//!
//! The ids are kept in two sets. Each read adds its id to `young`. When `young` is full, it replaces `old`,
//! and a new `young` begins. Forgetting an id costs little: the next read of that block counts as a first
//! read.
//! Holds: at most [`BLOCKS_MAX`] ids are kept, of some 40 bytes each.

use std::collections::HashSet;

use crate::types::BlockId;

/// At most this many ids are remembered. That many blocks of full length take 256 GiB, more than the page
/// cache of most machines.
const BLOCKS_MAX: usize = 64 << 10;

/// The ids of recently read blocks.
#[derive(Debug, Default)]
pub(super) struct Lately {
    young: HashSet<BlockId>,
    old: HashSet<BlockId>,
}

impl Lately {
    /// Notes a read of a block. Returns true if there was another recent read of that block.
    pub(super) fn note(&mut self, id: BlockId) -> bool {
        let known = self.young.contains(&id) || self.old.contains(&id);
        if self.young.len() >= BLOCKS_MAX / 2 && !self.young.contains(&id) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(id);
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SessionId;

    #[test]
    fn blocks_read_again_are_recognized_and_their_number_is_limited() {
        let id = |index| BlockId { session: SessionId(1), index };
        let mut lately = Lately::default();
        assert!(!lately.note(id(0)));
        for index in 1..=2 * BLOCKS_MAX as u64 {
            assert!(!lately.note(id(index)), "{index}");
            assert!(lately.note(id(0)), "asked for all the time");
            assert!(lately.young.len() + lately.old.len() <= BLOCKS_MAX);
        }
        assert!(!lately.note(id(1)), "forgotten");
    }
}
