//! Converts the MSS clamps of a ruleset to `mss.all_tcp`.

use super::super::draft::{DraftMss, DraftMssLimit};
use super::super::report::{ImportReport, TrafficEffect};
use super::ruleset::MssClamp;
use std::collections::BTreeMap;

/// The MSS that replaces a clamp to the path MTU if the ruleset has a fixed clamp too. The value suits PPPoE, the
/// usual reason for such a rule.
const PPPOE_MSS: u32 = 1452;

/// Returns the `[mss]` table for these clamps, which are keyed by the location of their rule, and reports how it
/// differs from them.
pub(super) fn convert_clamps(
    clamps: &BTreeMap<u32, MssClamp>,
    report: &mut ImportReport,
) -> Option<DraftMss> {
    let fixed_value = |clamp: &MssClamp| match clamp {
        MssClamp::Fixed(mss) => Some((*mss).clamp(64, 65_535)),
        MssClamp::PathMtu | MssClamp::Unknown => None,
    };
    let lowest: u32 = clamps.values().map(|clamp| fixed_value(clamp).unwrap_or(PPPOE_MSS)).min()?;
    let has_fixed: bool = clamps.values().any(|clamp| fixed_value(clamp).is_some());
    for (location_id, clamp) in clamps {
        let message: String = match clamp {
            MssClamp::Fixed(_) => {
                "the imported policy clamps the MSS of all TCP connections, using the lowest MSS \
                value in the ruleset"
                    .to_owned()
            }
            MssClamp::Unknown => {
                "the import cannot read the MSS that this rule sets; check `mss.all_tcp`".to_owned()
            }
            MssClamp::PathMtu if has_fixed => format!(
                "a policy cannot clamp the MSS both to the path MTU and to a fixed value. The imported policy has \
                 `mss.all_tcp = {lowest}`, which may be too high for IPv6 or a narrow link. To clamp to the MTU \
                 instead, set it to \"mtu\""
            ),
            MssClamp::PathMtu => continue,
        };
        report.add_finding(*location_id, &message, TrafficEffect::NotImported, None);
    }
    if has_fixed {
        return Some(DraftMss { all_tcp: DraftMssLimit::Bytes(lowest) });
    }
    let remark: &str = "The imported policy clamps the MSS of all TCP connections to the MTU (`mss.all_tcp = \
        \"mtu\"`)";
    report.remarks.push(remark.to_owned());
    Some(DraftMss { all_tcp: DraftMssLimit::Keyword("mtu") })
}
