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
#[proc_macro_attribute]
pub fn lab_test(_: TokenStream, function: TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = function.into_iter().collect();
    if let Some(TokenTree::Group(body)) = tokens.last_mut() {
        let mut statements: TokenStream =
            parse_tokens("let _stalls = ::tidegate_lab::sys::StallMonitor::report_on_panic();");
        statements.extend(body.stream());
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
