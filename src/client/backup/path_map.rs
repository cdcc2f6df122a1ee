//! A map from paths to values, kept as a tree of names.
//!
//! Holds: a call costs as much as its path is long, also if it visits each directory on the way. Nothing
//! recurses, because a stream chooses the depth.

use std::collections::BTreeMap;

use crate::types::Name;

pub(super) struct PathMap<T> {
    /// The first one is the top.
    nodes: Vec<Node<T>>,
}

#[derive(Default)]
struct Node<T> {
    value: T,
    children: BTreeMap<Name, usize>,
}

impl<T: Default> Default for PathMap<T> {
    fn default() -> Self {
        Self { nodes: vec![Node::default()] }
    }
}

impl<T: Default> PathMap<T> {
    /// Includes the nodes that were removed.
    pub(super) const fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The values from the top down to `path`, as far as the map has them.
    pub(super) fn along(&self, path: &[Name]) -> impl Iterator<Item = &T> {
        self.way(path).map(|at| &self.nodes[at].value)
    }

    pub(super) fn get(&self, path: &[Name]) -> Option<&T> {
        self.way(path).nth(path.len()).map(|at| &self.nodes[at].value)
    }

    pub(super) fn entry(&mut self, path: &[Name]) -> &mut T {
        self.entry_through(path, |_| {})
    }

    /// Like [`PathMap::entry`], and visits the values above it.
    pub(super) fn entry_through(&mut self, path: &[Name], mut visit: impl FnMut(&mut T)) -> &mut T {
        let mut at = 0;
        for name in path {
            let new = self.nodes.len();
            let node = &mut self.nodes[at];
            visit(&mut node.value);
            at = node.children.get(name).copied().unwrap_or(new);
            if at == new {
                node.children.insert(name.clone(), new);
                self.nodes.push(Node::default());
            }
        }
        &mut self.nodes[at].value
    }

    /// Removes a name with everything below it. Returns its node.
    pub(super) fn remove(&mut self, path: &[Name]) -> Option<usize> {
        let (name, dir) = path.split_last()?;
        self.children(dir)?.remove(name)
    }

    /// Moves a name with everything below it. `None` if the name or its new directory is missing.
    pub(super) fn rename(&mut self, from: &[Name], to: &[Name]) -> Option<()> {
        let node = self.remove(from)?;
        let (name, dir) = to.split_last()?;
        self.children(dir)?.insert(name.clone(), node);
        Some(())
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (Vec<Name>, &T)> {
        let mut left = vec![(Vec::<Name>::new(), &self.nodes[0])];
        std::iter::from_fn(move || {
            let (path, node) = left.pop()?;
            for (name, at) in &node.children {
                left.push((path.iter().chain([name]).cloned().collect(), &self.nodes[*at]));
            }
            Some((path, &node.value))
        })
    }

    fn children(&mut self, dir: &[Name]) -> Option<&mut BTreeMap<Name, usize>> {
        let at = self.way(dir).nth(dir.len())?;
        Some(&mut self.nodes[at].children)
    }

    fn way(&self, path: &[Name]) -> impl Iterator<Item = usize> {
        let mut names = path.iter();
        std::iter::successors(Some(0), move |at: &usize| self.nodes[*at].children.get(names.next()?).copied())
    }
}

impl<T> PathMap<Option<T>> {
    /// The value of the longest beginning of `path` that has one, and the length of that beginning.
    pub(super) fn nearest(&self, path: &[Name]) -> Option<(&T, usize)> {
        let values = self.way(path).map(|at| self.nodes[at].value.as_ref());
        values.enumerate().filter_map(|(len, value)| Some((value?, len))).last()
    }
}
