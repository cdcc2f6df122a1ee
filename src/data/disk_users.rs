//! Decides for whom a request uses the disks, and tells a caller whose request waits for them.
//!
//! `service` calls this module for each request.
//! Holds: a caller hears of progress only while a disk that has its work makes progress. So a busy server
//! looks alive, and a hung disk does not.
//! Not here: the queues (`store`).

use std::net::IpAddr;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::core::DataCore;
use super::store::{DiskUser, SHORT_LEN};
use crate::net::{self, PeerInfo};
use crate::runtime;
use crate::wire::Role;
use crate::wire::message::DataRequest;

/// The time between two notices of progress. A writer waits at least 250 ms for a late replica.
const NOTICE_PERIOD: Duration = Duration::from_millis(150);

/// A request of another data server does not say whom it serves. It counts as background work, unless clients
/// cause such requests too. `has_sites` is true if the cluster has two sites.
pub(super) fn user_of(from: &PeerInfo, request: &DataRequest, has_sites: impl FnOnce() -> bool) -> DiskUser {
    let serves_client = match (request, from.role) {
        (DataRequest::Compose(_), _) => false,
        (_, Role::Client | Role::Tool) => return client(from),
        (DataRequest::GetChunk { .. }, _) => true,
        // A degraded read gathers shards.
        (DataRequest::Get { block, .. }, _) => block.id.shard_number().is_some(),
        // A block from the other site is passed on.
        (DataRequest::Put { .. } | DataRequest::PutComposed { .. }, _) => has_sites(),
        _ => false,
    };
    if serves_client { DiskUser::Servers } else { DiskUser::Background }
}

/// All connections of a client have the same address and name.
fn client(from: &PeerInfo) -> DiskUser {
    let address = match from.remote.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let seed = xxh3_64_with_seed(&address.octets(), 0);
    DiskUser::Client(xxh3_64_with_seed(from.name.as_bytes(), seed))
}

/// False if a request of `user` surely does not wait for bulk work. Such a request needs no timer.
pub(super) fn may_wait(user: DiskUser, request: &DataRequest, payload_len: usize) -> bool {
    let len = match request {
        DataRequest::Ping | DataRequest::Stat { .. } | DataRequest::PutChunk { .. } => return false,
        DataRequest::Get { len, .. } => *len as usize,
        DataRequest::Put { .. } => payload_len,
        _ => return true,
    };
    len > SHORT_LEN || user == DiskUser::Background
}

/// Awaits the `answer` to a request of `user`, and meanwhile sends the caller notices of progress.
pub(super) async fn with_notices<F: Future + Unpin>(
    core: &DataCore,
    user: DiskUser,
    mut answer: F,
) -> F::Output {
    loop {
        match runtime::timeout(NOTICE_PERIOD, &mut answer).await {
            Ok(answered) => return answered,
            Err(_) if core.store.is_serving(user) => net::send_progress(),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::Proof;
    use crate::testing::block;
    use crate::types::BlockRef;
    use crate::wire::{Class, Hello};

    fn peer(role: Role, name: &str, remote: &str) -> PeerInfo {
        PeerInfo {
            remote: remote.parse().unwrap(),
            role,
            class: Class::Bulk,
            cluster: None,
            node: None,
            name: name.to_owned(),
            program: Hello::new(role, name).program,
            proof: Proof::Keyless,
        }
    }

    #[test]
    fn a_client_is_one_user_and_only_work_that_no_client_awaits_is_background_work() {
        let (whole, _) = block(1, 100);
        let shard = BlockRef { id: whole.id.shard(0), ..whole };
        let reader =
            |from: &PeerInfo, block| user_of(from, &DataRequest::Get { block, offset: 0, len: 1 }, || false);
        let client = |name, remote| reader(&peer(Role::Client, name, remote), whole);
        assert_eq!(client("a", "10.0.0.1:1"), client("a", "10.0.0.1:2"));
        assert_ne!(client("a", "10.0.0.1:1"), client("b", "10.0.0.1:1"));
        assert_ne!(client("a", "10.0.0.1:1"), client("a", "10.0.0.2:1"));

        let server = peer(Role::Data, "data-1", "10.0.0.1:1");
        assert_eq!(
            [reader(&server, whole), reader(&server, shard)],
            [DiskUser::Background, DiskUser::Servers]
        );
        let put = DataRequest::PutComposed { block: whole, may_borrow: false };
        let writers = [false, true].map(|has_sites| user_of(&server, &put, || has_sites));
        assert_eq!(writers, [DiskUser::Background, DiskUser::Servers]);
    }
}
