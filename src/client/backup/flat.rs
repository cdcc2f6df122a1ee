//! Rewrites steps for a target that has no inode to spare for their temporary directory: what would wait as
//! `DIR/NAME` waits at the top, as `DIR-NAME`.

use std::collections::BTreeSet;

use super::step::{Action, Names, TreeStep};
use crate::types::{Name, NameError};

pub(super) struct Flat {
    dir: Name,
    /// A name that a file with several names has lost waits until the directory would go.
    waiting: BTreeSet<Names>,
}

impl Flat {
    pub(super) const fn new(dir: Name) -> Self {
        Self { dir, waiting: BTreeSet::new() }
    }

    /// Rewrites the next steps.
    pub(super) fn rewrite<T: Default>(
        &mut self,
        steps: Vec<(TreeStep, T)>,
    ) -> Result<Vec<(TreeStep, T)>, NameError> {
        let mut all = Vec::new();
        for (TreeStep { mut path, mut action }, source) in steps {
            if path == std::slice::from_ref(&self.dir) {
                let left = std::mem::take(&mut self.waiting).into_iter();
                all.extend(left.map(|path| (TreeStep { path, action: Action::Remove }, T::default())));
                continue;
            }
            if let Action::MoveFrom(from) | Action::LinkFrom(from) = &mut action {
                self.flatten(from)?;
            }
            let waits = self.flatten(&mut path)?;
            if let Action::MoveFrom(from) = &action {
                self.waiting.remove(from);
                self.waiting.extend(waits.then(|| path.clone()));
            }
            all.push((TreeStep { path, action }, source));
        }
        Ok(all)
    }

    /// True if the path led through the directory.
    fn flatten(&self, path: &mut Names) -> Result<bool, NameError> {
        match &path[..] {
            [dir, name, rest @ ..] if *dir == self.dir => {
                *path = [&[Name::new(format!("{dir}-{name}"))?][..], rest].concat();
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}
