//! Makes any kind of key for the clusters of this process, which all have the same authority.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use pohmelfs_base::types::{KeyInfo, KeyRole, KeySerial};
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_transport::net::{Authority, Key};

use super::node::Place;
use super::{Cluster, Shape, until};

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::new().unwrap());

/// Describes a new key that is limited only by its role.
pub fn key(role: KeyRole) -> KeyInfo {
    let serial = KeySerial(rand::random());
    KeyInfo::new(serial, format!("{role}-{serial}"), role)
}

/// Describes a new client key that is bound to the directory `path`.
pub fn key_for(path: &str) -> KeyInfo {
    KeyInfo { path: Some(path.into()), ..key(KeyRole::Client) }
}

/// Describes the key of this role that programs get unless a test gives them another.
pub(crate) fn usual(role: KeyRole) -> KeyInfo {
    KeyInfo::new(KeySerial(1 + role as u64), format!("{role}-usual"), role)
}

pub(crate) fn issue(info: &KeyInfo) -> Key {
    AUTHORITY.key(info).unwrap()
}

/// The file of this key in `dir`. The first call writes it.
pub(crate) fn file(dir: &Path, info: &KeyInfo) -> PathBuf {
    static WRITING: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _alone = WRITING.lock().unwrap();
    let path = dir.join(format!("{}.key", info.name));
    if !path.exists() {
        let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path).unwrap();
        file.write_all(AUTHORITY.issue(info, &[]).unwrap().as_bytes()).unwrap();
    }
    path
}

/// A running cluster that is ready for confined keys: it has its newest format level, and signs tokens.
pub struct Keyed {
    pub cluster: Cluster,
}

impl Keyed {
    /// Starts the servers. Also returns an admin's client.
    pub async fn start(meta: usize, data: usize) -> (Self, Client) {
        // Without Unix sockets, as between machines.
        let [meta_keys, data_keys] = ["unix_socket = false\n"; 2].map(str::to_owned);
        let keyed = Self {
            cluster: Cluster::of(Shape { meta, data, meta_keys, data_keys, ..Shape::default() }).await,
        };
        keyed.cluster.at_newest_level().await;
        let admin = keyed.client(&key(KeyRole::Admin)).await;
        admin.replace_signing_key().await.unwrap();
        (keyed, admin)
    }

    pub fn key(&self, info: &KeyInfo) -> Key {
        issue(info)
    }

    /// A [`Place`] whose environment variables make a program use this cluster and this key.
    pub fn place(&self, info: &KeyInfo) -> Place {
        let mut variables = self.cluster.variables();
        variables.retain(|(name, _)| name != "POHMELFS_KEY");
        variables.push(("POHMELFS_KEY".into(), file(self.cluster.root(), info).into()));
        Place { variables, ..Place::default() }
    }

    pub async fn client(&self, info: &KeyInfo) -> Client {
        let addresses = self.cluster.addresses();
        let key = issue(info);
        until("a session", async || {
            let connecting =
                Client::connect_with_key(&addresses, ClientOptions::default(), Some(key.clone()));
            connecting.await.map_err(|e| e.to_string())
        })
        .await
    }
}
