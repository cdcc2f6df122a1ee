//! [`Key`]: a key while a program uses it.
//!
//! All channels and listeners of a program share one `Key`. Holds: a changed file is read again within
//! seconds; if the file has become unusable, the old key stays in use; a hanging disk stops no connection.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use xxhash_rust::xxh3::xxh3_128;

use crate::runtime::{Failures, Instant, blocking, now, sleep, timeout, wall_clock};
use crate::types::{KeyInfo, KeyRole, KeySerial};

use super::contents::{KeyContents, explain};
use super::file::{KeyError, read_secret};

/// Time between two checks of the key file and of each peer's key.
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// The maximum wait for a read of the key file. It is a small part of the connect timeout.
const READ_PATIENCE: Duration = Duration::from_millis(100);

/// The key with which a program proves that it belongs to a cluster. Clones are cheap and share it.
#[derive(Clone)]
pub struct Key {
    shared: Arc<Shared>,
    allows_keyless: bool,
}

struct Shared {
    path: Option<PathBuf>,
    /// The parsed file, and the hash of its text.
    contents: RwLock<(Arc<KeyContents>, u128)>,
    revoked: RwLock<BTreeSet<KeySerial>>,
    /// When the file was last read. The lock is held during a read.
    read_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    failures: Failures,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("info", &self.info()).field("path", &self.path()).finish_non_exhaustive()
    }
}

impl Key {
    /// Reads a key file, and reads it again whenever it changes.
    ///
    /// # Errors
    /// If the file cannot be read, is open to other users, or holds no key that is valid now.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, KeyError> {
        let path = path.as_ref();
        let text = read_secret(path)?;
        let contents = valid_now(&text).map_err(|e| e.at(path))?;
        let path = std::path::absolute(path).map_err(|e| KeyError::new(e).at(path))?;
        Ok(Self::new(contents, &text, Some(path)))
    }

    /// Loads the key file that the environment variable `POHMELFS_KEY` names. `None` if the variable is empty
    /// or not set.
    ///
    /// # Errors
    /// Those of [`Key::load`].
    pub fn from_env() -> Result<Option<Self>, KeyError> {
        std::env::var_os("POHMELFS_KEY").filter(|path| !path.is_empty()).map(Self::load).transpose()
    }

    /// The key that the configuration of a server names; none if `path` is empty.
    ///
    /// # Errors
    /// If [`Key::load`] fails, or if the key is not a server's key.
    pub fn of_server(path: &Path, allows_keyless: bool) -> Result<Option<Self>, KeyError> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let key = Self::load(path)?;
        if key.info().role != KeyRole::Server {
            let reason = explain(&CertificateError::InvalidPurpose.into());
            return Err(KeyError::new(format!("it {reason}")).at(path));
        }
        Ok(Some(key.allowing_keyless(allows_keyless)))
    }

    /// Parses the text of a key file. The key may have expired.
    ///
    /// # Errors
    /// If the text is not a complete key file.
    pub fn from_text(text: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        Ok(Self::new(KeyContents::parse(text.as_ref())?, text.as_ref(), None))
    }

    fn new(contents: KeyContents, text: &[u8], path: Option<PathBuf>) -> Self {
        let shared = Shared {
            path,
            contents: RwLock::new((Arc::new(contents), xxh3_128(text))),
            revoked: RwLock::default(),
            read_at: Arc::default(),
            failures: Failures::new(),
        };
        Self { shared: Arc::new(shared), allows_keyless: false }
    }

    /// If `allows` is true, the program that uses this key also talks to peers without a key. This lets a
    /// running cluster switch to keys, but gives no protection while it is set.
    #[must_use]
    pub fn allowing_keyless(self, allows: bool) -> Self {
        Self { allows_keyless: allows, ..self }
    }

    /// True if the program that uses this key also talks to keyless peers.
    #[must_use]
    pub fn allows_keyless(&self) -> bool {
        self.allows_keyless
    }

    /// What the key says about its holder.
    #[must_use]
    pub fn info(&self) -> Arc<KeyInfo> {
        self.contents().info.clone()
    }

    /// The file from which the key was read, if any.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.shared.path.as_deref()
    }

    /// True if the key trusts two authorities, because the cluster changes from one to the other.
    #[must_use]
    pub fn has_two_authorities(&self) -> bool {
        self.contents().authorities.len() > 1
    }

    /// From now on refuses the peers with these keys. Their connections end within a second.
    pub fn set_revoked(&self, serials: BTreeSet<KeySerial>) {
        *self.shared.revoked.write() = serials;
    }

    pub(in crate::net) fn contents(&self) -> Arc<KeyContents> {
        self.shared.contents.read().0.clone()
    }

    /// The current contents. Reads the file again, at most once in each [`LOOK_PERIOD`].
    pub(in crate::net) async fn fresh(&self) -> Arc<KeyContents> {
        if let Some(path) = &self.shared.path
            && let Ok(mut read_at) = self.shared.read_at.clone().try_lock_owned()
            && read_at.is_none_or(|at| at.elapsed() >= LOOK_PERIOD)
        {
            *read_at = Some(now());
            let key = self.clone();
            let path = path.clone();
            let read = move || {
                if let Err(error) = key.read_again(&path)
                    && let Some(failures) = key.shared.failures.failed(&error)
                {
                    logs::warn!(%error, failures, "the key that was read before stays in use");
                }
                drop(read_at);
            };
            // After a timeout the read goes on, and later connections get its result.
            let _ = timeout(READ_PATIENCE, blocking("read-key", read)).await;
        }
        self.contents()
    }

    fn read_again(&self, path: &Path) -> Result<(), KeyError> {
        let text = read_secret(path)?;
        let hash = xxh3_128(&text);
        if hash == self.shared.contents.read().1 {
            return Ok(());
        }
        let contents = valid_now(&text).map_err(|e| e.at(path))?;
        // A client must keep its serial, because its sessions and tokens belong to that serial.
        let holder = |info: &KeyInfo| (info.role, (info.role == KeyRole::Client).then_some(info.serial));
        if holder(&contents.info) != holder(&self.info()) {
            return Err(KeyError::new(
                "it now holds another key, not a renewal: restart this program to use the new key",
            )
            .at(path));
        }
        logs::info!(file = %path.display(), key = %contents.info.name, "the key file has changed");
        *self.shared.contents.write() = (Arc::new(contents), hash);
        Ok(())
    }

    /// Returns the [`KeyInfo`] in a peer's certificates, if they are valid now and not revoked.
    pub(in crate::net) fn judge(&self, chain: &[CertificateDer<'_>]) -> Result<KeyInfo, rustls::Error> {
        let info = self.contents().verify(chain, wall_clock())?;
        self.check(&info).map(|()| info)
    }

    fn check(&self, peer: &KeyInfo) -> Result<(), rustls::Error> {
        if self.shared.revoked.read().contains(&peer.serial) {
            return Err(CertificateError::Revoked.into());
        }
        if wall_clock().secs() > peer.expires.secs() {
            return Err(CertificateError::Expired.into());
        }
        Ok(())
    }

    /// Waits until a connection to `peer` must end, and returns the reason. `since` is the contents of our
    /// key file when the connection began. A change of that file ends all connections, so that both ends
    /// check the new key when they reconnect.
    pub(in crate::net) async fn outlived(&self, since: &Arc<KeyContents>, peer: &KeyInfo) -> String {
        loop {
            sleep(LOOK_PERIOD).await;
            if !Arc::ptr_eq(since, &self.fresh().await) {
                return "the key file has changed".to_owned();
            }
            if let Err(error) = self.check(peer) {
                return format!("the key {} {}", peer.name, explain(&error));
            }
        }
    }
}

fn valid_now(text: &[u8]) -> Result<KeyContents, KeyError> {
    let contents = KeyContents::parse(text)?;
    match contents.verify(&contents.own.cert, wall_clock()) {
        Ok(_) => Ok(contents),
        Err(error) => Err(KeyError::new(format!("it {}", explain(&error)))),
    }
}
