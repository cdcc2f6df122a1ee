//! The calls on an open file. Each takes an offset: `pohmelfs/_file.py` keeps the position.

use std::path::PathBuf;
use std::sync::Arc;

use pohmelfs::client::{File, Reader};
use pyo3::prelude::*;

use crate::session::{Call, OfProcess, Session};

struct Parts {
    file: File,
    reader: Arc<Reader>,
    path: PathBuf,
    session: Arc<Session>,
}

/// An open file of a cluster.
#[pyclass(frozen, module = "pohmelfs._native")]
pub struct OpenFile(OfProcess<Parts>);

impl OpenFile {
    pub fn new(session: Arc<Session>, file: File, path: PathBuf) -> Self {
        Self(OfProcess::new(Parts { reader: Arc::new(Reader::new(file.clone())), file, path, session }))
    }

    fn run<T: Send + 'static, F: Call<T>>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(File) -> F,
    ) -> PyResult<T> {
        let parts = self.0.get()?;
        let call = call(parts.file.clone());
        let path = parts.path.clone();
        parts.session.wait(py, async move { call.await.map_err(|e| e.at(path)) })
    }
}

#[pymethods]
impl OpenFile {
    fn read_at(&self, py: Python<'_>, offset: u64, len: u64) -> PyResult<Vec<u8>> {
        let reader = self.0.get()?.reader.clone();
        self.run(py, |_| async move { Ok(reader.read(offset, len).await?.concat()) })
    }

    fn write_at(&self, py: Python<'_>, offset: u64, data: &[u8]) -> PyResult<()> {
        let data = data.to_vec();
        self.run(py, |file| async move { file.write_at(offset, data.into()).await })
    }

    fn append(&self, py: Python<'_>, data: &[u8]) -> PyResult<u64> {
        let data = data.to_vec();
        self.run(py, |file| async move { file.append(data.into()).await })
    }

    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        self.run(py, |file| async move { Ok(file.attr().await?.size) })
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        self.run(py, |file| async move { file.truncate(size).await.map(drop) })
    }

    fn flush(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, |file| async move { file.flush().await })
    }
}
