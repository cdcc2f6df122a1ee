//! How many things fit if each is stored in several copies.
//!
//! A data server uses this module to sum up the space of its directories (`data/store`). The namespace uses
//! it to sum up the space of the data servers (`namespace/query`).
//! Holds: an item counts only if there is room for all its copies, however much room there is elsewhere.

/// A place that stores copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Storage {
    /// The number of copies that the place has room for.
    pub room: u64,
    /// Maximum number of copies of the same thing that this place may take.
    pub each_max: u64,
}

/// How many things of equal size fit into `places` if each thing is stored `copies` times. The copies of a
/// thing must be spread over the places. So if one place has more room than all others together, a part of
/// that room may be useless.
#[must_use]
pub fn fitting(places: &[Storage], copies: u64) -> u64 {
    let copies = copies.max(1);
    // With `count` things, each place takes at most `count * each_max` copies, and at most what it has room
    // for. The sum over all places grows ever more slowly with `count`, but the number of copies needed grows
    // in proportion to `count`. So everything fits up to some count and nothing above it: a binary search
    // finds that count.
    let fits = |count: u64| {
        let taken =
            |place: &Storage| u128::from(place.room).min(u128::from(place.each_max) * u128::from(count));
        places.iter().map(taken).sum::<u128>() >= u128::from(copies) * u128::from(count)
    };
    let all = places.iter().fold(0_u64, |sum, place| sum.saturating_add(place.room));
    let mut low = 0;
    let mut high = all / copies;
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if fits(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alike(rooms: &[u64], copies: u64) -> u64 {
        let places: Vec<Storage> = rooms.iter().map(|&room| Storage { room, each_max: 1 }).collect();
        fitting(&places, copies)
    }

    #[test]
    fn copies_of_one_thing_need_different_places() {
        assert_eq!(alike(&[10, 10, 10], 3), 10);
        assert_eq!(alike(&[10, 1000, 10], 3), 10);
        assert_eq!(alike(&[1000, 10, 10], 2), 20);
        assert_eq!(alike(&[10, 10, 10, 10], 2), 20);
        assert_eq!(alike(&[7, 5], 1), 12);
        assert_eq!(alike(&[7, 5], 3), 0, "nothing can have three copies in two places");
        assert_eq!(alike(&[], 2), 0);
        assert_eq!(alike(&[u64::MAX, u64::MAX], 1), u64::MAX, "nothing overflows");
    }

    #[test]
    fn a_place_may_take_several_copies_of_one_thing() {
        let place = |room, each_max| Storage { room, each_max };
        assert_eq!(fitting(&[place(10, 2)], 2), 5, "two directories on one disk");
        assert_eq!(fitting(&[place(10, 2), place(100, 1)], 2), 10);
        assert_eq!(fitting(&[place(10, 1), place(100, 2)], 2), 55);
    }
}
