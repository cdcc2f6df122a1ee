//! Tests of the judges: they must accept random histories of a correct filesystem, and must notice when a
//! single answer in such a history is made wrong.
//!
//! The function `simulate` runs clients against one model: each call takes effect at a random moment between
//! its invocation and its return. Small histories are judged a second time by trying all orders of their
//! calls. Set `SEED=7` to choose the seed, and `ROUNDS=1000` to try more histories.
//! Not here: a cluster.

use std::collections::HashSet;

use super::history::{Call, End, Errno, History, Identity, Kind, Name, Op, Outcome, Path, RenameFlag, Value};
use super::linearizability::{Verdict, check, check_within, empty_root, splitmix64};
use super::model::Model;

struct Dice(u64);

impl Dice {
    fn below(&mut self, n: usize) -> usize {
        let number = splitmix64(&mut self.0) % n as u64;
        usize::try_from(number).unwrap()
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// What the clients of a simulation do.
#[derive(Clone)]
struct Load {
    clients: usize,
    calls: usize,
    dirs: usize,
    names: usize,
    /// One in this many calls is never answered.
    lost: usize,
    /// Out of ten calls, this many are reads.
    reads: usize,
    /// If true, calls also move directories, and address nodes by identity (inode number) instead of by path.
    wild: bool,
}

enum State {
    Idle,
    Asked(super::history::CallId, Op),
    Answered(super::history::CallId, Outcome),
}

struct Truth {
    model: Model,
    identities: u64,
}

impl Truth {
    fn take(&mut self, op: &Op) -> Outcome {
        let mut outcome = self.model.clone().apply(op);
        if let Ok(Value::Made { identity: identity @ None, created: true }) = &mut outcome {
            self.identities += 1;
            *identity = Some(Identity(self.identities));
        }
        self.model.accept(op, &outcome).unwrap();
        outcome
    }
}

fn simulate(dice: &mut Dice, load: &Load) -> History {
    let mut history = History::new();
    let mut truth = Truth { model: Model::new(0o755, load.wild), identities: 100 };
    let mut ns = 0;
    for dir in 0..load.dirs {
        let op = Op::Mkdir { path: format!("/d{dir}").as_str().into(), mode: 0o755 };
        let call = history.begin(0, op.clone(), ns);
        history.done(call, ns, truth.take(&op));
    }
    let mut clients: Vec<State> = (0..load.clients).map(|_| State::Idle).collect();
    let mut seen: Vec<Option<Identity>> = vec![None; load.clients];
    let mut limbo: Vec<Op> = Vec::new();
    let mut left = load.calls;
    while left > 0 || clients.iter().any(|state| !matches!(state, State::Idle)) {
        ns += dice.below(1000) as u64;
        if !limbo.is_empty() && dice.one_in(20) {
            let at = dice.below(limbo.len());
            let _ = truth.take(&limbo.swap_remove(at));
        }
        let who = dice.below(load.clients);
        let number = u32::try_from(who).unwrap();
        clients[who] = match std::mem::replace(&mut clients[who], State::Idle) {
            State::Idle if left > 0 => {
                left -= 1;
                let op = random_op(dice, load, seen[who]);
                let call = history.begin(number, op.clone(), ns);
                if !dice.one_in(load.lost) {
                    State::Asked(call, op)
                } else {
                    if dice.one_in(2) {
                        limbo.push(op);
                    }
                    State::Idle
                }
            }
            State::Idle => State::Idle,
            State::Asked(call, op) => State::Answered(call, truth.take(&op)),
            State::Answered(call, outcome) => {
                if let Ok(value) = &outcome
                    && let Some(identity) = value.identity()
                {
                    seen[who] = Some(identity);
                }
                history.done(call, ns, outcome);
                State::Idle
            }
        };
    }
    history
}

fn random_op(dice: &mut Dice, load: &Load, seen: Option<Identity>) -> Op {
    let a_dir = |dice: &mut Dice| format!("/d{}", dice.below(load.dirs));
    let a_name = |dice: &mut Dice| match load.wild && dice.one_in(8) {
        true => a_dir(dice),
        false => format!("{}/n{}", a_dir(dice), dice.below(load.names)),
    };
    let path = match seen {
        Some(identity) if load.wild && dice.one_in(6) => Path::of(identity),
        Some(identity) if load.wild && dice.one_in(10) => {
            Path::within(identity, &format!("n{}", dice.below(load.names)))
        }
        _ => a_name(dice).as_str().into(),
    };
    let to: Path = a_name(dice).as_str().into();
    let name: Name = "user.x".into();
    let token = format!("{:04x}", splitmix64(&mut dice.0) & 0xffff).as_str().into();
    if dice.below(10) < load.reads {
        return match dice.below(8) {
            0 => Op::Readdir { path: a_dir(dice).as_str().into() },
            1 => Op::Lookup { path },
            2 => Op::GetXattr { path, name },
            3 => Op::Readlink { path },
            4..6 => Op::ReadAll { path },
            _ => Op::Stat { path },
        };
    }
    match dice.below(20) {
        0 => Op::Mkdir { path, mode: 0o755 },
        1..5 => Op::Create { path, exclusive: dice.one_in(2), mode: 0o644 },
        5 => Op::Symlink { path, target: "d0".into() },
        6 => Op::Link { from: path, to },
        7..9 => Op::Unlink { path },
        9 => Op::Rmdir { path },
        10..12 => Op::Rename { from: path, to, flag: RenameFlag::Plain },
        12 => Op::Rename { from: path, to, flag: RenameFlag::Exchange },
        13 => Op::Rename { from: path, to, flag: RenameFlag::NoReplace },
        14 => Op::Chmod { path, mode: u32::try_from(dice.below(0o1000)).unwrap() },
        15 => Op::SetXattr { path, name, value: token },
        16 => Op::Truncate { path, size: dice.below(10) as u64 },
        17 => Op::WriteAll { path, bytes: token },
        _ => Op::Append { path, bytes: token },
    }
}

/// Changes the answer to one call. Returns the index of the call, and the changed history.
fn lie(dice: &mut Dice, history: &History) -> (usize, History) {
    let mut calls: Vec<Call> = history.calls().to_vec();
    loop {
        let at = dice.below(calls.len());
        let End::Done { outcome, .. } = &mut calls[at].end else { continue };
        let before = outcome.clone();
        match outcome {
            Ok(Value::Attr(attr)) => match dice.below(3) {
                0 => attr.mode ^= 1 << dice.below(9),
                1 => attr.nlink += 1,
                _ => attr.size += 1,
            },
            Ok(Value::Bytes(bytes)) => {
                let len = bytes.len();
                bytes.resize(if dice.one_in(2) { len + 1 } else { len / 2 });
            }
            Ok(Value::Names(names)) => drop(names.pop()),
            Ok(Value::Made { created, .. }) => *created = !*created,
            Ok(Value::Found { kind, .. }) => *kind = if *kind == Kind::Dir { Kind::File } else { Kind::Dir },
            Ok(Value::Done | Value::Target(_)) => *outcome = Err(Errno::NotFound),
            Err(Errno::Exists) => *outcome = Err(Errno::NotFound),
            Err(_) => *outcome = Err(Errno::Exists),
        }
        if before != calls[at].outcome().unwrap().clone() {
            return (at, calls.into_iter().collect());
        }
    }
}

/// True if some order of the calls explains the history. Finds out by trying all orders.
fn has_order(history: &History, start: &Model) -> bool {
    fn search(calls: &[Call], placed: u64, state: &Model, failed: &mut HashSet<(u64, u64)>) -> bool {
        let free = |i: &usize| placed & (1 << i) == 0;
        let first = (0..calls.len()).filter(free).filter_map(|i| calls[i].returned()).min();
        let Some(first) = first else { return true };
        if !failed.insert((placed, state.hash())) {
            return false;
        }
        (0..calls.len()).filter(free).filter(|i| calls[*i].invoked < first).any(|i| {
            let mut next = state.clone();
            let fits = match calls[i].outcome() {
                Some(outcome) => next.accept(&calls[i].op, outcome).is_ok(),
                None => next.apply(&calls[i].op).is_ok(),
            };
            fits && search(calls, placed | (1 << i), &next, failed)
        })
    }
    search(history.calls(), 0, start, &mut HashSet::new())
}

fn number(name: &str, or: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(or)
}

const LARGE: Load = Load { clients: 8, calls: 2000, dirs: 3, names: 8, lost: 60, reads: 5, wild: false };

#[test]
fn correct_histories_are_accepted() {
    let seed = number("SEED", 1);
    let rounds = number("ROUNDS", 100);
    let mut undecided = 0;
    for round in 0..rounds {
        let mut dice = Dice(seed.wrapping_mul(1000) + round);
        let load = Load {
            clients: 1 + dice.below(8),
            calls: 1 + dice.below(150),
            dirs: 1 + dice.below(3),
            names: 1 + dice.below(5),
            lost: [10, 30, 1000][dice.below(3)],
            reads: 2 + dice.below(6),
            wild: dice.one_in(2),
        };
        let history = simulate(&mut dice, &load);
        match check(&history, &empty_root(&history, 0o755)) {
            Verdict::Linearizable { .. } => {}
            // The judge gives up on about one history in thousands. In such a history, a tenth of the calls
            // have an unknown outcome, and all calls concern the same three names.
            Verdict::GaveUp(_) => undecided += 1,
            Verdict::NotLinearizable(why) => panic!("SEED={seed} round {round}:\n{why}"),
        }
    }
    assert!(undecided * 100 <= rounds, "{undecided} of {rounds} undecided");
}

#[test]
fn the_judge_agrees_with_a_full_search_on_small_histories() {
    let seed = number("SEED", 1);
    let mut verdicts = [0, 0];
    for round in 0..number("ROUNDS", 2000) {
        let mut dice = Dice(seed.wrapping_mul(1_000_000) + round);
        let load = Load {
            clients: 2 + dice.below(4),
            calls: 4 + dice.below(8),
            dirs: 1 + dice.below(2),
            names: 1 + dice.below(2),
            lost: 2 + dice.below(5),
            reads: 2 + dice.below(5),
            wild: dice.below(3) > 0,
        };
        let mut history = simulate(&mut dice, &load);
        for _ in 0..dice.below(3) {
            if history.calls().iter().any(|call| call.outcome().is_some()) {
                history = lie(&mut dice, &history).1;
            }
        }
        let start = empty_root(&history, 0o755);
        let expected = has_order(&history, &start);
        let verdict = check(&history, &start);
        let found = matches!(verdict, Verdict::Linearizable { .. });
        let list: Vec<String> = history.calls().iter().map(Call::to_string).collect();
        assert_eq!(found, expected, "SEED={seed} round {round}: {verdict:?}\n{}", list.join("\n"));
        assert!(!matches!(verdict, Verdict::GaveUp(_)), "SEED={seed} round {round}");
        verdicts[usize::from(found)] += 1;
    }
    println!("{} good, {} bad", verdicts[1], verdicts[0]);
    assert!(verdicts.iter().all(|count| *count > 0));
}

#[test]
fn one_wrong_answer_is_found() {
    let mut found = 0;
    let mut undecided = 0;
    let rounds = number("ROUNDS", 30);
    let seed = number("SEED", 1);
    for round in 0..rounds {
        let mut dice = Dice(seed.wrapping_mul(1000) + round);
        let load = Load { calls: 300, wild: dice.one_in(2), ..LARGE };
        let history = simulate(&mut dice, &load);
        let (_, history) = lie(&mut dice, &history);
        match check_within(&history, &empty_root(&history, 0o755), 60_000) {
            Verdict::Linearizable { .. } => {}
            Verdict::NotLinearizable(_) => found += 1,
            Verdict::GaveUp(_) => undecided += 1,
        }
    }
    println!("of {rounds} histories with one lie {found} are refused, {undecided} undecided");
    assert!((found + undecided) * 10 >= rounds * 9);
    assert!(undecided * 5 <= rounds);
}

/// The cost is counted in questions to the model, which no machine changes. The seed is fixed, because some
/// lies can be explained by another order of the calls.
#[test]
fn two_thousand_calls_are_judged_with_little_work() {
    const WORK: u64 = 100_000;
    for load in [LARGE, Load { wild: true, ..LARGE }] {
        let mut dice = Dice(1000);
        let history = simulate(&mut dice, &load);
        let start = empty_root(&history, 0o755);
        let verdict = check(&history, &start);
        std::assert_matches!(verdict, Verdict::Linearizable { work } if work < WORK);
        let (at, history) = lie(&mut dice, &history);
        // To rule out every order may take more work. Both verdicts fail a test, and must point at the lie.
        match check_within(&history, &start, WORK) {
            Verdict::NotLinearizable(why) | Verdict::GaveUp(why) => assert_eq!(why.next, at, "{why}"),
            Verdict::Linearizable { .. } => panic!("the lie in call {at} is accepted"),
        }
    }
}
