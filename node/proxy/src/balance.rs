//! Chooses an instance: the one with the least outstanding work, unless another has the prompt's prefix cached and is not much
//! busier. Pure.

use holdfast_proto::id::LeaseId;

/// Work is counted in prompt tokens. A request that is generating weighs as much as this many.
pub const REQUEST_WORK: u64 = 256;
/// The usual size of a token, which spares the gateway a tokenizer.
pub const BYTES_PER_TOKEN: u64 = 4;
/// The prefixes by which a prompt is recognised, in bytes.
const PREFIX_BYTES: [usize; 8] = [512, 1 << 10, 2 << 10, 4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// Size of each service's prefix hash table. On a collision, the newer prefix wins.
const SLOTS: usize = 4_096;

/// The hashes of a body's prefixes, shortest first.
#[derive(Debug, Clone, Copy, Default)]
pub struct Prefixes([Option<u32>; PREFIX_BYTES.len()]);

impl Prefixes {
    pub fn of(body: &[u8]) -> Self {
        let (mut hash, mut from) = (0, 0);
        Self(PREFIX_BYTES.map(|until| {
            hash = crc32c::crc32c_append(hash, body.get(from..until)?);
            from = until;
            Some(hash)
        }))
    }
}

/// Remembers which instance last got each prefix.
#[derive(Debug, Default)]
pub struct Balancer {
    /// Empty until a body is long enough to have a prefix.
    prefix_table: Vec<Option<(u32, LeaseId)>>,
    /// Rotates, so that ties do not all go to one instance.
    rotation: usize,
}

impl Balancer {
    /// Chooses among instances with their outstanding work.
    pub fn choose(&mut self, candidates: &[(LeaseId, u64)], prefixes: &Prefixes) -> Option<LeaseId> {
        self.rotation = (self.rotation + 1) % candidates.len().max(1);
        let (earlier, later) = candidates.split_at(self.rotation);
        let &(idlest, least) = later.iter().chain(earlier).min_by_key(|(_, work)| *work)?;
        let warm = prefixes.0.iter().zip(PREFIX_BYTES).rev().find_map(|(hash, bytes)| {
            let (stored_hash, lease) = (*self.prefix_table.get((*hash)? as usize % SLOTS)?)?;
            // Waiting behind more work than the cache saves would not pay, and one popular prompt must not overload an instance.
            let bound = least + (bytes as u64 / BYTES_PER_TOKEN).min(least / 2 + 8 * REQUEST_WORK) + REQUEST_WORK;
            let is_usable = candidates.iter().any(|(other, work)| *other == lease && *work <= bound);
            (Some(stored_hash) == *hash && is_usable).then_some(lease)
        });
        let chosen = warm.unwrap_or(idlest);
        for hash in prefixes.0.into_iter().flatten() {
            self.prefix_table.resize(SLOTS, None);
            self.prefix_table[hash as usize % SLOTS] = Some((hash, chosen));
        }
        Some(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(balancer: &mut Balancer, work: [u64; 3], body: &str) -> u64 {
        let candidates = [0, 1, 2].map(|index| (LeaseId::from_index(index as u64), work[index]));
        balancer
            .choose(&candidates, &Prefixes::of(body.as_bytes()))
            .map_or(u64::MAX, |lease| lease.index)
    }

    #[test]
    fn the_least_work_wins_and_ties_rotate() {
        let mut balancer = Balancer::default();
        assert_eq!([0; 3].map(|_| choose(&mut balancer, [0; 3], "")), [1, 2, 0]);
        assert_eq!([0; 3].map(|_| choose(&mut balancer, [9, 9, 1], "")), [2; 3]);
        assert_eq!(balancer.choose(&[], &Prefixes::default()), None);
    }

    #[test]
    fn a_conversation_stays_on_its_instance_until_that_is_too_busy() {
        let (mut balancer, system) = (Balancer::default(), "s".repeat(600));
        let [first, second] = ["a", "b"].map(|user| system.clone() + &user.repeat(4_000));
        assert_eq!(choose(&mut balancer, [0, 1, 1], &first), 0);
        assert_eq!(
            choose(&mut balancer, [900, 0, 1], &second),
            1,
            "a shared system prompt saves too little"
        );
        assert_eq!(choose(&mut balancer, [1_200, 0, 0], &(first.clone() + "next turn")), 0);
        assert_eq!(choose(&mut balancer, [1_300, 1, 0], &first), 2);
    }
}
