use super::*;

#[test]
fn tenant_furthest_over_its_disk_share_is_stopped() {
    // (blue, red, free bytes, the tenant to stop and its excess). Each tenant is (GPUs out of eight, bytes used).
    for (blue, red, free, expected) in [
        ((1, 60), (1, 880), 60, Some(("red", 755))),
        ((7, 800), (1, 200), 0, Some(("red", 75))),
        ((7, 875), (1, 125), 0, None),
        ((1, 9), (1, 5), 0, None),
        ((4, 900), (1, 100), 0, Some(("blue", 400))),
    ] {
        let usage = |(gpus, cache): (u64, u64)| Usage {
            cache,
            share: gpus * FULL_SHARE / 8,
            ..Usage::default()
        };
        let tenants = Tenants::from([
            ("blue".parse().unwrap(), usage(blue)),
            ("red".parse().unwrap(), usage(red)),
        ]);
        let over = furthest_over(&tenants, free, 40).map(|(tenant, excess)| (tenant.as_str(), excess));
        assert_eq!(over, expected, "{blue:?} {red:?}");
    }
}

fn disk(free: u64, inode_bytes: u64) -> Disk {
    Disk {
        total: 1_000,
        free,
        inode_bytes,
        bytes_per_inode: inode_bytes,
        free_inodes: 0,
    }
}

#[test]
fn a_launch_on_a_full_disk_is_rescheduled_only_if_other_data_filled_it() {
    for (cache, free, expected) in [(10, 0, true), (250, 45, true), (251, 45, false), (10, 490, false)] {
        let usage = Usage {
            cache,
            share: FULL_SHARE / 2,
            ..Usage::default()
        };
        assert_eq!(usage.is_displaced(disk(free, 0)), expected, "{cache} {free}");
    }
}

#[test]
fn a_small_tenant_waits_for_an_eviction_in_progress() {
    for (cache, evicted_ago_ms, expected) in [
        (30, Some(40), true),
        (251, Some(40), false),
        (30, Some(EVICTION_GRACE_MS), false),
        (30, None, false),
    ] {
        let usage = Usage {
            cache,
            share: FULL_SHARE / 2,
            ..Usage::default()
        };
        assert_eq!(
            usage.awaits_eviction(disk(20, 0), evicted_ago_ms),
            expected,
            "{cache} {evicted_ago_ms:?}"
        );
    }
}

#[test]
fn a_disk_without_inodes_is_full_but_a_low_one_is_not() {
    let has_room = [0, 39, 40].map(|free| disk(free, 1).check_inodes().is_ok());
    assert_eq!(has_room, [false, false, true]);
}

#[test]
fn files_from_before_a_daemon_restart_are_not_growth() {
    let run: RunKey = "0-57-e3-a1".parse().unwrap();
    let mut meter = Meter::default();
    for bytes in [15, 40] {
        meter.seed_baseline(&BTreeMap::from([(run, bytes)]));
        meter.next_ms = MEASURE_EVERY_MS;
        assert_eq!(meter.baseline[&run], 15);
    }
}

#[test]
fn a_full_disk_is_measured_once_more_when_the_grace_period_ends() {
    let mut meter = Meter::default();
    assert_eq!(meter.due_ms(1_000), 61_000);
    meter.critical_since_ms = Some(1_000);
    assert_eq!(
        [1_000, 16_000, 16_001].map(|now_ms| meter.due_ms(now_ms)),
        [16_001, 16_001, 76_001]
    );
}
