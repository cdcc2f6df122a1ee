//! What an audited update has changed, and to what.
//!
//! Holds: effects belong to events and add none, so servers of all releases number the events alike. Mode,
//! owner and times come from the inode after the update, not from the request. Bytes are copied, because a
//! slice would keep its whole log entry in memory.

use bytes::Bytes;

use crate::namespace::store::acl::{self, Acl};
use crate::namespace::store::records::Inode;
use crate::types::audit::{AttributeValue, Effect};
use crate::types::object_versions::{Amendment, VersionsUpdate};
use crate::types::objects::{Note, ObjectUpdate};
use crate::types::space::SpaceUpdate;
use crate::types::{Payload, SetAttr, SetXattr, Update, XATTR_SHORT_LEN_MAX};

/// The effects of an update that has given `inode` a name.
pub(super) fn of_new_name(update: &Update, inode: &Inode) -> Vec<Effect> {
    let mut effects = vec![Effect::Mode(inode.mode), Effect::Owner(inode.uid), Effect::Group(inode.gid)];
    if let Payload::Object(put) = update.describe().payload
        && !inode.is_dir()
    {
        let notes = put.notes.iter().filter(|(_, bytes)| !bytes.is_empty());
        effects.extend(notes.filter_map(|(note, bytes)| of_note(inode, *note, bytes)));
    }
    effects.extend(of_restore(update));
    effects
}

pub(super) fn of_restore(update: &Update) -> Option<Effect> {
    matches!(update, Update::Space(SpaceUpdate::Restore { .. } | SpaceUpdate::RestoreMarker { .. }))
        .then_some(Effect::Restored)
}

/// The effects of an update on its subject: what it has asked for, and the rights that have changed with it.
pub(super) fn of_change(update: &Update, before: &Inode, after: &Inode) -> Vec<Effect> {
    let mut asked = SetAttr::default();
    let mut effects = Vec::from_iter(of_restore(update));
    match update {
        Update::SetAttrs(attrs) => asked = attrs.set.clone(),
        Update::SetXattr(set) => effects.push(of_value(set, after)),
        Update::RemoveXattr(old) => effects.push(attribute(&old.name, AttributeValue::Removed)),
        Update::Object(update) => {
            if let ObjectUpdate::Note(_, note, bytes) = &**update {
                effects.extend(of_note(after, *note, bytes));
            }
        }
        Update::Versions(update) => {
            if let VersionsUpdate::Amend(amendment) = &**update {
                match amendment {
                    Amendment::Mode(_, mode) => asked.mode = Some(*mode),
                    Amendment::SetXattr(set) => effects.push(of_value(set, after)),
                    Amendment::RemoveXattr(old) => {
                        effects.push(attribute(&old.name, AttributeValue::Removed))
                    }
                    Amendment::Note(_, note, bytes) => effects.extend(of_note(after, *note, bytes)),
                    Amendment::Owner { uid, gid, .. } => {
                        asked.uid = Some(*uid);
                        asked.gid = *gid;
                    }
                    Amendment::Clear(..) => {}
                }
            }
        }
        _ => {}
    }
    let fields = [
        (asked.mode.is_some() || before.mode != after.mode, Effect::Mode(after.mode)),
        (asked.uid.is_some() || before.uid != after.uid, Effect::Owner(after.uid)),
        (asked.gid.is_some() || before.gid != after.gid, Effect::Group(after.gid)),
        (asked.size.is_some(), Effect::Size(after.size)),
        (asked.atime.is_some(), Effect::AccessTime(after.atime)),
        (asked.mtime.is_some(), Effect::ModificationTime(after.mtime)),
    ];
    effects.extend(fields.into_iter().filter_map(|(is_set, effect)| is_set.then_some(effect)));
    effects
}

/// A file has no CORS rules. Gateways use that note for its ACL.
pub(super) fn of_note(inode: &Inode, note: Note, bytes: &[u8]) -> Option<Effect> {
    match note {
        Note::Cors if !inode.is_dir() => Some(Effect::Public(!bytes.is_empty())),
        Note::Cors | Note::Tags => Some(Effect::Note(note, Bytes::copy_from_slice(bytes))),
        Note::Head | Note::Parts | Note::Implied | Note::Upload | Note::Settled => None,
    }
}

fn of_value(set: &SetXattr, after: &Inode) -> Effect {
    let text = |list: Option<Acl>| {
        list.map_or(AttributeValue::Removed, |list| AttributeValue::Bytes(list.text().into()))
    };
    let value = if set.name == acl::ACCESS {
        text(after.acl.as_deref().map(|extended| Acl::of(after.mode, extended)))
    } else if set.name == acl::DEFAULT
        && let Ok(list) = Acl::parse(&set.value)
    {
        text(list)
    } else if set.name.starts_with(b"user.") || set.value.len() > XATTR_SHORT_LEN_MAX {
        // A user's attributes grant nothing, and are as private as the file's contents.
        AttributeValue::Withheld(set.value.len() as u64)
    } else {
        AttributeValue::Bytes(Bytes::copy_from_slice(&set.value))
    };
    attribute(&set.name, value)
}

fn attribute(name: &[u8], value: AttributeValue) -> Effect {
    Effect::Attribute(Box::new((Bytes::copy_from_slice(name), value)))
}
