//! [`Credit`]: what a process may still use of one rate of a key, and the work that waits for more.
//!
//! Holds: work passes only with credit for all of it, and leaves no trace if its caller gives it up.
//! Not here: where credit comes from, and any clock or lock (`allowances`).

use tokio::sync::oneshot;

use crate::runtime::FairQueue;

/// A process draws this fraction of what it has drawn so far, beyond what it lacks. So a busy one needs few
/// draws, and one that ends soon leaves little credit unused.
const AHEAD_PARTS: u64 = 8;

/// Users get equal shares of the credit. While a user's work waits in both lanes, each gets half of that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// A caller waits for the work.
    Now,
    /// Read-ahead.
    Ahead,
}

#[derive(Debug, Default)]
pub(super) struct Credit {
    rate: u64,
    /// Below zero, it is a debt.
    balance: i128,
    drawn: u64,
    waiting: FairQueue<u64, Lane, Waiter>,
    /// True while a draw is under way.
    pub(super) is_drawing: bool,
}

#[derive(Debug)]
struct Waiter {
    amount: u64,
    /// The work may go on when this is dropped.
    paid: oneshot::Sender<()>,
}

impl Credit {
    pub(super) const fn rate(&self) -> u64 {
        self.rate
    }

    /// Credit from another rate is void, because it could last for long at this one.
    pub(super) fn set_rate(&mut self, rate: u64) {
        if self.rate != rate {
            self.rate = rate;
            self.balance = 0;
        }
    }

    /// Takes `amount`. If the work has to wait, returns a channel that closes when it is paid for. Even an
    /// amount of 0 waits for a debt.
    pub(super) fn take(&mut self, amount: u64, user: u64, lane: Lane) -> Option<oneshot::Receiver<()>> {
        let is_next = amount == 0 || self.waiting.is_empty();
        if is_next && self.balance >= i128::from(amount) {
            self.balance -= i128::from(amount);
            return None;
        }
        let (paid, receiver) = oneshot::channel();
        self.waiting.push(user, lane, amount, Waiter { amount, paid });
        Some(receiver)
    }

    /// Takes `amount` for work that must not wait. A debt beyond one second is forgiven, or else much of such
    /// work would stop all other work for long afterwards.
    pub(super) fn charge(&mut self, amount: u64) {
        self.balance = (self.balance - i128::from(amount)).max(-i128::from(self.rate));
    }

    pub(super) fn add(&mut self, amount: u64) {
        self.balance += i128::from(amount);
        self.drawn = self.drawn.saturating_add(amount);
    }

    /// Lets all work pass that waits now, and forgives the debt.
    pub(super) fn waive(&mut self) {
        self.waiting = FairQueue::default();
        self.balance = self.balance.max(0);
    }

    /// Lets the work pass that the credit covers. Returns how much to draw, if anything is lacking.
    pub(super) fn pay_out(&mut self) -> Option<u64> {
        let mut needed = 0;
        while let Some(next) = self.waiting.peek() {
            if !next.paid.is_closed() {
                let amount = i128::from(next.amount);
                if amount > self.balance {
                    needed = amount;
                    break;
                }
                self.balance -= amount;
            }
            self.waiting.pop();
        }
        let lacking = u64::try_from((needed - self.balance).max(0)).unwrap_or(u64::MAX);
        (lacking > 0).then_some(lacking.saturating_add(self.drawn / AHEAD_PARTS))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn credit() -> Credit {
        let mut credit = Credit::default();
        credit.set_rate(100);
        credit
    }

    fn is_paid(receiver: &mut oneshot::Receiver<()>) -> bool {
        receiver.try_recv() == Err(TryRecvError::Closed)
    }

    #[test]
    fn work_passes_in_order_and_only_with_credit_for_all_of_it() {
        let mut credit = credit();
        let mut large = credit.take(5, 0, Lane::Now).unwrap();
        credit.add(4);
        assert_eq!(credit.pay_out(), Some(1));
        let mut small = credit.take(1, 0, Lane::Now).unwrap();
        assert!(credit.take(0, 0, Lane::Now).is_none(), "work that costs nothing waits only for a debt");
        assert!(!is_paid(&mut large) && !is_paid(&mut small));
        credit.add(3);
        assert_eq!(credit.pay_out(), None);
        assert!(is_paid(&mut large) && is_paid(&mut small));
        assert!(credit.take(1, 0, Lane::Now).is_none() && credit.take(1, 0, Lane::Now).is_some());
    }

    #[test]
    fn a_caller_passes_the_queue_of_read_ahead() {
        let mut credit = credit();
        let mut ahead = Vec::from_iter((0..9).map(|_| credit.take(10, 0, Lane::Ahead).unwrap()));
        let mut now = credit.take(1, 0, Lane::Now).unwrap();
        credit.add(11);
        credit.pay_out();
        assert!(is_paid(&mut now) && is_paid(&mut ahead[0]) && !is_paid(&mut ahead[1]));
    }

    #[test]
    fn a_user_passes_the_queue_of_another() {
        let mut credit = credit();
        let mut crowd = Vec::from_iter((0..9).map(|_| credit.take(10, 1, Lane::Now).unwrap()));
        let mut single = credit.take(1, 2, Lane::Now).unwrap();
        credit.add(11);
        credit.pay_out();
        assert!(is_paid(&mut single) && is_paid(&mut crowd[0]) && !is_paid(&mut crowd[1]));
    }

    #[test]
    fn work_that_was_given_up_costs_nothing() {
        let mut credit = credit();
        drop(credit.take(1000, 0, Lane::Ahead));
        assert_eq!(credit.pay_out(), None);
        assert!(credit.waiting.is_empty());
    }

    #[test]
    fn a_debt_delays_later_work_for_at_most_a_second() {
        let mut credit = credit();
        credit.charge(u64::MAX);
        let mut free = credit.take(0, 0, Lane::Now).unwrap();
        assert_eq!(credit.pay_out(), Some(100));
        credit.add(100);
        assert_eq!(credit.pay_out(), None);
        assert!(is_paid(&mut free));
    }

    #[test]
    fn a_lower_rate_keeps_no_credit_of_the_higher_one() {
        let mut credit = credit();
        credit.add(25);
        credit.set_rate(1);
        assert!(credit.take(1, 0, Lane::Now).is_some());
    }
}
