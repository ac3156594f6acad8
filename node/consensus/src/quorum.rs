//! Which voters still follow this leader, by their answers to its heartbeats.
//!
//! Owns what the last answers said; [`crate::network`] notes them, rounds of confirmation wait for a quorum of them. openraft counts as
//! well, but takes an acknowledged log position for the answer to every append up to it, also to those that left later: a deposed
//! leader whose old answers come late thinks itself confirmed, and serves old state. The one rule: a voter counts only when it has
//! accepted this leadership in answer to a heartbeat that left after the round had begun.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_storage::types::LeaderId;
use openraft::AsyncRuntime;
use openraft_rt::watch::{Watch, WatchReceiver, WatchSender};

use crate::learners::Learners;

type Answers<RT> = BTreeMap<u64, Answer<RT>>;
type Sender<RT> = <<RT as AsyncRuntime>::Watch as Watch>::Sender<Answers<RT>>;

/// The answer of one node to the newest heartbeat that it has answered.
struct Answer<RT: AsyncRuntime> {
    leader: LeaderId,
    sent: RT::Instant,
    follows: bool,
}

/// What heartbeats were answered with.
pub struct Heartbeats<RT: AsyncRuntime> {
    answers: Mutex<Sender<RT>>,
    /// Those whose answers count for nothing.
    pub(crate) learners: Arc<Learners<RT>>,
}

impl<RT: AsyncRuntime> Default for Heartbeats<RT> {
    fn default() -> Self {
        let (answers, _) = RT::Watch::channel(BTreeMap::new());
        Self {
            answers: Mutex::new(answers),
            learners: Arc::default(),
        }
    }
}

impl<RT: AsyncRuntime> Heartbeats<RT> {
    /// Notes the answer to a heartbeat of `leader` that left at `sent`.
    pub(crate) fn note(&self, node: u64, leader: LeaderId, sent: RT::Instant, follows: bool) {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.send_if_modified(|answers| {
            answers.insert(node, Answer { leader, sent, follows });
            true
        });
    }

    /// Waits until a quorum has answered heartbeats that left after `begun`; false when one of them follows another leader.
    /// `voters` is one set, or two while they change: most of each must answer.
    pub(crate) async fn confirm(&self, leader: LeaderId, begun: RT::Instant, voters: &[BTreeSet<u64>]) -> bool {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner).subscribe();
        loop {
            let answered = followers::<RT>(&answers.borrow_and_update(), leader, begun);
            match answered {
                None => return false,
                Some(followers) if is_quorum(voters, &followers) => return true,
                Some(_) => {}
            }
            if answers.changed().await.is_err() {
                return false;
            }
        }
    }
}

/// Who follows the leader, itself included; none when somebody does not any more.
fn followers<RT: AsyncRuntime>(answers: &Answers<RT>, leader: LeaderId, begun: RT::Instant) -> Option<BTreeSet<u64>> {
    let mut followers = BTreeSet::from([leader.node_id]);
    for (node, answer) in answers.iter().filter(|(_, answer)| answer.leader == leader) {
        if !answer.follows {
            return None;
        }
        if answer.sent >= begun {
            followers.insert(*node);
        }
    }
    Some(followers)
}

fn is_quorum(voters: &[BTreeSet<u64>], followers: &BTreeSet<u64>) -> bool {
    let most = |set: &BTreeSet<u64>| set.intersection(followers).count() * 2 > set.len();
    voters.iter().all(most)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use openraft::Instant as _;

    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    const LEADER: LeaderId = LeaderId { term: 3, node_id: 1 };

    fn set(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn most_of_each_set_of_voters_must_follow() {
        type Row<'a> = (&'a [&'a [u64]], &'a [u64], bool);
        let table: [Row<'_>; 7] = [
            (&[&[1]], &[1], true),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3, 4]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4], true),
            // A learner's word counts for nothing.
            (&[&[1, 2, 3]], &[1, 9], false),
        ];
        for (voters, followers, enough) in table {
            let voters: Vec<_> = voters.iter().map(|nodes| set(nodes)).collect();
            assert_eq!(is_quorum(&voters, &set(followers)), enough, "{voters:?} {followers:?}");
        }
    }

    #[test]
    fn only_answers_to_what_left_after_the_round_began_confirm_it() {
        let heartbeats = Heartbeats::<Rt>::default();
        let begun = <Rt as AsyncRuntime>::Instant::now();
        let before = begun - Duration::from_millis(1);
        let voters = [set(&[1, 2, 3])];
        let confirmed = || heartbeats.confirm(LEADER, begun, &voters).now_or_never();
        heartbeats.note(2, LEADER, before, true);
        heartbeats.note(3, LeaderId { term: 2, node_id: 1 }, begun, true);
        assert_eq!(confirmed(), None);
        heartbeats.note(2, LEADER, begun, true);
        assert_eq!(confirmed(), Some(true));
        heartbeats.note(3, LEADER, before, false);
        assert_eq!(confirmed(), Some(false));
    }
}
