//! Turns the fields of requests into checked values.
//!
//! Holds: an id is one plain name, so it never leads out of the directory of the volumes.

use std::collections::BTreeMap;

use rustix::mount::MountAttrFlags;

use super::messages::{CapacityRange, VolumeCapability};
use super::status::{Code, Status};
use crate::types::SetAttr;

/// The id of a snapshot consists of two ids, and CSI allows it 128 bytes. Kubernetes' names have up to 45.
const ID_LEN_MAX: usize = 50;
/// The key of [`context_of`].
const WRITABLE: &str = "writable";

pub fn required<'t>(text: &'t str, field: &str) -> Result<&'t str, Status> {
    if text.is_empty() { Err(Code::InvalidArgument.because(format!("{field} is missing"))) } else { Ok(text) }
}

fn is_id(text: &str) -> bool {
    text.len() <= ID_LEN_MAX && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// The id for a new volume or snapshot: its name, or else `_` and a hash of the name.
pub fn id_of(name: &str) -> Result<String, Status> {
    let is_plain = is_id(required(name, "the name")?) && !name.starts_with('_');
    Ok(if is_plain {
        name.to_owned()
    } else {
        format!("_{:032x}", xxhash_rust::xxh3::xxh3_128(name.as_bytes()))
    })
}

pub fn volume_id(text: &str) -> Result<&str, Status> {
    if is_id(required(text, "the volume's id")?) { Ok(text) } else { Err(no_volume(text)) }
}

pub fn no_volume(id: &str) -> Status {
    Code::NotFound.because(format!("there is no volume {id:?}"))
}

/// The sizes that a caller accepts.
pub struct Sizes {
    least: Option<u64>,
    most: Option<u64>,
}

impl Sizes {
    pub fn of(range: Option<&CapacityRange>) -> Result<Self, Status> {
        let (least, most) = range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
        if least < 0 || most < 0 || (most > 0 && least > most) {
            return Err(
                Code::InvalidArgument.because(format!("no size lies between {least} and {most} bytes"))
            );
        }
        let given = |size: i64| (size > 0).then_some(size.unsigned_abs());
        Ok(Self { least: given(least), most: given(most) })
    }

    /// The quota to set.
    pub fn wanted(&self) -> Option<u64> {
        self.least.or(self.most)
    }

    pub fn allow(&self, quota: Option<u64>) -> bool {
        (self.least.unwrap_or(0)..=self.most.unwrap_or(u64::MAX)).contains(&quota.unwrap_or(u64::MAX))
    }
}

fn only_reads(capability: &VolumeCapability) -> bool {
    // On one node or on many.
    matches!(capability.access_mode.as_ref().map(|mode| mode.value), Some(2 | 3))
}

/// The context of a volume with these capabilities. The kubelet names only the first access mode of a volume,
/// so the context says if a later one allows writers.
pub fn context_of(all: &[VolumeCapability]) -> BTreeMap<String, String> {
    let is_mixed = all.iter().any(only_reads) && !all.iter().all(only_reads);
    is_mixed.then(|| (WRITABLE.to_owned(), "true".to_owned())).into_iter().collect()
}

/// The flags of a mount with this capability, of a volume with this context.
pub fn flags_of(
    capability: &VolumeCapability,
    context: &BTreeMap<String, String>,
) -> Result<MountAttrFlags, Status> {
    let refuse = |reason: &str| Err(Code::InvalidArgument.because(reason));
    let Some(mount) = &capability.mount else {
        return refuse("volumes are directories: use volumeMode Filesystem");
    };
    if !matches!(&*mount.fs_type, "" | "pohmelfs") {
        return refuse("volumes have no fsType: leave it out");
    }
    let mut flags = match capability.access_mode.as_ref().map(|mode| mode.value) {
        _ if only_reads(capability) && context.get(WRITABLE).is_none_or(|value| value != "true") => {
            MountAttrFlags::MOUNT_ATTR_RDONLY
        }
        Some(1..=7) => MountAttrFlags::empty(),
        _ => return refuse("the access mode is missing or unknown"),
    };
    for flag in &mount.mount_flags {
        let Some(flag) = mount_flag(flag) else {
            return refuse(
                "mountOptions may be ro, noexec, nosuid and nodev: give others to the node's mount",
            );
        };
        flags |= flag;
    }
    Ok(flags)
}

/// One of the options that a volume may have of its own.
pub fn mount_flag(name: &str) -> Option<MountAttrFlags> {
    Some(match name {
        "ro" => MountAttrFlags::MOUNT_ATTR_RDONLY,
        "noexec" => MountAttrFlags::MOUNT_ATTR_NOEXEC,
        "nosuid" => MountAttrFlags::MOUNT_ATTR_NOSUID,
        "nodev" => MountAttrFlags::MOUNT_ATTR_NODEV,
        "rw" => MountAttrFlags::empty(),
        _ => return None,
    })
}

pub fn capabilities(all: &[VolumeCapability]) -> Result<(), Status> {
    if all.is_empty() {
        return Err(Code::InvalidArgument.because("the volume's capabilities are missing"));
    }
    all.iter().try_for_each(|capability| flags_of(capability, &BTreeMap::new()).map(drop))
}

/// The parameters of a class, without those that Kubernetes adds.
pub fn own(parameters: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    parameters.iter().filter(|(key, _)| !key.starts_with("csi.storage.k8s.io/"))
}

/// The attributes that a storage class gives to the top directory of its volumes.
pub fn attributes(parameters: &BTreeMap<String, String>) -> Result<SetAttr, Status> {
    let mut set = SetAttr::default();
    for (key, value) in own(parameters) {
        let bad = || {
            Code::InvalidArgument.because(format!(
                "parameter {key}={value:?}: give uid and gid as numbers, or a mode such as 0770"
            ))
        };
        let number = |radix, end| u32::from_str_radix(value, radix).ok().filter(|n| *n < end).ok_or_else(bad);
        match key.as_str() {
            "uid" => set.uid = Some(number(10, u32::MAX)?),
            "gid" => set.gid = Some(number(10, u32::MAX)?),
            "mode" => set.mode = Some(number(8, 0o10_000)?),
            _ => return Err(bad()),
        }
    }
    Ok(set)
}
