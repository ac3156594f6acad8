//! Reads an image's `NVIDIA_REQUIRE_CUDA`, such as `cuda>=12.4 brand=tesla,driver>=535,driver<536`.
//!
//! Spaces separate alternatives, and commas the constraints of one.

use holdfast_proto::host::HostReport;
use holdfast_proto::image::parse_version;

/// Environment variable with which a workload disables the requirement, as under Docker.
pub(super) const DISABLE_VARIABLE: &str = "NVIDIA_DISABLE_REQUIRE";

/// Returns the CUDA versions to require of a driver, times ten and best first.
///
/// The image's stated version comes first, then the older versions of hosts whose driver the image lists. The image has
/// forward-compatibility libraries for those drivers, but the libraries do not work on GeForce GPUs.
pub(super) fn versions<'a>(requirement: &str, hosts: impl Iterator<Item = &'a HostReport>) -> Vec<u16> {
    let bounds = |name: &'static str| {
        let constraints = requirement.split([' ', ',']);
        constraints.filter_map(move |constraint| constraint.strip_prefix(name))
    };
    let Some(stated) = bounds("cuda>=").filter_map(parse_version).min() else {
        return Vec::new();
    };
    let is_named = |driver: &str| bounds("driver>=").any(|named| named.split('.').next() == driver.split('.').next());
    let compatible = hosts
        .filter(|host| host.driver_version.as_deref().is_some_and(is_named))
        .filter(|host| host.gpus.iter().all(|gpu| !gpu.product_name.contains("GeForce")));
    let older = compatible.filter_map(|host| parse_version(host.cuda_version.as_deref()?));
    let mut versions: Vec<_> = older.filter(|version| *version < stated).chain([stated]).collect();
    versions.sort_unstable_by(|one, other| other.cmp(one));
    versions.dedup();
    versions
}

#[cfg(test)]
mod tests {
    use holdfast_proto::host::GpuDetails;

    use super::*;

    #[test]
    fn the_stated_version_comes_first_and_compatible_drivers_after_it() {
        let image = "cuda>=12.8 brand=tesla,driver>=470,driver<471 brand=unknown,driver>=550,driver<551";
        for (requirement, driver, product, expected) in [
            (image, "550.54.15", "NVIDIA H100 80GB HBM3", vec![128, 124]),
            (image, "550.54.15", "NVIDIA GeForce RTX 4090", vec![128]),
            (image, "545.23", "NVIDIA H100 80GB HBM3", vec![128]),
            ("cuda>=11.8.0,arch>=7.0", "550.54.15", "Tesla T4", vec![118]),
            ("cuda>=soon", "550.54.15", "Tesla T4", vec![]),
        ] {
            let (mut host, mut gpu) = (HostReport::default(), GpuDetails::default());
            gpu.product_name = product.to_owned();
            (host.driver_version, host.cuda_version, host.gpus) = (Some(driver.into()), Some("12.4".into()), vec![gpu]);
            assert_eq!(
                versions(requirement, [&host].into_iter()),
                expected,
                "{requirement} on {driver}"
            );
        }
    }
}
