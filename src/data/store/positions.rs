//! The list of the directories of a store, which grows while other threads use it.
//!
//! Holds: a position names one directory for the life of the process, also after its removal. So no call
//! that still hangs in a dead disk can touch the state of its replacement.

use std::sync::OnceLock;

use super::directory::Directory;
use super::index::POSITION_COUNT;
use crate::config::DataConfig;

const _: () = assert!(DataConfig::DIRECTORIES_MAX < POSITION_COUNT, "replacements need positions too");

#[derive(Debug)]
pub(super) struct Positions(Vec<OnceLock<Directory>>);

impl Positions {
    pub(super) fn of(directories: Vec<Directory>) -> Self {
        let mut all = Vec::from_iter(directories.into_iter().map(OnceLock::from));
        all.resize_with(POSITION_COUNT, OnceLock::new);
        Self(all)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Directory> + Clone {
        self.0.iter().map_while(OnceLock::get)
    }

    pub(super) fn len(&self) -> usize {
        self.iter().count()
    }

    /// Appends a directory, and returns its position. Only one thread at a time may call this, and only
    /// while a position is free.
    pub(super) fn push(&self, directory: Directory) -> usize {
        let position = self.len();
        assert!(self.0[position].set(directory).is_ok(), "position {position} was taken twice");
        position
    }
}

impl std::ops::Index<usize> for Positions {
    type Output = Directory;

    fn index(&self, position: usize) -> &Directory {
        self.0[position].get().unwrap_or_else(|| panic!("no directory is at position {position}"))
    }
}
