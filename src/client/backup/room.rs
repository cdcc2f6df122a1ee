//! What the quotas leave for the temporary files of a receive or a rollback.

use crate::connection::unexpected;
use crate::types::InodeId;
use crate::types::space::{Account, SpaceAnswer, SpaceQuery};
use crate::{Client, ClientError};

/// [`u64::MAX`] stands for no limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct TargetRoom {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
    /// More bytes do not fit, even in place of all present ones.
    pub(super) capacity: u64,
}

impl TargetRoom {
    /// The room in the quotas of `dir` and of the directories above it.
    pub(super) async fn below(client: &Client, dir: InodeId) -> Result<Self, ClientError> {
        let answer = client.ask_space(SpaceQuery::Room(dir)).await?;
        let SpaceAnswer::Room(room) = answer else { return Err(unexpected(&answer)) };
        let [(used, bytes), (_, inodes)] = [room.bytes, room.inodes].map(|of| of.unwrap_or((0, u64::MAX)));
        Ok(Self { bytes, inodes, capacity: used.saturating_add(bytes) })
    }

    /// The room for what the caller makes in `dir`. A quota that the caller may not see counts as full.
    pub(super) async fn of_caller(client: &Client, dir: InodeId) -> Result<Self, ClientError> {
        let mut room = Self::below(client, dir).await?;
        let caller = client.cred();
        let answer = client.ask_space(SpaceQuery::Payer(dir)).await?;
        let SpaceAnswer::Payer(payer) = answer else { return Err(unexpected(&answer)) };
        let Some(((_, gid), mode)) = payer.and_then(|(payer, mode)| Some((payer.owner?, mode))) else {
            return Ok(room);
        };
        let gid = if mode & 0o2000 == 0 { caller.gid } else { gid };
        for account in [Account::User(caller.uid), Account::Group(gid)] {
            let quota = match client.quota(account).await {
                Err(error) if is_refusal(&error) => return Ok(Self { bytes: 0, inodes: 0, ..room }),
                quota => quota?,
            };
            let limit = quota.limit;
            let usage = quota.usage.unwrap_or_default();
            let free = |max: Option<u64>, used| max.map_or(u64::MAX, |max| max.saturating_sub(used));
            room.bytes = room.bytes.min(free(limit.bytes, usage.used));
            room.inodes = room.inodes.min(free(limit.inodes, usage.inodes()));
            // Files may pass to another group, and those of root to another user.
            if matches!(account, Account::User(1..)) {
                room.capacity = room.capacity.min(limit.bytes.unwrap_or(u64::MAX).max(usage.used));
            }
        }
        Ok(room)
    }

    pub(super) const fn is_unlimited(self) -> bool {
        self.bytes == u64::MAX && self.inodes == u64::MAX
    }
}

pub(super) fn is_refusal(error: &ClientError) -> bool {
    error.fs().is_some() || error.is_about_key() || error.is_refusal()
}
