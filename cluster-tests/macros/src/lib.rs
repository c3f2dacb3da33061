//! Attributes for tests that need root or extra tools.
//!
//! Without the feature `root` or `tools`, such a test is reported as ignored, with the reason. A plain `cargo test`
//! therefore passes for any user who can build the product.
#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Marks a test that needs a tool that `make setup` provides. The test also needs `#[test]` or an equivalent.
#[proc_macro_attribute]
pub fn needs_tools(_: TokenStream, function: TokenStream) -> TokenStream {
    let mut test: TokenStream = TokenStream::new();
    if !cfg!(feature = "tools") {
        test.extend(parse_tokens("#[ignore = \"needs the tools of `make setup`: run `make check`\"]"));
    }
    test.extend(function);
    test
}

/// Marks a test that needs root.
#[proc_macro_attribute]
pub fn root_test(_: TokenStream, function: TokenStream) -> TokenStream {
    add_test_attributes("needs root: run `make test test-rest`", function.into_iter().collect())
}

/// Marks a test that needs root and both binaries. If the test fails, it prints the longest machine stall.
///
/// `#[lab_test(repeat_after_stall)]` allows one more attempt after a long stall. Never use it for a simulation or for
/// a test of denied traffic.
#[proc_macro_attribute]
pub fn lab_test(option: TokenStream, function: TokenStream) -> TokenStream {
    let may_repeat = option.to_string() == "repeat_after_stall";
    assert!(may_repeat || option.is_empty(), "the only option is `repeat_after_stall`");
    let mut tokens: Vec<TokenTree> = function.into_iter().collect();
    if let Some(TokenTree::Group(body)) = tokens.last_mut() {
        let mut statements = parse_tokens("fn attempt()");
        statements.extend([TokenTree::Group(body.clone())]);
        statements
            .extend(parse_tokens(&format!("::tidegate_lab::harness::run_lab_test(attempt, {may_repeat});")));
        let mut extended: Group = Group::new(Delimiter::Brace, statements);
        extended.set_span(body.span());
        *body = extended;
    }
    add_test_attributes("needs root: run `make test-lab`", tokens)
}

/// Expands to `true` if the tests that need root are enabled. Test programs with their own harness use it.
#[proc_macro]
pub fn runs_root_tests(_: TokenStream) -> TokenStream {
    parse_tokens(&cfg!(feature = "root").to_string())
}

fn add_test_attributes(reason: &str, function: Vec<TokenTree>) -> TokenStream {
    let has_own_reason: bool = function.iter().any(|token| {
        matches!(token, TokenTree::Group(attribute) if attribute.stream().to_string().starts_with("ignore"))
    });
    let mut test: TokenStream = parse_tokens("#[test]");
    if !cfg!(feature = "root") && !has_own_reason {
        test.extend(parse_tokens(&format!("#[ignore = {reason:?}]")));
    }
    test.extend(function);
    test
}

fn parse_tokens(code: &str) -> TokenStream {
    code.parse().expect("the code is valid Rust")
}
