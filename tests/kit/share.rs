//! A directory of its own for a test that kills no server, and counts nothing of the whole cluster.
//!
//! Under `scripts/helpers/with-cluster`, all such tests share that cluster, also at the same time. Otherwise
//! each starts one.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Output;

use pohmelfs_base::types::{KeyRole, NodeAddress};
use pohmelfs_client::{Client, ClientOptions};
use pohmelfs_transport::net::Key;
use tempfile::TempDir;

use super::mounts::Mount;
use super::node::{Place, program_at};
use super::{Cluster, keyed, until};

/// An empty directory in a cluster with keys, at the newest format level.
pub struct Share {
    addresses: String,
    admin_key: PathBuf,
    client_key: PathBuf,
    /// The path in the cluster.
    path: String,
    writes_back: bool,
    local: TempDir,
    _own: Option<Cluster>,
}

impl Share {
    /// A share whose mounts write back.
    pub async fn new() -> Self {
        let local = tempfile::Builder::new().prefix("pohmelfs-share-").tempdir().unwrap();
        let path = format!("/{}", local.path().file_name().unwrap().display());
        let (addresses, [admin_key, client_key], own) = match std::env::var_os("TEST_CLUSTER_DIR") {
            Some(dir) => {
                let keys =
                    ["admin.key", "client.key"].map(|key| Path::new(&dir).join("pohmelfs-keys").join(key));
                (std::env::var("POHMELFS_CLUSTER").unwrap(), keys, None)
            }
            None => {
                let own = Cluster::start(3, 3).await;
                own.at_newest_level().await;
                let keys = [KeyRole::Admin, KeyRole::Client]
                    .map(|role| keyed::file(own.root(), &keyed::usual(role)));
                (Vec::from_iter(own.meta().iter().map(|meta| &*meta.address)).join(","), keys, Some(own))
            }
        };
        let share = Self { addresses, admin_key, client_key, path, writes_back: true, local, _own: own };
        let made = share.command(&["fs", "mkdir", &share.path]);
        assert!(made.status.success(), "{made:?}");
        share
    }

    /// A share whose mounts write through.
    pub async fn writing_through() -> Self {
        Self { writes_back: false, ..Self::new().await }
    }

    /// The local directory that holds the mount points.
    pub fn root(&self) -> &Path {
        self.local.path()
    }

    /// The path of the share in the cluster.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// As [`Mount::start`], with the share as the root of the mount.
    pub async fn mount(&self, name: &str, flags: &[&str]) -> Mount {
        let options = format!("subdir={}{}", self.path, if self.writes_back { "" } else { ",nowriteback" });
        let flags = [&["-o", options.as_str()], flags].concat();
        Mount::start_in(&self.place(&self.client_key), self.root(), name, &flags).await
    }

    /// As [`Cluster::check`].
    pub async fn check(&self) -> Vec<String> {
        let addresses = Vec::from_iter(self.addresses.split(',').map(|one| NodeAddress(one.into())));
        let key = Key::load(&self.admin_key).unwrap();
        let client = until("a session", async || {
            let connecting =
                Client::connect_with_key(&addresses, ClientOptions::default(), Some(key.clone()));
            connecting.await.map_err(|e| e.to_string())
        });
        super::cluster::violations(client.await).await
    }

    /// Runs the program with the key of an admin.
    pub fn command(&self, arguments: &[&str]) -> Output {
        program_at(&self.place(&self.admin_key)).args(arguments).output().unwrap()
    }

    fn place(&self, key: &Path) -> Place {
        let variables = vec![
            ("POHMELFS_CLUSTER".into(), OsString::from(&self.addresses)),
            ("POHMELFS_KEY".into(), key.into()),
        ];
        Place { variables, ..Place::default() }
    }
}
