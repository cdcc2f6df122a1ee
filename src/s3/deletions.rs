//! Deletes objects and versions. In a bucket with versions, a deletion without an id adds a marker.
//!
//! Holds: a deletion by id removes no other version, even if the kind of the bucket changes meanwhile.
//! Not here: locks. The cluster enforces them.

use crate::bucket::{Bucket, Contest, Look, ValidKey, contested};
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Result};
use crate::types::object_versions::{Delete, Outcome, Refusal, SeenPath, VersionId, VersionsUpdate};
use crate::types::objects::{Expect, IMPLIED, Note, ObjectUpdate, flags_in};
use crate::types::{Unlink, Update};
use crate::{head, runtime};

/// What a deletion has done.
#[derive(Clone, Copy, Default)]
pub(crate) struct Deleted {
    /// The marker that was added, or the version that went. `None` in an ordinary bucket.
    pub(crate) version: Option<VersionId>,
    pub(crate) is_marker: bool,
}

impl Bucket {
    /// Deletes an object or a version if there is one. `bypass` is as in [`Delete`].
    pub(crate) async fn remove(
        &self,
        key: &ValidKey,
        version: Option<VersionId>,
        bypass: Option<&str>,
        conditions: &Conditions,
    ) -> Result<Deleted> {
        let decide = |look: &Look| expect(look, conditions).map(Some);
        Ok(self.delete(key, version, bypass, &[], decide, contested(conditions)).await?.unwrap_or_default())
    }

    /// Deletes an object or a version if `decide` gives a condition for that. `None` if nothing has changed.
    /// The look that `decide` gets has these `notes`.
    pub(crate) async fn delete(
        &self,
        key: &ValidKey,
        version: Option<VersionId>,
        bypass: Option<&str>,
        notes: &[Note],
        decide: impl Fn(&Look) -> Result<Option<Expect>>,
        contested: Code,
    ) -> Result<Option<Deleted>> {
        let deleted = Box::pin(self.delete_end(key, version, bypass, notes, decide, contested)).await?;
        // An ordinary removal reaches only so many directories. The next one would stay, and show as a key.
        let above = &key.names[..key.names.len().saturating_sub(Update::UNLINKS_MAX)];
        if deleted.is_some_and(|deleted| deleted.version.is_none()) && !above.is_empty() {
            let if_implied = |look: &Look| {
                let is_implied = flags_in(head::raw(&look.trail, Note::Implied)) & IMPLIED != 0;
                let dir = if is_implied && look.versioning.is_none() { look.end() } else { None };
                Ok(dir.map(|dir| Expect::Unchanged(dir.inode, dir.version)))
            };
            let above = ValidKey { names: above.to_vec(), is_dir: true };
            Box::pin(self.delete_end(&above, None, None, &[], if_implied, contested)).await?;
        }
        Ok(deleted)
    }

    /// As [`Bucket::delete`], for the names at the end of the key that one command takes.
    async fn delete_end(
        &self,
        key: &ValidKey,
        version: Option<VersionId>,
        bypass: Option<&str>,
        notes: &[Note],
        decide: impl Fn(&Look) -> Result<Option<Expect>>,
        contested: Code,
    ) -> Result<Option<Deleted>> {
        let mut contest = Contest::new(contested);
        loop {
            let look = self.look_at(key.clone(), version, notes, false).await?;
            let is_first = contest.lost == 0;
            if look.asked.is_some() && look.version.is_none() {
                return Ok(None);
            }
            let Some(expect) = decide(&look)? else { return Ok(None) };
            if look.versioning.is_some() {
                self.pin_etag(&look).await?;
                let bypass = bypass.map(str::to_owned);
                let seen = seen(&look, is_first);
                let delete = Delete {
                    key: look.object_key(),
                    version,
                    expect,
                    bypass,
                    now: runtime::wall_clock(),
                    seen,
                };
                match self.client.change_versions(VersionsUpdate::Delete(delete)).await {
                    Ok(Ok(Outcome::Deleted { version, is_marker })) => {
                        return Ok(Some(Deleted { version: Some(version), is_marker }));
                    }
                    Ok(Ok(_)) => return Ok(None),
                    Ok(Err(Refusal::NotVersioned)) => {}
                    Ok(Err(refusal)) => return Err(look.explain(refusal)),
                    Err(error) => self.require_outdated(&look, error).await?,
                }
            } else if look.existing().is_some() {
                match self.client.change_object(removal(&look, expect, is_first)).await {
                    Ok(()) => return Ok(Some(Deleted::default())),
                    Err(error) => self.require_outdated(&look, error).await?,
                }
            } else {
                return Ok(None);
            }
            contest.lose(&look).await?;
        }
    }
}

/// Checks the conditions of a deletion, and says on what they rest.
fn expect(look: &Look, conditions: &Conditions) -> Result<Expect> {
    Code::PreconditionFailed
        .unless(conditions.matches.is_none() || look.marker().is_none(), "a delete marker has no ETag")?;
    let of_path = look.expect(conditions)?;
    let by_id = if look.asked.is_some() && !conditions.are_none() { look.version.as_ref() } else { None };
    Ok(by_id.map_or(of_path, |version| Expect::Unchanged(version.attr.inode, version.attr.version)))
}

/// A noncurrent version goes without a change of any name, so its deletion disturbs no mount and no writer.
fn seen(look: &Look, is_first: bool) -> SeenPath {
    if is_first && look.version.as_ref().is_some_and(|version| version.replaced.is_some()) {
        return SeenPath::default();
    }
    SeenPath::new(&look.trail.steps, &look.key.names, look.heir, is_first)
}

/// The removal of an object from an ordinary bucket.
fn removal(look: &Look, expect: Expect, is_first: bool) -> ObjectUpdate {
    let (_, depth) = look.parent();
    let unless_last = is_first && depth > 0 && look.trail.steps[depth].size > 1;
    let unlink = |at: usize| Unlink {
        parent: look.trail.steps[at].inode,
        name: look.key.names[at].clone(),
        dir: at < depth || look.key.is_dir,
    };
    let names =
        (0..=depth).rev().take(if unless_last { 1 } else { Update::UNLINKS_MAX }).map(unlink).collect();
    ObjectUpdate::Remove { names, expect, unless_last }
}
