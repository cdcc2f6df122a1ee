//! Script commands for the limits of keys. A number names a key, and any other word an access key.

use pohmelfs_base::namespace::{Op, key_limits};
use pohmelfs_base::types::limits::{KeyLimit, LimitedKey, RateUnit};
use pohmelfs_base::types::objects::{AccessKey, AccessKeyUpdate};
use pohmelfs_base::types::{KeySerial, RightsStep, Update};

use super::{Script, Told};

fn key_of(word: &str) -> LimitedKey {
    word.parse()
        .map_or_else(|_| LimitedKey::AccessKey(word.into()), |serial| LimitedKey::Key(KeySerial(serial)))
}

fn line_of(limit: &KeyLimit) -> String {
    let key = match &limit.key {
        LimitedKey::Key(serial) => serial.0.to_string(),
        LimitedKey::AccessKey(id) => id.clone(),
    };
    let [bytes, requests] =
        RateUnit::ALL.map(|unit| limit.rate(unit).map_or("-".into(), |rate| rate.to_string()));
    format!("{key} bytes {bytes} requests {requests}\n")
}

impl Script {
    pub(super) fn limit_command(&mut self, words: &[&str]) -> Option<Told> {
        Some(match *words {
            ["limit", key, bytes, requests] => self.order(Op::LimitKey(KeyLimit {
                key: key_of(key),
                bytes: bytes.parse().ok(),
                requests: requests.parse().ok(),
            })),
            ["limits"] => Ok(key_limits::all(&self.world.view).unwrap().iter().map(line_of).collect()),
            ["revoke", key] => match key_of(key) {
                LimitedKey::Key(serial) => self.order(Op::Rights(RightsStep::Revoke(serial))),
                LimitedKey::AccessKey(id) => self.update(Update::AccessKey(AccessKeyUpdate::Revoke(id))),
            },
            ["s3key", id] => self.update(Update::AccessKey(AccessKeyUpdate::Add(Box::new(AccessKey {
                name: format!("name of {id}"),
                id: id.into(),
                secret: "secret".into(),
                uid: 0,
                gid: 0,
                path: Vec::new(),
                bucket: None,
                read_only: false,
            })))),
            _ => return None,
        })
    }

    fn order(&mut self, op: Op) -> Told {
        self.world.command(op).map(|_| "ok".into())
    }
}
