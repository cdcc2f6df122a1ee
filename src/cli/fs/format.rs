//! What the commands that list files have in common: flags for sizes, names of owners, attributes as JSON.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::{ArgAction, Args};
use serde_json::json;
use uzers::{Groups, Users, UsersCache};

use super::super::text;
use crate::types::Attr;

// Flags of the commands that print sizes. As in coreutils, `-h` means sizes with units.
#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub(super) struct Format {
    /// Print sizes with units, which is the default
    #[arg(short, overrides_with = "bytes", hide_short_help = true)]
    human: bool,
    /// Print exact sizes in bytes
    #[arg(long)]
    pub(super) bytes: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(super) json: bool,
    /// Print help with all flags
    #[arg(long, action = ArgAction::HelpLong)]
    help: Option<bool>,
}

impl Format {
    pub(super) fn size(&self, bytes: u64) -> String {
        text::size(bytes, self.bytes)
    }
}

/// Names of users and groups as this machine knows them; numbers for all others.
#[derive(Default)]
pub(in crate::cli) struct Owners(UsersCache);

impl Owners {
    pub(in crate::cli) fn user(&self, uid: u32) -> String {
        self.0
            .get_user_by_uid(uid)
            .map_or_else(|| uid.to_string(), |user| text::shown(user.name().as_bytes()))
    }

    pub(in crate::cli) fn group(&self, gid: u32) -> String {
        self.0
            .get_group_by_gid(gid)
            .map_or_else(|| gid.to_string(), |group| text::shown(group.name().as_bytes()))
    }
}

pub(super) fn attr_json(path: &Path, attr: &Attr) -> serde_json::Value {
    let mut object = json!({
        "inode": attr.inode.0,
        "kind": format!("{:?}", attr.kind).to_lowercase(),
        "mode": format!("{:04o}", attr.mode),
        "nlink": attr.nlink,
        "uid": attr.uid,
        "gid": attr.gid,
        "rdev": attr.rdev,
        "size": attr.size,
        "used": attr.used,
        "atime": attr.atime.to_string(),
        "mtime": attr.mtime.to_string(),
        "ctime": attr.ctime.to_string(),
        "btime": attr.btime.to_string(),
        "version": attr.version.0,
    });
    text::put_path(&mut object, path.as_os_str().as_bytes());
    object
}
