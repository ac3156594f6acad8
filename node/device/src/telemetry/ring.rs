//! A ring buffer of one GPU's recent samples.

use std::collections::VecDeque;

use crate::Sample;

/// 15 minutes at one sample per second, which is about 2 MB for eight GPUs.
pub(super) const SAMPLES_MAX: usize = 900;

#[derive(Debug, Default)]
pub(super) struct Ring {
    samples: VecDeque<(u64, Sample)>,
}

impl Ring {
    pub(super) fn push(&mut self, now_ms: u64, sample: Sample) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now_ms, sample));
    }

    pub(super) fn newest(&self) -> Option<(u64, &Sample)> {
        self.samples.back().map(|(at_ms, sample)| (*at_ms, sample))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Sample)> {
        self.samples.iter().map(|(at_ms, sample)| (*at_ms, sample))
    }
}
