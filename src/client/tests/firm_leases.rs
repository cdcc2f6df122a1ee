//! A client gets a firm lease right after a change, and its kernel hears of the next change in time.

use super::*;
use crate::types::{Cred, InodeId, Level, SetAttr};

/// An attempt may fail on a slow machine, because a lease ends on its way.
const ATTEMPTS_MAX: usize = 200;

/// A kernel that notes the leases that end.
#[derive(Debug, Default)]
pub(super) struct Listener(pub(super) parking_lot::Mutex<Vec<Option<InodeId>>>);

impl Kernel for Listener {
    fn give_up(&self, _: Option<InodeId>) {}

    fn end_lease(&self, inode: Option<InodeId>) {
        self.0.lock().push(inode);
    }

    fn holds(&self, _: InodeId) -> bool {
        false
    }
}

/// A client with a kernel, and an empty file.
pub(super) async fn reader_of_file(fake: &Fake) -> (Client, Arc<Listener>, InodeId) {
    fake.client().await.write("/f", Vec::new()).await.unwrap();
    let reader = fake.client().await;
    let listener = Arc::<Listener>::default();
    reader.attach_kernel(listener.clone());
    let inode = reader.stat("/f").await.unwrap().inode;
    (reader, listener, inode)
}

pub(super) async fn lease(client: &Client, inode: InodeId) {
    for _ in 0..ATTEMPTS_MAX {
        if client.lease_firmly(inode).await {
            return;
        }
        runtime::sleep(Duration::from_millis(20)).await;
    }
    panic!("no lease");
}

/// Changes the file. True if the reader has heard of that first, and gets the lease back at once.
async fn is_leased_after_change(writer: &Client, reader: &Client, heard: &Listener, inode: InodeId) -> bool {
    lease(reader, inode).await;
    heard.0.lock().clear();
    writer.setattr_at(inode, SetAttr { mode: Some(0o600), ..SetAttr::default() }, false).await.unwrap();
    let has_heard = heard.0.lock().contains(&Some(inode));
    has_heard && reader.lease_firmly(inode).await
}

#[tokio::test]
async fn a_firm_lease_is_given_right_after_a_recall_and_then_costs_no_request() {
    let fake = Fake::start(3, 0).await;
    let (reader, heard, inode) = reader_of_file(&fake).await;
    let writer = fake.client().await;
    let mut success_count = 0;
    for _ in 0..20 {
        if is_leased_after_change(&writer, &reader, &heard, inode).await {
            let before = reader.record_use();
            let holds = reader.lease_firmly(inode).await;
            let after = reader.record_use();
            success_count +=
                u32::from(holds && after.asked == before.asked && after.answered > before.answered);
        }
    }
    assert!(success_count >= 10, "{success_count}");
    assert!(!reader.lease_firmly(InodeId(999_999)).await);
}

#[tokio::test]
async fn below_its_level_a_firm_lease_is_an_ordinary_one() {
    let fake = Fake::at_level(Level::SERVED, 1, 0).await;
    let (reader, heard, inode) = reader_of_file(&fake).await;
    let writer = fake.client().await;
    is_leased_after_change(&writer, &reader, &heard, inode).await;
    lease(&reader, inode).await;
}

#[tokio::test]
async fn a_firm_lease_ends_claims_and_delegations() {
    let fake = Fake::start(1, 0).await;
    let (reader, _, inode) = reader_of_file(&fake).await;
    let writer = fake.client().await;
    let file = writer.open("/f", OpenOptions::writing()).await.unwrap();
    file.write_coherently(&Cred::root(), 0, "unflushed".into()).await.unwrap();
    lease(&reader, inode).await;
    assert!(file.overlay().is_empty());

    assert!(writer.start_write_back());
    for asker in [&reader, &writer] {
        let mut delegated = None;
        for _ in 0..ATTEMPTS_MAX {
            let path = format!("/d/{}", runtime::random_u64());
            writer.mkdir_all(&path, 0o755).await.unwrap();
            delegated = Some(writer.stat(&path).await.unwrap().inode).filter(|dir| writer.is_delegated(*dir));
            if delegated.is_some() {
                break;
            }
        }
        let delegated = delegated.expect("a delegation");
        lease(asker, delegated).await;
        assert!(!writer.is_delegated(delegated));
    }
}
