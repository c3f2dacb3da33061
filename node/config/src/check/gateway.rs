//! Validates `[gateway]`.

use crate::GatewaySecretFiles;
use crate::keys::GATEWAY_KEYS;
use std::path::{Path, PathBuf};
use tidegate_policy::reader::TomlSection;
use tidegate_policy::report::DiagnosticCollector;

pub(crate) fn parse_gateway(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> GatewaySecretFiles {
    const KEY_HELP: &str = "write the absolute path of the certificate's private key: \
                       key = \"/etc/tidegate/gateway.key\"";
    const RADIUS_SECRET_HELP: &str = "write the absolute path of a file that contains only the shared secret: \
                          radius_secret = \"/etc/tidegate/radius.secret\"";
    const WIREGUARD_KEY_HELP: &str = "write the absolute path of a key file that was created by `tidegate gateway \
                             make-key`: wireguard_key = \"/etc/tidegate/wireguard.key\"";
    let Some(section) = root.open_subsection("gateway", "gateway", GATEWAY_KEYS, r) else {
        return GatewaySecretFiles::default();
    };
    if section.get("wireguard_key").is_none() && !section.is_misspelt_or_misplaced("wireguard_key", r) {
        section.require("key", KEY_HELP, r);
    }
    let mut parse_path = |key: &str, help: &str| -> Option<PathBuf> {
        let (at, text) = section.string_with_offset(key, r)?;
        if !Path::new(text).is_absolute() {
            r.error(at, format!("`{key}` in [gateway] is not an absolute path"), help.to_owned());
            return None;
        }
        Some(text.into())
    };
    GatewaySecretFiles {
        private_key: parse_path("key", KEY_HELP),
        radius_secret: parse_path("radius_secret", RADIUS_SECRET_HELP),
        wireguard_key: parse_path("wireguard_key", WIREGUARD_KEY_HELP),
    }
}
