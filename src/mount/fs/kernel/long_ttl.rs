//! The names that the kernel keeps for longer than a recall waits, and which of them may be wrong.
//!
//! A name of a file depends on the lease on that file, because a file changes when it loses a name. A missing
//! name depends on the lease on its directory. When that lease ends, the name becomes a *doubt*, and stays
//! one until the kernel has been told to expire it.
//!
//! Holds: each name with the long TTL is noted here or is a doubt, and the table is bounded. A directory with
//! doubts gets no further long names. Methods take `now`. (Decision 0119.)
//! Not here: which answers get the long TTL (`long_names`), and the kernel's side of a doubt (`name_gate`).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::nodes::Dentry;
use crate::fs::wakeup::STARVED_MAX;
use crate::runtime::Instant;

/// The long TTL. The mount keeps its leases alive for so long after its last long answer.
pub(super) const LIFE: Duration = Duration::from_mins(1);
/// The life begins only when the caller wakes. It counts as over this long after the answer.
const KEPT: Duration = LIFE.saturating_add(STARVED_MAX);
/// After a doubt, a directory gets no long names for this long, because more changes are likely.
const RESTLESS: Duration = Duration::from_secs(1);
/// Maximum number of names and doubts: about 30 MiB. Further names get the short TTL.
const NAMES_MAX: usize = 131_072;

/// A name that the kernel must expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Doubt {
    pub(super) name: Arc<[u8]>,
    /// The node whose attributes an answer under way may bring back. `None` for a missing name.
    pub(super) file: Option<u64>,
}

/// What the kernel has of a file's attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Attrs {
    #[default]
    Short,
    Long,
    /// The file was opened after the last answer, so the next request probably belongs to another open.
    Opened,
}

#[derive(Debug, Default)]
struct File {
    names: Vec<Dentry>,
    attrs: Attrs,
}

#[derive(Debug, Default)]
pub(super) struct LongTtls {
    /// The node of each name, and when the name was given.
    found: BTreeMap<Dentry, (u64, Instant)>,
    missing: BTreeMap<Dentry, Instant>,
    /// The same names as in `found`, by node.
    files: HashMap<u64, File>,
    /// By directory, the oldest first. No queue is empty.
    doubts: BTreeMap<u64, VecDeque<Doubt>>,
    doubt_count: usize,
    /// By directory: when it last had a doubt.
    restless: HashMap<u64, Instant>,
    /// See [`LongTtls::take_voided`].
    voided: Vec<u64>,
    /// Names that this mount has renamed since [`LongTtls::doubt_renamed`].
    renamed: Vec<Dentry>,
}

fn names_in<V>(names: &BTreeMap<Dentry, V>, dir: u64) -> impl Iterator<Item = &Dentry> {
    names.range((dir, Arc::default())..).map(|(name, _)| name).take_while(move |name| name.0 == dir)
}

impl LongTtls {
    /// Notes that a name of `file`, or else a missing one, gets the long TTL. False if it must not.
    pub(super) fn give(&mut self, name: Dentry, file: Option<u64>, now: Instant) -> bool {
        let is_restless = self.restless.get(&name.0).is_some_and(|at| now < *at + RESTLESS);
        if self.len() >= NAMES_MAX || is_restless || self.has_doubts(name.0) {
            return false;
        }
        let known = self.found.get(&name).map(|(known, _)| *known);
        let is_missing = self.missing.contains_key(&name);
        // Answers may overtake each other, so the kernel could end up with either.
        if known.is_some_and(|known| Some(known) != file) || (is_missing && file.is_some()) {
            self.doubt_name(&name, now);
            return false;
        }
        match file {
            Some(file) => self.insert(name, file, now),
            None => drop(self.missing.insert(name, now)),
        }
        true
    }

    fn insert(&mut self, name: Dentry, file: u64, given: Instant) {
        if self.found.insert(name.clone(), (file, given)).is_none() {
            let names = &mut self.files.entry(file).or_default().names;
            names.reserve_exact(1);
            names.push(name);
        }
    }

    /// Notes that the attributes of a file get the long TTL, and returns it. They end with a name of the
    /// file, because only that leads to a gate.
    pub(super) fn give_attrs(&mut self, file: u64, now: Instant) -> Option<Duration> {
        let File { names, attrs } = self.files.get_mut(&file)?;
        if *attrs == Attrs::Opened {
            *attrs = Attrs::Short;
            return None;
        }
        let (_, given) = self.found.get(names.last()?)?;
        let left = (*given + LIFE).checked_duration_since(now)?;
        *attrs = Attrs::Long;
        Some(left)
    }

    pub(super) fn has_file(&self, file: u64) -> bool {
        self.files.contains_key(&file)
    }

    /// True if the kernel may have attributes of a file with the long TTL.
    pub(super) fn has_attrs(&self, file: u64) -> bool {
        self.files.get(&file).is_some_and(|file| file.attrs == Attrs::Long)
    }

    /// Ends the long life of a file's attributes.
    pub(super) fn void_attrs(&mut self, file: u64) {
        if let Some(File { attrs: attrs @ Attrs::Long, .. }) = self.files.get_mut(&file) {
            *attrs = Attrs::Short;
            self.voided.push(file);
        }
    }

    /// Notes that a file is open.
    pub(super) fn opened(&mut self, file: u64) {
        self.void_attrs(file);
        self.files.entry(file).and_modify(|file| file.attrs = Attrs::Opened);
    }

    /// Notes that the kernel has made or removed a name by itself. Returns what `found` had.
    pub(super) fn remove(&mut self, name: &Dentry) -> Option<(u64, Instant)> {
        self.missing.remove(name);
        self.void_attrs(self.found.get(name)?.0);
        self.forget_found(name)
    }

    fn forget_found(&mut self, name: &Dentry) -> Option<(u64, Instant)> {
        let (file, given) = self.found.remove(name)?;
        let names = &mut self.files.get_mut(&file)?.names;
        names.retain(|other| other != name);
        if names.is_empty() {
            self.files.remove(&file);
        }
        Some((file, given))
    }

    /// Notes a rename on this mount: the kernel gives the new name the life of the old one. `files` are the
    /// nodes of the two names, unless they are directories.
    pub(super) fn rename(&mut self, names: &[Dentry; 2], files: [Option<u64>; 2], exchanges: bool) {
        let known = names.each_ref().map(|name| self.remove(name));
        for (from, to) in [(0, 1), (1, 0)].into_iter().take(if exchanges { 2 } else { 1 }) {
            let target = names[to].clone();
            if let Some((file, given)) = known[from] {
                self.insert(target.clone(), file, given);
                // The TTL of that directory may outlast the leases.
                self.voided.extend((target.0 != names[from].0).then_some(target.0));
                self.renamed.push(target);
            } else if self.has_doubts(names[from].0) && files[from].is_some() {
                self.push(target, files[from]);
            }
        }
    }

    /// Doubts the names that this mount has renamed. In write-back mode, the cluster may reject a rename.
    pub(super) fn doubt_renamed(&mut self, now: Instant) {
        for name in std::mem::take(&mut self.renamed) {
            self.doubt_name(&name, now);
        }
    }

    /// Notes the end of the lease on a file or a directory.
    pub(super) fn end_lease(&mut self, node: u64, now: Instant) {
        let mut names = self.files.get(&node).map(|file| file.names.clone()).unwrap_or_default();
        names.extend(names_in(&self.missing, node).cloned());
        names.iter().for_each(|name| self.doubt_name(name, now));
    }

    /// Doubts all names in a directory.
    pub(super) fn doubt_dir(&mut self, dir: u64, now: Instant) {
        let names = Vec::from_iter(names_in(&self.found, dir).chain(names_in(&self.missing, dir)).cloned());
        names.iter().for_each(|name| self.doubt_name(name, now));
    }

    /// Doubts all names in a directory, and gives no others there for a while.
    pub(super) fn pause_dir(&mut self, dir: u64, now: Instant) {
        self.doubt_dir(dir, now);
        if self.len() == 0 {
            // Nobody sweeps an empty table.
            self.sweep(now);
        }
        self.restless.insert(dir, now);
    }

    /// Doubts all names.
    pub(super) fn doubt_all(&mut self) {
        let files = std::mem::take(&mut self.files).into_iter();
        self.voided.extend(files.filter(|(_, file)| file.attrs == Attrs::Long).map(|(node, _)| node));
        for (name, (file, _)) in std::mem::take(&mut self.found) {
            self.push(name, Some(file));
        }
        for name in std::mem::take(&mut self.missing).into_keys() {
            self.push(name, None);
        }
    }

    fn doubt_name(&mut self, name: &Dentry, now: Instant) {
        let is_missing = self.missing.contains_key(name);
        let file = self.remove(name).map(|(file, _)| file);
        if is_missing || file.is_some() {
            self.restless.insert(name.0, now);
            self.push(name.clone(), file);
        }
    }

    fn push(&mut self, (dir, name): Dentry, file: Option<u64>) {
        let queue = self.doubts.entry(dir).or_default();
        if queue.is_empty() {
            self.voided.push(dir);
        }
        queue.push_back(Doubt { name, file });
        self.doubt_count += 1;
    }

    /// The nodes whose attributes the kernel must drop now: files, and directories whose next walk must come
    /// to the gate.
    pub(super) fn take_voided(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.voided)
    }

    pub(super) fn has_doubts(&self, dir: u64) -> bool {
        self.doubts.contains_key(&dir)
    }

    /// True if the kernel may have a name with the long TTL in a directory.
    pub(super) fn has_names(&self, dir: u64) -> bool {
        self.has_doubts(dir)
            || names_in(&self.found, dir).chain(names_in(&self.missing, dir)).next().is_some()
    }

    pub(super) fn doubted_dirs(&self) -> impl Iterator<Item = u64> {
        self.doubts.keys().copied()
    }

    pub(super) fn first_doubt(&self, dir: u64) -> Option<Doubt> {
        self.doubts.get(&dir)?.front().cloned()
    }

    /// Notes that the kernel has expired the [first doubt](LongTtls::first_doubt) of a directory.
    pub(super) fn expired(&mut self, dir: u64, now: Instant) {
        let Some(queue) = self.doubts.get_mut(&dir) else { return };
        queue.pop_front();
        self.doubt_count -= 1;
        if queue.is_empty() {
            self.doubts.remove(&dir);
            self.restless.entry(dir).and_modify(|at| *at = now);
        }
    }

    /// Forgets the names whose life is over.
    pub(super) fn sweep(&mut self, now: Instant) {
        let over = self.found.iter().filter(|(_, (_, given))| now >= *given + KEPT);
        for name in Vec::from_iter(over.map(|(name, _)| name.clone())) {
            self.forget_found(&name);
        }
        self.missing.retain(|_, given| now < *given + KEPT);
        self.restless.retain(|dir, at| now < *at + RESTLESS || self.doubts.contains_key(dir));
    }

    /// The number of names and doubts.
    pub(super) fn len(&self) -> usize {
        self.found.len() + self.missing.len() + self.doubt_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(dir: u64, text: &str) -> Dentry {
        (dir, text.as_bytes().into())
    }

    /// Expires all doubts, and returns their directories and names.
    fn expire(long_ttls: &mut LongTtls, now: Instant) -> Vec<Dentry> {
        let mut names = Vec::new();
        for dir in Vec::from_iter(long_ttls.doubted_dirs()) {
            while let Some(doubt) = long_ttls.first_doubt(dir) {
                names.push((dir, doubt.name));
                long_ttls.expired(dir, now);
            }
        }
        names
    }

    #[test]
    fn a_recall_doubts_the_names_of_its_file_or_the_missing_names_of_its_directory() {
        let mut long_ttls = LongTtls::default();
        let now = crate::runtime::now();
        let given =
            [(2, "a", Some(7)), (3, "link", Some(7)), (2, "b", Some(8)), (2, "no", None), (3, "no", None)];
        assert!(given.into_iter().all(|(dir, text, file)| long_ttls.give(name(dir, text), file, now)));
        assert!(long_ttls.give_attrs(7, now).is_some());
        long_ttls.end_lease(7, now);
        assert_eq!(long_ttls.take_voided(), [7, 2, 3]);
        assert!(!long_ttls.give(name(2, "c"), Some(9), now + RESTLESS), "it has a doubt");
        assert_eq!(expire(&mut long_ttls, now), [name(2, "a"), name(3, "link")]);
        long_ttls.end_lease(2, now);
        assert_eq!(expire(&mut long_ttls, now), [name(2, "no")]);
        assert!(!long_ttls.give(name(2, "c"), Some(9), now) && long_ttls.has_names(2));
        long_ttls.doubt_all();
        assert_eq!(expire(&mut long_ttls, now), [name(2, "b"), name(3, "no")]);
        assert_eq!(long_ttls.len(), 0);
    }

    #[test]
    fn a_rename_carries_the_long_life_and_the_doubt_to_the_new_name() {
        let mut long_ttls = LongTtls::default();
        let now = crate::runtime::now();
        assert!(long_ttls.give(name(2, "a"), Some(7), now) && long_ttls.give(name(3, "b"), None, now));
        long_ttls.rename(&[name(2, "a"), name(3, "b")], [Some(7), None], false);
        assert!(!long_ttls.has_names(2));
        long_ttls.end_lease(7, now);
        long_ttls.rename(&[name(3, "b"), name(4, "c")], [Some(7), None], false);
        assert_eq!(expire(&mut long_ttls, now), [name(3, "b"), name(4, "c")]);
    }

    #[test]
    fn attributes_end_with_their_name_and_stay_short_between_opens() {
        let mut long_ttls = LongTtls::default();
        let now = crate::runtime::now();
        assert_eq!(long_ttls.give_attrs(7, now), None);
        assert!(long_ttls.give(name(2, "a"), Some(7), now));
        assert_eq!(long_ttls.give_attrs(7, now + LIFE / 2), Some(LIFE / 2));
        long_ttls.opened(7);
        assert_eq!(long_ttls.take_voided(), [7]);
        assert_eq!([long_ttls.give_attrs(7, now), long_ttls.give_attrs(7, now)], [None, Some(LIFE)]);
    }

    #[test]
    fn a_full_table_gives_the_long_life_again_when_names_have_expired() {
        let mut long_ttls = LongTtls::default();
        let now = crate::runtime::now();
        let mut give =
            |dir: &u64| long_ttls.give(name(*dir, "a"), dir.is_multiple_of(2).then_some(*dir), now);
        assert_eq!((2..).take_while(&mut give).count(), NAMES_MAX);
        long_ttls.sweep(now + LIFE);
        assert_eq!(long_ttls.len(), NAMES_MAX, "a caller may have woken late");
        long_ttls.sweep(now + KEPT);
        assert!(long_ttls.files.is_empty() && long_ttls.give(name(2, "a"), None, now + KEPT));
    }
}
