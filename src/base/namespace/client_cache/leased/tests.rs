//! A part answers like the whole namespace, whatever it has learnt, forgotten and evicted.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::{Recorder, Touched, query};
use crate::types::{
    Extent, ExtentSource, FallocateMode, FileKind, Link, MakeNode, Publish, ROOT_INODE, RangeChange, Rename,
    RenameMode, SetAttr, SetAttrs, SetXattr, Unlink, Update, XattrMode,
};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

struct Dice(StdRng);

impl Dice {
    fn below(&mut self, n: u64) -> u64 {
        self.0.random_range(0..n)
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.0.random_range(0..from.len())]
    }

    fn name(&mut self) -> &'static str {
        NAMES[self.0.random_range(0..NAMES.len())]
    }
}

/// The records that a server would send to answer `question`.
fn read(bench: &Bench, cred: &Cred, question: &Query) -> Records {
    let recorder = Recorder::new(&bench.view);
    let _ = query(&recorder, cred, question).unwrap();
    recorder.finish()
}

fn an_inode(dice: &mut Dice) -> InodeId {
    InodeId(1 + dice.below(15))
}

fn a_question(dice: &mut Dice) -> Query {
    let inode = an_inode(dice);
    let first = name(dice.name());
    match dice.below(10) {
        0 => Query::GetAttr { inode },
        1 => Query::Lookup { parent: inode, name: first },
        2 => Query::Walk { start: ROOT_INODE, names: vec![first, name(dice.name())] },
        3 => Query::Here { start: inode, names: vec![first] },
        4 => Query::Steps { start: inode, names: vec![first, name(dice.name())] },
        5 => Query::List { inode, after: Cookie(0), limit: 1 + u32::try_from(dice.below(5)).unwrap() },
        6 => Query::ReadDir { inode, after: Cookie(0), limit: 9, with_attrs: false },
        7 => Query::GetXattr { inode, name: Bytes::from_static(b"user.a") },
        8 => Query::ListXattr { inode },
        _ => Query::Extents { inode, offset: dice.below(9), len: 1 + dice.below(9), limit: 3 },
    }
}

fn an_update(bench: &Bench, dice: &mut Dice) -> Update {
    let parent = an_inode(dice);
    let inode = an_inode(dice);
    let first = name(dice.name());
    let kind = *dice.pick(&[FileKind::File, FileKind::Dir, FileKind::Dir]);
    match dice.below(10) {
        0..3 => Update::Make(MakeNode { parent, kind, mode: 0o755, ..bench.file(dice.name()) }),
        3 => Update::Link(Link { inode, parent, name: first }),
        4 => Update::Unlink(Unlink { parent, name: first, dir: dice.below(2) == 0 }),
        5 => Update::Rename(Rename {
            from_parent: parent,
            from_name: first,
            to_parent: an_inode(dice),
            to_name: name(dice.name()),
            mode: *dice.pick(&[RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]),
        }),
        6 => {
            let set = SetAttr { mode: Some(*dice.pick(&[0o700, 0o755])), ..SetAttr::default() };
            Update::SetAttrs(SetAttrs { inode, set, by_handle: false })
        }
        7 => {
            let name = Bytes::from_static(b"user.a");
            let value = Bytes::from_static(b"v");
            Update::SetXattr(SetXattr { inode, name, value, mode: XattrMode::Any })
        }
        8 => {
            let source = ExtentSource::Inline(Bytes::from_static(b"some"));
            let extents = vec![Extent { offset: dice.below(9), len: 4, source }];
            Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
        }
        _ => Update::Range(RangeChange { inode, offset: 1, len: 3, mode: FallocateMode::Punch }),
    }
}

/// Applies an update. Returns its [`Touched`], the inodes that it lists, and whether it succeeded.
fn change(bench: &mut Bench, update: &Update) -> (Touched, Vec<InodeId>, bool) {
    let touched = Touched::by(update);
    let mut inodes = touched.inodes.clone();
    inodes.extend(touched.find_targets(&bench.view).unwrap());
    (touched, inodes, bench.update(update.clone()).is_ok())
}

/// A client that follows the rules for recalls and for its own updates never gives an answer that the
/// cluster would not give.
#[test]
fn a_partial_view_answers_like_the_whole_namespace_or_not_at_all() {
    let stranger = Cred { uid: 7, gid: 7, groups: vec![] };
    let mut answered = 0;
    let mut asked = 0;
    for seed in 0..60 {
        let mut dice = Dice(StdRng::seed_from_u64(seed));
        let mut bench = Bench::new();
        if seed % 2 == 0 {
            // Make many names collide, so that lookups have to follow chains.
            bench.view.weaken_hash(2).unwrap();
        }
        let mut part = Partial::default();
        for at in 1..600 {
            if dice.below(6) > 0 {
                let cred = if dice.below(4) == 0 { stranger.clone() } else { Cred::root() };
                let question = a_question(&mut dice);
                let expected = query(&bench.view, &cred, &question).unwrap();
                match part.answer(None, &cred, &question) {
                    Ok((answer, _)) => {
                        assert_eq!(answer, expected, "seed {seed}, {question:?}");
                        answered += 1;
                    }
                    Err(_) => {
                        let records = read(&bench, &cred, &question);
                        let once = Partial::for_one_answer(records.clone(), &part);
                        assert_eq!(once.answer(None, &cred, &question).unwrap().0, expected, "seed {seed}");
                        part.learn(records, LogIndex(at), |_| Cacheable::All);
                        part.evict(if seed % 3 == 0 { 2000 } else { usize::MAX }, |inode, slot| {
                            inode.0 % 2 * u64::from(slot.is_none()) * u64::MAX
                        });
                        asked += 1;
                    }
                }
                continue;
            }
            let update = an_update(&bench, &mut dice);
            let is_own = dice.below(2) == 0;
            let (touched, inodes, is_done) = change(&mut bench, &update);
            inodes.iter().for_each(|inode| part.forget_but_names(*inode));
            if !is_own {
                touched.names.iter().for_each(|(parent, _)| part.forget(*parent));
            }
            if is_own && is_done {
                for (start, name) in touched.names {
                    let then = read(&bench, &Cred::root(), &Query::Here { start, names: vec![name] });
                    part.learn(then, LogIndex(at), |_| Cacheable::All);
                }
            }
        }
    }
    assert!(answered > 1000 && asked > 1000, "{answered} answered here, {asked} asked");
}

#[test]
fn a_full_part_keeps_the_records_that_are_in_use() {
    const LEN_MAX: usize = 20_000;
    let mut bench = Bench::new();
    let mut part = Partial::default();
    let root = Cred::root();
    let lookup = |number: u64| Query::Lookup { parent: ROOT_INODE, name: name(&number.to_string()) };
    for number in 0..500 {
        bench.make_file(&number.to_string());
        part.learn(read(&bench, &root, &lookup(number)), LogIndex(number), |_| Cacheable::All);
        let hot = part.answer(None, &root, &lookup(0)).unwrap().1;
        let now = part.learnt_len();
        part.evict(LEN_MAX, |inode, slot| {
            now * u64::from(
                slot.map_or(hot.inodes.contains(&inode), |slot| hot.slots.contains(&(inode, slot))),
            )
        });
        assert!([0, number].iter().all(|used| part.answer(None, &root, &lookup(*used)).is_ok()), "{number}");
        assert!(part.len() <= LEN_MAX && (number < 100 || part.len() > LEN_MAX / 2));
    }
}

#[test]
fn an_older_record_does_not_replace_a_newer_one() {
    let mut bench = Bench::new();
    let file = bench.make_file("a");
    let question = Query::GetAttr { inode: file };
    let old = read(&bench, &Cred::root(), &question);
    bench.write(file, 0, b"some");
    let new = read(&bench, &Cred::root(), &question);
    let mut part = Partial::default();
    part.learn(new, LogIndex(2), |_| Cacheable::Single);
    part.learn(old, LogIndex(1), |_| Cacheable::Single);
    assert_eq!(part.answer(None, &Cred::root(), &question).unwrap().0, bench.ask(&question));
    let len = part.len();
    part.forget(file);
    assert!(part.len() < len && part.is_empty());
    assert_eq!(part.answer(None, &Cred::root(), &question).unwrap_err(), Lacking::Inode);
}

/// The byte at each offset of `range`; 0 in a hole.
fn bytes_in(reply: FsResult<QueryReply>, range: std::ops::Range<u64>) -> Vec<u8> {
    let Ok(QueryReply::Extents { extents, .. }) = reply else { panic!("{reply:?}") };
    assert!(extents.is_sorted_by(|a, b| a.end() <= b.offset), "{extents:?}");
    let byte = |at: u64| match extents.iter().find(|extent| (extent.offset..extent.end()).contains(&at)) {
        Some(Extent { offset, source: ExtentSource::Inline(bytes), .. }) => {
            bytes[usize::try_from(at - offset).unwrap()]
        }
        _ => 0,
    };
    range.map(byte).collect()
}

/// The server joins short extents, and the cache does not.
#[test]
fn own_writes_and_fetched_pages_of_extents_show_the_stored_bytes() {
    let root = Cred::root();
    let mut answered = 0;
    for seed in 0..40 {
        let mut dice = Dice(StdRng::seed_from_u64(seed));
        let mut bench = Bench::new();
        let mut part = Partial::default();
        let inode = bench.make_file("a");
        for step in 1..=u8::MAX {
            let offset = dice.below(300);
            let len = 1 + dice.below(9);
            let at = LogIndex(step.into());
            let range = offset..offset + len;
            let question = Query::Extents { inode, offset, len, limit: 99 };
            if dice.below(3) == 0 {
                let source = ExtentSource::Inline(range.clone().map(|_| step).collect());
                let extents = vec![Extent { offset, len, source }];
                if dice.below(4) == 0 {
                    part.forget_extents(inode, &range);
                } else {
                    part.write_extent(inode, &extents[0], at);
                }
                let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
                bench.update(Update::Publish(publish)).unwrap();
            } else if let Ok((answer, _)) = part.answer(None, &root, &question) {
                assert_eq!(
                    bytes_in(answer, range.clone()),
                    bytes_in(bench.ask(&question), range),
                    "seed {seed}"
                );
                answered += 1;
            } else {
                let page = if seed % 2 == 0 { part.page_around(&question, usize::MAX) } else { None };
                let records = read(&bench, &root, page.as_ref().unwrap_or(&question));
                let answer =
                    |alone: Partial| alone.answer(None, &root, &question).ok().map(|(reply, _)| reply);
                let whole = answer(Partial::for_one_answer(records.clone(), &part));
                assert_eq!(answer(Partial::for_query(&records, &question, &part)), whole, "seed {seed}");
                part.learn(records, at, |_| Cacheable::All);
                assert!(part.answer(None, &root, &question).is_ok(), "seed {seed}");
                part.evict(if seed % 3 == 0 { 3000 } else { usize::MAX }, |_, _| 0);
            }
        }
    }
    assert!(answered > 1000, "{answered}");
}
