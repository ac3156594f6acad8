//! Evaluates an instance by its real requests, in windows that are long enough to ignore a blip or one bad client.

use std::sync::Mutex;

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::service::Finding;
use hyper::{Method, StatusCode};

const WINDOW_MS_MIN: u64 = 5_000;
const WINDOW_REQUESTS_MIN: u32 = 5;
/// Overload looks the same as a hang or a constant 503, unless nothing succeeds for this long.
const STUCK_MS_MIN: u64 = 30_000;
/// A client that disconnects sooner has cancelled, not timed out.
const ABANDONED_MS_MIN: u64 = 2_000;

/// A request in flight. Dropping it means that its client has disconnected.
pub(crate) struct Pending<'a> {
    outcomes: &'a Mutex<Outcomes>,
    began_ms: u64,
    /// Its index in `has_served`.
    class: usize,
    is_anonymous: bool,
}

impl<'a> Pending<'a> {
    pub(crate) fn new(outcomes: &'a Mutex<Outcomes>, method: &Method, is_anonymous: bool) -> Self {
        Self {
            outcomes,
            began_ms: OsClock.boot_ms(),
            class: method.is_safe().into(),
            is_anonymous,
        }
    }

    pub(crate) fn finish(self, status: Option<StatusCode>) {
        self.count(status);
        std::mem::forget(self);
    }

    fn count(&self, status: Option<StatusCode>) {
        let (mut outcomes, succeeded) = (
            crate::lock(self.outcomes),
            status.is_some_and(|status| status.as_u16() < 400),
        );
        outcomes.has_served[self.class] |= succeeded;
        // An anonymous client that finds one broken path must not roll back a working release.
        if succeeded || !(self.is_anonymous && outcomes.has_served[self.class]) {
            outcomes.count(status);
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if OsClock.boot_ms() >= self.began_ms + ABANDONED_MS_MIN {
            self.count(Some(StatusCode::SERVICE_UNAVAILABLE));
        }
    }
}

#[derive(Default)]
pub(crate) struct Outcomes {
    since_ms: Option<u64>,
    requests: u32,
    failed: u32,
    /// Requests that got 503 or were abandoned. They are not among `requests`.
    unserved: u32,
    /// Whether any request has ever succeeded, for unsafe methods (index 0) and safe methods (index 1).
    has_served: [bool; 2],
}

impl Outcomes {
    /// `None` stands for a request that got no response.
    fn count(&mut self, status: Option<StatusCode>) {
        match status.map(|status| status.as_u16()) {
            // The client's mistake.
            Some(400..=499 | 501) => return,
            Some(503) => {
                self.unserved += 1;
                return;
            }
            Some(..400) => {}
            _ => self.failed += 1,
        }
        self.requests += 1;
    }

    fn take_window(&mut self) -> Self {
        let window = std::mem::take(self);
        self.has_served = window.has_served;
        window
    }

    /// Closes the window if it is complete, and returns whether the instance is serving or failing.
    pub(crate) fn evaluate(&mut self, now_ms: u64) -> Option<Finding> {
        let since_ms = (self.requests + self.unserved > 0).then(|| *self.since_ms.get_or_insert(now_ms))?;
        if now_ms >= since_ms + STUCK_MS_MIN && self.unserved >= WINDOW_REQUESTS_MIN {
            let Self {
                requests,
                failed,
                unserved,
                ..
            } = self.take_window();
            return (failed == requests).then_some(Finding::Failing(failed + unserved, requests + unserved));
        }
        let is_complete = self.requests >= WINDOW_REQUESTS_MIN && now_ms >= since_ms + WINDOW_MS_MIN;
        let Self { requests, failed, .. } = is_complete.then(|| self.take_window())?;
        Some(if failed > requests / 2 {
            Finding::Failing(failed, requests)
        } else {
            Finding::Serving
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_errors_count_only_until_that_method_class_has_succeeded() {
        for (method, is_anonymous, failed) in [(Method::GET, true, 0), (Method::POST, true, 1), (Method::GET, false, 1)]
        {
            let outcomes = Mutex::<Outcomes>::default();
            Pending::new(&outcomes, &Method::GET, true).finish(Some(StatusCode::OK));
            crate::lock(&outcomes).take_window();
            Pending::new(&outcomes, &method, is_anonymous).finish(None);
            assert_eq!(crate::lock(&outcomes).failed, failed);
        }
    }

    #[test]
    fn overload_fails_an_instance_only_while_nothing_succeeds() {
        for (requests, finding) in [(1, None), (0, Some(Finding::Failing(9, 9)))] {
            let mut outcomes = Outcomes {
                requests,
                ..Outcomes::default()
            };
            (0..9).for_each(|_| outcomes.count(Some(StatusCode::SERVICE_UNAVAILABLE)));
            assert_eq!(
                [0, WINDOW_MS_MIN, STUCK_MS_MIN].map(|now_ms| outcomes.evaluate(now_ms)),
                [None, None, finding]
            );
        }
    }

    #[test]
    fn only_a_majority_of_its_own_errors_fails_an_instance() {
        for (statuses, finding) in [
            ([200, 200, 302, 500, 500, 500], Some(Finding::Serving)),
            ([200, 200, 404, 500, 502, 0], Some(Finding::Failing(3, 5))),
            ([429, 503, 500, 500, 500, 500], None),
        ] {
            let mut outcomes = Outcomes::default();
            statuses
                .iter()
                .for_each(|status| outcomes.count(StatusCode::from_u16(*status).ok()));
            assert_eq!(
                [0, WINDOW_MS_MIN].map(|now_ms| outcomes.evaluate(now_ms)),
                [None, finding]
            );
        }
    }
}
