//! The commands that set a machine up and run its servers: `try`, `init`, `config` and `serve`.
//!
//! Each server is a process of its own (`process`), so that a failure of one server does not end another.
//! Not here: what happens within such a process (`cli/serve`).

pub(super) mod configure;
pub(super) mod disks;
pub(super) mod files;
mod gateway;
pub(super) mod init;
mod join;
mod place;
mod process;
mod roles;
pub(super) mod service;
mod systemd;
pub(super) mod trial;
mod trial_dir;

pub(super) use files::own_cluster;
pub(super) use process::end_with;
