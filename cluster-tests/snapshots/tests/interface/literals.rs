//! Released words that the code spells as string literals: values of JSON strings, label values, log fields and the like.
//!
//! `released/literals.txt` is maintained by hand. All words of one line must occur in one source file, as
//! literals or as names that strum derives.

use super::source;
use proc_macro2::{TokenStream, TokenTree};
use serde_derive_internals::attr::RenameRule;
use std::collections::BTreeSet;

fn collect(tokens: TokenStream, words: &mut BTreeSet<String>) {
    for token in tokens {
        match token {
            TokenTree::Group(group) => collect(group.stream(), words),
            TokenTree::Literal(literal) => {
                let text = literal.to_string();
                let inner =
                    text.trim_start_matches('b').strip_prefix('"').and_then(|it| it.strip_suffix('"'));
                words.extend(inner.map(|inner| inner.replace(' ', "\\x20")));
            }
            TokenTree::Ident(_) | TokenTree::Punct(_) => {}
        }
    }
}

/// Returns the names that `#[strum(serialize_all = "snake_case")]` derives. A variant's own name is a literal.
fn derived_names(file: syn::File) -> impl Iterator<Item = String> {
    let strum_says = |attributes: &[syn::Attribute], text: &str| {
        let lists = attributes.iter().filter_map(|it| it.meta.require_list().ok());
        lists.filter(|it| it.path.is_ident("strum")).any(|it| it.tokens.to_string().contains(text))
    };
    let variants = file.items.into_iter().filter_map(move |item| match item {
        syn::Item::Enum(it) if strum_says(&it.attrs, "\"snake_case\"") => Some(it.variants),
        _ => None,
    });
    let unnamed = variants.flatten().filter(move |it| !strum_says(&it.attrs, "serialize"));
    unnamed.map(|it| RenameRule::SnakeCase.apply_to_variant(&it.ident.to_string()))
}

#[test]
fn snapshot_of_literals() {
    let words_of = |file: source::File| {
        let mut words = derived_names(syn::parse_file(&file.text).unwrap()).collect();
        collect(file.text.parse().unwrap(), &mut words);
        words
    };
    let files: Vec<_> = source::files().into_iter().map(words_of).collect();
    for (subject, released) in tidegate_snapshots::read("literals") {
        let missing = files.iter().map(|words| &released - words).min_by_key(BTreeSet::len).unwrap();
        assert!(missing.is_empty(), "the released interface ({subject}) has lost {missing:?}");
    }
}
