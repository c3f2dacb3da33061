//! Released words that the code spells as string literals: values of JSON strings, label values, log fields and the like.
//!
//! `released/literals.txt` is maintained by hand. All words of one line must occur as literals in one source file.

use super::source;
use proc_macro2::{TokenStream, TokenTree};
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

#[test]
fn snapshot_of_literals() {
    let words_of = |file: source::File| {
        let mut words = BTreeSet::new();
        collect(file.text.parse().unwrap(), &mut words);
        words
    };
    let files: Vec<_> = source::files().into_iter().map(words_of).collect();
    for (subject, released) in tidegate_snapshots::read("literals") {
        let missing = files.iter().map(|words| &released - words).min_by_key(BTreeSet::len).unwrap();
        assert!(missing.is_empty(), "the released interface ({subject}) has lost {missing:?}");
    }
}
