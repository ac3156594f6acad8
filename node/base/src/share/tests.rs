use futures_util::FutureExt;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn party(tenant: u8, user: Option<u8>) -> Party {
    let user = user.map(|user| format!("u{user}"));
    Party::of(&format!("t{tenant}").parse().unwrap(), user.as_deref())
}

/// Each party in turn takes all that it can.
fn greedy(pool: &Pool, parties: impl Iterator<Item = Party>) -> (Vec<u64>, Vec<Share>) {
    let shares = Vec::from_iter(parties.filter_map(|party| pool.take_up_to(&party, u64::MAX).ok()));
    (shares.iter().map(Share::units).collect(), shares)
}

#[test]
fn greedy_tenants_leave_room_for_the_next_and_for_the_node() {
    let pool = Pool::new("threads", 64, 16);
    let (units, shares) = greedy(&pool, (0..20).map(|tenant| party(tenant, None)));
    assert_eq!(units, [16, 16, 12, 6, 3, 1, 1, 1]);
    assert_eq!(pool.take(&party(30, None)).unwrap_err(), Exhausted::Node("threads"));
    let error = pool.take(&party(0, None)).unwrap_err().to_string();
    assert_eq!(error, "tenant t0 reached this node's limit of 16 threads; retry later");
    assert_eq!(pool.take_up_to(&Party::Node, 100).unwrap().units(), 8);
    drop(shares);
    assert_eq!(pool.taken(), 0);
}

#[test]
fn members_and_addresses_divide_one_tenants_share() {
    let pool = Pool::new("threads", 1_024, 32);
    let (units, _members) = greedy(&pool, (0..9).map(|user| party(0, Some(user))));
    assert_eq!(units, [24, 4, 2, 1, 1]);
    let (units, _callers) = greedy(&pool, (0..9).map(|host| Party::Address([10, 0, 0, host].into())));
    assert_eq!(units, [24, 4, 2, 1, 1]);
    assert_eq!(pool.take_up_to(&party(1, None), 99).unwrap().units(), 32);
}

#[test]
fn a_moved_share_frees_its_pool_and_a_rejected_one_stays() {
    let (saves, copies, tenant) = (Pool::new("MiB", 64, 8), Pool::new("MiB", 64, 4), party(0, None));
    let [mut first, mut second] = [3, 2].map(|units| saves.take_up_to(&tenant, units).unwrap());
    first.move_to(&copies).unwrap();
    assert!(second.move_to(&copies).is_err());
    assert_eq!((saves.taken(), copies.taken()), (2, 3));
}

#[test]
fn a_waiter_gets_what_is_returned() {
    let (pool, tenant) = (Pool::new("MiB", 64, 4), party(0, None));
    let mut held = pool.empty(&tenant);
    held.cover(3 << 20).unwrap();
    assert!(held.cover(5 << 20).is_err());
    let mut waiting = Box::pin(pool.wait(&tenant, 2));
    assert!((&mut waiting).now_or_never().is_none());
    held.shrink_to(2);
    assert_eq!(waiting.now_or_never().unwrap().units(), 2);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_order_of_three_tenants_requests_locks_out_a_fourth(
        steps in prop::collection::vec((0..3_u8, prop::option::of(0..3_u8), 0..300_u64), 0..60),
    ) {
        let (pool, mut shares) = (Pool::new("threads", 256, 96), Vec::new());
        for (tenant, user, units) in steps {
            match units % 4 {
                0 if !shares.is_empty() => drop(shares.swap_remove(units as usize % shares.len())),
                _ => shares.extend(pool.take_up_to(&party(tenant, user), units + 1)),
            }
            prop_assert_eq!(pool.taken(), shares.iter().map(Share::units).sum::<u64>());
            prop_assert!(pool.take(&party(3, Some(0))).is_ok());
        }
        shares.clear();
        prop_assert!(pool.usage().held.is_empty());
    }
}
