//! Validates `[gateway]`.

use super::GatewayFiles;
use std::path::{Path, PathBuf};
use tidegate_policy::reader::{Section, TableKeys};
use tidegate_policy::report::Reporter;

const GATEWAY: TableKeys = TableKeys::new(&["key", "radius_secret", "wireguard_key"]);

pub(super) fn gateway(root: &Section<'_>, r: &mut Reporter<'_>) -> GatewayFiles {
    const KEY: &str = "write the absolute path of the certificate's private key: \
                       key = \"/etc/tidegate/gateway.key\"";
    const SECRET: &str = "write the absolute path of a file that contains only the shared secret: \
                          radius_secret = \"/etc/tidegate/radius.secret\"";
    const WIREGUARD: &str = "write the absolute path of a key file that was created by `tidegate gateway \
                             make-key`: wireguard_key = \"/etc/tidegate/wireguard.key\"";
    let Some(section) = root.section("gateway", "gateway", GATEWAY, r) else {
        return GatewayFiles::default();
    };
    if section.get("wireguard_key").is_none() && !section.was_meant("wireguard_key", r) {
        section.require("key", KEY, r);
    }
    let mut path = |key: &str, how: &str| -> Option<PathBuf> {
        let (at, text) = section.string(key, r)?;
        if !Path::new(text).is_absolute() {
            r.error(at, format!("`{key}` in [gateway] is not an absolute path"), how.to_owned());
            return None;
        }
        Some(text.into())
    };
    GatewayFiles {
        key: path("key", KEY),
        radius_secret: path("radius_secret", SECRET),
        wireguard_key: path("wireguard_key", WIREGUARD),
    }
}
