//! Describes the keys of a TOML file. The reader, the JSON Schemas and the reference pages share these tables.

mod schema;

pub use schema::json_schema;
use std::ops::RangeInclusive;

/// The cluster format of the keys and values that the previous release rejects. A cluster accepts them only once it
/// has this format. After a release, delete every mark and check that uses this constant, and raise it.
pub const NEW_KEYS_FORMAT: u16 = 13;

/// The keys that a table accepts, and the invalid keys that get a specific error message.
#[derive(Clone, Copy, Debug)]
pub struct TableKeys {
    /// The lines of a Markdown text. Links are relative to the reference pages.
    pub description: &'static [&'static str],
    pub valid_keys: &'static [Key],
    /// Keys that are recognized, but not supported by this version.
    pub unsupported_keys: &'static [&'static str],
    /// Keys that belong in a node's configuration file.
    pub node_config_only_keys: &'static [&'static str],
}

#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub name: &'static str,
    /// Markdown. It is empty if the value is a table whose own description suffices.
    pub description: &'static str,
    pub value_type: ValueType,
    pub if_absent: IfAbsent,
    /// [`NEW_KEYS_FORMAT`] if the previous release rejects the key, and otherwise 0.
    pub min_cluster_format: u16,
}

/// The values that a key accepts. A parser may reject some of them, but must accept no others.
#[derive(Clone, Copy, Debug)]
pub enum ValueType {
    Boolean,
    /// An integer between two inclusive bounds.
    Integer(u32, u32),
    /// A string, and the manual's words for it.
    Text(&'static str),
    /// A string or a list of strings, and the manual's words for them.
    Texts(&'static str),
    Keywords(&'static [&'static str]),
    AnyOf(&'static [ValueType]),
    List(&'static ValueType),
    /// A list whose brackets may be omitted around a single element.
    OneOrList(&'static ValueType),
    /// A table whose keys the operator chooses, and the manual's words for such a key.
    Map(&'static str, &'static ValueType),
    Table(&'static TableKeys),
}

/// What the absence of a key means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfAbsent {
    Required,
    Optional,
    /// The default, spelled so that it is valid in both TOML and JSON.
    Literal(&'static str),
    /// The manual's words for a default that has no fixed value.
    Implied(&'static str),
}

impl TableKeys {
    pub const EMPTY: TableKeys =
        TableKeys { description: &[], valid_keys: &[], unsupported_keys: &[], node_config_only_keys: &[] };

    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        self.valid_keys.iter().map(|key| key.name)
    }

    pub fn value_type(self, name: &str) -> Option<ValueType> {
        self.valid_keys.iter().find(|key| key.name == name).map(|key| key.value_type)
    }
}

impl ValueType {
    /// Returns the types of a single value or list element.
    pub fn alternatives(self) -> Vec<ValueType> {
        match self {
            ValueType::AnyOf(types) => types.iter().flat_map(|it| it.alternatives()).collect(),
            ValueType::List(element) | ValueType::OneOrList(element) => element.alternatives(),
            single => vec![single],
        }
    }

    pub fn integer_range(self) -> Option<RangeInclusive<u32>> {
        match self {
            ValueType::Integer(min, max) => Some(min..=max),
            ValueType::AnyOf(types) => types.iter().find_map(|it| it.integer_range()),
            _ => None,
        }
    }

    pub fn keywords(self) -> Vec<&'static str> {
        let words_of = |it: ValueType| if let ValueType::Keywords(words) = it { words } else { &[] };
        self.alternatives().into_iter().flat_map(words_of).copied().collect()
    }

    /// Returns the keys of the value, or of its elements, if they can be tables.
    pub fn table(self) -> Option<&'static TableKeys> {
        self.alternatives()
            .into_iter()
            .find_map(|it| if let ValueType::Table(keys) = it { Some(keys) } else { None })
    }
}

/// Defines [`TableKeys`] constants. Each key is written as `"name": ValueType, IfAbsent;`, with
/// `, format NEW_KEYS_FORMAT` before the semicolon if it is new. The doc comments become the descriptions.
#[macro_export]
macro_rules! table_keys {
    ($(
        $(#[doc = $table_doc:literal])*
        $visibility:vis const $table:ident $(($invalid:ident: $names:expr))? {$(
            $(#[doc = $doc:literal])*
            $name:literal: $value_type:expr, $if_absent:expr $(, format $format:expr)?;
        )+}
    )+) => {$(
        $visibility const $table: $crate::keys::TableKeys = {
            use $crate::keys::{IfAbsent::*, Key, TableKeys};
            TableKeys {
                description: &[$($table_doc.trim_ascii()),*],
                valid_keys: &[$(Key {
                    name: $name,
                    description: concat!($($doc),*).trim_ascii(),
                    value_type: $value_type,
                    if_absent: $if_absent,
                    min_cluster_format: [$($format,)? 0][0],
                }),+],
                $($invalid: $names,)?
                ..TableKeys::EMPTY
            }
        };
    )+};
}
