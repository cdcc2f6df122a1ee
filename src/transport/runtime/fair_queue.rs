//! [`FairQueue`]: the order in which waiting work is served. It is pure: it has no clock, lock or task.
//!
//! This is start-time fair queueing on two levels: among users, and among the streams of each user.
//! Holds: users who keep waiting are served equal costs, however many streams they have. Nobody starves, not
//! even beside an endless row of new users. A pause earns no credit. A stream keeps its own order.
//! Not here: how much work may run at once. The owner of the queue bounds that by the time that it takes.

use std::collections::BTreeMap;

/// Work that waits. A cost is in any unit of the owner, such as bytes. Work that should get a smaller share
/// states a multiple of its cost.
#[derive(Debug)]
pub struct FairQueue<User, Stream, Item> {
    users: Rotation<User, Rotation<Stream, Line<Item>>>,
    pushed_count: u64,
    len: usize,
}

/// The items of one stream with their costs, by their numbers.
type Line<Item> = BTreeMap<u64, (u64, Item)>;

/// Names an item while it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTicket<User, Stream> {
    user: User,
    stream: Stream,
    number: u64,
}

impl<User, Stream, Item> Default for FairQueue<User, Stream, Item> {
    fn default() -> Self {
        Self { users: Rotation::default(), pushed_count: 0, len: 0 }
    }
}

impl<User: Ord + Clone, Stream: Ord + Clone, Item> FairQueue<User, Stream, Item> {
    /// Adds an item at the end of its stream. A cost of 0 counts as 1.
    pub fn push(&mut self, user: User, stream: Stream, cost: u64, item: Item) -> QueueTicket<User, Stream> {
        let number = self.pushed_count;
        self.pushed_count += 1;
        self.len += 1;
        self.users.join(&user).join(&stream).insert(number, (cost.max(1), item));
        QueueTicket { user, stream, number }
    }

    /// The item whose turn it is.
    #[must_use]
    pub fn peek(&self) -> Option<&Item> {
        let (_, streams) = self.users.first()?;
        let (_, line) = streams.first()?;
        line.values().next().map(|(_, item)| item)
    }

    /// Takes the item whose turn it is, and charges its cost to its user and its stream.
    pub fn pop(&mut self) -> Option<Item> {
        let (user, streams) = self.users.first()?;
        let (stream, line) = streams.first()?;
        let (&number, &(cost, _)) = line.first_key_value()?;
        let ticket = QueueTicket { user: user.clone(), stream: stream.clone(), number };
        self.users.charge_first(cost)?.charge_first(cost);
        self.cancel(&ticket)
    }

    /// Takes an item out without a charge. `None` if it no longer waits.
    pub fn cancel(&mut self, ticket: &QueueTicket<User, Stream>) -> Option<Item> {
        let streams = self.users.work_of(&ticket.user)?;
        let line = streams.work_of(&ticket.stream)?;
        let (_, item) = line.remove(&ticket.number)?;
        self.len -= 1;
        if line.is_empty() {
            streams.leave(&ticket.stream);
        }
        if streams.waiting.is_empty() {
            self.users.leave(&ticket.user);
        }
        Some(item)
    }

    /// The number of items that wait.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// True if no item waits.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// The members of one level, which take turns.
#[derive(Debug)]
struct Rotation<Key, Work> {
    /// The cost that a member would have been served if it had always waited. A new member starts here.
    virtual_time: u128,
    /// The start of the turn that was served last. No member starts before it.
    last_start: u128,
    turn_count: u64,
    members: BTreeMap<Key, (QueueTurn, Work)>,
    waiting: BTreeMap<QueueTurn, Key>,
    /// Members without work whose next turn has not come yet. If they were forgotten, one that sends
    /// a request at a time would always be first.
    resting: BTreeMap<QueueTurn, Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueTurn {
    start: u128,
    /// Breaks a tie in the order of arrival.
    number: u64,
}

impl<Key, Work> Default for Rotation<Key, Work> {
    fn default() -> Self {
        Self {
            virtual_time: 0,
            last_start: 0,
            turn_count: 0,
            members: BTreeMap::new(),
            waiting: BTreeMap::new(),
            resting: BTreeMap::new(),
        }
    }
}

impl<Key: Ord + Clone, Work: Default> Rotation<Key, Work> {
    fn join(&mut self, key: &Key) -> &mut Work {
        let fresh = self.turn_at(self.virtual_time);
        let (turn, work) = self.members.entry(key.clone()).or_insert_with(|| (fresh, Work::default()));
        self.resting.remove(turn);
        self.waiting.entry(*turn).or_insert_with(|| key.clone());
        work
    }

    const fn turn_at(&mut self, start: u128) -> QueueTurn {
        self.turn_count += 1;
        QueueTurn { start, number: self.turn_count }
    }

    fn first(&self) -> Option<(&Key, &Work)> {
        let key = self.waiting.values().next()?;
        self.members.get(key).map(|(_, work)| (key, work))
    }

    fn work_of(&mut self, key: &Key) -> Option<&mut Work> {
        self.members.get_mut(key).map(|(_, work)| work)
    }

    /// Moves the first member back by `cost`, and returns its work.
    fn charge_first(&mut self, cost: u64) -> Option<&mut Work> {
        let member_count = self.waiting.len() as u128;
        let (served, key) = self.waiting.pop_first()?;
        let share = u128::from(cost).div_ceil(member_count);
        let next = self.turn_at(served.start + u128::from(cost));
        let advanced = (self.virtual_time + share).clamp(served.start, next.start);
        self.virtual_time = self.virtual_time.max(advanced);
        self.last_start = served.start;
        self.forget_rested();
        let (turn, work) = self.members.get_mut(&key)?;
        *turn = next;
        self.waiting.insert(next, key);
        Some(work)
    }

    fn leave(&mut self, key: &Key) {
        if let Some((turn, _)) = self.members.get(key) {
            self.resting.extend(self.waiting.remove_entry(turn));
        }
        self.forget_rested();
    }

    /// When nobody waits, nobody is owed anything either.
    fn forget_rested(&mut self) {
        let is_idle = self.members.len() == self.resting.len();
        while let Some(first) = self.resting.first_entry()
            && (is_idle || first.key().start <= self.last_start)
        {
            self.members.remove(&first.remove());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hash, Hasher};

    use super::*;

    const COST_MAX: u64 = 1000;

    /// Each item repeats its user, its stream and its cost.
    type Queue = FairQueue<u64, u64, (u64, u64, u64)>;

    fn random(seed: impl Hash, bound: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        seed.hash(&mut hasher);
        hasher.finish() % bound
    }

    fn push(queue: &mut Queue, user: u64, stream: u64, cost: u64) {
        queue.push(user, stream, cost, (user, stream, cost));
    }

    #[test]
    fn users_get_equal_shares_whatever_their_streams_and_costs() {
        for seed in 0..20 {
            let mut queue = Queue::default();
            let mut served = [vec![0_u64; 1], vec![0; 8], vec![0; 3]];
            for (user, streams) in (0..).zip(&served) {
                for stream in 0..streams.len() as u64 {
                    push(&mut queue, user, stream, 1);
                    push(&mut queue, user, stream, 1);
                }
            }
            let spread = |sums: &[u64]| sums.iter().max().unwrap() - sums.iter().min().unwrap();
            for step in 0..1000 {
                let (user, stream, cost) = queue.pop().unwrap();
                served[usize::try_from(user).unwrap()][usize::try_from(stream).unwrap()] += cost;
                let bound = 1 + random((seed, user, stream), COST_MAX);
                push(&mut queue, user, stream, 1 + random((seed, step), bound));
                let of_users = served.each_ref().map(|streams| streams.iter().sum());
                assert!(spread(&of_users) <= COST_MAX, "seed {seed}: {served:?}");
                assert!(served.iter().all(|streams| spread(streams) <= COST_MAX), "seed {seed}: {served:?}");
            }
        }
    }

    #[test]
    fn a_user_with_one_request_at_a_time_gets_half() {
        for costs in [[10, 1000], [1000, 10], [100, 100]] {
            let mut queue = Queue::default();
            push(&mut queue, 0, 0, costs[0]);
            (0..8).for_each(|stream| push(&mut queue, 1, stream, costs[1]));
            let mut served = [0, 0];
            for _ in 0..5000 {
                let (user, stream, cost) = queue.pop().unwrap();
                served[usize::from(user == 1)] += cost;
                push(&mut queue, user, stream, cost);
            }
            let percent = served[0] * 100 / (served[0] + served[1]);
            assert!((45..=55).contains(&percent), "{costs:?}: {served:?}");
        }
    }

    #[test]
    fn an_endless_row_of_new_users_or_streams_starves_nobody_and_is_forgotten() {
        for has_own_user in [false, true] {
            let mut queue = Queue::default();
            let mut newcomers = (1..).map(|number| (number * u64::from(has_own_user), number));
            push(&mut queue, 0, 0, COST_MAX);
            newcomers.by_ref().take(4).for_each(|(user, stream)| push(&mut queue, user, stream, 100));
            let mut passed = 0;
            for _ in 0..5000 {
                let (_, stream, cost) = queue.pop().unwrap();
                passed = if stream == 0 { 0 } else { passed + cost };
                assert!(passed <= 6 * COST_MAX);
                let (user, stream) = if stream == 0 { (0, 0) } else { newcomers.next().unwrap() };
                push(&mut queue, user, stream, cost);
            }
            assert!(queue.users.members.len() < 20);
            assert!(queue.users.members.values().all(|(_, streams)| streams.members.len() < 20));
        }
    }

    #[test]
    fn a_pause_earns_no_credit_and_costs_at_most_one_turn() {
        let mut queue = Queue::default();
        push(&mut queue, 1, 0, 10);
        (0..200).for_each(|_| push(&mut queue, 0, 0, 10));
        (0..100).for_each(|_| assert!(queue.pop().is_some()));
        (0..20).for_each(|_| push(&mut queue, 1, 0, 10));
        for _ in 0..20 {
            assert_ne!(queue.pop(), queue.pop());
        }
    }

    #[test]
    fn each_item_leaves_once_in_the_order_of_its_stream_and_a_cancelled_one_frees_its_place() {
        let mut queue = FairQueue::default();
        let mut waiting = BTreeMap::new();
        for step in 0..10_000_u64 {
            if step < 9000 && random((step, "push"), 2) == 0 {
                let user = random((step, "user"), 4);
                let stream = random((step, "stream"), 3);
                waiting.insert(step, queue.push(user, stream, random(step, COST_MAX), step));
            } else if let Some(ticket) = waiting.remove(&step.saturating_sub(random(step, 20))) {
                assert!(queue.cancel(&ticket).is_some());
                assert_eq!(queue.cancel(&ticket), None);
            } else if let Some(&next) = queue.peek() {
                assert_eq!(queue.pop(), Some(next));
                let served = waiting.remove(&next).unwrap();
                let mut earlier = waiting.range(..next).map(|(_, ticket)| ticket);
                assert!(earlier.all(|ticket| ticket.user != served.user || ticket.stream != served.stream));
            }
            assert_eq!(queue.len(), waiting.len());
        }
        assert!(queue.is_empty());
        assert!(queue.users.members.is_empty());
    }
}
