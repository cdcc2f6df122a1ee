//! Carries out a plan, or only reports it for `--dry-run`.
//!
//! Holds: directories are made before their contents, and get their attributes last. A name that fails does
//! not stop the others. Nothing is deleted if the survey has gaps, and no file but the one that it has seen.
//! Deletions wait until all is copied, so that a renamed file stays under at least one name.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::io;

use indicatif::ProgressBar;

use super::super::CopyBars;
use super::super::attributes::Kept;
use super::super::name_conflicts::{check_named, refusal};
use super::job::{Copier, CopyJob, Need, Pair, Stored, Twin};
use super::leftovers;
use super::plan::{BottomUp, CopyPlan, Spared, bottom_up};
use super::report::CopyChange;
use super::side::{CopyRoute, FileId, Side, Stat};
use super::spool::{Spool, each, failed, group};
use crate::cli::{progress, text};
use crate::client::ClientError;
use crate::runtime;
use crate::types::FileKind;
use crate::types::sorter::{Sorted, Storable};

struct Work<'a, C> {
    job: &'a CopyJob<'a, C>,
    plan: &'a CopyPlan,
    /// Nothing is changed below a directory that has failed: it may be open to more users than its source.
    failed_dirs: RefCell<HashSet<CopyRoute>>,
    /// True if a file could not be copied.
    lacks_file: Cell<bool>,
    /// The directories that are being filled: source and copy.
    begun: Spool<BottomUp, (Stat, Stat)>,
}

pub async fn carry_out(job: &CopyJob<'_, impl Copier>, plan: &CopyPlan) -> Result<(), ClientError> {
    let (failed_dirs, lacks_file, begun) = Default::default();
    let work = &Work { job, plan, failed_dirs, lacks_file, begun };
    work.begin_dirs().await?;
    if plan.has_gaps.get() {
        let mut staying = plan.in_the_way.take().await?;
        while let Some(((_, route), _)) = staying.pop().map_err(failed)? {
            plan.spare(&route, Spared::Unproven);
        }
    } else {
        work.make_way().await?;
    }
    work.copy_files().await?;
    job.report.note(job.copier.clean_up().await);
    if plan.has_gaps.get() {
        if job.flags.delete {
            text::complain("nothing is deleted, because not all names could be listed");
        }
    } else if !work.lacks_file.get() && work.failed_dirs.borrow().is_empty() {
        work.delete_all(&plan.extraneous).await?;
    } else if job.flags.delete {
        text::complain(
            "old names stay, because not all new ones were copied; if space is short, remove some of those \
             that --dry-run lists",
        );
    }
    let finish =
        async |route: &CopyRoute, (source, copy): (Stat, Stat)| work.mend(route, &source, &copy).await?;
    work.by_level(work.begun.take().await?, "directories", finish).await
}

impl<C: Copier> Work<'_, C> {
    fn is_barred(&self, route: &CopyRoute) -> bool {
        let dirs = self.failed_dirs.borrow();
        !dirs.is_empty()
            && std::iter::successors(route.parent(), CopyRoute::parent).any(|dir| dirs.contains(&dir))
    }

    fn note(&self, route: &CopyRoute, result: Result<(), ClientError>) {
        self.job.report.note(result.map_err(|error| error.at(self.job.copier.target().path(route))));
    }

    fn changed(&self, change: CopyChange, route: &CopyRoute) {
        self.job.report.changed(change, &self.job.copier.target().path(route));
    }

    /// Runs `step` on each name, and ends each level before the next.
    async fn by_level<L: Copy + Ord + Storable, V: Storable>(
        &self,
        mut names: Sorted<(L, CopyRoute), V>,
        what: &'static str,
        step: impl AsyncFn(&CopyRoute, V) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let bar = &progress::things(None, what);
        let step = &step;
        while let Some(&(level, _)) = names.peek() {
            let one = |((_, route), value)| async move {
                if !self.is_barred(&route) {
                    self.note(&route, Box::pin(step(&route, value)).await);
                }
                bar.inc(1);
                Ok(())
            };
            each(|| names.pop_if(|key| key.0 == level), one).await?;
        }
        Ok(())
    }

    async fn begin_dirs(&self) -> Result<(), ClientError> {
        let plan = self.plan;
        let mut dirs = plan.dirs.take().await?;
        let mut touched = plan.touched.take().await?;
        let bar = progress::things(None, "directories");
        while let Some(&(level, _)) = dirs.peek() {
            let next = || {
                let Some((key, pair)) = dirs.pop_if(|key| key.0 == level)? else { return Ok(None) };
                let mut is_touched = false;
                while let Some((other, ())) = touched.pop_if(|other| *other <= key)? {
                    is_touched = other == key;
                }
                bar.inc(1);
                Ok(Some((pair, is_touched)))
            };
            each(next, |(pair, is_touched)| self.begin_dir(pair, is_touched)).await?;
        }
        Ok(())
    }

    async fn begin_dir(&self, pair: Pair, is_touched: bool) -> Result<(), ClientError> {
        let route = &pair.route;
        if self.is_barred(route) {
            return Ok(());
        }
        if !self.job.flags.dry_run && (is_touched || pair.need != Need::Nothing) {
            match Box::pin(self.prepare_dir(&pair)).await {
                Ok(copy) => self.begun.push(bottom_up(route), (pair.source, copy)).await?,
                Err(error) => {
                    self.note(route, Err(error));
                    self.failed_dirs.borrow_mut().insert(pair.route);
                    return Ok(());
                }
            }
        }
        match pair.need {
            Need::Copy => self.changed(CopyChange::MakeDir, route),
            Need::Attributes => self.changed(CopyChange::Attributes, route),
            Need::Nothing | Need::Stamp => self.job.report.unchanged(),
        }
        Ok(())
    }

    /// Makes the copy of a directory, or prepares an existing one to be filled.
    async fn prepare_dir(&self, pair: &Pair) -> Result<Stat, ClientError> {
        let copier = self.job.copier;
        let route = &pair.route;
        let source = copier.source().attributes(route, &pair.source).await?;
        let mut is_taken = pair.old.is_some();
        // Another copy may make the directory at the same time.
        for _ in 0..3 {
            match if is_taken { copier.target().stat(route).await? } else { None } {
                Some(old) if old.is_dir() => {
                    let found = match copier.target().attributes(route, &old).await {
                        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
                        found => Some(found?),
                    };
                    let mode = self.job.keeper.mode_to_fill(&source, &old.basic, found.as_ref())?;
                    if mode != old.basic.mode {
                        copier.chmod_dir(route, &old, mode).await?;
                    }
                    return Ok(old);
                }
                Some(old) if route.is_root() => check_named(FileKind::Dir, old.basic.kind)?,
                Some(old) => copier.remove(route, &old).await?,
                None => {}
            }
            match copier.make_dir(route, &source).await {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => is_taken = true,
                made => return made,
            }
        }
        Err(refusal("another program keeps replacing it: copy it again"))
    }

    async fn mend(&self, route: &CopyRoute, source: &Stat, copy: &Stat) -> Result<Kept, ClientError> {
        let source = self.job.copier.source().attributes(route, source).await?;
        Box::pin(self.job.copier.mend(route, &source, copy)).await
    }

    /// Removes what must go before the files are copied.
    async fn make_way(&self) -> Result<(), ClientError> {
        let plan = self.plan;
        let copier = self.job.copier;
        let left = plan.leftovers.take().await?;
        if !self.job.flags.dry_run {
            let open = async |route: &CopyRoute, dir: Stat| {
                copier.chmod_dir(route, &dir, dir.basic.mode | 0o700).await
            };
            self.by_level(plan.protected.take().await?, "directories", open).await?;
            if left.peek().is_some() {
                runtime::sleep(leftovers::GRACE).await;
            }
        }
        let sweep = async |route: &CopyRoute, old: Stat| {
            if old.is_file() && copier.is_in_use(route).await {
                return Ok(());
            }
            match self.delete(route, &old, CopyChange::Leftover).await {
                // Another user's copy has left the file.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !self.job.flags.delete => {
                    Ok(())
                }
                deleted => deleted,
            }
        };
        self.by_level(left, "leftovers", sweep).await?;
        self.delete_all(&plan.in_the_way).await
    }

    async fn delete_all(&self, names: &Spool<BottomUp, Stat>) -> Result<(), ClientError> {
        let delete = async |route: &CopyRoute, old: Stat| self.delete(route, &old, CopyChange::Delete).await;
        self.by_level(names.take().await?, "names deleted", delete).await
    }

    /// Fails if `old` is a directory in which a name stays. Otherwise tells which settings go with it.
    async fn before_removal(&self, route: &CopyRoute, old: &Stat) -> Result<(), ClientError> {
        let target = self.job.copier.target();
        if !old.is_dir() {
            return Ok(());
        }
        if let Some((why, name)) = self.plan.blocker_of(route) {
            let name = target.path(&name);
            let reason = why.reason();
            return Err(refusal(format!(
                "the directory stays, because it contains {}: {reason}",
                name.display()
            )));
        }
        for setting in Box::pin(self.job.copier.settings(route, old)).await? {
            text::complain(&format!(
                "{}: deleting the directory ends its {setting}",
                target.path(route).display()
            ));
        }
        Ok(())
    }

    async fn delete(&self, route: &CopyRoute, old: &Stat, change: CopyChange) -> Result<(), ClientError> {
        let copier = self.job.copier;
        self.before_removal(route, old).await?;
        if !self.job.flags.dry_run {
            let Some(now) = copier.target().stat(route).await? else { return Ok(()) };
            if now.id != old.id {
                return Err(refusal("not deleted: it was replaced during the copy"));
            }
            match copier.remove(route, old).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                removed => removed?,
            }
        }
        self.changed(change, route);
        Ok(())
    }

    async fn copy_files(&self) -> Result<(), ClientError> {
        let plan = self.plan;
        let bars = &CopyBars::of(plan.file_count.get(), plan.copied_len.get());
        let mut files = plan.files.take().await?;
        let one = |(_, names)| async move {
            Box::pin(self.copy_file(names, &bars.bytes)).await;
            bars.files.inc(1);
            Ok(())
        };
        each(|| group(&mut files), one).await
    }

    /// Keeps or copies a file under the first of its names that works, and links the other names.
    async fn copy_file(&self, names: Vec<Pair>, bar: &ProgressBar) {
        let mut twin = None;
        let mut kept_copy = None;
        // The permissions that the first copy can have.
        let mut twin_mode = 0;
        for pair in names.iter().filter(|pair| !self.is_barred(&pair.route)) {
            let route = &pair.route;
            if pair.old.as_ref().is_some_and(|old| Some(old.id) == kept_copy) {
                self.job.report.unchanged();
                continue;
            }
            let old =
                pair.old.as_ref().filter(|old| self.job.keeper.is_bound(&pair.source.basic, &old.basic));
            let mode = pair.source.basic.mode & old.map_or(u32::MAX, |old| old.basic.mode);
            // A link to a more open copy would open this name.
            if twin.is_none() || twin_mode & !mode != 0 {
                twin = None;
                twin_mode = mode;
            }
            let step = async {
                if twin.is_none()
                    && let Some(id) = Box::pin(self.keep(pair)).await?
                {
                    twin = Some(Twin { route: route.clone(), id });
                    kept_copy = Some(id);
                    return Ok(Ok(()));
                }
                if let Some(old) = &pair.old {
                    self.before_removal(route, old).await?;
                }
                let stored = match self.job.flags.dry_run {
                    true => Stored { linkable: Some(pair.source.id), kept: Ok(()) },
                    false => Box::pin(self.job.copier.copy(pair, twin.as_ref(), bar)).await?,
                };
                let is_link = twin.is_some() && stored.linkable.is_some();
                let len = if pair.source.is_file() { pair.source.size } else { 0 };
                self.changed(if is_link { CopyChange::Link } else { CopyChange::Copy { len } }, route);
                twin = twin.take().or(stored.linkable.map(|id| Twin { route: route.clone(), id }));
                Ok(stored.kept)
            };
            let copied: Result<Kept, ClientError> = step.await;
            self.note(route, copied.inspect_err(|_| self.lacks_file.set(true)).flatten());
        }
    }

    /// Keeps the existing copy, if the survey has found it usable and both files are still as it saw them.
    async fn keep(&self, pair: &Pair) -> Result<Option<FileId>, ClientError> {
        let copier = self.job.copier;
        let Pair { route, source, need, .. } = pair;
        let Some(old) = pair.old.as_ref() else { return Ok(None) };
        if *need == Need::Copy {
            return Ok(None);
        }
        if !self.job.flags.dry_run {
            // The ctime of the copy also moves when this command replaces one of its other names.
            let contents = |stat: &Stat| (stat.id, stat.size, stat.basic.mtime);
            let copy = copier.target().stat(route).await?.filter(|now| contents(now) == contents(old));
            let is_as_listed = |now: Stat| contents(&now) == contents(source) && now.ctime == source.ctime;
            let is_as_listed = copier.source().stat(route).await?.is_some_and(is_as_listed);
            let Some(copy) = copy else { return Ok(None) };
            if !is_as_listed {
                return Ok(None);
            }
            if *need != Need::Nothing {
                self.note(route, self.mend(route, source, &copy).await?);
            }
        }
        match need {
            Need::Attributes => self.changed(CopyChange::Attributes, route),
            _ => self.job.report.unchanged(),
        }
        Ok(Some(old.id))
    }
}
