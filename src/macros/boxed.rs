//! The attribute `boxed`, which makes the compiler generate the code of an `async fn` only once.
//!
//! The body of an `async fn` is a type, so the compiler treats it like generic code: each crate that awaits
//! the function compiles it again, together with everything that it awaits. The remedy is type erasure. An
//! ordinary function of the defining crate puts the future into a `Box<dyn Future>`, and callers see only
//! that box. A `Box::pin` at the caller does not help, because it keeps the type.

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Error, FnArg, ItemFn, Lifetime, Pat, ReturnType, Signature, Type, Visibility, parse_quote};

pub(crate) fn expand(function: ItemFn, is_associated: bool) -> syn::Result<TokenStream> {
    let ItemFn { attrs, vis, sig, block, .. } = function;
    if sig.asyncness.is_none() || sig.generics.type_params().next().is_some() {
        return Err(Error::new_spanned(sig, "`boxed` needs an `async fn` without type parameters"));
    }
    let owner = (is_associated || sig.receiver().is_some()).then(|| quote!(Self::));
    let lints = Vec::from_iter(attrs.iter().filter(|attr| attr.path().is_ident("allow")));

    let mut outer = sig.clone();
    let mut body = sig;
    let mut names = Vec::new();
    let mut arguments = Vec::new();
    for (index, input) in outer.inputs.iter_mut().enumerate() {
        let name = simplify_pattern(input, index);
        arguments.push(if is_any_path(input) { quote!(&#name.as_ref()) } else { quote!(#name) });
        names.push(name);
    }
    let mut erased = outer.clone();
    for input in body.inputs.iter_mut().chain(&mut erased.inputs).filter(|input| is_any_path(input)) {
        if let FnArg::Typed(input) = input {
            input.ty = parse_quote!(&(dyn AsRef<Path> + Sync));
        }
    }
    return_box(&mut erased);

    let body_name = format_ident!("{}_unboxed", outer.ident);
    body.ident = body_name.clone();
    let erase = quote!({ crate::runtime::Boxed::new(Box::pin(#owner #body_name(#(#names),*))) });
    let entry = if matches!(vis, Visibility::Public(_)) {
        let erased_name = format_ident!("{}_boxed", outer.ident);
        erased.ident = erased_name.clone();
        quote! {
            #(#attrs)* #vis #outer { #owner #erased_name(#(#arguments),*).await }
            #(#lints)* #[inline(never)] #erased #erase
        }
    } else {
        quote!(#(#attrs)* #[inline(never)] #vis #erased #erase)
    };
    Ok(quote!(#entry #(#lints)* #body #block).into())
}

/// Replaces the pattern of an argument with a plain name, by which a wrapper can pass the argument on.
fn simplify_pattern(input: &mut FnArg, index: usize) -> syn::Ident {
    match input {
        FnArg::Receiver(receiver) => {
            receiver.mutability = None;
            receiver.self_token.into()
        }
        FnArg::Typed(input) => {
            let name = match &*input.pat {
                Pat::Ident(pattern) => pattern.ident.clone(),
                _ => format_ident!("argument_{index}"),
            };
            input.pat = parse_quote!(#name);
            name
        }
    }
}

fn is_any_path(input: &FnArg) -> bool {
    let text = |ty: &Type| ty.to_token_stream().to_string().replace(' ', "");
    matches!(input, FnArg::Typed(input) if text(&input.ty) == "implAsRef<Path>")
}

/// Turns the signature of an `async fn` into that of a function which returns `Boxed<'call, _>`.
fn return_box(sig: &mut Signature) {
    BorrowForCall.visit_signature_mut(sig);
    sig.generics.lifetimes_mut().for_each(|lifetime| lifetime.bounds.push(parse_quote!('call)));
    sig.generics.params.push(parse_quote!('call));
    sig.asyncness = None;
    sig.output = match &sig.output {
        ReturnType::Default => parse_quote!(-> crate::runtime::Boxed<'call, ()>),
        ReturnType::Type(_, output) => parse_quote!(-> crate::runtime::Boxed<'call, #output>),
    };
}

/// Names the outermost elided lifetimes `'call`. Those behind a reference outlive it anyway.
struct BorrowForCall;

impl VisitMut for BorrowForCall {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('call);
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('call));
    }

    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| parse_quote!('call));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }
}
