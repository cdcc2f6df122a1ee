//! On a server that requires keys, asks for a login token before a route shows names of files.
//!
//! Holds: a token is accepted only over TLS or from this machine. This keeps users from the habit of sending
//! tokens over the network in clear text.

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;

use super::answer::{code, refuse};
use super::listener::Privacy;
use crate::net::Key;

/// Whose token a route needs.
#[derive(Clone, Copy)]
pub(super) enum Audience {
    /// That of any key which sees all files.
    Readers,
    Admins,
}

pub(super) async fn guard(
    State((key, audience)): State<(Option<Key>, Audience)>,
    ConnectInfo(privacy): ConnectInfo<Privacy>,
    request: Request,
    next: Next,
) -> Response {
    let Some(key) = key.filter(|key| !key.allows_keyless()) else { return next.run(request).await };
    if !privacy.is_private() {
        let hint = "use https:// with the same host and port";
        return refuse(StatusCode::FORBIDDEN, code::NEEDS_TLS, "names of files are sent only over TLS", hint);
    }
    let checked = token(&request).map(|token| match audience {
        Audience::Readers => key.check_login(token),
        Audience::Admins => key.check_admin_login(token),
    });
    let what = match checked {
        Some(Ok(())) => return next.run(request).await,
        Some(Err(error)) => error.to_string(),
        None => "names of files and users need a login".to_owned(),
    };
    let hint = match audience {
        Audience::Readers => "`pohmelfs keys login` prints a token; send it as `Authorization: Bearer TOKEN`",
        Audience::Admins => {
            "run `pohmelfs keys login` with an admin's key, and send its token as `Authorization: Bearer TOKEN`"
        }
    };
    let mut response = refuse(StatusCode::UNAUTHORIZED, code::NEEDS_LOGIN, what, hint);
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

fn token(request: &Request) -> Option<&[u8]> {
    let (scheme, token) = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().as_bytes())
}
