//! The report on the busiest users, programs and access keys. Names are percent-encoded.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::consumers::ConsumerCounts;

/// The busiest users of mounts and gateways: `GET /consumers`, `pohmelfs top`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Consumers {
    /// The busiest first.
    pub consumers: Vec<ConsumerStatus>,
}

/// One consumer at one client. The cluster verifies `client` and `key_serial`; the client states the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ConsumerStatus {
    /// `user`, `access_key`, `anonymous`, or `others` for all that the client could not tell apart.
    pub kind: String,
    /// The user of a mount.
    pub uid: Option<u32>,
    /// The name of that user's process; absent if it is unknown, and for the rest of the user's programs.
    pub program: Option<String>,
    /// The name of the access key at a gateway.
    pub access_key: Option<String>,
    /// The machine of the mount or the gateway.
    pub host: String,
    /// The `id` of its session, as in `GET /clients`.
    pub client: u64,
    /// The serial of that session's key; empty without a key.
    pub key_serial: String,
    /// Calls a second, also those that the client answers from its caches.
    pub calls: u64,
    /// Bytes read a second.
    pub read_bytes: u64,
    /// Bytes written a second, without their replicas.
    pub write_bytes: u64,
}

impl Consumers {
    /// At most `count` of `rows`, the busiest first. Half of the places go to the busiest rows, and the keys
    /// take turns for the rest. So the holder of one key cannot hide the others behind invented figures.
    #[must_use]
    pub fn busiest(mut rows: Vec<ConsumerStatus>, count: usize) -> Self {
        rows.sort_by_key(|&ConsumerStatus { calls, read_bytes, write_bytes, .. }| {
            Reverse(ConsumerCounts { calls, read_bytes, write_bytes }.weight())
        });
        let mut seen = BTreeMap::<&str, usize>::new();
        let mut turns = Vec::with_capacity(rows.len());
        for (rank, row) in rows.iter().enumerate() {
            let of_key = seen.entry(row.key_serial.as_str()).or_default();
            *of_key += 1;
            let turn = if rank < count / 2 { 0 } else { *of_key };
            turns.push((turn, rank));
        }
        turns.sort_unstable();
        turns.truncate(count);
        turns.sort_unstable_by_key(|&(_, rank)| rank);
        Self { consumers: turns.into_iter().map(|(_, rank)| rows[rank].clone()).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(key: &str, calls: u64) -> ConsumerStatus {
        ConsumerStatus { key_serial: key.into(), calls, ..ConsumerStatus::default() }
    }

    fn shown(rows: Vec<ConsumerStatus>, count: usize) -> Vec<u64> {
        Consumers::busiest(rows, count).consumers.iter().map(|row| row.calls).collect()
    }

    #[test]
    fn one_key_cannot_push_out_the_consumers_of_others() {
        let mut rows = vec![row("liar", u64::MAX); 1000];
        rows.extend([row("a", 1), row("b", 3), row("a", 2)]);
        assert_eq!(shown(rows, 6), [u64::MAX, u64::MAX, u64::MAX, 3, 2, 1]);
    }

    #[test]
    fn many_quiet_keys_do_not_push_out_the_busiest_consumers() {
        let mut rows = Vec::from_iter((1..50).map(|calls| row(&calls.to_string(), calls)));
        rows.extend([row("busy", 800), row("busy", 900)]);
        assert_eq!(shown(rows.clone(), 4), [900, 800, 49, 48]);
        assert_eq!(shown(rows.clone(), usize::MAX).len(), 51);
        assert!(shown(rows, 0).is_empty());
    }
}
