//! `pohmelfs._native`: the client library as blocking calls for Python.
//!
//! Not here: URLs, positions in files, and the conventions of fsspec (`pohmelfs/*.py`).

mod connection;
mod file;
mod session;
mod transfer;

/// The umask of the process. `os.umask` would have to change it, under the feet of other threads.
#[pyo3::pyfunction]
fn umask() -> u32 {
    pohmelfs::runtime::umask()
}

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use super::{connection::Connection, file::OpenFile, transfer::Download, transfer::Upload, umask};
}
