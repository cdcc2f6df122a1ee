//! The changes below a directory. `pohmelfs/_watch.py` makes an iterator of them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pohmelfs::client::{Cursor, Watch, WatchItem};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::session::{OfProcess, Session};

/// The fields of Python's `Change`.
#[derive(IntoPyObject)]
struct Fields {
    event: String,
    path: OsString,
    source: Option<OsString>,
    kind: String,
    moved: bool,
    cursor: String,
}

struct Parts {
    /// The watch, and the item that Python has yet to take. A wait that is interrupted leaves it here.
    state: Arc<Mutex<(Watch, Option<WatchItem>)>>,
    top: PathBuf,
    start: Cursor,
    session: Arc<Session>,
}

/// A watch of a directory.
#[pyclass(frozen, module = "pohmelfs._native")]
pub struct Feed(OfProcess<Parts>);

impl Feed {
    pub fn open(
        py: Python<'_>,
        session: Arc<Session>,
        top: PathBuf,
        since: Option<String>,
    ) -> PyResult<Self> {
        let since = since.map(|text| text.parse::<Cursor>()).transpose();
        let since = since.map_err(|e| PyValueError::new_err(e.to_string()))?;
        let client = session.client.clone();
        let path = top.clone();
        let watch = session.wait(py, async move { client.watch(path, since).await })?;
        let start = watch.cursor();
        let state = Arc::new(Mutex::new((watch, None)));
        Ok(Self(OfProcess::new(Parts { state, top, start, session })))
    }
}

#[pymethods]
impl Feed {
    fn start(&self) -> PyResult<String> {
        Ok(self.0.get()?.start.to_string())
    }

    /// `None` if nothing has come in time.
    fn take(&self, py: Python<'_>, timeout: Duration) -> PyResult<Option<Fields>> {
        let Parts { state, top, session, .. } = self.0.get()?;
        let shared = state.clone();
        let path = top.clone();
        session.wait(py, async move {
            let mut state = shared.lock().await;
            if state.1.is_none() {
                let next = pohmelfs_transport::runtime::timeout(timeout, state.0.next()).await;
                state.1 = next.ok().transpose().map_err(|e| e.at(path))?;
            }
            Ok(())
        })?;
        let mut state =
            state.try_lock().map_err(|_| PyValueError::new_err("another thread reads this watch"))?;
        let cursor = state.0.cursor().to_string();
        Ok(state.1.take().map(|item| match item {
            WatchItem::Change(change) => Fields {
                event: change.kind.to_string(),
                path: top.join(change.at.path).into(),
                source: change.from.map(|from| top.join(from.path).into()),
                kind: format!("{:?}", change.file_kind).to_lowercase(),
                moved: change.moved,
                cursor,
            },
            _ => Fields {
                event: "gap".into(),
                path: top.into(),
                source: None,
                kind: "dir".into(),
                moved: false,
                cursor,
            },
        }))
    }
}
