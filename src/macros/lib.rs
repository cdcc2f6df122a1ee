//! Attributes for the borders between the crates: [`macro@boxed`] and [`macro@internal`].

mod boxed;

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};
use quote::quote;

/// Compiles an `async fn` in its own crate, for one allocation in each call. The future must be `Send`.
///
/// The body moves unchanged into a private function, so it drops its arguments when it otherwise would. A
/// `pub` function stays an `async fn` with the same signature. It may take `impl AsRef<Path>`, but no
/// function can be generic in any other way.
///
/// Write `#[boxed(Self)]` for an associated function that does not take `self`.
#[proc_macro_attribute]
pub fn boxed(owner: TokenStream, function: TokenStream) -> TokenStream {
    let expanded = syn::parse(function).and_then(|function| boxed::expand(function, !owner.is_empty()));
    expanded.unwrap_or_else(|error| error.into_compile_error().into())
}

/// Keeps a `pub` method from the users of the library: it is `pub(crate)` unless the feature `internal` is
/// on, which only the other crates of the program ask for. Write it below [`macro@boxed`], or once for an
/// `impl`.
#[proc_macro_attribute]
pub fn internal(_: TokenStream, item: TokenStream) -> TokenStream {
    if cfg!(feature = "internal") {
        return item;
    }
    let mut tokens = Vec::from_iter(item);
    if let Some(at) = tokens.iter().position(is_pub) {
        let is_restricted = matches!(tokens.get(at + 1), Some(TokenTree::Group(_)));
        if !is_restricted {
            tokens.insert(at + 1, Group::new(Delimiter::Parenthesis, quote!(crate).into()).into());
        }
    } else if let Some(TokenTree::Group(methods)) = tokens.last_mut() {
        *methods = Group::new(Delimiter::Brace, methods.stream().into_iter().map(mark_if_pub).collect());
    }
    TokenStream::from_iter(tokens)
}

fn mark_if_pub(token: TokenTree) -> TokenStream {
    if is_pub(&token) { quote!(#[macros::internal] pub).into() } else { token.into() }
}

fn is_pub(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Ident(word) if word.to_string() == "pub")
}
