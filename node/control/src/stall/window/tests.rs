use holdfast_device::ReadingError;

use super::*;

const H100: Gpu = Gpu {
    id: DeviceId([1; 16]),
    limit_mw: 700_000,
    is_fraction: false,
};
const TIMEOUT: Span = Span::seconds(60);

fn sample(kernel_percent: u32, memory_percent: u32, watts: u32) -> Sample {
    Sample {
        utilisation_percent: Ok(kernel_percent),
        memory_utilisation_percent: Ok(memory_percent),
        power_mw: Ok(watts * 1_000),
        temperature_c: Err(ReadingError::NotSupported),
        memory_temperature_c: Err(ReadingError::NotSupported),
        energy_mj: Err(ReadingError::NotSupported),
        memory_used_mib: Err(ReadingError::NotSupported),
        memory_free_mib: Err(ReadingError::NotSupported),
        sm_clock_mhz: Err(ReadingError::NotSupported),
        memory_clock_mhz: Err(ReadingError::NotSupported),
        throttle_reasons: Err(ReadingError::NotSupported),
        ecc_single_bit: Err(ReadingError::NotSupported),
        ecc_double_bit: Err(ReadingError::NotSupported),
        remapped_correctable: Err(ReadingError::NotSupported),
        remapped_uncorrectable: Err(ReadingError::NotSupported),
        remap_pending: Err(ReadingError::NotSupported),
        remap_failed: Err(ReadingError::NotSupported),
        pcie_replays: Err(ReadingError::NotSupported),
        nvlink_crc_errors: Err(ReadingError::NotSupported),
        coolant_decic: Err(ReadingError::NotSupported),
        optical_rx_centidbm: Err(ReadingError::NotSupported),
    }
}

/// Returns the second at which a rank with these samples is reported. Cluster time steps by a day every second.
fn reported_at(gpu: Gpu, at: impl Fn(u32) -> Option<Sample>) -> Option<u32> {
    let mut window = Window::new(0, None);
    (1..300).find(|second| {
        let now_ms = u64::from(*second) * 1_000;
        let evidence = window.read(gpu, at(*second).iter().map(|sample| (now_ms, sample)), now_ms);
        window.observe(evidence, now_ms, false);
        window.evaluate((Timestamp(now_ms * 86_400), now_ms), TIMEOUT, Timestamp(0));
        window.quiet_since.is_some()
    })
}

#[test]
fn only_a_spinning_or_idle_gpu_shows_no_progress() {
    let fraction = Gpu {
        is_fraction: true,
        ..H100
    };
    // Kernel and memory utilization in percent, power in watts, and the second at which the rank is reported.
    for (case, gpu, (kernel, memory, watts), expected) in [
        ("stuck collective", H100, (100, 0, 152), Some(60)),
        ("the rank that it waits for", H100, (0, 0, 129), Some(60)),
        ("steady high power", H100, (100, 0, 650), None),
        ("small model", H100, (35, 3, 150), None),
        ("memory-bound", H100, (100, 70, 280), None),
        ("busy fraction", fraction, (100, 0, 152), None),
        ("idle fraction", fraction, (0, 0, 129), Some(60)),
    ] {
        assert_eq!(
            reported_at(gpu, |second| Some(sample(kernel, memory, watts + second % 4))),
            expected,
            "{case}"
        );
    }
    assert_eq!(
        reported_at(H100, |second| Some(sample(100, 0, 150 + second % 30 * 3))),
        None
    );
}

#[test]
fn missing_readings_restart_the_window() {
    let stuck = || sample(100, 0, 152);
    assert_eq!(reported_at(H100, |_| None), None);
    assert_eq!(
        reported_at(H100, |second| (!(30..40).contains(&second)).then(stuck)),
        Some(100)
    );
    assert_eq!(
        reported_at(H100, |_| Some(Sample {
            power_mw: Err(ReadingError::NotSupported),
            ..stuck()
        })),
        None
    );
}

#[test]
fn a_stall_outlasts_a_restart_of_the_daemon_until_any_rank_makes_progress() {
    for (evidence, is_stalled) in [(Evidence::Progress, true), (Evidence::NoProgress, false)] {
        let mut window = Window::new(0, Some(Timestamp(7)));
        window.observe(Evidence::Unknown, 1_000, true);
        assert_eq!(window.quiet_since, Some(Timestamp(7)));
        window.observe(evidence, 2_000, is_stalled);
        assert_eq!(window.quiet_since, None);
    }
}
