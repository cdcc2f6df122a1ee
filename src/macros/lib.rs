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

/// Keeps a `pub` method from the users of the library: it is `pub(crate)` unless the feature `internal` is on,
/// which only the other crates of the program ask for. Write it below [`macro@boxed`].
#[proc_macro_attribute]
pub fn internal(_: TokenStream, item: TokenStream) -> TokenStream {
    if cfg!(feature = "internal") {
        return item;
    }
    let mut tokens = Vec::from_iter(item);
    let is_pub = |token: &TokenTree| matches!(token, TokenTree::Ident(word) if word.to_string() == "pub");
    let Some(at) = tokens.iter().position(is_pub) else {
        return quote!(compile_error!("`internal` needs a `pub` item");).into();
    };
    tokens.insert(at + 1, Group::new(Delimiter::Parenthesis, quote!(crate).into()).into());
    TokenStream::from_iter(tokens)
}
