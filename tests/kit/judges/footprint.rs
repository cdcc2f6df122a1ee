//! What a call touches: if two calls touch nothing in common, a search need not try both orders of them.
//!
//! `model` computes the footprint of a call: the keys that the call touches in a given state. Two footprints
//! *meet* if they conflict on a key; `linearizability` asks which ones do. Holds: if the footprints of two
//! calls do not meet, both orders of the calls give the same answers and the same state. A footprint that is
//! too large costs time; one that is too small would reject good histories.

/// How a call touches a key. Calls that add to the same key do not affect each other; a call that reads
/// the key is affected by adds and by writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touch {
    Read,
    Add,
    Write,
}

impl Touch {
    fn meets(self, other: Self) -> bool {
        !matches!((self, other), (Self::Read, Self::Read) | (Self::Add, Self::Add))
    }
}

/// The keys that one call touches in one state.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    keys: Vec<(u64, Touch)>,
    everything: bool,
}

impl Footprint {
    /// Notes that the call touches this key.
    pub fn add(&mut self, key: u64, touch: Touch) {
        self.keys.push((key, touch));
    }

    /// Notes that the call may touch anything.
    pub fn add_everything(&mut self) {
        self.everything = true;
    }

    /// Adds all that `other` touches.
    pub fn extend(&mut self, other: &Self) {
        self.keys.extend_from_slice(&other.keys);
        self.everything |= other.everything;
    }

    /// True if the order of the two calls may matter.
    pub fn meets(&self, other: &Self) -> bool {
        let pair = |(a, x): &(u64, Touch)| other.keys.iter().any(|(b, y)| a == b && x.meets(*y));
        self.everything || other.everything || self.keys.iter().any(pair)
    }
}

/// The keys that a failed branch of the search depended on: the union of many footprints, as a Bloom filter.
/// The filter may wrongly report a key as present, but never misses one.
#[derive(Clone, Debug, Default)]
pub struct Reason {
    /// Three sets of bits: for keys that were read, added to, and written. The hash of a key selects its bit.
    bits: [[u64; WORDS]; 3],
    everything: bool,
}

/// 256 bits: a failure usually depends on about ten keys, often fewer.
const WORDS: usize = 4;

impl Reason {
    /// Adds a footprint that the failure depended on.
    pub fn add(&mut self, footprint: &Footprint) {
        for (key, touch) in &footprint.keys {
            let (word, bit) = place(*key);
            self.bits[*touch as usize][word] |= bit;
        }
        self.everything |= footprint.everything;
    }

    /// Adds all that `other` depended on.
    pub fn extend(&mut self, other: &Self) {
        for (mine, theirs) in self.bits.iter_mut().flatten().zip(other.bits.iter().flatten()) {
            *mine |= theirs;
        }
        self.everything |= other.everything;
    }

    /// True if a call with this footprint may have caused the failure.
    pub fn meets(&self, footprint: &Footprint) -> bool {
        let hit = |(key, touch): &(u64, Touch)| {
            let (word, bit) = place(*key);
            [Touch::Read, Touch::Add, Touch::Write]
                .into_iter()
                .any(|other| touch.meets(other) && self.bits[other as usize][word] & bit != 0)
        };
        self.everything || footprint.everything || footprint.keys.iter().any(hit)
    }
}

fn place(key: u64) -> (usize, u64) {
    let word = (key >> 6) & (WORDS as u64 - 1);
    (usize::try_from(word).unwrap_or_default(), 1 << (key & 63))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(keys: &[(u64, Touch)]) -> Footprint {
        Footprint { keys: keys.to_vec(), everything: false }
    }

    #[test]
    fn calls_on_the_same_key_conflict_except_for_two_reads_or_two_adds() {
        let read = of(&[(1, Touch::Read)]);
        let add = of(&[(1, Touch::Add)]);
        let write = of(&[(1, Touch::Write)]);
        let mut everything = Footprint::default();
        everything.add_everything();
        for (a, b, meet) in [
            (&read, &read, false),
            (&add, &add, false),
            (&read, &add, true),
            (&write, &write, true),
            (&write, &add, true),
            (&write, &of(&[(2, Touch::Write)]), false),
            (&everything, &Footprint::default(), true),
        ] {
            let mut reason = Reason::default();
            reason.add(a);
            assert_eq!((a.meets(b), b.meets(a), reason.meets(b)), (meet, meet, meet), "{a:?} {b:?}");
        }
    }
}
