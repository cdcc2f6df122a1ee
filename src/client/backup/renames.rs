//! Gives each name in a chain of streams an id that no later step changes.
//!
//! An id is the number of a generation, and a path. A name keeps its id when it moves, and the path that it
//! leaves begins a new generation. All other ids follow from that of the directory above.
//! Holds: the memory grows with the moves and removals, and not with the names.

use super::path_map::PathMap;
use super::step::Names;
use crate::types::Name;

pub(super) type NameId = (usize, Names);

#[derive(Default)]
pub(super) struct Renames {
    /// The ids that do not follow from the directory above, by their present paths.
    ids: PathMap<Option<NameId>>,
    generation: usize,
}

impl Renames {
    pub(super) fn id(&self, path: &[Name]) -> NameId {
        match self.ids.nearest(path) {
            Some(((generation, above), len)) => (*generation, [above, &path[len..]].concat()),
            None => (0, path.to_vec()),
        }
    }

    /// Removes a name with everything below it.
    pub(super) fn remove(&mut self, path: &[Name]) {
        self.ids.remove(path);
        self.generation += 1;
        *self.ids.entry(path) = Some((self.generation, path.to_vec()));
    }

    /// Moves a name with everything below it. `None` if it would move into itself.
    pub(super) fn rename(&mut self, from: &[Name], to: &[Name]) -> Option<()> {
        *self.ids.entry(from) = Some(self.id(from));
        self.ids.entry(to);
        self.ids.rename(from, to)?;
        if !from.starts_with(to) {
            self.remove(from);
        }
        Some(())
    }

    /// The inverse of [`Renames::id`], after the last step. It gives `None` for a name that was removed.
    pub(super) fn into_paths(self) -> impl Fn(&NameId) -> Option<Names> {
        let mut paths = std::collections::BTreeMap::from([((0, Names::new()), Names::new())]);
        paths.extend(self.ids.all().filter_map(|(path, id)| Some((id.clone()?, path))));
        move |id| {
            let mut above = id.clone();
            while !paths.contains_key(&above) {
                above.1.pop()?;
            }
            let path = [&paths[&above], &id.1[above.1.len()..]].concat();
            (self.id(&path) == *id).then_some(path)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_name_keeps_its_id_through_random_moves_and_removals() {
        for seed in 0..40 {
            let mut dice = rand::rngs::StdRng::seed_from_u64(seed);
            let mut renames = Renames::default();
            let mut made = Vec::new();
            let mut tree = BTreeMap::from([(Names::new(), renames.id(&[]))]);
            for _ in 0..80 {
                let [from, mut to] =
                    [(); 2].map(|()| tree.keys().nth(dice.random_range(0..tree.len())).unwrap().clone());
                to.push(Name::new(["a", "b", "c"][dice.random_range(0..3)]).unwrap());
                if tree.remove(&to).is_some() {
                    renames.remove(&to);
                    tree.retain(|path, _| !path.starts_with(&to));
                } else if !to.starts_with(&from) && dice.random() {
                    renames.rename(&from, &to).unwrap();
                    let moved = |path: Names| {
                        path.strip_prefix(&from[..]).map_or(path.clone(), |rest| [&to, rest].concat())
                    };
                    tree = tree.into_iter().map(|(path, id)| (moved(path), id)).collect();
                } else {
                    let id = renames.id(&to);
                    assert!(!made.contains(&id));
                    made.push(id.clone());
                    tree.insert(to, id);
                }
            }
            let path_of = renames.into_paths();
            for id in made {
                assert_eq!(path_of(&id).as_ref(), tree.iter().find(|one| *one.1 == id).map(|one| one.0));
            }
        }
    }
}
