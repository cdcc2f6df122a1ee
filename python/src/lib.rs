//! `pohmelfs._native`: the client library as blocking calls for Python.
//!
//! Not here: URLs, positions in files, and the conventions of fsspec (`pohmelfs/*.py`).

mod connection;
mod file;
mod session;
mod transfer;
mod watch;

use pohmelfs::types::FileKind;
use pohmelfs_base::types::copies::{Original, for_any_group};

/// The umask of the process. `os.umask` would have to change it, under the feet of other threads.
#[pyo3::pyfunction]
fn umask() -> u32 {
    pohmelfs_transport::runtime::umask()
}

/// The permission bits of a copy in the group `new_gid`, by the rule of all copiers. `has_list` is true if
/// the original has an access list, and `inherits_list` if the copy gets one from its directory.
#[pyo3::pyfunction]
fn rights_of_copy(mode: u32, gid: u32, new_gid: u32, has_list: bool, inherits_list: bool) -> u32 {
    // An empty list stands for one that was not read, and may keep anybody out.
    let list = has_list.then_some(&[][..]);
    let original = Original { kind: FileKind::File, mode: mode & 0o777, uid: 0, gid, list };
    let mode = original.mode_of_copy(0, new_gid, new_gid);
    if inherits_list && original.is_for_its_group() { for_any_group(mode) } else { mode }
}

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use super::{
        connection::Connection, file::OpenFile, rights_of_copy, transfer::Download, transfer::Upload, umask,
        watch::Feed,
    };
}
