//! State and rate of InfiniBand and RoCE ports.

pub(crate) use holdfast_device::fabric::{Port, ports};

use super::Check;

/// Slowest recommended link for multi-node training, in Gb/s.
const RATE_MIN: f64 = 200.0;

pub(crate) fn checks(ports: &[Port]) -> Vec<Check> {
    if ports.is_empty() {
        return vec![Check::warning(
            "rdma",
            "no InfiniBand or RoCE port; multi-node jobs will use TCP",
            "if this machine has an RDMA adapter, load its driver (`modprobe mlx5_ib` for ConnectX)",
        )];
    }
    ports.iter().map(check).collect()
}

// Never an error: unused and slow management ports are common on healthy hosts.
fn check(port: &Port) -> Check {
    let name = format!("{}:{}", port.device, port.number);
    let name = match port.link_layer.as_str() {
        "InfiniBand" => name + " (InfiniBand)",
        "Ethernet" => name + " (RoCE)",
        _ => name,
    };
    let state = port.state.as_deref().unwrap_or("in an unknown state");
    let (problem, fix) = match (state, port.rate) {
        ("ACTIVE", Some(rate)) if rate >= RATE_MIN => {
            return Check::ok("rdma", format!("{name} is active at {rate} Gb/s"));
        }
        ("ACTIVE", Some(rate)) => (
            format!("active at {rate} Gb/s, below {RATE_MIN} Gb/s"),
            "check the cable and the switch port's speed, or exclude this port with NCCL_IB_HCA",
        ),
        ("ACTIVE", None) => ("active at an unknown rate".to_owned(), "check the link with `ibstat`"),
        ("INIT" | "ARMED", _) => (
            state.to_owned(),
            "start a subnet manager, such as opensm, on the fabric",
        ),
        _ => (
            state.to_owned(),
            "if this port should be in use, check its cable and switch port",
        ),
    };
    Check::warning("rdma", format!("{name} is {problem}"), fix)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::Status;
    use super::super::tests::assert_check;
    use super::*;

    /// Checks a sysfs tree given as `path:value` lines.
    fn check_tree(listing: &str) -> Vec<Check> {
        let sysfs = tempfile::tempdir().unwrap();
        for (path, value) in listing.lines().filter_map(|line| line.split_once(':')) {
            let path = sysfs.path().join("class/infiniband").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        checks(&ports(sysfs.path()))
    }

    #[test]
    fn a_port_must_be_active_and_fast() {
        assert_check(&check_tree("")[0], Status::Warning, "no InfiniBand");
        for (state, rate, status, detail) in [
            ("4: ACTIVE", "200 Gb/sec (4X HDR)", Status::Ok, "hca:1 is active at 200"),
            ("4: ACTIVE", "2.5 Gb/sec (1X SDR)", Status::Warning, "2.5 Gb/s, below"),
            ("4: ACTIVE", "", Status::Warning, "unknown rate"),
            ("2: INIT", "400 Gb/sec (4X NDR)", Status::Warning, "INIT"),
            ("1: DOWN", "400 Gb/sec (4X NDR)", Status::Warning, "DOWN"),
            ("", "", Status::Warning, "unknown state"),
        ] {
            let checks = check_tree(&format!("hca/ports/1/state:{state}\nhca/ports/1/rate:{rate}"));
            assert_check(&checks[0], status, detail);
        }
    }

    #[holdfast_test_macros::needs_data]
    #[test]
    fn captures_of_real_hosts() {
        let captures = holdfast_base::testing::data_path("hardware/infiniband");
        let capture = |name| check_tree(&fs::read_to_string(captures.join(name)).unwrap());

        let h100 = capture("h100-sysfs.txt");
        assert_eq!(h100.len(), 9);
        for check in &h100[..8] {
            assert_check(check, Status::Ok, "(InfiniBand) is active at 400 Gb/s");
        }
        assert_check(&h100[8], Status::Ok, "mlx5_bond_0:1 (RoCE) is active at 200 Gb/s");

        let older = capture("procfs-sysfs.txt");
        assert_eq!(older.len(), 4);
        for (check, rate) in older.iter().zip([100, 40, 40, 25]) {
            assert_check(check, Status::Warning, &format!("at {rate} Gb/s"));
        }
    }
}
