//! Judges an instance by its real requests, in windows that are long enough to ignore a blip or one bad client.

use holdfast_proto::service::Finding;
use hyper::StatusCode;

const WINDOW_MS_MIN: u64 = 5_000;
const WINDOW_REQUESTS_MIN: u32 = 5;

#[derive(Default)]
pub(crate) struct Outcomes {
    since_ms: Option<u64>,
    requests: u32,
    failed: u32,
}

impl Outcomes {
    /// `None` stands for a request that got no response.
    pub(crate) fn count(&mut self, status: Option<StatusCode>) {
        match status.map(|status| status.as_u16()) {
            // The client's mistake, or overload.
            Some(400..=499 | 501 | 503) => return,
            Some(..400) => {}
            _ => self.failed += 1,
        }
        self.requests += 1;
    }

    /// Closes the window, if it is complete.
    pub(crate) fn judge(&mut self, now_ms: u64) -> Option<Finding> {
        let since_ms = (self.requests > 0).then(|| *self.since_ms.get_or_insert(now_ms))?;
        let is_complete = self.requests >= WINDOW_REQUESTS_MIN && now_ms >= since_ms + WINDOW_MS_MIN;
        let Self { requests, failed, .. } = is_complete.then(|| std::mem::take(self))?;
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
            assert_eq!([0, WINDOW_MS_MIN].map(|now_ms| outcomes.judge(now_ms)), [None, finding]);
        }
    }
}
