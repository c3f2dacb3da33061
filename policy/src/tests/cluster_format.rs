//! Tests how a key records the cluster format that it needs.

use crate::keys::{NEW_KEYS_FORMAT, ValueType::Boolean};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use toml::de::DeTable;

crate::table_keys! {
    const KEYS {
        "known": Boolean, Optional;
        "added": Boolean, Literal("false"), format NEW_KEYS_FORMAT;
    }
}

/// Fails if a cluster could accept a key that one of its members rejects, even with its default value.
#[test]
fn only_a_marked_key_needs_the_new_format() {
    let newest = |text: &str| {
        let (table, mut r) = (DeTable::parse(text).unwrap(), DiagnosticCollector::new(text, "p"));
        TomlSection::open(table.get_ref(), 0, "[table]".into(), KEYS, &mut r);
        r.key_requiring_newest_format
    };
    assert_eq!(newest("known = true\n"), None);
    let key = newest("known = true\nadded = false\n").unwrap();
    assert_eq!((key.min_cluster_format, key.line, &*key.name), (NEW_KEYS_FORMAT, 2, "`added` in [table]"));
}
