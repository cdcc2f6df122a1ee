//! The calls that take a path.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use pohmelfs::client::PutOptions;
use pohmelfs::types::{Attr, RenameMode, SetAttr, SetTime, Timestamp};
use pohmelfs::{Client, OpenOptions};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::file::OpenFile;
use crate::session::{Call, OfProcess, Session};
use crate::transfer::{Download, Upload};
use crate::watch::Feed;

/// Modes of new files and directories, before the umask.
const FILE_MODE: u32 = 0o666;
const PRIVATE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o777;

/// Attributes, as a dictionary with the keys that fsspec uses for local files.
#[derive(IntoPyObject)]
struct Info {
    size: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    ino: u64,
    nlink: u32,
    mtime: f64,
    created: f64,
    /// Changes with every change of the file, so that dask notices new contents.
    version: u64,
}

impl From<Attr> for Info {
    fn from(attr: Attr) -> Self {
        let seconds = |at: Timestamp| at.secs() as f64 + f64::from(at.nanos()) / 1e9;
        Self {
            size: attr.size,
            mode: attr.kind.mode_type() | attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            ino: attr.inode.0,
            nlink: attr.nlink,
            mtime: seconds(attr.mtime),
            created: seconds(attr.btime),
            version: attr.version.0,
        }
    }
}

/// A connection to a cluster.
#[pyclass(frozen, module = "pohmelfs._native")]
pub struct Connection(OfProcess<Arc<Session>>);

impl Connection {
    fn run<T: Send + 'static, F: Call<T>>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(Client) -> F,
    ) -> PyResult<T> {
        let session = self.0.get()?;
        session.wait(py, call(session.client.clone()))
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(py: Python<'_>, cluster: &str, timeout: Duration, key: Option<PathBuf>) -> PyResult<Self> {
        Ok(Self(OfProcess::new(Arc::new(Session::connect(py, cluster, timeout, key)?))))
    }

    fn stat(&self, py: Python<'_>, path: PathBuf, follow: bool) -> PyResult<Info> {
        self.run(py, |client| async move { Ok(client.resolve(path, follow).await?.found.attr.into()) })
    }

    fn entries(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<(OsString, Info)>> {
        self.run(py, |client| async move {
            let mut dir = client.read_dir(path).await?;
            let mut entries = Vec::new();
            while let Some((name, attr)) = dir.try_next().await? {
                entries.push((OsStr::from_bytes(name.as_bytes()).to_owned(), attr.into()));
            }
            Ok(entries)
        })
    }

    fn mkdir(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        self.run(py, |client| async move { client.mkdir(path, mode).await.map(drop) })
    }

    fn mkdir_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, |client| async move { client.mkdir_all(path, DIR_MODE).await.map(drop) })
    }

    fn rmdir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, |client| async move { client.rmdir(path).await })
    }

    fn unlink(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, |client| async move { client.unlink(path).await.map(drop) })
    }

    fn remove_tree(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, |client| async move { client.remove_tree(path).await.map(drop) })
    }

    fn rename(&self, py: Python<'_>, source: PathBuf, target: PathBuf, replace: bool) -> PyResult<()> {
        let mode = if replace { RenameMode::Replace } else { RenameMode::NoReplace };
        self.run(py, |client| async move { client.rename(source, target, mode).await.map(drop) })
    }

    fn copy(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<u64> {
        self.run(py, |client| async move { client.copy(source, target).await })
    }

    fn touch(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        let set = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
        self.run(py, |client| async move { client.setattr(path, set, true).await.map(drop) })
    }

    fn chmod(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        self.run(py, |client| async move { client.setattr(path, set, false).await.map(drop) })
    }

    fn chown(&self, py: Python<'_>, path: PathBuf, uid: Option<u32>, gid: Option<u32>) -> PyResult<()> {
        let set = SetAttr { uid, gid, ..SetAttr::default() };
        self.run(py, |client| async move { client.setattr(path, set, false).await.map(drop) })
    }

    fn put(&self, py: Python<'_>, path: PathBuf, data: PyBackedBytes, exclusive: bool) -> PyResult<()> {
        let options = PutOptions { mode: FILE_MODE, exclusive, mtime: None };
        self.run(py, |client| async move { client.put(&data[..], path, options).await.map(drop) })
    }

    fn read(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<u8>> {
        self.run(py, |client| async move { client.read(path).await })
    }

    fn has_xattr(&self, py: Python<'_>, path: PathBuf, name: String) -> PyResult<bool> {
        self.run(py, |client| async move { Ok(client.listxattr(path).await?.contains(&name.into())) })
    }

    fn upload(&self, path: PathBuf, mode: u32, exclusive: bool) -> PyResult<Upload> {
        Ok(Upload::start(self.0.get()?.clone(), path, PutOptions { mode, exclusive, mtime: None }))
    }

    fn download(&self, path: PathBuf) -> PyResult<Download> {
        Ok(Download::start(self.0.get()?.clone(), path))
    }

    fn watch(&self, py: Python<'_>, path: PathBuf, since: Option<String>) -> PyResult<Feed> {
        Feed::open(py, self.0.get()?.clone(), path, since)
    }

    /// Opens a file. `mode` is a valid mode of Python's `open`. If `private` is set, a new file gets
    /// permissions for its owner only.
    fn open(&self, py: Python<'_>, path: PathBuf, mode: &str, private: bool) -> PyResult<OpenFile> {
        let options = OpenOptions {
            read: mode.contains(['r', '+']),
            write: mode.contains(['w', 'x', 'a', '+']),
            create: mode.contains(['w', 'a']),
            create_new: mode.contains('x'),
            truncate: mode.contains('w'),
            execute: false,
            mode: if private { PRIVATE_MODE } else { FILE_MODE },
        };
        let name = path.clone();
        let file = self.run(py, |client| async move { client.open(path, options).await })?;
        Ok(OpenFile::new(self.0.get()?.clone(), file, name))
    }
}
