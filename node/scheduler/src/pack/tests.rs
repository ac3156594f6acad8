//! Compares the packer with a full scan, and checks its policy and memory bounds.

#![allow(clippy::unwrap_used)]

use super::*;

/// A seeded xorshift64 generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u32) -> u32 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        u32::try_from((self.0 >> 33) % u64::from(bound)).unwrap()
    }
}

/// A node type. `models` are (model index, device count), and `last` marks a last resort.
fn kind(models: &[(u8, u16)], zone: u8, last: bool) -> Kind {
    let group = |(model, devices): &(u8, u16)| Group {
        model: *model,
        devices: *devices,
    };
    Kind {
        groups: models.iter().map(group).collect(),
        zone,
        last,
    }
}

fn pool(rng: &mut Rng, nodes: u32) -> Packer {
    let mut packer = Packer::new();
    for _ in 0..nodes {
        let kind = match rng.below(6) {
            0 => kind(&[(0, 2)], 1, false),
            1 => kind(&[(0, 4), (0, 4)], 1, rng.below(4) == 0),
            2 => kind(&[(1, 8)], 2, false),
            3 => kind(&[(0, 2), (1, 3)], 2, false),
            4 => kind(&[], 1, false),
            _ => kind(&[(2, 8)], 3, false),
        };
        let (cpu, memory) = (
            [16_000, 64_000, 96_000][rng.below(3) as usize],
            [32, 256][rng.below(2) as usize],
        );
        packer.add(kind, cpu, memory * 1024);
    }
    packer
}

fn request(rng: &mut Rng) -> Request {
    let devices = [0, 1, 1, 1, 1, 2, 4, 8, 3][rng.below(9) as usize];
    let milli = match devices {
        0 => 0,
        1 => [1000, 1000, 500, 330, 100, 810, 190][rng.below(7) as usize],
        _ => [1000, 1000, 1000, 400][rng.below(4) as usize],
    };
    let cpu = u32::from(devices.max(1)) * [0, 1_000, 4_000, 11_000][rng.below(4) as usize];
    let mut request = Request::of(devices, milli, cpu, [0, 1024, 65_536][rng.below(3) as usize]);
    request.models = Models([0, 0, 1, 2, 6, 3][rng.below(6) as usize]);
    request.zones = Models([0, 0, 0, 2, 12][rng.below(5) as usize]);
    request.last = rng.below(3) == 0;
    request
}

/// Finds the best node by brute force.
fn scan(packer: &mut Packer, request: &Request) -> Option<u32> {
    let parts = packer.knobs.fullness_parts;
    let mut best: Option<((i64, u16, u32), u32)> = None;
    for node in 0.. {
        if node as usize >= packer.pool.nodes() {
            break;
        }
        if packer.pool.memory_of(node) < request.memory_mib {
            continue;
        }
        if let Some(quote) = packer.quote(node, request) {
            let summary = packer.pool.summary(packer.pool.state_of(node).unwrap()).unwrap();
            let score = (quote.cost, summary.fullness(parts), node);
            if best.is_none_or(|(least, _)| score < least) {
                best = Some((score, node));
            }
        }
    }
    best.map(|(_, node)| node)
}

#[test]
fn indexed_search_matches_a_full_scan() {
    for seed in 1..=6 {
        let mut rng = Rng(seed * 0x9e37_79b9);
        let mut packer = pool(&mut rng, 40);
        let classes: Vec<Request> = (0..30).map(|_| request(&mut rng)).collect();
        let mut live = Vec::new();
        let mut placed = 0;
        for step in 0..2_000 {
            let request = &classes[rng.below(30) as usize];
            packer.learn(request);
            let scanned = scan(&mut packer, request);
            let found = packer.find(request, &|_| true);
            assert_eq!(found, scanned, "seed {seed}, step {step}: {request:?}");
            match found {
                Some(node) => {
                    live.push(packer.take(node, request));
                    placed += 1;
                }
                None if !live.is_empty() => {
                    for _ in 0..=rng.below(8) {
                        if let Some(at) = live.len().checked_sub(1).map(|last| rng.below(last as u32 + 1)) {
                            packer.release(&live.swap_remove(at as usize));
                        }
                    }
                }
                None => {}
            }
        }
        assert!(placed > 200, "{placed} placed");
    }
}

#[test]
fn memory_is_bounded_by_the_node_count() {
    let mut rng = Rng(77);
    let mut packer = pool(&mut rng, 30);
    let mut live = Vec::new();
    for _ in 0..5_000 {
        let request = Request::of(
            1,
            u16::try_from(rng.below(999) + 1).unwrap(),
            rng.below(9_000),
            rng.below(64),
        );
        live.extend(packer.place(&request));
        if live.len() > 40 {
            packer.release(&live.swap_remove(rng.below(40) as usize));
        }
    }
    assert!(packer.states() <= 30);
    // The bounds follow from `band::LOG_MIN` and `family::ENTRIES_MIN`, which add a multiple of the live states.
    assert!(packer.classes.len() <= CLASSES_MAX && packer.pool.log_len() <= 4097 + 2 * 31);
    assert!(packer.families.iter().all(|family| family.len() <= 64 + 5 * 31));
}

#[test]
fn releasing_all_grants_restores_the_pool() {
    let mut rng = Rng(5);
    let mut packer = pool(&mut rng, 20);
    let fresh: Vec<_> = (0..20).map(|node| packer.pool.free_of(node)).collect();
    let mut live = Vec::new();
    for _ in 0..500 {
        let request = request(&mut rng);
        live.extend(packer.place(&request));
    }
    assert!((0..20).any(|node| packer.pool.free_of(node) != fresh[node as usize]));
    live.iter().for_each(|grant| packer.release(grant));
    assert!((0..20).all(|node| packer.pool.free_of(node) == fresh[node as usize]));
}

#[test]
fn placement_is_deterministic() {
    let run = || {
        let mut rng = Rng(9);
        let mut packer = pool(&mut rng, 25);
        (0..800).map(|_| packer.place(&request(&mut rng))).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn fractional_request_fills_a_partly_used_device() {
    let mut packer = Packer::new();
    let node = |packer: &mut Packer| packer.add(kind(&[(0, 2)], 0, false), 64_000, 65_536);
    let (first, second) = (node(&mut packer), node(&mut packer));
    let share = |milli| Request::of(1, milli, 1_000, 0);
    for _ in 0..20 {
        packer.learn(&share(600));
        packer.learn(&share(400));
    }
    let partial = packer.place(&share(600)).unwrap();
    assert_eq!((partial.node, partial.devices), (first, vec![0]));
    let filled = packer.place(&share(400)).unwrap();
    assert_eq!((filled.node, filled.devices), (first, vec![0]));
    // Only the second node still has two whole devices.
    assert_eq!(packer.place(&Request::of(2, 1000, 1_000, 0)).unwrap().node, second);
    assert_eq!(packer.place(&Request::of(2, 1000, 1_000, 0)), None);
}

#[test]
fn scarce_model_is_left_for_requests_that_need_it() {
    let mut packer = Packer::new();
    let scarce = packer.add(kind(&[(0, 4)], 0, false), 64_000, 65_536);
    let plenty = packer.add(kind(&[(1, 4)], 0, false), 64_000, 65_536);
    let needs_scarce = Request {
        models: Models(1),
        ..Request::of(1, 1000, 1_000, 0)
    };
    (0..30).for_each(|_| packer.learn(&needs_scarce));
    assert_eq!(packer.place(&Request::of(1, 1000, 1_000, 0)).unwrap().node, plenty);
    assert_eq!(packer.place(&needs_scarce).unwrap().node, scarce);
}

#[test]
fn cpu_only_request_takes_spare_cpu() {
    let mut packer = Packer::new();
    let tight = packer.add(kind(&[(0, 8)], 0, false), 96_000, 65_536);
    let spare_cpu = packer.add(kind(&[(0, 2)], 0, false), 104_000, 65_536);
    (0..30).for_each(|_| packer.learn(&Request::of(1, 1000, 12_000, 0)));
    let grant = packer.place(&Request::of(0, 0, 32_000, 0)).unwrap();
    assert!(grant.node == spare_cpu && grant.node != tight && grant.devices.is_empty());
}
