//! Makes one block durable with a quorum write.
//!
//! The client chooses a group of data servers, and stores the block on its members in parallel (`attempt`).
//! If too few of them confirm it, the client chooses another group.
//!
//! `file` and `delegations` call [`Transfers::upload`]. Holds: an upload returns a [`BlockRef`] only after a
//! [`Quorum`] of the group has confirmed that the block is durable.
//! An attempt with another group uses a new block id, so the copies of an abandoned attempt are garbage that
//! nobody reads; an attempt with the same group sends the same block again.
//! Not here: publishing the block.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::placement::{Demand, Quorum, choose, choose_by_load};
use crate::runtime::{self, Backoff, Instant};
use crate::types::sites::Sites;
use crate::types::{
    BLOCK_LEN_MAX, BlockId, BlockRef, Checksum, ClusterMap, FsError, GroupId, NodeId, StorageClass,
    Unreferenced,
};

use super::attempt::{GROUP_TIMEOUT, Shipment, UploadOutcome, UploadTarget, store};
use super::backlog::Queued;
use super::data_servers::Abandoned;
use super::link_share::LinkBounds;
use super::transfers::Transfers;
use super::waivers::note_stored;
use crate::connection::metadata::session::Session;
use crate::error::ClientError;

/// Pause after a failed attempt. If a server refuses connections, an attempt fails at once and never yields
/// to other tasks. Without the pause, such attempts would keep the writer's thread busy.
const FAILED_PAUSE: Backoff = Backoff::new(Duration::from_millis(5), NO_GROUP_PAUSE);
/// Pause when there is no group to choose.
const NO_GROUP_PAUSE: Duration = Duration::from_millis(100);
/// While an attempt is late, it asks this often whether a site goes on alone.
const SITES_PERIOD: Duration = Duration::from_secs(1);
/// The shortest window for whole blocks, for every three data servers: one travels while one is stored.
const WINDOW_MIN: u64 = 2 * BLOCK_LEN_MAX as u64;

/// The block id that was used with each group. Further attempts to store the same bytes reuse it. With new
/// ids, a server that accepted every attempt would keep one copy per attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockIds(Arc<Mutex<BTreeMap<GroupId, Attempted>>>);

/// A block that was sent. It is abandoned when its id is forgotten, unless an upload has returned it.
#[derive(Debug)]
struct Attempted {
    sent: Unreferenced,
    abandoned: Option<Arc<Abandoned>>,
}

impl Drop for Attempted {
    fn drop(&mut self) {
        if let Some(abandoned) = &self.abandoned {
            abandoned.blocks.lock().push(self.sent);
            abandoned.added.notify_one();
        }
    }
}

impl BlockIds {
    /// The block id for `group`. An id from an earlier session is replaced by a new one, because unpublished
    /// blocks are lost when their session ends.
    pub(super) fn id(&self, group: GroupId, session: &Session, abandoned: &Arc<Abandoned>) -> BlockId {
        let new = || Attempted {
            sent: Unreferenced { block: session.next_block(), group },
            abandoned: Some(abandoned.clone()),
        };
        let mut ids = self.0.lock();
        let attempted = ids.entry(group).or_insert_with(new);
        if attempted.sent.block.session != session.id() {
            attempted.abandoned = None;
            *attempted = new();
        }
        attempted.sent.block
    }

    /// Notes that the block in `group` is durable, and may be published.
    pub(super) fn keep(&self, group: GroupId) {
        if let Some(attempted) = self.0.lock().get_mut(&group) {
            attempted.abandoned = None;
        }
    }
}

/// The pause before the next attempt. There is no pause after the first failure, because the next attempt
/// will most likely succeed in another group.
fn pause_after(failed_count: u32) -> Duration {
    failed_count.checked_sub(1).map_or(Duration::ZERO, |count| FAILED_PAUSE.nth(count))
}

impl Transfers {
    /// True if lack of space is the only obstacle: some group accepts blocks, but no group has room for `len`
    /// bytes. The servers in `full` count as full, whatever the map says.
    fn is_full(&self, map: &ClusterMap, demand: Demand, len: u64, full: &[NodeId]) -> bool {
        let sites = self.connection.sites();
        let takes = |len, full: &[NodeId]| choose(map, sites.as_deref(), demand, len, 0, full).is_some();
        !takes(len, full) && takes(0, &[]) && self.diskless_site(map).is_none()
    }

    /// Names a required site without a working disk, if the other site has one and will go on alone.
    fn diskless_site(&self, map: &ClusterMap) -> Option<String> {
        let sites = self.connection.sites()?;
        let has_disk = |site| {
            Quorum::candidates(map, StorageClass::DEFAULT)
                .any(|server| sites.site_of(server.node) == Some(site))
        };
        let mut diskless = sites.required().iter().filter(|site| !has_disk(**site));
        let name = sites.name(*diskless.find(|site| has_disk(site.other()) && sites.has_all(site.other()))?);
        Some(format!("writes need site {name}, where no disk works: see `pohmelfs status`"))
    }

    /// Makes `bytes` (from 1 byte to a full block) durable as a new block. `ids` holds the block ids of
    /// earlier attempts with the same bytes.
    ///
    /// # Errors
    /// ENOSPC if groups accept blocks but none has room for this block. [`ClientError::NotDurable`] if no
    /// group stores the block in time; the upload waits beyond `deadline` while bytes are still moving.
    /// [`ClientError::SessionExpired`] if the session has ended.
    pub(crate) async fn upload(
        &self,
        session: &Session,
        bytes: Bytes,
        ids: &BlockIds,
        deadline: Instant,
    ) -> Result<BlockRef, ClientError> {
        self.upload_in(session, bytes, ids, Demand::default(), None, deadline).await
    }

    /// Like [`Transfers::upload`], into a group that meets `demand`. The first attempt reports its progress
    /// to `unsent`.
    ///
    /// # Errors
    /// Those of [`Transfers::upload`]. If too few servers are usable (they are away or have just failed), an
    /// upload into the default class waits for them. An upload into another class fails, unless they may only
    /// be slow.
    pub(super) async fn upload_in(
        &self,
        session: &Session,
        bytes: Bytes,
        ids: &BlockIds,
        demand: Demand,
        mut unsent: Option<Queued>,
        mut deadline: Instant,
    ) -> Result<BlockRef, ClientError> {
        let class = demand.class;
        let began = runtime::now();
        let len = u32::try_from(bytes.len()).map_err(|_| ClientError::Protocol("block too long".into()))?;
        let checksum = Checksum::of(&bytes);
        let mut last = String::from("no group of data servers accepts blocks");
        let mut failed_count = 0;
        let mut ran_out = 0;
        let mut is_renewed = false;
        // `has_waited`: the last attempt has run out of time. `insists`: the next one may go to servers that
        // failed lately.
        let mut has_waited = false;
        let mut insists = class == StorageClass::DEFAULT;
        // Servers that have answered that they are full. The map may not show that yet: it has only the space
        // that each server last reported.
        let mut full: Vec<NodeId> = Vec::new();
        loop {
            session.require_live()?;
            self.connection.may_store(session, deadline).await?;
            if let Some(target) = self.target(demand, u64::from(len), &full, insists, failed_count == 0) {
                let id = ids.id(target.group, session, &self.data.abandoned);
                let block = BlockRef { id, group: target.group, len, checksum };
                let target = UploadTarget { ran_out, ..target };
                let shipment = Shipment::new(&target, block, bytes.clone(), &self.flows).await?;
                if let Some(unsent) = unsent.take() {
                    shipment.report_to(unsent);
                }
                let (attempt, sent) = self.store_in_turn(&target, &shipment, len, &mut deadline).await;
                has_waited = sent.elapsed() >= GROUP_TIMEOUT.min;
                insists = class == StorageClass::DEFAULT;
                ran_out += u32::from(has_waited);
                if target.is_met(&attempt, &[]) && self.accept(block, &target, &attempt.stored).await {
                    self.connection.uplink.carried(shipment.sent_len(), sent.elapsed(), runtime::now());
                    self.uploads.moved(len);
                    ids.keep(block.group);
                    note_stored(session, target.sites.as_deref(), block, &attempt.stored);
                    return Ok(block);
                }
                last = attempt.last_error.unwrap_or(last);
                // A slow transfer has broken off and used up the time, so renew the deadline for another
                // attempt. Renew the deadline only once, so that the call fails if the link breaks during
                // every attempt.
                if attempt.is_slow && !is_renewed {
                    is_renewed = true;
                    deadline = deadline.max(self.connection.deadline());
                }
                // Some servers were full. Fetch a new map before failing with ENOSPC: other servers may have
                // gained room that the old map does not show.
                if !attempt.full.is_empty() {
                    full.extend(attempt.full);
                    let map =
                        self.connection.fetch_room(deadline).await.unwrap_or_else(|_| self.connection.map());
                    if self.is_full(&map, demand, u64::from(len), &full) {
                        return Err(FsError::NoSpace.into());
                    }
                }
                logs::debug!(block = %id, group = target.group.0, reason = %last, "a group did not store the block: trying another group");
                self.pause_after(&target, failed_count).await;
                failed_count += 1;
            } else if runtime::now() < deadline {
                // A writer may fill its buffers during an outage.
                unsent = None;
                // Silent servers that a newer map still shows as up may have slow disks. They get a longer
                // wait, if that leaves the caller as much time for another class.
                insists |= has_waited && runtime::now() + 2 * GROUP_TIMEOUT.nth(ran_out) < deadline;
                // A newer map may also show servers that are back.
                match self.connection.fetch_room(deadline).await {
                    // Servers are up but have no room: waiting would not help.
                    Ok(map) if self.is_full(&map, demand, u64::from(len), &full) => {
                        return Err(FsError::NoSpace.into());
                    }
                    Ok(_) if self.target(demand, u64::from(len), &full, insists, false).is_some() => continue,
                    Ok(_) if class != StorageClass::DEFAULT => {
                        let last = format!("too few data servers are up for the class {class}: {last}");
                        return Err(ClientError::NotDurable { after: began.elapsed(), last });
                    }
                    Ok(map) => {
                        last = self.silent_site(&map).or_else(|| self.diskless_site(&map)).unwrap_or(last)
                    }
                    Err(error) => last = error.to_string(),
                }
                runtime::sleep(NO_GROUP_PAUSE).await;
            }
            if runtime::now() >= deadline {
                return Err(ClientError::NotDurable { after: began.elapsed(), last });
            }
        }
    }

    /// Makes an attempt to store a block of `len` bytes, and also returns when it began. A wait for the turn
    /// on the link moves the `deadline`.
    async fn store_in_turn(
        &self,
        target: &UploadTarget,
        shipment: &Shipment<'_>,
        len: u32,
        deadline: &mut Instant,
    ) -> (UploadOutcome, Instant) {
        let bounds =
            || LinkBounds { horizon: self.horizon(), window_min: WINDOW_MIN * self.triples() as u64 };
        let shared = shipment.is_long_and_whole().then(|| self.outbound.begin(bounds));
        let queued = runtime::now();
        let _turn = match &shared {
            Some(shared) => shared.turn(len, || self.data.is_moving()).await,
            None => None,
        };
        let sent = runtime::now();
        *deadline += sent - queued;
        let attempt = self.store_while_required(target, shipment, *deadline).await;
        if let Some(shared) = &shared
            && !attempt.stored.is_empty()
        {
            shared.moved(len);
        }
        (attempt, sent)
    }

    async fn pause_after(&self, failed: &UploadTarget, failed_count: u32) {
        if failed.sites.is_some() {
            // Every group fails while a site is lost, and only a new map ends that.
            self.connection.map_wanted.notify_one();
        }
        runtime::sleep(pause_after(failed_count)).await;
    }

    /// Names a required site in which no data server takes blocks.
    fn silent_site(&self, map: &ClusterMap) -> Option<String> {
        let sites = self.connection.sites()?;
        let is_up =
            |site| map.data.values().any(|n| n.state.takes_blocks() && sites.site_of(n.node) == Some(site));
        let name = sites.name(*sites.required().iter().find(|site| !is_up(**site))?);
        Some(format!("writes need site {name}, where no data server is up: see `pohmelfs cluster sites`"))
    }

    /// As [`store`], but gives up as soon as the cluster goes on without a site that the attempt waits for.
    pub(super) async fn store_while_required(
        &self,
        target: &UploadTarget,
        shipment: &Shipment<'_>,
        deadline: Instant,
    ) -> UploadOutcome {
        // A dropped attempt counts as one that has failed.
        tokio::select! {
            biased;
            attempt = store(target, shipment, deadline) => attempt,
            () = self.site_lost(target.sites.as_deref()) => UploadOutcome::default(),
        }
    }

    async fn site_lost(&self, known: Option<&Sites>) {
        let Some(known) = known else { return std::future::pending().await };
        let mut changes = self.connection.sites.subscribe();
        while self.connection.sites().and_then(|now| now.only()).is_none_or(|only| known.only() == Some(only))
        {
            if runtime::timeout(SITES_PERIOD, changes.changed()).await.is_err() {
                self.connection.map_wanted.notify_one();
            }
        }
    }

    /// Chooses a group and the members to send the block to. Servers that failed lately are chosen only if
    /// there are no others and the caller `insists`; servers in `full`, which have just refused this block,
    /// are never chosen. Only the first attempt follows the load: a server that refuses all looks idle.
    fn target(
        &self,
        demand: Demand,
        len: u64,
        full: &[NodeId],
        insists: bool,
        is_first: bool,
    ) -> Option<UploadTarget> {
        let (map, sites) = self.connection.map_and_sites();
        let mut avoided = self.data.avoided();
        avoided.extend(full);
        let seed = runtime::random_u64();
        let load = |node| if is_first { self.flows.load(node) } else { 0 };
        let (choice, avoid): (_, &[NodeId]) =
            match choose_by_load(&map, sites.as_deref(), demand, len, seed, &avoided, load) {
                Some(choice) => (choice, &avoided),
                None if !insists => return None,
                None => (choose(&map, sites.as_deref(), demand, len, seed, full)?, &[]),
            };
        // The leavers of a coded group get no shard.
        let count = demand.class.code().map_or(usize::MAX, |_| map.width(demand.class));
        let usable = map
            .members(choice.group.group)
            .take(count)
            .filter(|n| !sites.as_ref().is_some_and(|sites| sites.is_absent(n.node)))
            .filter(|n| n.state.takes_blocks() && n.capacity.free >= len && !full.contains(&n.node));
        let (spare, servers): (Vec<_>, Vec<_>) =
            usable.map(|n| self.data.get(&map, n)).partition(|server| avoid.contains(&server.node));
        let lag = servers.iter().map(|server| server.lag(&self.connection)).max().unwrap_or_default();
        let group = choice.group.group;
        let quorum = Quorum::of(&map, demand.class, demand.durable_min(&map));
        let own_site = self.connection.own_site();
        Some(UploadTarget {
            map,
            sites,
            own_site,
            quorum,
            group,
            servers,
            spare,
            lag,
            ran_out: 0,
            may_chunk: is_first,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fake, Fault};
    use crate::{OpenOptions, PutOptions};

    /// If all data servers are full, a write fails with ENOSPC at once although the client's map still shows
    /// room. Once there is room again, writes succeed at once.
    #[tokio::test]
    async fn a_full_cluster_fails_writes_until_there_is_room_again() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client().await;
        let put = async || client.put(&[7; 100_000][..], "/f", PutOptions::default()).await;
        put().await.unwrap();
        fake.set_free(1 << 10);
        fake.data.values().for_each(|d| d.set(Fault::Full));
        for _ in 0..2 {
            assert_eq!(put().await.unwrap_err().fs(), Some(FsError::NoSpace));
        }
        fake.set_free(1 << 40);
        fake.data.values().for_each(|d| d.set(Fault::None));
        put().await.unwrap();
    }

    /// If a data server says that it is full, the client believes the server and not the map. The free space
    /// that the map shows may be spread over several directories, each too full for a block.
    #[tokio::test]
    async fn a_server_that_says_it_is_full_is_believed() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client().await;
        let data = [7; 100_000];
        let put = async |path| client.put(&data[..], path, PutOptions::default()).await;
        fake.data[&NodeId(101)].set(Fault::Full);
        put("/one-is-full").await.unwrap();
        fake.data[&NodeId(102)].set(Fault::Full);
        assert_eq!(put("/two-are").await.unwrap_err().fs(), Some(FsError::NoSpace));
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_at(0, data.to_vec().into()).await.unwrap();
        assert_eq!(file.flush().await.unwrap_err().fs(), Some(FsError::NoSpace));

        // Once the servers have room again, the client reads from them and stores new blocks at once.
        let mut back = Vec::new();
        fake.data.values().for_each(|d| d.set(Fault::None));
        client.get("/one-is-full", &mut back).await.unwrap();
        assert!(back == data);
        file.close().await.unwrap();
    }

    /// The first wait for a group is shorter than these disks need.
    #[tokio::test]
    async fn a_block_is_stored_although_all_disks_are_slow() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client_within(Duration::from_secs(30)).await;
        fake.data.values().for_each(|server| server.set(Fault::Late(3000)));
        client.put(&[7; 10_000][..], "/f", PutOptions::default()).await.unwrap();
    }

    /// After failed attempts the client pauses. Without pauses a few writers would keep all threads of the
    /// process busy until their deadline while all data servers are down, and keep-alives would not run.
    #[test]
    fn attempts_that_fail_at_once_are_spaced() {
        assert_eq!(pause_after(0), Duration::ZERO);
        let pauses: Vec<_> = (1..100).map(pause_after).collect();
        assert!(pauses.is_sorted() && pauses[0] > Duration::ZERO, "{pauses:?}");
        assert_eq!(pauses.last(), Some(&NO_GROUP_PAUSE));
    }
}
