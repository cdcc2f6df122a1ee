//! Files and directories by name and by inode: attributes, directories, locks, and leases on answers.
//!
//! Reading order: `by_inode`, `by_path`, `directories`, `leases`, `locks`.
//! Not here: the bytes of files (`file`).

pub(super) mod by_inode;
pub(super) mod by_path;
pub(super) mod directories;
mod locks;
mod shared_dirs;
