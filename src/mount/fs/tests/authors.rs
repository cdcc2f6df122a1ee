//! Changes that the kernel has allowed name their caller, and do not depend on that caller's own rights.

use super::*;
use crate::client::on_behalf;
use crate::types::SetTime;
use crate::types::audit::Via;
use crate::types::feed::{ChangeKind, Fact};

/// Root, 7, 8, 9, 10, the owner 5, root and 11 change a file, in this order. None is in the file's group.
async fn change_in_turns(fake: &Fake) {
    let fs = mounted(fake).await;
    let (inode, _) = create(&fs, "a").await;
    let user = |uid| Caller { uid, gid: uid, ..root() };
    let mode_after = async |uid: u32, set: KernelSet| match fs.setattr(user(uid), inode, set).await {
        Ok(Answer::Attr { attr, .. }) => attr.mode,
        other => panic!("refused for {uid}: {other:?}"),
    };
    let chown = |uid| KernelSet { uid: Some(uid), gid: Some(6), ..KernelSet::default() };
    let chmod = |mode| KernelSet { mode: Some(mode), ..KernelSet::default() };
    mode_after(0, chown(5)).await;
    fs.link(user(7), inode, ROOT_INODE, "b".into()).await.unwrap();
    fs.setxattr(user(8), inode, "trusted.x".into(), "1".into(), XattrMode::Any, None).await.unwrap();
    fs.removexattr(user(9), inode, "trusted.x".into()).await.unwrap();
    let now = Some(SetTime::Now);
    mode_after(10, KernelSet { atime: now, mtime: now, ..KernelSet::default() }).await;
    assert_eq!(mode_after(5, chmod(0o2600)).await, 0o2600);
    assert_eq!(mode_after(0, chmod(0o6640)).await, 0o6640);
    assert_eq!(mode_after(11, chown(4)).await, 0o2640);
    fs.client().clone().close().await;
}

#[tokio::test]
async fn an_audit_names_each_caller_of_a_mount_and_of_a_gateway() {
    let fake = Fake::start(3, 0).await;
    let other = fake.client().await;
    let mut audit = other.audit("/".as_ref(), None).await.unwrap();
    Box::pin(change_in_turns(&fake)).await;
    let name = crate::types::Name::new("b").unwrap();
    on_behalf(Via::Lifecycle, other.unlink_at(ROOT_INODE, name)).await.unwrap();
    let mut users = Vec::new();
    let via = 'pages: loop {
        for (entry, _) in audit.next_audited().await.unwrap().entries {
            let (Fact::Change(change), (_, actor)) = (entry.fact, entry.stamp) else { continue };
            match change.kind {
                ChangeKind::Written => {}
                ChangeKind::Removed => break 'pages actor.origin.unwrap().via.clone(),
                _ => users.push(actor.uid.unwrap()),
            }
        }
    };
    users.dedup();
    assert_eq!((users, via), (vec![0, 7, 8, 9, 10, 5, 0, 11], Some(Via::Lifecycle)));
}
