//! Says why a history cannot be explained, so that a reader understands it within a minute.
//!
//! `linearizability` tries to place the calls, one by one, in a valid order. If that fails, it makes an
//! explanation from the attempt that got furthest. The explanation shows the call that cannot be next, the
//! other calls under way, and the state at that point. Holds: the explanation does not refer to the search,
//! so it can be kept and printed later.
//! Not here: a proof that no other order gets further. The search found that out by trying the orders.

use std::fmt;

use super::history::{Call, Op, Path, Shown};
use super::model::Model;

/// Maximum number of placed calls to print. Those that were placed last are printed.
const PLACED_SHOWN_MAX: usize = 12;
/// Maximum number of names to print when the state of the model is shown.
const NAMES_SHOWN_MAX: usize = 40;

/// The point where the search got stuck, in the attempt that got furthest.
#[derive(Debug)]
pub struct Explanation {
    /// How far the search got. It sorts the answered calls by the moment of their return; this is the index
    /// of the first unplaced call in that list.
    pub position: usize,
    /// Number of placed calls, and of all calls.
    pub placed: usize,
    pub calls: usize,
    /// How often the model was asked.
    pub work: u64,
    /// `next` is the call at which the search got stuck, by its number in the history. `says` is the answer
    /// that the model would give to that call at this point.
    pub next: usize,
    pub says: String,
    next_text: String,
    last: Vec<String>,
    pending: Vec<String>,
    state: String,
}

impl Explanation {
    pub(super) fn new(
        calls: &[Call],
        position: usize,
        path: &[usize],
        next: usize,
        pending: Vec<usize>,
        state: &Model,
    ) -> Self {
        let says = |call: usize| {
            let answer = state.clone().apply(&calls[call].op);
            Shown(&answer).to_string()
        };
        let text = |call: &usize| format!("call {call} of {}", calls[*call]);
        let related = |call: &&usize| meet(&calls[**call].op, &calls[next].op);
        let mut last: Vec<String> =
            path.iter().rev().filter(related).take(PLACED_SHOWN_MAX).map(text).collect();
        last.reverse();
        // Unrelated calls would only distract the reader.
        let pending: Vec<String> = pending
            .iter()
            .filter(related)
            .map(|call| format!("{}; here it would be {}", text(call), says(*call)))
            .collect();
        Self {
            position,
            placed: path.len(),
            calls: calls.len(),
            work: 0,
            next,
            says: says(next),
            next_text: text(&next),
            last,
            pending,
            state: state.to_string(),
        }
    }
}

/// True if the calls may concern the same names. They may if a path of one call is a prefix of a path of the
/// other. They also may if the paths start at different nodes, because such paths cannot be compared.
fn meet(a: &Op, b: &Op) -> bool {
    let begins = |a: &Path, b: &Path| {
        a.start != b.start || a.names.starts_with(&b.names) || b.names.starts_with(&a.names)
    };
    let paths = a.paths();
    let others = b.paths();
    [Some(paths.0), paths.1]
        .into_iter()
        .flatten()
        .any(|a| [Some(others.0), others.1].into_iter().flatten().any(|b| begins(a, b)))
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} of {} calls have an order; then no call can be next that lets this one return:",
            self.placed, self.calls
        )?;
        writeln!(f, "  {}", self.next_text)?;
        writeln!(f, "  here it would be {}", self.says)?;
        let list = |f: &mut fmt::Formatter<'_>, title: &str, lines: &[String]| {
            writeln!(f, "{title}{}", if lines.is_empty() { " none" } else { "" })?;
            lines.iter().try_for_each(|line| writeln!(f, "  {line}"))
        };
        list(f, "under way, about the same names:", &self.pending)?;
        list(f, "placed last, about the same names:", &self.last)?;
        let lines: Vec<&str> = self.state.lines().collect();
        writeln!(f, "the state there:")?;
        lines.iter().take(NAMES_SHOWN_MAX).try_for_each(|line| writeln!(f, "  {line}"))?;
        if lines.len() > NAMES_SHOWN_MAX {
            writeln!(f, "  and {} names more", lines.len() - NAMES_SHOWN_MAX)?;
        }
        write!(f, "{} calls of the model", self.work)
    }
}
