//! A queue in which owners wait for their share of a budget.

use std::collections::{BTreeMap, VecDeque};

use super::shares::Shares;

/// The size of a budget. Each limit must be at least as high as the one before it.
///
/// If `shared` is at least twice `each`, two owners never wait for each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most that one owner holds.
    pub each: usize,
    /// The use beyond which only an owner that holds nothing is served.
    pub shared: usize,
    /// The most that all owners hold.
    pub total: usize,
}

/// Requests for parts of a budget, each with a unique key `K`.
///
/// The owner that holds the least is served first, and equal ones take turns. An owner's requests
/// are served in their order. The caller limits the number of requests.
#[derive(Debug)]
pub struct FairQueue<O, K> {
    limits: Limits,
    held: Shares<O, ()>,
    /// The ID in `held` of each granted request.
    granted: BTreeMap<K, u64>,
    /// The owners that wait, in the order of their turns.
    lines: Vec<Line<O, K>>,
}

#[derive(Debug)]
struct Line<O, K> {
    owner: O,
    requests: VecDeque<Request<K>>,
}

#[derive(Debug, Clone, Copy)]
struct Request<K> {
    key: K,
    amount: usize,
}

impl<O: Ord + Clone, K: Ord + Copy> FairQueue<O, K> {
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, held: Shares::default(), granted: BTreeMap::new(), lines: Vec::new() }
    }

    /// Returns whether no request waits or is granted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.granted.is_empty() && self.lines.is_empty()
    }

    /// Adds a request. An amount above [`Limits::each`] takes the owner's whole share.
    pub fn push(&mut self, owner: O, key: K, amount: usize) {
        let request = Request { key, amount: amount.min(self.limits.each) };
        match self.lines.iter_mut().find(|line| line.owner == owner) {
            Some(line) => line.requests.push_back(request),
            None => self.lines.push(Line { owner, requests: [request].into() }),
        }
    }

    /// Grants the next request if it fits, and returns its key. `is_eligible` gets each waiting
    /// owner and the amount that it holds.
    pub fn grant(&mut self, is_eligible: impl Fn(&O, usize) -> bool) -> Option<K> {
        let candidates = self.lines.iter().enumerate().filter_map(|(position, line)| {
            let held = self.held.of(&line.owner);
            let is_within_share = held + line.requests.front()?.amount <= self.limits.each;
            (is_within_share && is_eligible(&line.owner, held)).then_some((held, position))
        });
        let (held, position) = candidates.min()?;

        // Smaller requests do not overtake this one, because they could starve it.
        let Request { key, amount } = *self.lines[position].requests.front()?;
        let limit = if held == 0 { self.limits.total } else { self.limits.shared };
        if self.held.total() + amount > limit {
            return None;
        }

        let mut line = self.lines.remove(position);
        line.requests.pop_front();
        self.granted.insert(key, self.held.insert_amount(line.owner.clone(), amount, ()));
        if !line.requests.is_empty() {
            self.lines.push(line);
        }
        Some(key)
    }

    /// Releases a granted request of `owner`, or withdraws a waiting one.
    pub fn remove(&mut self, owner: &O, key: K) {
        if let Some(id) = self.granted.remove(&key) {
            self.held.remove(owner.clone(), id);
        } else if let Some(line) = self.lines.iter_mut().find(|line| line.owner == *owner) {
            line.requests.retain(|request| request.key != key);
            self.lines.retain(|line| !line.requests.is_empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits { each: 4, shared: 8, total: 12 };

    /// An owner makes a request for an amount, or with `None` removes its oldest one.
    type Step = (usize, Option<usize>);

    fn steps(owners: usize) -> impl Strategy<Value = Vec<Step>> {
        vec((0..owners, prop::option::weighted(0.7, 1usize..6)), 0..50)
    }

    /// Plays the steps of some owners. Returns the step at which each request was granted.
    fn play(steps: &[Step], is_present: impl Fn(usize) -> bool) -> BTreeMap<usize, usize> {
        let mut queue = FairQueue::new(LIMITS);
        let mut open: Vec<usize> = Vec::new();
        let mut granted_at = BTreeMap::new();

        for (step, &(owner, amount)) in steps.iter().enumerate().filter(|(_, it)| is_present(it.0)) {
            if let Some(amount) = amount {
                queue.push(owner, step, amount);
                open.push(step);
            } else if let Some(position) = open.iter().position(|key| steps[*key].0 == owner) {
                queue.remove(&owner, open.remove(position));
            }

            while let Some(key) = queue.grant(|_, _| true) {
                assert!(open.contains(&key) && granted_at.insert(key, step).is_none());
                assert!(queue.held.of(&steps[key].0) <= LIMITS.each && queue.held.total() <= LIMITS.total);
            }
            assert_eq!(open.is_empty(), queue.is_empty());
            assert_eq!(open.is_empty(), queue.held.total() == 0);
        }
        granted_at
    }

    #[test]
    fn reserve_serves_only_the_first_request_of_each_owner() {
        let steps = [(0, Some(4)), (1, Some(4)), (2, Some(1)), (2, Some(1)), (3, Some(1))];
        assert_eq!(Vec::from_iter(play(&steps, |_| true).into_keys()), [0, 1, 2, 4]);
    }

    proptest! {
        #[test]
        fn budget_is_neither_exceeded_nor_left_idle(steps in steps(6)) {
            play(&steps, |_| true);
        }

        #[test]
        fn one_owner_does_not_delay_another(steps in steps(2)) {
            let mut together = play(&steps, |_| true);
            together.retain(|key, _| steps[*key].0 == 0);
            prop_assert_eq!(together, play(&steps, |owner| owner == 0));
        }

        #[test]
        fn owners_take_turns_however_much_they_request(owners in vec(0usize..5, 0..40)) {
            let mut queue = FairQueue::new(Limits { each: 1, shared: 1, total: 1 });
            for (key, owner) in owners.iter().enumerate() {
                queue.push(*owner, key, 1);
            }

            let mut turns = Vec::new();
            while let Some(key) = queue.grant(|_, _| true) {
                turns.push(owners[..key].iter().filter(|owner| **owner == owners[key]).count());
                queue.remove(&owners[key], key);
            }
            prop_assert!(turns.len() == owners.len() && turns.is_sorted());
        }
    }
}
