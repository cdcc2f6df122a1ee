//! `pohmelfs._native`: the client library as blocking calls for Python.
//!
//! Not here: URLs, positions in files, and the conventions of fsspec (`pohmelfs/*.py`).

mod connection;
mod file;
mod session;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use super::{connection::Connection, file::OpenFile};
}
