//! Gets and puts the lock configuration of a bucket, and the retention and the legal hold of a version.
//!
//! Not here: which user may change a lock, and how. The cluster decides that in the command that changes it.

use super::call::Call;
use crate::bucket::Look;
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Result};
use crate::protocol::lock;
use crate::protocol::response::Response;
use crate::runtime;
use crate::types::object_versions::{LockChange, Refusal, VersionsUpdate};

pub(super) async fn get_configuration(call: &Call<'_>) -> Result<Response> {
    let locked = call.bucket()?.own_look(&[]).await?.versioning.filter(|versioning| versioning.has_lock);
    let none = || Code::ObjectLockConfigurationNotFoundError.because("the bucket has no object lock");
    Ok(Response::xml(&mut lock::configuration(locked.ok_or_else(none)?.default_retention)))
}

pub(super) async fn put_configuration(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let look = call.bucket()?.own_look(&[]).await?;
    call.require_owner(look.bucket())?;
    let default = lock::default_in(&call.document(body, lock::CONFIGURATION).await?)?;
    look.versioning.ok_or(Refusal::LockNeedsVersioning)?;
    let update =
        if call.keeps_locks { VersionsUpdate::StrengthenLock } else { VersionsUpdate::ConfigureLock };
    call.client.change_versions(update(look.bucket().inode, default)).await??;
    Ok(Response::empty(200))
}

/// GetObjectRetention and GetObjectLegalHold.
pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let look = lockable(call).await?;
    let found = look.lock();
    let document = if call.request.param("retention").is_some() {
        found.retention.map(lock::retention_document)
    } else {
        found.hold.map(lock::hold_document)
    };
    let none = || Code::NoSuchObjectLockConfiguration.because("the version has no lock of this kind");
    Ok(look.with_version(Response::xml(&mut document.ok_or_else(none)?)))
}

/// PutObjectRetention and PutObjectLegalHold.
pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let change = if call.request.param("retention").is_some() {
        let retention = lock::retention_in(&call.document(body, lock::RETENTION).await?)?;
        lock::require_future(retention)?;
        LockChange::Retention { retention, bypass: call.bypass()? }
    } else {
        LockChange::Hold(lock::hold_in(&call.document(body, lock::HOLD).await?)?)
    };
    let look = lockable(call).await?;
    if call.keeps_locks && change == LockChange::Hold(false) {
        if look.lock().hold == Some(true) {
            call.admit_weakening("lift a legal hold")?;
        }
        // The update would lift a hold that was set after the look.
        return Ok(Response::empty(200));
    }
    let key = look.object_key();
    let version = call.version()?;
    let update = VersionsUpdate::Lock { key, version, change, now: runtime::wall_clock() };
    call.client.change_versions(update).await?.map_err(|refusal| look.explain(refusal))?;
    Ok(Response::empty(200))
}

/// Looks at the version of the request, which must be an object in a bucket with lock.
async fn lockable(call: &Call<'_>) -> Result<Look> {
    let look = call.look(&[], false).await?;
    look.require_lock()?;
    if look.marker().is_some() && look.asked.is_none() {
        return Err(Refusal::IsMarker.into());
    }
    look.object()?;
    Ok(look)
}
