//! The lines of `pohmelfs watch`, as text and as JSON.
//!
//! Holds: an event is one line, whatever its names contain. A line break in a name would forge an event.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli::text;
use crate::client::{Change, ChangedName, Cursor};
use crate::s3::{audited_note, audited_setting};
use crate::types::audit::{Actor, AttributeValue, Deed, Effect, Via};
use crate::types::calendar::rfc3339;
use crate::types::compat::host_by_label;
use crate::types::feed::{Audited, Fact};
use crate::types::{FileKind, Timestamp};
use crate::wire::status::kind_word;

/// The fields of an audit that a line of text has behind its path, each with its place in the JSON.
const IN_TEXT: [(&str, &str); 14] = [
    ("time", "/time"),
    ("uid", "/uid"),
    ("key", "/key"),
    ("host", "/host"),
    ("address", "/address"),
    ("access_key", "/s3/access_key"),
    ("s3_address", "/s3/address"),
    ("lifecycle", "/s3/lifecycle"),
    ("version_id", "/version_id"),
    ("detail", "/detail"),
    ("set", "/set"),
    ("restored", "/restored"),
    ("outcome", "/outcome"),
    ("reason", "/reason"),
];

/// An event in both forms.
pub(super) struct EventLine {
    object: Value,
    paths: String,
}

impl EventLine {
    fn new(event: &str, path: Option<&[u8]>, cursor: Cursor) -> Self {
        let mut object = json!({"event": event, "cursor": cursor.to_string()});
        if let Some(path) = path {
            text::put_path(&mut object, path);
        }
        Self { object, paths: text::shown(path.unwrap_or(b"-")) }
    }

    pub(super) fn gap(top: &Path, cursor: Cursor) -> Self {
        Self::new("gap", Some(top.as_os_str().as_bytes()), cursor)
    }

    pub(super) fn change(top: &Path, change: &Change) -> Self {
        let path = |name: &ChangedName| top.join(&name.path).into_os_string().into_encoded_bytes();
        let Self { mut object, mut paths } =
            Self::new(&change.kind.to_string(), Some(&path(&change.at)), change.cursor);
        let slash = if change.file_kind == FileKind::Dir { "/" } else { "" };
        object["kind"] = kind_word(change.file_kind).into();
        object["inode"] = change.inode.0.into();
        object["moved"] = change.moved.into();
        if let Some(from) = change.from.as_ref().map(path) {
            text::put_path(&mut object["from"], &from);
            paths = format!("{}{slash} -> {paths}", text::shown(&from));
        }
        if let Some((inode, _)) = change.replaced {
            object["replaced"] = inode.0.into();
        }
        Self { object, paths: paths + slash }
    }

    fn deed(top: &Path, deed: Deed, cursor: Cursor) -> Self {
        let top = top.as_os_str().as_bytes();
        let path = deed.path.map(|path| {
            let slash = if path.is_empty() || top.ends_with(b"/") { "" } else { "/" };
            [top, slash.as_bytes(), &path[..]].concat()
        });
        let mut line = Self::new(deed.kind.word(), path.as_deref(), cursor);
        if let Some(version) = deed.version {
            line.object["version_id"] = version.into();
        }
        if !deed.detail.is_empty() {
            line.object["detail"] = deed.detail.into();
        }
        line
    }

    pub(super) fn audited(top: &Path, Audited { fact, stamp: (at, actor) }: Audited) -> Self {
        let line = match fact {
            Fact::Change(change) => Self::change(top, &Change::of(change, false)),
            Fact::Deed(deed, cursor) => Self::deed(top, deed, cursor),
        };
        line.at(at).by(&actor)
    }

    pub(super) fn at(mut self, at: Timestamp) -> Self {
        self.object["time"] = rfc3339(at).into();
        self
    }

    pub(super) fn with(mut self, effects: &[Effect]) -> Self {
        let object = &mut self.object;
        for effect in effects {
            match effect {
                Effect::Mode(mode) => object["set"]["mode"] = format!("{mode:04o}").into(),
                Effect::Owner(uid) => object["set"]["uid"] = (*uid).into(),
                Effect::Group(gid) => object["set"]["gid"] = (*gid).into(),
                Effect::Size(size) => object["set"]["size"] = (*size).into(),
                Effect::AccessTime(at) => object["set"]["atime"] = rfc3339(*at).into(),
                Effect::ModificationTime(at) => object["set"]["mtime"] = rfc3339(*at).into(),
                Effect::Public(is_public) => object["set"]["public"] = (*is_public).into(),
                Effect::Attribute(attribute) => {
                    let (field, value) = of_attribute(&attribute.0, &attribute.1);
                    object["set"][field] = value;
                }
                Effect::Note(note, bytes) => {
                    let (field, value) =
                        audited_note(*note, bytes).unwrap_or_else(|| ("hex", hex(bytes).into()));
                    object["set"][field] = value;
                }
                Effect::Restored => object["restored"] = true.into(),
                Effect::Outcome(outcome) => {
                    object["outcome"] = outcome.word().into();
                    if let Some(reason) = outcome.reason() {
                        object["reason"] = reason.into();
                    }
                }
            }
        }
        self
    }

    fn by(mut self, actor: &Actor) -> Self {
        let object = &mut self.object;
        let origin = actor.origin.as_deref();
        let key = origin.and_then(|of| of.key.as_ref());
        let label = origin.map(|of| of.label.as_str());
        object["uid"] = actor.uid.into();
        object["key"] = key.map(|(_, name)| name.as_str()).into();
        object["key_serial"] = key.map(|(serial, _)| serial.to_string()).into();
        object["address"] = origin.map(|of| of.address.as_str()).into();
        object["client"] = label.into();
        object["host"] = label.and_then(host_by_label).into();
        match origin.and_then(|of| of.via.as_ref()) {
            Some(Via::Request { name, id, uid, address }) => {
                // A gateway takes some steps of a request as root.
                object["uid"] = (*uid).into();
                object["s3"] = json!({"access_key": name, "access_key_id": id, "address": address});
            }
            Some(Via::Lifecycle) => object["s3"] = json!({"lifecycle": true}),
            None => {}
        }
        self
    }

    pub(super) fn json(&self) -> String {
        escaped(&self.object) + "\n"
    }

    /// A tab ends the paths, which contain none.
    pub(super) fn text(&self) -> String {
        let fields = Vec::from_iter(IN_TEXT.iter().filter_map(|(name, place)| {
            let value = self.object.pointer(place).filter(|value| !value.is_null())?;
            Some(format!("{name}={}", escaped(value)))
        }));
        let event = self.object["event"].as_str().unwrap_or_default();
        let tab = if fields.is_empty() { "" } else { "\t" };
        format!("{event:<9} {}{tab}{}\n", self.paths, fields.join(" "))
    }
}

/// The field of `set` for an extended attribute, with its value.
fn of_attribute(name: &[u8], value: &AttributeValue) -> (&'static str, Value) {
    let plain = |field: &str, value: Value| ("xattr", json!({"name": text::shown(name), field: value}));
    match value {
        AttributeValue::Removed => {
            audited_setting(name, None).unwrap_or_else(|| plain("removed", true.into()))
        }
        AttributeValue::Withheld(len) => plain("length", (*len).into()),
        AttributeValue::Bytes(bytes) => {
            audited_setting(name, Some(bytes)).unwrap_or_else(|| match str::from_utf8(bytes) {
                Ok(value) if !value.contains(char::is_control) => plain("value", value.into()),
                _ => plain("hex", hex(bytes).into()),
            })
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat()
}

/// JSON without the characters that steer a terminal, end a line, or turn the direction of the text.
fn escaped(value: &Value) -> String {
    let mut line = String::new();
    for c in value.to_string().chars() {
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            line.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            line.push(c);
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeySerial;
    use crate::types::audit::{AuditOrigin, DeedKind};

    #[test]
    fn a_line_names_its_actor_and_keeps_names_as_text() {
        let odd = "a\n\t\u{1b}[2J\u{9b}\u{2028}\"";
        let via = Via::Request { name: odd.into(), id: "ID".into(), uid: 7, address: "192.0.2.2".into() };
        let key = Some((KeySerial(1), "gateway".into()));
        let label = "pohmelfs 3 on web".into();
        let origin = AuditOrigin { key, address: "192.0.2.1".into(), label, via: Some(via) };
        let deed = Deed { path: Some(odd.into()), ..Deed::new(DeedKind::HoldSet, "on".into()) };
        let stamp = (Timestamp(1_000), Actor { uid: Some(0), origin: Some(origin.into()) });
        let line = EventLine::audited(
            Path::new("/b"),
            Audited { fact: Fact::Deed(deed, "1-2-3".parse().unwrap()), stamp },
        );
        assert!(line.json().trim_end().chars().all(|c| c.is_ascii() && !c.is_control()));
        assert_eq!(line.text().matches(char::is_control).collect::<String>(), "\t\n");
        let expected = json!({
            "event": "hold_set", "path": format!("/b/{odd}"), "detail": "on", "cursor": "1-2-3",
            "time": "1970-01-01T00:00:00.000001Z", "uid": 7, "key": "gateway", "host": "web",
            "key_serial": "0000000000000001", "address": "192.0.2.1", "client": "pohmelfs 3 on web",
            "s3": {"access_key": odd, "access_key_id": "ID", "address": "192.0.2.2"},
        });
        assert_eq!(serde_json::from_str::<Value>(&line.json()).unwrap(), expected);
    }
}
