//! Streams that no cluster has made, for fuzzers and tests.

use bytes::Bytes;
use futures::FutureExt;

use super::step::{Action, CopiedAttributes, Names, TreeStep, waves};
use super::stream::{Header, Origin, Reader, encode};
use crate::types::objects::Note;
use crate::types::{FileKind, Name, Timestamp};

fn header() -> Header {
    Header::new(Origin { id: 7, name: "sample".into(), at: Timestamp(1) }, None)
}

fn names(path: &str) -> Names {
    path.split('/').filter_map(|name| Name::new(name).ok()).collect()
}

fn step(path: &str, action: Action) -> TreeStep {
    TreeStep { path: names(path), action }
}

fn make(path: &str, kind: FileKind, content: &str) -> TreeStep {
    step(path, Action::Make { kind, rdev: 0, content: content.to_owned().into() })
}

fn stream(steps: &[TreeStep]) -> Vec<u8> {
    let mut at = header().start;
    let frames = steps.iter().map(Some).chain([None]).map(|step| {
        let data = Bytes::from_iter((0..step.map_or(0, TreeStep::data_len)).map(|_| b'x'));
        at.encode(step, &[data])
    });
    [header().encode()]
        .into_iter()
        .chain(frames)
        .flat_map(|frame| frame.expect("a sample is short"))
        .collect()
}

/// A header and one frame, with valid checksums around any bytes.
fn sealed(record: &[u8]) -> Vec<u8> {
    [header().encode(), header().start.seal(record)].into_iter().flatten().flatten().collect()
}

fn every_action() -> Vec<TreeStep> {
    let atime = Timestamp(2);
    let mtime = Timestamp(3);
    let xattrs = vec![("user.a".into(), "b".into())];
    vec![
        make("d", FileKind::Dir, ""),
        make("d/f", FileKind::File, "0123456789"),
        step("d/f", Action::Write(vec![1..2, 4..6])),
        step("d/f", Action::Punch(2..3)),
        step("d/f", Action::Reserve(6..7)),
        step("d/f", Action::Resize(8)),
        step("d/g", Action::LinkFrom(names("d/f"))),
        step("h", Action::MoveFrom(names("d/g"))),
        step("d", Action::Remove),
        step("h", Action::Note(Note::Tags, "t".into())),
        step("h", Action::Set(CopiedAttributes { mode: 0o640, uid: 4, gid: 5, atime, mtime, xattrs })),
    ]
}

/// Inputs for [`decode`]: a whole stream with every action, then the records of its steps.
pub fn seeds() -> Vec<Vec<u8>> {
    let records = every_action().into_iter().flat_map(|step| encode(&Some(step)));
    [stream(&every_action())].into_iter().chain(records).collect()
}

/// Reads `input` as a list of gaps, as a stream, and as the record of a frame: no fuzzer guesses a checksum.
pub fn decode(input: &[u8]) {
    assert!(super::gaps::parse(input).map_or(0, |files| files.len()) <= input.len());
    for mut bytes in [input, &sealed(input)] {
        let mut steps = Vec::new();
        let read = async {
            let Ok((_, mut reader)) = Reader::open(&mut bytes).await else { return };
            while let Ok(Some(step)) = reader.next().await {
                steps.push(step);
            }
        };
        read.now_or_never().expect("a slice is always ready");
        assert!(steps.iter().all(|(step, data)| step.data_len() == data.len() as u64));
        let count = steps.len();
        assert_eq!(waves(steps).concat().len(), count);
    }
}

/// Streams with valid checksums that name the file `f` in the directory `outside`, or a name like `..`.
pub fn escapes(outside: &str) -> Vec<Vec<u8>> {
    let links =
        [make("dir", FileKind::Symlink, outside), make("file", FileKind::Symlink, &format!("{outside}/f"))];
    let through_links = [
        make("dir/new", FileKind::File, "x"),
        step("dir/f", Action::Remove),
        step("in", Action::LinkFrom(names("dir/f"))),
        step("in", Action::MoveFrom(names("dir/f"))),
        step("file", Action::Write(vec![0..1, 2..3])),
        step("file", Action::Resize(0)),
        step("", Action::Remove),
    ];
    let named =
        ["..", "../f", outside, ""].into_iter().flat_map(|name| encode(&Some((vec![name], Action::Remove))));
    let through_links = through_links.map(|last| stream(&[&links[..], &[last]].concat()));
    named.map(|record| sealed(&record)).chain(through_links).collect()
}
