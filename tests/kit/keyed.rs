//! A cluster that demands keys, and functions that make any kind of key for it.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use pohmelfs_base::types::{KeyInfo, KeyRole, KeySerial};
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_transport::net::{Authority, Key};

use super::node::Place;
use super::{Cluster, Shape, until};

/// A running cluster with its authority.
pub struct Keyed {
    pub cluster: Cluster,
    authority: Authority,
}

/// Describes a new key that is limited only by its role.
pub fn key(role: KeyRole) -> KeyInfo {
    let serial = KeySerial(rand::random());
    KeyInfo::new(serial, format!("{role}-{serial}"), role)
}

/// Describes a new client key that is bound to the directory `path`.
pub fn key_for(path: &str) -> KeyInfo {
    KeyInfo { path: Some(path.into()), ..key(KeyRole::Client) }
}

impl Keyed {
    /// Starts the servers. Also returns an admin's client.
    pub async fn start(meta: usize, data: usize) -> (Self, Client) {
        let cluster = Cluster::prepare(Shape { meta, data, ..Shape::default() }).await;
        let mut keyed = Self { cluster, authority: Authority::new().unwrap() };
        // Without Unix sockets, as between machines.
        let lines = format!("\nkey_file = {:?}\nunix_socket = false\n", keyed.file(&key(KeyRole::Server)));
        keyed.cluster.reshape(|shape| {
            shape.meta_keys += &lines;
            shape.data_keys += &lines;
        });
        keyed.cluster.start_all();
        keyed.cluster.ready().await;
        keyed.cluster.at_newest_level().await;
        let admin = keyed.client(&key(KeyRole::Admin)).await;
        admin.replace_signing_key().await.unwrap();
        (keyed, admin)
    }

    pub fn key(&self, info: &KeyInfo) -> Key {
        self.authority.key(info).unwrap()
    }

    fn file(&self, info: &KeyInfo) -> PathBuf {
        let path = self.cluster.root().join(format!("{}.key", info.name));
        if !path.exists() {
            let mut file =
                std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path).unwrap();
            file.write_all(self.authority.issue(info).unwrap().as_bytes()).unwrap();
        }
        path
    }

    /// A [`Place`] whose environment variables make a program use this cluster and this key.
    pub fn place(&self, info: &KeyInfo) -> Place {
        let servers: Vec<&str> = self.cluster.meta().iter().map(|m| m.address.as_str()).collect();
        let variables = vec![
            ("POHMELFS_KEY".into(), self.file(info).into()),
            ("POHMELFS_CLUSTER".into(), servers.join(",").into()),
        ];
        Place { variables, ..Place::default() }
    }

    pub async fn client(&self, info: &KeyInfo) -> Client {
        let (addresses, key) = (self.cluster.addresses(), self.key(info));
        until("a session", async || {
            let connecting =
                Client::connect_with_key(&addresses, ClientOptions::default(), Some(key.clone()));
            connecting.await.map_err(|e| e.to_string())
        })
        .await
    }
}
