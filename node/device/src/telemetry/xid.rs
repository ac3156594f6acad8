//! Classifies Xids, the NVIDIA driver's error codes.
//!
//! The classes follow the immediate action that NVIDIA's Xid catalog recommends. Application errors do not affect a
//! GPU's health.

/// The severity of an Xid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XidClass {
    /// Caused by or contained to the application. The GPU stays in service.
    Application,
    /// No action is needed.
    Informational,
    /// An NVLink error. The GPU gets no new leases until an operator clears it.
    Link,
    /// The GPU requires a reset.
    Reset,
    /// The GPU has fallen off the bus.
    Lost,
    /// Not in the table. The GPU gets no new leases until an operator clears it.
    Unknown,
}

const APPLICATION: &[u32] = &[
    8, 11, 13, 25, 31, 32, 39, 40, 41, 60, 68, 69, 70, 71, 72, 75, 76, 77, 80, 82, 83, 84, 85, 86, 88, 89, 94, 96, 97,
    98, 99, 100, 101, 102, 103, 104, 105, 126, 127, 128, 129, 130, 131, 132, 133, 134, 135, 139,
];
/// Besides the codes to ignore: 45, 154, 171 and 172 accompany another Xid, which decides; 162 to 165 report on power smoothing.
const INFORMATIONAL: &[u32] = &[
    14, 37, 38, 43, 44, 45, 63, 66, 67, 92, 93, 106, 107, 108, 121, 137, 141, 152, 153, 154, 157, 160, 161, 162, 163,
    164, 165, 171, 172,
];
/// The severity of 144 to 150 depends on a subcode that NVML events do not carry.
const LINK: &[u32] = &[74, 144, 145, 146, 147, 148, 149, 150];
const RESET: &[u32] = &[
    46, 48, 54, 62, 64, 95, 109, 110, 119, 120, 136, 140, 143, 151, 155, 156, 158,
];
const LOST: u32 = 79;

/// Classifies an Xid.
pub fn class_of(xid: u32) -> XidClass {
    match xid {
        LOST => XidClass::Lost,
        _ if APPLICATION.contains(&xid) => XidClass::Application,
        _ if INFORMATIONAL.contains(&xid) => XidClass::Informational,
        _ if LINK.contains(&xid) => XidClass::Link,
        _ if RESET.contains(&xid) => XidClass::Reset,
        _ => XidClass::Unknown,
    }
}

/// Whether the code is in the table. Other codes share one metric label, to bound cardinality.
pub fn is_known(xid: u32) -> bool {
    class_of(xid) != XidClass::Unknown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_code_is_in_two_classes() {
        let mut all: Vec<u32> = [APPLICATION, INFORMATIONAL, LINK, RESET, &[LOST]].concat();
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[holdfast_test_macros::needs_data]
    #[test]
    fn classes_follow_the_actions_in_nvidias_catalog() -> Result<(), Box<dyn std::error::Error>> {
        let data = holdfast_base::testing::data_path("hardware/xid/catalog.csv");
        let catalog = std::fs::read_to_string(data)?;
        assert!(catalog.lines().count() > 170);
        for row in catalog.lines().skip(1) {
            let xid = row.split(',').next().unwrap_or_default().parse()?;
            let expected = match row.rsplit(',').next().unwrap_or_default() {
                "RESTART_APP" => XidClass::Application,
                "IGNORE" | "WORKFLOW_XID_45" | "XID_154" => XidClass::Informational,
                "" if row.contains("Power Smoothing") || row.contains("Additional to") => XidClass::Informational,
                "WORKFLOW_NVLINK_ERR" | "WORKFLOW_NVLINK5_ERR" => XidClass::Link,
                "RESET_GPU" | "RESTART_VM" | "WORKFLOW_XID_48" | "CHECK_MECHANICALS" => XidClass::Reset,
                "RESTART_BM" => XidClass::Lost,
                _ => XidClass::Unknown,
            };
            assert_eq!(class_of(xid), expected, "{row}");
        }
        Ok(())
    }

    #[test]
    fn application_errors_are_distinguished_from_gpu_faults() {
        assert_eq!(class_of(13), XidClass::Application);
        assert_eq!(class_of(48), XidClass::Reset);
        assert_eq!(class_of(79), XidClass::Lost);
        assert_eq!(class_of(9999), XidClass::Unknown);
    }
}
