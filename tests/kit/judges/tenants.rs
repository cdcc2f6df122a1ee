//! Two clients that write back fill one quota, remove files and bring them back, while faults strike.
//!
//! The rules: no quota refuses a removal. As long as the sessions live, the quota is never exceeded, a write
//! that has returned is not refused later, and a removed file comes back from the trash with its bytes.

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::space::{Account, Limit};
use pohmelfs_base::types::{FallocateMode, FileKind, FsError, InodeId, MakeNode, Name, NodeAddress};
use pohmelfs_client::{Client, ClientError, RestoreOptions};
use pohmelfs_transport::runtime;

use super::workload;
use crate::content_of;

const BYTES_MAX: u64 = 8 << 20;
const FILE_LEN: usize = 9_000;
/// Shorter than many jumps of clocks, and much longer than the pause before a restore.
const KEEP: Duration = Duration::from_secs(200);
const PAUSE: Duration = Duration::from_millis(60);

/// Works in a new directory `top` for about `span`, and returns the rules that were broken.
pub async fn run(addresses: Vec<NodeAddress>, top: String, span: Duration) -> Vec<String> {
    let admin = workload::connect("landlord", &addresses).await;
    let until = runtime::now() + span;
    let account = loop {
        match Box::pin(prepare(&admin, &top)).await {
            Ok(account) => break account,
            Err(_) => runtime::sleep(PAUSE).await,
        }
    };
    let tenant = |number| Box::pin(live(&addresses, format!("{top}/{number}"), account, until));
    let (one, two) = tokio::join!(tenant(0), tenant(1));
    // Reservations end with their session, and a log that is sent again then may exceed the quota.
    let mut broken =
        if one.has_lived && two.has_lived { [one.doubtful, two.doubtful].concat() } else { Vec::new() };
    broken.extend([one.broken, two.broken].concat());
    println!("TENANTS {} refused, {} restored", one.refused + two.refused, one.restored + two.restored);
    while Box::pin(tidy(&admin, &top)).await.is_err() {
        runtime::sleep(PAUSE).await;
    }
    admin.close().await;
    broken
}

async fn prepare(admin: &Client, top: &str) -> Result<Account, ClientError> {
    let account = Account::Dir(admin.mkdir_all(top, 0o755).await?.inode);
    admin.set_trash(top, Some(KEEP)).await?;
    admin.set_quota(account, Limit::new(Some(BYTES_MAX), None), false).await.map(|_| account)
}

async fn tidy(admin: &Client, top: &str) -> Result<(), ClientError> {
    admin.set_trash(top, None).await?;
    admin.empty_trash(&admin.trash(top).await?).await
}

#[derive(Default)]
struct Tenant {
    files: Vec<String>,
    broken: Vec<String>,
    /// Broken rules that hold only while the sessions live.
    doubtful: Vec<String>,
    has_lived: bool,
    refused: u32,
    restored: u32,
}

async fn live(addresses: &[NodeAddress], home: String, account: Account, until: runtime::Instant) -> Tenant {
    let client = workload::connect("tenant", addresses).await;
    client.start_write_back();
    let session = client.session_id();
    let mut tenant = Tenant::default();
    for number in (0_u32..).take_while(|_| runtime::now() < until) {
        runtime::sleep(PAUSE).await;
        let Ok(dir) = client.mkdir_all(&home, 0o755).await else { continue };
        let done = match runtime::random_below(8) {
            0 | 1 => Box::pin(tenant.remove(&client)).await,
            2 => client.quota(account).await.map(|quota| {
                tenant
                    .doubtful
                    .extend((quota.fill() > Some(1.0)).then(|| format!("a quota is exceeded: {quota:?}")));
            }),
            _ => Box::pin(tenant.write(&client, dir.inode, &home, number)).await,
        };
        tenant.refused += u32::from(is_refused(&done));
    }
    client.store_changes().await;
    tenant.has_lived = client.session_id() == session;
    client.close().await;
    tenant
}

fn is_refused<T>(result: &Result<T, ClientError>) -> bool {
    matches!(result, Err(error) if error.fs() == Some(FsError::Quota))
}

impl Tenant {
    async fn write(
        &mut self,
        client: &Client,
        parent: InodeId,
        home: &str,
        number: u32,
    ) -> Result<(), ClientError> {
        let name = Name::new(number.to_string())?;
        let path = format!("{home}/{number}");
        let content = Bytes::new();
        let make = MakeNode {
            parent,
            name,
            kind: FileKind::File,
            mode: 0o644,
            umask: 0,
            rdev: 0,
            content,
            exclusive: true,
        };
        let (_, Some(file)) = client.make_claimed(make).await? else { return Ok(()) };
        file.write_coherently(client.cred(), 0, content_of(&path, FILE_LEN).into()).await?;
        runtime::sleep(PAUSE).await;
        let flushed = file.flush().await;
        self.doubtful
            .extend(is_refused(&flushed).then(|| format!("{path} was refused after its write had returned")));
        flushed?;
        self.files.push(path);
        // A reserved range fills the quota without costing time.
        file.change_range(0, 1 + runtime::random_below(1 << 20), FallocateMode::AllocateKeepSize)
            .await
            .map(drop)
    }

    async fn remove(&mut self, client: &Client) -> Result<(), ClientError> {
        let Some(path) = (!self.files.is_empty()).then(|| self.files.remove(0)) else { return Ok(()) };
        let removed = client.unlink(&path).await;
        self.broken
            .extend(is_refused(&removed).then(|| format!("a quota has refused the removal of {path}")));
        removed?;
        if runtime::random_below(2) == 0 {
            return Ok(());
        }
        let mut outcome = client.restore_trash(&path, &RestoreOptions::default()).await?;
        outcome.refused.pop().map_or(Ok(()), Err)?;
        if outcome.restored == 1 && client.read(&path).await? == content_of(&path, FILE_LEN) {
            self.restored += 1;
            self.files.push(path);
        } else if client.trash_rule(&path).await?.1.gave_way.is_none() {
            self.doubtful.push(format!("{path} has not come back whole from the trash: {outcome:?}"));
        }
        Ok(())
    }
}
