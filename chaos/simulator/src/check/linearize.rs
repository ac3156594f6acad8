//! Linearizability checker: searches for a sequential order that explains all responses, in which each operation takes
//! effect between its invocation and its return.
//!
//! Uses the Wing-Gong algorithm with Lowe's memoization. An operation with an unknown outcome never returns: it may
//! take effect at any time after its invocation, or never. The search is exponential in the number of concurrent
//! operations, so it is bounded. A history that exceeds the bound is reported as undecided, never as passing.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    /// The object's state.
    type State: Clone + Eq + Hash + Debug;
    /// An operation with its observed response.
    type Operation: Debug;

    /// Returns the state after the operation, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Returns whether the operation is read-only: removing it from a valid history leaves a valid history.
    fn only_looks(&self, operation: &Self::Operation) -> bool;
}

/// One operation of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedOperation<O> {
    /// Invocation time.
    pub called_ns: u64,
    /// Response time, or `None` if the call never returned.
    pub returned_ns: Option<u64>,
    /// The operation with its response.
    pub operation: O,
}

/// The result of [`search`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchResult {
    /// The history is linearizable.
    Order,
    /// The history is not linearizable. The text describes where the longest valid prefix ends.
    None(String),
    /// The search limit was reached.
    Undecided,
}

/// The operations linearized so far: all before `first`, plus those set in `bits`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct LinearizedSet {
    first: usize,
    /// Bits from `first` on, without trailing zeros.
    bits: Vec<u64>,
}

impl LinearizedSet {
    const NONE: Self = Self {
        first: 0,
        bits: Vec::new(),
    };

    fn has(&self, at: usize) -> bool {
        if at < self.first {
            return true;
        }
        let offset = at - self.first;
        self.bits
            .get(offset / 64)
            .is_some_and(|word| word >> (offset % 64) & 1 == 1)
    }

    fn with(&self, at: usize) -> Self {
        let mut next = self.clone();
        let offset = at - self.first;
        if next.bits.len() <= offset / 64 {
            next.bits.resize(offset / 64 + 1, 0);
        }
        next.bits[offset / 64] |= 1 << (offset % 64);
        let full = next.bits.iter().take_while(|word| **word == u64::MAX).count();
        next.bits.drain(..full);
        next.first += 64 * full;
        next
    }
}

/// Searches depth-first for a linearization, visiting at most `budget` configurations.
pub fn search<M: Model>(
    model: &M,
    initial: M::State,
    mut history: Vec<TimedOperation<M::Operation>>,
    budget: usize,
) -> SearchResult {
    history.sort_by_key(|timed| timed.called_ns);
    let completed = history.iter().filter(|timed| timed.returned_ns.is_some()).count();
    let mut stack = vec![(LinearizedSet::NONE, initial, 0)];
    let mut seen = HashSet::new();
    let mut best: Option<(usize, String)> = None;
    while let Some((linearized, state, done)) = stack.pop() {
        if done == completed {
            return SearchResult::Order;
        }
        if !seen.insert((linearized.clone(), state.clone())) {
            continue;
        }
        if seen.len() > budget {
            return SearchResult::Undecided;
        }
        let next = candidates(&history, &linearized);
        if best.as_ref().is_none_or(|(most, _)| done > *most) {
            best = Some((done, describe_failure(&history, &next, &state, done)));
        }
        let before = stack.len();
        for at in next {
            let timed = &history[at];
            let Some(after) = model.step(&state, &timed.operation) else {
                continue;
            };
            let returns = timed.returned_ns.is_some();
            let is_matching_read = returns && after == state && model.only_looks(&timed.operation);
            let configuration = (linearized.with(at), after, done + usize::from(returns));
            if is_matching_read {
                // Linearizing a matching read now rules out no valid order, so skip the alternatives.
                stack.truncate(before);
                stack.push(configuration);
                break;
            }
            stack.push(configuration);
        }
        // Try the earliest invocation first.
        stack[before..].reverse();
    }
    SearchResult::None(best.map(|(_, text)| text).unwrap_or_default())
}

/// Returns the operations that may come next: those invoked before any remaining operation returned.
fn candidates<O>(history: &[TimedOperation<O>], linearized: &LinearizedSet) -> Vec<usize> {
    let (mut next, mut first_return) = (Vec::new(), u64::MAX);
    for (at, timed) in history.iter().enumerate().skip(linearized.first) {
        if timed.called_ns > first_return {
            break;
        }
        if !linearized.has(at) {
            next.push(at);
            first_return = first_return.min(timed.returned_ns.unwrap_or(u64::MAX));
        }
    }
    next
}

/// Maximum number of operations listed in a failure message.
const LISTED_OPERATIONS_MAX: usize = 6;

fn describe_failure<O: Debug, S: Debug>(
    history: &[TimedOperation<O>],
    next: &[usize],
    state: &S,
    done: usize,
) -> String {
    let ms = |ns: u64| format!("{}.{:03}", ns / 1_000_000, ns / 1_000 % 1_000);
    let name = |at: &usize| {
        let timed = &history[*at];
        let until = timed.returned_ns.map_or("no response".to_owned(), ms);
        format!("{:?} from {} ms to {until}", timed.operation, ms(timed.called_ns))
    };
    let named: Vec<String> = next.iter().take(LISTED_OPERATIONS_MAX).map(name).collect();
    format!(
        "after {done} operations the object is {state:?}, and none of these fits next: {}",
        named.join("; ")
    )
}

released_names!(check::linearize);

#[cfg(test)]
mod tests {
    use super::*;

    /// A register of one number, which starts at 0.
    struct Number;

    #[derive(Debug, Clone, PartialEq, Eq)]
    enum RegisterOp {
        Write(u64),
        Read(u64),
    }
    use RegisterOp::{Read, Write};

    impl Model for Number {
        type State = u64;
        type Operation = RegisterOp;

        fn step(&self, state: &u64, operation: &RegisterOp) -> Option<u64> {
            match operation {
                Write(value) => Some(*value),
                Read(value) => (value == state).then_some(*state),
            }
        }

        fn only_looks(&self, operation: &RegisterOp) -> bool {
            matches!(operation, Read(_))
        }
    }

    /// Checks `(call time, return time, operation)` triples. A return time of 0 means that the call never returned.
    fn check(history: &[(u64, u64, RegisterOp)]) -> SearchResult {
        let timed = |(called_ns, returned_ns, operation): &(u64, u64, RegisterOp)| TimedOperation {
            called_ns: *called_ns,
            returned_ns: (*returned_ns > 0).then_some(*returned_ns),
            operation: operation.clone(),
        };
        search(&Number, 0, history.iter().map(timed).collect(), 10_000)
    }

    fn is_linearizable(history: &[(u64, u64, RegisterOp)]) -> bool {
        match check(history) {
            SearchResult::Order => true,
            SearchResult::None(_) => false,
            SearchResult::Undecided => panic!("undecided: {history:?}"),
        }
    }

    #[test]
    fn sequential_read_sees_the_last_write() {
        assert!(is_linearizable(&[
            (1, 2, Write(5)),
            (3, 4, Read(5)),
            (5, 6, Write(6)),
            (7, 8, Read(6))
        ]));
        assert!(!is_linearizable(&[(1, 2, Write(5)), (3, 4, Write(6)), (5, 6, Read(5))]));
        assert!(!is_linearizable(&[(1, 2, Write(5)), (3, 4, Read(0))]));
    }

    #[test]
    fn read_during_a_write_may_see_it_or_not() {
        assert!(is_linearizable(&[(1, 9, Write(5)), (2, 3, Read(0))]));
        assert!(is_linearizable(&[(1, 9, Write(5)), (2, 3, Read(5))]));
        assert!(is_linearizable(&[(1, 9, Write(5)), (2, 3, Read(0)), (4, 5, Read(5))]));
    }

    #[test]
    fn reads_during_a_write_are_monotonic() {
        assert!(!is_linearizable(&[(1, 9, Write(5)), (2, 3, Read(5)), (4, 5, Read(0))]));
    }

    #[test]
    fn two_readers_see_two_writes_in_one_order() {
        let writes = [(1, 20, Write(5)), (1, 20, Write(6))];
        let reads = |second: [u64; 2]| {
            let mut history = writes.to_vec();
            history.extend([(2, 3, Read(5)), (4, 5, Read(6))]);
            history.extend([(6, 7, Read(second[0])), (8, 9, Read(second[1]))]);
            history
        };
        assert!(is_linearizable(&reads([6, 6])));
        assert!(!is_linearizable(&reads([6, 5])));
    }

    #[test]
    fn pending_write_may_take_effect_late_or_never() {
        assert!(is_linearizable(&[(1, 0, Write(5)), (2, 3, Read(0)), (50, 60, Read(0))]));
        assert!(is_linearizable(&[(1, 0, Write(5)), (2, 3, Read(0)), (50, 60, Read(5))]));
        assert!(is_linearizable(&[
            (1, 0, Write(5)),
            (2, 3, Write(6)),
            (4, 5, Read(6)),
            (6, 7, Read(5))
        ]));
    }

    #[test]
    fn pending_write_takes_effect_once_and_not_before_its_call() {
        assert!(!is_linearizable(&[
            (1, 0, Write(5)),
            (2, 3, Read(5)),
            (4, 5, Write(6)),
            (6, 7, Read(5))
        ]));
        assert!(!is_linearizable(&[(1, 2, Read(5)), (3, 0, Write(5))]));
    }

    #[test]
    fn read_of_an_unwritten_value_is_reported() {
        let SearchResult::None(text) = check(&[(1, 2, Write(5)), (3, 4, Read(7))]) else {
            panic!("read of an unwritten value was not caught");
        };
        assert!(text.contains("the object is 5") && text.contains("Read(7)"), "{text}");
    }

    #[test]
    fn exceeding_the_search_limit_is_undecided() {
        // Twenty writes at once, and a read that none of them explains.
        let mut history: Vec<_> = (1..=20).map(|value| (1, 100, Write(value))).collect();
        history.push((1, 100, Read(99)));
        assert_eq!(check(&history), SearchResult::Undecided);
        history.pop();
        assert_eq!(check(&history), SearchResult::Order);
    }

    #[test]
    fn long_history_with_little_concurrency_is_cheap() {
        let pair = |n: u64| [(10 * n, 10 * n + 8, Write(n)), (10 * n + 1, 10 * n + 9, Read(n))];
        let history: Vec<_> = (1..3_000).flat_map(pair).collect();
        assert!(is_linearizable(&history));
    }
}
