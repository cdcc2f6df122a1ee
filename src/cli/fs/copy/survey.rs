//! Lists source and target level by level, and plans the changes.
//!
//! Holds: nothing is changed here. Each existing copy is kept for at most one file of the source, and each
//! such file keeps at most one copy, so hard links end up as in the source.

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};

use super::super::name_conflicts::{check_named, refusal};
use super::job::{Copier, CopyJob, Need, Pair};
use super::plan::{CopyPlan, Spared, bottom_up, top_down};
use super::side::{CopyRoute, FileId, Side, Stat};
use super::spool::{Spool, each, failed, group};
use super::{leftovers, up_to_date};
use crate::cli::{progress, text};
use crate::client::ClientError;
use crate::types::{InodeId, Name};

/// The entries of this many directories are sorted together. Those of usual ones need no temporary file.
const BATCH_LEN: usize = 64;
/// Directories listed at the same time, on each side.
const DIRS_IN_FLIGHT: usize = 8;

/// A name that at least one side has.
#[derive(Serialize, Deserialize)]
struct Found {
    route: CopyRoute,
    source: Option<Stat>,
    old: Option<Stat>,
    /// The name lies on a filesystem that is mounted inside the target.
    is_foreign: bool,
    /// The name lies below a directory that another kind of file replaces.
    is_in_the_way: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Role {
    Source,
    Target,
}

/// The entries of a batch, by the index of their directory and their name in upper case.
type Entries = Spool<(usize, Bytes), Entry>;
type Entry = (Name, Role, Stat);

fn upper_case(name: &Name) -> Bytes {
    match std::str::from_utf8(name.as_bytes()) {
        Ok(text) => text.to_uppercase().into(),
        Err(_) => name.as_bytes().to_ascii_uppercase().into(),
    }
}

struct CopySurvey<'a, C> {
    job: &'a CopyJob<'a, C>,
    plan: CopyPlan,
    next_level: Spool<CopyRoute, Found>,
    /// Names whose copy has several names, by that copy.
    by_copy: Spool<FileId, Pair>,
    /// Names whose source has several names, by that source.
    by_source: Spool<FileId, Pair>,
    /// Inode number and ctime of the source's roots. A mount shows the same as the cluster.
    sources: HashSet<(InodeId, i64)>,
    /// For each root of the source, whether it has entries.
    is_filled: Vec<Cell<bool>>,
    bar: ProgressBar,
}

pub async fn survey(job: &CopyJob<'_, impl Copier>, roots: Vec<Stat>) -> Result<CopyPlan, ClientError> {
    let (plan, next_level, by_copy, by_source) = Default::default();
    let is_filled = vec![Cell::new(false); roots.len()];
    let bar = progress::things(None, "names found");
    let sources = roots.iter().map(|root| (root.id.inode, root.ctime.0)).collect();
    let survey = CopySurvey { job, plan, next_level, by_copy, by_source, sources, is_filled, bar };
    survey.plan.has_gaps.set(job.report.has_failures());
    let mut indexes = 0..job.copier.target().roots().len();
    each(|| Ok(indexes.next()), |index| survey.root(CopyRoute::of_root(index), roots.get(index).cloned()))
        .await?;
    let mut level = survey.next_level.take().await?;
    while level.peek().is_some() {
        let batch = std::iter::from_fn(|| level.pop().transpose()).take(BATCH_LEN);
        let batch: Result<Vec<_>, _> = batch.map(|popped| popped.map(|(_, dir)| dir)).collect();
        survey.look_into(&batch.map_err(failed)?).await?;
        if level.peek().is_none() {
            level = survey.next_level.take().await?;
        }
    }
    let mut copies = survey.by_copy.take().await?;
    each(|| group(&mut copies), |(_, names)| survey.assign_copy(names)).await?;
    let mut sources = survey.by_source.take().await?;
    each(|| group(&mut sources), |(_, names)| survey.plan_file(names)).await?;
    Ok(survey.plan)
}

impl<C: Copier> CopySurvey<'_, C> {
    /// Reports what cannot be listed. An outage ends the copy, because each name would wait for its timeout.
    fn gap(&self, error: ClientError) -> Result<(), ClientError> {
        if error.is_outage() {
            return Err(error);
        }
        self.plan.has_gaps.set(true);
        self.job.report.fail(error);
        Ok(())
    }

    async fn root(&self, route: CopyRoute, source: Option<Stat>) -> Result<(), ClientError> {
        let target = self.job.copier.target();
        let old = match target.stat(&route).await {
            Ok(old) => old,
            Err(error) => return self.gap(error),
        };
        match (&source, &old) {
            (Some(source), Some(old)) => {
                if let Err(error) = check_named(source.basic.kind, old.basic.kind) {
                    return self.gap(error.at(target.path(&route)));
                }
            }
            (Some(_), None) => {}
            (None, Some(old)) if !old.is_dir() => {
                return self.plan.leftovers.push(bottom_up(&route), old.clone()).await;
            }
            (None, _) => return Ok(()),
        }
        self.examine(Found { route, source, old, is_foreign: false, is_in_the_way: false }).await
    }

    async fn look_into(&self, dirs: &[Found]) -> Result<(), ClientError> {
        let copier = self.job.copier;
        let entries = &Entries::default();
        let list_both = |(index, dir)| async move {
            let sources = Box::pin(self.list(copier.source(), Role::Source, index, dir, entries));
            let copies = Box::pin(self.list(copier.target(), Role::Target, index, dir, entries));
            futures::future::try_join(sources, copies).await.map(drop)
        };
        stream::iter(dirs.iter().enumerate())
            .map(Ok)
            .try_for_each_concurrent(DIRS_IN_FLIGHT, list_both)
            .await?;
        let mut sorted = entries.take().await?;
        let pair_up = |((index, _), alike): ((usize, Bytes), Vec<Entry>)| self.pair_up(&dirs[index], alike);
        each(|| group(&mut sorted), pair_up).await
    }

    /// Examines entries of `dir` whose names differ at most in case. If the target ignores case, its entry is
    /// the copy of one of the source's spellings.
    async fn pair_up(&self, dir: &Found, alike: Vec<Entry>) -> Result<(), ClientError> {
        let mut sources = BTreeMap::<Name, Stat>::new();
        let mut olds = BTreeMap::<Name, Stat>::new();
        for (name, role, stat) in alike {
            let side = if role == Role::Source { &mut sources } else { &mut olds };
            side.insert(name, stat);
        }
        if let (1, Some((listed, old)), Some(name)) =
            (olds.len(), olds.first_key_value(), sources.keys().next())
            && !sources.contains_key(listed)
        {
            let route = dir.route.child(name.clone());
            let is_mount_point = old.is_mount_point;
            let alias = Box::pin(self.job.copier.alias(&route, listed)).await;
            if let Some(alias) = alias {
                olds = BTreeMap::from([(name.clone(), Stat { is_mount_point, ..alias })]);
            }
        }
        let is_in_the_way = dir.is_in_the_way || dir.source.as_ref().is_some_and(|new| !new.is_dir());
        while let Some(name) = sources.keys().next().or(olds.keys().next()).cloned() {
            let source = sources.remove(&name);
            let old = olds.remove(&name);
            let is_foreign = dir.is_foreign || old.as_ref().is_some_and(|old| old.is_mount_point);
            self.examine(Found { route: dir.route.child(name), source, old, is_foreign, is_in_the_way })
                .await?;
        }
        Ok(())
    }

    async fn list<S: Side>(
        &self,
        side: &S,
        role: Role,
        index: usize,
        dir: &Found,
        entries: &Entries,
    ) -> Result<(), ClientError> {
        let stat = if role == Role::Source { &dir.source } else { &dir.old };
        let Some(stat) = stat.as_ref().filter(|stat| stat.is_dir()) else { return Ok(()) };
        let gap = |error: ClientError| match (role, error.kind()) {
            (Role::Target, io::ErrorKind::NotFound) => Ok(()),
            // A directory may take files without showing its own.
            (Role::Target, io::ErrorKind::PermissionDenied) if !self.job.flags.delete => Ok(()),
            _ => self.gap(error),
        };
        let mut cursor = S::Cursor::default();
        loop {
            let page = match side.page(&dir.route, stat, &mut cursor).await {
                Ok(page) => page,
                Err(error) => return gap(error),
            };
            for entry in page.entries {
                match entry {
                    Ok((name, _)) if self.job.flags.exclude.contains(&name) => {
                        if !dir.source.as_ref().is_some_and(Stat::is_dir) {
                            self.plan.spare(&dir.route.child(name), Spared::Excluded);
                        }
                    }
                    Ok((name, stat)) => {
                        if role == Role::Source && name.as_bytes() != b"lost+found" {
                            self.is_filled[dir.route.root].set(true);
                            self.bar.inc(1);
                        }
                        entries.push((index, upper_case(&name)), (name, role, stat)).await?;
                    }
                    Err(error) => gap(error)?,
                }
            }
            if page.is_last {
                return Ok(());
            }
        }
    }

    async fn examine(&self, found: Found) -> Result<(), ClientError> {
        let is_source = |old: &Stat| old.is_dir() && self.sources.contains(&(old.id.inode, old.ctime.0));
        if self.job.flags.delete && found.old.as_ref().is_some_and(is_source) {
            let reason = "this is the source itself, so nothing was changed: name another target";
            return Err(refusal(reason).at(self.job.copier.target().path(&found.route)));
        }
        let Some(source) = found.source.clone() else { return self.extraneous(found).await };
        let mut pair = Pair { route: found.route.clone(), source, old: found.old.clone(), need: Need::Copy };
        if pair.source.is_dir() {
            pair.need = up_to_date::need(self.job, &pair, true).await?;
            if pair.need == Need::Copy {
                self.plan.touch_parent(&pair.route).await?;
            }
            self.plan.dirs.push(top_down(&pair.route), pair).await?;
            return self.next_level.push(found.route.clone(), found).await;
        }
        match &pair.old {
            Some(old) if old.is_dir() && self.job.flags.delete => self.empty(found, old).await?,
            // The directory gives way only if its listing is empty.
            Some(old) if old.is_dir() => self.next_level.push(found.route.clone(), found).await?,
            Some(_) if !self.job.flags.update => {}
            Some(old) if old.nlink > 1 => return self.by_copy.push(old.id, pair).await,
            _ => pair.need = up_to_date::need(self.job, &pair, true).await?,
        }
        self.judged(pair).await
    }

    /// Handles a name that only the target has.
    async fn extraneous(&self, found: Found) -> Result<(), ClientError> {
        let CopyJob { copier, flags, report, .. } = self.job;
        let plan = &self.plan;
        let route = &found.route;
        let Some(old) = found.old.clone() else { return Ok(()) };
        let Some(name) = route.names.last() else { return Ok(()) };
        let list = if !old.is_dir() && leftovers::is_temporary(C::TEMPORARY, name.as_bytes()) {
            &plan.leftovers
        } else if !flags.delete || plan.has_gaps.get() {
            if found.is_in_the_way {
                plan.spare(route, if flags.delete { Spared::Unproven } else { Spared::Unasked });
            }
            return Ok(());
        } else if copier.is_reserved(route, &old) {
            plan.spare(route, Spared::Reserved);
            text::complain(&format!(
                "{}: not deleted: the name is reserved",
                copier.target().path(route).display()
            ));
            return Ok(());
        } else if !self.is_filled[route.root].get() && !flags.allow_empty_source {
            let reason = "the source is empty, so nothing was changed: mount it, or add --allow-empty-source";
            return Err(refusal(reason).at(&copier.source().roots()[route.root]));
        } else if found.is_foreign {
            plan.spare(route, Spared::Foreign);
            let reason = "not deleted: it is on another filesystem; unmount that, or use --exclude";
            report.fail(refusal(reason).at(copier.target().path(route)));
            return Ok(());
        } else if found.is_in_the_way {
            &plan.in_the_way
        } else {
            &plan.extraneous
        };
        plan.touch_parent(route).await?;
        list.push(bottom_up(route), old.clone()).await?;
        if old.is_dir() { self.empty(found, &old).await } else { Ok(()) }
    }

    /// Plans to delete the entries of the directory `old`.
    async fn empty(&self, found: Found, old: &Stat) -> Result<(), ClientError> {
        if old.basic.mode & 0o700 != 0o700 && old.basic.uid == self.job.keeper.uid && !found.is_foreign {
            self.plan.protected.push(top_down(&found.route), old.clone()).await?;
        }
        self.next_level.push(found.route.clone(), found).await
    }

    /// Leaves a copy with these names to the first source that can use it.
    async fn assign_copy(&self, mut names: Vec<Pair>) -> Result<(), ClientError> {
        names.sort_by_key(|pair| pair.source.id);
        for twins in names.chunk_by_mut(|a, b| a.source.nlink > 1 && a.source.id == b.source.id) {
            let has_all_names = twins[0].old.as_ref().is_some_and(|old| old.nlink == twins.len() as u64);
            let need = up_to_date::need(self.job, &twins[0], has_all_names).await?;
            if need != Need::Copy {
                twins.iter_mut().for_each(|pair| pair.need = need);
                break;
            }
        }
        for pair in names {
            self.judged(pair).await?;
        }
        Ok(())
    }

    async fn judged(&self, pair: Pair) -> Result<(), ClientError> {
        match pair.source.nlink {
            2.. => self.by_source.push(pair.source.id, pair).await,
            _ => self.plan_file(vec![pair]).await,
        }
    }

    /// Takes all names of one file of the source.
    async fn plan_file(&self, mut names: Vec<Pair>) -> Result<(), ClientError> {
        names.sort_by(|a, b| (a.need, &a.route).cmp(&(b.need, &b.route)));
        let copy = |pair: &Pair| pair.old.as_ref().map(|old| old.id);
        if names.iter().all(|pair| pair.need == Need::Nothing && copy(pair) == copy(&names[0])) {
            names.iter().for_each(|_| self.job.report.unchanged());
            return Ok(());
        }
        self.plan.add_file(names).await
    }
}
