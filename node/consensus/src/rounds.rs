//! Batches leadership confirmations, so that concurrent linearizable reads and node lease renewals share one quorum
//! round.
//!
//! A caller may only use a round that began after it arrived. While one round is in flight, new callers join the next.
//! A stuck round delays the next only briefly.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use openraft::AsyncRuntime;

use crate::ReadError;
use crate::leadership::ConfirmedLeadership;

/// The longest that an unfinished round delays the next.
const DELAY_MAX: Duration = Duration::from_millis(20);

type RoundResult = Result<ConfirmedLeadership, ReadError>;

#[derive(Clone)]
struct Round {
    ended: Shared<BoxFuture<'static, RoundResult>>,
    begun: Arc<AtomicBool>,
}

/// Holds the newest round, which is pending, in flight or finished.
#[derive(Default)]
pub(crate) struct Rounds {
    newest: Mutex<Option<Round>>,
}

impl Rounds {
    /// Joins the pending round, creating one if needed. Any waiter can drive the shared future, so dropping one does
    /// not cancel the round.
    pub(crate) fn join<RT, F>(
        &self,
        confirm: impl FnOnce() -> F + Send + 'static,
    ) -> Shared<BoxFuture<'static, RoundResult>>
    where
        RT: AsyncRuntime,
        F: Future<Output = RoundResult> + Send + 'static,
    {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let pending = newest.as_ref().filter(|round| !round.begun.load(Ordering::SeqCst));
        let round = match pending {
            Some(round) => round.clone(),
            None => {
                let previous = newest.take().map(|round| round.ended);
                let begun = Arc::new(AtomicBool::new(false));
                let begun_flag = begun.clone();
                let ended = async move {
                    if let Some(previous) = previous {
                        RT::select2(previous, RT::sleep(DELAY_MAX)).await;
                    }
                    begun_flag.store(true, Ordering::SeqCst);
                    confirm().await
                };
                let ended = ended.boxed().shared();
                newest.insert(Round { ended, begun }).clone()
            }
        };
        round.ended
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::AtomicU64;

    use futures_util::future::join_all;
    use tokio::sync::oneshot;

    use super::*;
    use crate::leadership::Leadership;

    type Rt = openraft_rt_tokio::TokioRuntime;

    fn confirmed(index: u64) -> RoundResult {
        Ok(ConfirmedLeadership {
            index,
            leadership: Leadership::default(),
        })
    }

    /// A round that returns its sequence number as the read index.
    fn numbered(counter: &Arc<AtomicU64>) -> impl FnOnce() -> std::future::Ready<RoundResult> + Send + 'static {
        let counter = counter.clone();
        move || std::future::ready(confirmed(counter.fetch_add(1, Ordering::SeqCst) + 1))
    }

    #[tokio::test]
    async fn callers_join_the_pending_round_not_one_in_flight() {
        let (rounds, counter) = (Rounds::default(), Arc::new(AtomicU64::new(0)));
        let (end, ends) = oneshot::channel();
        let first = rounds.join::<Rt, _>(move || async move {
            ends.await.unwrap();
            confirmed(0)
        });
        let first = tokio::spawn(first);
        tokio::task::yield_now().await;
        let second: Vec<_> = (0..5).map(|_| rounds.join::<Rt, _>(numbered(&counter))).collect();
        end.send(()).unwrap();
        assert_eq!(first.await.unwrap(), confirmed(0));
        assert!(join_all(second).await.into_iter().all(|ended| ended == confirmed(1)));
        assert_eq!(rounds.join::<Rt, _>(numbered(&counter)).await, confirmed(2));
    }

    #[tokio::test]
    async fn stuck_round_or_dropped_caller_does_not_block_others() {
        let (rounds, counter) = (Rounds::default(), Arc::new(AtomicU64::new(0)));
        let hung = tokio::spawn(rounds.join::<Rt, _>(std::future::pending));
        tokio::task::yield_now().await;
        let dropped = rounds.join::<Rt, _>(numbered(&counter));
        let remaining = rounds.join::<Rt, _>(numbered(&counter));
        drop(dropped);
        assert_eq!(remaining.await, confirmed(1));
        hung.abort();
    }
}
