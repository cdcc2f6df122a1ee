//! The files that clients write to, each with a log of all its writes and reads. Some files are only appended
//! to; in others, clients write at offsets of their choice.
//!
//! `workload` writes and reads them; at the end, each file is read once more through every metadata server.
//! Holds: a read needs a single request for extents, because a file has few records.
//! Not here: names. These files are created first, and never renamed or removed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pohmelfs_base::types::{INLINE_LEN_MAX, InodeId};
use pohmelfs_client::{Client, ClientError, OpenOptions, Reader};
use rand::RngExt;
use rand::rngs::StdRng;

use super::Clock;
use super::contents::{FileLog, check_appends};
use super::history::Moment;
use super::overwrites::check_overwrites;
use super::records::{RecordId, record};

/// Length of a read: more than any file has.
const READ_LEN: usize = 64 << 20;
/// A file that is written at offsets has this many ranges of `PLACE_LEN` bytes. Each record starts in one of
/// them.
const PLACES: u64 = 6;
const PLACE_LEN: u64 = 8_000;
/// How long a writer that holds a claim leaves its record unpublished, unless another client needs the
/// record.
const UNPUBLISHED: Duration = Duration::from_millis(400);
/// Lengths of records: inline, one sector, several sectors.
const LENS: [usize; 4] = [40, 3_000, 9_000, 150_000];

/// One file, with its log.
#[derive(Clone)]
pub struct Written {
    pub name: &'static str,
    inode: Arc<Mutex<Option<InodeId>>>,
    log: Arc<Mutex<FileLog>>,
    appends: bool,
}

/// All files that clients write to.
#[derive(Clone)]
pub struct Files(Vec<Written>);

impl Default for Files {
    fn default() -> Self {
        Self::new()
    }
}

impl Files {
    pub fn new() -> Self {
        let file = |name, appends| Written { name, inode: Arc::default(), log: Arc::default(), appends };
        Self(vec![file("appended-1", true), file("appended-2", true), file("written", false)])
    }

    pub fn all(&self) -> &[Written] {
        &self.0
    }

    /// The broken promises that the reads have shown.
    pub fn broken(&self) -> Vec<String> {
        let lines = self.0.iter().flat_map(|file| {
            let log = file.log.lock();
            let lines = if file.appends { check_appends(&log) } else { check_overwrites(&log) };
            lines.into_iter().map(|line| format!("file {}: {line}", file.name)).collect::<Vec<_>>()
        });
        lines.collect()
    }

    /// Returns the number of writes and the number of reads, over all files.
    pub fn counts(&self) -> (usize, usize) {
        self.0.iter().fold((0, 0), |(puts, gots), file| {
            let log = file.log.lock();
            (puts + log.puts().len(), gots + log.gots().len())
        })
    }
}

impl Written {
    /// Sets the inode of the file. Call this after the file has been created.
    pub fn is(&self, inode: InodeId) {
        *self.inode.lock() = Some(inode);
    }

    /// Writes record `id` through `client`. If that fails, the record may be there or not. If `may_claim` is
    /// true, some records are written as a mount writes them: under a claim, and published later.
    pub async fn write(
        &self,
        client: &Client,
        clock: &Clock,
        id: RecordId,
        may_claim: bool,
        dice: &mut StdRng,
    ) {
        let Some(inode) = *self.inode.lock() else { return };
        let (len, offset) = if self.appends {
            (LENS[dice.random_range(0..LENS.len())], None)
        } else {
            let place = dice.random_range(0..PLACES) * PLACE_LEN;
            (dice.random_range(100..12_000), Some(place + dice.random_range(0..PLACE_LEN)))
        };
        let put = self.log.lock().put(id, len, offset, clock.now());
        let bytes = record(id, len).into();
        let now = || self.log.lock().moment(clock.now());
        let visible_from = match offset {
            // Only inline records are written under a claim. Longer ones need data servers, and a writer
            // gives up its claim while the data servers are unreachable.
            Some(offset) if may_claim && len <= INLINE_LEN_MAX => {
                put_claimed(client, now, inode, offset, bytes).await
            }
            _ => put_record(client, inode, offset, bytes).await.map(|()| now()),
        };
        if let Ok(at) = visible_from {
            self.log.lock().put_done_at(put, at);
        }
    }

    /// A client reads the whole file.
    pub async fn read(&self, client: &Client, clock: &Clock, reader: u32) -> Result<(), ClientError> {
        let Some(inode) = *self.inode.lock() else { return Ok(()) };
        let reading = self.log.lock().get(reader, 0, READ_LEN, clock.now());
        let file = client.open_inode(inode, OpenOptions::reading()).await?;
        // Two reads in order start the read-ahead, whose fetches the judged read then shares.
        let ahead = Reader::new(file.clone());
        if reader % 2 == 1 {
            for offset in [0, 100] {
                Box::pin(ahead.read(offset, 100)).await?;
            }
        }
        let bytes = file.read_at(0, READ_LEN).await?;
        self.log.lock().get_done(reading, clock.now(), bytes.to_vec());
        file.close().await
    }
}

/// Writes a record under a claim, and publishes it only after a pause. Returns the moment from which every
/// read by another client must show the record.
async fn put_claimed(
    client: &Client,
    now: impl Fn() -> Moment,
    inode: InodeId,
    offset: u64,
    bytes: Bytes,
) -> Result<Moment, ClientError> {
    let file = client.open_inode(inode, OpenOptions { create: false, ..OpenOptions::writing() }).await?;
    let session = client.session_id();
    file.write_coherently(client.cred(), offset, bytes).await?;
    let claimed_at = (client.claim_use().held > 0).then(&now);
    pohmelfs_transport::runtime::sleep(UNPUBLISHED).await;
    file.close().await?;
    // A claim ends with its session. If the session has ended, others see the record only after the close.
    let claimed_at = if client.session_id() == session { claimed_at } else { None };
    Ok(claimed_at.unwrap_or_else(now))
}

async fn put_record(
    client: &Client,
    inode: InodeId,
    offset: Option<u64>,
    bytes: Bytes,
) -> Result<(), ClientError> {
    let file = client.open_inode(inode, OpenOptions { create: false, ..OpenOptions::writing() }).await?;
    match offset {
        None => {
            file.append(bytes).await?;
        }
        Some(offset) => {
            file.write_at(offset, bytes).await?;
            file.sync().await?;
        }
    }
    file.close().await
}
